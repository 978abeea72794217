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

// The folders sort the files by subject. They are not part of the paths.
mod access;
mod applications;
mod basics;
mod monitoring;
mod nodes;
mod operations;
mod routing;
mod services;
mod tasks;
mod volumes;

pub use self::access::{owned_image, owner, registry_login};
pub use self::applications::{application, build_settings, git, image_check, preview, project, risk};
use self::basics::object_key;
pub use self::basics::{id, meta, name, remedy, spec_error, version};
pub use self::monitoring::{alert, history, problem, survival};
pub use self::nodes::{agreement, condition, constraint, node, node_key, node_ports, reboot, scaling};
pub use self::operations::{adoption, backup_test, operation, volume_operation, work};
use self::routing::address_range;
pub use self::routing::{certificate, dns, port, route, target};
pub use self::services::{
    anonymous_volumes, attachment, config, csi_volume, entry_points, network, overlay, proxy, secret, service,
};
pub use self::tasks::{
    budget, container, device, expansion, generic_resource, mode, one_off, readiness, resources, schedule, task,
};
pub use self::volumes::{backup, backup_plan, managed_volume, node_path, volume_policy};

pub mod cluster;
pub mod object;
pub mod user;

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
