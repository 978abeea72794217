//! `skep system …`, `ps`, `events` and `login`.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Read as _};

use hyper::Method;
use serde::Serialize;
use skep_api_types::container::{ContainerSummary, Port};
use skep_api_types::event::Event;
use skep_api_types::system::{AuthConfig, AuthResponse};
use skep_api_types::usage::DiskUsageLists;
use skep_api_types::volume::Volume;
use skep_model::port::{PortRange, ranges};
use tokio::io::AsyncWriteExt as _;

use crate::client::{Client, escape};
use crate::commands::logs::to_timestamp;
use crate::commands::prune::PruneSystemArgs;
use crate::commands::service::without_digest;
use crate::credentials::{DockerCliConfig, registry_key};
use crate::output::{
    Filters, FormatArg, ListArgs, age, bytes, print_aligned, print_line, print_note, short_id, socket,
};
use crate::progress::for_each_object;

/// `skep system …`
#[derive(clap::Subcommand)]
pub(crate) enum SystemCommand {
    /// Display system-wide information
    Info(FormatArg),
    /// Get real time events from the daemon
    Events(EventsArgs),
    /// Show disk usage
    Df {
        /// Show detailed information on space usage
        #[arg(short, long)]
        verbose: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove unused data
    Prune(PruneSystemArgs),
    /// Proxy the stdio stream to the daemon connection, for clients that connect over SSH
    #[command(hide = true)]
    DialStdio,
}

#[derive(clap::Args)]
pub(crate) struct EventsArgs {
    /// Show all events created since timestamp: RFC 3339, Unix time, or relative such as 10m
    #[arg(long, default_value = "", hide_default_value = true)]
    since: String,
    /// Stream events until this timestamp
    #[arg(long, default_value = "", hide_default_value = true)]
    until: String,
    /// Filter output based on conditions provided, such as type=container (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Format output: json, or a Go template such as '{{.Type}} {{.Action}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct LoginArgs {
    /// Username
    #[arg(short, long)]
    username: Option<String>,
    /// Password (visible to other users of this host, prefer --password-stdin)
    #[arg(short, long)]
    password: Option<String>,
    /// Take the password from stdin
    #[arg(long, conflicts_with = "password")]
    password_stdin: bool,
    /// Registry to log in to [default: Docker Hub]
    #[arg(default_value = "", hide_default_value = true)]
    server: String,
}

#[derive(clap::Args)]
pub(crate) struct PsArgs {
    /// Show all containers [default: only running ones]
    #[arg(short, long)]
    all: bool,
    /// Show N last created containers (includes all states)
    #[arg(short = 'n', long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    last: u32,
    /// Show the latest created container (includes all states)
    #[arg(short, long)]
    latest: bool,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Display total file sizes
    #[arg(short, long)]
    size: bool,
    #[command(flatten)]
    list: ListArgs,
}

/// A table row of `skep ps`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerRow<'a> {
    #[serde(rename = "ID")]
    id: String,
    image: &'a str,
    command: String,
    created_at: i64,
    running_for: String,
    status: &'a str,
    state: &'a str,
    ports: String,
    labels: &'a BTreeMap<String, String>,
    size: String,
    names: &'a str,
    networks: String,
    mounts: String,
    local_volumes: String,
    health_status: &'a str,
}

