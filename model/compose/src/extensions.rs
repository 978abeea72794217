//! Skep's `x-` keys. [`syntax`] declares them, and this module finds those that are misspelt or in the wrong place.
//!
//! Compose ignores all `x-` keys, so such a mistake would silently leave a volume without backups.
//! Other `x-` keys and their content stay free. So does the top level, where people keep YAML anchors, apart from
//! near misses of the keys that belong there.

pub(crate) mod shape;
pub(crate) mod syntax;

use crate::document::{YamlField, YamlValue};

/// The kind of map in which a key appears.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    TopLevel,
    Service,
    Volume,
    Port,
    /// Any other map whose keys are defined by Compose or by Skep.
    Settings,
    /// A map whose keys the user chooses, such as `labels`.
    Names,
}

/// A key that Skep adds to Compose files.
struct Extension {
    key: &'static str,
    place: Place,
    /// A valid value.
    example: &'static str,
    /// Whether the key without a value is a mistake, because the user would believe that it works.
    needs_value: bool,
}

#[rustfmt::skip]
const EXTENSIONS: [Extension; 13] = [
    Extension { key: "x-patches", place: Place::TopLevel, example: "true", needs_value: true },
    Extension { key: "x-rehearse", place: Place::TopLevel, example: "true", needs_value: true },
    Extension { key: "x-allow", place: Place::Port, example: "[192.0.2.0/24]", needs_value: true },
    Extension { key: "x-autoscale", place: Place::Service, example: "{min: 2, max: 10, cpu: 70%}", needs_value: true },
    Extension { key: "x-exclusive", place: Place::Service, example: "true", needs_value: true },
    Extension { key: "x-ready", place: Place::Service, example: "{path: /ready, port: 8000}", needs_value: true },
    Extension { key: "x-restart-unhealthy", place: Place::Service, example: "true", needs_value: true },
    Extension { key: "x-routes", place: Place::Service, example: "[\"example.com:8000\"]", needs_value: false },
    Extension { key: "x-schedule", place: Place::Service, example: "\"0 3 * * *\"", needs_value: true },
    Extension { key: "x-backup", place: Place::Volume, example: "{schedule: \"0 3 * * *\"}", needs_value: true },
    Extension { key: "x-per-replica", place: Place::Volume, example: "true", needs_value: true },
    Extension { key: "x-standby", place: Place::Volume, example: "{every: 1m}", needs_value: true },
    Extension { key: "x-cluster-spec", place: Place::Volume, example: "{access_mode: {mount_volume: {}}}", needs_value: false },
];

/// The keys whose values are a [`Place::Names`].
const MAPS_OF_NAMES: [&str; 16] = [
    "additional_contexts",
    "annotations",
    "args",
    "aux_addresses",
    "depends_on",
    "driver_opts",
    "environment",
    "extra_hosts",
    "labels",
    "models",
    "networks",
    "options",
    "segments",
    "ssh",
    "storage_opt",
    "sysctls",
];
/// The keys whose values are maps of HTTP headers. Many of those start with `x-`.
const MAPS_OF_HEADERS: [&str; 2] = ["request_headers", "response_headers"];
/// Words with this many letters may have two typos. Shorter ones may have one, because two turn
/// `routes` into `notes` or `roles`.
const LONG_WORD_LEN: usize = 8;

impl Extension {
    /// Returns the extension that `key` is, or nearly is.
    fn resembling(key: &str) -> Option<&'static Self> {
        let word = stem(key)?;
        EXTENSIONS.iter().find(|extension| {
            let own = stem(extension.key).unwrap_or_default();
            let typos_max = if own.len() >= LONG_WORD_LEN && own.get(..1) == word.get(..1) { 2 } else { 1 };
            strsim::osa_distance(&own, &word) <= typos_max
        })
    }

    /// Describes the right form: `write 'x-standby: {every: 1m}' directly under a volume …`.
    fn usage(&self) -> String {
        let place = match self.place {
            Place::TopLevel => return format!("write '{}: {}' at the top level", self.key, self.example),
            Place::Service => "a service",
            Place::Port => "an entry of 'ports' that has 'target' and 'published'",
            Place::Volume | Place::Settings | Place::Names => "a volume of the top-level section 'volumes'",
        };
        format!("write '{}: {}' directly under {place}", self.key, self.example)
    }
}

