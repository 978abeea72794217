//! The settings that a confined application may have. Errors complete a sentence about a service or a network.
//!
//! The patterns name every field, so that a new setting does not compile until it has a rule. A reference to an
//! object that no longer exists is harmless, because IDs are not used again.

use skep_model::container::{ContainerSpec, Mount, MountKind, Privileges};
use skep_model::network::Ipam;
use skep_model::owner::{PortGrant, domain_covers};
use skep_model::route::Route;
use skep_model::task::NetworkAttachmentConfig;
use skep_model::{Application, NetworkSpec, Owner, ServiceSpec, TaskSpec};
use skep_tables::Tables;

use crate::access::ownership::foreign_volume_owner;
use crate::routes;

/// The log drivers that neither read files of the host nor make the daemon connect to an address.
const LOG_DRIVERS: [&str; 5] = ["", "json-file", "local", "journald", "none"];
/// The limits with which a process cannot take over the node's scheduler.
const ULIMITS: [&str; 6] = ["core", "fsize", "memlock", "nofile", "nproc", "stack"];

pub(crate) fn allows_ulimit(name: &str) -> bool {
    ULIMITS.contains(&name)
}

fn refuse_if(condition: bool, reason: impl ToString) -> Result<(), String> {
    if condition { Err(reason.to_string()) } else { Ok(()) }
}

/// Fails if an object exists, and has another owner than `own`.
fn require_own(own: Owner, kind: &str, found: Option<(Owner, &String)>) -> Result<(), String> {
    match found {
        Some((Owner::Cluster, name)) if matches!(kind, "secret" | "config") => Err(format!(
            "uses {kind} {name}, which is not part of the application (see the option -p of 'skep {kind} create')"
        )),
        Some((owner, name)) if owner != own => Err(format!("uses {kind} {name}, which is not part of the application")),
        Some(_) | None => Ok(()),
    }
}

pub(super) fn check_network(spec: &NetworkSpec) -> Result<(), String> {
    let NetworkSpec { driver, ipam, ingress, name: _, labels: _, ipv6: _, internal: _, attachable: _ } = spec;
    refuse_if(*ingress || driver.name != "overlay", "is not a plain overlay network")?;
    // The nodes of such a network accept packets on the VXLAN port, which has no authentication.
    refuse_if(!spec.is_encrypted(), "is not encrypted")?;
    refuse_if(*ipam != Ipam { driver: ipam.driver.clone(), ..Ipam::default() }, "chooses its own subnet")
}

pub(super) fn check_service(tables: &Tables, application: &Application, spec: &ServiceSpec) -> Result<(), String> {
    let ServiceSpec {
        task_template,
        endpoint_spec,
        routes,
        volume_policies,
        name: _,
        author: _,
        chosen_by: _,
        labels: _,
        mode: _,
        update_config: _,
        rollback_config: _,
        depends_on: _,
        schedule: _,
        autoscale: _,
        prefer: _,
        fresh_volumes: _,
        restart_unhealthy: _,
    } = spec;
    check_task(tables, application.owner(), task_template)?;
    volume_policies.iter().try_for_each(|policy| check_volume(tables, application.owner(), &policy.volume))?;
    routes.iter().try_for_each(|route| check_route(tables, application, route))?;

    // A published port takes the connections of any program on any host.
    for wanted in endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).map(PortGrant::of) {
        let all = &application.grants.ports;
        if !all.contains(&wanted) && !all.iter().any(|granted| granted.covers(wanted)) {
            let name = &application.name;
            return Err(format!(
                "publishes a port that was not granted: an admin can run 'skep app update -p {name} --port-add {wanted}'"
            ));
        }
    }
    Ok(())
}

/// Checks the settings of a task. Its providers need no rule: they are always services of the same owner.
pub(super) fn check_task(tables: &Tables, own: Owner, task: &TaskSpec) -> Result<(), String> {
    let TaskSpec {
        container,
        log_driver,
        networks,
        resources: _,
        restart_policy: _,
        placement: _,
        force_update: _,
        runtime: _,
        colocated_with: _,
        exclusive: _,
        files_node: _,
        ready: _,
        is_isolated: _,
    } = task;
    if let Some(driver) = log_driver {
        // Without a name, the options are for the node's default driver, which can be any.
        let has_options = driver.name.is_empty() && driver.options.keys().any(|key| !key.starts_with("max-"));
        let is_local = LOG_DRIVERS.contains(&driver.name.as_str()) && !has_options;
        refuse_if(!is_local, "has another log driver than json-file, local or journald")?;
    }
    networks.iter().try_for_each(|network| check_attachment(tables, own, network))?;
    check_container(tables, own, container)
}

