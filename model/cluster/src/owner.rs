//! The owners of objects.

use skep_encoding::Extensible;

use crate::application::ApplicationId;

/// The owner of an object. It is set when the object is created, and never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Owner {
    /// The object is part of no application, and only admins may change it.
    Cluster,
    Application(ApplicationId),
}