/// Reduces an `x-` key to the letters that matter: `X_Auto-Scaling` becomes `autoscal`. Returns `None`
/// for other keys.
fn stem(key: &str) -> Option<String> {
    let key = key.to_lowercase();
    let word = key.strip_prefix("x-").or_else(|| key.strip_prefix("x_"))?.replace(['-', '_', '.'], "");
    let word = word.trim_prefix("skep");
    // `x-allowed` or `x-allow-from` would leave a port open.
    let word = if word.starts_with("allow") { "allow" } else { word };
    let word = if word.starts_with("rehears") { "rehearse" } else { word };
    Some(word.strip_suffix("ing").or_else(|| word.strip_suffix('s')).unwrap_or(word).to_owned())
}

/// Checks the merged files, including services whose profiles are disabled. Returns the warnings.
pub(crate) fn check_project(project: &YamlField<'_>) -> anyhow::Result<Vec<String>> {
    let mut findings = Findings::default();
    for (section, objects) in project.entries().unwrap_or_default() {
        let place = match section {
            "services" | "jobs" => Place::Service,
            "volumes" => Place::Volume,
            "networks" | "secrets" | "configs" => Place::Settings,
            "x-environments" => continue,
            _ => {
                // A map under a similar name is probably an anchor.
                let is_meant = |found: &&Extension| found.key == section || objects.node.map().is_none();
                if let Some(found) =
                    Extension::resembling(section).filter(|it| it.place == Place::TopLevel).filter(is_meant)
                {
                    findings.check_key(section, &objects, Place::TopLevel, found);
                }
                findings.check_environments(section, &objects);
                continue;
            }
        };
        for (name, object) in objects.entries().unwrap_or_default() {
            // With too little indentation, a key becomes the name of an object.
            match Extension::resembling(name).filter(|_| !is_real_object(project, place, name, &object)) {
                Some(extension) => {
                    findings.refuse(&object, "is not indented enough, or in the wrong section", extension)
                }
                None => findings.visit(&object, place),
            }
            if section == "jobs" {
                findings.check_timeout(&object);
            }
        }
    }
    findings.finish()
}

/// Checks a map that is not part of the merged files, such as the value of `extends`.
pub(crate) fn check_settings(field: &YamlField<'_>) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    findings.visit(field, Place::Settings);
    findings.finish().map(drop)
}

/// Returns whether an entry of a top-level section is meant as an object, although its name resembles
/// an extension.
fn is_real_object(project: &YamlField<'_>, place: Place, name: &str, object: &YamlField<'_>) -> bool {
    match place {
        Place::Service => member(object, "image").or_else(|| member(object, "build")).is_some(),
        Place::Volume => {
            let services = member(project, "services").and_then(|field| field.entries().ok()).unwrap_or_default();
            let mounts = services.iter().filter_map(|(_, service)| member(service, "volumes")?.items().ok()).flatten();
            let mut sources = mounts.filter_map(|mount| member(&mount, "source").unwrap_or(mount).text().ok());
            sources.any(|source| source.split(':').next() == Some(name))
        }
        // These sections refuse the content of any extension.
        Place::TopLevel | Place::Port | Place::Settings | Place::Names => true,
    }
}

fn member<'a>(field: &YamlField<'a>, key: &str) -> Option<YamlField<'a>> {
    field.keys().ok()?.take(key)
}

#[derive(Default)]
struct Findings {
    errors: Vec<String>,
    warnings: Vec<String>,
}

impl Findings {
    /// Checks the keys of `field`, which is in `place`, and everything below them.
    fn visit(&mut self, field: &YamlField<'_>, place: Place) {
        for item in field.items().unwrap_or_default() {
            self.visit(&item, Place::Settings);
        }
        for (key, value) in field.entries().unwrap_or_default() {
            if place == Place::Names {
                self.check_name(key, &value);
                self.visit(&value, Place::Settings);
            } else if let Some(extension) = Extension::resembling(key)
                .filter(|found| found.place != Place::Port || place == Place::Port || found.key == key)
            {
                self.check_key(key, &value, place, extension);
            } else if place == Place::Service && key == "volumes" {
                value.items().unwrap_or_default().iter().for_each(|mount| self.visit_mount(mount));
            } else if place == Place::Service && key == "ports" {
                value.items().unwrap_or_default().iter().for_each(|port| self.visit(port, Place::Port));
            } else if MAPS_OF_NAMES.contains(&key) {
                self.visit(&value, Place::Names);
            } else if !key.starts_with("x-") && !MAPS_OF_HEADERS.contains(&key) {
                self.visit(&value, Place::Settings);
            } else {
                self.check_environments(key, &value);
            }
        }
    }

