//! Parsers for option values that several commands share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use skep_api_types::container::{EndpointIpamConfig, EndpointSettings};
pub(crate) use skep_compose::values::{duration, parse_enum, size, words};
use skep_model::container::{BindOptions, HealthConfig, ImageOptions, Mount, TmpfsOptions, VolumeOptions};
use skep_model::units::{ByteSize, Nanos, parse_duration};

/// Reads files with one variable or label per line, without comments and empty lines.
pub(crate) fn file_lines(files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        all.extend(lines.map(str::to_owned));
    }
    Ok(all)
}

/// Converts KEY=VALUE pairs to a map. A key without a value maps to an empty string.
pub(crate) fn to_map(pairs: &[String]) -> BTreeMap<String, String> {
    pairs.iter().map(|pair| key_and_value(pair)).collect()
}

pub(crate) fn key_and_value(pair: &str) -> (String, String) {
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    (key.to_owned(), value.to_owned())
}

/// Replaces a setting if a value for it is given.
pub(crate) fn replace<T>(setting: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *setting = given;
    }
}

/// Parses an optional duration.
pub(crate) fn nanos(text: Option<&String>) -> anyhow::Result<Option<Nanos>> {
    text.map(|text| duration(text).map(Nanos)).transpose()
}

/// Parses a positive duration that may also be a number of days, such as `90d`.
pub(crate) fn lifetime(text: &str) -> Result<std::time::Duration, &'static str> {
    let fits = |duration: &std::time::Duration| i64::try_from(duration.as_nanos()).is_ok_and(|nanos| nanos > 0);
    parse_duration(text).filter(fits).ok_or("expected a duration such as 30m, 12h or 90d")
}

/// Parses an optional size in bytes. `-1` means unlimited.
pub(crate) fn size_or_unlimited(text: Option<&String>) -> anyhow::Result<Option<i64>> {
    text.map(|text| if text == "-1" { Ok(-1) } else { size(text) }).transpose()
}

/// Parses a size, or returns 0 if there is none.
pub(crate) fn optional_size(text: Option<&str>) -> anyhow::Result<i64> {
    text.map_or(Ok(0), size)
}

/// Returns environment variables as `NAME=VALUE`. A bare `NAME` takes its value from the client's
/// environment, and is omitted if it is not set there.
pub(crate) fn environment(given: &[String]) -> Vec<String> {
    let one = |text: &String| {
        if text.contains('=') {
            return Some(text.clone());
        }
        std::env::var(text).ok().map(|value| format!("{text}={value}"))
    };
    given.iter().filter_map(one).collect()
}

/// Returns the name of an environment variable in the form `NAME=VALUE`.
pub(crate) fn name_of(variable: &str) -> &str {
    variable.split('=').next().unwrap_or(variable)
}

/// Parses `key=value,key=value`. A key without a value is set to "true".
pub(crate) fn fields(text: &str) -> BTreeMap<&str, &str> {
    pairs(text).collect()
}

/// Like [`fields`], but keeps the order and repeated keys.
pub(crate) fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    split_fields(text).map(|part| part.split_once('=').unwrap_or((part, "true")))
}

/// Splits an option's value at commas. As in Docker, a field in double quotes may contain commas.
fn split_fields(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest.take()?;
        if let Some(quoted) = text.strip_prefix('"') {
            if let Some((field, after)) = quoted.split_once("\",") {
                rest = Some(after);
                return Some(field);
            }
            return Some(quoted.strip_suffix('"').unwrap_or(text));
        }
        let Some((field, after)) = text.split_once(',') else { return Some(text) };
        rest = Some(after);
        Some(field)
    })
}

/// Parses a `--mount` value such as `type=volume,source=data,target=/data`.
pub(crate) fn mount(text: &str) -> anyhow::Result<Mount> {
    let mut mount = Mount::default();
    for (key, value) in pairs(text) {
        set_mount_option(&mut mount, &key.to_ascii_lowercase(), value)
            .with_context(|| format!("invalid mount {text:?}"))?;
    }
    anyhow::ensure!(!mount.target.is_empty(), "invalid mount {text:?}: target is missing");
    Ok(mount)
}

