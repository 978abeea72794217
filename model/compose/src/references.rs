//! The references of services and builds to secrets and configs.

use std::collections::BTreeMap;

use skep_model::container::FileTarget;

use crate::document::YamlField;
use crate::words;
/// A reference to a secret or config, and the file as which containers see it.
#[derive(Clone, Debug, PartialEq)]
pub struct SecretOrConfigMount {
    /// Name of the secret or config in the cluster.
    pub name: String,
    pub target: FileTarget,
}

pub(crate) fn reference(
    field: &YamlField<'_>,
    kind: &str,
    known: &BTreeMap<String, String>,
) -> anyhow::Result<SecretOrConfigMount> {
    let mut target = FileTarget::default();
    let source = if field.node.map().is_some() {
        let mut keys = field.keys()?;
        let source = keys.text("source")?.ok_or_else(|| field.error_here("source is missing"))?;
        target.name = keys.text("target")?.unwrap_or_else(|| source.clone());
        target.uid = keys.text("uid")?.unwrap_or(target.uid);
        target.gid = keys.text("gid")?.unwrap_or(target.gid);
        target.mode = keys.take("mode").map(|field| words::mode(&field)).transpose()?.unwrap_or(target.mode);
        keys.finish()?;
        source
    } else {
        target.name = field.text()?;
        target.name.clone()
    };
    let undefined = || {
        let kind = kind.trim_end_matches('s');
        field.error_here(format_args!("undefined {kind} {source:?}: add it to the top level of the file"))
    };
    Ok(SecretOrConfigMount { name: known.get(&source).ok_or_else(undefined)?.clone(), target })
}
