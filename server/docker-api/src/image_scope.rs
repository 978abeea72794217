//! Decides whose names of images a request reads and writes.
//!
//! An admin uses the tags of the host. A deployer, and anybody who deploys a preview, uses the application's own map
//! in the store. Such a caller also sees the host's images that an admin has built or loaded by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::{Deserialize, Serialize};
use skep_api_types::registry::APPLICATION_HEADER;
use skep_engine::{EngineError, Images};
use skep_http::caller::{Caller, Identity};
use skep_http::{ApiError, DaemonState};
use skep_image_spec::name::{familiar, is_builtin, name_with_digest, normalize, parse, repository, with_default_tag};
use skep_images::Recipient;
use skep_images::credentials::{Credentials, RegistryAccess};
use skep_images::pull_error::PullError;
use skep_manager_core::access::{self, owned_images, preview_limits, registry_logins};
use skep_manager_core::control::Command;
use skep_model::container::MountKind;
use skep_model::owned_image::{ImageOrigin, OwnedImage};
use skep_model::preview::application_name;
use skep_model::user::{Principal, Role};
use skep_model::{AddressRules, Application, Owner, ServiceSpec, Timestamp, User, with_causes};
use skep_raft_store::Tables;

/// The images that one request may use. As an argument of a handler, it is for the application in [`APPLICATION_HEADER`].
#[derive(Clone, Debug)]
pub struct ImageScope {
    state: Arc<DaemonState>,
    /// Empty unless this node is a manager.
    pub tables: Arc<Tables>,
    /// `None` for an admin.
    pub deployer: Option<Arc<User>>,
    /// The applications that the request can be for. There are several if a deployer has not named one.
    candidates: Vec<Arc<Application>>,
    pub(crate) recipient: Recipient,
}

impl FromRequestParts<Arc<DaemonState>> for ImageScope {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, state: &Arc<DaemonState>) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(head, state).await?;
        let application = head
            .headers
            .get(APPLICATION_HEADER)
            .map(|name| name.to_str())
            .transpose()
            .map_err(ApiError::bad_request)?;
        Self::of(state, &caller, application.unwrap_or_default()).await
    }
}

impl ImageScope {
    /// Returns the bases of the images that the application's services run. Managers have a copy of each image that was built.
    pub(crate) fn deployed_bases(&self) -> Vec<skep_images::store::BaseImage> {
        let Ok(application) = self.application() else { return Vec::new() };
        let images = self.state.engine.images();
        let services = self.tables.services.find(skep_raft_store::Key::Owner(application.owner()));
        let deployed = services.filter_map(|service| images.variants(&service.spec.task_template.container.image).ok());
        deployed.flatten().filter_map(|image| images.store().base_of(&image.id)).collect()
    }

    /// Returns the scope of a caller. The name of the application may be empty.
    pub(crate) async fn of(state: &Arc<DaemonState>, caller: &Caller, application: &str) -> Result<Self, ApiError> {
        let tables = if caller.role() == Role::Admin && application.is_empty() {
            // This also works without a cluster, and without a quorum.
            state.swarm.manager().await.map(|manager| manager.stale_view()).unwrap_or_default()
        } else {
            state.swarm.manager().await?.read().await?
        };
        Self::new(state, tables, caller, application)
    }

    /// Like [`of`](Self::of), for a caller that has read the store.
    pub fn new(
        state: &Arc<DaemonState>,
        tables: Arc<Tables>,
        caller: &Caller,
        application: &str,
    ) -> Result<Self, ApiError> {
        let deployer = match &caller.identity {
            Identity::User(user) if user.spec.role != Role::Admin => Some(user.clone()),
            Identity::User(_) | Identity::Root => None,
        };
        let named = tables.applications.by_name(application);
        let mut candidates = Vec::from_iter(named.cloned());
        match &deployer {
            Some(user) if application.is_empty() => {
                candidates.extend(
                    tables
                        .applications
                        .iter()
                        .filter(|other| access::may_see_details(&tables, user, other.owner()))
                        .cloned(),
                );
            }
            Some(user) => {
                let owner = named.map_or(Owner::Cluster, |named| named.owner());
                access::check_change(&tables, user, owner, &format!("application {application}"))
                    .map_err(ApiError::forbidden)?;
            }
            // The build of a branch must not get an admin's rights because its preview has just been removed.
            None if named.is_none() && is_reserved_for_previews(&tables, application) => {
                return Err(ApiError::conflict(format!(
                    "the name {application} is reserved for a preview, which does not exist"
                )));
            }
            None => {}
        }
        let recipient = recipient(deployer.is_some(), &candidates).unwrap_or(if application.is_empty() {
            Recipient::Host
        } else {
            Recipient::Application
        });
        Ok(Self { state: state.clone(), tables, deployer, candidates, recipient })
    }

