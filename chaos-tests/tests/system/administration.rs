//! Tests the life of an installation: setting it up, upgrading it and removing it.

mod clouds;
mod demo;
mod installation;
mod static_binary;
mod uninstall;
mod upgrade_proof;
mod versions;