fn check_attachment(tables: &Tables, own: Owner, used: &NetworkAttachmentConfig) -> Result<(), String> {
    match used.target.parse() {
        Ok(id) => {
            require_own(own, "network", tables.networks.get(id).map(|network| (network.owner, &network.spec.name)))
        }
        Err(_) if used.provider().is_some() || used.target == "none" => Ok(()),
        Err(_) => Err(format!("uses network {} of the host", used.target)),
    }
}

fn check_container(tables: &Tables, own: Owner, container: &ContainerSpec) -> Result<(), String> {
    #[rustfmt::skip]
    let ContainerSpec {
        privileged, devices, capability_add, privileges, ulimits, oom_score_adj, mounts, secrets, configs, extra,
        image: _, registry_auth: _, labels: _, command: _, args: _, hostname: _, env: _, dir: _, user: _,
        groups: _, init: _, tty: _, open_stdin: _, read_only: _, stop_signal: _, stop_grace_period: _,
        healthcheck: _, hosts: _, dns: _, isolation: _, sysctls: _, capability_drop: _,
    } = container;
    refuse_if(*privileged, "is privileged")?;
    if let Some(setting) = extra.trusted_setting() {
        return Err(format!("has {setting}"));
    }
    refuse_if(!devices.is_empty(), "uses devices of the host")?;
    refuse_if(!capability_add.is_empty(), "adds capabilities")?;
    let rest = privileges.clone().map(|privileges| Privileges { no_new_privileges: None, ..privileges });
    refuse_if(!Privileges::are_default(rest.as_ref()), "changes its seccomp, AppArmor or SELinux profile")?;
    refuse_if(*oom_score_adj < 0, "has a negative oom_score_adj")?;
    for limit in ulimits {
        refuse_if(!allows_ulimit(&limit.name), format!("changes the ulimit {}", limit.name))?;
    }
    for used in secrets {
        require_own(own, "secret", tables.secrets.get(used.secret_id).map(|secret| (secret.owner, &secret.spec.name)))?;
    }
    for used in configs {
        require_own(own, "config", tables.configs.get(used.config_id).map(|config| (config.owner, &config.spec.name)))?;
    }
    mounts.iter().try_for_each(|mount| check_mount(tables, own, mount))
}

fn check_mount(tables: &Tables, own: Owner, mount: &Mount) -> Result<(), String> {
    let source = &mount.source;
    match mount.kind {
        MountKind::Tmpfs | MountKind::Image => Ok(()),
        MountKind::Bind if mount.binds_time_zone() => Ok(()),
        // The copy of a rehearsal gets this mount from its original, which must be trusted to have it.
        MountKind::Bind if mount.reads_host_files() && tables.application(own).is_some_and(|it| it.is_rehearsal()) => {
            Ok(())
        }
        MountKind::Bind => Err(format!("mounts {source} of the host")),
        MountKind::Cluster => {
            refuse_if(source.starts_with("group:"), format!("uses any cluster volume of {source}"))?;
            let mut matching = tables.csi_volumes.iter().filter(|volume| volume.matches_source(source));
            matching.try_for_each(|volume| require_own(own, "volume", Some((volume.owner, &volume.spec.name))))
        }
        MountKind::Volume => {
            let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
            let has_options = driver.is_some_and(|driver| driver.options.keys().any(|key| key != "size"));
            refuse_if(has_options, format!("has driver options for the volume at {}", mount.target))?;
            if source.is_empty() { Ok(()) } else { check_volume(tables, own, &mount.of_first_replica().source) }
        }
    }
}

fn check_volume(tables: &Tables, own: Owner, name: &String) -> Result<(), String> {
    refuse_if(name.contains("{{"), format!("uses volume {name}, whose name is a template"))?;
    require_own(own, "volume", foreign_volume_owner(tables, name, own).map(|owner| (owner, name)))
}

fn check_route(tables: &Tables, application: &Application, route: &Route) -> Result<(), String> {
    let own = application.owner();
    let host = &route.host;
    // Pages on one host share their cookies, whatever their paths are. A wildcard also gets the paths that
    // the routes of a host leave out.
    let shared = routes::all(tables).find(|(other, it)| other.owner != own && domain_covers(host, &it.host));
    if let Some((other, other_route)) = shared {
        return Err(format!("shares the domain {} with service {}", other_route.host, other.spec.name));
    }
    if !application.grants.domains.iter().any(|granted| domain_covers(granted, host)) {
        let name = &application.name;
        return Err(format!(
            "has a domain that was not granted: an admin can run 'skep app update -p {name} --domain-add {host}'"
        ));
    }

    for id in [&route.basic_auth, &route.certificate].into_iter().flatten().filter_map(|used| used.id) {
        require_own(own, "secret", tables.secrets.get(id).map(|secret| (secret.owner, &secret.spec.name)))?;
    }
    let auth = route.forward_auth.as_ref().and_then(|auth| tables.services.by_name(&auth.service));
    require_own(own, "service", auth.map(|service| (service.owner, &service.spec.name)))
}
