//! A strict CSI driver for tests: it checks every precondition in the CSI specification.
//!
//! Usage: `csi-test-driver SOCKET DIRECTORY NODE [ZONE]`. All hosts share `DIRECTORY`:
//!
//! - `DIRECTORY/NAME` is a volume. A block volume is a loop device for `DIRECTORY/NAME/disk`.
//!
//! - `DIRECTORY/NAME.nodes/NODE` exists while the volume is published to a node.
//!
//! - `DIRECTORY/calls` lists the calls that the driver received.

use std::collections::HashMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_csi::interface as csi;
use skep_csi::interface::controller_server::{Controller, ControllerServer};
use skep_csi::interface::identity_server::{Identity, IdentityServer};
use skep_csi::interface::node_server::{Node, NodeServer};
use skep_csi::interface::volume_capability::AccessType;
use skep_csi::interface::volume_capability::access_mode::Mode;
use skep_csi::interface::{controller_service_capability, node_service_capability, plugin_capability};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// The password for volumes with the parameter `locked`. Requests must pass it as the secret `key`.
const PASSWORD: &str = "sesame";
const DISK: &str = "disk";
const DISK_LEN: u64 = 8 << 20;

#[derive(Clone)]
struct TestDriver(Arc<DriverConfig>);

struct DriverConfig {
    dir: PathBuf,
    node: String,
    zone: Option<String>,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [socket, dir, node, zone @ ..] = &args[..] else {
        return Err("csi-test-driver SOCKET DIRECTORY NODE [ZONE]".into());
    };
    let zone = zone.first().cloned();
    let driver = TestDriver(Arc::new(DriverConfig { dir: dir.into(), node: node.clone(), zone }));
    fs::create_dir_all(&driver.0.dir)?;
    let socket = Path::new(socket);
    fs::create_dir_all(socket.parent().ok_or("the socket's path has no parent directory")?)?;
    drop(fs::remove_file(socket));
    let connections = UnixListenerStream::new(UnixListener::bind(socket)?);
    let server = Server::builder()
        .add_service(IdentityServer::new(driver.clone()))
        .add_service(ControllerServer::new(driver.clone()))
        .add_service(NodeServer::new(driver));
    server.serve_with_incoming(connections).await?;
    Ok(())
}

impl TestDriver {
    fn volume(&self, id: &str) -> Result<PathBuf, Status> {
        let dir = self.0.dir.join(id);
        if id.is_empty() || !dir.is_dir() {
            return Err(Status::not_found(format!("volume {id:?} not found")));
        }
        Ok(dir)
    }

    /// Returns the directory with one file for each node that the volume is published to.
    fn attachments_dir(&self, id: &str) -> PathBuf {
        self.0.dir.join(format!("{id}.nodes"))
    }

