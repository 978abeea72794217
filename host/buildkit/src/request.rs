//! Converts the attributes of BuildKit's Dockerfile frontend into the builder's options.

use std::collections::{BTreeMap, HashMap};

use skep_builder::BuildOptions;
use skep_engine::{NetworkMode, ResourceLimits};
use skep_images::Platform;
use tonic::Status;

/// The entitlement for the host's network, as in `--allow`.
pub const HOST_NETWORK: &str = "network.host";

/// Returns whether `entitlements` allow the host's network. Returns an error for any other
/// entitlement, because none is supported.
pub fn allows_host_network(entitlements: &[String]) -> Result<bool, String> {
    match entitlements.iter().find(|name| *name != HOST_NETWORK) {
        Some(other) => Err(format!(
            "granting entitlement {other} is not allowed by build daemon configuration: this builder only supports \
             {HOST_NETWORK}"
        )),
        None => Ok(!entitlements.is_empty()),
    }
}

/// Parses `--add-host` entries, which are a JSON list `["name:ip"]` or separated by commas. Returns
/// lines for /etc/hosts.
pub fn extra_hosts(text: &str) -> Result<Vec<String>, String> {
    let list: Vec<String> = if text.starts_with('[') {
        serde_json::from_str(text).map_err(|error| format!("invalid extrahosts: {error}"))?
    } else {
        text.split(',').filter(|host| !host.is_empty()).map(str::to_owned).collect()
    };
    let line = |host: &String| {
        let (name, ip) =
            host.split_once([':', '=']).ok_or_else(|| format!("invalid extra host {host:?}: expected NAME:IP"))?;
        Ok(format!("{ip}\t{name}"))
    };
    list.iter().map(line).collect()
}

/// The build that a client requests.
#[derive(Debug, Default)]
pub(super) struct BuildRequest {
    pub(super) options: BuildOptions,
    /// The target platforms. Empty for the platform of this host.
    pub(super) platforms: Vec<Platform>,
    /// The file name of the Dockerfile.
    pub(super) filename: String,
    /// The client's name for the directory with the Dockerfile. `None` if the Dockerfile is in the
    /// build context.
    pub(super) dockerfile_dir: Option<String>,
    pub(super) context: ContextSource,
    /// The subdirectory of the context to use as the root.
    pub(super) subdir: String,
    pub(super) named: BTreeMap<String, ContextSource>,
}

/// A source of files for a build.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ContextSource {
    /// A directory that the client shares as `name`. `session` is set only if the directory comes
    /// from a session other than the build's own.
    Dir {
        name: String,
        session: Option<String>,
    },
    /// A tar archive that the client read from its standard input.
    Upload(String),
    /// A URL that the daemon fetches.
    Url(String),
    Image(String),
}

impl Default for ContextSource {
    fn default() -> Self {
        Self::Dir { name: "context".into(), session: None }
    }
}

