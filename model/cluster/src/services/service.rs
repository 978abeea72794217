//! Services: the specs, their validation, and the stored objects.

mod code;
mod limits;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::constraint::Constraint;
use crate::id::{NetworkId, ServiceId};
use crate::meta::Meta;
use crate::mode::{JobStatus, ServiceMode};
use crate::name::check_service_name;
use crate::one_off::OneOff;
use crate::owner::{Author, Owner};
use crate::port::{PortConfig, Protocol, PublishMode};
use crate::readiness::ReadyTasks;
use crate::resources::Resources;
use crate::route::{Route, RoutePause};
use crate::scaling::{Autoscale, Locality};
use crate::schedule::{JobRun, RunState, Schedule, ScheduleStatus};
use crate::service::limits::check_size;
use crate::spec_error::ServiceSpecError;
use crate::target::{Frontend, Target, Targets};
use crate::task::{ADDRESS_OPTION, TaskSpec};
use crate::units::Nanos;
use crate::volume_policy::VolumePolicy;
use crate::{Timestamp, generic_resource};

const NANO_CPUS_MIN: i64 = 1_000_000;
const MEMORY_BYTES_MIN: i64 = 4 << 20;

/// The settings of a service, chosen by the user.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(skep_thread_safe::ThreadSafe)]
pub struct ServiceSpec {
    pub name: String,
    /// Set by the leader. It is part of the spec, so that a rollback restores it.
    #[serde(skip)]
    pub author: Author,
    pub labels: BTreeMap<String, String>,
    pub task_template: Arc<TaskSpec>,
    pub mode: ServiceMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_config: Option<UpdateConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_spec: Option<EndpointSpec>,
    /// Services that must be ready before this service starts, and before its update begins. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub depends_on: Vec<Dependency>,
    /// The times at which a job runs. Without a schedule, it runs when it is created or updated. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The host names and paths under which the cluster serves the service. Not part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// The backups and standby copies of the service's volumes. Not part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volume_policies: Vec<VolumePolicy>,
    /// Whether a task may start with an empty volume if the node with its volume is not available. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fresh_volumes: bool,
    /// The limits within which the number of replicas follows the load. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    /// The tasks to which a node prefers to send connections. Default: all. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Locality>,
    /// The users who have chosen the code, without the clients of the daemon's socket. Set by the leader.
    #[serde(skip)]
    pub chosen_by: BTreeSet<crate::UserId>,
    /// Whether each unhealthy container of `skep up` is restarted, even if that is unlikely to help. Not part of
    /// Docker's API.
    #[added]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart_unhealthy: bool,
}

/// A service that another one waits for when it is created or updated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Dependency {
    /// Name of the service to wait for.
    pub service: String,
    pub condition: DependencyCondition,
    /// Whether to start anyway if the other service does not exist or has failed for good.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
    /// Whether this service gets new tasks whenever an update or a restart gives the other service new tasks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
}

/// The state that a dependency must reach. The names are those of Compose files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// A task has started, and the name of its service answers.
    #[default]
    ServiceStarted,
    /// A task is running. If it has a health check, this has succeeded.
    ServiceHealthy,
    /// A task has exited with code 0. A job must be complete.
    ServiceCompletedSuccessfully,
}

/// The settings for rolling updates and rollbacks.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateConfig {
    /// Number of slots updated at the same time. Zero: all.
    pub parallelism: u64,
    /// Time between two batches.
    pub delay: Nanos,
    pub failure_action: FailureAction,
    /// Time for which a new task is monitored for failures after it started. Default: 5 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitor: Option<Nanos>,
    /// The fraction of failed tasks, from 0 to 1, that is tolerated during an update.
    #[serde(serialize_with = "serialize_shortest")]
    pub max_failure_ratio: f32,
    pub order: UpdateOrder,
    /// Whether a start-first update stops the old task first if no node has room for both. Not part
    /// of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop_first_if_full: bool,
}