    /// Refuses `x-environments` under another name or in another place: Skep would deploy to the current cluster. The
    /// content decides, because `x-environment` is also a common anchor for variables.
    fn check_environments(&mut self, key: &str, value: &YamlField<'_>) {
        let is_similar = stem(key).is_some_and(|word| strsim::osa_distance(&word, "environment") <= 2);
        let entries = value.entries().unwrap_or_default();
        if is_similar && entries.iter().any(|(_, entry)| member(entry, "context").is_some()) {
            let place = value.key_location();
            self.errors.push(format!("{place}: has no effect: write 'x-environments' at the top level"));
        }
    }

    /// Refuses the `x-timeout` of a job under another name or in another place: a run that hangs would block all others.
    fn check_timeout(&mut self, job: &YamlField<'_>) {
        let triggers = member(job, "triggers");
        let times = triggers.as_ref().and_then(|field| member(field, "schedule")?.items().ok()).unwrap_or_default();
        let others = std::iter::once(job).chain(&times).map(|field| (field, false));
        for (field, is_right_place) in others.chain(triggers.iter().map(|field| (field, true))) {
            for (key, value) in field.entries().unwrap_or_default() {
                let is_similar = stem(key).is_some_and(|word| strsim::osa_distance(&word, "timeout") <= 1);
                if is_similar && !(is_right_place && key == "x-timeout") {
                    let place = value.key_location();
                    self.errors.push(format!("{place}: has no effect: write 'x-timeout: 30m' directly under triggers"));
                }
            }
        }
    }

    /// Checks a mount. That of a directory has the keys of the volume that it becomes.
    fn visit_mount(&mut self, mount: &YamlField<'_>) {
        let is_bind = member(mount, "type").is_some_and(|kind| kind.text().is_ok_and(|kind| kind == "bind"));
        self.visit(mount, if is_bind { Place::Volume } else { Place::Settings });
    }

    fn check_key(&mut self, key: &str, value: &YamlField<'_>, place: Place, extension: &Extension) {
        if key != extension.key {
            self.refuse(value, &format!("unknown key {key:?} (did you mean {}?)", extension.key), extension);
        } else if place != extension.place {
            self.refuse(value, "has no effect here", extension);
        } else if extension.needs_value && value.node.is_null() {
            self.refuse(value, "has no value", extension);
        } else {
            self.visit(value, Place::Settings);
        }
    }

    /// Checks a key that may also be the name of a label or a variable.
    fn check_name(&mut self, key: &str, value: &YamlField<'_>) {
        let is_plain = matches!(value.node.kind, YamlValue::Scalar(_));
        if let Some(extension) = EXTENSIONS.iter().find(|extension| is_plain && extension.key == key) {
            self.warnings.push(format!(
                "{}: is only a name here: for Skep, {}",
                value.key_location(),
                extension.usage()
            ));
        }
    }

    fn refuse(&mut self, field: &YamlField<'_>, reason: &str, extension: &Extension) {
        self.errors.push(format!("{}: {reason}: {}", field.key_location(), extension.usage()));
    }

