//! `skep service …`

mod capabilities;
mod one_off;
mod ports;
mod removals;
pub(crate) mod routes;
pub(crate) mod schedule;
mod spec;
pub(crate) mod state;
mod update;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use serde::Serialize;
use skep_api_types::node::Node;
use skep_api_types::service::{CreateResponse, Service, UpdateResponse};
use skep_api_types::task::Task;
use skep_model::port::{PortConfig, PortRange, service_ranges};
use skep_model::task::{RestartCondition, RestartPolicy};
use skep_model::{ServiceMode, ServiceSpec};
use spec::ServiceCreateArgs;
use update::{ServiceUpdateArgs, update};

use crate::client::{Client, read_json};
use crate::commands::logs::{LogOptions, print_frames};
use crate::converge::{self, ServiceChange, WaitArgs};
use crate::names::Names;
use crate::output::{
    CollectedErrors, Filters, FormatArg, ListArgs, ago, capitalize, natural_key, print_line, print_warning, short_id,
    terminal_width,
};

#[derive(clap::Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a new service
    Create(Box<ServiceCreateArgs>),
    /// List services
    Ls(ListArgs),
    /// List the tasks of one or more services
    Ps {
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
        #[command(flatten)]
        tasks: TaskListArgs,
    },
    /// Display detailed information on one or more services
    Inspect {
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
        /// Print the information in a human friendly format
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Fetch the logs of a service or task
    Logs {
        #[command(flatten)]
        options: LogOptions,
        #[command(flatten)]
        prefix_args: LogPrefixArgs,
        /// Name or ID of the service, or ID of a task
        service: String,
    },
    /// Run a command in a one-off container with the image, variables, secrets, networks and volumes
    /// of a service
    ///
    /// A deployed service runs as it is deployed. Any other service of the Compose files, also one of a profile, is built
    /// if needed, and runs without a release.
    Run(Box<one_off::ServiceRunArgs>),
    /// Run a scheduled job now
    Trigger(schedule::TriggerArgs),
    /// List the latest runs of a scheduled job, or show the output of one
    Runs(schedule::RunsArgs),
    /// Update a service
    Update(Box<ServiceUpdateArgs>),
    /// Scale one or multiple replicated services
    Scale {
        #[command(flatten)]
        wait: WaitArgs,
        /// Services with their new number of replicas, such as web=5
        #[arg(required = true, value_name = "SERVICE=REPLICAS")]
        targets: Vec<String>,
    },
    /// Revert changes to a service's configuration
    Rollback {
        #[command(flatten)]
        wait: WaitArgs,
        /// Name or ID of the service
        service: String,
    },
    /// Remove one or more services
    Rm {
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
    },
}

/// Options for the prefix of log lines.
#[derive(Default, clap::Args)]
pub(crate) struct LogPrefixArgs {
    /// Do not prefix lines with the task and node
    #[arg(long)]
    raw: bool,
    /// Do not map IDs to names in output
    #[arg(long)]
    no_resolve: bool,
    /// Do not include task IDs in output
    #[arg(long)]
    no_task_ids: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
}

impl ServiceCommand {
    /// Lets `web` mean `shop_web` in the directory of the application `shop`.
    async fn expand_names(&mut self, client: &Client) -> anyhow::Result<()> {
        let names = Names::new(client);
        let arguments = match self {
            Self::Ps { services, .. } | Self::Inspect { services, .. } | Self::Rm { services } => &mut services[..],
            Self::Logs { service, .. } | Self::Rollback { service, .. } => std::slice::from_mut(service),
            Self::Update(args) => std::slice::from_mut(&mut args.service),
            Self::Scale { targets, .. } => &mut targets[..],
            // These commands take no existing service, or resolve it themselves.
            Self::Create(_) | Self::Ls(_) | Self::Run(_) | Self::Trigger(_) | Self::Runs(_) => &mut [],
        };
        for argument in arguments {
            // An argument of `scale` looks like `web=5`. Expand only the name.
            let replicas = argument.split_off(argument.find('=').unwrap_or(argument.len()));
            names.expand(argument).await?;
            argument.push_str(&replicas);
        }
        Ok(())
    }
}

