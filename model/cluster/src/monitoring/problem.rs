//! Problems of a cluster, as `skep status`, `skep why`, the dashboard and alerts show them.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::id::AlertReceiverId;
use crate::port::Protocol;
use crate::remedy::Remedy;
use crate::{ApplicationId, CopyId, ManagedVolumeId, NetworkId, NodeId, ServiceId};

/// Something that needs the user's attention. All texts may contain text from nodes and containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Problem {
    pub key: ProblemKey,
    /// One sentence that explains the title.
    pub cause: String,
    /// The facts from which the cause follows.
    pub evidence: Vec<String>,
    pub remedy: Remedy,
    /// The names of the services that are affected.
    pub services: Vec<String>,
    /// The name of the node that has the problem, or that has caused it. May be empty.
    pub node: String,
    /// The ID of a failed task whose log may explain the problem. May be empty.
    pub task: String,
    /// The last lines of that log. Only present on request.
    pub log: Vec<String>,
    /// A few words, such as "node n2 is down".
    pub title: String,
    /// The rollback that the remedy offers, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[added]
    pub way_back: Option<WayBack>,
}

/// A release that worked before a failed one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct WayBack {
    pub application: String,
    pub release: u64,
}

impl WayBack {
    pub fn remedy(&self) -> Remedy {
        let Self { application, release } = self;
        Remedy::run("To go back completely", format!("skep rollback -p {application} {release}"))
    }
}

/// The identity of a problem. It stays the same while the problem lasts, even if the texts change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ProblemKey {
    pub subject: ProblemSubject,
    pub kind: ProblemKind,
}

/// The object that has a problem.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum ProblemSubject {
    #[default]
    Cluster,
    Node(#[cfg_attr(feature = "schema", schemars(with = "String"))] NodeId),
    Application(#[cfg_attr(feature = "schema", schemars(with = "String"))] ApplicationId),
    Service(#[cfg_attr(feature = "schema", schemars(with = "String"))] ServiceId),
    Network(#[cfg_attr(feature = "schema", schemars(with = "String"))] NetworkId),
    Volume(#[cfg_attr(feature = "schema", schemars(with = "String"))] ManagedVolumeId),
    BackupTarget,
    /// The host name of one or more routes.
    Host(String),
    AlertReceiver(#[cfg_attr(feature = "schema", schemars(with = "String"))] AlertReceiverId),
}

/// The part of a [`ProblemSubject`] that does not work.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum ProblemKind {
    /// A cause that only serves to explain another problem.
    #[default]
    Other,
    CaRotation,

    // Nodes.
    Down,
    Removal,
    Drain,
    Proxy,
    /// The other managers cannot reach the node's manager.
    Manager,
    Quorum,
    Network,
    Disk,
    /// A program of the host listens on this published port.
    PortConflict(#[cfg_attr(feature = "schema", schemars(with = "String"))] Protocol, u16),

    // Services and applications.
    Tasks,
    Update,
    Runs,
    Ports,
    /// The release with this number, or this version of a service, was rolled back.
    Rollback(u64),

    // Volumes and the backup target.
    Copy(#[cfg_attr(feature = "schema", schemars(with = "String"))] CopyId),
    Backup,
    Standby,
    /// The volume was lost with the removed node of this name.
    Lost(String),
    Prune,
    Verify,

    // Networks, hosts and receivers.
    Subnet,
    Certificate,
    Delivery,

    /// The cluster is a drill.
    Drill,
    /// Backups lack data.
    Damage,
    /// Another cluster writes to the backup target.
    OtherCluster,
    BackupTest,
    /// A volume differed from its backup or its copy.
    Difference,
    /// The move of the application with this name from or to Docker.
    Adoption(String),
    /// The records of a host cannot be changed.
    Dns,
    FloatingIp,
    Reboot,
    /// Many requests to the route with this address fail.
    RouteErrors(String),
    /// The repository of an application cannot be read.
    GitCheck,
    /// This commit was not deployed. The second text is its branch.
    GitCommit(String, String),
    /// The users of a volume should share it, but have separate copies.
    Split,
    /// The password for this registry cannot be renewed.
    RegistryLogin(String),
    /// A preview has exceeded a limit.
    PreviewStopped,
    /// The operation with this ID makes no progress.
    Operation(String),
    /// The loop of the leader with this name fails or hangs.
    Loop(String),
    Condition(crate::condition::ConditionKind),
    /// The host at this address has a certificate of the node, but is refused.
    RefusedHost(String),
    /// The managers have different copies of the cluster's state.
    Disagreement,
    /// A firewall of the node blocks the ports of routes.
    Firewall,
    /// The weekly summary of the images that have a newer version, or the result of a patch.
    OutdatedImages,
    /// Neighbours can use the node as a router.
    Routing,
    /// Docker runs its adopted service or container with this name again.
    OldCopy(String),
}

impl ProblemKey {
    #[must_use]
    pub const fn new(subject: ProblemSubject, kind: ProblemKind) -> Self {
        Self { subject, kind }
    }
}

impl Problem {
    /// Creates a problem. Unless it only explains another one, [`about`](Self::about) must give it a key and a title.
    #[must_use]
    pub fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), ..Self::default() }
    }

    /// Sets the key and the title. A title names the subject and its state, without IDs, hashes or error messages.
    #[must_use]
    pub fn about(self, subject: ProblemSubject, kind: ProblemKind, title: impl Into<String>) -> Self {
        Self { key: ProblemKey { subject, kind }, title: title.into(), ..self }
    }

    /// Returns the title, or the cause if the problem comes from a version without titles.
    #[must_use]
    pub fn heading(&self) -> &str {
        if self.title.is_empty() { &self.cause } else { &self.title }
    }

    #[must_use]
    pub const fn is_of_service(&self) -> bool {
        matches!(self.key.subject, ProblemSubject::Service(_))
    }

    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        Self { remedy, ..self }
    }
}

/// Joins the title and the cause into one sentence.
impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if !self.title.is_empty() {
            write!(f, "{}: ", self.title)?;
        }
        f.write_str(&self.cause)
    }
}
