//! Asks the nodes about their Docker.

use std::collections::BTreeMap;

use anyhow::Context as _;
use hyper::Method;
use skep_adoption::{Fleet, Host, SecretSource};
use skep_api_types::docker::{ImageImport, Inventory};
use skep_api_types::node::Node;
use skep_api_types::system::Info;
use skep_model::{NodeId, SecretBytes};

use crate::client::{Client, escape, is_not_found};
use crate::operations::print_escaped;
use crate::output::print_warning;
use crate::progress::for_each_message;

/// What Docker has on all nodes.
pub(super) struct Survey {
    pub(super) fleet: Fleet,
    /// The node on which this client runs, if any.
    pub(super) local: Option<NodeId>,
    /// A sentence for each node about which nothing is known.
    pub(super) unknown: Vec<String>,
}

/// Returns the prefix for requests to a node.
pub(super) fn on_node(node: NodeId) -> String {
    format!("/skep/v1/nodes/{node}/proxy")
}

impl Survey {
    pub(super) async fn take(client: &Client) -> anyhow::Result<Self> {
        let info: Info = client.get("/info").await?;
        let mut survey = Self { fleet: Fleet::default(), local: None, unknown: Vec::new() };
        if info.swarm.local_node_state == "inactive" {
            survey.add(NodeId::from_u128(0), info.name, true, client.get("/skep/v1/docker").await);
        } else {
            let nodes: Vec<Node> = client.get("/nodes").await?;
            survey.fleet.nodes = nodes
                .iter()
                .filter_map(|node| Some((node.id.parse().ok()?, node.description.hostname.clone())))
                .collect();
            survey.local = info.swarm.node_id.parse().ok().filter(|_| client.socket().is_some());
            let ask = async |node: &Node| match node.status.state.as_str() {
                "down" => Err(anyhow::anyhow!("it is down")),
                _ if node.id == info.swarm.node_id => client.get("/skep/v1/docker").await,
                _ => client.get(&format!("{}/skep/v1/docker", on_node(node.id.parse()?))).await,
            };
            let answers = futures::future::join_all(nodes.iter().map(ask)).await;
            for (node, answer) in nodes.iter().zip(answers) {
                survey.add(node.id.parse()?, node.description.hostname.clone(), node.is_manager(), answer);
            }
        }
        survey.fleet.hosts.sort_by(|a, b| a.name.cmp(&b.name));
        for host in survey.fleet.hosts_without_manager() {
            survey
                .unknown
                .push(format!("node {host} has tasks of a swarm, but no node is its manager: see 'skep node add'"));
        }
        Ok(survey)
    }

    fn add(&mut self, node: NodeId, name: String, is_manager: bool, answer: anyhow::Result<Inventory>) {
        match answer {
            Ok(docker) => self.fleet.hosts.push(Host { node, name, is_manager, docker }),
            Err(error) if is_not_found(&error) => {}
            Err(error) => self.unknown.push(format!("cannot ask Docker on node {name}: {error:#}")),
        }
    }

    /// Returns further lines for an error, which name the nodes that may have what is missing.
    pub(super) fn gaps(&self) -> String {
        self.unknown.iter().map(|text| format!("\n{text}")).collect()
    }
}

pub(super) async fn secret(
    client: &Client,
    node: NodeId,
    container: &str,
    source: &SecretSource<'_>,
) -> anyhow::Result<SecretBytes> {
    let path = format!("{}/skep/v1/docker/containers/{container}/secrets/{}", on_node(node), source.id);
    client.get(&path).await.with_context(|| format!("cannot read Docker's secret {}", source.name))
}

/// Returns the file at a path in a container, or those in a directory, by their names. A missing path has none.
pub(super) async fn files(
    client: &Client,
    node: NodeId,
    container: &str,
    path: &str,
) -> anyhow::Result<BTreeMap<String, SecretBytes>> {
    let route = format!("{}/skep/v1/docker/containers/{container}/files?path={}", on_node(node), escape(path));
    Ok(client.find(&route).await.with_context(|| format!("cannot read {path}"))?.unwrap_or_default())
}

/// Loads an image of Docker into the cluster, and returns its name with the digest.
pub(super) async fn import_image(
    client: &Client,
    node: NodeId,
    id: &str,
    tag: &str,
    has_other_nodes: bool,
) -> anyhow::Result<String> {
    print_escaped(&format!("Copying image {tag}"))?;
    let import = ImageImport { node: node.to_string(), image: id.to_owned(), name: tag.to_owned() };
    let name: String = client
        .post_json("/skep/v1/docker/images", &import)
        .await
        .with_context(|| format!("cannot copy image {tag}"))?;
    // Otherwise, the nodes would fetch it while the application is away.
    if has_other_nodes {
        let response = client.send(Method::POST, &format!("/images/{name}/distribute")).await?;
        if let Err(error) = for_each_message(response, |_| Ok(())).await {
            print_warning(format!("{error:#}"));
        }
    }
    Ok(name)
}