    fn attached_nodes(&self, id: &str) -> Vec<String> {
        let entries = fs::read_dir(self.attachments_dir(id)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    fn log_call(&self, call: &str, id: &str) -> Result<(), Status> {
        let mut calls = fs::OpenOptions::new().create(true).append(true).open(self.0.dir.join("calls"))?;
        Ok(writeln!(calls, "{} {call} {id}", self.0.node)?)
    }
}

/// Validates a volume capability. Returns its access mode, and whether it is a block volume.
fn check(capability: Option<&csi::VolumeCapability>) -> Result<(Mode, bool), Status> {
    let capability = capability.ok_or_else(|| Status::invalid_argument("no volume capability"))?;
    let is_block = match &capability.access_type {
        Some(AccessType::Mount(_)) => false,
        Some(AccessType::Block(_)) => true,
        None => return Err(Status::invalid_argument("no access type")),
    };
    let mode = capability.access_mode.as_ref().map_or(Mode::Unknown, csi::volume_capability::AccessMode::mode);
    if mode == Mode::Unknown { Err(Status::invalid_argument("no access mode")) } else { Ok((mode, is_block)) }
}

/// Returns the paths of the loop devices that are attached to a file.
fn loop_devices(disk: &Path) -> Result<Vec<String>, Status> {
    let output = losetup(&["--noheadings", "--output", "NAME", "--associated", &disk.display().to_string()])?;
    Ok(output.lines().map(|line| line.trim().to_owned()).collect())
}

fn losetup(args: &[&str]) -> Result<String, Status> {
    let ran = std::process::Command::new("losetup").args(args).output()?;
    if !ran.status.success() {
        return Err(Status::internal(format!("losetup {args:?}: {}", String::from_utf8_lossy(&ran.stderr))));
    }
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

fn check_secret(context: &HashMap<String, String>, secrets: &HashMap<String, String>) -> Result<(), Status> {
    let is_locked = context.contains_key("locked");
    if is_locked && secrets.get("key").map(String::as_str) != Some(PASSWORD) {
        return Err(Status::unauthenticated("the volume is locked: the key is wrong or missing"));
    }
    Ok(())
}

fn is_mounted(path: &str) -> Result<bool, Status> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    Ok(mounts.lines().any(|line| line.split(' ').nth(4) == Some(path)))
}

fn bind(from: &str, to: &str, flags: MsFlags) -> Result<(), Status> {
    mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | flags, None::<&str>)
        .map_err(|error| Status::internal(format!("mount {from} on {to}: {error}")))
}

fn unbind(path: &str) -> Result<(), Status> {
    if is_mounted(path)? {
        umount2(path, MntFlags::empty()).map_err(|error| Status::internal(format!("umount {path}: {error}")))?;
    }
    Ok(())
}

#[tonic::async_trait]
impl Identity for TestDriver {
    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> RpcResult<csi::GetPluginCapabilitiesResponse> {
        let service = plugin_capability::Service { r#type: plugin_capability::service::Type::ControllerService.into() };
        let capability = csi::PluginCapability { r#type: Some(plugin_capability::Type::Service(service)) };
        Ok(Response::new(csi::GetPluginCapabilitiesResponse { capabilities: vec![capability] }))
    }
}

#[tonic::async_trait]
impl Controller for TestDriver {
    async fn create_volume(&self, request: Request<csi::CreateVolumeRequest>) -> RpcResult<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        self.log_call("CreateVolume", &request.name)?;
        let (_, is_block) = check(request.volume_capabilities.first())?;
        check_secret(&request.parameters, &request.secrets)?;
        if request.parameters.contains_key("fail") {
            return Err(Status::resource_exhausted("the storage is full"));
        }
        fs::create_dir_all(self.0.dir.join(&request.name))?;
        fs::create_dir_all(self.attachments_dir(&request.name))?;
        if is_block {
            fs::File::create(self.0.dir.join(&request.name).join(DISK))?.set_len(DISK_LEN)?;
        }
        let required = request.accessibility_requirements.map(|topology| topology.requisite).unwrap_or_default();
        let volume = csi::Volume {
            capacity_bytes: request.capacity_range.map_or(0, |range| range.required_bytes),
            volume_id: request.name,
            volume_context: request.parameters,
            accessible_topology: required,
        };
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> RpcResult<csi::DeleteVolumeResponse> {
        let id = request.into_inner().volume_id;
        self.log_call("DeleteVolume", &id)?;
        let attached_nodes = self.attached_nodes(&id);
        if !attached_nodes.is_empty() {
            return Err(Status::failed_precondition(format!("volume is in use by {}", attached_nodes.join(", "))));
        }
        for dir in [self.0.dir.join(&id), self.attachments_dir(&id)] {
            if dir.exists() {
                fs::remove_dir_all(dir)?;
            }
        }
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> RpcResult<csi::ControllerPublishVolumeResponse> {
        let request = request.into_inner();
        self.log_call(&format!("ControllerPublishVolume:{}", request.node_id), &request.volume_id)?;
        let dir = self.volume(&request.volume_id)?;
        let (mode, _) = check(request.volume_capability.as_ref())?;
        check_secret(&request.volume_context, &request.secrets)?;
        let mut others = self.attached_nodes(&request.volume_id);
        others.retain(|node| *node != request.node_id);
        if matches!(mode, Mode::SingleNodeWriter | Mode::SingleNodeReaderOnly) && !others.is_empty() {
            return Err(Status::failed_precondition(format!("volume is in use by {}", others.join(", "))));
        }
        fs::write(self.attachments_dir(&request.volume_id).join(&request.node_id), "")?;
        let publish_context = HashMap::from([("path".to_owned(), dir.display().to_string())]);
        Ok(Response::new(csi::ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> RpcResult<csi::ControllerUnpublishVolumeResponse> {
        let request = request.into_inner();
        self.log_call(&format!("ControllerUnpublishVolume:{}", request.node_id), &request.volume_id)?;
        for node in self.attached_nodes(&request.volume_id) {
            if request.node_id.is_empty() || request.node_id == node {
                fs::remove_file(self.attachments_dir(&request.volume_id).join(node))?;
            }
        }
        Ok(Response::new(csi::ControllerUnpublishVolumeResponse {}))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> RpcResult<csi::ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type, rpc};
        let capability =
            |kind: rpc::Type| csi::ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })) };
        let capabilities =
            vec![capability(rpc::Type::CreateDeleteVolume), capability(rpc::Type::PublishUnpublishVolume)];
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities }))
    }
}

