//! `skep status`: shows the nodes and services of the cluster, and explains their problems.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use skep_api_types::named_volume::{NamedVolume, NamedVolumeList};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::swarm::Swarm;
use skep_api_types::system::Info;
use skep_api_types::task::Task;
use skep_model::cluster::{LostVolume, describe_volume};
use skep_model::named_volume::CopyState;
use skep_model::service::UpdateState;
use skep_model::{Availability, TaskState, Timestamp};

use super::route;
use super::service::schedule::format_time;
use super::swarm::ca::blocked_rotation;
use super::volume::copies::{VOLUMES_PATH, node_names};
use crate::client::Client;
use crate::output::{Tone, ago, escape_controls, print_aligned, print_item, print_line};

/// How long a volume that was lost with its node counts as a problem.
const LOSS_REPORT_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

pub(crate) async fn run(client: &Client) -> anyhow::Result<()> {
    let info: Info = client.get("/info").await?;
    match info.swarm.local_node_state.as_str() {
        "active" if info.swarm.control_available => {}
        "active" => {
            print_line("This host is a worker of a cluster. Run 'skep status' on a manager:")?;
            return info
                .swarm
                .remote_managers
                .iter()
                .flatten()
                .try_for_each(|manager| print_line(&format!("  {}", manager.addr)));
        }
        "locked" => return print_line("This manager is locked. Enter its key with 'skep swarm unlock'."),
        "error" => return print_line(&format!("This host is in a cluster, but has a problem: {}", info.swarm.error)),
        _ => {
            return print_line(&format!(
                "This host is not in a cluster. Running containers: {}. 'skep init' creates a cluster.",
                info.containers_running
            ));
        }
    }
    let mut nodes: Vec<Node> = match client.get("/nodes").await {
        Ok(nodes) => nodes,
        Err(error) => return print_without_quorum(&info, &error),
    };
    let mut services: Vec<Service> = client.get("/services?status=true").await?;
    let tasks: Vec<Task> = client.get("/tasks").await?;
    nodes.sort_by(|a, b| a.description.hostname.cmp(&b.description.hostname));
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    print_nodes(&nodes, &services, &tasks, &info.swarm.node_id)?;
    if !services.is_empty() {
        print_line("")?;
        print_services(&services)?;
    }
    let volumes: NamedVolumeList = client.find(VOLUMES_PATH).await?.unwrap_or_default();
    print_standby_copies(&volumes.volumes)?;
    let mut problems = problems(&nodes, &services, &tasks);
    problems.extend(volumes.problems.iter().map(|problem| escape_controls(problem)));
    let swarm: Swarm = client.get("/swarm").await?;
    if services.iter().any(|service| !service.spec.routes.is_empty()) {
        problems.extend(route::problems(&client.get(route::ROUTES_PATH).await?));
    }
    problems.extend(blocked_rotation(&swarm, &nodes));
    problems.extend(swarm.lost_volumes.iter().filter_map(describe_loss));
    if !problems.is_empty() {
        print_line(&format!("\n{}", Tone::Bad.paint("Problems:").bold()))?;
    }
    problems.iter().try_for_each(|problem| print_item(problem))
}

/// Prints the daemon's explanation and the managers' addresses when this manager has no leader.
fn print_without_quorum(info: &Info, error: &anyhow::Error) -> anyhow::Result<()> {
    print_line(&format!(
        "{error:#}\n\nContainers running on this host: {}. The managers are:",
        info.containers_running
    ))?;
    for manager in info.swarm.remote_managers.iter().flatten() {
        let mark = if manager.node_id == info.swarm.node_id { " (this host)" } else { "" };
        print_line(&format!("  {}{mark}", manager.addr))?;
    }
    print_line("\nServices keep running.")?;
    anyhow::bail!("this manager has no leader")
}

fn print_nodes(nodes: &[Node], services: &[Service], tasks: &[Task], local_id: &str) -> anyhow::Result<()> {
    let names: BTreeMap<&str, &str> =
        services.iter().map(|service| (service.id.as_str(), service.spec.name.as_str())).collect();
    let mut table = vec![["NODE", "STATUS", "ROLE", "ADDRESS", "RUNS"].map(str::to_owned).to_vec()];
    for node in nodes {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for task in tasks.iter().filter(|task| task.node_id == node.id && task.status.state == TaskState::Running) {
            *counts.entry(names.get(task.service_id.as_str()).copied().unwrap_or("?")).or_default() += 1;
        }
        let runs = counts
            .iter()
            .map(|(name, count)| if *count == 1 { (*name).to_owned() } else { format!("{count}× {name}") });
        let runs = if node.is_ready() { runs.collect::<Vec<_>>().join(", ") } else { "unknown".to_owned() };
        let availability = match node.spec.availability {
            Availability::Active => String::new(),
            other => format!(" ({})", other.as_str()),
        };
        let mark = if node.id == local_id { " *" } else { "" };
        table.push(vec![
            format!("{}{mark}", node.description.hostname),
            format!("{}{availability}", node.status.state),
            if node.is_leader() { "leader".to_owned() } else { node.spec.role.as_str().to_owned() },
            node.status.addr.clone(),
            runs,
        ]);
    }
    print_aligned(&table)
}

