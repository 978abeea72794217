//! Compares this crate with the recorded answers of `docker compose config` and `docker stack config`, and generates the
//! table of limitations. `tests/cases/README.md` describes the cases.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde_json::{Value, json};

use crate::document::clean;
use crate::environment::Dialect;
use crate::files::ComposeSources;
use crate::host::ComposeHost;
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

const TABLE_HEAD: &str = "# Limitations of Compose files

`skep up` reads a file as `docker compose` 5 does. It ignores the following settings with a warning, or
refuses them before anything changes. `make compare-compose` generates this table from examples.

| key | result | message |
| --- | --- | --- |
";

const DIFFERENCES_HEAD: &str = "
## Files that Skep reads differently

`++` separates a file from its override file.

| example | difference |
| --- | --- |
";

/// The refusals that no file can show without a host and a cluster.
const CLUSTER_REFUSALS: &str = "
## Refusals that depend on the host or the cluster

`skep plan` reports these without changing anything.

| key | refused if |
| --- | --- |
| `build` | the context or the Dockerfile does not exist |
| `configs`, `networks`, `secrets`, `volumes` | an `external` object does not exist |
| `configs`, `secrets` | the file or the variable of an object that a service uses is missing |
| `deploy.placement` | the constraints exclude the node that has the service's volume |
| `networks` | a network of one host has the same name |
| `networks` | `host`, `bridge` or `none` is combined with other networks or with `ports` |
| `networks.*.ipam` | the subnet overlaps with another network, or is not between /8 and /29 |
| `networks.*.ipam` | the gateway, the range or a reserved address is outside of the subnet |
| `networks.*.ipv4_address` | the address is in use or outside of the subnet |
| `platform` | no node has this platform |
| `ports` | another service, a container, a program on the manager or the cluster uses the port |
| `security_opt` | the seccomp profile is invalid |
| `volumes` | a bind-mounted file of the project is missing; Compose would create a directory |
| `volumes` | the source of a bind mount in the long syntax is missing |
| `x-routes` | another service has the same host and path, or publishes port 80 or 443 |

## Refusals by a node

A task does not start without one of its restrictions. The release fails, and names the reason.

| key | refused if |
| --- | --- |
| `blkio_config` | the node has no such block device |
| `cpuset` | the node has no such CPU |
| `runtime` | the node's daemon has no runtime of this name |
| `security_opt` | the node lacks the AppArmor profile, or would have to set an SELinux label |
";

#[derive(Default)]
struct Case {
    title: String,
    files: Vec<(String, String)>,
    words: Vec<String>,
    /// The description of a known difference.
    difference: Option<String>,
    answer: String,
}

fn parse(text: &str) -> Vec<Case> {
    let mut cases = Vec::new();
    let mut case = Case::default();
    for line in text.lines() {
        match line.split_once(' ').unwrap_or(("", line)) {
            ("==", title) => title.clone_into(&mut case.title),
            (">>", keys) => {
                keys.clone_into(&mut case.title);
                let (base, over) = keys.split_once(" ++ ").map_or((keys, None), |(base, over)| (base, Some(over)));
                case.files.push(("compose.yaml".into(), format!("services: {{web: {{image: a, {base}}}}}")));
                let file = |keys| ("compose.override.yaml".into(), format!("services: {{web: {{{keys}}}}}"));
                case.files.extend(over.map(file));
            }
            ("$", words) => case.words = words.split(' ').map(str::to_owned).collect(),
            ("--", name) => case.files.push((name.to_owned(), String::new())),
            ("!!", text) => case.difference = Some(text.to_owned()),
            ("=>", answer) => cases.push(Case { answer: answer.to_owned(), ..std::mem::take(&mut case) }),
            _ => {
                if case.files.is_empty() {
                    case.files.push(("compose.yaml".into(), String::new()));
                }
                case.files.last_mut().unwrap().1 += &(line.replace("<CR>", "\r").replace("<BOM>", "\u{feff}") + "\n");
            }
        }
    }
    cases
}

/// Reads the files of a case, or else Compose's `answer`, which is a Compose file itself.
fn read(case: &Case, answer: Option<&Value>) -> anyhow::Result<ComposeProject> {
    let text = answer.map(Value::to_string).unwrap_or_default();
    let files = case.files.iter().map(|(name, text)| (name.as_str(), text.as_str()));
    let mut host = ComposeHost::with_files(&files.chain([("/answer/a.json", text.as_str())]).collect::<Vec<_>>());
    for (name, value) in case.words.iter().filter_map(|word| word.split_once('=')) {
        if name == "PWD" {
            host.current_dir = clean(&host.current_dir.join(value));
        }
        host.variables.insert(name.to_owned(), value.to_owned());
    }
    let option = |name: &str| Vec::from_iter(case.words.windows(2).filter(|w| w[0] == name).map(|w| w[1].clone()));
    let paths = |name: &str| Vec::from_iter(option(name).into_iter().map(PathBuf::from));
    let dialect = if case.words.iter().any(|word| word == "stack") { Dialect::Stack } else { Dialect::Compose };
    let (sources, name, profiles) = match answer {
        Some(answer) => {
            let name = answer["name"].as_str().unwrap_or("shop").to_owned();
            (ComposeSources::open(host, &["/answer/a.json".into()], &[])?, Some(name), vec!["*".to_owned()])
        }
        None => {
            let sources = ComposeSources::open_as(dialect, host, &paths("-f"), &paths("--env-file"))?;
            (sources, option("-p").pop(), option("--profile"))
        }
    };
    let sources = sources.with_project_name(name);
    let loaded = sources.load(true)?;
    let settings = ComposeConversionSettings {
        default_restart: match dialect {
            Dialect::Compose => DefaultRestartCondition::OnFailure,
            Dialect::Stack => DefaultRestartCondition::Always,
        },
        profiles: sources.profiles(&profiles),
    };
    ComposeProject::read(&sources.project_name(None, Some(&loaded))?, &sources, &settings, &loaded)
}

