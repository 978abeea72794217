//! Obtains certificates from the managers.
//!
//! A new node sends a join token. The token also contains the digest of the root certificate that
//! the node must trust. Later, the node renews its certificate before it expires.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use skep_manager::transport::{Channels, channel};
use skep_model::node_ports::NodePorts;
use skep_model::reboot::BootId;
use skep_model::{ClusterId, NodeRole};
use skep_pki::{CaDigest, JoinToken, NodeIdentity, PendingIdentity, TlsIdentity, pinned_client_config};
use skep_rpc::grpc::node_ca_client::NodeCaClient;
use skep_rpc::grpc::{CertificateRequest, RootCertificateRequest};
use tonic::Code;

use super::{CONTROL_PORT, SwarmError, failed};

const RETRY_DELAY: Duration = Duration::from_millis(300);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in which a manager must answer to count as running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Obtains the certificate for a new node, or for the node with the expired identity `former`.
/// Retries with all managers until `timeout`.
pub(super) async fn join(
    managers: &[String],
    token: &JoinToken,
    token_text: &str,
    availability: &str,
    former: Option<&TlsIdentity>,
    timeout: Duration,
) -> Result<JoinResponse, SwarmError> {
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        let mut last = String::new();
        for addr in managers {
            match try_join(addr, token, token_text, availability, former).await {
                Ok(admitted) => return Ok(admitted),
                Err(JoinAttemptError::Fatal(error)) => return Err(error),
                Err(JoinAttemptError::Retry(reason)) => last = describe_failure(addr, &reason),
            }
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(SwarmError::Failed {
                operation: "joining the cluster",
                reason: format!("no manager accepted this node within {timeout:?}: {last}"),
            });
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns `addr` with the alternate port if it has the usual one, and only the alternate one leads to a manager of the token's
/// cluster. Docker's swarm may have the usual port on that host.
pub(super) async fn find_port(addr: String, token: &JoinToken) -> String {
    let Some(host) = addr.strip_suffix(&format!(":{CONTROL_PORT}")) else { return addr };
    let alternate = format!("{host}:{}", NodePorts::ALTERNATE.control);
    let is_manager = async |addr: &str| {
        let (config, seen) = pinned_client_config(&[b"h2"]).ok()?;
        let mut client = NodeCaClient::new(channel(addr, Arc::new(config)));
        let root = tokio::time::timeout(PROBE_TIMEOUT, client.get_root_certificate(RootCertificateRequest {})).await;
        let root_pem = String::from_utf8_lossy(&root.ok()?.ok()?.into_inner().certificate_pem).into_owned();
        seen.is_manager_of(&root_pem, token.ca_digest(), UnixTime::now()).ok()
    };
    let has_alternate = is_manager(&addr).await != Some(true) && is_manager(&alternate).await == Some(true);
    if has_alternate { alternate } else { addr }
}

/// Describes a failed attempt to join. Mentions the default port if `addr` has another one.
fn describe_failure(addr: &str, reason: &str) -> String {
    if [CONTROL_PORT, NodePorts::ALTERNATE.control].iter().any(|port| addr.ends_with(&format!(":{port}"))) {
        format!("manager {addr}: {reason}")
    } else {
        format!("manager {addr}: {reason}; check the port: managers listen on {CONTROL_PORT} by default")
    }
}

/// The certificate and settings that a joining node receives from a manager.
pub(super) struct JoinResponse {
    pub(super) identity: NodeIdentity,
    pub(super) data_path_port: u16,
}

enum JoinAttemptError {
    Fatal(SwarmError),
    Retry(String),
}

async fn try_join(
    addr: &str,
    token: &JoinToken,
    token_text: &str,
    availability: &str,
    former: Option<&TlsIdentity>,
) -> Result<JoinResponse, JoinAttemptError> {
    let fatal = |error: &dyn std::fmt::Display| JoinAttemptError::Fatal(failed("joining the cluster")(error));
    let (config, seen) = pinned_client_config(&[b"h2"]).map_err(|error| fatal(&error))?;
    let mut client = NodeCaClient::new(channel(addr, Arc::new(config)));
    let root = call_with_timeout(client.get_root_certificate(RootCertificateRequest {})).await?;
    let root_pem = String::from_utf8_lossy(&root.certificate_pem).into_owned();
    // Invariant: the join token is only sent to a manager whose certificate was signed by the root
    // CA whose digest is in the token.
    let trusted = seen.is_manager_of(&root_pem, token.ca_digest(), UnixTime::now()).map_err(|error| fatal(&error))?;
    if !trusted {
        return Err(JoinAttemptError::Fatal(SwarmError::Refused(format!(
            "remote CA does not match fingerprint: the join token belongs to another cluster (token for CA {}, manager \
             {addr} has CA {}): get the token with 'swarm join-token' on a manager of the intended cluster",
            token.ca_digest(),
            CaDigest::from_pem(&root_pem)
        ))));
    }
    let pending = PendingIdentity::generate().map_err(|error| fatal(&error))?;
    let mut request = CertificateRequest {
        csr_pem: pending.request_pem().map_err(|error| fatal(&error))?.into_bytes(),
        join_token: token_text.trim().to_owned(),
        availability: availability.to_owned(),
        cluster_version: crate::supported_version().0,
        ..CertificateRequest::default()
    };
    if let Some(former) = former {
        let signature = former.sign_return(&request.csr_pem).map_err(|error| fatal(&error))?;
        request.expired_certificates = signature.certificates;
        request.signature = signature.bytes;
    }
    let issued = call_with_timeout(client.issue_certificate(request)).await?;
    let certificate = String::from_utf8_lossy(&issued.certificate_pem).into_owned();
    let identity = pending.certified(&certificate, &root_pem).map_err(|error| fatal(&error))?;
    let data_path_port = u16::try_from(issued.data_path_port).map_err(|error| fatal(&error))?;
    Ok(JoinResponse { identity, data_path_port })
}

/// Returns the cluster of the manager that answers at `addr`, if any.
pub(super) async fn cluster_at(addr: &str) -> Option<ClusterId> {
    let (config, seen) = pinned_client_config(&[b"h2"]).ok()?;
    let mut client = NodeCaClient::new(channel(addr, Arc::new(config)));
    // Only the handshake matters. A manager without a quorum may refuse the call, but its services still run.
    drop(tokio::time::timeout(PROBE_TIMEOUT, client.get_root_certificate(RootCertificateRequest {})).await);
    seen.claimed_cluster()
}

/// Waits for a call with a time limit. Classifies errors as fatal or retryable.
async fn call_with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, JoinAttemptError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => match status.code() {
            Code::PermissionDenied | Code::NotFound | Code::InvalidArgument | Code::Unauthenticated => {
                Err(JoinAttemptError::Fatal(SwarmError::Refused(status.message().to_owned())))
            }
            _ => Err(JoinAttemptError::Retry(status.message().to_owned())),
        },
        Err(_) => Err(JoinAttemptError::Retry(format!("no response within {CALL_TIMEOUT:?}"))),
    }
}

