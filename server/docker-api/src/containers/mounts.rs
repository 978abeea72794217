//! The mounts of a new container. Requests describe them in four ways: `Binds`, `Mounts`, `Tmpfs`
//! and `Volumes`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use skep_api_types::Empty;
use skep_api_types::container::HostConfig;
use skep_engine::{ContainerMount, Engine, MountSource, is_path_of_docker};
use skep_http::ApiError;
use skep_model::container::{Mount, MountKind};
use skep_worker::container_mount;

/// Returns the mounts of the containers in `--volumes-from`, given as `NAME[:ro]`.
pub(super) fn volumes_from(engine: &Engine, others: &[String]) -> Result<Vec<ContainerMount>, ApiError> {
    let mut all: Vec<ContainerMount> = Vec::new();
    for text in others {
        let (name, mode) = text.split_once(':').unwrap_or((text, "rw"));
        if let Some(unknown) = mode.split(',').find(|option| !matches!(*option, "ro" | "rw" | "z" | "Z")) {
            return Err(ApiError::bad_request(format!("invalid mode: {unknown} in {text:?}: use ro or rw")));
        }
        let other = engine.containers().inspect(name)?;
        let mounts = other.config.mounts.iter().filter(|mount| !matches!(mount.source, MountSource::Tmpfs { .. }));
        // If several containers have a mount at the same path, the last one wins.
        all.retain(|mount| !other.config.mounts.iter().any(|later| later.target == mount.target));
        all.extend(mounts.map(|mount| ContainerMount {
            source: inherited(&mount.source),
            read_only: mount.read_only || mode.split(',').any(|option| option == "ro"),
            target: mount.target.clone(),
        }));
    }
    Ok(all)
}

/// Copies a mount's source for another container. Turns off filling the volume from the image, as
/// this container's image may differ.
fn inherited(source: &MountSource) -> MountSource {
    let mut source = source.clone();
    if let MountSource::Volume { no_copy, .. } = &mut source {
        *no_copy = true;
    }
    source
}

/// Adds the mounts of other containers. They replace anonymous volumes at the same path, but no
/// other mounts.
pub(super) fn add_inherited(own: &mut Vec<ContainerMount>, from: Vec<ContainerMount>) {
    for mount in from {
        let is_anonymous =
            |own: &ContainerMount| matches!(&own.source, MountSource::Volume { name, .. } if name.is_empty());
        match own.iter_mut().find(|own| own.target == mount.target) {
            Some(own) if is_anonymous(own) => *own = mount,
            Some(_) => {}
            None => own.push(mount),
        }
    }
}

/// Returns the mounts in a request. `volumes` contains the targets of anonymous volumes.
pub(super) fn mounts(host: &HostConfig, volumes: &BTreeMap<String, Empty>) -> Result<Vec<ContainerMount>, ApiError> {
    let HostConfig { binds, mounts, tmpfs, .. } = host;
    let mut all = Vec::new();
    for mount in mounts {
        check_fields(mount)?;
        mount.check_volume_driver().map_err(ApiError::bad_request)?;
        let is_missing = !Path::new(&mount.source).exists() && !is_path_of_docker(&mount.source);
        if mount.kind == MountKind::Bind && is_missing {
            let creates_source = mount.bind_options.as_ref().is_some_and(|options| options.create_mountpoint);
            if !creates_source || std::fs::create_dir_all(&mount.source).is_err() {
                let source = &mount.source;
                return Err(ApiError::bad_request(format!(
                    "invalid mount config for type \"bind\": bind source path does not exist: {source}"
                )));
            }
        }
        all.push(container_mount(mount));
    }
    for text in binds {
        all.push(bind(text)?);
    }
    for (target, options) in tmpfs {
        all.push(tmpfs_mount(target, options)?);
    }
    for target in volumes.keys().filter(|target| !target.is_empty()) {
        // As in a Dockerfile's `VOLUME`, a relative path starts at the root.
        let target = format!("/{}", skep_host_files::root::clean(target).display());
        if !all.iter().any(|mount| clean_target(&mount.target) == target) {
            all.push(ContainerMount { source: volume(""), target, read_only: false });
        }
    }
    let mut seen = BTreeSet::new();
    for mount in &mut all {
        let target = &mount.target;
        if target.is_empty() {
            return Err(ApiError::bad_request("invalid mount config: field Target must not be empty"));
        }
        if !target.starts_with('/') || target.split('/').any(|part| part == "..") {
            return Err(ApiError::bad_request(format!(
                "invalid mount path {target:?}: mount path must be absolute, and without .."
            )));
        }
        mount.target = clean_target(target);
        if mount.target == "/" {
            return Err(ApiError::bad_request("invalid mount config: destination can't be '/'"));
        }
        if let MountSource::Volume { subpath, .. } | MountSource::Image { subpath, .. } = &mount.source
            && (subpath.starts_with('/') || subpath.split('/').any(|part| part == ".."))
        {
            return Err(ApiError::bad_request(format!(
                "subpath must be a relative path within the volume or image: {subpath:?}"
            )));
        }
        if !seen.insert(mount.target.clone()) {
            return Err(ApiError::bad_request(format!("Duplicate mount point: {}", mount.target)));
        }
    }
    Ok(all)
}

