//! The choices of a deployment that have two values.
//!
//! Each is encoded like a `bool` whose value is true for the second variant. Stored deployments rely on that.

use skep_model::Extensible;

/// What happens to the application's services that the files no longer have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Orphans {
    #[default]
    Keep,
    Remove,
}

/// What becomes of [`Notes::questions`](super::Notes::questions) and risks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Questions {
    /// They are warnings, because the client cannot answer.
    #[default]
    Warn,
    /// The deployment waits for the client's answers.
    Ask,
}

/// What happens to the registry credentials of a service if the deployment has none for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum MissingCredentials {
    #[default]
    Remove,
    Keep,
}

/// The action if another release is unfinished, or newer than the one that the client knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum OnConflict {
    #[default]
    Refuse,
    Replace,
}

/// Whether a deployment makes its application trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum TrustChange {
    #[default]
    Keep,
    Grant,
}

/// The target of a deployment. A preview only accepts files that the client has read for a preview.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Destination {
    #[default]
    Application,
    Preview,
}

/// Whether the files follow the rules of Swarm or of Compose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum Dialect {
    #[default]
    Swarm,
    /// Replicas share their volumes, and keep their host names.
    Compose,
}

#[cfg(test)]
mod tests {
    use skep_model::encoding::encode;

    use super::*;

    #[test]
    fn choices_are_stored_like_booleans() {
        let first = (
            Orphans::Keep,
            Questions::Warn,
            MissingCredentials::Remove,
            OnConflict::Refuse,
            TrustChange::Keep,
            Destination::Application,
            Dialect::Swarm,
        );
        assert_eq!(encode(&first), encode(&[false; 7]));
        let second = (
            Orphans::Remove,
            Questions::Ask,
            MissingCredentials::Keep,
            OnConflict::Replace,
            TrustChange::Grant,
            Destination::Preview,
            Dialect::Compose,
        );
        assert_eq!(encode(&second), encode(&[true; 7]));
    }
}
