//! Settings of dockerd that have only one possible value in Skep. That value is accepted; any other
//! one is rejected with a reason.

use serde_json::{Map, Value};

use super::args::DaemonArgs;

/// The accepted values of a setting.
enum AcceptedValues {
    /// Any value. The setting has no effect.
    Any,
    /// One of these values, which are equivalent to omitting the setting.
    OneOf(&'static [&'static str]),
    NotTrue,
    NotFalse,
    /// An empty value.
    Empty,
}

/// Settings of dockerd that Skep restricts or ignores. Each entry has the name, the accepted
/// values, and the reason for rejecting any other value.
const FIXED: [(&str, AcceptedValues, &str); 24] = [
    ("allow-nondistributable-artifacts", AcceptedValues::Any, ""),
    ("authorization-plugins", AcceptedValues::Empty, "plugins are not supported"),
    // The build cache is only pruned on request.
    ("builder", AcceptedValues::Any, ""),
    ("bridge", AcceptedValues::OneOf(&["", "skep0", "none"]), "the default bridge is skep0; set its address with bip"),
    ("containerd", AcceptedValues::Empty, "containerd is not used: the daemon starts containers itself"),
    ("cpu-rt-period", AcceptedValues::OneOf(&["0"]), "real-time scheduling is not supported"),
    ("cpu-rt-runtime", AcceptedValues::OneOf(&["0"]), "real-time scheduling is not supported"),
    ("default-gateway", AcceptedValues::Empty, "it is always the default bridge's own address: set bip"),
    ("default-gateway-v6", AcceptedValues::Empty, "it is always the first address of fixed-cidr-v6"),
    ("experimental", AcceptedValues::Any, ""),
    // Feature flags of dockerd. Only `cdi` has an effect in Skep.
    ("features", AcceptedValues::Any, ""),
    ("firewall-backend", AcceptedValues::OneOf(&["nftables"]), "port publishing and masquerading need nftables"),
    ("ip-forward", AcceptedValues::NotFalse, "traffic to and from containers needs IP forwarding"),
    (
        "ip-masq",
        AcceptedValues::NotFalse,
        "create a network with the option com.docker.network.bridge.enable_ip_masquerade=false instead",
    ),
    ("ip6tables", AcceptedValues::Any, ""),
    // Read by `NetworkSettings`.
    ("iptables", AcceptedValues::Any, ""),
    ("max-download-attempts", AcceptedValues::Any, ""),
    ("network-control-plane-mtu", AcceptedValues::Any, ""),
    ("raw-logs", AcceptedValues::Any, ""),
    ("selinux-enabled", AcceptedValues::NotTrue, "SELinux is not supported"),
    // Containers keep running without the daemon.
    ("shutdown-timeout", AcceptedValues::Any, ""),
    ("storage-opts", AcceptedValues::Empty, "storage drivers have no options"),
    (
        "tls",
        AcceptedValues::NotTrue,
        "without tlsverify, anyone who can connect to the port controls this machine: set tlsverify instead",
    ),
    ("userland-proxy-path", AcceptedValues::Any, ""),
];

/// Reports settings with rejected values, and settings with unknown names.
pub(super) fn check(args: &DaemonArgs, file: &DaemonArgs, problems: &mut Vec<String>) {
    let flags: Map<String, Value> =
        serde_json::to_value(&args.fixed).ok().and_then(|given| given.as_object().cloned()).unwrap_or_default();
    let verifies = args.tlsverify.or(file.tlsverify).unwrap_or(false);
    for (name, value) in flags.iter().chain(&file.others) {
        let Some((_, accepts, reason)) = FIXED.iter().find(|(known, ..)| known == name) else {
            problems.push(format!("unknown setting {name}: see 'skep daemon --help'"));
            continue;
        };
        // `tlsverify` already implies `tls`.
        let is_implied = name == "tls" && verifies;
        if !is_implied && !accepts.allows(value) {
            problems.push(format!("{name}: {} is not supported: {reason}", unquoted(value)));
        }
    }
}

/// Formats a value for a message: strings without quotes.
fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl AcceptedValues {
    fn allows(&self, value: &Value) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(known) => match value {
                Value::Array(all) => all.iter().all(|one| known.contains(&unquoted(one).as_str())),
                one => known.contains(&unquoted(one).as_str()),
            },
            Self::NotTrue => *value != Value::Bool(true),
            Self::NotFalse => *value != Value::Bool(false),
            Self::Empty => match value {
                Value::Null => true,
                Value::String(text) => text.is_empty(),
                Value::Array(all) => all.is_empty(),
                Value::Object(all) => all.is_empty(),
                Value::Bool(_) | Value::Number(_) => false,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(json: &str) -> String {
        let mut problems = Vec::new();
        check(&DaemonArgs::default(), &serde_json::from_str(json).unwrap(), &mut problems);
        problems.join("; ")
    }

    #[test]
    fn dockerd_settings_are_accepted_if_they_match_the_fixed_behaviour() {
        let usual = r#"{"experimental": true, "raw-logs": true, "iptables": true, "tls": true,
            "tlsverify": true, "features": {"buildkit": true, "containerd-snapshotter": true},
            "builder": {"gc": {"enabled": true}},
            "shutdown-timeout": 15, "max-download-attempts": 5, "storage-opts": [], "selinux-enabled": false,
            "firewall-backend": "nftables", "bridge": "", "cpu-rt-period": 0}"#;
        assert_eq!(reported(usual), "");
        for (json, want) in [
            (r#"{"ip-forward": false}"#, "ip-forward: false is not supported: traffic to"),
            (r#"{"selinux-enabled": true}"#, "SELinux is not supported"),
            (r#"{"storage-opts": ["dm.basesize=10G"]}"#, "dm.basesize=10G"),
            (r#"{"bridge": "br0"}"#, "the default bridge is skep0"),
            (r#"{"tls": true}"#, "without tlsverify"),
            (r#"{"colour": "red"}"#, "unknown setting colour"),
        ] {
            let problems = reported(json);
            assert!(problems.contains(want), "{json}: {problems}");
        }
    }

    #[test]
    fn flags_are_checked_like_the_file() {
        let mut args = DaemonArgs::default();
        args.fixed.selinux_enabled = Some(true);
        args.fixed.storage_opts = vec!["dm.basesize=10G".into()];
        let mut problems = Vec::new();
        check(&args, &DaemonArgs::default(), &mut problems);
        assert_eq!(problems.len(), 2, "{problems:?}");
    }
}