fn set_mount_option(mount: &mut Mount, key: &str, value: &str) -> anyhow::Result<()> {
    let flag = || match value {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => anyhow::bail!("{key} must be true or false"),
    };
    let text = || value.to_owned();
    match key {
        "type" => mount.kind = parse_enum("type", value)?,
        "source" | "src" => mount.source = text(),
        "target" | "dst" | "destination" => mount.target = text(),
        "readonly" | "ro" => mount.read_only = flag()?,
        "consistency" => mount.consistency = text(),
        _ => match key.split_once('-') {
            Some(("bind", key)) => set_bind_option(mount.bind_options.get_or_insert_default(), key, value, flag)?,
            Some(("volume", key)) => set_volume_option(mount.volume_options.get_or_insert_default(), key, value, flag)?,
            Some(("image", "subpath")) => mount.image_options = Some(ImageOptions { subpath: text() }),
            Some(("tmpfs", key)) => set_tmpfs_option(mount.tmpfs_options.get_or_insert_default(), key, value)?,
            _ => anyhow::bail!("unknown option {key:?}"),
        },
    }
    Ok(())
}

fn set_bind_option(
    options: &mut BindOptions,
    key: &str,
    value: &str,
    flag: impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    match (key, value) {
        ("propagation", _) => value.clone_into(&mut options.propagation),
        ("nonrecursive", _) => options.non_recursive = flag()?,
        ("create-src", _) => options.create_mountpoint = flag()?,
        // Nothing to set: by default, submounts are included, and are read-only if the mount is.
        ("recursive", "enabled" | "readonly") => {}
        ("recursive", "disabled") => options.non_recursive = true,
        ("recursive", "writable") => options.read_only_non_recursive = true,
        ("recursive", _) => anyhow::bail!("bind-recursive must be enabled, disabled, writable or readonly"),
        _ => anyhow::bail!("unknown option \"bind-{key}\""),
    }
    Ok(())
}

fn set_volume_option(
    options: &mut VolumeOptions,
    key: &str,
    value: &str,
    flag: impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    match key {
        "nocopy" => options.no_copy = flag()?,
        "subpath" => value.clone_into(&mut options.subpath),
        "label" => options.labels.extend([key_and_value(value)]),
        "driver" => value.clone_into(&mut options.driver_config.get_or_insert_default().name),
        "opt" => options.driver_config.get_or_insert_default().options.extend([key_and_value(value)]),
        _ => anyhow::bail!("unknown option \"volume-{key}\""),
    }
    Ok(())
}

fn set_tmpfs_option(options: &mut TmpfsOptions, key: &str, value: &str) -> anyhow::Result<()> {
    match key {
        "size" => options.size_bytes = ByteSize(size(value)?),
        "mode" => {
            let mode = u32::from_str_radix(value, 8).context("tmpfs-mode must be an octal number such as 1777")?;
            options.mode = Some(mode);
        }
        _ => anyhow::bail!("unknown option \"tmpfs-{key}\""),
    }
    Ok(())
}

/// Health check options.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct HealthArgs {
    /// Shell command to run to check health
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between running the check, such as 30s [default: 30s]
    #[arg(long, value_name = "TIME")]
    health_interval: Option<String>,
    /// Maximum time to allow one check to run, such as 30s [default: 30s]
    #[arg(long, value_name = "TIME")]
    health_timeout: Option<String>,
    /// Consecutive failures needed to report unhealthy [default: 3]
    #[arg(long, value_name = "N")]
    health_retries: Option<i64>,
    /// Time for the container to initialize before failures count, such as 30s [default: 0s]
    #[arg(long, value_name = "TIME")]
    health_start_period: Option<String>,
    /// Time between running the check during the start period, such as 5s [default: 5s]
    #[arg(long, value_name = "TIME")]
    health_start_interval: Option<String>,
    /// Disable any container-specified health check
    #[arg(long)]
    no_healthcheck: bool,
}

impl HealthArgs {
    /// Updates the health check of a container with the given options.
    pub(crate) fn apply(&self, check: &mut Option<HealthConfig>) -> anyhow::Result<()> {
        let durations =
            [&self.health_interval, &self.health_timeout, &self.health_start_period, &self.health_start_interval];
        let has_options =
            self.health_cmd.is_some() || self.health_retries.is_some() || durations.iter().any(|text| text.is_some());
        if self.no_healthcheck {
            anyhow::ensure!(!has_options, "--no-healthcheck conflicts with --health-* options");
            *check = Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() });
        }
        if !has_options {
            return Ok(());
        }

        // Without a command of its own, a container has the check of its image.
        let changed = check.get_or_insert_default();
        match self.health_cmd.as_deref() {
            Some("") => changed.test.clear(),
            Some(command) => changed.test = vec!["CMD-SHELL".to_owned(), command.to_owned()],
            None if changed.test == ["NONE"] => changed.test.clear(),
            None => {}
        }
        replace(&mut changed.interval, nanos(self.health_interval.as_ref())?);
        replace(&mut changed.timeout, nanos(self.health_timeout.as_ref())?);
        replace(&mut changed.retries, self.health_retries);
        replace(&mut changed.start_period, nanos(self.health_start_period.as_ref())?);
        replace(&mut changed.start_interval, nanos(self.health_start_interval.as_ref())?);
        Ok(())
    }
}