pub(crate) async fn run(client: &Client, mut command: ServiceCommand) -> anyhow::Result<ExitCode> {
    command.expand_names(client).await?;
    let done = match command {
        ServiceCommand::Run(args) => return one_off::run(client, *args).await,
        ServiceCommand::Trigger(args) => return schedule::trigger(client, args).await,
        ServiceCommand::Runs(args) => schedule::list_runs(client, args).await,
        ServiceCommand::Create(args) => create(client, *args).await,
        ServiceCommand::Ls(args) => list(client, &args.filters()?, &args).await,
        ServiceCommand::Ps { services, tasks } => {
            for service in &services {
                client.require_exists(&format!("/services/{service}")).await?;
            }
            let mut filters = tasks.list.filters()?;
            filters.set("service", &services);
            print_tasks(client, &filters, &tasks).await
        }
        ServiceCommand::Inspect { services, pretty, format } if format.is_pretty(pretty) => {
            print_pretty(client, &services).await
        }
        ServiceCommand::Inspect { services, format, .. } => {
            let mut values = Vec::new();
            for service in services {
                values.push(client.get_unparsed(&format!("/services/{service}")).await?);
            }
            format.print_all(&values)
        }
        ServiceCommand::Logs { options, prefix_args, service } => logs(client, &options, &prefix_args, &service).await,
        ServiceCommand::Update(args) => update(client, *args).await,
        ServiceCommand::Scale { wait, targets } => scale(client, &wait, targets).await,
        ServiceCommand::Rollback { mut wait, service } => {
            roll_back(client, &service).await?;
            wait.change = ServiceChange::Rollback;
            if wait.detach { print_line(&service) } else { converge::wait(client, &service, &wait).await }
        }
        ServiceCommand::Rm { services } => {
            let mut failures = CollectedErrors::default();
            for service in services {
                if failures.record(client.delete(&format!("/services/{service}")).await).is_some() {
                    print_line(&service)?;
                }
            }
            failures.finish()
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Runs `skep service create`: builds a spec from the options, sends it, and waits until the tasks run.
async fn create(client: &Client, mut args: ServiceCreateArgs) -> anyhow::Result<()> {
    let mut spec = ServiceSpec { name: args.name, ..ServiceSpec::default() };
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    let image = &args.line.name;
    container.image = args.spec.image(client, image).await;
    container.args = args.line.command;
    args.spec.default_to_job();
    args.spec.apply(client, &mut spec).await?;
    if spec.schedule.is_some() {
        // By default, a failed run is not repeated, because its retries would delay all later runs.
        let never = RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() };
        Arc::make_mut(&mut spec.task_template).restart_policy.get_or_insert(never);
    }

    let auth = args.spec.registry_auth(image)?;
    let created: CreateResponse = read_json(client.post_with_auth("/services/create", auth, &spec).await?).await?;
    created.warnings.iter().for_each(print_warning);
    if !args.spec.wait.quiet {
        print_line(&created.id)?;
    }

    let wait = WaitArgs { change: ServiceChange::Creation, ..args.spec.wait.clone() };
    if wait.detach { Ok(()) } else { converge::wait(client, &created.id, &wait).await }
}

/// A table row of `skep service ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceRow<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    mode: &'static str,
    replicas: String,
    image: &'a str,
    ports: String,
}

impl<'a> From<&'a Service> for ServiceRow<'a> {
    fn from(service: &'a Service) -> Self {
        let spec = &service.spec;
        let status = service.service_status.unwrap_or_default();
        let completed = status.completed_tasks;
        let done = match spec.mode {
            _ if service.stopped => " (stopped)".to_owned(),
            _ if spec.schedule.is_some() => " (scheduled)".to_owned(),
            ServiceMode::Replicated { .. } | ServiceMode::Global => String::new(),
            ServiceMode::ReplicatedJob { total_completions, .. } => {
                format!(" ({completed}/{total_completions} completed)")
            }
            ServiceMode::GlobalJob => format!(" ({completed}/{} completed)", status.desired_tasks + completed),
        };
        Self {
            id: &service.id,
            name: &spec.name,
            mode: spec.mode.as_str(),
            replicas: format!("{}/{}{done}", status.running_tasks, status.desired_tasks),
            image: without_digest(&spec.task_template.container.image),
            ports: describe_ports(&service.endpoint.ports).join(", "),
        }
    }
}

pub(crate) fn without_digest(image: &str) -> &str {
    image.split('@').next().unwrap_or(image)
}

pub(crate) async fn list(client: &Client, filters: &Filters, args: &ListArgs) -> anyhow::Result<()> {
    let services: Vec<Service> = client.get_large(&format!("/services?status=true&{}", filters.query())).await?;
    let rows: Vec<ServiceRow<'_>> = services.iter().map(ServiceRow::from).collect();
    let columns = [
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Mode", "MODE"),
        ("Replicas", "REPLICAS"),
        ("Image", "IMAGE"),
        ("Ports", "PORTS"),
    ];
    args.print_sorted("Name", &columns, &rows)
}

/// Options of commands that list tasks.
#[derive(clap::Args)]
pub(crate) struct TaskListArgs {
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

/// A table row of `skep service ps`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    image: String,
    node: String,
    desired_state: String,
    current_state: String,
    error: String,
    ports: String,
}

