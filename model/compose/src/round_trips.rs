//! Property tests: a Compose file that Skep prints gives containers the same values when Skep reads it back.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::json;
use skep_model::container::ContainerSpec;
use skep_model::expansion::{TemplateContext, escape};

use crate::environment::Dialect;
use crate::export::Export;
use crate::files::ComposeSources;
use crate::host::ComposeHost;
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

/// Parts of texts that mean something to YAML, to interpolation or to templates, separated by commas.
const PARTS: &str = "$,$$,$A,${A},{,},{{,}},{{ .Title }},{{.Task.Slot}},{{\"{{\"}},{{\"a\"}},{{- 1 -}},\",',\\,#, ,  ,\n,\n\n,\r,\t,\
    :,: ,- ,|,>,*,&,!,%,~,=,<<,---,null,no,0,7,1e3,0x1,.5,_,a,é,\u{85},\u{2028},\u{feff},\u{1b}";

fn text() -> impl Strategy<Value = String> {
    let part = proptest::sample::select(Vec::from_iter(PARTS.split(',')));
    proptest::collection::vec(part, 0..5).prop_map(|parts| parts.concat())
}

/// Returns a valid template: one that prints a text, or one with actions between two such texts.
fn template() -> impl Strategy<Value = String> {
    let action =
        proptest::sample::select(&["", "", "{{.Task.Slot}}", r#"{{ "{{ .Title }}" }}"#, r#"{{index .Task "Slot"}}"#]);
    (text(), action, text()).prop_map(|(before, action, after)| match action {
        "" => escape(&(before + &after)),
        _ => format!("{} {action}{}", escape(&before), escape(&after)),
    })
}

fn open(dialect: Dialect, files: &[(&str, &str)]) -> ComposeSources {
    let mut host = ComposeHost::with_files(files);
    host.variables.insert("A".to_owned(), "a$A".to_owned());
    ComposeSources::open_as(dialect, host, &[], &[]).unwrap()
}

fn read(sources: &ComposeSources) -> anyhow::Result<ComposeProject> {
    let default_restart = match sources.environment.dialect {
        Dialect::Compose => DefaultRestartCondition::OnFailure,
        Dialect::Stack => DefaultRestartCondition::Always,
    };
    let settings = ComposeConversionSettings { default_restart, profiles: Vec::new() };
    ComposeProject::read("shop", sources, &settings, &sources.load(true)?)
}

/// Returns what the container of each service gets in the seventh replica.
fn containers(project: &ComposeProject) -> Vec<ContainerSpec> {
    let context = TemplateContext::sample("web", &BTreeMap::new()).with_slot(7);
    project.services.iter().map(|service| service.spec.task_template.container.expanded(&context).unwrap()).collect()
}

proptest! {
    #![proptest_config(Config { cases: 300, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn exported_application_keeps_its_values(variable in template(), word in text(), key in text(), label in text()) {
        let mut project = read(&open(Dialect::Compose, &[("compose.yaml", "services: {a: {image: a}, b: {image: b}}")])).unwrap();
        for service in &mut project.services {
            let container = &mut Arc::make_mut(&mut service.spec.task_template).container;
            container.env = vec![format!("V={variable}")];
            container.args = vec![word.clone(), "last".to_owned()];
            container.labels.insert(key.clone(), label.clone());
        }
        let services = project.services.iter().map(|service| service.spec.clone()).collect();
        let printed = Export { name: "shop".to_owned(), services, ..Export::default() }.to_yaml().unwrap();

        let again = read(&open(Dialect::Compose, &[("compose.yaml", &printed)]));
        prop_assert!(again.is_ok(), "{:#}\n{printed}", again.unwrap_err());
        prop_assert_eq!(containers(&again.unwrap()), containers(&project), "{}", printed);
    }

    #[test]
    fn printed_stack_keeps_its_values(word in text(), key in text(), label in text(), interpolates: bool) {
        let service = json!({"image": "a", "command": [word], "labels": {key: label}});
        let file = json!({"services": {"web": service}}).to_string();
        let sources = open(Dialect::Stack, &[("compose.yaml", &file)]);
        let Ok(project) = read(&sources) else { return Ok(()) };
        let printed = sources.load(interpolates).unwrap().to_yaml().unwrap();

        let again = read(&open(Dialect::Stack, &[("compose.yaml", &printed)]));
        prop_assert!(again.is_ok(), "{:#}\n{printed}", again.unwrap_err());
        prop_assert_eq!(containers(&again.unwrap()), containers(&project), "{}", printed);
    }
}

#[test]
fn printed_stack_keeps_the_paths_of_files_in_other_directories() {
    let main =
        "include: [db/compose.yaml]\nservices: {web: {extends: {file: lib/base.yaml, service: app}, env_file: e}}";
    let base = "services: {app: {image: a, env_file: [{path: e}], label_file: e, security_opt: ['seccomp=e'],
        volumes: ['./a:/a:ro', {type: bind, source: b, target: /b}, /c]}}";
    let db = "services: {db: {image: a, env_file: e, volumes: ['data:/data'], secrets: [key]}}
volumes: {data: }
secrets: {key: {file: e}}";
    let mut files =
        vec![("e", "M=1"), ("lib/e", "L=1"), ("db/e", "D=1"), ("lib/base.yaml", base), ("db/compose.yaml", db)];
    let sources = open(Dialect::Stack, &[&files[..], &[("compose.yaml", main)]].concat());
    let project = read(&sources).unwrap();

    let printed = sources.load(true).unwrap().to_yaml().unwrap();
    files.push(("compose.yaml", &printed));
    let again = read(&open(Dialect::Stack, &files)).unwrap();
    assert_eq!(containers(&again), containers(&project), "{printed}");
    assert_eq!(json!(again.secrets[0].request), json!(project.secrets[0].request));
}