/// Serializes a number with as few digits as possible. A direct conversion to `f64` would add
/// digits: 0.1 would become 0.10000000149011612.
fn serialize_shortest<S: serde::Serializer>(number: &f32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(number.to_string().parse().unwrap_or_default())
}

impl Default for UpdateConfig {
    /// Returns the defaults for fields missing in a config. If the whole config is missing,
    /// [`Self::ABSENT`] applies.
    fn default() -> Self {
        Self { parallelism: 0, ..Self::ABSENT }
    }
}

impl UpdateConfig {
    pub const MONITOR_DEFAULT: Nanos = Nanos::from_secs(5);

    /// The config of a service without one: updates one slot at a time.
    pub const ABSENT: Self = Self {
        parallelism: 1,
        delay: Nanos(0),
        failure_action: FailureAction::Pause,
        monitor: None,
        max_failure_ratio: 0.0,
        order: UpdateOrder::StopFirst,
        stop_first_if_full: false,
    };
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    #[default]
    #[serde(alias = "")]
    Pause,
    Continue,
    Rollback,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    #[default]
    #[serde(alias = "")]
    StopFirst,
    StartFirst,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    pub mode: EndpointMode,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    #[default]
    #[serde(alias = "")]
    Vip,
    Dnsrr,
}

/// The progress of the last update.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UpdateStatus {
    /// The update's own operation. `None` if it is a step of a release.
    #[serde(skip)]
    pub operation: Option<crate::OperationId>,
    /// The operation that stands for all updates of one rebalancing.
    #[serde(skip)]
    pub parent: Option<crate::OperationId>,
    pub state: UpdateState,
    pub started_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Timestamp>,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocker: Option<UpdateBlocker>,
    /// Whether `failure_action: rollback` started this rollback. If so, `previous_spec` holds the failed spec.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic_rollback: bool,
}

/// A reason why an update has not replaced all tasks that its [`UpdateState`] does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateBlocker {
    /// The update of a global service waits for a paused node.
    PausedNode,
    /// A rebalancing has ended early, because too many of the moved tasks failed.
    FailedMoves,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

impl UpdateState {
    /// Returns the name of the state in the Engine API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }

    /// Returns whether the update stopped because too many tasks failed.
    #[must_use]
    pub const fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }

    /// Returns whether tasks remain to be updated.
    #[must_use]
    pub const fn is_in_progress(self) -> bool {
        match self {
            Self::Updating | Self::RollbackStarted => true,
            Self::Paused | Self::Completed | Self::RollbackPaused | Self::RollbackCompleted => false,
        }
    }
}

/// A stored service.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: ServiceId,
    #[serde(flatten)]
    pub meta: Meta,
    #[serde(skip)]
    pub owner: Owner,
    pub spec: ServiceSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<ServiceSpec>,
    pub endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    /// Present for jobs only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// Whether the service was deleted by the user. It is no longer listed, and the object is
    /// deleted once its tasks have stopped.
    #[serde(skip)]
    pub removed: bool,
    /// Whether the services in [`ServiceSpec::depends_on`] may not be ready yet. Set when the
    /// service is created or updated, until the conditions are met.
    #[serde(skip)]
    pub awaits_dependencies: bool,
    /// Whether the service is stopped. It keeps its spec, addresses and logs, but runs no tasks.
    #[serde(skip)]
    pub stopped: bool,
    #[serde(skip)]
    pub schedule_status: ScheduleStatus,
    /// Present if this is the temporary job of a one-off container.
    #[serde(skip)]
    pub one_off: Option<OneOff>,
    /// The tasks that the current update moves to other nodes. Empty unless the cluster is rebalanced.
    #[serde(skip)]
    pub moving: BTreeSet<crate::TaskId>,
    #[serde(skip)]
    pub scaling: crate::scaling::ScalingStatus,
    /// Present from the start of an update until one completes, if the service has a readiness check.
    #[serde(skip)]
    pub ready_before: Option<ReadyTasks>,
    /// The routes that show a maintenance page, by `HOST/PATH`, or by `HOST` for all its routes. They are not part of the spec, so that a deployment
    /// does not resume them.
    #[serde(skip)]
    pub paused_routes: BTreeMap<String, RoutePause>,
    /// Whether all tasks have passed the current readiness check together, so that none of them is a standby.
    #[serde(skip)]
    pub has_no_standbys: bool,
    /// The routes on which the share of failed requests has risen, by `HOST[/PATH]`.
    #[serde(skip)]
    pub failing_routes: BTreeMap<String, crate::route::RouteErrors>,
    /// The TCP ports of the service that this one is a copy of, or of the container of Docker that it replaces.
    #[serde(skip)]
    pub original_ports: Option<Vec<u16>>,
    /// The routes and ports in the spec that get no traffic, because a release has yet to move them here, or has moved
    /// them away.
    #[serde(skip)]
    pub closed_frontends: BTreeSet<Frontend>,
    /// The value of [`TaskSpec::force_update`] since which only restarts have raised it. Unlike a forced update, a
    /// restart keeps the containers of `skep up`.
    #[added]
    #[serde(skip)]
    pub restarted_since: Option<u64>,
}