    /// Returns the warnings, or an error with one line for each mistake.
    fn finish(self) -> anyhow::Result<Vec<String>> {
        anyhow::ensure!(self.errors.is_empty(), "{}", self.errors.join("\n"));
        Ok(self.warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::ComposeSources;
    use crate::host::ComposeHost;
    use crate::project::ComposeProject;
    use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

    /// Returns the error or the warnings for a project.
    fn read(files: &[(&str, &str)]) -> Result<String, String> {
        read_with(files, DefaultRestartCondition::Always)
    }

    fn read_with(files: &[(&str, &str)], default_restart: DefaultRestartCondition) -> Result<String, String> {
        let settings = ComposeConversionSettings { default_restart, profiles: vec![] };
        let sources = ComposeSources::open(ComposeHost::with_files(files), &[], &[]).unwrap();
        let project = sources.load(true).and_then(|loaded| ComposeProject::read("shop", &sources, &settings, &loaded));
        project.map(|project| project.warnings.join("\n")).map_err(|error| format!("{error:#}"))
    }

    /// Reads a project with additional keys for its service and its volume.
    fn with(service: &str, volume: &str) -> Result<String, String> {
        let text =
            format!("services: {{db: {{image: a, volumes: ['d:/d'], {service}}}}}\nvolumes: {{d: {{{volume}}}}}");
        read(&[("compose.yaml", &text)])
    }

    #[test]
    fn timeout_of_a_job_is_refused_where_it_has_no_effect() {
        let job = |keys: &str| {
            let field = format!("jobs: {{report: {{image: a, {keys}}}}}");
            let sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", &field)]), &[], &[]).unwrap();
            let settings =
                ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles: vec![] };
            let project =
                sources.load(true).and_then(|loaded| ComposeProject::read("shop", &sources, &settings, &loaded));
            project.map(drop).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(job("triggers: {manual: true, x-timeout: 1m}"), Ok(()));
        for keys in [
            "x-timeout: 1m, triggers: {manual: true}",
            "triggers: {manual: true, x-timout: 1m}",
            "triggers: {schedule: [{cron: '@daily', x-timeout: 1m}]}",
        ] {
            assert!(job(keys).unwrap_err().contains("directly under triggers"), "{keys}");
        }
    }

    #[test]
    fn misspelt_and_misplaced_keys_are_refused_with_the_right_form() {
        for (service, volume, want) in [
            (
                "x-shedule: '@daily'",
                "",
                "compose.yaml:1: services.db.x-shedule: unknown key \"x-shedule\" (did you mean x-schedule?)",
            ),
            ("", "x-backups: {}", "compose.yaml:2: volumes.d.x-backups: unknown key"),
            (
                "x-backup: {}",
                "",
                "has no effect here: write 'x-backup: {schedule: \"0 3 * * *\"}' directly under a volume",
            ),
            ("", "x-exclusive: true", "'x-exclusive: true' directly under a service"),
            ("x-route: []", "", "mean x-routes"),
            ("x-autoscaling: {}", "", "mean x-autoscale"),
            ("X_Exclusive: true", "", "mean x-exclusive"),
            ("x-skep-schedule: '@daily'", "", "mean x-schedule"),
            ("", "x-bakcups: {}", "mean x-backup"),
            ("", "x-stand-by: {}", "mean x-standby"),
            ("", "backup: {}", "mean x-backup"),
            ("", "x-backup: ", "x-backup: has no value"),
            ("", "external: true, x-standy: {}", "mean x-standby"),
            ("deploy: {x-autoscale: {}}", "", "deploy.x-autoscale: has no effect here"),
            ("ports: [{target: 80, x-routes: []}]", "", "ports[0].x-routes: has no effect here"),
            ("networks: {default: {x-routes: []}}", "", "default.x-routes: has no effect here"),
            ("profiles: [rare], x-shedule: '@daily'", "", "mean x-schedule"),
            ("extends: {service: a, x-schedule: '@daily'}", "", "extends.x-schedule: has no effect here"),
            ("", "x-backup: {x-schedule: '@daily'}", "x-backup.x-schedule: has no effect here"),
            ("", "x-backup: {x-keep: {daily: 7}}", "mean keep"),
            ("", "x-backup: {keep: {dayly: 7}}", "mean daily"),
            ("x-schedule: {corn: '@daily'}", "", "mean cron"),
            ("x-routes: [{host: a.test, port: 80, alow: []}]", "", "mean allow"),
        ] {
            let error = with(service, volume).expect_err(want);
            assert!(error.contains(want), "{service}{volume}: {error}");
        }
    }

    #[test]
    fn all_extensions_are_checked() {
        use shape::Keys as _;
        let keys = [
            syntax::ServiceExtensions::keys(),
            syntax::PortExtensions::keys(),
            syntax::PolicyExtensions::keys(),
            syntax::VolumeExtensions::keys(),
        ];
        for key in keys.iter().flatten() {
            assert!(EXTENSIONS.iter().any(|extension| extension.key == key.name), "{}", key.name);
        }
    }

    #[test]
    fn each_suggested_form_is_accepted() {
        for Extension { key, place, example, .. } in EXTENSIONS {
            let entry = format!("{key}: {example}");
            let entry = if place == Place::Port { format!("ports: [{{target: 80, {entry}}}]") } else { entry };
            let limit = "deploy: {resources: {limits: {cpus: 1}}}";
            let text = match place {
                Place::TopLevel => format!("{entry}\nservices: {{web: {{image: a}}}}"),
                _ => format!("services: {{web: {{image: a, {entry}, {limit}}}}}"),
            };
            let read = match place {
                Place::Volume => with("", &entry),
                Place::TopLevel => read_with(&[("compose.yaml", &text)], DefaultRestartCondition::OnFailure),
                _ => read(&[("compose.yaml", &text)]),
            };
            assert_eq!(read, Ok(String::new()), "{entry}");
        }
    }

    #[test]
    fn near_misses_of_x_allow_do_not_leave_a_port_open() {
        let text = "services: {web: {image: a, ports: [{target: 80, x-allowed: [10.0.0.1]}]}}";
        assert!(read(&[("compose.yaml", text)]).unwrap_err().contains("did you mean x-allow?"));
        let text = "services: {web: {image: a, network_mode: host, ports: [{target: 80, x-allow: [10.0.0.1]}]}}";
        assert!(read(&[("compose.yaml", text)]).unwrap_err().contains("x-allow cannot protect"));
        assert_eq!(with("x-allowed-users: 1", ""), Ok(String::new()));
    }

    #[test]
    fn misspelt_environments_do_not_lead_to_the_wrong_cluster() {
        let with_top_level =
            |entry: &str| read(&[("compose.yaml", &format!("{entry}\nservices: {{a: {{image: a}}}}"))]);
        for key in ["x-enviroments", "x-environment"] {
            let error = with_top_level(&format!("{key}: {{default: {{context: prod}}, staging: }}")).unwrap_err();
            assert!(error.contains("write 'x-environments' at the top level"), "{error}");
        }
        assert!(with("x-environments: {default: {context: prod}}", "").unwrap_err().contains("at the top level"));

        // Many files have an anchor with this name for their variables.
        assert_eq!(with_top_level("x-environment: {context: prod, MODE: strict}"), Ok(String::new()));
        assert_eq!(with_top_level("x-environments: {default: {context: prod}}"), Ok(String::new()));
    }

    #[test]
    fn mistakes_in_the_keys_of_an_application_do_not_skip_a_rehearsal() {
        for (entry, expected) in [
            ("x-rehearsal: true", "did you mean x-rehearse?"),
            ("x-patch: true", "did you mean x-patches?"),
            ("x-rehearse:", "has no value"),
            ("x-patches: {window: never}", "invalid schedule"),
            ("x-patches: {windows: '@daily'}", "unknown key"),
        ] {
            let error = read(&[("compose.yaml", &format!("{entry}\nservices: {{a: {{image: a}}}}"))]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(with("x-rehearse: true", "").unwrap_err().contains("at the top level"));
    }

    #[test]
    fn other_keys_and_names_stay_free() {
        for key in ["x-notes", "x-roles", "x-rules", "x-backend", "x-markup", "x-inclusive", "x-backup-owner", "x-"] {
            let entry = format!("{key}: {{x-backups: 1}}");
            assert_eq!(with(&entry, &entry), Ok(String::new()), "{key}");
        }
        let headers = "x-routes: [{host: a.test, port: 80, request_headers: {x-routes: a}}], labels: {x-backups: a}";
        assert_eq!(with(headers, ""), Ok(String::new()));
        let text = "x-backups: &backup {schedule: '@daily'}\nx-schedule: 1
services: {x-backup: {image: a, volumes: ['x-backups:/d']}}\nvolumes: {x-backups: {x-backup: *backup}}";
        assert_eq!(read(&[("compose.yaml", text)]), Ok(String::new()));
        let warning = with("environment: {x-schedule: '@daily'}", "").unwrap();
        assert!(warning.contains("environment.x-schedule: is only a name here"), "{warning}");
    }

    #[test]
    fn all_mistakes_are_reported_with_the_file_and_line_of_their_keys() {
        let main = "include: [included.yaml]
x-common: &common
  x-exclusiv: true
services:
  a: {<<: *common, image: a}
  b: {extends: {file: base.yaml, service: b}}
volumes:
  d:
  x-backup: {}";
        let files = [
            ("compose.yaml", main),
            ("compose.override.yaml", "volumes:\n  d:\n    x-backups:\n      schedule: '@daily'"),
            ("included.yaml", "services:\n  c:\n    image: a\n    x-route:\n      - a.test:80"),
            ("base.yaml", "services:\n  b: {image: a, x-standby: {}}"),
        ];
        let error = read(&files).unwrap_err();
        let places: Vec<&str> = error.lines().filter_map(|line| line.split(": ").next()).collect();
        let want = ["compose.yaml:3", "base.yaml:2", "included.yaml:4", "compose.override.yaml:3", "compose.yaml:9"];
        assert_eq!(places, want, "{error}");
    }
}