impl<'a> ContainerRow<'a> {
    fn new(container: &'a ContainerSummary, no_trunc: bool) -> Self {
        /// Maximum numbers of characters of a container's command and of a mount that `skep ps` shows.
        const COMMAND_LEN_MAX: usize = 20;
        const MOUNT_LEN_MAX: usize = 15;
        let ContainerSummary { id, image, command, created, mounts, .. } = container;
        let shorten = |text: &str, len_max: usize| match text.chars().count() {
            len if len > len_max && !no_trunc => text.chars().take(len_max - 1).chain(['…']).collect(),
            _ => text.to_owned(),
        };
        let command = shorten(command, COMMAND_LEN_MAX);
        let sources = mounts.iter().map(|mount| if mount.name.is_empty() { &mount.source } else { &mount.name });
        let numbers = |port: &'a Port| ((&port.ip, &port.protocol), port.public_port.unwrap_or(0), port.private_port);
        let ports = ranges(container.ports.iter().map(numbers)).into_iter();
        let ports = ports.map(|PortRange { kind: (ip, protocol), published, target }| match published.first {
            0 => format!("{target}/{protocol}"),
            _ => format!("{}->{target}/{protocol}", socket(ip, &published.to_string())),
        });
        Self {
            id: if no_trunc { id.clone() } else { short_id(id) },
            image: if no_trunc { image } else { without_digest(image) },
            command: format!("{command:?}"),
            created_at: *created,
            running_for: age((*created).max(0).cast_unsigned()),
            status: &container.status,
            state: &container.state,
            ports: ports.collect::<Vec<_>>().join(", "),
            labels: &container.labels,
            size: bytes(container.size_rw.unwrap_or(0)),
            names: first_name(container),
            networks: Vec::from_iter(container.network_settings.networks.keys().cloned()).join(","),
            mounts: Vec::from_iter(sources.map(|source| shorten(source, MOUNT_LEN_MAX))).join(","),
            local_volumes: mounts.iter().filter(|mount| mount.driver == "local").count().to_string(),
            health_status: container.health.as_ref().map_or("", |health| &health.status),
        }
    }
}

/// Returns the name of a container.
fn first_name(container: &ContainerSummary) -> &str {
    container.names.first().map_or("", |name| name.trim_start_matches('/'))
}

pub(crate) async fn ps(client: &Client, args: PsArgs) -> anyhow::Result<()> {
    let last = if args.latest { 1 } else { args.last };
    let all = args.all || last > 0;
    let path = format!("/containers/json?all={all}&limit={last}&size={}&{}", args.size, args.list.query()?);
    let containers: Vec<ContainerSummary> = client.get(&path).await?;
    let rows: Vec<_> = containers.iter().map(|container| ContainerRow::new(container, args.no_trunc)).collect();
    let columns = [
        ("ID", "CONTAINER ID"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("RunningFor", "CREATED"),
        ("Status", "STATUS"),
        ("Ports", "PORTS"),
        ("Names", "NAMES"),
        ("Size", "SIZE"),
    ];
    args.list.print(&columns[..columns.len() - usize::from(!args.size)], &rows)
}

pub(crate) async fn run(client: &Client, command: SystemCommand) -> anyhow::Result<()> {
    match command {
        SystemCommand::Info(format) => crate::commands::info::info(client, format).await,
        SystemCommand::Events(args) => events(client, &args).await,
        SystemCommand::Df { verbose, format } => df(client, verbose, &format).await,
        SystemCommand::Prune(args) => crate::commands::prune::run_system(client, &args).await,
        SystemCommand::DialStdio => dial_stdio(client).await,
    }
}

/// Connects standard input and output to the daemon until the daemon closes the connection. The
/// daemon may still send data long after standard input has ended.
async fn dial_stdio(client: &Client) -> anyhow::Result<()> {
    let (mut from_daemon, mut to_daemon) = tokio::io::split(client.dial().await?);
    let input_task = tokio::spawn(async move {
        drop(tokio::io::copy(&mut tokio::io::stdin(), &mut to_daemon).await);
        drop(to_daemon.shutdown().await);
    });
    let mut out = tokio::io::stdout();
    tokio::io::copy(&mut from_daemon, &mut out).await?;
    out.flush().await?;
    input_task.abort();
    Ok(())
}

pub(crate) async fn events(client: &Client, args: &EventsArgs) -> anyhow::Result<()> {
    let path = format!(
        "/events?since={}&until={}&{}",
        escape(&to_timestamp(&args.since)),
        escape(&to_timestamp(&args.until)),
        Filters::parse(&args.filter)?.query()
    );
    let response = client.send(Method::GET, &path).await?;
    for_each_object(response, |event: Event| match args.format.as_deref() {
        None => print_line(&event_line(&event)),
        Some(format) => FormatArg { format: Some(format.to_owned()) }.print(&event),
    })
    .await
}

fn event_line(event: &Event) -> String {
    let at = jiff::Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or_default();
    let attributes: Vec<_> = event.actor.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("{at} {} {} {} ({})", event.kind, event.action, event.actor.id, attributes.join(", "))
}

/// The disk usage of one type of objects: a line of `skep system df`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DiskUsageRow {
    #[serde(rename = "Type")]
    kind: &'static str,
    total_count: usize,
    active: usize,
    size: String,
    reclaimable: String,
}