/// The ports and virtual IPs of a service.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Endpoint {
    pub spec: EndpointSpec,
    /// The ports from the spec, including automatically assigned numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
    /// One virtual IP per network. Empty in endpoint mode `dnsrr`.
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// The virtual IP (VIP) of a service in one network. Connections to it are distributed among the
/// tasks.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct VirtualIp {
    pub network: NetworkId,
    pub address: std::net::Ipv4Addr,
    pub prefix_len: u8,
}

impl Serialize for VirtualIp {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Json {
            #[serde(rename = "NetworkID")]
            network: NetworkId,
            #[serde(rename = "Addr")]
            addr: String,
        }
        Json { network: self.network, addr: format!("{}/{}", self.address, self.prefix_len) }.serialize(serializer)
    }
}

impl Service {
    /// Returns the pause that applies to a route of the service, and its key in [`Self::paused_routes`].
    #[must_use]
    pub fn pause_of(&self, route: &Route) -> Option<(&String, &RoutePause)> {
        self.paused_routes.get_key_value(&route.address()).or_else(|| self.paused_routes.get_key_value(&route.host))
    }

    /// Returns the routes that get traffic.
    pub fn served_routes(&self) -> impl Iterator<Item = &Route> {
        let closed = &self.closed_frontends;
        self.spec.routes.iter().filter(|route| closed.is_empty() || !closed.contains(&Frontend::Route(route.address())))
    }

    /// Returns the spec without the [closed](Self::closed_frontends) routes and ports.
    #[must_use]
    pub fn served_spec(&self) -> ServiceSpec {
        let mut spec = ServiceSpec { routes: self.served_routes().cloned().collect(), ..self.spec.clone() };
        if let Some(endpoint) = &mut spec.endpoint_spec {
            endpoint.ports.retain(|port| !self.closed_frontends.contains(&port.frontend()));
        }
        spec
    }

    /// Returns a service without addresses, which has never been updated.
    #[must_use]
    pub fn new(id: ServiceId, owner: Owner, spec: ServiceSpec, now: Timestamp) -> Self {
        Self {
            id,
            meta: Meta::default(),
            owner,
            previous_spec: None,
            endpoint: Endpoint::default(),
            update_status: None,
            job_status: spec.mode.is_job().then(|| JobStatus::first(now)),
            removed: false,
            awaits_dependencies: !spec.depends_on.is_empty(),
            stopped: false,
            schedule_status: ScheduleStatus::default(),
            one_off: None,
            moving: BTreeSet::new(),
            scaling: crate::scaling::ScalingStatus::default(),
            ready_before: None,
            has_no_standbys: false,
            original_ports: None,
            closed_frontends: BTreeSet::new(),
            restarted_since: None,
            failing_routes: Default::default(),
            paused_routes: BTreeMap::new(),
            spec,
        }
    }
}

