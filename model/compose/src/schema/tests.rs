//! Compares the schema with the parser, and generates the reference of the extensions.

use std::fmt::Write as _;

use super::*;
use crate::files::ComposeSources;
use crate::host::ComposeHost;
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

const INTRODUCTION: &str = "# Compose extensions

Skep adds these keys to Compose files. Docker Compose ignores keys that start with `x-`, so your file still works there.
Skep refuses them in the wrong place, and near misses such as `x-backups`. All other `x-` keys are free.

## Let your editor help

```sh
skep schema >compose.schema.json
```

Then make this the first line of `compose.yaml`:

```yaml
# yaml-language-server: $schema=compose.schema.json
```

Editors with the YAML language server, such as VS Code with the YAML extension, Zed and Neovim, now complete, explain
and check these keys. They download the schema of Compose's own keys. Without internet, use `skep schema --extensions-only`.

## Values

- A *duration* is written `500ms`, `30s`, `1h30m`, `90d` or `2w`, and a *size* `512k`, `10m` or `2g`.
- A *flag* is `true` or `false`, and is `false` by default.
- Each value can contain variables, such as `${DOMAIN}`.
";

/// Returns each extension with the place where it belongs.
fn extensions() -> Vec<(Key, &'static str)> {
    let groups = [
        (ServiceExtensions::keys(), "a service"),
        (PortExtensions::keys(), "an entry of `ports`"),
        (PolicyExtensions::keys(), "a top-level volume, or the mount of a project's directory"),
        (VolumeExtensions::keys(), "a top-level volume"),
        (vec![command_key()], "a top-level secret or config"),
        (vec![environments_key()], "no other key"),
        (ProjectExtensions::keys(), "no other key"),
    ];
    groups.into_iter().flat_map(|(keys, place)| keys.into_iter().map(move |key| (key, place))).collect()
}

fn describe(shape: &Shape) -> String {
    match shape {
        Shape::Text => "text".to_owned(),
        Shape::Flag => "flag".to_owned(),
        Shape::Integer(..) => "number".to_owned(),
        Shape::Duration => "duration".to_owned(),
        Shape::Size => "size".to_owned(),
        Shape::Choice(words) => format!("`{}`", words.join("`, `")),
        Shape::List(_) => "list".to_owned(),
        Shape::Names | Shape::Section(_) | Shape::Map(_) => "map".to_owned(),
        Shape::Either(short, long) => format!("{} or {}", describe(short), describe(long)),
    }
}

/// Appends a table with the keys of the value at `path`, and then those of its maps.
fn append_tables(page: &mut String, path: &str, shape: &Shape) {
    match shape {
        Shape::List(inner) | Shape::Section(inner) | Shape::Either(_, inner) => append_tables(page, path, inner),
        Shape::Map(keys) if !keys.is_empty() => {
            writeln!(page, "\n| key of `{path}` | value | meaning |\n| --- | --- | --- |").unwrap();
            for key in keys {
                let required = if key.is_required { " Required." } else { "" };
                writeln!(page, "| `{}` | {} | {}{required} |", key.name, describe(&key.shape), key.summary()).unwrap();
            }
            keys.iter().for_each(|key| append_tables(page, key.name, &key.shape));
        }
        _ => {}
    }
}

#[test]
fn reference_and_schema_in_the_docs_are_up_to_date() {
    let mut page = format!("<!-- Generated from model/compose/src/extensions/syntax.rs. -->\n\n{INTRODUCTION}");
    for (key, place) in extensions() {
        writeln!(page, "\n## {}\n\n{}\n\nThis key belongs under {place}.", key.name, key.text()).unwrap();
        append_tables(&mut page, key.name, &key.shape);
    }
    let schema = serde_json::to_string_pretty(&Schema::of_compose_file(true)).unwrap() + "\n";
    for (name, text) in [("compose-extensions.md", page), ("compose-schema.json", schema)] {
        let path = format!("{}/../../docs/reference/{name}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("SKEP_UPDATE_DOCS").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert!(std::fs::read_to_string(&path).unwrap() == text, "update {name} with SKEP_UPDATE_DOCS=1");
    }
}

/// Checks that both the parser and the schema accept a file, or that both refuse it.
#[track_caller]
fn check(text: &str, is_valid: bool) {
    let settings = ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles: vec![] };
    let mut sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", text)]), &[], &[]).unwrap();
    sources.variant.secret_commands = crate::variant::SecretCommands::Skip;
    let loaded = sources.environment_entry(Some("staging")).and_then(|_| sources.load(true));
    let project = loaded.and_then(|loaded| ComposeProject::read("shop", &sources, &settings, &loaded));
    assert_eq!(project.is_ok(), is_valid, "the parser: {text}\n{:?}", project.err());

    #[cfg(feature = "validation")]
    {
        let schema = serde_json::to_value(Schema::of_compose_file(false)).unwrap();
        let document: serde_json::Value = serde_saphyr::from_str(text).unwrap();
        let verdict = jsonschema::validate(&schema, &document);
        assert_eq!(verdict.is_ok(), is_valid, "the schema: {text}\n{verdict:?}");
    }
}

#[test]
fn examples_of_the_reference_are_valid() {
    for (key, _) in extensions() {
        let text = key.text();
        let example = text.split("```").nth(1).and_then(|block| block.strip_prefix("yaml")).unwrap();
        let service = if example.contains("services:") { "" } else { "\nservices: {web: {image: a}}" };
        check(&format!("{example}{service}"), true);
    }
}

#[test]
fn schema_and_parser_agree() {
    for (service, volume, is_valid) in [
        ("x-routes: [{host: a.test, port: '${PORT:-80}', compress: 'true', max_body: 1.5MiB}]", "", true),
        ("x-routes: [{host: a.test, port: 80, allow: 10.0.0.0/8, sticky: id, x-note: a}]", "", true),
        ("x-notes: {every: 1}", "x-backup: false", true),
        ("", "x-backup: {max_pause: 1m30s, before: [sync]}", true),
        ("", "x-cluster-spec: {availability: drain, access_mode: {sharing: readonly, block_volume: {}}}", true),
        ("x-routes: [{host: a.test, port: 80, alow: []}]", "", false),
        ("x-routes: [{host: a.test, port: 80000}]", "", false),
        ("x-routes: [{host: a.test, port: 80, max_body: much}]", "", false),
        ("x-routes: [{port: 80}]", "", false),
        ("x-routes: a.test:80", "", false),
        ("x-exclusive: maybe", "", false),
        ("x-autoscale: {cpu: 70%}", "", false),
        ("x-backup: {}", "", false),
        ("", "x-exclusive: true", false),
        ("", "x-standby: {every: 60}", false),
        ("", "x-backup: {keep: {dayly: 7}}", false),
        ("", "x-cluster-spec: {access_mode: {scope: many, mount_volume: {}}}", false),
    ] {
        let services = format!("services: {{db: {{image: a, volumes: ['d:/d'], {service}}}}}");
        check(&format!("{services}\nvolumes: {{d: {{{volume}}}}}"), is_valid);
    }
}

#[test]
fn schema_and_parser_agree_on_environments_and_commands() {
    for (environment, command, is_valid) in [
        ("{context: test, name: a}", "[cat, key]", true),
        ("{}", "cat key", true),
        ("{contex: test}", "cat key", false),
        ("test", "cat key", false),
        ("{}", "{cat: key}", false),
    ] {
        let rest = format!("x-environments: {{staging: {environment}}}\nsecrets: {{key: {{x-command: {command}}}}}");
        check(&format!("services: {{db: {{image: a, secrets: [key]}}}}\n{rest}"), is_valid);
    }
}
