//! What the sender of a build may do on this host.

use std::sync::Arc;

use skep_engine::NetworkMode;
use skep_images::Recipient;
use skep_model::AddressRules;
use skep_model::budget::Budget;

use crate::options::BuildOptions;

/// The rights of a build. There is no default: whoever starts a build has to choose.
#[derive(Clone, Debug)]
pub enum BuildRights {
    Root(RootRights),
    /// The build shares no cache with other clients, and cannot make the daemon download files. Its
    /// steps run in confined containers.
    Confined(ConfinedClient),
}

/// The statement that a client has the rights of root. Functions that cannot confine a client need it.
#[derive(Clone, Copy, Debug)]
pub struct RootRights;

/// A client that is not root on this host.
#[derive(Clone)]
pub struct ConfinedClient {
    /// Builds only share cache mounts and the results of steps if they have the same ID.
    pub id: String,
    pub find_image: ImageFinder,
    /// Present if the build is for a preview.
    pub budget: Option<Budget>,
    /// Whether the build tries newer bases for `x-patches`. Other builds only get one of them once it is deployed.
    pub is_patch: bool,
}

/// A function that translates a client's name of an image to that of the host. It returns `None` if the client has no
/// such image.
type ImageFinder = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

impl std::fmt::Debug for ConfinedClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConfinedClient").field("id", &self.id).finish_non_exhaustive()
    }
}

impl BuildRights {
    /// Fails if the options ask for more than the client may have.
    pub fn check_options(&self, options: &BuildOptions) -> Result<(), String> {
        let is_plain = matches!(options.network, NetworkMode::Bridge | NetworkMode::None)
            && !options.allows_host_network
            && options.cgroup_parent.is_empty()
            && options.ulimits.is_empty();
        if self.is_confined() && !is_plain {
            return Err("only admins may choose the network, the cgroup or the ulimits of a build".to_owned());
        }
        Ok(())
    }

    /// Returns the host's name for an image, if the build may read it.
    pub(super) fn find_image(&self, name: &str) -> Option<String> {
        match self {
            Self::Root(_) => Some(name.to_owned()),
            Self::Confined(client) => (client.find_image)(name),
        }
    }

    /// Returns the party that gets the images of the build.
    #[must_use]
    pub const fn recipient(&self, options: &BuildOptions) -> Recipient {
        match self {
            Self::Root(_) if options.is_for_application => Recipient::Application,
            Self::Root(_) => Recipient::Host,
            Self::Confined(ConfinedClient { budget: None, .. }) => Recipient::Deployer,
            Self::Confined(_) => Recipient::Preview,
        }
    }

    /// Returns the addresses from which the build may pull images. Its steps have the same rules.
    pub(super) fn address_rules(&self) -> AddressRules {
        match self {
            Self::Root(_) => AddressRules::Any,
            Self::Confined(client) => client.budget.as_ref().map_or(AddressRules::NoMetadata, Budget::address_rules),
        }
    }

    pub(super) fn budget(&self) -> Option<Budget> {
        match self {
            Self::Root(_) => None,
            Self::Confined(client) => client.budget.clone(),
        }
    }

    pub(super) const fn is_confined(&self) -> bool {
        matches!(self, Self::Confined(_))
    }

    /// Returns the key under which this client finds an entry of the cache, or a cache mount.
    pub(super) fn own_key(&self, key: &str) -> String {
        match self {
            Self::Root(_) => key.to_owned(),
            Self::Confined(client) => crate::cache::cache_key(&["client", &client.id, key]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: BuildRights = BuildRights::Root(RootRights);

    fn confined(id: &str) -> BuildRights {
        BuildRights::Confined(ConfinedClient {
            id: id.to_owned(),
            find_image: Arc::new(|_| None),
            budget: None,
            is_patch: false,
        })
    }

    #[test]
    fn confined_build_stays_out_of_the_network_of_the_host() {
        let options = BuildOptions { network: NetworkMode::Host, ..BuildOptions::default() };
        assert!(confined("ci").check_options(&options).is_err());
    }

    #[test]
    fn clients_share_no_cache() {
        let keys = [ROOT, confined("ci"), confined("other")].map(|rights| rights.own_key("/root/.cache"));
        assert_eq!(std::collections::BTreeSet::from(keys).len(), 3);
    }
}