/// Returns an error if a mount lacks a required field or has fields of another mount type.
fn check_fields(mount: &Mount) -> Result<(), ApiError> {
    let is = |kind: MountKind| mount.kind == kind;
    let kind = match mount.kind {
        MountKind::Bind => "bind",
        MountKind::Volume => "volume",
        MountKind::Tmpfs => "tmpfs",
        MountKind::Image => "image",
        MountKind::Cluster => {
            return Err(ApiError::bad_request(
                "invalid mount config for type \"cluster\": cluster volumes can only be used by services (service create --mount)",
            ));
        }
    };
    let faults = [
        (mount.target.is_empty(), "Target must not be empty"),
        ((is(MountKind::Bind) || is(MountKind::Image)) && mount.source.is_empty(), "Source must not be empty"),
        (is(MountKind::Tmpfs) && !mount.source.is_empty(), "Source must not be specified"),
        (!is(MountKind::Bind) && mount.bind_options.is_some(), "BindOptions must not be specified"),
        (!is(MountKind::Volume) && mount.volume_options.is_some(), "VolumeOptions must not be specified"),
        (!is(MountKind::Tmpfs) && mount.tmpfs_options.is_some(), "TmpfsOptions must not be specified"),
        (!is(MountKind::Image) && mount.image_options.is_some(), "ImageOptions must not be specified"),
    ];
    match faults.into_iter().find(|(fault, _)| *fault) {
        Some((_, what)) => {
            Err(ApiError::bad_request(format!("invalid mount config for type \"{kind}\": field {what}")))
        }
        None => Ok(()),
    }
}

