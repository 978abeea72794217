//! Completes rotations of the root CA: the new root CA replaces the old one once it has issued a
//! certificate to every node.

use std::time::SystemTime;

use skep_manager_core::operations;
use skep_model::operation::OperationResult;
use skep_model::{Cluster, SecretBytes, Timestamp, with_causes};
use skep_pki::{CaDigest, IssuerInfo, JoinToken};
use skep_raft_store::{Store, Tables, Transaction, UpdateError};

/// Replaces the root CA with the new one if every node has a certificate from the new one.
pub(crate) async fn complete_ca_rotation(store: &Store) -> Result<(), UpdateError<!>> {
    if completed(&store.view()).is_none() {
        return Ok(());
    }
    let done = store.update(|tables| {
        let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
        if let Some(cluster) = completed(tables) {
            tracing::info!(root = %CaDigest::from_pem(&cluster.root_ca.certificate_pem), "rotated the root CA of the cluster");
            operations::end(tables, &mut transaction, operations::rotation_id(&cluster.root_ca), OperationResult::Succeeded);
            transaction.update(cluster);
        }
        Ok((transaction, ()))
    });
    done.await.inspect_err(|error| {
        tracing::warn!(error = with_causes(&error), "cannot complete the rotation of the root CA yet")
    })
}

/// Returns the cluster object as it should be after the CA rotation: with the new root CA, and with
/// new join tokens, because tokens contain the digest of the root certificate.
///
/// Returns `None` if no rotation is in progress, or if a node still needs a new certificate.
fn completed(tables: &Tables) -> Option<Cluster> {
    let cluster = tables.cluster()?;
    let next = cluster.next_root.clone()?;
    let issuer = IssuerInfo::from_pem(&next.certificate_pem).ok()?;
    let has_new_certificate =
        |node: &skep_model::Node| node.description.tls.cert_issuer_public_key == issuer.public_key;
    if !tables.nodes.iter().all(|node| has_new_certificate(node)) {
        return None;
    }
    let mut cluster = (**cluster).clone();
    let digest = CaDigest::from_pem(&next.certificate_pem);
    let token = || SecretBytes::new(JoinToken::generate(digest).expose().into_bytes());
    cluster.join_tokens.worker = token();
    cluster.join_tokens.manager = token();
    cluster.root_ca = next;
    cluster.next_root = None;
    Some(cluster)
}
