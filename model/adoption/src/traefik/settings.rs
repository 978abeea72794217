//! Traefik's settings as flat keys, wherever they come from.

use std::collections::BTreeMap;

use serde_json::Value;

/// Values by keys such as `entrypoints.web.address`. Keys are in lower case, and lists have commas.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn of_labels(labels: &BTreeMap<String, String>) -> Self {
        let own = labels
            .iter()
            .filter_map(|(key, value)| Some((key.to_lowercase().strip_prefix("traefik.")?.to_owned(), value.clone())));
        Self(own.collect())
    }

    /// Reads `--key=value` and `--key value`. As in Traefik, `TRAEFIK_KEY=value` only counts without any of these.
    pub(super) fn of_command(args: &[String], env: &[String]) -> Self {
        let mut all = BTreeMap::new();
        let mut args = args.iter().peekable();
        while let Some(arg) = args.next() {
            let Some(flag) = arg.strip_prefix("--").filter(|flag| !flag.is_empty()) else { continue };
            let (key, value) = match flag.split_once('=') {
                Some(pair) => pair,
                None => (flag, args.next_if(|next| !next.starts_with('-')).map_or("true", String::as_str)),
            };
            all.insert(key.to_lowercase(), value.to_owned());
        }
        if all.is_empty() {
            let variables = env.iter().filter_map(|variable| variable.strip_prefix("TRAEFIK_")?.split_once('='));
            all.extend(variables.map(|(name, value)| (name.replace('_', ".").to_lowercase(), value.to_owned())));
        }
        Self(all)
    }

    pub(super) fn of_file(path: &str, content: &[u8]) -> anyhow::Result<Self> {
        let text = std::str::from_utf8(content)?;
        // The parsers' errors quote the file, which may have keys.
        let tree: Option<Value> =
            if path.ends_with(".toml") { toml::from_str(text).ok() } else { serde_saphyr::from_str(text).ok() };
        let mut settings = Self::default();
        settings.add(String::new(), &tree.ok_or_else(|| anyhow::anyhow!("invalid syntax"))?);
        Ok(settings)
    }

    fn add(&mut self, key: String, value: &Value) {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let text = match value {
            Value::Object(members) if !members.is_empty() => {
                for (name, member) in members {
                    self.add(format!("{key}.{}", name.to_lowercase()).trim_start_matches('.').to_owned(), member);
                }
                return;
            }
            Value::Object(_) | Value::Null => "true".to_owned(),
            Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
            scalar => text(scalar),
        };
        self.0.insert(key, text);
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns the items of `key=a,b`, and of `key[0]=a`.
    pub(super) fn list(&self, key: &str) -> Vec<String> {
        let values =
            self.entries().filter(|(other, _)| other.split('[').next() == Some(key)).flat_map(|(_, it)| it.split(','));
        values.map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Returns the settings `prefix.NAME.…` by their names.
    pub(super) fn groups(&self, prefix: &str) -> BTreeMap<String, Self> {
        let mut groups: BTreeMap<String, Self> = BTreeMap::new();
        for (key, value) in &self.0 {
            if let Some((name, rest)) =
                key.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')?.split_once('.'))
            {
                groups.entry(name.to_owned()).or_default().0.insert(rest.to_owned(), value.clone());
            }
        }
        groups
    }
}
