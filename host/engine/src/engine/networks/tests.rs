//! Tests that the provider of the swarm's networks forgets each container that has exited, whenever that happens. It would
//! otherwise keep the container's published ports, and its replacement would get no connections.

use std::collections::BTreeSet;
use std::path::Path;

use skep_local_net::ProviderFuture;
use skep_model::Timestamp;
use skep_name_server::Zone;
use tokio::sync::Notify;

use super::*;
use crate::container::cgroup::Cgroup;
use crate::container::config::StorageDriver;
use crate::container::health::HealthStatus;
use crate::container::lifecycle::LifecycleEvent;
use crate::container::rootfs::ContainerDirs;
use crate::engine::container::ContainerRecord;

const ID: &str = "0123456789abcdef";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
/// The time that a container needs to join or to be adopted. It lets a test end the container in between.
const DELAY: Duration = Duration::from_millis(100);

/// A provider that only keeps a list of its containers.
#[derive(Debug, Default)]
struct Provider {
    containers: Mutex<BTreeSet<String>>,
    /// Notified when a container begins to join or to be adopted.
    is_adding: Notify,
}

impl Provider {
    fn containers(&self) -> Vec<String> {
        self.containers.lock().iter().cloned().collect()
    }
}

impl NetworkProvider for Provider {
    fn join<'a>(&'a self, container: &'a str, _: ConnectParams) -> ProviderFuture<'a, Ipv4Addr> {
        Box::pin(async move {
            self.is_adding.notify_one();
            tokio::time::sleep(DELAY).await;
            self.containers.lock().insert(container.to_owned());
            Ok(ADDRESS)
        })
    }

    fn adopt(&self, container: &str, _: ConnectParams) {
        self.is_adding.notify_one();
        std::thread::sleep(DELAY);
        self.containers.lock().insert(container.to_owned());
    }

    fn leave<'a>(&'a self, container: &'a str) -> ProviderFuture<'a, ()> {
        self.containers.lock().remove(container);
        Box::pin(async { Ok(()) })
    }

    fn allocate_endpoint<'a>(
        &'a self,
        _: &'a str,
        _: &'a EndpointSpec,
        _: Vec<String>,
    ) -> ProviderFuture<'a, Endpoint> {
        unreachable!("the container has its endpoint")
    }

    fn disconnect<'a>(&'a self, _: &'a str, _: &'a str) -> ProviderFuture<'a, ()> {
        unreachable!("the container stays in its network")
    }

    fn network(&self, _: &str) -> Option<ProvidedNetwork> {
        None
    }

    fn service_with_port(&self, _: &PublishedPort) -> Option<String> {
        None
    }

    fn update_names(&self, _: &str, _: Zone) {}
}

/// Returns the networks of a daemon that has just started, and a container in an overlay network that it has found on disk.
fn restarted_daemon(dir: &Path) -> (Arc<Networks>, Arc<Container>) {
    let joined = vec![TaskNetwork { id: "overlay".into(), address: ADDRESS, is_ingress: false }];
    let running = RunningState {
        pid: 0,
        shim_pid: 0,
        shim_start_ticks: 0,
        started_at: Timestamp::NEVER,
        address: ADDRESS,
        endpoints: planned_endpoints(&joined),
        forward_address: None,
        ports: Vec::new(),
        health: HealthStatus::default(),
        paused: false,
        cgroup: Cgroup::default(),
        has_exited: false,
    };
    let record = ContainerRecord {
        config: ContainerConfig { network: NetworkMode::Joined(joined), ..ContainerConfig::default() },
        layers: Vec::new(),
        created: Timestamp::NEVER,
        state: ContainerState::Running(running),
        stopped_by_user: false,
        restarts: 0,
    };
    let storage = StorageDriver::Overlay2.open(dir);
    let dirs = ContainerDirs {
        data: dir.into(),
        run: dir.into(),
        mount_dir: dir.into(),
        remap: None,
        closing: Default::default(),
        storage,
    };
    let container = Arc::new(Container::from_record(ID.into(), dirs, record));
    let table = Arc::new(ContainerTable::default());
    table.lock_mut().insert(ID.into(), container.clone());

    let config = EngineConfig::new(dir.join("data"), dir.join("run"), dir.join("skep"));
    let helper = Arc::new(HelperProgram::new(&config.program));
    let networks = Networks::open(Arc::new(config), helper, table, Arc::new(Events::new())).unwrap();
    (Arc::new(networks), container)
}

/// Does what the engine does first after an exit. The container's state is still `Running` afterwards.
async fn exit(networks: &Networks, container: &Container) {
    container.handle(LifecycleEvent::ProcessExited);
    networks.tear_down(container).await;
}

#[tokio::test]
async fn new_provider_has_a_running_container_until_it_exits() {
    let dir = tempfile::tempdir().unwrap();
    let (networks, container) = restarted_daemon(dir.path());
    let provider = Arc::new(Provider::default());

    networks.set_provider(Some(provider.clone()));
    assert_eq!(provider.containers(), [ID]);
    exit(&networks, &container).await;
    assert!(provider.containers().is_empty());
}

/// After a power cut, the engine releases all containers while the node's part in the cluster starts.
#[tokio::test]
async fn new_provider_does_not_get_a_container_that_is_being_released() {
    let dir = tempfile::tempdir().unwrap();
    let (networks, container) = restarted_daemon(dir.path());
    let provider = Arc::new(Provider::default());

    exit(&networks, &container).await;
    networks.set_provider(Some(provider.clone()));
    assert!(provider.containers().is_empty());
}

#[tokio::test]
async fn container_that_exits_while_a_new_provider_adopts_it_leaves_again() {
    let dir = tempfile::tempdir().unwrap();
    let (networks, container) = restarted_daemon(dir.path());
    let provider = Arc::new(Provider::default());

    let adoption = tokio::task::spawn_blocking({
        let (networks, provider) = (networks.clone(), provider.clone());
        move || networks.set_provider(Some(provider))
    });
    provider.is_adding.notified().await;
    exit(&networks, &container).await;
    adoption.await.unwrap();
    assert!(provider.containers().is_empty());
}

/// A running container joins again for `network connect`, `network disconnect` and `rename`.
#[tokio::test]
async fn container_that_exits_while_it_joins_leaves_again() {
    let dir = tempfile::tempdir().unwrap();
    let (networks, container) = restarted_daemon(dir.path());
    let provider = Arc::new(Provider::default());
    networks.local.set_provider(Some(provider.clone()));

    let config = container.config();
    let net_config = net_config(&container, &config);
    let exit_meanwhile = async {
        provider.is_adding.notified().await;
        exit(&networks, &container).await;
    };
    let (joined, ()) = tokio::join!(networks.update_provider(&container, &net_config), exit_meanwhile);
    joined.unwrap();
    assert!(provider.containers().is_empty());
}
