//! Evaluates the templates of `--format` as Docker's client does.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use skep_go_template::{Functions, render_format};

/// The functions that leave a title as it is.
const IGNORED_IN_TITLES: [&str; 7] = ["join", "json", "lower", "split", "title", "truncate", "upper"];

/// Renders a template for one object.
pub(super) fn render(template: &str, object: &Value) -> anyhow::Result<String> {
    render_with(template, object, &|_, _| None)
}

/// Renders a template for a row of a list. Where its JSON has a map of labels and a Unix time, the template gets texts.
pub(super) fn render_row(template: &str, row: &Value) -> anyhow::Result<String> {
    let labels = row["Labels"].as_object();
    let mut texts = row.clone();
    if let Some(labels) = labels {
        let pairs = labels.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
        texts["Labels"] = Vec::from_iter(BTreeSet::from_iter(pairs)).join(",").into();
    }
    if let Some(time) = row["CreatedAt"].as_i64().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok()) {
        let local = time.to_zoned_datetime(jiff::tz::TimeZone::system());
        texts["CreatedAt"] = local.strftime("%F %T %z %Z").to_string().into();
    }
    render_with(template, &texts, &|function, arguments| match (function, arguments) {
        (".Label", [Value::String(key)]) => Some(Ok(labels?.get(key).cloned().unwrap_or_else(|| "".into()))),
        _ => None,
    })
}

/// Returns the first line of a table: the template with a title for each field. It is empty if the template needs real values.
pub(super) fn header(template: &str, columns: &[(&str, &str)]) -> String {
    let mut titles = Map::new();
    for text in template.split('.').skip(1) {
        let field = text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        let column = columns.iter().find(|(known, _)| *known == field);
        titles.insert(field.to_owned(), column.map_or_else(|| title(field), |(_, title)| (*title).to_owned()).into());
    }
    let functions = |function: &str, arguments: &[Value]| match (function, arguments) {
        (".Label", [Value::String(key)]) => Some(Ok(key.rsplit('.').next()?.replace(['-', '_'], " ").into())),
        (_, [title, ..]) if IGNORED_IN_TITLES.contains(&function) => Some(Ok(title.clone())),
        _ => None,
    };
    render_with(template, &titles.into(), &functions).unwrap_or_default()
}

/// Returns `CREATED AT` for `CreatedAt`.
fn title(field: &str) -> String {
    let mut title = String::new();
    let mut previous = ' ';
    for letter in field.chars() {
        if letter.is_uppercase() && previous.is_lowercase() {
            title.push(' ');
        }
        title.push(letter.to_ascii_uppercase());
        previous = letter;
    }
    title
}

/// Renders a template in which `\t` and `\n` stand for a tab and a line break, because these are hard to type in a shell.
fn render_with(template: &str, value: &Value, functions: Functions<'_>) -> anyhow::Result<String> {
    Ok(render_format(&template.replace("\\t", "\t").replace("\\n", "\n"), value, functions)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rows_and_titles_are_those_of_docker() {
        let row = json!({"Names": "web", "LocalVolumes": "1", "Labels": {"a": "1", "org.shop.team-name": "bees"}});
        for (template, title, text) in [
            ("{{.Labels}}", "LABELS", "a=1,org.shop.team-name=bees"),
            (r#"{{.Label "org.shop.team-name"}}\t{{.Label "none"}}"#, "team name\tnone", "bees\t"),
            ("{{.Names | upper}} {{truncate .Names 1}}", "NAME NAME", "WEB w"),
            (r#"{{if .Names}}{{printf "%.5s." .LocalVolumes}}{{end}}"#, "LOCAL.", "1."),
        ] {
            assert_eq!(header(template, &[("Names", "NAME")]), title);
            assert_eq!(render_row(template, &row).unwrap(), text);
        }
    }
}
