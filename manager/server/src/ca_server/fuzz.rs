//! Fuzz target for requests of nodes that join the swarm or renew their certificate.

use std::sync::LazyLock;

use prost::Message as _;
use skep_model::node::testing;
use skep_model::node_key::{KeyId, NodeKey};
use skep_model::{SecretBytes, Timestamp, fixtures};
use skep_raft_store::Transaction;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::*;

const WORKER_TOKEN: &str = "SWMTKN-1-00000000000000000000000000000000000000000000000001-0000000000000000000000002";
const MANAGER_TOKEN: &str = "SWMTKN-1-00000000000000000000000000000000000000000000000001-0000000000000000000000003";
const KEY: NodeKey = NodeKey { id: KeyId::from_u128(1), generation: 0 };

/// A swarm with a root CA and one worker.
static SWARM: LazyLock<Tables> = LazyLock::new(|| {
    let (root, key_pem) = RootAuthority::generate(SystemTime::now()).unwrap();
    let mut cluster = fixtures::cluster();
    cluster.root_ca.certificate_pem = root.certificate_pem().to_owned();
    cluster.root_ca.key_pem = key_pem;
    cluster.join_tokens.worker = SecretBytes::new(WORKER_TOKEN.into());
    cluster.join_tokens.manager = SecretBytes::new(MANAGER_TOKEN.into());
    let mut objects = Transaction::new(Timestamp::from_nanos(1));
    objects.create(cluster);
    let mut node = testing::node(1);
    node.trust.key = Some(KEY);
    objects.create(node);
    let mut tables = Tables::default();
    tables.apply_for_test(1, objects).unwrap();
    tables
});

/// Returns the identity of the swarm's only node.
fn member() -> PeerIdentity {
    let cluster = SWARM.cluster().unwrap().id;
    PeerIdentity {
        subject: Subject { node: NodeId::from_u128(1), role: NodeRole::Worker, cluster },
        key: KEY,
        log_index: 1,
        not_before: Timestamp::from_nanos(0),
        not_after: Timestamp::from_nanos(i64::MAX),
    }
}

#[test]
fn fuzz_join_requests() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let Ok(request) = CertificateRequest::decode(bytes) else { return };
        for peer in [None, Some(member())] {
            let subject = match decide(&request, peer.as_ref(), &SWARM, SystemTime::now()) {
                Err(_) => continue,
                Ok(CertificateDecision::Renew { subject, .. }) => {
                    assert_eq!(Some(subject), peer.map(|peer| peer.subject));
                    subject
                }
                Ok(CertificateDecision::Admit { subject, .. }) => {
                    let token = if subject.role == NodeRole::Manager { MANAGER_TOKEN } else { WORKER_TOKEN };
                    assert_eq!(request.join_token.trim(), token);
                    subject
                }
            };
            let Ok(issued) = sign(&request, subject, 1, &SWARM, SystemTime::now()) else { continue };
            let certificate = CertificateDer::from_pem_slice(&issued.certificate_pem).unwrap();
            assert_eq!(PeerIdentity::from_certificate(&certificate).unwrap().subject, subject);
        }
    });
}

#[test]
fn node_with_an_invalid_csr_is_not_admitted() {
    let join = |csr: &str| {
        let request = CertificateRequest {
            cluster_version: ClusterVersion::LATEST.0,
            csr_pem: csr.into(),
            join_token: WORKER_TOKEN.into(),
            availability: "active".into(),
            ..CertificateRequest::default()
        };
        decide(&request, None, &SWARM, SystemTime::now())
    };
    join(&skep_pki::PendingIdentity::generate().unwrap().request_pem().unwrap()).unwrap();
    assert_eq!(join("nonsense").unwrap_err().code(), tonic::Code::InvalidArgument);
}