/// Renews the node's certificate. The managers determine the role in the certificate.
///
/// If `role` is set, rejects certificates for other roles and asks the next manager, because some
/// managers may not know the new role yet.
pub(super) async fn renew(
    channels: &Channels,
    managers: &[String],
    root_pem: &str,
    role: Option<NodeRole>,
    boot: BootId,
) -> anyhow::Result<NodeIdentity> {
    let mut last = anyhow::anyhow!("no manager address is known");
    for addr in managers {
        let pending = PendingIdentity::generate()?;
        let csr_pem = pending.request_pem()?.into_bytes();
        let request =
            CertificateRequest { csr_pem, boot_id: boot.to_bytes().to_vec(), ..CertificateRequest::default() };
        let mut client = NodeCaClient::new(channels.to(addr)?);
        match tokio::time::timeout(CALL_TIMEOUT, client.issue_certificate(request)).await {
            Ok(Ok(issued)) => {
                let certificate = String::from_utf8_lossy(&issued.get_ref().certificate_pem).into_owned();
                let identity = pending.certified(&certificate, root_pem)?;
                if role.is_none_or(|role| role == identity.peer.role()) {
                    return Ok(identity);
                }
                last = anyhow::anyhow!("manager {addr} does not know the node's new role yet");
                continue;
            }
            Ok(Err(status)) => last = anyhow::anyhow!("manager {addr}: {}", status.message()),
            Err(_) => last = anyhow::anyhow!("manager {addr} did not respond within {CALL_TIMEOUT:?}"),
        }
        channels.forget(addr);
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_at_another_port_mentions_the_default_port() {
        assert!(describe_failure("10.0.0.1:22", "tls handshake eof").contains("2377"));
        assert_eq!(describe_failure("10.0.0.1:2377", "no leader"), "manager 10.0.0.1:2377: no leader");
    }
}