impl TaskRow {
    fn new(task: &Task, name: String, node: String, no_trunc: bool) -> Self {
        /// Maximum number of characters of a task's error that scripts get. A terminal shows all.
        const ERROR_LEN_MAX: usize = 60;
        let status = &task.status;
        let image = &task.spec.container.image;
        let error = status.latest_error();
        let is_long = error.chars().count() > ERROR_LEN_MAX && terminal_width().is_none();
        let remark = match status.restarts {
            _ if status.unhealthy => " (unhealthy)".to_owned(),
            0 => String::new(),
            1 => " (1 restart)".to_owned(),
            count => format!(" ({count} restarts)"),
        };
        Self {
            ports: describe_ports(&status.port_status.ports).join(","),
            id: if no_trunc { task.id.clone() } else { short_id(&task.id) },
            name,
            image: if no_trunc { image.clone() } else { without_digest(image).to_owned() },
            node,
            desired_state: capitalize(task.desired_state.as_str()),
            current_state: format!("{} {}{remark}", capitalize(status.state.as_str()), ago(status.timestamp)),
            error: if no_trunc || !is_long {
                error.to_owned()
            } else {
                error.chars().take(ERROR_LEN_MAX - 1).collect::<String>() + "…"
            },
        }
    }
}

/// Prints a table of tasks, grouped by slot with the newest task first.
pub(crate) async fn print_tasks(client: &Client, filters: &Filters, args: &TaskListArgs) -> anyhow::Result<()> {
    let &TaskListArgs { no_trunc, no_resolve, ref list } = args;
    let mut tasks: Vec<Task> = client.get(&format!("/tasks?{}", filters.query())).await?;
    let services: Vec<Service> = client.get("/services").await?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let slot_name = |task: &Task| {
        let service = services.iter().find(|service| service.id == task.service_id);
        let name = service.map_or("", |service| service.spec.name.as_str());
        let name = if no_resolve { &task.service_id } else { name };
        // The slots of jobs start at 0. For other tasks, 0 means that the task has no slot.
        let is_job = service.is_some_and(|job| matches!(job.spec.mode, ServiceMode::ReplicatedJob { .. }));
        if task.slot == 0 && !is_job { format!("{name}.{}", task.node_id) } else { format!("{name}.{}", task.slot) }
    };
    let node_name = |task: &Task| {
        let node = nodes.iter().find(|node| node.id == task.node_id);
        if no_resolve {
            task.node_id.clone()
        } else {
            node.map_or_else(String::new, |node| node.description.hostname.clone())
        }
    };
    tasks.sort_by_cached_key(|task| (natural_key(&slot_name(task)), Reverse(task.created_at)));
    let mut shown = Vec::new();
    let mut last = String::new();
    for task in &tasks {
        let slot = slot_name(task);
        let name = if slot == last && list.is_table() { format!(" \\_ {slot}") } else { slot.clone() };
        last = slot;
        shown.push(TaskRow::new(task, name, node_name(task), no_trunc));
    }
    let columns = [
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Node", "NODE"),
        ("DesiredState", "DESIRED STATE"),
        ("CurrentState", "CURRENT STATE"),
        ("Error", "ERROR"),
        ("Ports", "PORTS"),
    ];
    list.print(&columns, &shown)
}

pub(crate) async fn logs(
    client: &Client,
    options: &LogOptions,
    prefix_args: &LogPrefixArgs,
    name: &str,
) -> anyhow::Result<()> {
    let kind = if client.require_exists(&format!("/services/{name}")).await.is_ok() { "services" } else { "tasks" };
    // The prefixes come from the details, which only admins may read.
    let is_limited = crate::endpoint::token().is_some() && client.require_exists("/skep/v1/users").await.is_err();
    let is_raw = prefix_args.raw || is_limited;
    let path = format!("/{kind}/{name}/logs?details={}&{}", u8::from(!is_raw), options.query());
    if is_raw {
        return print_frames(client, &path, |_| None).await;
    }
    let tasks: Vec<Task> = client.get("/tasks").await?;
    let slots: BTreeMap<String, u64> = tasks.into_iter().map(|task| (task.id, task.slot)).collect();
    let nodes: Vec<Node> = if prefix_args.no_resolve { Vec::new() } else { client.get("/nodes").await? };
    let hosts: BTreeMap<String, String> = nodes.into_iter().map(|node| (node.id, node.description.hostname)).collect();
    let short = |id: &str| if prefix_args.no_trunc { id.to_owned() } else { id.chars().take(12).collect() };
    let prefix = |text: &str| {
        // A log line starts with an optional timestamp, then attributes such as the node ID.
        let known = text.find("com.docker.swarm.node.id=")?;
        let start = text[..known].rfind(' ').map_or(0, |space| space + 1);
        let (details, rest) = text[start..].split_once(' ')?;
        let detail = |key: &str| details.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
        let (task, node) = (detail("com.docker.swarm.task.id")?, detail("com.docker.swarm.node.id")?);
        let slot = slots.get(task).map_or_else(String::new, u64::to_string);
        let id = if prefix_args.no_task_ids { String::new() } else { format!(".{}", short(task)) };
        let host = hosts.get(node).cloned().unwrap_or_else(|| short(node));
        let own = details.split(',').filter(|pair| options.details && !pair.starts_with("com.docker.swarm."));
        let own: String = own.map(|pair| format!("{pair} ")).collect();
        Some((format!("{name}.{slot}{id}@{host}    | "), format!("{own}{}{rest}", &text[..start])))
    };
    print_frames(client, &path, prefix).await
}

