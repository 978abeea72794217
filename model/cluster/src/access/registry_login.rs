//! The logins for registries that the cluster keeps.

use crate::{Extensible, SecretBytes, Timestamp};

/// A login of the cluster, or of one application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct RegistryLogin {
    /// The host as in the names of images, such as `ghcr.io` or `docker.io`.
    pub registry: String,
    pub username: String,
    pub password: SecretBytes,
    /// Whether previews use it, too.
    pub is_for_previews: bool,
    /// The shell command that prints a new password. Empty if the password does not expire.
    pub command: String,
    /// The time at which the password was stored.
    pub renewed_at: Timestamp,
    /// The last failure of the command since then, or else the refusal of the registry.
    pub error: Option<String>,
}

impl RegistryLogin {
    /// Returns whether an image is in this login's registry.
    #[must_use]
    pub fn covers(&self, image: &str) -> bool {
        skep_image_spec::name::parse(image).is_some_and(|name| name.registry() == self.registry)
    }
}
