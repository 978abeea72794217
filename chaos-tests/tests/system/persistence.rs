//! Tests that the data in volumes survives moves, failures and mistakes.

mod backups;
mod cluster_volumes;
mod data;
mod data_faults;
mod data_loss;
mod data_mistakes;
mod directories;
mod postgresql_ha;
mod service_data;
mod volume_disk;
