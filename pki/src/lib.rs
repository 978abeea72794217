//! The public key infrastructure of a swarm: root CA, join tokens, node certificates and TLS
//! configurations.
//!
//! The subject of a certificate is chosen by the CA, not by the request: the CN is the node ID, the
//! OU is the role, and the O is the cluster ID. TLS configurations use a renewed certificate
//! without a restart.
//!
//! The certificates of routes are separate: see [`server_certificate`] and [`private_ca`].
//!
//! This crate opens no connections and does not read the clock: callers pass the current time.

pub mod ca;
mod cipher;
#[cfg(test)]
mod fuzz;
pub mod identity;
pub mod identity_error;
pub mod lock;
pub mod peer;
pub mod private_ca;
pub mod server_certificate;
pub mod tls;
pub mod token;

pub use ca::{CaDigest, CaError, IssuerInfo, RootAuthority, Serial, Subject};
pub use cipher::Cipher;
pub use identity::{NodeIdentity, PendingIdentity};
pub use identity_error::IdentityError;
pub use lock::{KeyLock, LockError, UnlockKey};
pub use peer::{PeerIdentity, PeerIdentityError};
pub use tls::{Signature, TlsError, TlsIdentity, pinned_client_config};
pub use token::{JoinToken, JoinTokenError};
