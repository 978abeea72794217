//! Validates the routes, the readiness check, the schedule, the scaling, the extra settings and the volume policies of
//! a service against the rest of its spec.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::container::ExtraSettings;
use crate::container::options::NamespaceMode;
use crate::route::{Route, RouteSecret, drain_timeout};
use crate::schedule::{Schedule, Triggers};
use crate::service::EndpointMode;
use crate::spec_error::ServiceSpecError;
use crate::units::Nanos;
use crate::volume_policy::{Retention, VolumePolicy};
use crate::{ClusterVersion, ServiceMode, ServiceSpec, Timestamp};
const ROUTES_MAX: usize = 1000;

impl ServiceSpec {
    /// Returns the secrets of the service's tasks and routes.
    pub fn secret_ids(&self) -> impl Iterator<Item = crate::SecretId> {
        let of_tasks = self.task_template.container.secrets.iter().map(|reference| reference.secret_id);
        of_tasks.chain(self.route_secrets().filter_map(|secret| secret.id))
    }

    /// Returns the secrets that the service's routes need.
    pub fn route_secrets(&self) -> impl Iterator<Item = &RouteSecret> {
        self.routes.iter().flat_map(Route::secrets)
    }

    /// Returns the [`drain_timeout`] of the service's routes.
    #[must_use]
    pub fn drain_timeout(&self) -> Option<Nanos> {
        drain_timeout(self.routes.iter())
    }

    pub(crate) fn validate_routes(&self) -> Result<(), ServiceSpecError> {
        let invalid = |reason: String| Err(ServiceSpecError::Invalid(reason));
        if self.routes.len() > ROUTES_MAX {
            return invalid(format!("a service can have at most {ROUTES_MAX} routes"));
        }
        let mut addresses = BTreeSet::new();
        for route in &self.routes {
            route.validate().map_err(ServiceSpecError::Invalid)?;
            if !addresses.insert((&route.host, &route.path)) {
                return invalid(format!("route {} is listed twice", route.address()));
            }
        }
        match self.task_template.network_provider() {
            _ if self.routes.is_empty() => Ok(()),
            _ if self.mode.is_job() => invalid("a job cannot have routes".into()),
            Some(owner) => invalid(format!("the service uses the network of {owner}: add its routes to {owner}")),
            None => Ok(()),
        }
    }

    pub(crate) fn validate_readiness(&self) -> Result<(), &'static str> {
        let Some(check) = &self.task_template.ready else { return Ok(()) };
        if self.mode.is_job() {
            Err("a job gets no connections")
        } else if self.task_template.network_provider().is_some() {
            Err("the service uses the network of another one: give the check to that service")
        } else if self.endpoint_mode() == EndpointMode::Dnsrr {
            Err("with endpoint mode dnsrr, clients connect to the tasks directly: use endpoint mode vip")
        } else if self.host_ports().next().is_some() {
            Err("a port in host mode always leads to the task of its node: publish it in ingress mode")
        } else {
            check.validate()
        }
    }

    pub(crate) fn validate_schedule(&self) -> Result<(), ServiceSpecError> {
        let Some(schedule) = &self.schedule else { return Ok(()) };
        if !self.mode.is_job() {
            return Err(ServiceSpecError::Invalid(
                "only a job can have a schedule: use the mode replicated-job or global-job".into(),
            ));
        }
        if schedule.timeout.is_some_and(|timeout| timeout.0 <= 0) {
            return Err(ServiceSpecError::Invalid("the timeout of a schedule must be positive".into()));
        }
        match schedule.triggers {
            Triggers::UsersOnly if schedule.cron.is_empty() => Ok(()),
            Triggers::UsersOnly => Err(ServiceSpecError::Invalid("a manual job cannot have a cron expression".into())),
            Triggers::TimesAndUsers | Triggers::TimesOnly => schedule.next_after(Timestamp::NEVER).map(drop),
        }
    }

    pub(crate) fn validate_extra_settings(&self) -> Result<(), String> {
        let task = &self.task_template;
        let extra = &task.container.extra;
        extra.validate()?;

        let has_cpus = task.resources.limits.as_ref().is_some_and(|limits| !limits.nano_cpus.is_zero());
        if has_cpus && (extra.limits.cpu_period_micros > 0 || extra.limits.cpu_quota_micros != 0) {
            return Err("cpus cannot be combined with cpu_period or cpu_quota: remove one of them".to_owned());
        }
        if extra.options.uts_mode == NamespaceMode::Host && !task.container.hostname.is_empty() {
            return Err("hostname cannot be combined with uts: host: remove one of them".to_owned());
        }
        match extra.namespace_providers().find(|&service| !task.colocated_with.contains(service)) {
            Some(service) => Err(format!("a service that joins a namespace of {service} must run on its node")),
            None => Ok(()),
        }
    }

    /// Returns the lowest cluster version whose nodes apply all settings of this spec.
    #[must_use]
    pub fn needed_version(&self) -> ClusterVersion {
        let has_extra_settings = *self.task_template.container.extra != ExtraSettings::default();
        if has_extra_settings || self.schedule.as_ref().is_some_and(Schedule::has_compose_rules) {
            ClusterVersion::COMPOSE_CONTAINERS
        } else {
            ClusterVersion::FIRST
        }
    }

    pub(crate) fn validate_autoscale(&self) -> Result<(), String> {
        let Some(autoscale) = self.autoscale else { return Ok(()) };
        autoscale.validate()?;
        ServiceMode::Replicated { replicas: autoscale.max }.validate().map_err(|error| error.to_string())?;
        if !matches!(self.mode, ServiceMode::Replicated { .. }) {
            Err("only a replicated service can be scaled".to_owned())
        } else if autoscale.requests.is_some() && self.routes.is_empty() {
            Err("requests are counted by routes, and the service has none".to_owned())
        } else if self.task_template.container.mounts.iter().any(|it| !it.read_only && it.local_volume().is_some()) {
            Err("the service writes to a volume, which may not be safe with a further replica".to_owned())
        } else {
            Ok(())
        }
    }

    /// If the service is autoscaled, gives it the number of replicas of `current`, within its limits.
    pub fn keep_scaled_replicas(&mut self, current: ServiceMode) {
        if let (Some(limits), ServiceMode::Replicated { replicas }) = (self.autoscale, current) {
            self.mode = ServiceMode::Replicated { replicas: replicas.clamp(limits.min, limits.max) };
        }
    }
}