    /// Chooses the application for a client that cannot name one, such as `docker`: the one that begins the name of the
    /// image or service, or else the deployer's only one.
    pub(crate) fn for_name(mut self, name: &str) -> Self {
        if self.candidates.len() > 1 {
            let begins_name = |other: &&Arc<Application>| {
                familiar(name).strip_prefix(&other.name).is_some_and(|rest| rest.starts_with(['-', '_']))
            };
            match self.candidates.iter().filter(begins_name).max_by_key(|other| other.name.len()) {
                Some(found) => self.candidates = vec![found.clone()],
                None => self.candidates.retain(|other| other.preview().is_none()),
            }
            self.recipient = recipient(true, &self.candidates).unwrap_or(self.recipient);
        }
        self
    }

    pub const fn is_confined(&self) -> bool {
        !self.recipient.uses_host_tags()
    }

    /// Returns the application of the request, or an error if that is not clear.
    pub fn application(&self) -> Result<&Application, ApiError> {
        match self.candidates.as_slice() {
            [only] => Ok(only),
            _ => Err(ApiError::forbidden(
                "the image must belong to one of your applications: use 'skep up', or start its name with APPLICATION-",
            )),
        }
    }

    /// Fails early if no application could own the images of the request.
    pub(crate) fn require_candidate(&self) -> Result<(), ApiError> {
        if self.is_confined() && self.candidates.is_empty() { self.application().map(drop) } else { Ok(()) }
    }

    /// Returns the owner whose logins the request uses.
    pub(crate) fn owner(&self) -> Option<Owner> {
        self.application().ok().map(Application::owner).or_else(|| (!self.is_confined()).then_some(Owner::Cluster))
    }

    fn images(&self) -> &Images {
        self.state.engine.images()
    }

    /// Returns the names of a confined scope.
    pub(crate) fn names(&self) -> ImageNames {
        let repositories = |application: &Application| BTreeSet::from_iter(application.grants.images.keys().cloned());
        let hidden = self.tables.applications.iter().flat_map(|other| repositories(other)).collect();
        let Ok(application) = self.application() else { return ImageNames { hidden, ..ImageNames::default() } };
        // An admin can move a tag of the host, so the entry for one says nothing about its next use.
        let entries =
            owned_images::entries(&self.tables, application).filter(|entry| entry.origin != ImageOrigin::Host);
        ImageNames {
            tags: entries.filter_map(|entry| Some((entry.tag.clone()?, entry.reference.clone()))).collect(),
            owned: owned_images::all(&self.tables, application),
            hidden: &hidden - &repositories(application),
        }
    }

    /// Returns the host's name for an image of this scope. The host need not have the image.
    pub(crate) fn find(&self, name: &str) -> Result<String, EngineError> {
        let found = if self.is_confined() { self.names().find(self.images(), name) } else { Some(name.to_owned()) };
        let found = found.ok_or_else(|| EngineError::NoImage(with_default_tag(name)))?;
        // A deployment relies on what it has seen, so the image must outlast the next cleanup.
        if let Some(image) = self.images().store().find(&found).filter(|_| self.recipient != Recipient::Host) {
            drop(self.images().store().lease(&image.id));
        }
        Ok(found)
    }

    /// Returns the application's own entry for a tag.
    pub(crate) fn entry(&self, tag: &str) -> Option<&OwnedImage> {
        let entry = owned_images::by_tag(&self.tables, self.application().ok()?, tag);
        entry.filter(|entry| entry.origin != ImageOrigin::Host && !tag.contains('@'))
    }

