//! The `--…-rm` options of `skep service update`.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_model::container::{ContainerSpec, DnsConfig};
use skep_model::{ServiceSpec, TaskSpec};

use super::spec::{find_network, split_host};
use super::{ports, routes};
use crate::client::Client;
use crate::commands::values::name_of;
use crate::output::print_warning;

#[derive(clap::Args)]
pub(super) struct RemovalArgs {
    /// Remove an environment variable (repeatable)
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Remove a secret (repeatable)
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Remove a config (repeatable)
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
    /// Remove a constraint (repeatable)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Remove a label by its key (repeatable)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Remove a container label by its key (repeatable)
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Remove a mount by its target path (repeatable)
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Remove a generic resource (repeatable)
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Remove a placement preference (repeatable)
    #[arg(long, value_name = "PREF")]
    placement_pref_rm: Vec<String>,
    /// Remove a previously added supplementary user group from the container (repeatable)
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Remove a custom host-to-IP mapping (repeatable)
    #[arg(long, value_name = "NAME[:IP]")]
    host_rm: Vec<String>,
    /// Remove a custom DNS server (repeatable)
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    /// Remove a DNS option (repeatable)
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Remove a DNS search domain (repeatable)
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Remove a sysctl option (repeatable)
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit option (repeatable)
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Remove a network (repeatable)
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Remove the published ports with this target port, protocol and mode, in any form of --publish
    /// (repeatable)
    #[arg(long, value_name = "PORT")]
    publish_rm: Vec<String>,
    /// Remove a route (repeatable)
    #[arg(long, value_name = "HOST[/PATH]")]
    route_rm: Vec<String>,
    /// Remove the schedule; like any other job, the service then runs now and after each update
    #[arg(long, conflicts_with = "schedule")]
    schedule_rm: bool,
}

impl RemovalArgs {
    /// Removes what the options name. Prints a warning for each value that matches nothing.
    pub(super) async fn apply(&self, client: &Client, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        self.remove_ports(spec)?;
        remove("route", &self.route_rm, &mut spec.routes, routes::is_named);
        remove_keys("label", &self.label_rm, &mut spec.labels, |key, text| key == text);
        if self.schedule_rm && spec.schedule.take().is_none() {
            print_warning("--schedule-rm removes nothing: the service has no schedule");
        }

        let TaskSpec { placement, resources, container, networks, .. } = Arc::make_mut(&mut spec.task_template);
        for name in &self.network_rm {
            let network = find_network(client, name).await?;
            remove("network", std::slice::from_ref(name), networks, |attached, _| {
                attached.target == network.id || attached.target == network.name
            });
        }
        remove("constraint", &self.constraint_rm, &mut placement.constraints, |constraint, text| constraint == text);
        remove("placement-pref", &self.placement_pref_rm, &mut placement.preferences, |preference, text| {
            text.strip_prefix("spread=") == Some(&preference.spread.spread_descriptor)
        });
        let mut none = Vec::new();
        let generic = resources.reservations.as_mut().map_or(&mut none, |reservations| &mut reservations.generic);
        remove("generic-resource", &self.generic_resource_rm, generic, |resource, text| resource.kind() == text);
        self.remove_from_container(container);
        Ok(())
    }

    fn remove_ports(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        for text in &self.publish_rm {
            let removed = ports::parse(text)?;
            let open = &mut spec.endpoint_spec.get_or_insert_default().ports;
            let count = open.len();
            open.retain(|port| !removed.iter().any(|removed| ports::is_closed_by(port, removed)));
            if open.len() == count {
                print_warning(format!(
                    "--publish-rm {text} removes nothing: the service has no port with this target, protocol and mode. \
                     Name a port such as 80, 53/udp or target=80,mode=host"
                ));
            }
        }
        Ok(())
    }

    fn remove_from_container(&self, container: &mut ContainerSpec) {
        remove("env", &self.env_rm, &mut container.env, |variable, text| name_of(variable) == text);
        remove("secret", &self.secret_rm, &mut container.secrets, |secret, text| secret.secret_name == text);
        remove("config", &self.config_rm, &mut container.configs, |config, text| config.config_name == text);
        remove("mount", &self.mount_rm, &mut container.mounts, |mount, text| mount.target == text);
        remove("group", &self.group_rm, &mut container.groups, |group, text| group == text);
        remove_keys("container-label", &self.container_label_rm, &mut container.labels, |key, text| key == text);
        // Docker's client ignores a value after these two names.
        remove("ulimit", &self.ulimit_rm, &mut container.ulimits, |ulimit, text| ulimit.name == name_of(text));
        remove_keys("sysctl", &self.sysctl_rm, &mut container.sysctls, |name, text| name == name_of(text));

        let mut none = DnsConfig::default();
        let dns = container.dns.as_mut().unwrap_or(&mut none);
        remove("dns", &self.dns_rm, &mut dns.nameservers, |server, text| server == text);
        remove("dns-option", &self.dns_option_rm, &mut dns.options, |option, text| option == text);
        remove("dns-search", &self.dns_search_rm, &mut dns.search, |domain, text| domain == text);
        for text in &self.host_rm {
            if !remove_host(&mut container.hosts, text) {
                warn_of_no_match("host", text);
            }
        }
    }
}

/// Removes the items that match the values of the option `--KIND-rm`.
fn remove<T>(kind: &str, values: &[String], items: &mut Vec<T>, is_match: impl Fn(&T, &str) -> bool) {
    for value in values {
        if items.extract_if(.., |item| is_match(item, value)).count() == 0 {
            warn_of_no_match(kind, value);
        }
    }
}

/// Like [`remove`], for the keys of a map.
fn remove_keys(kind: &str, values: &[String], map: &mut BTreeMap<String, String>, is_match: fn(&str, &str) -> bool) {
    let mut entries = Vec::from_iter(std::mem::take(map));
    remove(kind, values, &mut entries, |(key, _), value| is_match(key, value));
    map.extend(entries);
}

fn warn_of_no_match(kind: &str, value: &str) {
    print_warning(format!("--{kind}-rm {value} removes nothing: 'skep service inspect' shows what the service has"));
}

/// Removes `NAME` or `NAME:IP` from lines of the form `IP NAME [NAME…]`. Returns whether a line had it.
fn remove_host(lines: &mut Vec<String>, text: &str) -> bool {
    let (name, ip) = split_host(text).unwrap_or((text, ""));
    let mut is_found = false;
    lines.retain_mut(|line| {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        let Some((&address, names)) = words.split_first() else { return true };
        if !names.contains(&name) || !(ip.is_empty() || ip == address) {
            return true;
        }
        is_found = true;
        words.retain(|&word| word != name);
        let has_names = words.len() > 1;
        *line = words.join(" ");
        has_names
    });
    is_found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_names_of_an_address_stay() {
        let mut lines = vec!["10.0.0.1 db cache".to_owned(), "10.0.0.2 db".to_owned()];
        assert!(!remove_host(&mut lines, "cache:10.0.0.2"));
        assert!(remove_host(&mut lines, "db"));
        assert_eq!(lines, ["10.0.0.1 cache"]);
    }
}
