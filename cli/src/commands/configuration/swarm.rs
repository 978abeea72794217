//! `skep swarm …`

pub(crate) mod ca;

use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::time::Duration;

use skep_api_types::maintenance::ReconnectRequest;
use skep_api_types::node::Node;
use skep_api_types::swarm::{ExternalCa, InitRequest, JoinRequest, JoinTokens, Swarm, SwarmSpec, UnlockKey};
use skep_api_types::system::Info;
use skep_api_types::team::{Credential, JoinTokenRequest};
use skep_model::units::Nanos;

use crate::client::Client;
use crate::commands::values::{fields, lifetime, nanos};
use crate::output::{FormatArg, print_line, print_note, print_prose, print_warning};
use crate::watcher::Watcher;

/// Maximum number of bytes to read from standard input for an unlock key.
const KEY_LEN_MAX: u64 = 1024;
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// How long `swarm reconnect` waits until all nodes are ready.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(clap::Subcommand)]
pub(crate) enum SwarmCommand {
    /// Initialize a cluster
    Init {
        /// Advertised address: IP[:PORT] or INTERFACE[:PORT] [default: detected]
        #[arg(long, value_name = "ADDR")]
        advertise_addr: Option<String>,
        /// Listen address [default: 0.0.0.0:2377]
        #[arg(long, value_name = "ADDR")]
        listen_addr: Option<String>,
        /// Availability of the node: active, pause or drain
        #[arg(long, default_value = "active")]
        availability: String,
        /// Default address pool in CIDR format for overlay networks (repeatable)
        #[arg(long, value_name = "CIDR")]
        default_addr_pool: Vec<String>,
        /// Subnet mask length of the subnets taken from the default address pool
        #[arg(long, default_value_t = 24)]
        default_addr_pool_mask_length: u8,
        #[command(flatten)]
        data_path: DataPathAddrArg,
        /// Port number to use for data path traffic (UDP) [default: 4789]
        #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
        data_path_port: u16,
        /// Force create a new cluster from current state, to recover from a lost quorum
        #[arg(long)]
        force_new_cluster: bool,
        #[command(flatten)]
        settings: SwarmSettingsArgs,
    },
    /// Join a cluster as a worker or manager, depending on the token
    Join {
        /// Token for entry into the cluster
        #[arg(long)]
        token: String,
        /// Advertised address: IP[:PORT] or INTERFACE[:PORT] [default: detected]
        #[arg(long, value_name = "ADDR")]
        advertise_addr: Option<String>,
        /// Listen address [default: 0.0.0.0:2377]
        #[arg(long, value_name = "ADDR")]
        listen_addr: Option<String>,
        /// Availability of the node: active, pause or drain
        #[arg(long, default_value = "active")]
        availability: String,
        #[command(flatten)]
        data_path: DataPathAddrArg,
        /// Address of a manager in the cluster
        #[arg(value_name = "HOST:PORT")]
        manager: String,
    },
    /// Leave the cluster, and delete the logs of its services on this node
    Leave {
        /// Force this node to leave the cluster, even if it is a manager
        #[arg(short, long)]
        force: bool,
    },
    /// Update the settings that Docker has, too. 'skep settings' has all
    Update(SwarmSettingsArgs),
    /// Repair the cluster after the addresses of its managers have changed
    Reconnect {
        /// Current addresses of the other nodes, both managers and workers
        #[arg(required = true, value_name = "HOST[:PORT]")]
        addresses: Vec<String>,
    },
    /// Manage join tokens
    JoinToken {
        /// Rotate the join token; the old token becomes invalid
        #[arg(long)]
        rotate: bool,
        /// Create another token, which ends after this time, such as 30m or 7d
        #[arg(long, value_name = "TIME", value_parser = lifetime, conflicts_with = "rotate")]
        expires: Option<Duration>,
        /// Create another token, with which only one node can join [default lifetime: 1h]
        #[arg(long, conflicts_with = "rotate")]
        single_use: bool,
        /// Only display token
        #[arg(short, long)]
        quiet: bool,
        /// Role of nodes that join with the token
        #[arg(value_parser = ["worker", "manager"])]
        role: String,
    },
    /// Display and rotate the root CA
    Ca(ca::CaArgs),
    /// Unlock a manager with the unlock key, read from standard input
    Unlock,
    /// Manage the unlock key
    UnlockKey {
        /// Rotate the unlock key
        #[arg(long)]
        rotate: bool,
        /// Only display the unlock key
        #[arg(short, long)]
        quiet: bool,
    },
    /// Display detailed information on the cluster
    Inspect(FormatArg),
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DataPathAddrArg {
    /// Address or interface to use for data path traffic [default: the advertised address]
    #[arg(long, value_name = "ADDR")]
    data_path_addr: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub(crate) struct SwarmSettingsArgs {
    /// Validity period for node certificates [default: 2160h]
    #[arg(long, value_name = "TIME")]
    cert_expiry: Option<String>,
    /// Dispatcher heartbeat period, such as 5s; 0 chooses it by the number of nodes [default: 0]
    #[arg(long, value_name = "TIME")]
    dispatcher_heartbeat: Option<String>,
    /// Task history retention limit per slot [default: 5]
    #[arg(long, value_name = "N")]
    task_history_limit: Option<i64>,
    /// Number of log entries between Raft snapshots [default: 10000]
    #[arg(long, value_name = "N")]
    snapshot_interval: Option<u64>,
    /// Number of additional Raft snapshots to retain [default: 0]
    #[arg(long, value_name = "N")]
    max_snapshots: Option<u64>,
    /// Enable manager autolocking (requiring an unlock key to start a stopped manager)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    autolock: Option<bool>,
    /// Specification of an external certificate signing endpoint (not supported) (repeatable)
    #[arg(long = "external-ca", value_name = "protocol=cfssl,url=URL")]
    external_ca: Vec<String>,
}

/// Changes a setting if the user has given a value.
pub(crate) fn set<T>(setting: &mut Option<T>, given: Option<T>) {
    if given.is_some() {
        *setting = given;
    }
}

impl SwarmSettingsArgs {
    pub(crate) fn apply(&self, spec: &mut SwarmSpec) -> anyhow::Result<()> {
        set(&mut spec.ca_config.node_cert_expiry, nanos(self.cert_expiry.as_ref())?);
        set(&mut spec.dispatcher.heartbeat_period, nanos(self.dispatcher_heartbeat.as_ref())?);
        set(&mut spec.orchestration.task_history_retention_limit, self.task_history_limit);
        set(&mut spec.raft.snapshot_interval, self.snapshot_interval);
        set(&mut spec.raft.keep_old_snapshots, self.max_snapshots);
        if let Some(locked) = self.autolock {
            spec.encryption_config.auto_lock_managers = locked;
        }
        for text in &self.external_ca {
            let fields = fields(text);
            let field = |name: &str| fields.get(name).copied().unwrap_or_default().to_owned();
            spec.ca_config.external_cas.push(ExternalCa { protocol: field("protocol"), url: field("url") });
        }
        Ok(())
    }
}

pub(crate) async fn run(client: &Client, command: SwarmCommand) -> anyhow::Result<()> {
    match command {
        SwarmCommand::Init {
            advertise_addr,
            listen_addr,
            availability,
            default_addr_pool,
            default_addr_pool_mask_length,
            data_path,
            data_path_port,
            force_new_cluster,
            settings,
        } => {
            let mut request = InitRequest {
                advertise_addr: advertise_addr.unwrap_or_default(),
                listen_addr: listen_addr.unwrap_or_default(),
                availability,
                default_addr_pool,
                subnet_size: default_addr_pool_mask_length,
                data_path_addr: data_path.data_path_addr.unwrap_or_default(),
                data_path_port,
                force_new_cluster,
                ..InitRequest::default()
            };
            settings.apply(&mut request.spec)?;
            init(client, &request).await?;
            if settings.autolock == Some(true) { show_unlock_key(client, false).await } else { Ok(()) }
        }
        SwarmCommand::Join { token, advertise_addr, listen_addr, availability, data_path, manager } => {
            let request = JoinRequest {
                join_token: token,
                remote_addrs: vec![manager],
                availability,
                advertise_addr: advertise_addr.unwrap_or_default(),
                listen_addr: listen_addr.unwrap_or_default(),
                data_path_addr: data_path.data_path_addr.unwrap_or_default(),
            };
            client.update("/swarm/join", &request).await?;
            let info: Info = client.get("/info").await?;
            let role = if info.swarm.control_available { "manager" } else { "worker" };
            print_line(&format!("This node joined a swarm as a {role}."))?;
            crate::commands::init::explain_ports(&info)
        }
        SwarmCommand::Leave { force } => {
            client.post(&format!("/swarm/leave?force={force}")).await?;
            print_line("Node left the swarm.")
        }
        SwarmCommand::Update(settings) => {
            let Swarm { mut spec, version, .. } = client.get("/swarm").await?;
            let was_locked = spec.encryption_config.auto_lock_managers;
            settings.apply(&mut spec)?;
            client.update(&format!("/swarm/update?version={}", version.index), &spec).await?;
            print_line("Swarm updated.")?;
            let is_locked = spec.encryption_config.auto_lock_managers;
            if is_locked && !was_locked { show_unlock_key(client, false).await } else { Ok(()) }
        }
        SwarmCommand::JoinToken { rotate, quiet, role, expires: None, single_use: false } => {
            join_token(client, rotate, quiet, &role).await
        }
        SwarmCommand::JoinToken { quiet, role, expires, single_use, .. } => {
            print_token(client, &role, &temporary_token(client, &role, expires, single_use).await?, quiet).await
        }
        SwarmCommand::Reconnect { addresses } => reconnect(client, addresses).await,
        SwarmCommand::Unlock => unlock(client).await,
        SwarmCommand::UnlockKey { rotate, quiet } => unlock_key(client, rotate, quiet).await,
        SwarmCommand::Ca(args) => ca::run(client, args).await,
        SwarmCommand::Inspect(format) => format.print(&client.get_unparsed("/swarm").await?),
    }
}

async fn reconnect(client: &Client, addresses: Vec<String>) -> anyhow::Result<()> {
    let count = addresses.len();
    let errors: Vec<String> = client.post_json("/skep/v1/reconnect", &ReconnectRequest { addresses }).await?;
    errors.iter().for_each(print_warning);
    anyhow::ensure!(errors.len() < count, "no node has answered");
    let is_back =
        |node: &Node| node.is_ready() && node.manager_status.as_ref().is_none_or(|it| it.reachability == "reachable");
    let start = std::time::Instant::now();
    let watcher = Watcher::with_detach_message(
        "If the cluster has no leader yet, name the addresses of all managers.".to_owned(),
    );
    let missing = watcher
        .outage_max(RECONNECT_TIMEOUT)
        .run(async |_| {
            let nodes: Vec<Node> = client.get("/nodes").await?;
            let missing =
                Vec::from_iter(nodes.into_iter().filter(|node| !is_back(node)).map(|node| node.description.hostname));
            // A new leader takes a moment to notice that a node has not come back.
            let limit = if missing.is_empty() { Duration::from_secs(1) } else { RECONNECT_TIMEOUT };
            Ok((start.elapsed() > limit).then_some(missing))
        })
        .await?;
    anyhow::ensure!(
        missing.is_empty(),
        "the cluster has a leader, but these nodes are not back: {}",
        missing.join(", ")
    );
    print_prose("The cluster has a leader, and its nodes are ready.")
}

/// Creates or recovers a cluster. Warns if a recovery lost changes, or found no data and created an
/// empty cluster. The Engine API reports both as a success.
async fn init(client: &Client, request: &InitRequest) -> anyhow::Result<()> {
    let before_recovery: Option<Info> = if request.force_new_cluster { Some(client.get("/info").await?) } else { None };
    let node: String = client.post_json("/swarm/init", request).await?;
    print_prose(&format!("Swarm initialized: current node ({node}) is now a manager.\n"))?;
    show_token(client, "worker", false).await?;
    let after: Info = client.get("/info").await?;
    let Some(before) = before_recovery else { return crate::commands::init::explain_ports(&after) };
    let new_warnings = after.warnings.iter().filter(|warning| !before.warnings.contains(warning));
    new_warnings.for_each(print_note);
    // An inactive node can still have data, if a backup was restored while the daemon was running.
    // A recovered cluster keeps its time of creation.
    if before.swarm.local_node_state == "inactive" {
        let Swarm { created_at, .. } = client.get("/swarm").await?;
        if created_at >= before.system_time {
            print_warning(format!(
                "nothing was recovered: the new cluster is empty, because {}/swarm contained no manager's \
                 data. To restore a backup, run 'skep swarm leave --force', unpack the backup so that \
                 state.json is directly in that directory, and repeat this command.",
                before.docker_root_dir
            ));
        }
    }
    Ok(())
}

async fn join_token(client: &Client, rotate: bool, quiet: bool, role: &str) -> anyhow::Result<()> {
    if rotate {
        let Swarm { spec, version, .. } = client.get("/swarm").await?;
        let which = if role == "worker" { "rotateWorkerToken" } else { "rotateManagerToken" };
        client.update(&format!("/swarm/update?version={}&{which}=true", version.index), &spec).await?;
        if !quiet {
            print_line(&format!("Successfully rotated {role} join token.\n"))?;
        }
    }
    show_token(client, role, quiet).await
}

/// Reads the unlock key from a terminal, without echo, or from a pipe.
async fn unlock(client: &Client) -> anyhow::Result<()> {
    let info: Info = client.get("/info").await?;
    match info.swarm.local_node_state.as_str() {
        "locked" => {}
        "inactive" => anyhow::bail!("this node is not part of a swarm"),
        _ => anyhow::bail!("swarm is not locked"),
    }
    let key = if std::io::stdin().is_terminal() {
        let terminal = console::Term::stderr();
        terminal.write_str("Enter unlock key: ")?;
        terminal.read_secure_line()?
    } else {
        let mut key = String::new();
        std::io::stdin().lock().take(KEY_LEN_MAX).read_line(&mut key)?;
        key
    };
    client.update("/swarm/unlock", &UnlockKey { unlock_key: key.trim().to_owned() }).await
}

async fn unlock_key(client: &Client, rotate: bool, quiet: bool) -> anyhow::Result<()> {
    if rotate {
        let Swarm { spec, version, .. } = client.get("/swarm").await?;
        anyhow::ensure!(
            spec.encryption_config.auto_lock_managers,
            "cannot rotate the unlock key: autolock is not enabled (see 'skep settings --autolock')"
        );
        client.update(&format!("/swarm/update?version={}&rotateManagerUnlockKey=true", version.index), &spec).await?;
        if !quiet {
            print_line("Successfully rotated manager unlock key.\n")?;
        }
    }
    show_unlock_key(client, quiet).await
}

pub(crate) async fn show_unlock_key(client: &Client, quiet: bool) -> anyhow::Result<()> {
    let UnlockKey { unlock_key: key } = client.get("/swarm/unlockkey").await?;
    anyhow::ensure!(!key.is_empty(), "no unlock key is set: autolock is not enabled");
    if quiet {
        return print_line(&key);
    }
    print_prose(&format!(
        "To unlock a manager after it restarts, run 'skep swarm unlock' and provide the following key:\n\n    \
         {key}\n\nStore this key in a password manager: without it, you cannot restart the managers.\n"
    ))
}

async fn show_token(client: &Client, role: &str, quiet: bool) -> anyhow::Result<()> {
    let Swarm { join_tokens, .. } = client.get("/swarm").await?;
    let JoinTokens { worker, manager } = join_tokens.unwrap_or_default();
    print_token(client, role, if role == "worker" { &worker } else { &manager }, quiet).await
}

/// Creates a join token that expires, by default after an hour.
pub(crate) async fn temporary_token(
    client: &Client,
    role: &str,
    lifetime: Option<Duration>,
    single_use: bool,
) -> anyhow::Result<String> {
    let lifetime = Nanos(lifetime.unwrap_or(TOKEN_LIFETIME).as_nanos().try_into().unwrap_or(i64::MAX));
    let request = JoinTokenRequest { manager: role == "manager", lifetime, single_use };
    Ok(client.post_json::<Credential>("/skep/v1/join-tokens", &request).await?.token)
}

async fn print_token(client: &Client, role: &str, token: &str, quiet: bool) -> anyhow::Result<()> {
    if quiet {
        return print_line(token);
    }
    let info: Info = client.get("/info").await?;
    let node: Node = client.get(&format!("/nodes/{}", info.swarm.node_id)).await?;
    let addr = node.manager_status.unwrap_or_default().addr;
    print_prose(&format!(
        "To add a {role} to this swarm, run the following command:\n\n    skep swarm join --token {token} {addr}\n"
    ))
}
