//! Finds the owner of a volume. The volumes of all replicas, such as `data` and `data.2`, have the same owner.

use std::sync::Arc;

use skep_model::anonymous_volumes::without_replica;
use skep_model::{ManagedVolume, Owner};
use skep_tables::Tables;

/// Returns the records of a volume and of the volumes of its further replicas.
pub fn volume_records<'a>(tables: &'a Tables, name: &'a str) -> impl Iterator<Item = &'a Arc<ManagedVolume>> {
    tables.managed_volumes.iter().filter(move |volume| without_replica(&volume.name) == without_replica(name))
}

/// Returns the owner of a volume if it is not `owner`.
pub fn foreign_volume_owner(tables: &Tables, name: &str, owner: Owner) -> Option<Owner> {
    volume_records(tables, name).filter_map(|volume| volume.owner).find(|found| *found != owner)
}
