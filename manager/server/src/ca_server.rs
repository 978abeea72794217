//! Issues certificates to nodes that join with a token, and to nodes that renew theirs.

#[cfg(test)]
mod fuzz;

use std::time::SystemTime;

use skep_manager_core::control::Command;
use skep_manager_core::nodes::trust;
use skep_model::reboot::BootId;
use skep_model::user::TokenDigest;
use skep_model::{Availability, ClusterVersion, NodeId, NodeRole, SecretBytes, Timestamp};
use skep_pki::{JoinToken, PeerIdentity, RootAuthority, Serial, Signature, Subject, TlsIdentity};
use skep_raft_store::Tables;
use skep_rpc::grpc::{CertificateRequest, IssuedCertificate};
use tonic::Status;

use crate::authorization::{self, Permission};

/// The action that the CA server takes after it has accepted a certificate request.
#[derive(Debug)]
pub(crate) enum CertificateDecision {
    /// Issue a certificate to a node of the swarm.
    Renew { subject: Subject, generation: u32 },
    /// Add a new node to the swarm, then issue its certificate.
    Admit { command: Box<Command>, subject: Subject },
}

/// Authenticates a certificate request by the caller's current certificate or by its join token.
pub(crate) fn decide(
    request: &CertificateRequest,
    peer: Option<&PeerIdentity>,
    tables: &Tables,
    now: SystemTime,
) -> Result<CertificateDecision, Status> {
    let cluster = tables.cluster().ok_or_else(|| Status::unavailable(skep_manager_core::outcome::NO_LEADER))?;
    if request.join_token.is_empty() {
        let peer = authorization::check(peer, Permission::AnyNode, tables, now)?;
        let node = tables
            .nodes
            .get(peer.node())
            .ok_or_else(|| Status::permission_denied(format!("node {} is not known to the cluster", peer.node())))?;
        // Invariant: the role is read from the cluster state, never from the request.
        let subject = Subject { node: node.id, role: node.spec.role, cluster: cluster.id };
        let generation =
            trust::renewal_generation(node, peer.key, BootId::from_bytes(&request.boot_id)).ok_or_else(|| {
                Status::permission_denied("only the host with the node's session may renew its current key")
            })?;
        return Ok(CertificateDecision::Renew { subject, generation });
    }
    let (role, token) = check_token(&request.join_token, tables, Timestamp::from_system(now))?;
    let availability: Availability = request
        .availability
        .parse()
        .map_err(|error: skep_model::node::ParseAvailabilityError| Status::invalid_argument(error.to_string()))?;
    let supported = ClusterVersion(request.cluster_version);
    cluster.version.admit(supported).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let id = NodeId::random();
    let subject = Subject { node: id, role, cluster: cluster.id };
    // Sign a trial certificate to validate the signing request. Otherwise, an invalid request would
    // add a node that can never connect. The real certificate is signed later: it records the
    // current Raft log index, and the node must already be stored at that index.
    sign(request, subject, 0, tables, now)?;
    Ok(CertificateDecision::Admit {
        command: Box::new(Command::AdmitNode { id, role, availability, supported, token }),
        subject,
    })
}

/// Authenticates a node that returns after its certificate has expired. Its old key shows which node it is, and the join token
/// shows that an admin wants it back.
pub(crate) fn decide_return(
    request: &CertificateRequest,
    tls: &TlsIdentity,
    tables: &Tables,
    now: SystemTime,
) -> Result<CertificateDecision, Status> {
    let (role, temporary) = check_token(&request.join_token, tables, Timestamp::from_system(now))?;
    let signature = Signature { certificates: request.expired_certificates.clone(), bytes: request.signature.clone() };
    let former =
        tls.verify_return(&request.csr_pem, &signature).filter(|former| former.cluster() == tls.peer().cluster());
    let known = former.and_then(|former| Some((tables.nodes.get(former.node())?, former.key)));
    let (node, key) = known.ok_or_else(|| {
        Status::permission_denied(
            "the cluster no longer knows this node: run 'skep swarm leave --force', and join again",
        )
    })?;
    if temporary.is_some() || (node.spec.role == NodeRole::Manager && role != NodeRole::Manager) {
        return Err(Status::permission_denied(format!(
            "this node needs the token of 'skep swarm join-token {}'",
            node.spec.role.as_str()
        )));
    }
    let subject = Subject { node: node.id, role: node.spec.role, cluster: tls.peer().cluster() };
    // A token does not make an old disk the node. With generation 0, the new key counts as replaced too, but the host can
    // reach the leader and wait for `skep node trust`.
    let is_refused = node.trust.has_replaced(key) || node.trust.chosen.is_some();
    let generation = if is_refused { 0 } else { node.trust.key.unwrap_or(key).next_generation().max(key.generation) };
    Ok(CertificateDecision::Renew { subject, generation })
}