    /// Returns the time at which a tag has got its image, or [`Timestamp::NEVER`].
    pub fn tagged_at(&self, tag: &str) -> Timestamp {
        match self.entry(tag).filter(|_| self.is_confined()) {
            Some(entry) => entry.recorded_at,
            None => self
                .find(tag)
                .and_then(|name| self.images().get(&name))
                .map_or(Timestamp::NEVER, |image| image.tagged_at),
        }
    }

    /// Returns the rights for the registry of an image, with the caller's own credentials or the cluster's.
    pub(crate) async fn registry_access(&self, image: &str, own: Credentials) -> RegistryAccess {
        let login = self.owner().and_then(|owner| registry_logins::for_image(&self.tables, owner, image));
        let own = RegistryAccess { credentials: own, rules: self.address_rules() };
        self.images().choose_access(image, own, login.as_ref()).await
    }

    fn address_rules(&self) -> AddressRules {
        // The request of such a user need not be for any application.
        let only_has_previews = self.deployer.as_ref().is_some_and(|user| user.spec.previews_only);
        match self.recipient {
            Recipient::Host => AddressRules::Any,
            Recipient::Application | Recipient::Deployer if !only_has_previews => AddressRules::NoMetadata,
            Recipient::Application | Recipient::Deployer | Recipient::Preview => {
                preview_limits::address_rules(&self.tables, self.application().ok())
            }
        }
    }

    /// Records an image that the caller has built or loaded. `pinned` has a digest, and may have a tag.
    pub(crate) async fn record_own(&self, pinned: &str) -> Result<(), ApiError> {
        let tag = pinned
            .split_once('@')
            .filter(|_| parse(pinned).is_some_and(|name| name.tag().is_some()))
            .map_or(pinned, |(tag, _)| tag);
        self.record(vec![entry(tag, pinned, ImageOrigin::User(self.deployer.as_ref().map(|user| user.id)))]).await
    }

    /// Adds entries to the application's map. Does nothing for a caller who uses the tags of the host.
    pub(crate) async fn record(&self, images: Vec<OwnedImage>) -> Result<(), ApiError> {
        if self.is_confined() && !images.is_empty() {
            let principal = self.deployer.as_ref().map_or(Principal::Root, |user| Principal::User(user.id));
            let command = Command::RecordImages { application: self.application()?.id, images };
            self.state.swarm.manager().await?.execute(principal, command).await?;
        }
        Ok(())
    }

    /// Gives each image in the spec of a confined scope a digest, and pulls those that the application does not have.
    /// Returns the entries that the leader needs before it accepts the spec.
    pub async fn admit(&self, spec: &mut ServiceSpec, mode: Admission) -> Result<Vec<OwnedImage>, ApiError> {
        let names = self.application().map(|_| self.names())?;
        let container = &mut Arc::make_mut(&mut spec.task_template).container;
        let mut credentials =
            Credentials::from_header(container.registry_auth.expose()).map_err(ApiError::bad_request)?;
        let mounts = container.mounts.iter_mut().filter(|mount| mount.kind == MountKind::Image);
        let mut entries = Vec::new();
        for name in std::iter::once(&mut container.image).chain(mounts.map(|mount| &mut mount.source)) {
            // The registry of a mounted image must not get the credentials for the container's.
            let own = std::mem::take(&mut credentials);
            if is_builtin(name) || names.owned.contains(&owned_images::reference(name)) {
                continue;
            }
            let new = match names.find(self.images(), name) {
                Some(found) if found.contains('@') => entry(&found, &found, ImageOrigin::Host),
                Some(tag) => entry(&tag, &self.images().pinned(&tag).await?, ImageOrigin::Host),
                None if mode == Admission::Plan => entry(name, name, ImageOrigin::Host),
                None => self.pull(name, own).await?,
            };
            if let Some((_, digest)) = new.reference.split_once('@').filter(|_| !name.contains('@')) {
                *name = format!("{}@{digest}", with_default_tag(name));
            }
            entries.extend(Some(new).filter(|new| !names.owned.contains(&new.reference)));
        }
        Ok(entries)
    }

