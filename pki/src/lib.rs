#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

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