/// Lists what a deployment depends on, leaving out different spellings of the same meaning.
fn describe(project: &ComposeProject) -> BTreeSet<String> {
    let mut lines = BTreeSet::from([project.name.clone(), format!("{:?}", project.networks)]);
    for service in &project.services {
        let mut spec = service.spec.clone();
        spec.depends_on.sort_by(|a, b| a.service.cmp(&b.service));
        let container = &mut std::sync::Arc::make_mut(&mut spec.task_template).container;
        container.hosts.sort();
        for device in &mut container.devices {
            device.path_in_container = device.path_in_container.replace(&device.path_on_host, "");
            device.cgroup_permissions = device.cgroup_permissions.replace("rwm", "");
        }
        lines.insert(json!(spec).to_string());
        lines.insert(format!("{:?} {:?}", service.pull_policy, service.configs));
        lines.insert(format!("{:?}", service.secrets).replace("/run/secrets/", ""));
        lines.extend(service.local_binds.iter().map(|bind| format!("{} {}", bind.target, bind.creates_source)));
        if let Some(build) = &service.build {
            let options = build.options.join(" ").replace("--file Dockerfile", "");
            lines.insert(format!("{} {}", build.context.display(), options.trim()));
        }
    }
    lines
}

/// Returns the rows for the table of limitations, or the difference from Compose.
fn compare(case: &Case) -> Result<Vec<String>, String> {
    let row = |result: &str, message: &str| {
        let (_, message) = message.split_once(": ").filter(|(file, _)| file.contains(".yaml:"))?;
        let (key, reason) = message.split_once(": ")?;
        let key = key.trim_start_matches("services.web.").split('[').next()?;
        Some(format!("| `{key}` | {result} | {} |\n", reason.replace('|', "\\|")))
    };
    let (project, answer) = match (read(case, None), serde_json::from_str::<Value>(&case.answer)) {
        (Err(_), Err(_)) => return Ok(Vec::new()),
        (Ok(_), Err(_)) => return Err(format!("accepted, but Compose has {}", case.answer)),
        (Err(error), Ok(answer)) => {
            // A limitation also applies to the answer. Otherwise, the files were misread.
            let error = format!("{error:#}");
            let row = row("refused", &error).filter(|_| read(case, Some(&answer)).is_err());
            return row.map(|row| vec![row]).ok_or(error);
        }
        (Ok(project), Ok(answer)) => (project, answer),
    };
    let want = read(case, Some(&answer)).map_err(|error| format!("cannot read the answer: {error:#}"))?;
    let (got, want) = (describe(&project), describe(&want));
    if got != want {
        return Err(format!("\n  got  {:?}\n  want {:?}", &got - &want, &want - &got));
    }
    let remarks = project.services.iter().flat_map(|service| &service.remarks);
    Ok(project.warnings.iter().chain(remarks).filter_map(|warning| row("warning", warning)).collect())
}

/// Checks the cases in `files`, and returns the page of limitations.
fn check(files: impl Iterator<Item = PathBuf>) -> String {
    let mut rows = BTreeSet::new();
    let mut differences = BTreeSet::new();
    let mut failures = String::new();
    for case in files.flat_map(|file| parse(&fs::read_to_string(file).unwrap())) {
        match (compare(&case), &case.difference) {
            (Ok(own), None) => rows.extend(own),
            (Err(_), Some(difference)) => {
                let is_yaml = case.title.contains(": ");
                let example = if is_yaml { format!("`{}`", case.title) } else { case.title.clone() };
                differences.insert(format!("| {example} | {difference} |\n"));
            }
            (Ok(_), Some(_)) => failures += &format!("* {}: no longer differs\n", case.title),
            (Err(difference), None) => failures += &format!("* {}: {difference}\n", case.title),
        }
    }
    assert!(failures.is_empty(), "{failures}");
    [TABLE_HEAD, &String::from_iter(rows), CLUSTER_REFUSALS, DIFFERENCES_HEAD, &String::from_iter(differences)].concat()
}

#[test]
fn files_mean_what_they_mean_to_compose() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(dir.join("tests/cases")).unwrap().map(|entry| entry.unwrap().path());
    let table = check(files.filter(|file| file.extension().is_some_and(|extension| extension == "txt")));
    let path = dir.join("../../docs/compose-limitations.md");
    if env::var_os("SKEP_UPDATE_DOCS").is_some() {
        fs::write(&path, &table).unwrap();
    }
    assert_eq!(fs::read_to_string(path).unwrap(), table, "set SKEP_UPDATE_DOCS=1 to update the table");
    if let Some(file) = env::var_os("SKEP_GENERATED_CASES") {
        println!("{}", check(std::iter::once(file.into())));
    }
}
