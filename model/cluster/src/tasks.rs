//! Tasks, and the settings of their containers.

pub mod budget;
pub mod container;
pub mod device;
pub mod expansion;
pub mod generic_resource;
pub mod mode;
pub mod one_off;
pub mod readiness;
pub mod resources;
pub mod schedule;
pub mod task;
