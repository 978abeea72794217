//! Work of several steps, and the orders that nodes get for it.

pub mod adoption;
pub mod backup_test;
pub mod operation;
pub mod volume_operation;
pub mod work;
