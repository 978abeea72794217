//! The settings of nodes, tasks, logs and managers.

use std::time::Duration;

use skep_api_types::swarm::SwarmSpec;
use skep_model::cluster::OrchestrationConfig as Defaults;
use skep_model::units::Nanos;

use super::Setting;
use crate::commands::swarm::{SwarmSettingsArgs, set};
use crate::commands::values::{lifetime, nanos};

#[derive(Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Cluster", mut_arg("external_ca", |unsupported| unsupported.hide(true)))]
pub(super) struct ClusterSettingsArgs {
    /// Time before the tasks of a node that is down are rescheduled [default: 10s]
    #[arg(long, value_name = "TIME")]
    node_down_delay: Option<String>,
    /// Time before another node replaces a manager that is down; 0 turns this off [default: 30m]
    #[arg(long, value_name = "TIME")]
    manager_down_delay: Option<String>,
    /// Rebalance tasks once no node has come or gone for this time, such as 10m; 0 turns this off [default: 0]
    #[arg(long, value_name = "TIME")]
    auto_rebalance: Option<String>,
    /// Disk usage above which a node removes unused images and build cache; 100 turns this off [default: 85]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cleanup_threshold: Option<u8>,
    /// Time for which the logs of services and routes are kept, such as 30d [default: 14d]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    log_retention: Option<Duration>,
    /// Share of each node's disk that these logs may use [default: 5]
    #[arg(long, value_name = "PERCENT")]
    log_disk_share: Option<u8>,
    /// Time between two checks for newer images in the registries; 0 turns them off [default: 24h]
    #[arg(long, value_name = "TIME")]
    image_check_interval: Option<String>,
    #[command(flatten)]
    of_docker: SwarmSettingsArgs,
}

impl ClusterSettingsArgs {
    pub(super) fn apply(&self, spec: &mut SwarmSpec) -> anyhow::Result<()> {
        set(&mut spec.orchestration.node_down_delay, nanos(self.node_down_delay.as_ref())?);
        set(&mut spec.orchestration.cleanup_threshold, self.cleanup_threshold);
        let retention = self.log_retention.map(|time| Nanos(time.as_nanos().try_into().unwrap_or(i64::MAX)));
        set(&mut spec.orchestration.log_retention, retention);
        set(&mut spec.orchestration.log_disk_share, self.log_disk_share);
        set(&mut spec.orchestration.manager_down_delay, nanos(self.manager_down_delay.as_ref())?);
        set(&mut spec.orchestration.auto_rebalance, nanos(self.auto_rebalance.as_ref())?);
        set(&mut spec.orchestration.image_check_interval, nanos(self.image_check_interval.as_ref())?);
        self.of_docker.apply(spec)
    }
}

pub(super) fn describe(spec: &SwarmSpec) -> Vec<Setting> {
    let tasks = &spec.orchestration;
    vec![
        Setting::new("node-down-delay", time(tasks.node_down_delay.unwrap_or(Defaults::NODE_DOWN_DELAY))),
        Setting::new("manager-down-delay", time(tasks.manager_down_delay.unwrap_or(Defaults::MANAGER_DOWN_DELAY))),
        Setting::new("auto-rebalance", time(tasks.auto_rebalance.unwrap_or_default())),
        Setting::new("cleanup-threshold", tasks.cleanup_threshold.unwrap_or(Defaults::CLEANUP_THRESHOLD)),
        Setting::new("log-retention", time(tasks.log_retention.unwrap_or(Defaults::LOG_RETENTION))),
        Setting::new("log-disk-share", tasks.log_disk_share.unwrap_or(Defaults::LOG_DISK_SHARE)),
        Setting::new(
            "image-check-interval",
            time(tasks.image_check_interval.unwrap_or(Defaults::IMAGE_CHECK_INTERVAL)),
        ),
        Setting::new("cert-expiry", time(spec.ca_config.node_cert_expiry.unwrap_or_default())),
        Setting::new(
            "dispatcher-heartbeat",
            spec.dispatcher.heartbeat_period.filter(|period| !period.is_zero()).map(time).unwrap_or_default(),
        )
        .if_empty("automatic"),
        Setting::new("task-history-limit", tasks.task_history_retention_limit.unwrap_or_default()),
        Setting::new("snapshot-interval", spec.raft.snapshot_interval.unwrap_or_default()),
        Setting::new("max-snapshots", spec.raft.keep_old_snapshots.unwrap_or_default()),
        Setting::new("autolock", spec.encryption_config.auto_lock_managers),
    ]
}

/// Formats a duration as the options accept it: `30m`.
fn time(duration: Nanos) -> String {
    match duration.duration().as_millis() {
        0 => "0".to_owned(),
        millis if millis % 3_600_000 == 0 => format!("{}h", millis / 3_600_000),
        millis if millis % 60_000 == 0 => format!("{}m", millis / 60_000),
        _ => format!("{}s", duration.duration().as_secs_f64()),
    }
}
