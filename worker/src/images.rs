//! Gets the images of tasks from other nodes or from a registry. Tasks that need the same image at
//! the same time share one pull.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use skep_engine::Engine;
use skep_images::credentials::{Credentials, RegistryAccess};
use skep_images::sharing::{ImagePeer, PeerPull};
use skep_images::store::ImageConfig;
use skep_images::{Platform, Recipient};
use skep_model::budget::Budget;
use skep_model::container::ContainerSpec;
use skep_model::registry_login::RegistryLogin;
use skep_model::{AddressRules, Owner, SecretBytes, Task, with_causes};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Other nodes count as slow if they send less than this on average, in bytes per second.
const PEER_RATE_MIN: u64 = 1 << 20;
/// Time that other nodes get in addition, to find the image and connect.
const PEER_START_TIME: Duration = Duration::from_secs(10);

/// A pull that several tasks can wait for. It is cancelled when no task waits any more.
type PullFuture = Pin<Box<dyn Future<Output = Result<Arc<ImageConfig>, String>> + Send>>;

/// Finds other nodes that may have an image. The daemon implements it.
pub trait ImagePeerFinder: Send + Sync + 'static {
    /// Returns nodes that may have the image of one of this node's tasks. `image` is the image's
    /// name with its digest.
    fn find<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<Arc<dyn ImagePeer>>>;
}

/// The image puller that all task runners share.
#[derive(Clone)]
pub(crate) struct ImagePuller {
    peers: Arc<dyn ImagePeerFinder>,
    pulls: Arc<Mutex<Vec<PullInProgress>>>,
}

/// The credentials for one image, and the party that gets it.
#[derive(Clone, PartialEq)]
pub(crate) struct ImageAccess {
    /// The credentials in the service's spec.
    pub(crate) registry_auth: SecretBytes,
    pub(crate) login: Option<RegistryLogin>,
    pub(crate) recipient: Recipient,
    pub(crate) rules: AddressRules,
}

impl ImageAccess {
    /// Returns the access of an application, without credentials. Only a preview has a budget.
    pub(crate) fn of_application(budget: Option<&Budget>) -> Self {
        let rules = budget.map_or(AddressRules::NoMetadata, Budget::address_rules);
        Self { registry_auth: SecretBytes::default(), login: None, recipient: Recipient::Application, rules }
    }

    /// Returns the access with which `task` pulls `image`: its own image, or one that it mounts.
    pub(crate) fn of_task(task: &Task, image: &str) -> Self {
        let recipient = match task.owner {
            Owner::Cluster => Recipient::Host,
            Owner::Application(_) if task.budget.is_some() && image.contains('@') => Recipient::Preview,
            Owner::Application(_) => Recipient::Application,
        };
        let rules = match task.owner {
            Owner::Cluster => AddressRules::Any,
            Owner::Application(_) => Self::of_application(task.budget.as_deref()).rules,
        };
        let login = task.registry_logins.iter().find(|login| login.covers(image)).cloned();
        Self { registry_auth: credentials_for(image, &task.spec.container), login, recipient, rules }
    }
}

struct PullInProgress {
    name: String,
    /// Tasks only share a pull if they have the same rights.
    access: ImageAccess,
    pull: WeakShared<PullFuture>,
}

impl ImagePuller {
    pub(crate) fn new(peers: Arc<dyn ImagePeerFinder>) -> Self {
        Self { peers, pulls: Arc::default() }
    }

    /// Returns the configuration of an image. First pulls the image if the local copy is missing,
    /// damaged, or for another platform.
    pub(crate) async fn get(
        &self,
        engine: &Arc<Engine>,
        name: &str,
        access: &ImageAccess,
    ) -> Result<Arc<ImageConfig>, String> {
        if let Ok(image) = engine.images().get_for(name, Some(&Platform::host()))
            && engine.images().is_usable(&image)
        {
            return Ok(Arc::new(image.config));
        }
        self.join(engine, name, access).await
    }

    /// Pulls the images that a task mounts, unless they are stored for any platform.
    pub(crate) async fn get_mounted(&self, engine: &Arc<Engine>, task: &Task) -> Result<(), String> {
        // The first image is that of the container.
        for name in task.spec.images().skip(1) {
            self.get_for_any_platform(engine, name, &ImageAccess::of_task(task, name)).await?;
        }
        Ok(())
    }

    /// Pulls an image whose files are needed, unless it is stored for any platform.
    pub(crate) async fn get_for_any_platform(
        &self,
        engine: &Arc<Engine>,
        name: &str,
        access: &ImageAccess,
    ) -> Result<(), String> {
        if engine.images().get(name).is_ok_and(|image| engine.images().is_usable(&image)) {
            return Ok(());
        }
        self.join(engine, name, access).await.map(drop)
    }

    /// Returns the pull of an image. Starts it, unless a task with the same access is already waiting for one.
    fn join(&self, engine: &Arc<Engine>, name: &str, access: &ImageAccess) -> Shared<PullFuture> {
        let mut pulls = self.pulls.lock();
        pulls.retain(|in_progress| in_progress.pull.upgrade().is_some());
        let same = pulls.iter().find(|other| other.name == name && other.access == *access);
        if let Some(pull) = same.and_then(|in_progress| in_progress.pull.upgrade()) {
            return pull;
        }
        let pull: PullFuture = Box::pin(pull(self.peers.clone(), engine.clone(), name.to_owned(), access.clone()));
        let pull = pull.shared();
        if let Some(weak) = pull.downgrade() {
            pulls.push(PullInProgress { name: name.to_owned(), access: access.clone(), pull: weak });
        }
        pull
    }
}

