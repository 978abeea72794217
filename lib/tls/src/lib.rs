//! Additions to rustls: a faster start of a server's handshake, and a client that accepts any certificate.

mod acceptor;
mod insecure;

pub use acceptor::TlsAcceptor;
pub use insecure::AcceptAnyServerCert;