#[tonic::async_trait]
impl Node for TestDriver {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> RpcResult<csi::NodeStageVolumeResponse> {
        let request = request.into_inner();
        self.log_call("NodeStageVolume", &request.volume_id)?;
        let disk = self.volume(&request.volume_id)?.join(DISK);
        let (_, is_block) = check(request.volume_capability.as_ref())?;
        check_secret(&request.volume_context, &request.secrets)?;
        if !self.attached_nodes(&request.volume_id).contains(&self.0.node) {
            return Err(Status::failed_precondition("the volume is not published to this node"));
        }
        let path = request.publish_context.get("path");
        let path = path.ok_or_else(|| Status::invalid_argument("no path in the publish context"))?;
        if is_block && loop_devices(&disk)?.is_empty() {
            losetup(&["--find", &disk.display().to_string()])?;
        } else if !is_block && !is_mounted(&request.staging_target_path)? {
            bind(path, &request.staging_target_path, MsFlags::empty())?;
        }
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> RpcResult<csi::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        self.log_call("NodeUnstageVolume", &request.volume_id)?;
        unbind(&request.staging_target_path)?;
        for device in loop_devices(&self.volume(&request.volume_id)?.join(DISK))? {
            losetup(&["--detach", &device])?;
        }
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> RpcResult<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        self.log_call("NodePublishVolume", &request.volume_id)?;
        let (_, is_block) = check(request.volume_capability.as_ref())?;
        if is_block {
            let devices = loop_devices(&self.volume(&request.volume_id)?.join(DISK))?;
            let device = devices.first().ok_or_else(|| Status::failed_precondition("the volume is not staged"))?;
            if !is_mounted(&request.target_path)? {
                fs::File::create(&request.target_path)?;
                bind(device, &request.target_path, MsFlags::empty())?;
            }
            return Ok(Response::new(csi::NodePublishVolumeResponse {}));
        }
        if !is_mounted(&request.staging_target_path)? {
            return Err(Status::failed_precondition("the volume is not staged"));
        }
        if !is_mounted(&request.target_path)? {
            fs::create_dir_all(&request.target_path)?;
            bind(&request.staging_target_path, &request.target_path, MsFlags::empty())?;
            if request.readonly {
                bind("none", &request.target_path, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY)?;
            }
        }
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> RpcResult<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        self.log_call("NodeUnpublishVolume", &request.volume_id)?;
        unbind(&request.target_path)?;
        drop(fs::remove_dir(&request.target_path));
        drop(fs::remove_file(&request.target_path));
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> RpcResult<csi::NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type, rpc};
        let capability = Type::Rpc(Rpc { r#type: rpc::Type::StageUnstageVolume.into() });
        let capabilities = vec![csi::NodeServiceCapability { r#type: Some(capability) }];
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<csi::NodeGetInfoRequest>) -> RpcResult<csi::NodeGetInfoResponse> {
        let topology = |zone: &String| csi::Topology { segments: HashMap::from([("zone".to_owned(), zone.clone())]) };
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.0.node.clone(),
            max_volumes_per_node: 0,
            accessible_topology: self.0.zone.as_ref().map(topology),
        }))
    }
}
