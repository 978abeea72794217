//! Templates in service specs, which each node evaluates for its tasks.
//!
//! They are allowed in environment variables, host names and mounts, for example
//! `{{.Node.Hostname}}-{{.Task.Slot}}`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skep_go_template::{TemplateError, render, render_with};

use crate::NodeId;
use crate::container::ContainerSpec;
use crate::task::{Slot, Task};

/// The only supported template driver for secrets and configs.
pub const TEMPLATE_DRIVER: &str = "golang";

/// The error for an invalid template in a container's spec.
#[derive(Debug, thiserror::Error)]
pub enum ExpansionError {
    /// Has only the variable's name, because details would quote a value that may be a password.
    #[error("invalid template in the value of variable {0}: correct it, or write {{{{\"{{{{\"}}}} for a literal {{{{")]
    Variable(String),
    #[error(transparent)]
    Other(TemplateError),
}

/// The node on which a task runs, for use in templates.
#[derive(Clone, Debug)]
pub struct TemplateNode {
    pub id: NodeId,
    pub hostname: String,
    /// The operating system as reported by the node, such as `linux`. The architecture is in the
    /// same form: `x86_64`, not `amd64`.
    pub os: String,
    pub architecture: String,
}

/// The values available to templates.
///
/// These are `.Service.{ID,Name,Labels}`, `.Node.{ID,Hostname,Platform.{OS,Architecture}}` and
/// `.Task.{ID,Name,Slot}`.
#[derive(Clone, Debug)]
pub struct TemplateContext(Value);

impl TemplateContext {
    #[must_use]
    pub fn new(task: &Task, node: &TemplateNode) -> Self {
        let slot = match task.slot {
            Slot::Replica(number) => number.to_string(),
            Slot::Node(id) => id.to_string(),
        };
        Self(json!({
            "Service": {"ID": task.service_id.to_string(), "Name": task.service_name, "Labels": task.labels},
            "Node": {
                "ID": node.id.to_string(), "Hostname": node.hostname,
                "Platform": {"OS": node.os, "Architecture": node.architecture},
            },
            "Task": {"ID": task.id.to_string(), "Name": task.name(), "Slot": slot},
        }))
    }

    /// Returns example values for a task of a service. Used to validate templates before there is a
    /// task.
    #[must_use]
    pub fn sample(name: &str, labels: &BTreeMap<String, String>) -> Self {
        Self(json!({
            "Service": {"ID": "service", "Name": name, "Labels": labels},
            "Node": {"ID": "node", "Hostname": "node", "Platform": {"OS": "linux", "Architecture": "x86_64"}},
            "Task": {"ID": "task", "Name": format!("{name}.1.task"), "Slot": "1"},
        }))
    }

    /// Changes the number of the replica.
    #[must_use]
    pub fn with_slot(mut self, number: u64) -> Self {
        self.0["Task"]["Slot"] = number.to_string().into();
        self
    }
}

/// The value of a secret, config or environment variable, or the reason why it cannot be read.
pub type LookupResult = Result<String, String>;

impl TemplateContext {
    /// Evaluates the template in a secret or config.
    ///
    /// These templates can also call `secret "TARGET"`, `config "TARGET"` and `env "NAME"`. The
    /// function `other` gets the name and the argument of such a call, and returns the value.
    pub fn expand_payload(
        &self,
        text: &str,
        other: &dyn Fn(&str, &str) -> Option<LookupResult>,
    ) -> Result<String, TemplateError> {
        render_with(text, &self.0, &|function, arguments| {
            let [Value::String(name)] = arguments else { return None };
            other(function, name).map(|found| found.map(Value::from))
        })
    }
}

impl ContainerSpec {
    /// Returns whether a task may need template evaluation. True for any task with secrets or
    /// configs, as these have their own setting for it.
    #[must_use]
    pub fn may_need_expansion(&self) -> bool {
        self.has_templates() || !self.secrets.is_empty() || !self.configs.is_empty()
    }