/// Returns the credentials for an image that `container` mounts. Other registries must not see
/// those for the container's own image.
fn credentials_for(image: &str, container: &ContainerSpec) -> SecretBytes {
    let registry = |name: &str| skep_images::repository(name).split('/').next().map(str::to_owned);
    if registry(image) == registry(&container.image) { container.registry_auth.clone() } else { SecretBytes::default() }
}

/// Gets an image from other nodes, or from its registry if none of them has it or they are slow.
async fn pull(
    peers: Arc<dyn ImagePeerFinder>,
    engine: Arc<Engine>,
    name: String,
    ImageAccess { registry_auth, login, recipient, rules }: ImageAccess,
) -> Result<Arc<ImageConfig>, String> {
    let credentials = Credentials::from_header(registry_auth.expose()).map_err(|error| error.to_string())?;
    let own = RegistryAccess { credentials, rules };
    let access = || engine.images().choose_access(&name, own.clone(), login.as_ref());

    // Ask other nodes only for an image with a digest. For a tag, they might have an outdated image.
    let mut peer_error = None;
    if name.contains('@') {
        let peers = peers.find(&name).await;
        let (progress, watched) = watch::channel((0, u64::MAX));
        let on_progress = |received, total| progress.send_modify(|now| *now = (received, total));
        // Only give up on slow nodes if the registry has the image. An image that the cluster has built is in none.
        let has_better_source = async {
            wait_until_slow(watched).await;
            engine.images().resolve_in_registry(&name, &access().await).await.is_ok()
        };
        let from_peers = PeerPull { image: &name, peers: &peers, on_progress: &on_progress, recipient };
        let reason = tokio::select! {
            pulled = engine.images().pull_from_peers(from_peers) => {
                match pulled {
                    Ok(image) => return Ok(Arc::new(image.config)),
                    Err(error) => with_causes(&error),
                }
            }
            true = has_better_source => "other nodes send the image too slowly".to_owned(),
        };
        tracing::debug!(reason, "cannot get an image from other nodes: pulling it from its registry");
        peer_error = Some(reason);
    }

    // Nothing reads the progress of this pull, so its progress messages are discarded.
    let (progress, _) = mpsc::channel(1);
    match engine.images().pull(recipient, &name, None, &access().await, &progress).await {
        Ok(image) => Ok(Arc::new(image.config)),
        Err(error) => Err(match peer_error {
            Some(reason) => format!("{}; {reason}", with_causes(&error)),
            None => with_causes(&error),
        }),
    }
}

/// Waits until a download has fallen behind [`PEER_RATE_MIN`]. `progress` has the received and the
/// total number of bytes.
async fn wait_until_slow(progress: watch::Receiver<(u64, u64)>) {
    let start = Instant::now();
    loop {
        let (received, total) = *progress.borrow();
        if is_slow(received, total, start.elapsed()) {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn is_slow(received: u64, total: u64, elapsed: Duration) -> bool {
    received < total && elapsed >= PEER_START_TIME + Duration::from_secs(received / PEER_RATE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_only_sent_to_the_registry_of_the_container() {
        // Each row has the image of the container, an image that it mounts, and whether that gets the credentials.
        for (own, mounted, want) in [
            ("corp.test/app", "corp.test/team/models:2", true),
            ("corp.test/app", "corp.test:5000/models", false),
            ("corp.test/app", "evil.test/corp.test/app", false),
            ("corp.test/app", "busybox", false),
            ("team/app", "busybox", true),
        ] {
            let registry_auth = SecretBytes::new(b"token".to_vec());
            let container = ContainerSpec { image: own.into(), registry_auth, ..ContainerSpec::default() };
            assert_eq!(credentials_for(mounted, &container) == container.registry_auth, want, "{own} mounts {mounted}");
        }
    }

    #[test]
    fn node_pulls_for_a_preview_with_the_rules_of_its_containers() {
        let task = Task {
            owner: Owner::Application(skep_model::ApplicationId::from_u128(1)),
            budget: Some(Box::default()),
            ..skep_model::fixtures::task(1, 1, 1)
        };
        let reaches_loopback =
            |task: &Task| ImageAccess::of_task(task, "app").rules.check([127, 0, 0, 1].into()).is_ok();
        assert!(!reaches_loopback(&task));
        assert!(reaches_loopback(&Task { budget: None, ..task }));
    }

    #[test]
    fn other_nodes_are_slow_once_they_fall_behind_the_minimum_rate() {
        for (received_mib, seconds, want) in
            [(0, 9, false), (0, 10, true), (50, 59, false), (50, 60, true), (100, 999, false)]
        {
            let is_slow = is_slow(received_mib << 20, 100 << 20, Duration::from_secs(seconds));
            assert_eq!(is_slow, want, "{received_mib} of 100 MiB after {seconds} s");
        }
    }
}
