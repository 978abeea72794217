//! Stored objects: their common metadata, and the list of all kinds.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_model_derive::Extensible;

use crate::attachment::NetworkAttachment;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::id::{AttachmentId, ClusterId, ConfigId, NetworkId, NodeId, SecretId, ServiceId, TaskId, VolumeId};
use crate::meta::Meta;
use crate::network::Network;
use crate::node::Node;
use crate::secret::Secret;
use crate::service::Service;
use crate::task::Task;
use crate::volume::Volume;

/// The interface of the store to each kind of object.
pub trait Record: Clone + Send + Sync + 'static {
    type Id: Copy + Ord + Send + Sync + 'static;
    fn id(&self) -> Self::Id;
    fn meta(&self) -> &Meta;
    fn meta_mut(&mut self) -> &mut Meta;
    /// Returns the name if it must be unique among the objects of this kind.
    fn unique_name(&self) -> Option<&str>;
}

macro_rules! objects {
    ($($kind:ident { id: $id:ty, name: |$object:ident| $name:expr }),* $(,)?) => {
        /// A stored object of any kind.
        #[derive(Clone, Debug, PartialEq, Extensible)]
        pub enum Object { $($kind(Arc<$kind>)),* }

        /// The kind and ID of a stored object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
        pub enum ObjectKey { $($kind($id)),* }

        impl Object {
            #[must_use]
            pub fn key(&self) -> ObjectKey {
                match self { $(Self::$kind(object) => ObjectKey::$kind(object.id)),* }
            }
        }

        impl ObjectKey {
            /// Returns the name of the kind, for messages.
            #[must_use]
            pub fn kind(&self) -> &'static str {
                match self { $(Self::$kind(_) => stringify!($kind)),* }
            }
        }

        impl std::fmt::Display for ObjectKey {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self { $(Self::$kind(id) => write!(f, "{} {id}", stringify!($kind).to_lowercase())),* }
            }
        }

        $(
            impl Record for $kind {
                type Id = $id;
                fn id(&self) -> $id { self.id }
                fn meta(&self) -> &Meta { &self.meta }
                fn meta_mut(&mut self) -> &mut Meta { &mut self.meta }
                fn unique_name(&self) -> Option<&str> { let $object = self; $name }
            }
            impl From<$kind> for Object {
                fn from(object: $kind) -> Self { Self::$kind(Arc::new(object)) }
            }
        )*
    };
}

objects! {
    Cluster { id: ClusterId, name: |_cluster| None },
    Node { id: NodeId, name: |_node| None },
    Service { id: ServiceId, name: |service| (!service.removed).then_some(service.spec.name.as_str()) },
    Task { id: TaskId, name: |_task| None },
    Secret { id: SecretId, name: |secret| Some(&secret.spec.name) },
    Config { id: ConfigId, name: |config| Some(&config.spec.name) },
    Network { id: NetworkId, name: |network| Some(&network.spec.name) },
    NetworkAttachment { id: AttachmentId, name: |_attachment| None },
    Volume { id: VolumeId, name: |volume| Some(&volume.spec.name) },
}
