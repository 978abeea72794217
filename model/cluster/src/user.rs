//! Users, who reach the API and the dashboard with a token instead of as root.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_encoding::Extensible;

use crate::application::ApplicationKind;
use crate::meta::Meta;
use crate::owner::{ApplicationId, UserId};
use crate::{Application, SecretBytes, Timestamp};

/// A person or a program with a token.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct User {
    pub id: UserId,
    pub meta: Meta,
    pub spec: UserSpec,
    /// The applications that [`UserSpec::applications`] names.
    pub applications: BTreeSet<ApplicationId>,
    pub token: TokenDigest,
}

/// Whose rights a command has. There is no default, so each sender has to say it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub enum Principal {
    /// The daemon itself, or a client of its socket.
    Root,
    User(UserId),
}

/// A session of the dashboard. Its end, in nanoseconds, tells it from the user's other sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct SessionId {
    pub principal: Principal,
    pub expires: Timestamp,
}

/// The sessions whose users have logged out, and that have not expired yet. The first one expires first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct EndedSessions {
    sessions: Vec<SessionId>,
}

impl EndedSessions {
    /// The number of sessions that are kept for one user. With that many, all older ones count as ended.
    const PER_USER_MAX: usize = 100;

    fn of(&self, principal: Principal) -> impl Iterator<Item = &SessionId> + Clone {
        self.sessions.iter().filter(move |session| session.principal == principal)
    }

    #[must_use]
    pub fn contains(&self, session: SessionId) -> bool {
        let mut own = self.of(session.principal);
        let is_full = own.clone().count() >= Self::PER_USER_MAX;
        self.sessions.contains(&session) || is_full && own.next().is_some_and(|first| session.expires < first.expires)
    }

    pub fn add(&mut self, session: SessionId, now: Timestamp) {
        if self.contains(session) {
            return;
        }
        self.sessions.push(session);
        self.sessions.sort_by_key(|other| other.expires);
        let is_over_limit = self.of(session.principal).count() > Self::PER_USER_MAX;
        let dropped = self.of(session.principal).next().copied().filter(|_| is_over_limit);
        self.sessions.retain(|other| other.expires > now && Some(*other) != dropped);
    }
}

impl Principal {
    /// Returns `None` for root.
    #[must_use]
    pub const fn user(self) -> Option<UserId> {
        match self {
            Self::Root => None,
            Self::User(id) => Some(id),
        }
    }
}

/// The name and the rights of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct UserSpec {
    pub name: String,
    pub role: Role,
    /// The applications that a deployer may change. They need not exist yet.
    pub applications: BTreeSet<String>,
    /// The time from which the token is refused.
    pub expires: Option<Timestamp>,
    /// Whether a deployer may only change the previews of these applications.
    pub previews_only: bool,
}

/// The role of a user. Each one includes the rights of the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Sees states, logs and metrics, but no secrets, configs or variables.
    #[default]
    Viewer,
    /// Changes some applications, but nothing that would give root on a node.
    Deployer,
    /// Has the rights of root on all nodes.
    Admin,
}

impl Role {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

impl User {
    /// Returns whether the user is a deployer of an application. That includes its previews.
    #[must_use]
    pub fn is_deployer_of(&self, application: &Application) -> bool {
        match application.kind {
            ApplicationKind::Preview { original, .. } => self.applications.contains(&original),
            ApplicationKind::Regular | ApplicationKind::BackupTest { .. } => {
                self.applications.contains(&application.id) && !self.spec.previews_only
            }
        }
    }
}

impl UserSpec {
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|end| end <= now)
    }
}

/// The SHA-256 of a random token. The store never has the token itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct TokenDigest {
    bytes: Vec<u8>,
}

impl TokenDigest {
    /// Returns the digest of a token. The time for comparing two digests reveals nothing about a token.
    #[must_use]
    pub fn of(token: &SecretBytes) -> Self {
        Self { bytes: Sha256::digest(token.expose()).to_vec() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;

    #[test]
    fn ended_session_stays_ended_however_often_its_user_logs_out() {
        let session = |principal, end| SessionId { principal, expires: Timestamp::from_nanos(end) };
        let user = Principal::User(UserId::from_u128(1));
        let mut ended = EndedSessions::default();
        for end in 1000..1300 {
            ended.add(session(user, end), Timestamp::from_nanos(1));
        }
        assert_eq!(ended.sessions.len(), EndedSessions::PER_USER_MAX);
        assert!((1000..1300).all(|end| ended.contains(session(user, end))));
        assert!(!ended.contains(session(user, 1300)) && !ended.contains(session(Principal::Root, 1000)));

        ended.add(session(Principal::Root, 3000), Timestamp::from_nanos(2000));
        assert_eq!(ended.sessions.len(), 1);
    }
}
