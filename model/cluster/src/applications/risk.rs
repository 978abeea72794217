//! The risks of a release: changes that can lose data or let someone in.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// A change that needs the consent of a user.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Risk {
    pub kind: RiskKind,
    /// The thing at risk, such as a volume, the address of a route, or the name of a variable.
    pub subject: String,
    /// Sentences for people. They contain no value of a variable or a secret.
    pub description: String,
    pub state: RiskState,
}

/// The kind of a [`Risk`]. The subject follows in parentheses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RiskKind {
    /// Data loses its mount (the volume or the directory).
    LostMount,
    /// A second replica writes to the same files (the volume).
    SecondWriter,
    /// A route or a port admits more clients (the address or the port).
    WeakerProtection,
    /// A rollback opens what is closed now (the address, the port, or a service on the host's network).
    Reopened,
    /// The application loses its last route (the application).
    LastRoute,
    /// A variable that has a value becomes empty (the variable or the env file).
    LostValue,
    /// An environment gets a value of the main application (the variable, the file or the secret).
    SharedValue,
    /// The application gets the values of another environment (that environment).
    OtherEnvironment,
    /// A service gets code from a user who has been removed (the service).
    RemovedUser,
    /// The files come from another Git repository than before (the application).
    OtherRepository,
    /// A commit changes files that are not deployed, because their directory is a volume (the directory).
    IgnoredFiles,
    /// The backup before a migration has failed (no subject).
    NoBackup,
    /// A release that should be rehearsed is deployed without that (no subject).
    NoRehearsal,
    /// In a rehearsal, the present release has failed on the data of the new one (no subject).
    NoWayBack,
}

/// Whether a [`Risk`] prevents its release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum RiskState {
    /// The release waits until a request accepts the risk.
    Open,
    /// No request can accept the risk. The Compose file has to change.
    Refused,
    Accepted,
    /// The risk was only shown: `stack deploy` never asks, and earlier values are the purpose of a rollback.
    Reported,
}

/// The name by which a user accepts a risk: `KIND:SUBJECT`, such as `lost-value:SMTP_HOST`, or only `KIND`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RiskId {
    pub kind: RiskKind,
    pub subject: String,
}

impl Risk {
    /// Returns a risk that nobody has accepted yet.
    pub fn new(kind: RiskKind, subject: impl Into<String>, description: String) -> Self {
        let state = if kind == RiskKind::SecondWriter { RiskState::Refused } else { RiskState::Open };
        Self { kind, subject: subject.into(), description, state }
    }

    #[must_use]
    pub fn id(&self) -> RiskId {
        RiskId { kind: self.kind, subject: self.subject.clone() }
    }

    #[must_use]
    pub const fn prevents_release(&self) -> bool {
        matches!(self.state, RiskState::Open | RiskState::Refused)
    }
}

impl RiskKind {
    const ALL: [Self; 14] = [
        Self::LostMount,
        Self::SecondWriter,
        Self::WeakerProtection,
        Self::Reopened,
        Self::LastRoute,
        Self::LostValue,
        Self::SharedValue,
        Self::OtherEnvironment,
        Self::RemovedUser,
        Self::OtherRepository,
        Self::IgnoredFiles,
        Self::NoBackup,
        Self::NoRehearsal,
        Self::NoWayBack,
    ];

    /// Returns whether a risk of this kind names a subject. The others concern the whole release.
    const fn has_subject(self) -> bool {
        !matches!(self, Self::NoBackup | Self::NoRehearsal | Self::NoWayBack)
    }

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LostMount => "lost-mount",
            Self::SecondWriter => "second-writer",
            Self::WeakerProtection => "weaker-protection",
            Self::Reopened => "reopened",
            Self::LastRoute => "last-route",
            Self::LostValue => "lost-value",
            Self::SharedValue => "shared-value",
            Self::OtherEnvironment => "other-environment",
            Self::RemovedUser => "removed-user",
            Self::OtherRepository => "other-repository",
            Self::IgnoredFiles => "ignored-files",
            Self::NoBackup => "no-backup",
            Self::NoRehearsal => "no-rehearsal",
            Self::NoWayBack => "no-way-back",
        }
    }
}

impl fmt::Display for RiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.kind.has_subject() { ":" } else { "" };
        write!(f, "{}{separator}{}", self.kind.as_str(), self.subject)
    }
}

impl FromStr for RiskId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, subject) = text.split_once(':').unwrap_or((text, ""));
        match RiskKind::ALL.into_iter().find(|kind| kind.as_str() == name) {
            Some(kind) if kind.has_subject() != subject.is_empty() => Ok(Self { kind, subject: subject.to_owned() }),
            Some(_) | None => Err(format!(
                "invalid risk {text:?}: use its name as Skep prints it, such as lost-value:SMTP_HOST or no-backup"
            )),
        }
    }
}

impl TryFrom<String> for RiskId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<RiskId> for String {
    fn from(id: RiskId) -> Self {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn risk_has_the_same_name_in_json_and_on_the_command_line() {
        for kind in RiskKind::ALL {
            let id = RiskId { kind, subject: if kind.has_subject() { "a:b" } else { "" }.into() };
            assert_eq!(id.to_string().parse(), Ok(id));
            assert_eq!(serde_json::to_string(&kind).unwrap(), format!("{:?}", kind.as_str()));
        }
        assert!(
            ["lost-value", "lost-value:", "all:all", "no-backup:shop"]
                .iter()
                .all(|text| text.parse::<RiskId>().is_err())
        );
    }
}