impl ServiceSpec {
    /// Takes over the registry credentials of `other`, unless its image is in another registry, which must not
    /// get them.
    pub fn keep_registry_auth(&mut self, other: &Self) {
        let registry = |spec: &Self| {
            let name = skep_image_spec::name::normalize(spec.task_template.container.image.split('@').next()?)?;
            Some(name.split('/').next()?.to_owned())
        };
        if registry(self) == registry(other) {
            let auth = other.task_template.container.registry_auth.clone();
            Arc::make_mut(&mut self.task_template).container.registry_auth = auth;
        }
    }

    #[must_use]
    pub const fn is_scaled_to_zero(&self) -> bool {
        matches!(self.mode, ServiceMode::Replicated { replicas: 0 })
    }

    /// Returns whether the tasks use the network of their host, where they can open any port.
    #[must_use]
    pub fn uses_host_network(&self) -> bool {
        self.task_template.networks.iter().any(|network| network.target == "host")
    }

    /// Returns warnings about valid settings that are probably mistakes.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let preferences = self.task_template.placement.preferences.iter();
        let descriptors = preferences.map(|preference| preference.spread.spread_descriptor.as_str());
        let is_label = |descriptor: &&str| {
            ["node.labels.", "engine.labels."]
                .iter()
                .any(|prefix| descriptor.strip_prefix(prefix).is_some_and(|label| !label.is_empty()))
        };
        let warning = |descriptor: &str| {
            format!("spread over {descriptor:?} has no effect: use node.labels.KEY or engine.labels.KEY")
        };
        descriptors.filter(|descriptor| !is_label(descriptor)).map(warning).collect()
    }

    /// Checks everything that does not depend on other objects.
    pub fn validate(&self) -> Result<(), ServiceSpecError> {
        check_service_name(&self.name)?;
        let container = &self.task_template.container;
        if container.image.trim().is_empty() {
            return Err(ServiceSpecError::NoImage);
        }
        self.mode.validate()?;
        check_size(self)?;
        if self.mode.is_job() && (self.update_config.is_some() || self.rollback_config.is_some()) {
            return Err(ServiceSpecError::Invalid(
                "update and rollback configuration is not supported for jobs: an update runs the job again".into(),
            ));
        }
        for text in &self.task_template.placement.constraints {
            text.parse::<Constraint>()?;
        }
        self.validate_resources()?;
        self.validate_restart()?;
        self.validate_schedule()?;
        self.validate_volume_policies()?;
        for config in [&self.update_config, &self.rollback_config].into_iter().flatten() {
            check_update_config(config)?;
        }
        check_files(container)?;
        check_mounts(container)?;
        check_devices(container)?;
        self.validate_extra_settings().map_err(ServiceSpecError::Invalid)?;
        self.validate_addresses()?;
        self.validate_providers()?;
        self.validate_routes()?;
        self.validate_readiness()
            .map_err(|reason| ServiceSpecError::Invalid(format!("invalid readiness check: {reason}")))?;
        self.validate_autoscale()
            .map_err(|reason| ServiceSpecError::Invalid(format!("invalid autoscaling: {reason}")))?;
        self.validate_ports()
    }

    fn validate_providers(&self) -> Result<(), ServiceSpecError> {
        let task = &self.task_template;
        if task.providers().any(|provider| provider == self.name) {
            return Err(ServiceSpecError::Invalid("a service cannot share its own network or volumes".into()));
        }
        task.providers().try_for_each(check_service_name)?;
        match task.network_provider() {
            Some(provider) if task.networks.len() > 1 || self.ports().next().is_some() => {
                Err(ServiceSpecError::Invalid(format!(
                    "a service that uses the network of service {provider} cannot have other networks or ports: add them \
                     to {provider}"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn validate_addresses(&self) -> Result<(), ServiceSpecError> {
        for network in &self.task_template.networks {
            let wrong = match network.address() {
                Ok(Some(_)) if self.endpoint_mode() == EndpointMode::Dnsrr => {
                    "endpoint mode dnsrr has no virtual address: use endpoint mode vip, or leave the address out"
                        .to_owned()
                }
                Ok(_) => continue,
                Err(error) => format!("ip {:?}: {error}", network.driver_opts[ADDRESS_OPTION]),
            };
            return Err(ServiceSpecError::Invalid(format!("network {}: {wrong}", network.target)));
        }
        Ok(())
    }

    fn validate_resources(&self) -> Result<(), ServiceSpecError> {
        let resources = &self.task_template.resources;
        if let Some(limits) = &resources.limits {
            check_cpu("limit-cpu", limits.nano_cpus.0)?;
            check_memory("limit-memory", limits.memory_bytes.0)?;
            if limits.pids < 0 {
                return Err(out_of_range("limit-pids", limits.pids, "must be positive, or 0 for the default"));
            }
        }
        let memory_bytes = resources.limits.as_ref().map_or(0, |limits| limits.memory_bytes.0);
        match resources.swap_bytes {
            Some(bytes) if bytes < -1 => {
                return Err(out_of_range("memory-swap", bytes, "must be a size, or -1 for unlimited"));
            }
            Some(_) if memory_bytes == 0 => {
                return Err(ServiceSpecError::Invalid("memory-swap requires a memory limit: set limit-memory".into()));
            }
            Some(_) | None => {}
        }
        if let Some(value) = resources.memory_swappiness.filter(|value| !(-1..=100).contains(value)) {
            return Err(out_of_range("memory-swappiness", value, "must be 0 to 100, or -1 for the host's setting"));
        }
        let Resources { nano_cpus, memory_bytes, generic } = resources.reserved();
        generic_resource::validate_reservations(&generic)
            .map_err(|error| ServiceSpecError::Invalid(error.to_string()))?;
        check_cpu("reserve-cpu", nano_cpus.0)?;
        check_memory("reserve-memory", memory_bytes.0)
    }

    fn validate_restart(&self) -> Result<(), ServiceSpecError> {
        let policy = self.task_template.restart_policy.as_ref();
        let durations = [
            ("restart-delay", policy.and_then(|policy| policy.delay)),
            ("restart-window", policy.and_then(|policy| policy.window)),
            ("stop-grace-period", self.task_template.container.stop_grace_period),
        ];
        match durations.into_iter().find_map(|(field, value)| Some((field, value.filter(|nanos| nanos.0 < 0)?))) {
            Some((field, value)) => Err(out_of_range(field, value.0, "must not be negative")),
            None => Ok(()),
        }
    }

    fn validate_ports(&self) -> Result<(), ServiceSpecError> {
        let Some(endpoint) = &self.endpoint_spec else { return Ok(()) };
        let mut seen = BTreeSet::new();
        for port in &endpoint.ports {
            if port.target_port == 0 {
                return Err(out_of_range("target port", 0, "must be from 1 to 65535"));
            }
            match (port.publish_mode, endpoint.mode) {
                (PublishMode::Ingress, EndpointMode::Dnsrr) => {
                    return Err(ServiceSpecError::Invalid(
                        "endpoint mode dnsrr has no virtual address to publish through: publish the port with \
                         mode=host, or use endpoint mode vip"
                            .into(),
                    ));
                }
                (PublishMode::Host, _) | (PublishMode::Ingress, EndpointMode::Vip) => {}
            }
            if port.published_port != 0 && !seen.insert((port.protocol, port.published_port)) {
                return Err(ServiceSpecError::Invalid(format!(
                    "port {}/{} is published twice: give each target its own port",
                    port.published_port,
                    port.protocol.as_str()
                )));
            }
        }
        Ok(())
    }

    /// Returns the ports that are published only on nodes with a task of the service.
    pub fn host_ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.ports().filter(|port| port.publish_mode == PublishMode::Host)
    }

    /// Returns the ports that are published on every node.
    pub fn ingress_ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.ports().filter(|port| port.publish_mode == PublishMode::Ingress)
    }

    /// Returns the ports of the tasks that are reached through the ingress network: by published
    /// ports or by routes.
    pub fn mesh_ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let routed: BTreeSet<u16> = self.routes.iter().map(|route| route.port).filter(|&port| port != 0).collect();
        let published = self.ingress_ports().map(|port| (port.protocol, port.target_port));
        published.chain(routed.into_iter().map(|port| (Protocol::Tcp, port)))
    }

    /// Returns the targets of the routes, and of the published ports that have a fixed number.
    #[must_use]
    pub fn targets(&self) -> Targets {
        let mut targets = Targets::new();
        for route in self.routes.iter().filter(|route| route.port != 0) {
            targets.insert(Frontend::Route(route.address()), route.target());
        }
        for port in self.ingress_ports().filter(|port| port.published_port != 0) {
            let target = Target { port: port.target_port, ..Target::default() };
            targets.insert(port.frontend(), target);
        }
        targets
    }

    /// Returns the published ports.
    pub fn ports(&self) -> impl Iterator<Item = &PortConfig> {
        self.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports)
    }

    /// Returns whether the service has a fixed address and only one replica, whose task then gets that address.
    #[must_use]
    pub fn gives_address_to_task(&self) -> bool {
        self.mode == ServiceMode::Replicated { replicas: 1 }
            && self.autoscale.is_none()
            && self.task_template.has_fixed_address()
    }

    /// Returns the virtual IP that the user requested in a network.
    #[must_use]
    pub fn address_in(&self, network: NetworkId) -> Option<std::net::Ipv4Addr> {
        let network = network.to_string();
        self.task_template.networks.iter().find(|wanted| wanted.target == network)?.address().ok()?
    }

    #[must_use]
    pub fn endpoint_mode(&self) -> EndpointMode {
        self.endpoint_spec.as_ref().map(|endpoint| endpoint.mode).unwrap_or_default()
    }
}

fn out_of_range(field: &'static str, value: impl ToString, rule: &'static str) -> ServiceSpecError {
    ServiceSpecError::OutOfRange { field, value: value.to_string(), rule }
}

fn check_cpu(field: &'static str, nanos: i64) -> Result<(), ServiceSpecError> {
    if nanos != 0 && nanos < NANO_CPUS_MIN {
        return Err(out_of_range(field, format!("{nanos} billionths of a CPU"), "at least 0.001 CPU is needed"));
    }
    Ok(())
}

fn check_memory(field: &'static str, bytes: i64) -> Result<(), ServiceSpecError> {
    if bytes != 0 && bytes < MEMORY_BYTES_MIN {
        return Err(out_of_range(field, format!("{bytes} bytes"), "at least 4 MiB are needed"));
    }
    Ok(())
}

fn check_update_config(config: &UpdateConfig) -> Result<(), ServiceSpecError> {
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        return Err(out_of_range("max-failure-ratio", config.max_failure_ratio, "must be from 0 to 1"));
    }
    if config.delay.0 < 0 || config.monitor.is_some_and(|monitor| monitor.0 < 0) {
        return Err(out_of_range("delay or monitor", "less than 0", "must not be negative"));
    }
    Ok(())
}

