//! `skep status`: shows the nodes and services of the cluster, and explains their problems.

use std::collections::BTreeMap;

use skep_api_types::application::Application;
use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList};
use skep_api_types::monitoring::{ClusterTotals, Explanation};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::system::Info;
use skep_api_types::task::Task;
use skep_model::managed_volume::CopyState;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::port::{PortRange, service_ranges};
use skep_model::route::Route;
use skep_model::{Availability, TaskState};

use crate::client::{Client, escape, is_forbidden, is_not_found};
use crate::commands::selection::ApplicationArg;
use crate::commands::volume::copies::{VOLUMES_PATH, node_names};
use crate::converge::release::application_path;
use crate::output::{OutputArg, escape_controls, format_time, print_aligned, print_line, print_prose, time_since};

/// A cluster with more of any of these only gets a summary.
const NODES_MAX: u64 = 40;
const SERVICES_MAX: u64 = 100;
const TASKS_MAX: u64 = 2000;
/// Maximum number of problems that are shown.
const PROBLEMS_MAX: usize = 25;

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Only show this application")))]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    format: OutputArg,
    #[command(flatten)]
    application: ApplicationArg,
    /// Exit with code 1 if there is a problem, or if the cluster does not answer
    #[arg(long)]
    check: bool,
}

/// The output for programs.
#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    #[serde(flatten)]
    explanation: Explanation,
    nodes: Vec<Node>,
    services: Vec<ServiceSummary>,
    volumes: Vec<ManagedVolume>,
    repositories: Vec<skep_api_types::git::Repository>,
}

/// A service without its spec, which may contain passwords.
#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceSummary {
    name: String,
    #[serde(flatten)]
    tasks: Option<skep_api_types::service::ServiceStatus>,
    is_stopped: bool,
    routes: Vec<String>,
}

impl Status {
    async fn fetch(client: &Client, application: Option<&str>) -> anyhow::Result<Self> {
        let summarize = |service: Service| ServiceSummary {
            routes: service.spec.routes.iter().map(Route::url).collect(),
            name: service.spec.name,
            tasks: service.service_status,
            is_stopped: service.stopped,
        };
        let explanation = explanation(client, application).await?;
        let services = services(client, application).await?;
        let repositories = crate::commands::git::visible(client, application).await?;
        Ok(Self {
            explanation,
            nodes: client.get("/nodes").await?,
            volumes: volumes(client, application.map(|_| &services[..])).await?,
            services: services.into_iter().map(summarize).collect(),
            repositories,
        })
    }
}

async fn explanation(client: &Client, application: Option<&str>) -> anyhow::Result<Explanation> {
    let query = application.map_or_else(|| "survival=1".to_owned(), |name| format!("subject={}", escape(name)));
    client.get(&format!("/skep/v1/problems?{query}")).await
}

async fn services(client: &Client, application: Option<&str>) -> anyhow::Result<Vec<Service>> {
    let mut services: Vec<Service> = client.get("/services?status=true").await?;
    if let Some(name) = application {
        // `explanation` has also accepted the name of a service or a node.
        let application: Option<Application> = client.find(&application_path(name)).await?;
        anyhow::ensure!(application.is_some(), "{name} is not an application: use 'skep why {name}'");
        services.retain(|service| service.spec.labels.get(NAMESPACE_LABEL).is_some_and(|owner| owner == name));
    }
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    Ok(services)
}

/// Returns the volumes of these services, or all volumes.
async fn volumes(client: &Client, users: Option<&[Service]>) -> anyhow::Result<Vec<ManagedVolume>> {
    let ManagedVolumeList { mut volumes, .. } = client.list_if_allowed(VOLUMES_PATH).await?;
    if let Some(users) = users {
        volumes.retain(|volume| users.iter().any(|service| volume.services.contains(&service.spec.name)));
    }
    Ok(volumes)
}

pub(crate) async fn run(client: &Client, StatusArgs { format, application, check }: &StatusArgs) -> anyhow::Result<()> {
    let application = application.given()?;
    let application = application.as_deref();
    let problems = if format.is_for_people() {
        let info: Info = client.get("/info").await?;
        if info.swarm.local_node_state != "active" || !info.swarm.control_available {
            print_host(&info)?;
            anyhow::ensure!(!check, "cannot check the cluster from this host");
            return Ok(());
        }
        print_cluster(client, &info, application).await?
    } else {
        let status = Status::fetch(client, application).await?;
        format.print(&status)?;
        status.explanation.problems.len()
    };
    anyhow::ensure!(!check || problems == 0, "found {problems} problem{}", if problems == 1 { "" } else { "s" });
    Ok(())
}

/// Prints the state of a host that is not a working manager.
fn print_host(info: &Info) -> anyhow::Result<()> {
    match info.swarm.local_node_state.as_str() {
        "active" => {
            print_prose("This host is a worker of a cluster. Run 'skep status' on a manager:")?;
            info.swarm
                .remote_managers
                .iter()
                .flatten()
                .try_for_each(|manager| print_line(&format!("  {}", manager.addr)))
        }
        "locked" => print_prose("This manager is locked. Enter its key with 'skep swarm unlock'."),
        "error" => print_line(&format!("This host is in a cluster, but has a problem: {}", info.swarm.error)),
        _ => print_prose(&format!(
            "This host is not in a cluster. Running containers: {}. 'skep init' creates a cluster.",
            info.containers_running
        )),
    }
}

