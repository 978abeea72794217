//! `skep swarm ca`

use anyhow::Context as _;
use skep_api_types::node::Node;
use skep_api_types::swarm::Swarm;
use skep_model::operation::OperationKind;

use crate::client::Client;
use crate::commands::values::nanos;
use crate::operations;
use crate::output::print_line;
use crate::watcher::{Amount, Watcher};

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct CaArgs {
    /// Rotate the cluster CA and renew all node certificates
    #[arg(long)]
    rotate: bool,
    /// Path to the PEM-formatted root CA certificate of the new CA [default:
    /// generated]
    #[arg(long, value_name = "FILE", requires_all = ["rotate", "ca_key"])]
    ca_cert: Option<String>,
    /// Path to the PEM-formatted root CA key of the new CA
    #[arg(long, value_name = "FILE", requires_all = ["rotate", "ca_cert"])]
    ca_key: Option<String>,
    /// Validity period for node certificates, such as 2160h
    #[arg(long, value_name = "TIME", requires = "rotate")]
    cert_expiry: Option<String>,
    /// Print the ID of the operation instead of waiting for the rotation
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

pub(super) async fn run(client: &Client, args: CaArgs) -> anyhow::Result<()> {
    let swarm: Swarm = client.get("/swarm").await?;
    if !args.rotate {
        return show(&swarm);
    }
    let mut spec = swarm.spec;
    let ca = &mut spec.ca_config;
    ca.node_cert_expiry = nanos(args.cert_expiry.as_ref())?.or(ca.node_cert_expiry);
    let read = |path: &String| std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
    ca.signing_ca_cert = args.ca_cert.as_ref().map(read).transpose()?.unwrap_or_default();
    ca.signing_ca_key = args.ca_key.as_ref().map(read).transpose()?.unwrap_or_default();
    if args.ca_cert.is_none() {
        ca.force_rotate = Some(ca.force_rotate.unwrap_or(0) + 1);
    }
    client.update(&format!("/swarm/update?version={}", swarm.version.index), &spec).await?;
    if args.detach {
        let rotations = operations::running(client, OperationKind::CaRotation).await?;
        return rotations.iter().try_for_each(|rotation| print_line(&rotation.id));
    }
    wait(client, args.quiet).await?;
    show(&client.get("/swarm").await?)
}

fn show(swarm: &Swarm) -> anyhow::Result<()> {
    print_line(swarm.tls_info.trust_root.trim_end())
}

/// Waits until all nodes have a certificate of the new root CA and trust it.
async fn wait(client: &Client, quiet: bool) -> anyhow::Result<()> {
    Watcher::new("skep operation ls")
        .quiet(quiet)
        .run(async |display| {
            let swarm: Swarm = client.get("/swarm").await?;
            let nodes: Vec<Node> = client.get("/nodes").await?;
            let progress = CaRotationProgress::new(&swarm, &nodes);
            let total = nodes.len() as u64;
            display.show_amount(
                "nodes",
                "renewing the certificates of the nodes",
                Amount::Count { done: total - progress.pending as u64, total },
            );
            if !progress.blocked_by.is_empty() {
                display.show("blocker", &progress.blocked_by);
            }
            Ok((progress.pending == 0 && !progress.in_progress).then_some(()))
        })
        .await
}

/// The progress of a root CA rotation.
struct CaRotationProgress {
    in_progress: bool,
    /// Number of nodes that do not have a certificate of the new root CA yet or, after the
    /// rotation, do not trust it yet.
    pending: usize,
    /// Message about nodes that block the rotation because they are down; empty if there are none.
    blocked_by: String,
}

impl CaRotationProgress {
    fn new(swarm: &Swarm, nodes: &[Node]) -> Self {
        let wanted = &swarm.tls_info;
        let in_progress = swarm.root_rotation_in_progress;
        let is_pending = |node: &&Node| {
            let actual = &node.description.tls_info;
            actual.cert_issuer_public_key != wanted.cert_issuer_public_key
                || (!in_progress && actual.trust_root != wanted.trust_root)
        };
        let pending: Vec<_> = nodes.iter().filter(is_pending).collect();
        let down = pending.iter().filter(|node| !node.is_ready());
        let down: Vec<_> = down.map(|node| node.description.hostname.as_str()).collect();
        let blocked_by = match down.as_slice() {
            [] => String::new(),
            down => {
                format!(
                    "waiting for nodes that are down: {} (start them, or see 'skep why' to remove them)",
                    down.join(", ")
                )
            }
        };
        Self { in_progress, pending: pending.len(), blocked_by }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::node::TlsInfo;

    use super::*;

    #[test]
    fn progress_counts_pending_nodes_and_names_those_that_are_down() {
        let tls = |key: &str, root: &str| TlsInfo {
            trust_root: root.into(),
            cert_issuer_public_key: key.into(),
            ..TlsInfo::default()
        };
        let swarm = |root_rotation_in_progress| Swarm {
            root_rotation_in_progress,
            tls_info: tls("new", "old"),
            ..Swarm::default()
        };
        let node = |name: &str, state: &str, key: &str, root: &str| {
            let mut node = Node::default();
            node.description.hostname = name.into();
            node.description.tls_info = tls(key, root);
            node.status.state = state.into();
            node
        };
        let nodes = [
            node("n1", "ready", "new", "old"),
            node("n2", "ready", "old", "old"),
            node("n3", "down", "old", "old"),
            node("n4", "ready", "new", "older"),
        ];
        let progress = CaRotationProgress::new(&swarm(true), &nodes);
        assert_eq!((progress.pending, progress.in_progress), (2, true));
        assert_eq!(
            progress.blocked_by,
            "waiting for nodes that are down: n3 (start them, or see 'skep why' to remove them)"
        );
        assert_eq!(CaRotationProgress::new(&swarm(false), &nodes).pending, 3);
    }
}