impl DiskUsageRow {
    /// Creates a row from the size of each object and whether it is in use. `total` overrides the
    /// sum of the sizes, for images that share layers.
    fn new(kind: &'static str, objects: &[(u64, bool)], total: Option<u64>) -> Self {
        let total = total.unwrap_or_else(|| objects.iter().map(|(size, _)| size).sum());
        let unused = objects.iter().filter(|(_, is_used)| !is_used);
        Self {
            kind,
            total_count: objects.len(),
            active: objects.len() - unused.clone().count(),
            size: bytes(total),
            reclaimable: bytes(unused.map(|(size, _)| size).sum::<u64>().min(total)),
        }
    }
}

async fn df(client: &Client, verbose: bool, format: &FormatArg) -> anyhow::Result<()> {
    if verbose && format.format.is_some() {
        return format.print(&client.get_unparsed("/system/df").await?);
    }
    let used: DiskUsageLists = client.get("/system/df?directories=1").await?;
    if verbose {
        return df_verbose(&used);
    }
    let images = used.images.iter().flatten().map(|image| (image.size, image.containers > 0));
    let containers = used.containers.iter().flatten();
    let containers = containers.map(|container| (container.size_rw.unwrap_or(0), container.state == "running"));
    let volumes = used.volumes.iter().flatten().map(|volume| {
        let (size, count) = size_and_users(volume);
        (size, count > 0)
    });
    let builds = used.build_cache.iter().flatten().map(|record| (record.size, record.in_use));

    // The sizes of the directories make the rows add up to what `du` says.
    let dirs = used.directories;
    let cache_size = builds.clone().map(|(size, _)| size).sum::<u64>().min(dirs.map_or(u64::MAX, |dirs| dirs.images));
    let mut rows = vec![
        DiskUsageRow::new(
            "Images",
            &images.collect::<Vec<_>>(),
            Some(dirs.map_or(used.layers_size, |dirs| dirs.images - cache_size)),
        ),
        DiskUsageRow::new("Containers", &containers.collect::<Vec<_>>(), dirs.map(|dirs| dirs.containers)),
        DiskUsageRow::new("Local Volumes", &volumes.collect::<Vec<_>>(), dirs.map(|dirs| dirs.volumes)),
        DiskUsageRow::new("Build Cache", &builds.collect::<Vec<_>>(), Some(cache_size)),
    ];
    if let Some(dirs) = dirs {
        let parts = [
            ("Copies and Trash", dirs.copies),
            ("Service Logs", dirs.logs),
            ("Cluster State", dirs.cluster),
            ("Other", dirs.other),
        ];
        rows.extend(parts.map(|(kind, size)| DiskUsageRow::new(kind, &[], Some(size))));
    }
    let columns = [
        ("Type", "TYPE"),
        ("TotalCount", "TOTAL"),
        ("Active", "ACTIVE"),
        ("Size", "SIZE"),
        ("Reclaimable", "RECLAIMABLE"),
    ];
    ListArgs::with_format(format.format.clone()).print(&columns, &rows)
}