/// The types of the mounts in a request. They are parsed separately to give a clear error, because
/// [`Mount`] cannot represent unknown types.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct MountTypes {
    host_config: HostMountTypes,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostMountTypes {
    mounts: Vec<MountType>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MountType {
    #[serde(rename = "Type")]
    kind: String,
}

/// Returns an error if the request has a mount of an unknown or unsupported type.
pub(super) fn check_mount_types(request: &MountTypes) -> Result<(), ApiError> {
    let mut kinds = request.host_config.mounts.iter().map(|mount| mount.kind.as_str());
    match kinds.find(|kind| !matches!(*kind, "" | "bind" | "volume" | "tmpfs" | "image" | "cluster")) {
        Some(kind @ "npipe") => Err(ApiError::unsupported(format!(
            "mounts of type {kind:?} are not supported: use bind, volume, tmpfs or image"
        ))),
        Some(kind) => Err(ApiError::bad_request(format!(
            "invalid mount config for type {kind:?}: mount type unknown: use bind, volume, tmpfs or image"
        ))),
        None => Ok(()),
    }
}

/// Sets slave propagation for bind mounts that contain the daemon's data root, or are within it.
/// Otherwise, the container would keep mounts of other containers busy for as long as it runs.
pub(super) fn set_data_root_propagation(
    mounts: &mut [ContainerMount],
    data_root: &Path,
    mounts_dir: &Path,
) -> Result<(), ApiError> {
    for mount in mounts {
        let MountSource::Bind { path, propagation, .. } = &mut mount.source else { continue };
        let source = Path::new(path.as_str());
        if propagation.is_empty() && mounts_dir.starts_with(source) {
            "rslave".clone_into(propagation);
        }
        if !source.starts_with(data_root) && !data_root.starts_with(source) {
            continue;
        }
        match propagation.as_str() {
            "" => "rslave".clone_into(propagation),
            "rslave" | "rshared" => {}
            other => {
                return Err(ApiError::bad_request(format!(
                    "invalid mount config: must use either propagation mode \"rslave\" or \"rshared\" when mount source \
                     is within the daemon root, or contains it: {path:?} has {other:?}"
                )));
            }
        }
    }
    Ok(())
}

/// Normalizes a mount's target path: removes empty parts and `.`.
pub(super) fn clean_target(target: &str) -> String {
    let parts: Vec<_> = target.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

/// Parses the options of `--tmpfs`.
fn tmpfs_mount(target: &str, options: &str) -> Result<ContainerMount, ApiError> {
    let option = |name: &str| options.split(',').rev().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
    let invalid = |name: &str, example: &str| {
        ApiError::bad_request(format!("invalid {name} for the tmpfs at {target}: use a value such as {example}"))
    };
    // Pass a percentage of the host's memory, and 0 for no limit, on to the kernel.
    let is_percentage = |size: &&str| size.strip_suffix('%').is_some_and(|number| number.parse::<u32>().is_ok());
    let size = option("size").filter(|size| !is_percentage(size) && *size != "0");
    let size = size.map(|size| i64::try_from(skep_model::units::parse_size(size)?).ok());
    let size_bytes = size.map(|size| size.ok_or_else(|| invalid("size", "64m or 10%"))).transpose()?;
    let mode = option("mode").map(|mode| u32::from_str_radix(mode, 8));
    let mode = mode.transpose().map_err(|_| invalid("mode", "1777"))?;
    let read_only = options.split(',').any(|part| part == "ro");
    let own = |part: &&str| {
        let is_parsed = part.starts_with("mode=") || (part.starts_with("size=") && size_bytes.is_some());
        !(is_parsed || matches!(*part, "" | "ro" | "rw"))
    };
    let options = options.split(',').filter(own).map(str::to_owned).collect();
    let source = MountSource::Tmpfs { size_bytes, mode, options };
    Ok(ContainerMount { source, target: target.to_owned(), read_only })
}

fn volume(name: &str) -> MountSource {
    MountSource::Volume {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        options: BTreeMap::new(),
        no_copy: false,
        subpath: String::new(),
        is_anonymous: false,
    }
}

/// Parses `SOURCE:TARGET[:OPTIONS]`, where the source is a path on the host or the name of a
/// volume.
fn bind(text: &str) -> Result<ContainerMount, ApiError> {
    let invalid = || ApiError::bad_request(format!("invalid bind {text:?}: expected SOURCE:TARGET[:ro]"));
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", *target, ""),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err(invalid()),
    };
    let mut propagation = "";
    for option in options.split(',') {
        match option {
            "copy" | "nocopy" if !source.starts_with('/') => {}
            "" | "ro" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" if source.starts_with('/') => {
                propagation = option;
            }
            _ => {
                return Err(ApiError::bad_request(format!("invalid mount config: invalid mode: {option} in {text:?}")));
            }
        }
    }
    let has = |wanted: &str| options.split(',').any(|option| option == wanted);
    let source = if source.starts_with('/') {
        // Like dockerd, create a missing source directory for mounts in `Binds`. Docker's socket and logs
        // are an exception: if they are missing, the engine mounts its own.
        if !is_path_of_docker(source) {
            std::fs::create_dir_all(source)
                .or_else(|error| if Path::new(source).exists() { Ok(()) } else { Err(error) })
                .map_err(|error| ApiError::bad_request(format!("bind source {source}: {error}")))?;
        }
        MountSource::Bind {
            path: source.to_owned(),
            propagation: propagation.to_owned(),
            non_recursive: false,
            writable_submounts: false,
        }
    } else {
        match volume(source) {
            MountSource::Volume { name, labels, options, subpath, .. } => {
                MountSource::Volume { name, labels, options, no_copy: has("nocopy"), subpath, is_anonymous: false }
            }
            other @ (MountSource::Bind { .. } | MountSource::Tmpfs { .. } | MountSource::Image { .. }) => other,
        }
    };
    Ok(ContainerMount { source, target: target.to_owned(), read_only: has("ro") })
}