/// The registry credentials that nodes get after an update.
pub(crate) enum RegistryAuthUpdate {
    /// Those that the service already has, if any.
    Keep,
    /// This value of the `X-Registry-Auth` header.
    Set(String),
}

pub(crate) async fn post_update(
    client: &Client,
    found: &Service,
    spec: &ServiceSpec,
    auth: RegistryAuthUpdate,
) -> anyhow::Result<()> {
    post_update_with_query(client, found, spec, auth, "").await
}

/// Like [`post_update`], with further parameters that each start with `&`.
async fn post_update_with_query(
    client: &Client,
    found: &Service,
    spec: &ServiceSpec,
    auth: RegistryAuthUpdate,
    query: &str,
) -> anyhow::Result<()> {
    let auth = match auth {
        RegistryAuthUpdate::Keep => None,
        RegistryAuthUpdate::Set(header) => Some(header),
    };
    // By default, the daemon keeps the fields that Docker's clients leave out.
    let path = format!("/services/{}/update?version={}{query}&remove=All", found.id, found.version.index);
    let updated: UpdateResponse = read_json(client.post_with_auth(&path, auth, spec).await?).await?;
    updated.warnings.iter().for_each(print_warning);
    Ok(())
}

/// Returns texts such as `*:8000-8099->8000-8099/udp`.
fn describe_ports(ports: &[PortConfig]) -> Vec<String> {
    let describe = |PortRange { kind: port, published, target }: PortRange<&PortConfig>| {
        let host = port.host_ip.map_or_else(|| "*".to_owned(), |ip| ip.to_string());
        format!("{host}:{published}->{target}/{}", port.protocol.as_str())
    };
    service_ranges(ports).into_iter().map(describe).collect()
}

async fn roll_back(client: &Client, service: &str) -> anyhow::Result<()> {
    let found: Service = client.get(&format!("/services/{service}")).await?;
    let path = format!("/services/{}/update?version={}&rollback=previous", found.id, found.version.index);
    let updated: UpdateResponse = client.post_json(&path, &found.spec).await?;
    updated.warnings.iter().for_each(print_warning);
    Ok(())
}

async fn print_pretty(client: &Client, services: &[String]) -> anyhow::Result<()> {
    for name in services {
        let service: Service = client.get(&format!("/services/{name}?insertDefaults=true")).await?;
        let mut networks = Vec::new();
        for id in service.spec.task_template.networks.iter().map(|network| &network.target) {
            let found = client.find::<skep_api_types::network::Network>(&format!("/networks/{id}")).await?;
            networks.push(found.map_or_else(|| id.clone(), |network| network.name));
        }
        crate::output::pretty::service(&service, &networks).print()?;
    }
    Ok(())
}

async fn scale(client: &Client, wait: &WaitArgs, targets: Vec<String>) -> anyhow::Result<()> {
    let mut scaled = Vec::new();
    for target in &targets {
        let parsed = target.split_once('=').and_then(|(name, count)| Some((name, count.parse::<u64>().ok()?)));
        let (name, replicas) = parsed
            .ok_or_else(|| anyhow::anyhow!("invalid scale {target:?}: expected SERVICE=REPLICAS, such as web=5"))?;
        let found: Service = client.get(&format!("/services/{name}")).await?;
        let mut spec = found.spec.clone();
        match &mut spec.mode {
            ServiceMode::Replicated { replicas: number }
            | ServiceMode::ReplicatedJob { total_completions: number, .. } => *number = replicas,
            ServiceMode::Global | ServiceMode::GlobalJob => {
                anyhow::bail!("cannot scale service {name}: it is global and has one task per node")
            }
        }
        post_update(client, &found, &spec, RegistryAuthUpdate::Keep).await?;
        print_line(&format!("{name} scaled to {replicas}"))?;
        scaled.push(name.to_owned());
    }
    if !wait.detach {
        for name in scaled {
            converge::wait(client, &name, wait).await?;
        }
    }
    Ok(())
}