fn print_services(services: &[Service]) -> anyhow::Result<()> {
    let mut table = vec![["SERVICE", "RUNNING", "PUBLISHED PORTS"].map(str::to_owned).to_vec()];
    for service in services {
        let status = service.service_status.unwrap_or_default();
        let ports = service.endpoint.ports.iter().filter(|port| port.published_port > 0);
        let ports = ports.map(|port| {
            let host = port.host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
            format!("{host}{} → {}/{}", port.published_port, port.target_port, port.protocol.as_str())
        });
        let running = if service.stopped {
            "stopped".to_owned()
        } else if let Some(time) = service.next_run.filter(|_| status.running_tasks == 0) {
            format!("next run {}", format_time(time))
        } else if service.spec.schedule.is_some() {
            format!("{} running", status.running_tasks)
        } else if service.job_status.is_some() {
            format!("{} completed", status.completed_tasks)
        } else {
            format!("{}/{}", status.running_tasks, status.desired_tasks)
        };
        table.push(vec![service.spec.name.clone(), running, ports.collect::<Vec<_>>().join(", ")]);
    }
    print_aligned(&table)
}

/// Prints the age of each standby copy. Prints nothing if no volume has or needs one.
fn print_standby_copies(volumes: &[NamedVolume]) -> anyhow::Result<()> {
    let mut table = vec![["VOLUME", "NODE", "STANDBY ON", "COPIED"].map(str::to_owned).to_vec()];
    for volume in volumes {
        let time = volume.copies_in(CopyState::Standby).find_map(|copy| copy.data_time);
        if time.is_some() || volume.policies.values().any(|policy| policy.standby.is_some()) {
            let [current, standby] =
                [CopyState::Current, CopyState::Standby].map(|it| node_names(volume.copies_in(it)));
            table.push(vec![
                escape_controls(&volume.name),
                current,
                standby,
                time.map_or_else(|| "not yet".into(), ago),
            ]);
        }
    }
    if table.len() == 1 {
        return Ok(());
    }
    print_line("")?;
    print_aligned(&table)
}

/// Describes nodes that are down or report problems, and services with too few tasks.
fn problems(nodes: &[Node], services: &[Service], tasks: &[Task]) -> Vec<String> {
    let mut problems = Vec::new();
    for node in nodes {
        let Node { description, status, manager_status, .. } = node;
        if node.is_ready() && manager_status.is_some() && !node.is_reachable_manager() {
            problems.push(format!(
                "the managers cannot reach {}: run 'skep status' on that node for the reason",
                description.hostname
            ));
        }
        if let Some(skep_api_types::node::Removal::Failed { reason }) = &node.removal {
            problems.push(format!(
                "the removal of node {} has failed: {}",
                description.hostname,
                escape_controls(reason)
            ));
        }
        if !node.is_ready() || !status.message.is_empty() {
            let message = if status.message.is_empty() { String::new() } else { format!(": {}", status.message) };
            problems.push(format!("node {} is {}{message}", description.hostname, status.state));
        }
    }
    for service in services.iter().filter(|service| !service.stopped) {
        let counts = service.service_status.unwrap_or_default();
        let iteration = service.job_status.as_ref().map(|job| job.job_iteration);
        let service_tasks =
            || tasks.iter().filter(|task| task.service_id == service.id && task.job_iteration == iteration);
        if service.job_status.is_some() && counts.completed_tasks == 0 {
            let failed = service_tasks()
                .filter(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
                .max_by_key(|task| task.status.timestamp);
            problems.extend(failed.map(|task| format!("job {} has failed: {}", service.spec.name, task.status.error)));
        }
        if let Some(update) =
            service.update_status.as_ref().filter(|update| update.state.is_some_and(UpdateState::is_paused))
        {
            problems.push(format!("service {} has an unfinished update: {}", service.spec.name, update.message));
        }
        if service.missing_tasks() == 0 {
            let is_updating =
                service.update_status.as_ref().and_then(|update| update.state).is_some_and(UpdateState::is_in_progress);
            let waits =
                |task: &&Task| is_updating && task.status.state == TaskState::Pending && task.desired_state.is_wanted();
            if let Some(task) = service_tasks().filter(waits).find(|task| !task.status.error.is_empty()) {
                problems.push(format!("the update of service {} waits: {}", service.spec.name, task.status.error));
            }
            continue;
        }
        let reason = missing_reason(nodes, service_tasks());
        let (name, running, desired) = (&service.spec.name, counts.running_tasks, counts.desired_tasks);
        problems.push(format!("service {name} runs {running} of {desired} tasks: {reason}"));
    }
    problems
}

/// Describes the loss of a volume, if it was recent.
fn describe_loss(LostVolume { volume, services, node, removed_at }: &LostVolume) -> Option<String> {
    let volume = describe_volume(volume, services);
    (Timestamp::from_system(SystemTime::now()).since(*removed_at) < LOSS_REPORT_TIME).then(|| {
        format!(
            "volume {volume} was lost when node {node} was removed, {}: unless you have restored it, \
             its tasks start with an empty volume. The removal has not deleted it from that host",
            ago(*removed_at).to_lowercase()
        )
    })
}

/// Returns the reason why a service has fewer running tasks than desired.
fn missing_reason<'a>(nodes: &[Node], tasks: impl Iterator<Item = &'a Task>) -> String {
    let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        let node = if task.slot == 0 { task.node_id.as_str() } else { "" };
        slots.entry((task.slot, node)).or_default().push(task);
    }
    let reason = |mut tasks: Vec<&Task>| {
        tasks.sort_by_key(|task| std::cmp::Reverse((task.created_at, task.status.timestamp)));
        let newest = tasks.first()?;
        let node = nodes.iter().find(|node| node.id == newest.node_id);
        match (newest.status.state == TaskState::Running, node) {
            (true, Some(node)) if !node.is_ready() => {
                Some((newest.status.timestamp, format!("node {} is {}", node.description.hostname, node.status.state)))
            }
            (true, _) => None,
            // Also check the previous task of the slot: the newest one may be replacing a failed
            // task. Its error only applies if the service has not been updated since.
            (false, _) => tasks.iter().take(2).filter(|task| task.spec == newest.spec).find_map(|task| {
                let reason = match task.status.state {
                    _ if !task.status.error.is_empty() => &task.status.error,
                    TaskState::Complete => "its command has exited with code 0",
                    _ => return None,
                };
                Some((task.status.timestamp, reason.to_owned()))
            }),
        }
    };
    let latest = slots.into_values().filter_map(reason).max();
    latest.map_or_else(|| "its tasks are starting".to_owned(), |(_, reason)| reason)
}

