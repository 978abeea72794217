//! The calls to one storage driver, with the types of Skep's API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use skep_model::csi_volume::{AccessMode, Scope, Sharing, TopologyRequirement, VolumeAssignment, VolumeInfo};
use skep_model::node::{NodeCsiInfo, Topology};
use skep_model::{CsiVolume, SecretBytes};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Response, Status};

use crate::interface::controller_client::ControllerClient;
use crate::interface::identity_client::IdentityClient;
use crate::interface::node_client::NodeClient;
use crate::interface::volume_capability::access_mode::Mode;
use crate::interface::volume_capability::{AccessType, BlockVolume, MountVolume};
use crate::interface::{
    controller_service_capability as controller, node_service_capability as node, plugin_capability as plugin,
};
use crate::{CsiError, interface as csi};

/// Time limit of one call. Creating a volume can take long in some storage systems.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The secrets for a call, by the keys that the driver expects.
pub type Secrets = BTreeMap<String, SecretBytes>;

/// A connection to a driver.
#[derive(Clone, Debug)]
pub struct Driver {
    name: String,
    channel: Channel,
}

/// The capabilities of a driver's controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ControllerCapabilities {
    /// Whether the driver can create and delete volumes. If not, a volume of the same name must
    /// already exist in the storage system.
    pub creates: bool,
    /// Publishes volumes to nodes, and unpublishes them.
    pub publishes: bool,
}