fn check_files(container: &crate::container::ContainerSpec) -> Result<(), ServiceSpecError> {
    let files = container
        .secrets
        .iter()
        .map(|r| ("secret", &r.secret_name, &r.file))
        .chain(container.configs.iter().map(|r| ("config", &r.config_name, &r.file)));
    let mut targets = BTreeSet::new();
    for (kind, name, file) in files {
        if file.name.is_empty() || file.name.split('/').any(|part| part == "..") {
            return Err(ServiceSpecError::Invalid(format!(
                "invalid target {:?} for {kind} {name}: must be a file name or an absolute path without ..",
                file.name
            )));
        }
        if file.uid.parse::<u32>().is_err() || file.gid.parse::<u32>().is_err() {
            return Err(ServiceSpecError::Invalid(format!(
                "{kind} {name}: uid {:?} and gid {:?} must be numbers",
                file.uid, file.gid
            )));
        }
        if !targets.insert((kind, &file.name)) {
            return Err(ServiceSpecError::Invalid(format!(
                "two {kind}s have the target {:?}: give each its own",
                file.name
            )));
        }
    }
    Ok(())
}

fn check_mounts(container: &crate::container::ContainerSpec) -> Result<(), ServiceSpecError> {
    use crate::container::MountKind;
    let mut targets = BTreeSet::new();
    for mount in &container.mounts {
        if !mount.target.starts_with('/') || mount.target.split('/').any(|part| part == "..") {
            return Err(ServiceSpecError::Invalid(format!(
                "mount target {:?} must be an absolute path without ..",
                mount.target
            )));
        }
        if !targets.insert(&mount.target) {
            return Err(ServiceSpecError::Invalid(format!("two mounts have the target {:?}", mount.target)));
        }
        mount.check_volume_driver().map_err(ServiceSpecError::Invalid)?;
        match mount.kind {
            MountKind::Bind if !mount.source.starts_with('/') => {
                return Err(ServiceSpecError::Invalid(format!(
                    "bind source {:?} must be an absolute path of the host",
                    mount.source
                )));
            }
            MountKind::Tmpfs if !mount.source.is_empty() => {
                return Err(ServiceSpecError::Invalid(format!("the tmpfs at {} takes no source", mount.target)));
            }
            MountKind::Image if mount.source.is_empty() => {
                return Err(ServiceSpecError::Invalid(format!(
                    "the image mount at {} has no source: name an image",
                    mount.target
                )));
            }
            MountKind::Cluster if mount.source.is_empty() => {
                return Err(ServiceSpecError::Invalid(format!(
                    "the cluster volume at {} has no source: name a volume, or a group as group:GROUP",
                    mount.target
                )));
            }
            MountKind::Bind | MountKind::Volume | MountKind::Tmpfs | MountKind::Image | MountKind::Cluster => {}
        }
    }
    Ok(())
}