/// Returns the size of a volume and the number of containers that use it.
fn size_and_users(volume: &Volume) -> (u64, i64) {
    let usage = volume.usage_data.clone().unwrap_or_default();
    // -1 stands for an unknown size.
    (usage.size.max(0).cast_unsigned(), usage.ref_count)
}

/// Prints the space usage of each image, container and volume.
fn df_verbose(used: &DiskUsageLists) -> anyhow::Result<()> {
    let print = |title: &str, columns: &[&str], rows: Vec<Vec<String>>| {
        print_line(&format!("{title} space usage:\n"))?;
        let header = columns.iter().map(|&column| column.to_owned()).collect();
        print_aligned(&std::iter::once(header).chain(rows).collect::<Vec<_>>())?;
        print_line("")
    };
    let images = used.images.iter().flatten().map(|image| {
        vec![
            image.repo_tags.first().map_or("<none>", String::as_str).to_owned(),
            short_id(&image.id),
            age(image.created.max(0).cast_unsigned()),
            bytes(image.size),
            bytes(image.shared_size.max(0).cast_unsigned()),
            image.containers.to_string(),
        ]
    });
    print("Images", &["IMAGE", "IMAGE ID", "CREATED", "SIZE", "SHARED SIZE", "CONTAINERS"], images.collect())?;
    let containers = used.containers.iter().flatten().map(|container| {
        let image = container.image.clone();
        let status = container.status.clone();
        let size = bytes(container.size_rw.unwrap_or(0));
        vec![short_id(&container.id), image, size, status, first_name(container).to_owned()]
    });
    print("Containers", &["CONTAINER ID", "IMAGE", "SIZE", "STATUS", "NAMES"], containers.collect())?;
    let volumes = used.volumes.iter().flatten().map(|volume| {
        let (size, users) = size_and_users(volume);
        vec![volume.name.clone(), users.to_string(), bytes(size)]
    });
    print("Local Volumes", &["VOLUME NAME", "LINKS", "SIZE"], volumes.collect())
}

/// Verifies the credentials through the daemon, and stores them in Docker's configuration.
pub(crate) async fn login(client: &Client, args: LoginArgs) -> anyhow::Result<()> {
    let registry = registry_key(&args.server);
    let terminal = console::Term::stderr();
    let ask = |what: &str| -> anyhow::Result<()> {
        anyhow::ensure!(
            std::io::stdin().is_terminal(),
            "the {what} is missing: use --username and --password-stdin, because standard input is not a terminal"
        );
        Ok(terminal.write_str(&format!("{what} for {registry}: "))?)
    };
    let username = match args.username {
        Some(username) => username,
        None => {
            ask("username")?;
            terminal.read_line()?
        }
    };
    let password = match args.password {
        Some(password) => password,
        None if args.password_stdin => {
            let mut password = String::new();
            std::io::stdin().read_to_string(&mut password)?;
            password.trim_end_matches(['\r', '\n']).to_owned()
        }
        None => {
            ask("password")?;
            terminal.read_secure_line()?
        }
    };
    let mut auth = AuthConfig { username, password, serveraddress: registry.clone(), identitytoken: String::new() };
    let response: AuthResponse = client.post_json("/auth", &auth).await?;
    auth.identitytoken = response.identity_token;
    if DockerCliConfig::load()?.store(&registry, &auth)? {
        print_note(
            "WARNING! Your credentials are stored unencrypted in config.json. Configure a credential helper to remove this warning.",
        );
    }
    print_line(if response.status.is_empty() { "Login Succeeded" } else { &response.status })
}

pub(crate) fn logout(server: &str) -> anyhow::Result<()> {
    let registry = registry_key(server);
    let known = DockerCliConfig::load()?.delete(&registry)?;
    print_line(&if known {
        format!("Removed login credentials for {registry}")
    } else {
        format!("Not logged in to {registry}")
    })
}
