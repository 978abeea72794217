//! Import and export of build cache through registries.

use std::sync::Arc;

use skep_builder::{BuildRecord, BuildSession as _, store_cache};
use skep_buildkit_protocol::{CacheOptionsEntry, SolveRequest};
use skep_engine::Engine;
use skep_images::credentials::RegistryAccess;
use skep_model::with_causes;
use tokio::sync::mpsc;
use tonic::Status;

use super::progress::BuildProgress;
use super::session::Session;

/// The settings `--cache-from` and `--cache-to` of a build.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CacheSettings {
    from: Vec<String>,
    to: Vec<String>,
    /// Whether to store the cache information in the built image itself.
    pub(super) inline: bool,
}

impl CacheSettings {
    /// Reads the cache settings of a request. Unsupported cache imports are ignored, as the build
    /// also works without them. Unsupported exports are errors.
    pub(super) fn read(request: &SolveRequest) -> Result<Self, Status> {
        let Some(requested) = &request.cache else { return Ok(Self::default()) };
        let registry = |entry: &CacheOptionsEntry| {
            entry.attrs.get("ref").filter(|name| entry.r#type == "registry" && !name.is_empty()).cloned()
        };
        let mut caches = Self { from: requested.imports.iter().filter_map(registry).collect(), ..Self::default() };
        for entry in &requested.exports {
            match registry(entry) {
                Some(name) => caches.to.push(name),
                None if entry.r#type == "inline" => caches.inline = true,
                None if entry.attrs.get("ignore-error").is_some_and(|value| value == "true") => {}
                None => {
                    return Err(Status::unimplemented(format!(
                        "--cache-to type={} is not supported by this builder: use type=registry,ref=NAME or type=inline",
                        entry.r#type
                    )));
                }
            }
        }
        Ok(caches)
    }

    /// Pulls the images with cache information. Returns the names of those that were found.
    pub(super) async fn fetch(&self, engine: &Arc<Engine>, session: &Session, progress: &BuildProgress) -> Vec<String> {
        let mut found = Vec::new();
        for name in &self.from {
            let step = progress.begin(&format!("importing cache manifest from {name}"));
            let access = RegistryAccess::unrestricted(session.credentials(&registry_of(name)).await);
            // Discard per-layer pull progress, which is not shown to clients.
            let (layer_progress, _) = mpsc::channel(1);
            let pulled = engine.images().pull(skep_images::Recipient::Host, name, None, &access, &layer_progress).await;
            progress.finish(step, pulled.as_ref().err().map(|error| with_causes(error)).as_deref());
            found.extend(pulled.ok().map(|_| name.clone()));
        }
        found
    }

    pub(super) async fn export(
        &self,
        engine: &Arc<Engine>,
        session: &Session,
        progress: &BuildProgress,
        steps: &BuildRecord,
    ) -> Result<(), Status> {
        for name in &self.to {
            let step = progress.begin(&format!("exporting cache to registry {name}"));
            let pushed = async {
                store_cache(engine, steps, name).map_err(|error| with_causes(&error))?;
                let credentials = session.credentials(&registry_of(name)).await;
                let (layer_progress, _) = mpsc::channel(1);
                engine
                    .images()
                    .push(name, None, &credentials, &layer_progress)
                    .await
                    .map_err(|error| with_causes(&error))
            };
            let pushed = pushed.await;
            progress.finish(step, pushed.as_ref().err().map(String::as_str));
            pushed.map_err(Status::unknown)?;
        }
        Ok(())
    }
}

/// Returns the registry of an image name, as the key for credentials.
pub(super) fn registry_of(name: &str) -> String {
    let full = skep_images::normalize(name).unwrap_or_default();
    full.split('/').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use skep_buildkit_protocol::CacheOptions;

    use super::*;

    fn entry(kind: &str, attrs: &[(&str, &str)]) -> CacheOptionsEntry {
        let attrs: HashMap<_, _> = attrs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        CacheOptionsEntry { r#type: kind.to_owned(), attrs }
    }

    #[test]
    fn only_registry_and_inline_caches_are_supported() {
        let read = |exports, imports| {
            CacheSettings::read(&SolveRequest {
                cache: Some(CacheOptions { exports, imports }),
                ..SolveRequest::default()
            })
        };
        let registry = entry("registry", &[("ref", "hive:5000/cache"), ("mode", "max")]);
        let read_all = read(vec![registry.clone(), entry("inline", &[])], vec![registry, entry("gha", &[])]).unwrap();
        let names = vec!["hive:5000/cache".to_owned()];
        assert_eq!(read_all, CacheSettings { from: names.clone(), to: names, inline: true });
        let refused = read(vec![entry("local", &[("dest", "dir")])], Vec::new()).unwrap_err();
        assert!(refused.message().contains("type=local"), "{refused}");
        assert!(read(vec![entry("gha", &[("ignore-error", "true")])], Vec::new()).is_ok());
    }
}
