//! Tickets, with which a node proves to another that a manager allows it to fetch an image.
//!
//! Workers do not know the tasks of other nodes, so they cannot decide this themselves.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use skep_images::digest::Digest;
use skep_model::{Extensible, NodeId, Timestamp, encoding};
use skep_pki::{PeerIdentity, Signature, TlsIdentity};

/// A ticket is valid for long enough to fetch a large image over a slow link.
const LIFETIME: Duration = Duration::from_secs(6 * 3600);
/// The start of the signed message. It keeps the signature from being valid for anything else.
const CONTEXT: &[u8] = b"skep image ticket\0";

/// A manager's signed permission for one node to fetch one image.
#[derive(Clone, Debug, Default, Extensible)]
pub(super) struct ImageTicket {
    digest: String,
    expires_at: Timestamp,
    certificates: Vec<Vec<u8>>,
    signature: Vec<u8>,
}

impl ImageTicket {
    /// Allows `node` to fetch `image`, which is a name with a digest.
    pub(super) fn issue(manager: &TlsIdentity, node: NodeId, image: &str, now: SystemTime) -> anyhow::Result<Self> {
        let (_, digest) = image.split_once('@').with_context(|| format!("image {image} has no digest"))?;
        let expires_at = Timestamp::from_system(now + LIFETIME);
        let Signature { certificates, bytes } = manager.sign(&message(node, digest, expires_at))?;
        Ok(Self { digest: digest.to_owned(), expires_at, certificates, signature: bytes })
    }

    /// Checks that the ticket is valid for `node`. Returns the digest of the image, and the signer.
    /// The caller must check that the signer is a manager.
    pub(super) fn verify(
        self,
        tls: &TlsIdentity,
        node: NodeId,
        now: SystemTime,
    ) -> anyhow::Result<(Digest, PeerIdentity)> {
        anyhow::ensure!(Timestamp::from_system(now) < self.expires_at, "the ticket for the image has expired");
        let signature = Signature { certificates: self.certificates, bytes: self.signature };
        let signer = tls.verify(&message(node, &self.digest, self.expires_at), &signature, now);
        Ok((self.digest.parse()?, signer.context("invalid ticket for the image")?))
    }
}

fn message(node: NodeId, digest: &str, expires_at: Timestamp) -> Vec<u8> {
    [CONTEXT, &node.to_bytes(), &encoding::encode(&expires_at), digest.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::{ClusterId, NodeRole};
    use skep_pki::{PendingIdentity, RootAuthority, Serial, Subject};

    use super::*;

    fn manager_of_a_new_cluster(now: SystemTime) -> Arc<TlsIdentity> {
        let ((root, _), pending) = (RootAuthority::generate(now).unwrap(), PendingIdentity::generate().unwrap());
        let subject = Subject { node: NodeId::random(), role: NodeRole::Manager, cluster: ClusterId::random() };
        let certificate =
            root.sign(&pending.request_pem().unwrap(), subject, Serial::default(), 10 * LIFETIME, now).unwrap();
        TlsIdentity::new(pending.certified(&certificate, root.certificate_pem()).unwrap()).unwrap()
    }

    #[test]
    fn ticket_is_valid_for_one_node_and_one_image_in_one_cluster() {
        let (now, node, digest) = (SystemTime::now(), NodeId::random(), Digest::of(b"shop"));
        let manager = manager_of_a_new_cluster(now);
        let ticket = ImageTicket::issue(&manager, node, &format!("shop:2@{digest}"), now).unwrap();
        let (allowed, signer) = ticket.clone().verify(&manager, node, now).unwrap();
        assert_eq!((allowed, signer.node()), (digest, manager.peer().node()));

        let other_image = ImageTicket { digest: Digest::of(b"payroll").to_string(), ..ticket.clone() };
        let extended = ImageTicket { expires_at: ticket.expires_at.plus(LIFETIME), ..ticket.clone() };
        for (case, result) in [
            ("other node", ticket.clone().verify(&manager, NodeId::random(), now)),
            ("other cluster", ticket.clone().verify(&manager_of_a_new_cluster(now), node, now)),
            ("expired", ticket.verify(&manager, node, now + LIFETIME)),
            ("other image", other_image.verify(&manager, node, now)),
            ("extended", extended.verify(&manager, node, now)),
            ("missing", ImageTicket::default().verify(&manager, node, now)),
        ] {
            assert!(result.is_err(), "{case}");
        }
    }
}