impl Driver {
    pub(crate) async fn connect(name: &str, path: &Path) -> Result<Self, tonic::transport::Error> {
        let path: PathBuf = path.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        // tonic requires an address, although it is not used for a Unix socket.
        let endpoint = Endpoint::from_static("http://localhost").connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_with_connector(connector).await?;
        Ok(Self { name: name.to_owned(), channel })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    async fn call<T>(
        &self,
        call: &'static str,
        response: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CsiError> {
        let name = self.name.clone();
        match tokio::time::timeout(CALL_TIMEOUT, response).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                Err(CsiError::Refused { name, call, message: status.message().to_owned(), code: status.code() })
            }
            Err(_) => Err(CsiError::TimedOut { name, call, seconds: CALL_TIMEOUT.as_secs() }),
        }
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    /// Returns the capabilities of the driver's controller. Empty if it has none.
    ///
    /// # Errors
    ///
    /// Fails if a call to the driver fails, like all methods below.
    pub async fn capabilities(&self) -> Result<ControllerCapabilities, CsiError> {
        let mut identity = IdentityClient::new(self.channel.clone());
        let request = identity.get_plugin_capabilities(csi::GetPluginCapabilitiesRequest {});
        let plugin = self.call("GetPluginCapabilities", request).await?.capabilities;
        let has_controller = plugin.into_iter().any(|capability| match capability.r#type {
            Some(plugin::Type::Service(service)) => service.r#type() == plugin::service::Type::ControllerService,
            None => false,
        });
        if !has_controller {
            return Ok(ControllerCapabilities::default());
        }
        let mut controller = self.controller();
        let request = controller.controller_get_capabilities(csi::ControllerGetCapabilitiesRequest {});
        let mut capabilities = ControllerCapabilities::default();
        for capability in self.call("ControllerGetCapabilities", request).await?.capabilities {
            let Some(controller::Type::Rpc(rpc)) = capability.r#type else { continue };
            match rpc.r#type() {
                controller::rpc::Type::CreateDeleteVolume => capabilities.creates = true,
                controller::rpc::Type::PublishUnpublishVolume => capabilities.publishes = true,
                controller::rpc::Type::Unknown => {}
            }
        }
        Ok(capabilities)
    }

    /// Creates a volume, or returns the existing one. The volume's unique id in the swarm
    /// identifies it.
    pub async fn create(&self, volume: &CsiVolume, secrets: Secrets) -> Result<VolumeInfo, CsiError> {
        let spec = &volume.spec;
        let parameters = spec.driver.options.clone().into_iter().collect();
        if !self.capabilities().await?.creates {
            let volume_context = spec.driver.options.clone();
            return Ok(VolumeInfo { volume_id: spec.name.clone(), volume_context, ..VolumeInfo::default() });
        }
        let range = spec
            .cluster
            .capacity_range
            .map(|range| csi::CapacityRange { required_bytes: range.required_bytes, limit_bytes: range.limit_bytes });
        let request = csi::CreateVolumeRequest {
            name: format!("skep-{}", volume.id),
            capacity_range: range,
            volume_capabilities: vec![capability(&spec.cluster.access_mode)],
            parameters,
            secrets: exposed(secrets),
            accessibility_requirements: spec.cluster.accessibility_requirements.clone().map(requirement),
        };
        let call = "CreateVolume";
        let created = self.call(call, self.controller().create_volume(request)).await?.volume;
        let incomplete = |missing| CsiError::Incomplete { name: self.name.clone(), call, missing };
        let created = created.ok_or_else(|| incomplete("a volume"))?;
        if created.volume_id.is_empty() {
            return Err(incomplete("the volume's id"));
        }
        Ok(VolumeInfo {
            capacity_bytes: created.capacity_bytes,
            volume_context: created.volume_context.into_iter().collect(),
            volume_id: created.volume_id,
            accessible_topology: created.accessible_topology.into_iter().map(convert_topology).collect(),
        })
    }

    /// Deletes a volume and its data.
    pub async fn delete(&self, info: &VolumeInfo, secrets: Secrets) -> Result<(), CsiError> {
        if !self.capabilities().await?.creates {
            return Ok(());
        }
        let request = csi::DeleteVolumeRequest { volume_id: info.volume_id.clone(), secrets: exposed(secrets) };
        self.call("DeleteVolume", self.controller().delete_volume(request)).await.map(drop)
    }

    /// Publishes a volume to a node. Returns the context for the driver's node service.
    pub async fn controller_publish(
        &self,
        volume: &CsiVolume,
        info: &VolumeInfo,
        node_id: &str,
        secrets: Secrets,
    ) -> Result<BTreeMap<String, String>, CsiError> {
        if !self.capabilities().await?.publishes {
            return Ok(BTreeMap::new());
        }
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: info.volume_id.clone(),
            node_id: node_id.to_owned(),
            volume_capability: Some(capability(&volume.spec.cluster.access_mode)),
            // Support for this field is optional. The node service receives the access mode anyway.
            readonly: false,
            secrets: exposed(secrets),
            volume_context: info.volume_context.clone().into_iter().collect(),
        };
        let published =
            self.call("ControllerPublishVolume", self.controller().controller_publish_volume(request)).await?;
        Ok(published.publish_context.into_iter().collect())
    }

    /// Unpublishes a volume from a node.
    pub async fn controller_unpublish(
        &self,
        info: &VolumeInfo,
        node_id: &str,
        secrets: Secrets,
    ) -> Result<(), CsiError> {
        if !self.capabilities().await?.publishes {
            return Ok(());
        }
        let request = csi::ControllerUnpublishVolumeRequest {
            volume_id: info.volume_id.clone(),
            node_id: node_id.to_owned(),
            secrets: exposed(secrets),
        };
        let mut controller = self.controller();
        let unpublished = controller.controller_unpublish_volume(request);
        self.call("ControllerUnpublishVolume", unpublished).await.map(drop)
    }

    /// Returns what the driver's node service reports about this node.
    pub async fn node_info(&self) -> Result<NodeCsiInfo, CsiError> {
        let info = self.call("NodeGetInfo", self.node().node_get_info(csi::NodeGetInfoRequest {})).await?;
        Ok(NodeCsiInfo {
            plugin_name: self.name.clone(),
            node_id: info.node_id,
            max_volumes_per_node: info.max_volumes_per_node.max(0),
            accessible_topology: info.accessible_topology.map(convert_topology),
        })
    }

    /// Returns whether a volume has to be staged on a node before it can be published there.
    async fn needs_staging(&self) -> Result<bool, CsiError> {
        let request = csi::NodeGetCapabilitiesRequest {};
        let capabilities = self.call("NodeGetCapabilities", self.node().node_get_capabilities(request)).await?;
        Ok(capabilities.capabilities.into_iter().any(|capability| match capability.r#type {
            Some(node::Type::Rpc(rpc)) => rpc.r#type() == node::rpc::Type::StageUnstageVolume,
            None => false,
        }))
    }

    /// Mounts a volume on this node at `target`, whose parent directory must exist. `staging` is a
    /// directory for drivers that stage volumes first.
    pub async fn node_publish(&self, volume: &VolumeAssignment, staging: &Path, target: &Path) -> Result<(), CsiError> {
        let needs_staging = self.needs_staging().await?;
        let staging = text(staging);
        let capability = capability(&volume.access_mode);
        let context: std::collections::HashMap<_, _> = volume.volume_context.clone().into_iter().collect();
        let publish_context: std::collections::HashMap<_, _> = volume.publish_context.clone().into_iter().collect();
        if needs_staging {
            let request = csi::NodeStageVolumeRequest {
                volume_id: volume.volume_id.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: staging.clone(),
                volume_capability: Some(capability.clone()),
                secrets: exposed(volume.secrets.clone()),
                volume_context: context.clone(),
            };
            self.call("NodeStageVolume", self.node().node_stage_volume(request)).await?;
        }
        let request = csi::NodePublishVolumeRequest {
            volume_id: volume.volume_id.clone(),
            publish_context,
            staging_target_path: if needs_staging { staging } else { String::new() },
            target_path: text(target),
            volume_capability: Some(capability),
            readonly: volume.access_mode.sharing == Sharing::ReadOnly,
            secrets: exposed(volume.secrets.clone()),
            volume_context: context,
        };
        self.call("NodePublishVolume", self.node().node_publish_volume(request)).await.map(drop)
    }

    /// Unmounts a volume from this node.
    pub async fn node_unpublish(&self, volume_id: &str, staging: &Path, target: &Path) -> Result<(), CsiError> {
        let request = csi::NodeUnpublishVolumeRequest { volume_id: volume_id.to_owned(), target_path: text(target) };
        self.call("NodeUnpublishVolume", self.node().node_unpublish_volume(request)).await?;
        if self.needs_staging().await? {
            let request =
                csi::NodeUnstageVolumeRequest { volume_id: volume_id.to_owned(), staging_target_path: text(staging) };
            self.call("NodeUnstageVolume", self.node().node_unstage_volume(request)).await?;
        }
        Ok(())
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn exposed(secrets: Secrets) -> std::collections::HashMap<String, String> {
    let exposed = |secret: SecretBytes| String::from_utf8_lossy(secret.expose()).into_owned();
    secrets.into_iter().map(|(key, secret)| (key, exposed(secret))).collect()
}

fn convert_topology(topology: csi::Topology) -> Topology {
    Topology { segments: topology.segments.into_iter().collect() }
}

fn requirement(wanted: TopologyRequirement) -> csi::TopologyRequirement {
    let topologies = |topologies: Vec<Topology>| -> Vec<csi::Topology> {
        topologies
            .into_iter()
            .map(|convert_topology| csi::Topology { segments: convert_topology.segments.into_iter().collect() })
            .collect()
    };
    csi::TopologyRequirement { requisite: topologies(wanted.requisite), preferred: topologies(wanted.preferred) }
}

fn capability(access: &AccessMode) -> csi::VolumeCapability {
    let mode = match (access.scope, access.sharing) {
        (Scope::Single, Sharing::ReadOnly) => Mode::SingleNodeReaderOnly,
        (Scope::Single, Sharing::None | Sharing::OneWriter | Sharing::All) => Mode::SingleNodeWriter,
        (Scope::Multi, Sharing::ReadOnly) => Mode::MultiNodeReaderOnly,
        (Scope::Multi, Sharing::None | Sharing::OneWriter) => Mode::MultiNodeSingleWriter,
        (Scope::Multi, Sharing::All) => Mode::MultiNodeMultiWriter,
    };
    let access_type = match &access.mount_volume {
        Some(mount) => {
            AccessType::Mount(MountVolume { fs_type: mount.fs_type.clone(), mount_flags: mount.mount_flags.clone() })
        }
        None => AccessType::Block(BlockVolume {}),
    };
    csi::VolumeCapability {
        access_mode: Some(csi::volume_capability::AccessMode { mode: mode.into() }),
        access_type: Some(access_type),
    }
}
