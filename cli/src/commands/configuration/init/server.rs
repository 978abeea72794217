//! `skep init [USER@]HOST`: installs Skep on a server, and creates a context for it.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use skep_api_types::system::Info;

use crate::client::{Client, host_from_environment};
use crate::context::{ContextStore, NamedContext, check_name};
use crate::endpoint::TlsFiles;
use crate::install::{self, BinaryArgs};
use crate::output::print_line;
use crate::remote::RootShell;

/// Adds the user of `sudo`, if there is one, to the group that gets the daemon's socket. Prints the group if that is
/// new for the user. A daemon that runs may have started before the group existed.
const JOIN_GROUP: &str = r#"set -e; [ "${SUDO_USER:-root}" != root ] || exit 0
    socket=/run/skep/skep.sock; group=$(stat -c %G $socket 2>/dev/null || echo root)
    if [ "$group" = root ]; then
        group=skep; getent group skep >/dev/null || ! getent group docker >/dev/null || group=docker
        getent group $group >/dev/null || groupadd --system $group
        [ ! -S $socket ] || chgrp $group $socket
    fi
    id -nG "$SUDO_USER" | tr ' ' '\n' | grep -qx "$group" || { usermod --append --groups "$group" "$SUDO_USER"; echo "$group"; }"#;

#[derive(clap::Args)]
#[command(mut_arg("program", |arg| arg.requires("server")))]
pub(super) struct ServerArgs {
    /// Name of the context to create for the server [default: HOST]
    #[arg(long, requires = "server")]
    name: Option<String>,
    /// SSH port [default: as in your SSH configuration, or 22]
    #[arg(long, requires = "server")]
    port: Option<u16>,
    #[command(flatten)]
    binary: BinaryArgs,
    /// Server on which to install Skep over SSH [default: use the daemon that runs already]
    #[arg(value_name = "[USER@]HOST")]
    server: Option<String>,
}

/// A server whose daemon runs, and has a context.
pub(super) struct Server {
    pub(super) host: String,
    pub(super) client: Client,
    context: String,
}

impl Server {
    /// Returns a paragraph that says how to select the context.
    ///
    /// The command does not select it. Docker's client shares that setting, and would work on the server from then on.
    pub(super) fn selection(&self) -> String {
        let name = &self.context;
        let unset = if host_from_environment().is_some() { "\n  unset SKEP_HOST DOCKER_HOST" } else { "" };
        format!("\n\nIts context is {name}. To use it in this shell:{unset}\n  export SKEP_CONTEXT={name}")
    }
}

/// Installs Skep on the server, if the user has named one. A server that is in a cluster only gets a context.
pub(super) async fn set_up(args: &ServerArgs) -> anyhow::Result<Option<Server>> {
    let Some(target) = &args.server else { return Ok(None) };
    let (url, host) = locate(target, args.port);
    let client = Client::for_host(&url)?;
    let name = args.name.clone().unwrap_or_else(|| host.replace(':', "-"));
    check_name(&name).context("choose a name for the context with --name")?;
    let store = ContextStore::open()?;
    let existing = store.exists(&name).then(|| store.find(&name)).transpose()?;
    if let Some(NamedContext { host: other, .. }) = &existing {
        ensure!(*other == url, "context {name} exists already, for {other}: choose another name with --name");
    }

    let shell = RootShell::connect(target, args.port)?;
    // The cluster may run a later version than this client, so only `skep upgrade` replaces a node's binary.
    let is_member = install::reported(&shell, ".Swarm.LocalNodeState")?.is_some_and(|state| state != "inactive");
    let binary = if is_member { None } else { Some(install::prepare(&shell, host, &args.binary)?) };
    let group = shell.run(JOIN_GROUP, None).with_context(|| format!("cannot give {target} access to Skep"))?;
    if !group.is_empty() {
        print_line(&format!("Added {target} to the group {}, which may use Skep without sudo.", group.trim()))?;
    }
    if let Some(binary) = binary {
        binary.install().with_context(|| format!("cannot install Skep on {host}"))?;
        print_line(&format!("Installed Skep on {host}."))?;
    }

    let Info { swarm, .. } = client.get("/info").await.with_context(|| {
        format!("Skep runs on {host}, but 'ssh {target} skep info' fails: the user must be root or in the group skep")
    })?;
    ensure!(
        swarm.local_node_state != "active" || swarm.control_available,
        "{host} is a worker of a cluster: name one of its managers"
    );
    if existing.is_none() {
        let (description, tls_dir) = (String::new(), PathBuf::new());
        let context = NamedContext { name: name.clone(), description, host: url, skip_verify: false, tls_dir };
        store.store(&context, &TlsFiles::default())?;
    }
    Ok(Some(Server { host: host.to_owned(), client, context: name }))
}

/// Returns the `ssh://` URL of `[USER@]HOST`, and its host.
fn locate(target: &str, port: Option<u16>) -> (String, &str) {
    let (user, host) = target.split_at(target.rfind('@').map_or(0, |at| at + 1));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(_) => (format!("ssh://{user}[{host}]{port}"), host),
        Err(_) => (format!("ssh://{user}{host}{port}"), host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_reaches_the_server_as_the_command_did() {
        assert_eq!(locate("example.com", None), ("ssh://example.com".to_owned(), "example.com"));
        assert_eq!(locate("ada@2001:db8::1", Some(23)), ("ssh://ada@[2001:db8::1]:23".to_owned(), "2001:db8::1"));
    }
}
