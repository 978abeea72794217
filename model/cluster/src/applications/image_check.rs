//! The result of comparing the images of services with those in their registries.

use skep_encoding::Extensible;

use crate::{ServiceId, Timestamp};

/// The state of the leader's regular check. Skep only reports its findings, unless an application has `x-patches`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct ImageCheck {
    /// The time of the last check of all services.
    pub checked_at: Timestamp,
    /// The time at which the receivers of alerts last got a summary.
    pub reported_at: Timestamp,
    pub outdated: Vec<OutdatedImage>,
}

/// A tag that stands for another image now than the one that a service runs, or was built on.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OutdatedImage {
    pub service: ServiceId,
    /// The image in the service's spec at the time of the check, with its digest.
    pub deployed: String,
    /// The name with the tag, such as `postgres:17`.
    pub tag: String,
    /// Whether the service's image was built on `tag`.
    pub is_base: bool,
    /// The time of the first check that has found a newer image.
    pub since: Timestamp,
    /// The digest for which `tag` stands now. For a base, the ID of that image. Empty if the registry has not said.
    #[added]
    pub digest: String,
    /// The time of the first check that has found `digest`.
    #[added]
    pub digest_since: Timestamp,
}
