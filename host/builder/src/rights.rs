//! What the sender of a build may do on this host.

use std::sync::Arc;

use skep_engine::NetworkMode;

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
    /// Decides whether the build may read an image, by the reference as it is written.
    pub may_read: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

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
        options.cache_from.iter().chain(&options.caches).try_for_each(|image| self.check_image(image))
    }

    /// Fails unless the build may read an image.
    pub(super) fn check_image(&self, reference: &str) -> Result<(), String> {
        let Self::Confined(client) = self else { return Ok(()) };
        // An ID does not tell whose image it is.
        if skep_images::store::id_prefix(reference).is_some() {
            return Err(format!("only admins may build from an image ID such as {reference}: use NAME:TAG"));
        }
        if !(client.may_read)(reference) {
            return Err(format!("cannot build from image {reference}: it is not part of your applications"));
        }
        Ok(())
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
        let may_read = Arc::new(|reference: &str| !reference.starts_with("blog"));
        BuildRights::Confined(ConfinedClient { id: id.to_owned(), may_read })
    }

    #[test]
    fn confined_build_only_reads_allowed_images_by_name() {
        for (reference, is_allowed) in
            [("busybox", true), ("cafe:1", true), ("blog-web", false), ("cafe", false), ("sha256:0123abcd", false)]
        {
            let cached = BuildOptions { cache_from: vec![reference.to_owned()], ..BuildOptions::default() };
            assert_eq!(confined("ci").check_image(reference).is_ok(), is_allowed, "{reference}");
            assert_eq!(confined("ci").check_options(&cached).is_ok(), is_allowed, "{reference}");
            assert_eq!(ROOT.check_options(&cached), Ok(()));
        }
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