    /// Returns whether the environment, the host name or a mount contains a template.
    #[must_use]
    pub fn has_templates(&self) -> bool {
        let mounts = self.mounts.iter().flat_map(|mount| {
            let options = mount.volume_options.iter();
            let values = options.flat_map(|options| {
                options.labels.values().chain(options.driver_config.iter().flat_map(|driver| driver.options.values()))
            });
            [&mount.source, &mount.target].into_iter().chain(values)
        });
        self.env.iter().chain([&self.hostname]).chain(mounts).any(|text| is_template(text))
    }

    /// Returns a copy with all templates evaluated.
    pub fn expanded(&self, context: &TemplateContext) -> Result<Self, ExpansionError> {
        let mut spec = self.clone();
        for text in spec.templates_mut() {
            *text = render(text, &context.0).map_err(|error| match text.split_once('=') {
                Some((name, _)) if self.env.contains(text) => ExpansionError::Variable(name.to_owned()),
                Some(_) | None => ExpansionError::Other(error),
            })?;
        }
        Ok(spec)
    }

    /// Escapes every `{{…}}` that does not refer to `.Service`, `.Node` or `.Task`, so that the
    /// container gets it unchanged. For example, `{{ .Title }}` may be a template of the program in
    /// the container.
    pub fn escape_foreign_templates(&mut self, context: &TemplateContext) {
        for text in self.templates_mut() {
            *text = escape_foreign(text, context);
        }
    }

    /// Reverses [`escape_foreign_templates`](Self::escape_foreign_templates): after that function, the container gets the
    /// same values as now.
    pub fn unescape_foreign_templates(&mut self, context: &TemplateContext) {
        for text in self.templates_mut() {
            let plain = text.replace(ESCAPED_BRACES, "{{");
            if escape_foreign(&plain, context) == *text {
                *text = plain;
            } else if escape_foreign(text, context) != *text && render(text, &context.0).is_ok() {
                // A template such as `{{ "a" }}` is only evaluated if it refers to the task, so add an action that prints
                // nothing. It must not follow a brace directly.
                text.push_str(if text.ends_with('{') { " {{- if .Task.ID}}{{end}}" } else { "{{if .Task.ID}}{{end}}" });
            }
        }
    }

    /// Escapes all templates. This is for the values of a plain container, in which `{{` means nothing.
    pub fn escape_templates(&mut self) {
        for text in self.templates_mut() {
            *text = escape(text);
        }
    }

    /// Returns the values that contain a template.
    fn templates_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let mounts = self.mounts.iter_mut().flat_map(|mount| {
            let values = mount.volume_options.iter_mut().flat_map(|options| {
                let driver = options.driver_config.iter_mut().flat_map(|driver| driver.options.values_mut());
                options.labels.values_mut().chain(driver)
            });
            [&mut mount.source, &mut mount.target].into_iter().chain(values)
        });
        self.env.iter_mut().chain([&mut self.hostname]).chain(mounts).filter(|text| is_template(text))
    }
}

/// The action that prints `{{`.
const ESCAPED_BRACES: &str = r#"{{"{{"}}"#;

/// Returns a template that prints `text`.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace("{{", ESCAPED_BRACES)
}

fn escape_foreign(text: &str, context: &TemplateContext) -> String {
    // A valid template may have actions without a field, such as `{{end}}`.
    if actions(text).any(names_context) && render(text, &context.0).is_ok() {
        return text.to_owned();
    }
    let escape = |action| if names_context(action) { "{{" } else { ESCAPED_BRACES };
    let before = text.split("{{").take(1);
    before.chain(actions(text).flat_map(|action| [escape(action), action])).collect()
}

/// Returns the text after each `{{`, up to the next one.
fn actions(text: &str) -> impl Iterator<Item = &str> {
    text.split("{{").skip(1)
}

/// Returns whether the action at the start of `text` refers to a value of [`TemplateContext`].
fn names_context(text: &str) -> bool {
    let Some((action, _)) = text.split_once("}}") else { return false };
    let mut words = action.split(|c: char| !c.is_alphanumeric() && !matches!(c, '.' | '_'));
    words.any(|word| [".Service.", ".Node.", ".Task."].iter().any(|field| word.starts_with(field)))
}