#[cfg(test)]
mod tests {
    use skep_api_types::json;

    use super::*;

    #[test]
    fn latest_failure_explains_missing_tasks() {
        let services: Vec<Service> = json::read(
            br#"[{"ID":"a","Spec":{"Name":"web"},"ServiceStatus":{"RunningTasks":1,"DesiredTasks":2}},
                {"ID":"b","Spec":{"Name":"db"},"ServiceStatus":{"RunningTasks":1,"DesiredTasks":1}}]"#,
        )
        .unwrap();
        let tasks: Vec<Task> = json::read(
            br#"[{"ServiceID":"a","Status":{"Timestamp":"2026-01-01T00:00:02Z","Err":"no such image"}},
                {"ServiceID":"a","Status":{"Timestamp":"2026-01-01T00:00:01Z","Err":"out of memory"}},
                {"ServiceID":"b","Status":{"Timestamp":"2026-01-01T00:00:03Z","Err":"exit code 1"}}]"#,
        )
        .unwrap();
        assert_eq!(problems(&[], &services, &tasks), ["service web runs 1 of 2 tasks: no such image"]);
    }

    #[test]
    fn update_that_waits_for_a_node_is_reported() {
        let services: Vec<Service> =
            json::read(br#"[{"ID":"a","Spec":{"Name":"web"},"UpdateStatus":{"State":"updating"}}]"#).unwrap();
        let task = br#"[{"ServiceID":"a","DesiredState":"ready","Status":{"State":"pending","Err":"no node"}}]"#;
        let tasks: Vec<Task> = json::read(task).unwrap();
        assert_eq!(problems(&[], &services, &tasks), ["the update of service web waits: no node"]);
    }

    #[test]
    fn failure_before_an_update_does_not_explain_missing_tasks() {
        let reason = |new_image: &str| {
            let tasks = serde_json::json!([
                {"CreatedAt": "2026-01-01T00:00:01Z", "Spec": {"ContainerSpec": {"Image": "typo"}},
                    "Status": {"State": "rejected", "Err": "no such image"}},
                {"CreatedAt": "2026-01-01T00:00:02Z", "Spec": {"ContainerSpec": {"Image": new_image}},
                    "Status": {"State": "preparing"}},
            ]);
            let tasks: Vec<Task> = json::read(tasks.to_string().as_bytes()).unwrap();
            missing_reason(&[], tasks.iter())
        };
        assert_eq!(reason("typo"), "no such image");
        assert_eq!(reason("web"), "its tasks are starting");
    }

    #[test]
    fn paused_updates_and_finished_commands_are_reported() {
        let services: Vec<Service> = json::read(
            br#"[{"ID":"a","Spec":{"Name":"web"},"ServiceStatus":{"DesiredTasks":1}},
                {"ID":"b","Spec":{"Name":"db"},"UpdateStatus":{"State":"paused","Message":"a task failed"}}]"#,
        )
        .unwrap();
        let tasks: Vec<Task> = json::read(br#"[{"ServiceID":"a","Status":{"State":"complete"}}]"#).unwrap();
        let expected = [
            "service web runs 0 of 1 tasks: its command has exited with code 0",
            "service db has an unfinished update: a task failed",
        ];
        assert_eq!(problems(&[], &services, &tasks), expected);
    }
}
