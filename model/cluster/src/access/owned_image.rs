//! The images that the deployers of an application may use, and their names for them.

use crate::{Extensible, Timestamp, UserId};

/// An image that an application has built, loaded or pulled itself.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OwnedImage {
    /// The full tag, such as `docker.io/library/shop-web:latest`. `None` if the image was asked for by its digest.
    pub tag: Option<String>,
    /// The name by which nodes find the image, such as `docker.io/library/shop-web@sha256:…`.
    pub reference: String,
    pub origin: ImageOrigin,
    pub recorded_at: Timestamp,
}

/// The way in which an application has got an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum ImageOrigin {
    /// The registry in its name has sent it.
    Registry,
    /// An admin has built or loaded it by hand, for no particular application.
    Host,
    /// This user has built or loaded it. `None` stands for an admin who deploys a preview.
    User(Option<UserId>),
}
