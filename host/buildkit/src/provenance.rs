//! Provenance of images in the format of SLSA 0.2, which BuildKit's clients can request.

use std::collections::{BTreeMap, HashMap};
use std::time::SystemTime;

use serde_json::{Value, json};
use skep_builder::BuildRecord;
use skep_images::Platform;
use skep_model::Timestamp;
use tonic::Status;

pub(super) const PREDICATE_TYPE: &str = "https://slsa.dev/provenance/v0.2";
/// The SLSA build type: a Dockerfile, built by Skep.
const BUILD_TYPE: &str = "urn:skep:dockerfile:v1";

/// The requested level of detail, and the recorded facts about the build.
#[derive(Clone, Debug)]
pub(super) struct Provenance {
    /// Whether to include all build arguments (`mode=max`).
    is_full: bool,
    /// Whether to attach the provenance only to images that are pushed or exported.
    pub(super) is_export_only: bool,
    builder: String,
    arguments: BTreeMap<String, String>,
    dockerfile: String,
    build: String,
    started: Timestamp,
    ended: Timestamp,
    steps: BuildRecord,
}

impl Provenance {
    /// Parses the attribute `attest:provenance`, such as `mode=max`. Returns `None` if it is
    /// missing.
    pub(super) fn read(attributes: &HashMap<String, String>, build: &str) -> Result<Option<Self>, Status> {
        let Some(text) = attributes.get("attest:provenance") else { return Ok(None) };
        let parts =
            text.split(',').filter(|part| !part.is_empty()).map(|part| part.split_once('=').unwrap_or((part, "true")));
        let requested: BTreeMap<&str, &str> = parts.collect();
        let is = |name: &str| requested.get(name).is_some_and(|value| *value == "true");
        let is_full = match requested.get("mode") {
            None | Some(&"min") => false,
            Some(&"max") => true,
            Some(other) => {
                return Err(Status::invalid_argument(format!("provenance mode {other:?} is unknown: use min or max")));
            }
        };
        let is_included =
            |key: &String| ["build-arg:", "label:", "target", "platform"].iter().any(|kind| key.starts_with(kind));
        let arguments = attributes.iter().filter(|(key, _)| is_full && is_included(key));
        Ok((!is("disabled")).then(|| Self {
            is_full,
            is_export_only: is("inline-only"),
            builder: requested.get("builder-id").copied().unwrap_or_default().to_owned(),
            arguments: arguments.map(|(key, value)| (key.clone(), value.clone())).collect(),
            dockerfile: attributes.get("filename").cloned().unwrap_or_else(|| "Dockerfile".into()),
            build: build.to_owned(),
            started: Timestamp::from_system(SystemTime::now()),
            ended: Timestamp::NEVER,
            steps: BuildRecord::default(),
        }))
    }

    /// Records the build's end time. Keeps `steps` to list the base images later.
    pub(super) fn end(&mut self, steps: BuildRecord) {
        self.ended = Timestamp::from_system(SystemTime::now());
        self.steps = steps;
    }

    pub(super) fn predicate(&self, platform: &Platform) -> Value {
        let materials: Vec<_> = self
            .steps
            .materials()
            .into_iter()
            .map(|(uri, digest)| json!({"uri": uri, "digest": {"sha256": digest.trim_start_matches("sha256:")}}))
            .collect();
        json!({
            "builder": {"id": self.builder}, "buildType": BUILD_TYPE, "materials": materials,
            "invocation": {
                "configSource": {"entryPoint": self.dockerfile},
                "parameters": {"frontend": "dockerfile.v0", "args": self.arguments},
                "environment": {"platform": platform.to_string()},
            },
            "metadata": {
                "buildInvocationID": self.build, "buildStartedOn": self.started, "buildFinishedOn": self.ended,
                "completeness": {"parameters": self.is_full, "environment": true, "materials": false},
                "reproducible": false,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(requested: &str) -> Result<Option<Provenance>, Status> {
        let attributes = [("attest:provenance", requested), ("build-arg:A", "1"), ("filename", "own")];
        Provenance::read(&attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into(), "id")
    }

    #[test]
    fn provenance_contains_the_requested_details() {
        let least = read("mode=min,inline-only=true").unwrap().unwrap();
        let all = read("mode=max,builder-id=https://host/1").unwrap().unwrap();
        assert!(least.is_export_only && !all.is_export_only);
        let [least, all] = [least, all].map(|one| one.predicate(&Platform::host()));
        assert!(least["invocation"]["parameters"]["args"].as_object().unwrap().is_empty());
        assert_eq!(all["invocation"]["parameters"]["args"]["build-arg:A"], "1");
        assert_eq!(
            (all["builder"]["id"].as_str(), all["invocation"]["configSource"]["entryPoint"].as_str()),
            (Some("https://host/1"), Some("own"))
        );
        assert!(read("disabled=true").unwrap().is_none() && read("").unwrap().is_some() && read("mode=some").is_err());
    }
}