/// Parses the attributes of the frontend `dockerfile.v0`.
pub(super) fn read(attributes: &HashMap<String, String>) -> Result<BuildRequest, Status> {
    let text = |name: &str| attributes.get(name).map(String::as_str).unwrap_or_default();
    let with = |prefix: &str| {
        let matching = attributes.iter().filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, value)));
        matching.map(|(key, value)| (key.to_owned(), value.clone())).collect::<BTreeMap<_, _>>()
    };
    reject_unsupported(attributes)?;
    let context = Some(text("contextkey")).filter(|key| !key.is_empty()).unwrap_or("context");
    let dockerfile = Some(text("dockerfilekey")).filter(|key| !key.is_empty()).unwrap_or("dockerfile");
    let context = match text("context") {
        "" => dir(attributes, context),
        url => source(attributes, url)?,
    };
    let is_local = matches!(context, ContextSource::Dir { .. });
    let named = with("context:").into_iter().map(|(name, value)| {
        let name = name.split("::").next().unwrap_or_default().to_owned();
        source(attributes, &value).map(|source| (name, source))
    });
    let options = BuildOptions {
        dockerfile: filename(text("filename")),
        build_args: with("build-arg:").into_iter().map(|(name, value)| (name, Some(value))).collect(),
        labels: with("label:"),
        target: text("target").to_owned(),
        no_cache: attributes.get("no-cache").is_some_and(String::is_empty),
        no_cache_stages: text("no-cache").split(',').filter(|stage| !stage.is_empty()).map(str::to_owned).collect(),
        pull: text("image-resolve-mode") == "pull",
        network: match text("force-network-mode") {
            "host" => NetworkMode::Host,
            "none" => NetworkMode::None,
            "" | "default" | "sandbox" => NetworkMode::Bridge,
            other => return Err(invalid(format!("invalid network mode {other:?}: use default, host or none"))),
        },
        limits: limits(attributes)?,
        hosts: extra_hosts(text("add-hosts")).map_err(invalid)?,
        shm_size_bytes: match text("shm-size") {
            "" => 0,
            size => {
                size.parse().map_err(|_| invalid(format!("invalid shm-size {size:?}: must be a number of bytes")))?
            }
        },
        cgroup_parent: text("cgroup-parent").to_owned(),
        ulimits: text("ulimit")
            .split(',')
            .filter(|limit| !limit.is_empty())
            .map(|limit| limit.parse().map_err(invalid))
            .collect::<Result<_, _>>()?,
        interleaves_output: true,
        ..BuildOptions::default()
    };
    Ok(BuildRequest {
        filename: options.dockerfile.clone(),
        platforms: Platform::parse_list(text("platform")).map_err(|error| invalid(error.to_string()))?,
        options,
        // If the daemon fetches the context, the Dockerfile is part of it unless the client names
        // another directory.
        dockerfile_dir: (is_local || attributes.contains_key("dockerfilekey")).then(|| dockerfile.to_owned()),
        context,
        subdir: text("contextsubdir").to_owned(),
        named: named.collect::<Result<_, _>>()?,
    })
}

/// Parses the resource limits of steps.
fn limits(attributes: &HashMap<String, String>) -> Result<ResourceLimits, Status> {
    let number = |name: &str| match attributes.get(name).map(String::as_str) {
        None | Some("") => Ok(0),
        Some(text) => text.parse::<i64>().map_err(|_| invalid(format!("invalid {name} {text:?}: must be a number"))),
    };
    let positive = |name| number(name).map(|number| u64::try_from(number).unwrap_or(0));
    let text = |name: &str| attributes.get(name).cloned().unwrap_or_default();
    Ok(ResourceLimits {
        memory_bytes: number("memory")?,
        memory_swap_bytes: number("memswap")?,
        cgroup: skep_engine::CgroupLimits {
            cpu_shares: positive("cpushares")?,
            cpu_period_micros: positive("cpuperiod")?,
            cpu_quota_micros: number("cpuquota")?,
            cpuset_cpus: text("cpusetcpus"),
            cpuset_mems: text("cpusetmems"),
            ..Default::default()
        },
        ..ResourceLimits::default()
    })
}

fn invalid(reason: impl Into<String>) -> Status {
    Status::invalid_argument(reason)
}

fn filename(text: &str) -> String {
    if text.is_empty() { "Dockerfile".into() } else { text.into() }
}

/// Returns an error if the request uses unsupported features.
fn reject_unsupported(attributes: &HashMap<String, String>) -> Result<(), Status> {
    if let Some(request) = attributes.get("requestid") {
        return Err(Status::unimplemented(format!(
            "{request} is not supported by this builder: remove --check, --call and --print"
        )));
    }
    if let Some(attestation) = attributes.keys().find(|key| key.starts_with("attest:") && *key != "attest:provenance") {
        return Err(Status::unimplemented(format!(
            "{attestation} is not supported by this builder: only provenance attestations are"
        )));
    }
    Ok(())
}

fn dir(attributes: &HashMap<String, String>, name: &str) -> ContextSource {
    let session = attributes.get(&format!("local-sessionid:{name}")).cloned();
    ContextSource::Dir { name: name.to_owned(), session }
}