fn check_devices(container: &crate::container::ContainerSpec) -> Result<(), ServiceSpecError> {
    for device in &container.devices {
        let path = &device.path_on_host;
        let access = &device.cgroup_permissions;
        // The names of CDI devices have the form `VENDOR/CLASS=NAME`.
        if !path.starts_with('/') && !path.contains('=') {
            return Err(ServiceSpecError::Invalid(format!(
                "device {path:?} must be an absolute path of the host, or a CDI name such as nvidia.com/gpu=all"
            )));
        }
        if !access.chars().all(|letter| "rwm".contains(letter)) {
            return Err(ServiceSpecError::Invalid(format!(
                "invalid access {access:?} to device {path}: use a combination of r, w and m"
            )));
        }
    }
    Ok(())
}

impl Service {
    /// Adds a run to a scheduled job. The orchestrator then creates its tasks.
    pub fn begin_run(&mut self, due: Option<Timestamp>, now: Timestamp) {
        let Some(job) = &mut self.job_status else { return };
        *job = job.next(now);
        self.schedule_status.runs.push(JobRun {
            number: job.iteration,
            due,
            started_at: now,
            ended_at: None,
            state: RunState::Active,
            timed_out: false,
            is_lost: false,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(json: &str, want: &str) {
        let spec: ServiceSpec = serde_json::from_str(json).unwrap();
        let got = spec.validate().map_or_else(|error| error.to_string(), |()| "ok".to_owned());
        assert!(got.contains(want), "{got:?} should say {want:?}");
    }

    #[test]
    fn invalid_service_specs_are_rejected() {
        let with =
            |rest: &str| format!(r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"nginx"}}{rest}}}}}"#);
        check(&with(""), "ok");
        check(r#"{"Name":"web"}"#, "needs an image");
        check(r#"{"TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#, "needs a name");
        check(&with(r#","Placement":{"Constraints":["zone=a"]}"#), "zone=a");
        check(&with(r#","Resources":{"Reservations":{"NanoCPUs":5}}"#), "0.001 CPU");
        check(&with(r#","Resources":{"Limits":{"MemoryBytes":4096}}"#), "4 MiB");
        check(&with(r#","Resources":{"SwapBytes":5000000}"#), "set limit-memory");
        check(&with(r#","Resources":{"SwapBytes":-2}"#), "memory-swap");
        let mount = |driver: &str| {
            let options = format!(r#"{{"DriverConfig":{{"Name":"{driver}"}}}}"#);
            let mount = format!(r#"{{"Type":"volume","Source":"d","Target":"/d","VolumeOptions":{options}}}"#);
            format!(r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"a","Mounts":[{mount}]}}}}}}"#)
        };
        check(&mount("local"), "ok");
        check(&mount("rexray/ebs"), "volume driver \"rexray/ebs\" of the mount at /d is not available");
        check(&with(r#","Resources":{"MemorySwappiness":101}"#), "0 to 100");
        check(&with(r#","Networks":[{"Target":"service:vpn"}]"#), "ok");
        check(&with(r#","Networks":[{"Target":"service:vpn"},{"Target":"front"}]"#), "add them to vpn");
        check(&with(r#","ColocatedWith":["web"]"#), "its own network or volumes");
        check(&with(r#","RestartPolicy":{"Delay":-1}"#), "not be negative");
        let device = |fields: &str| {
            format!(r#"{{"Name":"w","TaskTemplate":{{"ContainerSpec":{{"Image":"a","Devices":[{{{fields}}}]}}}}}}"#)
        };
        check(&device(r#""PathOnHost":"/dev/kvm","CgroupPermissions":"rw""#), "ok");
        check(&device(r#""PathOnHost":"nvidia.com/gpu=all""#), "ok");
        check(&device(r#""PathOnHost":"kvm""#), "absolute path");
        check(&device(r#""PathOnHost":"/dev/kvm","CgroupPermissions":"all""#), "combination of r, w and m");
        let extra = |settings: &str| {
            let container = format!(r#"{{"Image":"a","Extra":{{{settings}}}}}"#);
            let resources = r#"{"Limits":{"NanoCPUs":1000000000}}"#;
            format!(r#"{{"Name":"w","TaskTemplate":{{"ContainerSpec":{container},"Resources":{resources}}}}}"#)
        };
        check(&extra(r#""Limits":{"cpu_shares":512,"cpuset_cpus":"0-2,4"}"#), "ok");
        check(&extra(r#""Limits":{"cpu_shares":1}"#), "invalid cpu_shares 1");
        check(&extra(r#""Limits":{"cpuset_cpus":"2-1"}"#), "invalid cpuset");
        check(&extra(r#""Limits":{"cpu_quota_micros":5000}"#), "cpus cannot be combined");
        check(&extra(r#""Options":{"umask":512}"#), "invalid umask 1000");
        check(&extra(r#""Options":{"device_rules":["c 1 r"]}"#), "invalid device cgroup rule");
        check(&extra(r#""Options":{"pid_mode":{"Container":"db"}}"#), "must run on its node");
        check(&extra(r#""PreStop":[{}]"#), "needs a command");
        let grace = r#"{"Name":"w","TaskTemplate":{"ContainerSpec":{"Image":"a","StopGracePeriod":-1}}}"#;
        check(grace, "not be negative");
        check(
            r#"{"Name":"w","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"EndpointSpec":{"Mode":"dnsrr","Ports":[{"TargetPort":80}]}}"#,
            "dnsrr",
        );
        check(
            r#"{"Name":"w","TaskTemplate":{"ContainerSpec":{"Image":"a"}},"Mode":{"Replicated":{"Replicas":10000000}}}"#,
            "too many",
        );
    }
}
