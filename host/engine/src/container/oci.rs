//! Shorthands for the types of the OCI runtime spec, in which nearly every field is optional.

use std::path::PathBuf;

use libcontainer::oci_spec::runtime::{Linux, Mount, Process, Spec};

/// The reason why the builders of `oci-spec` cannot fail.
pub(crate) const COMPLETE: &str = "every field has a default";

/// Returns an optional list, and creates an empty one first if it is missing.
pub(crate) fn list<T>(list: &mut Option<Vec<T>>) -> &mut Vec<T> {
    list.get_or_insert_default()
}

pub(crate) fn process_mut(spec: &mut Spec) -> &mut Process {
    spec.process_mut().as_mut().expect("the spec of a container has a process")
}

pub(crate) fn linux_mut(spec: &mut Spec) -> &mut Linux {
    spec.linux_mut().as_mut().expect("the spec of a container has settings for Linux")
}

pub(crate) fn mount(target: &str, kind: &str, source: impl Into<PathBuf>, options: &[impl AsRef<str>]) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_destination(target.into())
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(source.into()))
        .set_options(Some(options.iter().map(|option| option.as_ref().to_owned()).collect()));
    mount
}

/// Returns the path in the container as text, exactly as it was given to [`mount`].
pub(crate) fn mount_target(mount: &Mount) -> &str {
    mount.destination().to_str().unwrap_or_default()
}

pub(crate) fn is_bind(mount: &Mount) -> bool {
    mount.typ().as_deref() == Some("bind")
}
