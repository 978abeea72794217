//! Lets the steps of a build use SSH agents and keys of the client (`--ssh`). The private keys stay
//! on the client's machine.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skep_api_types::build::{AGENT_MESSAGE_LEN_MAX, AgentConnection};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::client::Client;

// Types of messages in the SSH agent protocol.
const FAILURE: u8 = 5;
const REQUEST_IDENTITIES: u8 = 11;
const SIGN_REQUEST: u8 = 13;

/// The SSH agents of one build. They are disconnected when this value is dropped.
#[derive(Default)]
pub(super) struct ForwardedAgents {
    /// The key by which the daemon knows each connection, by the agent's ID.
    pub(super) keys: BTreeMap<String, String>,
    relays: JoinSet<io::Result<()>>,
    /// The agents that were started for key files, and the directories of their sockets.
    started: Vec<(Child, TempDir)>,
}

impl ForwardedAgents {
    /// Offers an agent to the daemon for each value of `--ssh`.
    pub(super) async fn start(client: &Client, options: &[String]) -> anyhow::Result<Self> {
        let mut agents = Self::default();
        for option in options {
            let (id, paths) = option.split_once('=').unwrap_or((option, ""));
            let socket = agents.socket(paths).await.with_context(|| format!("cannot provide SSH agent {id}"))?;
            let key = format!("{}-{}-{id}", std::process::id(), jiff::Timestamp::now().as_nanosecond());
            let daemon = client.upgrade("/skep/v1/build/agents", &AgentConnection { key: key.clone() }).await?;
            agents.relays.spawn(relay(daemon, socket));
            agents.keys.insert(id.to_owned(), key);
        }
        Ok(agents)
    }

    /// Returns the socket of the agent for `paths`: a socket, key files, or nothing for the user's
    /// agent.
    async fn socket(&mut self, paths: &str) -> anyhow::Result<PathBuf> {
        if paths.is_empty() {
            let socket = std::env::var_os("SSH_AUTH_SOCK").filter(|socket| !socket.is_empty());
            return Ok(socket.context("SSH_AUTH_SOCK is not set: start ssh-agent, or name a key file")?.into());
        }
        if std::fs::metadata(paths).is_ok_and(|metadata| metadata.file_type().is_socket()) {
            return Ok(paths.into());
        }
        let dir = tempfile::tempdir()?;
        let socket = dir.path().join("agent");
        let mut command = Command::new("ssh-agent");
        command.args(["-D", "-s", "-a"]).arg(&socket).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut agent = command.kill_on_drop(true).spawn().context("cannot run ssh-agent, which key files need")?;
        // The agent prints its address once it listens.
        agent.stdout.as_mut().expect("the output is piped").read_u8().await.context("ssh-agent did not start")?;
        self.started.push((agent, dir));
        let mut add = Command::new("ssh-add");
        let added = add.arg("--").args(paths.split(',')).env("SSH_AUTH_SOCK", &socket).output().await;
        let added = added.context("cannot run ssh-add")?;
        anyhow::ensure!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr).trim());
        Ok(socket)
    }
}

/// Answers the daemon's requests. A build may list keys and sign with them, but cannot change or
/// lock the agent.
async fn relay(daemon: Upgraded, socket: PathBuf) -> io::Result<()> {
    let mut daemon = TokioIo::new(daemon);
    loop {
        let request = read_message(&mut daemon).await?;
        let reply = match request.first() {
            Some(&(REQUEST_IDENTITIES | SIGN_REQUEST)) => ask(&socket, &request).await.ok(),
            Some(_) | None => None,
        };
        write_message(&mut daemon, reply.as_deref().unwrap_or(&[FAILURE])).await?;
    }
}

async fn ask(socket: &Path, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut agent = UnixStream::connect(socket).await?;
    write_message(&mut agent, request).await?;
    read_message(&mut agent).await
}

async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let len = from.read_u32().await?;
    if len > AGENT_MESSAGE_LEN_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; len as usize];
    from.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(to: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    to.write_u32(message.len().try_into().map_err(io::Error::other)?).await?;
    to.write_all(message).await?;
    to.flush().await
}
