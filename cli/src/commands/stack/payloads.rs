//! The secrets and configs of a stack.
//!
//! Secrets and configs are immutable. If a later deployment changes the content, the services get a
//! new version: `shop_key.2` instead of `shop_key`.

use std::collections::{BTreeMap, BTreeSet};

use skep_api_types::CreatedObject;
use skep_api_types::payload::{Payload, PayloadSpec};
use skep_compose::project::StackObject;
use skep_compose::small_files::FILE_LABEL;

use super::{list_stack_objects, services};
use crate::client::{Client, escape, is_bad_request};
use crate::output::print_line;

/// A secret or config in the cluster.
#[derive(Clone, Debug)]
pub(super) struct StoredSecretOrConfig {
    pub(super) id: String,
    pub(super) name: String,
}

impl StoredSecretOrConfig {
    fn new(payload: &Payload) -> Self {
        Self { id: payload.id.clone(), name: payload.spec.name.clone() }
    }

    /// Returns the base name and version: `shop_key.2` is version 2 of `shop_key`. Versions start
    /// at 1.
    fn version(&self) -> (&str, u32) {
        let numbered = self.name.rsplit_once('.').and_then(|(name, number)| Some((name, number.parse().ok()?)));
        numbered.unwrap_or((&self.name, 1))
    }
}

/// Creates the secrets or configs that are missing or have new content. Returns a map from each
/// declared name to its current version in the cluster. `kind` is `secret` or `config`.
pub(super) async fn ensure(
    client: &Client,
    stack: &str,
    kind: &str,
    objects: &[StackObject<PayloadSpec>],
) -> anyhow::Result<BTreeMap<String, StoredSecretOrConfig>> {
    let mut all = BTreeMap::new();
    if objects.is_empty() {
        return Ok(all);
    }
    let existing: Vec<Payload> = list_stack_objects(client, &format!("{kind}s"), stack).await?;
    let existing: Vec<StoredSecretOrConfig> = existing.iter().map(StoredSecretOrConfig::new).collect();
    for StackObject { name, request } in objects {
        let versions = existing.iter().map(|stored| (stored.version(), &stored.name));
        let newest = versions.filter(|((known, _), _)| known == name).max();
        let ((_, version), newest) = newest.unwrap_or(((name, 1), name));
        let found: Option<Payload> = client.find(&format!("/{kind}s/{}", escape(newest))).await?;
        let stored = match (found, request) {
            (Some(found), None) => StoredSecretOrConfig::new(&found),
            (None, None) => anyhow::bail!(
                "{kind} {name} is declared as external, but could not be found: create it with 'skep {kind} create'"
            ),
            (None, Some(spec)) => create(client, kind, name, spec).await?,
            (Some(found), Some(spec)) => match update(client, kind, &found, spec).await {
                Err(error) if is_bad_request(&error) => {
                    print_line(&format!("The content of {kind} {newest} has changed"))?;
                    create(client, kind, &format!("{name}.{}", version + 1), spec).await?
                }
                updated => updated?,
            },
        };
        all.insert(name.clone(), stored);
    }
    Ok(all)
}

async fn create(client: &Client, kind: &str, name: &str, spec: &PayloadSpec) -> anyhow::Result<StoredSecretOrConfig> {
    let file = spec.labels.get(FILE_LABEL).map(|file| format!(" from {file} (mounted read-only in containers)"));
    print_line(&format!("Creating {kind} {name}{}", file.unwrap_or_default()))?;
    let created: CreatedObject = client.post_json(&format!("/{kind}s/create"), &named(spec, name)).await?;
    Ok(StoredSecretOrConfig { id: created.id, name: name.to_owned() })
}

/// Updates the labels of a secret or config. The daemon responds with 400 Bad Request if the
/// content differs.
async fn update(
    client: &Client,
    kind: &str,
    found: &Payload,
    spec: &PayloadSpec,
) -> anyhow::Result<StoredSecretOrConfig> {
    let stored = StoredSecretOrConfig::new(found);
    let path = format!("/{kind}s/{}/update?version={}", stored.id, found.version.index);
    client.update(&path, &named(spec, &stored.name)).await?;
    Ok(stored)
}

fn named(spec: &PayloadSpec, name: &str) -> PayloadSpec {
    PayloadSpec { name: name.to_owned(), ..spec.clone() }
}

/// Removes old versions of secrets and configs, and configs created from project files, if no
/// service uses them. Keeps those that a rollback to a previous spec would need.
pub(in crate::commands) async fn remove_unused(client: &Client, stack: &str) -> anyhow::Result<()> {
    let services = services(client, stack).await?;
    let specs = services.iter().flat_map(|service| [Some(&service.spec), service.previous_spec.as_ref()]).flatten();
    let mut used = BTreeSet::new();
    for spec in specs {
        let container = &spec.task_template.container;
        used.extend(spec.route_secrets().filter_map(|secret| secret.id).map(|id| id.to_string()));
        used.extend(container.secrets.iter().map(|secret| secret.secret_id.to_string()));
        used.extend(container.configs.iter().map(|config| config.config_id.to_string()));
    }
    for kind in ["secrets", "configs"] {
        let found: Vec<Payload> = list_stack_objects(client, kind, stack).await?;
        let all: Vec<StoredSecretOrConfig> = found.iter().map(StoredSecretOrConfig::new).collect();
        for (payload, stored) in found.iter().zip(&all).filter(|(_, stored)| !used.contains(&stored.id)) {
            let (name, version) = stored.version();
            let is_replaced =
                all.iter().map(StoredSecretOrConfig::version).any(|(other, later)| other == name && later > version);
            if is_replaced || payload.spec.labels.contains_key(FILE_LABEL) {
                match client.delete(&format!("/{kind}/{}", stored.id)).await {
                    // The secret or config is in use by a volume, or by a service of another stack.
                    Err(error) if is_bad_request(&error) => {}
                    deleted => deleted?,
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_numbered_after_the_name() {
        for (name, want) in [("shop_key", ("shop_key", 1)), ("a.12", ("a", 12)), ("key.pem", ("key.pem", 1))] {
            assert_eq!(StoredSecretOrConfig { id: String::new(), name: name.to_owned() }.version(), want);
        }
    }
}