/// Returns the role for a join token, and its digest if it is a temporary one.
fn check_token(text: &str, tables: &Tables, now: Timestamp) -> Result<(NodeRole, Option<TokenDigest>), Status> {
    let refused = || {
        Status::permission_denied(
            "a valid join token is necessary to join this cluster: this one is wrong or was rotated, or it has \
             expired or been used; get the current one with 'swarm join-token'",
        )
    };
    let token: JoinToken = text.parse().map_err(|_| refused())?;
    let cluster = tables.cluster().ok_or_else(refused)?;
    let tokens = [(&cluster.join_tokens.manager, NodeRole::Manager), (&cluster.join_tokens.worker, NodeRole::Worker)];
    let matching = tokens.into_iter().find(|(ours, _)| {
        String::from_utf8_lossy(ours.expose()).parse::<JoinToken>().is_ok_and(|ours| ours.matches(&token))
    });
    let digest = TokenDigest::of(&SecretBytes::new(token.expose().into_bytes()));
    let temporary = cluster.temporary_tokens.iter().find(|it| it.digest == digest && it.expires > now);
    matching.map(|(_, role)| (role, None)).or_else(|| Some((temporary?.role, Some(digest)))).ok_or_else(refused)
}

/// Issues a certificate, signed by the swarm's root CA. During a CA rotation, the new root CA signs
/// it.
pub(crate) fn sign(
    request: &CertificateRequest,
    subject: Subject,
    generation: u32,
    tables: &Tables,
    now: SystemTime,
) -> Result<IssuedCertificate, Status> {
    let cluster = tables.cluster().ok_or_else(|| Status::unavailable(skep_manager_core::outcome::NO_LEADER))?;
    let internal = |error: skep_pki::CaError| Status::internal(error.to_string());
    let signing = cluster.signing_root();
    let root = RootAuthority::load(&signing.certificate_pem, &signing.key_pem).map_err(internal)?;
    let csr = String::from_utf8_lossy(&request.csr_pem);
    let validity = cluster.spec.ca.node_cert_expiry.duration();
    let certificate = root
        .sign(&csr, subject, Serial { log_index: tables.index, generation }, validity, now)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(IssuedCertificate {
        certificate_pem: (certificate + &signing.cross_signed_pem).into_bytes(),
        root_certificate_pem: cluster.root_ca.certificate_pem.clone().into_bytes(),
        data_path_port: u32::from(cluster.data_path_port),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skep_model::fixtures;
    use skep_model::node::testing;
    use skep_model::node_key::{KeyId, NodeKey};
    use skep_pki::PendingIdentity;
    use skep_raft_store::Transaction;

    use super::*;

    const TOKEN: &str = "SWMTKN-1-00000000000000000000000000000000000000000000000001-0000000000000000000000002";

    #[test]
    fn join_token_renews_an_expired_key_unless_it_was_replaced() {
        let now = SystemTime::now();
        let (root, _) = RootAuthority::generate(now).unwrap();
        let mut cluster = fixtures::cluster();
        cluster.join_tokens.worker = SecretBytes::new(TOKEN.into());
        let subject = Subject { node: NodeId::from_u128(1), role: NodeRole::Worker, cluster: cluster.id };
        let pending = PendingIdentity::generate().unwrap();
        let certificate = root
            .sign(&pending.request_pem().unwrap(), subject, Serial::default(), Duration::from_hours(1), now)
            .unwrap();
        let old = TlsIdentity::new(pending.certified(&certificate, root.certificate_pem()).unwrap()).unwrap();
        let signature = old.sign_return(&[]).unwrap();
        let request = CertificateRequest {
            join_token: TOKEN.into(),
            expired_certificates: signature.certificates,
            signature: signature.bytes,
            ..CertificateRequest::default()
        };

        let newer = NodeKey { id: KeyId::from_u128(1), generation: 1 };
        for (current, is_replaced) in [(old.peer().key, false), (newer, true)] {
            let mut node = testing::node(1);
            node.trust.key = Some(current);
            let mut objects = Transaction::new(Timestamp::from_nanos(1));
            objects.create(cluster.clone());
            objects.create(node);
            let mut tables = Tables::default();
            tables.apply_for_test(1, objects).unwrap();
            let decision = decide_return(&request, &old, &tables, now).unwrap();
            let CertificateDecision::Renew { generation, .. } = decision else { panic!("{decision:?}") };
            assert_eq!(current.replaces(NodeKey { id: KeyId::from_u128(2), generation }), is_replaced);
        }
    }
}