    async fn pull(&self, name: &str, own: Credentials) -> Result<OwnedImage, ApiError> {
        let access = self.registry_access(name, own).await;
        let (progress, _) = tokio::sync::mpsc::channel(1);
        let mut pulled = self.images().pull(self.recipient, name, None, &access, &progress).await;
        // Other nodes may be able to run it. Any variant shows that the registry has the content.
        if let Err(EngineError::Pull(PullError::Platform { .. })) = pulled {
            let resolved = self.images().resolve_in_registry(name, &access).await?;
            pulled = self.images().pull(self.recipient, name, resolved.platforms.first(), &access, &progress).await;
        }
        let image =
            pulled.map_err(|error| explain_pull_error(&error, self.recipient).unwrap_or_else(|| error.into()))?;
        let pinned = image.digests.first().ok_or_else(|| EngineError::NoImage(name.to_owned()))?;
        Ok(entry(name, pinned, ImageOrigin::Registry))
    }
}

/// What [`ImageScope::admit`] does about an image that the application lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    Pull,
    /// Assumes that the application will get it. The resulting entries must not be stored.
    Plan,
}

/// Returns the recipient of a confined scope, and `None` for any other.
fn recipient(is_deployer: bool, candidates: &[Arc<Application>]) -> Option<Recipient> {
    if !candidates.is_empty() && candidates.iter().all(|application| application.preview().is_some()) {
        return Some(Recipient::Preview);
    }
    is_deployer.then_some(Recipient::Deployer)
}

fn is_reserved_for_previews(tables: &Tables, name: &str) -> bool {
    let mut originals = tables.applications.iter().filter(|original| original.preview_settings.is_some());
    originals.any(|original| name.starts_with(&application_name(&original.name, "")))
}

/// Returns the entry for an image that was asked for as `name`, and has the digest in `pinned`.
pub(crate) fn entry(name: &str, pinned: &str, origin: ImageOrigin) -> OwnedImage {
    let tag = normalize(name).filter(|_| !name.contains('@'));
    OwnedImage { tag, reference: owned_images::reference(pinned), origin, recorded_at: Timestamp::NEVER }
}

/// Returns the error for a deployment whose registry has refused an image, or is down.
pub(crate) fn explain_pull_error(error: &EngineError, recipient: Recipient) -> Option<ApiError> {
    let option = if recipient == Recipient::Preview { " --previews" } else { "" };
    let cause = with_causes(error);
    match error {
        EngineError::Pull(PullError::NotFound { .. }) => Some(ApiError::bad_request(format!(
            "{cause}. For a private image, an admin can run 'skep registry login{option}'"
        ))),
        EngineError::Pull(PullError::Registry { .. }) => Some(ApiError::unavailable(cause)),
        _ => None,
    }
}

/// The images that a confined scope sees. A manager also sends this to the node that builds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ImageNames {
    /// The application's full tags, each with its name with a digest.
    tags: BTreeMap<String, String>,
    /// The names with digests that the application may use. A build on another node does without them.
    #[serde(skip)]
    owned: BTreeSet<String>,
    /// The repositories of other applications' images.
    hidden: BTreeSet<String>,
}

impl ImageNames {
    /// Returns the host's name for an image. An image's ID is not a name.
    pub(crate) fn find(&self, images: &Images, name: &str) -> Option<String> {
        let pinned = name_with_digest(name);
        if is_builtin(name) || pinned.as_ref().is_some_and(|pinned| self.owned.contains(pinned)) {
            return Some(name.to_owned());
        }
        let tag = normalize(name)?;
        if let Some(own) = self.tags.get(&tag).filter(|own| pinned.as_ref().is_none_or(|pinned| pinned == *own)) {
            return Some(own.clone());
        }

        let image = images.store().find(&tag).filter(|image| image.tags.contains(&tag))?;
        let of_tag = image.tag_digests.get(&tag).map(|digest| format!("{}@{digest}", repository(&tag)));
        if pinned.is_some() && pinned != of_tag {
            return None;
        }
        // The image of a registry may have needed the admin's login, so each application pulls it itself.
        let is_shared =
            !image.is_for_applications && images.is_unpublished(&tag) && !self.hidden.contains(&repository(&tag));
        (is_shared || of_tag.is_some_and(|pinned| self.owned.contains(&pinned))).then_some(tag)
    }
}
