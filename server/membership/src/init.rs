//! Creates a new swarm (`swarm init`).

use std::collections::BTreeSet;
use std::time::SystemTime;

use skep_model::build_settings::BuildSettings;
use skep_model::cluster::{JoinTokens, RootCa};
use skep_model::node::NodeStatus;
use skep_model::{
    Availability, Cluster, ClusterId, ClusterSpec, Meta, Node, NodeId, NodeRole, NodeSpec, Object, SecretBytes,
};
use skep_pki::{JoinToken, NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject, UnlockKey};

use super::active::ActiveNode;
use super::address::{advertise_addr, listen_addr, match_address_family};
use super::credentials::tls_info;
use super::state::NodeStateFile;
use super::{Swarm, SwarmError, check_data_path_port, data_path, failed, ports};

/// The parameters of `swarm init`.
#[derive(Clone, Debug, Default)]
pub struct InitRequest {
    pub listen: String,
    pub advertise: String,
    pub availability: Availability,
    pub spec: ClusterSpec,
    pub pools: Vec<String>,
    pub subnet_size: u8,
    pub data_path_addr: String,
    pub data_path_port: u16,
}

/// A cluster that is ready to be created.
pub(super) struct NewCluster {
    identity: NodeIdentity,
    state: NodeStateFile,
    pub(super) cluster: Cluster,
    pub(super) first: Node,
    /// The objects from a backup. `None` for an empty cluster.
    pub(super) restored: Option<Vec<Object>>,
}

impl Swarm {
    /// Creates a new swarm with this node as its first manager. Returns the node's id.
    pub async fn init(&self, request: InitRequest) -> Result<String, SwarmError> {
        let _guard = self.membership_lock.lock().await;
        self.require_not_member().await?;
        let cluster = self.prepare_cluster(request)?;
        let node = cluster.first.id;
        self.create_cluster(cluster).await?;
        Ok(node.to_string())
    }

    /// Checks a request and generates the keys. Changes nothing.
    pub(super) fn prepare_cluster(&self, request: InitRequest) -> Result<NewCluster, SwarmError> {
        let mut spec = request.spec.clone();
        spec.validate().map_err(|error| SwarmError::Invalid(error.to_string()))?;
        if spec.name.is_empty() {
            "default".clone_into(&mut spec.name);
        }
        let listen = ports::listen_on(listen_addr(&request.listen)?, &request.advertise);
        let advertise = advertise_addr(&request.advertise, listen)?;
        let listen = match_address_family(listen, &advertise);
        let to_error = failed("creating the cluster");
        let now = SystemTime::now();
        let (root, root_key) = RootAuthority::generate(now).map_err(|error| to_error(&error))?;
        let node = NodeId::random();
        let cluster = ClusterId::random();
        let pending = PendingIdentity::generate().map_err(|error| to_error(&error))?;
        let subject = Subject { node, role: NodeRole::Manager, cluster };
        let csr = pending.request_pem().map_err(|error| to_error(&error))?;
        let validity = spec.ca.node_cert_expiry.duration();
        let certificate =
            root.sign(&csr, subject, Serial::default(), validity, now).map_err(|error| to_error(&error))?;
        let identity = pending.certified(&certificate, root.certificate_pem()).map_err(|error| to_error(&error))?;
        let token = || SecretBytes::new(JoinToken::generate(root.digest()).expose().into_bytes());
        let cluster = Cluster {
            id: cluster,
            meta: Meta::default(),
            root_ca: RootCa {
                certificate_pem: root.certificate_pem().to_owned(),
                key_pem: root_key,
                cross_signed_pem: String::new(),
            },
            join_tokens: JoinTokens { worker: token(), manager: token() },
            unlock_key: match spec.encryption_config.auto_lock_managers {
                true => UnlockKey::generate().expose(),
                false => SecretBytes::default(),
            },
            removed_nodes: BTreeSet::new(),
            data_path_port: check_data_path_port(request.data_path_port)?,
            default_addr_pool: if request.pools.is_empty() { vec!["10.0.0.0/8".into()] } else { request.pools },
            subnet_size: if request.subnet_size == 0 { 24 } else { request.subnet_size },
            incarnation: 0,
            next_root: None,
            lost_volumes: Vec::new(),
            temporary_tokens: Vec::new(),
            lost_logs: Vec::new(),
            builds: BuildSettings::default(),
            sealing_key: SecretBytes::new(rand::random::<[u8; 32]>().to_vec()),
            previous_sealing_key: None,
            failing_loops: [].into(),
            state_differences: [].into(),
            image_check: Default::default(),
            ended_sessions: Default::default(),
            registry_logins: Vec::new(),
            version: crate::supported_version(),
            spec,
        };
        let (data_path_addr, data_path_port) =
            data_path(&request.data_path_addr, ports::data_path_port(listen, cluster.data_path_port))?;
        let state =
            NodeStateFile::new(node, listen, &advertise, vec![advertise.clone()], data_path_addr, data_path_port);
        let first = Node {
            id: node,
            meta: Meta::default(),
            spec: NodeSpec { role: NodeRole::Manager, availability: request.availability, ..NodeSpec::default() },
            description: self.description(tls_info(&identity).map_err(|error| to_error(&error))?),
            status: NodeStatus::default(),
            raft: None,
            bulk_port: state.bulk_port(),
            removal: None,
            evacuation: None,
            takes_standby_copies: false,
            public_addresses: BTreeSet::new(),
            maintenance: None,
            taints: Default::default(),
            trust: Default::default(),
        };
        Ok(NewCluster { identity, state, cluster, first, restored: None })
    }

    pub(super) async fn create_cluster(&self, cluster: NewCluster) -> Result<(), SwarmError> {
        self.create_first_node(cluster).await.map_err(|error| {
            self.delete_state();
            failed("creating the cluster")(&format!("{error:#}"))
        })
    }

    async fn create_first_node(&self, new: NewCluster) -> anyhow::Result<()> {
        let NewCluster { identity, mut state, cluster, first, restored } = new;
        let advertise = &state.advertise.clone();
        state.is_restoring = restored.is_some();
        state.save_with_identity(&self.config.dir, &identity)?;
        let node = ActiveNode::start(self, identity, state, None)?;
        let unlock_key = cluster.unlock_key.clone();
        let bootstrapped = async {
            let manager = node.manager.start_first(None).await?;
            match restored {
                None => manager.bootstrap(advertise, cluster, first).await?,
                Some(objects) => {
                    manager.bootstrap_with(advertise, cluster, first, objects).await?;
                    node.state.finish_restore()?;
                }
            }
            node.credentials.lock_keys(&unlock_key).await?;
            anyhow::Ok(manager)
        };
        let manager = match bootstrapped.await {
            Ok(manager) => manager,
            Err(error) => {
                node.stop().await;
                return Err(error);
            }
        };
        node.start_agent(self);
        node.manager.await_ready(&manager).await;
        *self.active.write().await = Some(node);
        Ok(())
    }
}
