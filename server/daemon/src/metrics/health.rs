//! Exports cluster health metrics: replica counts, the number of problems, and backup ages.

use std::time::SystemTime;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use skep_manager::Manager;
use skep_manager_core::problems;
use skep_model::{TaskState, Timestamp};

type ByName = Family<[(&'static str, String); 1], Gauge>;

fn set(family: &ByName, label: &'static str, name: &str, value: u64) {
    family.get_or_create(&[(label, name.to_owned())]).set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Registers nothing unless `manager` is the leader, so that each series exists once.
pub(super) async fn register(manager: &Manager, registry: &mut Registry) {
    if !manager.is_leader() {
        return;
    }
    let tables = manager.stale_view();
    let reachable = manager.reachable().await;
    let measure = move || {
        let now = Timestamp::from_system(SystemTime::now());
        let mut found = problems::find(&tables, &reachable, now);
        problems::merge(&tables, &mut found);
        let count: Gauge = Gauge::default();
        count.set(i64::try_from(found.len()).unwrap_or(i64::MAX));

        let [desired, running, backup_ages] = [(); 3].map(|()| ByName::default());
        let services = tables.services.iter().filter(|service| !service.removed && service.one_off.is_none());
        for service in services.filter(|service| !service.spec.mode.is_job()) {
            let counts = problems::task_counts(&tables, service);
            // A task that has finished, like a migration, is not missing.
            let has_finished = tables.tasks_of_service(service.id).any(|task| task.status.state == TaskState::Complete)
                && problems::of_service(&tables, service, now).is_empty();
            set(&desired, "service", &service.spec.name, if has_finished { counts.running } else { counts.desired });
            set(&running, "service", &service.spec.name, counts.running);
        }
        for volume in skep_api::managed_volumes::describe_volumes(&tables).volumes {
            if let Some(time) = volume.last_backup.filter(|_| !volume.services.is_empty()) {
                set(&backup_ages, "volume", &volume.name, now.since(time).as_secs());
            }
        }
        (count, desired, running, backup_ages)
    };
    let Ok((count, desired, running, backup_ages)) = tokio::task::spawn_blocking(measure).await else { return };
    registry.register("skep_problems", "Problems that 'skep status' lists", count);
    registry.register("skep_service_desired_replicas", "Tasks that a service should run", desired);
    registry.register("skep_service_running_replicas", "Tasks that a service runs", running);
    registry.register("skep_volume_backup_age_seconds", "Time since the last backup of a volume in use", backup_ages);
}
