//! Fuzz target for Compose files.

use std::path::Path;

use serde_json::Value;

use crate::document::{InterpolationNotes, YamlNode, interpolate};
use crate::environment::ComposeEnvironment;
use crate::files::{ComposeSources, MergedComposeFiles};
use crate::host::ComposeHost;
use crate::merge::{merge, settle};
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition, PREDEFINED_NETWORKS};

fn json(file: &YamlNode) -> Value {
    serde_json::to_value(file).unwrap()
}

#[test]
fn fuzz_compose_files() {
    bolero::check!().with_iterations(500).for_each(|bytes: &[u8]| {
        let Ok(text) = std::str::from_utf8(bytes) else { return };
        let dir = Path::new("/nowhere");
        let parse = |text| YamlNode::parse("compose.yaml", dir, text, &ComposeEnvironment::default());
        let Some(mut file) = parse(text).ok().and_then(|mut documents| documents.pop()) else { return };
        let lookup = |name: &str| (name == "TAG").then(|| "1.27".to_owned());
        if interpolate(&mut file, "", &lookup, &mut InterpolationNotes::default()).is_err() {
            return;
        }
        // The output of `stack config` must be equivalent to the file.
        let printed = crate::entry::yaml_text(&json(&file)).unwrap();
        let again = parse(&printed).unwrap_or_else(|error| panic!("{error}\n{printed}"));
        assert_eq!(again.first().map(json).unwrap_or_default(), json(&file), "{printed}");
        // Merging the same file again must not change the result.
        let merged = |base: &YamlNode| {
            let mut all = merge(&[], base.clone(), file.clone());
            settle(&[], &mut all);
            all
        };
        let twice = merged(&merged(&file));
        assert_eq!(json(&merged(&twice)), json(&twice));
        check_networks(file);
    });
}

/// Asserts that every network of a service is either predefined or created with the stack.
fn check_networks(content: YamlNode) {
    let sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", "")]), &[], &[]).unwrap();
    let settings = ComposeConversionSettings {
        default_restart: DefaultRestartCondition::OnFailure,
        profiles: vec!["*".to_owned()],
    };
    let Ok(project) = ComposeProject::read(
        "stack",
        &sources,
        &settings,
        &MergedComposeFiles {
            content,
            is_interpolated: true,
            files: Vec::new(),
            unset_variables: Vec::new(),
            warnings: Vec::new(),
        },
    ) else {
        return;
    };
    for name in project.services.iter().flat_map(crate::service::ComposeService::networks) {
        let is_known = PREDEFINED_NETWORKS.contains(&name) || project.networks.iter().any(|known| known.name == name);
        assert!(is_known, "{name}");
    }
}
