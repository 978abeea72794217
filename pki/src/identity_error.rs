//! The reasons why a certificate or key cannot be used.

use std::path::PathBuf;

use crate::peer::PeerIdentityError;

/// The reason why a node's certificate or private key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read or write {path}")]
    Io {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    #[error("the node's certificate cannot be used")]
    Certificate(#[from] PeerIdentityError),
    #[error("the node's certificate file holds no certificate")]
    NoCertificate,
    #[error("cannot generate a private key or certificate request")]
    Key(#[source] rcgen::Error),
}