fn source(attributes: &HashMap<String, String>, text: &str) -> Result<ContextSource, Status> {
    Ok(if let Some(id) = text.strip_prefix("http://buildkit-session") {
        ContextSource::Upload(id.to_owned())
    } else if let Some(name) = text.strip_prefix("local:") {
        dir(attributes, name)
    } else if let Some(image) = text.strip_prefix("docker-image://") {
        ContextSource::Image(image.to_owned())
    } else if let Some(kind) = ["input:", "oci-layout://", "target:"].iter().find(|kind| text.starts_with(**kind)) {
        return Err(Status::unimplemented(format!(
            "build contexts of type {kind} are not supported ({text:?}): use a directory, a URL or docker-image://"
        )));
    } else {
        ContextSource::Url(text.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(pairs: &[(&str, &str)]) -> Result<BuildRequest, Status> {
        read(&pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn frontend_attributes_are_converted_to_options() {
        let requested = requested(&[
            ("filename", "x.Dockerfile"),
            ("build-arg:A", "1"),
            ("label:l", "m"),
            ("no-cache", ""),
            ("add-hosts", "a=1.2.3.4,b=::1"),
            ("ulimit", "nofile=10:20"),
            ("context:base::linux/amd64", "docker-image://busybox"),
            ("context:lib", "local:lib"),
            ("local-sessionid:lib", "other"),
            ("force-network-mode", "none"),
            ("memory", "67108864"),
            ("cpusetcpus", "0-1"),
            ("something:new", "ignored"),
        ])
        .unwrap();
        assert_eq!(
            (requested.filename.as_str(), requested.dockerfile_dir.as_deref()),
            ("x.Dockerfile", Some("dockerfile"))
        );
        assert_eq!(requested.context, ContextSource::Dir { name: "context".into(), session: None });
        assert_eq!(requested.options.build_args["A"].as_deref(), Some("1"));
        assert!(requested.options.no_cache && requested.options.network == NetworkMode::None);
        assert_eq!(requested.options.hosts, ["1.2.3.4\ta", "::1\tb"]);
        assert_eq!(requested.options.ulimits[0].hard, 20);
        assert_eq!(
            (requested.options.limits.memory_bytes, requested.options.limits.cgroup.cpuset_cpus.as_str()),
            (64 << 20, "0-1")
        );
        assert_eq!(requested.named["base"], ContextSource::Image("busybox".into()));
        assert_eq!(requested.named["lib"], ContextSource::Dir { name: "lib".into(), session: Some("other".into()) });
    }

    #[test]
    fn cache_can_be_ignored_for_single_stages() {
        let options = requested(&[("no-cache", "one,two")]).unwrap().options;
        assert_eq!((options.no_cache, options.no_cache_stages), (false, vec!["one".to_owned(), "two".to_owned()]));
    }

    #[test]
    fn remote_context_contains_its_dockerfile() {
        let git = requested(&[("context", "https://host/a.git#v1")]).unwrap();
        assert_eq!((git.context, git.dockerfile_dir), (ContextSource::Url("https://host/a.git#v1".into()), None));
        let archive =
            requested(&[("context", "http://buildkit-session/abc"), ("dockerfilekey", "dockerfile")]).unwrap();
        assert_eq!(archive.context, ContextSource::Upload("/abc".into()));
        assert_eq!(archive.dockerfile_dir.as_deref(), Some("dockerfile"));
    }

    #[test]
    fn unsupported_attributes_are_rejected() {
        for (key, value, want) in [
            ("requestid", "frontend.lint", "frontend.lint"),
            ("attest:sbom", "", "attest:sbom"),
            ("platform", "linux/amd64,abacus", "abacus"),
            ("context:a", "input:a", "input:"),
            ("shm-size", "big", "shm-size"),
            ("ulimit", "nofile", "nofile"),
            ("force-network-mode", "own", "own"),
            ("memory", "1g", "memory"),
        ] {
            let reason = requested(&[(key, value)]).unwrap_err();
            assert!(reason.message().contains(want), "{key}={value}: {reason}");
        }
    }
}