/// Returns the number of problems.
async fn print_cluster(client: &Client, info: &Info, application: Option<&str>) -> anyhow::Result<usize> {
    let Explanation { mut problems, notes, totals, survival, .. } = match explanation(client, application).await {
        Ok(explanation) => explanation,
        Err(error) if is_forbidden(&error) || is_not_found(&error) => return Err(error),
        Err(error) => {
            print_without_quorum(info, &error)?;
            anyhow::bail!("this manager has no leader");
        }
    };
    match totals.filter(|it| it.nodes > NODES_MAX || it.services > SERVICES_MAX || it.desired_tasks > TASKS_MAX) {
        Some(totals) => print_totals(totals)?,
        None => print_tables(client, &info.swarm.node_id, application).await?,
    }
    crate::commands::git::print_summary(client, application).await?;
    if let Some(survival) = survival {
        print_line("")?;
        print_prose(&escape_controls(&survival))?;
    }
    let rest = problems.split_off(problems.len().min(PROBLEMS_MAX)).len();
    crate::output::problems::print_list(&problems)?;
    if rest > 0 {
        print_line(&format!("- and {rest} more: 'skep why' shows all"))?;
    }
    crate::commands::why::print_notes(&notes)?;
    Ok(problems.len() + rest)
}

fn print_totals(totals: ClusterTotals) -> anyhow::Result<()> {
    let ClusterTotals { nodes, ready_nodes, managers, services, running_tasks, desired_tasks } = totals;
    print_line(&format!("Nodes:     {ready_nodes} of {nodes} ready, managers: {managers}"))?;
    print_line(&format!("Services:  {services}"))?;
    print_line(&format!("Tasks:     {running_tasks} of {desired_tasks} running"))?;
    print_line("\n'skep node ls' and 'skep service ls' list them.")
}

async fn print_tables(client: &Client, local_id: &str, application: Option<&str>) -> anyhow::Result<()> {
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.sort_by(|a, b| a.description.hostname.cmp(&b.description.hostname));
    let services = services(client, application).await?;
    let mut tasks: Vec<Task> = client.get("/tasks").await?;
    tasks.retain(|task| application.is_none() || services.iter().any(|service| service.id == task.service_id));

    print_nodes(&nodes, &services, &tasks, local_id)?;
    if !services.is_empty() {
        print_line("")?;
        print_services(&services, &nodes, &tasks)?;
    }
    print_standby_copies(&volumes(client, application.map(|_| &services[..])).await?)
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
    print_prose("\nServices keep running. Only those with x-exclusive stop, until the managers have a leader again.")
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
            _ if node.is_rebooting => " (rebooting)".to_owned(),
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

fn print_services(services: &[Service], nodes: &[Node], tasks: &[Task]) -> anyhow::Result<()> {
    let mut table = vec![["SERVICE", "RUNNING", "DOMAINS AND PORTS"].map(str::to_owned).to_vec()];
    for service in services {
        let status = service.service_status.unwrap_or_default();
        let ports = service.endpoint.ports.iter().filter(|port| port.published_port > 0);
        let ports = service_ranges(ports).into_iter().map(|PortRange { kind: port, published, target }| {
            let host = port.host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
            format!("{host}{published}→{target}/{}", port.protocol.as_str())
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
            let serving = describe_serving(service, nodes, tasks).map(|text| format!(" ({text})")).unwrap_or_default();
            format!("{}/{}{serving}", status.running_tasks, status.desired_tasks)
        };
        let addresses: Vec<String> = service.spec.routes.iter().map(Route::url).chain(ports).collect();
        table.push(vec![service.spec.name.clone(), running, addresses.join(", ")]);
    }
    print_aligned(&table)
}

/// Says which tasks of a service serve, if some fail their readiness check.
fn describe_serving(service: &Service, nodes: &[Node], tasks: &[Task]) -> Option<String> {
    let own = tasks.iter().filter(|task| task.service_id == service.id && task.desired_state == TaskState::Running);
    let running = own
        .filter(|task| task.status.state == TaskState::Running)
        .filter_map(|task| Some((task, nodes.iter().find(|node| node.id == task.node_id && node.is_ready())?)));
    running.clone().find(|(task, _)| task.status.ready == Some(false))?;
    let ready: Vec<_> = running.filter(|(task, _)| task.status.ready == Some(true)).collect();
    Some(match ready[..] {
        // The task of a node that is down may still serve.
        [] => "none is known to be ready".to_owned(),
        [(task, node)] if task.slot == 0 => format!("{} serves", node.description.hostname),
        [(task, node)] => format!("replica {} on {} serves", task.slot, node.description.hostname),
        _ => format!("{} are ready", ready.len()),
    })
}

/// Prints the age of each standby copy. Prints nothing if no volume has or needs one.
fn print_standby_copies(volumes: &[ManagedVolume]) -> anyhow::Result<()> {
    let mut table = vec![["VOLUME", "NODE", "STANDBY ON", "AGE"].map(str::to_owned).to_vec()];
    for volume in volumes {
        let time = volume.copies_in(CopyState::Standby).find_map(|copy| copy.data_time);
        if time.is_some() || volume.policies.values().any(|policy| policy.standby.is_some()) {
            let [current, standby] =
                [CopyState::Current, CopyState::Standby].map(|it| node_names(volume.copies_in(it)));
            table.push(vec![
                escape_controls(&volume.name),
                current,
                standby,
                time.map_or_else(|| "no copy yet".into(), time_since),
            ]);
        }
    }
    if table.len() == 1 {
        return Ok(());
    }
    print_line("")?;
    print_aligned(&table)
}
