//! The party for which a host stores an image.

use serde::{Deserialize, Serialize};

/// The party for which an image is built, loaded or pulled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipient {
    /// An admin who works by hand, as with Docker. The image stays until somebody removes it.
    #[default]
    Host,
    /// An admin's deployment, or a task. The image gets its tags, and ends with the releases that use it.
    Application,
    /// A deployer. The host only names the image by its digest, because its tags are in the cluster's store.
    Deployer,
    /// Like a deployer, but a preview must also leave the reserve of the disk free.
    Preview,
}

impl Recipient {
    /// Returns whether the recipient reads and writes the tags of the host.
    #[must_use]
    pub const fn uses_host_tags(self) -> bool {
        matches!(self, Self::Host | Self::Application)
    }
}
