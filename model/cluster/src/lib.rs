//! The object model (cluster, node, service, task, secret, config and so on), with its IDs and
//! encodings.
//!
//! Objects use the binary format of [`encoding`] internally, and JSON in the Engine API.
//!
//! Specs are validated when they enter the system: code that gets a [`ServiceSpec`] may rely on
//! [`validate`](service::ServiceSpec::validate) having succeeded. This crate does no I/O, and
//! does not read the clock.

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

pub mod condition;
pub mod id;
pub mod image_check;
pub mod name;
pub mod version;

mod address_range;
pub mod adoption;
pub mod agreement;
pub mod alert;
pub mod anonymous_volumes;
pub mod application;
pub mod attachment;
pub mod backup;
pub mod backup_plan;
pub mod backup_test;
pub mod budget;
pub mod build_settings;
pub mod certificate;
pub mod cluster;
pub mod config;
pub mod constraint;
pub mod container;
pub mod csi_volume;
pub mod device;
pub mod dns;
pub mod entry_points;
pub mod expansion;
pub mod git;
pub mod history;
pub mod managed_volume;
pub mod meta;
pub mod mode;
pub mod network;
pub mod node;
pub mod node_key;
pub mod node_path;
pub mod node_ports;
pub mod object;
mod object_key;
pub mod one_off;
pub mod operation;
pub mod overlay;
pub mod owned_image;
pub mod owner;
pub mod port;
pub mod preview;
pub mod problem;
pub mod project;
pub mod proxy;
pub mod readiness;
pub mod reboot;
pub mod registry_login;
pub mod remedy;
pub mod resources;
pub mod risk;
pub mod route;
pub mod scaling;
pub mod schedule;
pub mod secret;
pub mod service;
pub mod spec_error;
pub mod survival;
pub mod target;
pub mod task;
pub mod user;
pub mod volume_operation;
pub mod volume_policy;
pub mod work;

pub mod generic_resource;

#[doc(hidden)]
pub mod fixtures;
#[cfg(test)]
mod fuzz;

// The fields of objects have types of these crates.
pub use adoption::{Adoption, AdoptionId};
pub use alert::AlertReceiver;
pub use application::{Application, Release, ReleaseId, preparation};
pub use attachment::{AttachmentGrant, AttachmentRequest, NetworkAttachment};
pub use backup::{BackupTarget, BackupTargetId};
pub use certificate::{Certificate, CertificateId, RouteSettings, RouteSettingsId};
pub use cluster::{Cluster, ClusterSpec};
pub use config::{Config, ConfigSpec};
pub use csi_volume::{CsiVolume, CsiVolumeSpec};
pub use dns::{DnsName, DnsNameId};
pub use git::{GitSource, GitSourceId};
pub use id::{AttachmentId, ClusterId, ConfigId, CsiVolumeId, NetworkId, NodeId, SecretId, ServiceId, TaskId};
pub use managed_volume::{CopyId, ManagedVolume, ManagedVolumeId};
pub use meta::Meta;
pub use mode::{JobStatus, ServiceMode};
pub use network::{Network, NetworkSpec};
pub use node::{Availability, Node, NodeDescription, NodeRole, NodeSpec, NodeState};
pub use object::Object;
pub use object_key::ObjectKey;
pub use operation::Operation;
pub use owner::{ApplicationId, Owner, UserId};
pub use secret::{Secret, SecretSpec};
pub use service::{Service, ServiceSpec};
pub use skep_encoding::{self as encoding, Extensible};
pub use skep_errors::{escape, list, shell_word, suggestion, with_causes};
pub use skep_ip::{AddressRules, IpSubnet, OverlayIpv6, Subnet, SubnetUsage, SubnetV6, address_rules, ipv6, subnet};
pub use skep_secret_bytes::SecretBytes;
pub use skep_units::{self as units, Timestamp};
pub use task::{Task, TaskSpec, TaskState, TaskStatus};
pub use user::User;
pub use version::ClusterVersion;
pub use volume_operation::VolumeOperation;

pub use crate::id::{AlertReceiverId, OperationId};