const PAUSE_MAX_LIMIT: Nanos = Nanos::from_secs(3600);

/// The time that the leader needs to notice a lost node, plus [`LEASE_PERIOD`].
const LOSS_MARGIN: Duration = Duration::from_secs(20);

const STANDBY_INTERVAL_MIN: Nanos = Nanos::from_secs(1);

impl ServiceSpec {
    /// Returns whether the spec has backups or standby copies, or is exclusive.
    #[must_use]
    pub fn protects_data(&self) -> bool {
        self.task_template.exclusive || !self.volume_policies.is_empty()
    }

    pub(crate) fn validate_volume_policies(&self) -> Result<(), ServiceSpecError> {
        if self.task_template.exclusive && !matches!(self.mode, ServiceMode::Replicated { .. }) {
            return Err(ServiceSpecError::Invalid("only a replicated service can be exclusive".into()));
        }
        for (index, policy) in self.volume_policies.iter().enumerate() {
            let invalid = |reason: &str| ServiceSpecError::Invalid(format!("volume {}: {reason}", policy.volume));
            if self.volume_policies[..index].iter().any(|other| other.volume == policy.volume) {
                return Err(invalid("it has more than one policy"));
            }
            if let Some(schedule) = policy.backup.as_ref().and_then(|backup| backup.schedule.as_ref()) {
                schedule.next_after(Timestamp::NEVER).map_err(|error| invalid(&error.to_string()))?;
            }
            self.check_policy(policy).map_err(invalid)?;
        }
        Ok(())
    }

    fn check_policy(&self, policy: &VolumePolicy) -> Result<(), &'static str> {
        let mounts = self.task_template.container.mounts.iter();
        let mounts: Vec<_> = mounts.filter(|mount| mount.local_volume() == Some(&policy.volume)).collect();
        if mounts.is_empty() || policy.volume.contains(".Node") {
            return Err("backups and standby copies need a named local volume that the service mounts");
        }
        let backup = policy.backup.as_ref();
        let standby = policy.standby.as_ref();
        let mut pauses = backup.and_then(|it| it.max_pause).into_iter().chain(standby.and_then(|it| it.max_pause));
        if pauses.any(|pause| pause.0 <= 0 || pause > PAUSE_MAX_LIMIT) {
            return Err("max-pause must be more than 0 and at most 1 hour");
        }
        if backup.and_then(|it| it.keep).is_some_and(|keep| !(1..=Retention::TOTAL_MAX).contains(&keep.total())) {
            return Err("the numbers of backups to keep must add up to between 1 and 1000");
        }
        let Some(standby) = standby else { return Ok(()) };
        if standby.every < STANDBY_INTERVAL_MIN {
            return Err("the interval of the standby copy must be at least 1s");
        }
        if !matches!(self.mode, ServiceMode::Replicated { .. }) && !self.mode.is_job() {
            return Err("a global service cannot have a standby copy");
        }
        let Some(max_loss) = standby.failover_max_loss else { return Ok(()) };
        if mounts.iter().any(|mount| !mount.read_only) && !self.task_template.exclusive && !self.mode.is_job() {
            return Err("failover needs an exclusive service, so that it never runs twice: set x-exclusive: true");
        }
        if max_loss.duration() < standby.every.duration() + LOSS_MARGIN {
            return Err(
                "max-loss must be at least 20s longer than the interval, because a lost node may write that long",
            );
        }
        Ok(())
    }
}