fn is_template(text: &str) -> bool {
    text.contains("{{")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::{Mount, VolumeOptions};

    #[test]
    fn templates_of_other_programs_reach_the_container_unchanged() {
        let context = TemplateContext::sample("web", &BTreeMap::new());
        for (text, want) in [
            ("{{ .Title }}", None),
            (r#"{{ "quoted" }} {{json .}} {{- end -}}"#, None),
            ("{{{raw}}} {{{{ {{ open", None),
            ("{{ .Alert.Service.Name }} {{ .ServiceName }} {{ .Service }} .Task.ID", None),
            ("{{.Task.Slot}}", Some("1")),
            (r#"{{if eq .Task.Slot "1"}}first{{end}}"#, Some("first")),
            ("{{ .Service.Name }}: {{ .Title }}", Some("web: {{ .Title }}")),
        ] {
            let mut spec = ContainerSpec { env: vec![format!("F={text}")], ..ContainerSpec::default() };
            spec.escape_foreign_templates(&context);
            assert_eq!(spec.expanded(&context).unwrap().env, [format!("F={}", want.unwrap_or(text))]);
        }
    }

    #[test]
    fn templates_are_expanded_only_in_supported_fields() {
        let spec = ContainerSpec {
            env: vec!["SERVICE={{.Service.Name}}".into(), r"PLAIN=a\tb".into()],
            hostname: "{{.Node.Hostname}}-{{.Task.Slot}}".into(),
            args: vec!["{{.Task.ID}}".into()],
            mounts: vec![Mount {
                source: r#"data-{{index .Service.Labels "of-whom"}}"#.into(),
                target: "/{{.Node.Platform.OS}}".into(),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        let labels = [("of-whom".to_owned(), "bees".to_owned())].into();
        let expanded = spec.expanded(&TemplateContext::sample("web", &labels)).unwrap();
        assert_eq!(expanded.env, ["SERVICE=web", r"PLAIN=a\tb"]);
        assert_eq!(expanded.hostname, "node-1");
        assert_eq!((expanded.mounts[0].source.as_str(), expanded.mounts[0].target.as_str()), ("data-bees", "/linux"));
        assert_eq!(expanded.args, spec.args, "Docker does not expand arguments");
        assert!(spec.has_templates() && !expanded.has_templates());
        let options =
            VolumeOptions { labels: [("of".into(), "{{.Task.ID}}".into())].into(), ..VolumeOptions::default() };
        let volume = Mount { volume_options: Some(options), ..Mount::default() };
        let spec = ContainerSpec { mounts: vec![volume], ..ContainerSpec::default() };
        assert!(
            spec.has_templates() && !spec.expanded(&TemplateContext::sample("web", &labels)).unwrap().has_templates()
        );
        for (wrong, reason) in [("{{.Service.Colour}}", "Colour"), ("{{.Task.Slot", "}}"), ("{{nope}}", "nope")] {
            let spec = ContainerSpec { hostname: wrong.into(), ..ContainerSpec::default() };
            let error = spec.expanded(&TemplateContext::sample("web", &labels)).unwrap_err().to_string();
            assert!(error.contains(reason), "{wrong}: {error}");
        }
    }

    #[test]
    fn error_in_a_variable_does_not_show_its_value() {
        let context = TemplateContext::sample("web", &BTreeMap::new());
        let with = |variable: &str| ContainerSpec { env: vec![variable.into()], ..ContainerSpec::default() };
        let error = with("SK=ses{{ame}}").expanded(&context).unwrap_err().to_string();
        assert!(error.contains("variable SK") && !error.contains("ame") && error.contains(r#"{{"{{"}}"#), "{error}");
        assert_eq!(with(r#"SK=ses{{"{{"}}ame}}"#).expanded(&context).unwrap().env, ["SK=ses{{ame}}"]);
    }
}
