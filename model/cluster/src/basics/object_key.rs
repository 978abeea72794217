//! References to stored objects. They only need the types of the IDs, so an object can contain one.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::version::ClusterVersion;

macro_rules! keys {
    ($($kind:ident($type:ty, $id:ty) { table: $table:ident, since: $since:literal, $($others:tt)* })*) => {
        /// The kind and ID of a stored object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
        pub enum ObjectKey { $($kind($id)),* }

        impl ObjectKey {
            /// Returns the key with this ID for each kind.
            pub fn of_all_kinds(id: u128) -> impl Iterator<Item = Self> {
                [$(Self::$kind(<$id>::from_u128(id))),*].into_iter()
            }

            /// Returns the name of the kind, for messages.
            #[must_use]
            pub fn kind(&self) -> String {
                if matches!(self, Self::CsiVolume(_) | Self::ManagedVolume(_)) {
                    return "volume".to_owned();
                }
                match self { $(Self::$kind(_) => stringify!($kind).to_lowercase()),* }
            }

            /// Returns the cluster version that introduced the kind.
            #[must_use]
            pub fn since(&self) -> ClusterVersion {
                match self { $(Self::$kind(_) => ClusterVersion($since)),* }
            }
        }

        impl std::fmt::Display for ObjectKey {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self { $(Self::$kind(id) => write!(f, "{} {id}", self.kind())),* }
            }
        }
    };
}

crate::with_object_kinds!(keys);