/// Parses a `--network` value: `NETWORK`, or `name=NETWORK` with further options. Returns the name
/// and the settings of the endpoint.
pub(crate) fn parse_network(text: &str) -> anyhow::Result<(String, EndpointSettings)> {
    let mut endpoint = EndpointSettings::default();
    if !text.contains('=') {
        return Ok((text.to_owned(), endpoint));
    }
    let mut name = None;
    let mut addresses = EndpointIpamConfig::default();
    for part in split_fields(text) {
        let invalid = || format!("invalid network {text:?}: unknown or invalid option {part:?}");
        let (key, value) = part.split_once('=').with_context(invalid)?;
        let value = value.to_owned();
        match key {
            "name" => name = Some(value),
            "alias" => endpoint.aliases.push(value),
            "link-local-ip" => addresses.link_local_ips.push(value),
            "ip" => addresses.ipv4_address = value,
            "ip6" => addresses.ipv6_address = value,
            "mac-address" => endpoint.mac_address = value,
            "gw-priority" => endpoint.gw_priority = value.parse().with_context(invalid)?,
            "driver-opt" if value.contains('=') => endpoint.driver_opts.extend([key_and_value(&value)]),
            _ => anyhow::bail!(invalid()),
        }
    }
    endpoint.ipam_config = Some(addresses).filter(|addresses| *addresses != EndpointIpamConfig::default());
    Ok((name.with_context(|| format!("invalid network {text:?}: name=NETWORK is missing"))?, endpoint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_mount(text: &str, want: &str) {
        let got = mount(text).map_or_else(|error| format!("{error:#}"), |mount| serde_json::to_string(&mount).unwrap());
        assert!(got.contains(want), "{got} should contain {want}");
    }

    #[test]
    fn mounts_are_parsed_or_rejected() {
        check_mount("type=tmpfs,dst=/t,tmpfs-size=1m", r#""SizeBytes":1048576"#);
        check_mount(r#"dst=/n,"volume-opt=o=addr=nas,vers=4",ro"#, r#""o":"addr=nas,vers=4""#);
        check_mount(r#"dst=/n,"volume-opt=o=a,ro"#, "unknown option");
        check_mount("type=bind,src=/a,dst=/b,ro", r#""ReadOnly":true"#);
        check_mount("src=data,dst=/b,volume-opt=type=nfs,volume-opt=o=addr=1.2.3.4", r#""o":"addr=1.2.3.4""#);
        check_mount("src=data,dst=/b,readonly=maybe", "true or false");
        check_mount("type=volume", "target is missing");
        check_mount("dst=/b,colour=red", "unknown option");
        check_mount("type=disk,dst=/b", "unknown variant `disk`, expected one of `bind`, `volume`");
    }

    #[test]
    fn networks_are_parsed_with_their_endpoint_options() {
        let read = |text: &str| parse_network(text).map_err(|error| format!("{error:#}"));
        assert_eq!(read("green").unwrap(), ("green".into(), EndpointSettings::default()));
        let (name, endpoint) = read("name=green,alias=a,alias=b,ip=10.1.0.9,gw-priority=-1,driver-opt=x=y").unwrap();
        assert_eq!(name, "green");
        assert_eq!((endpoint.aliases, endpoint.gw_priority), (vec!["a".to_owned(), "b".to_owned()], -1));
        assert_eq!(endpoint.ipam_config.unwrap().ipv4_address, "10.1.0.9");
        assert_eq!(endpoint.driver_opts["x"], "y");
        assert!(read("alias=a").unwrap_err().contains("name=NETWORK is missing"));
        assert!(read("name=green,colour=red").unwrap_err().contains("colour=red"));
        assert!(read("name=green,gw-priority=high").is_err());
    }
}
