//! Updates the settings of the swarm, its join tokens, its unlock key and its root CA.

use std::time::SystemTime;

use skep_model::cluster::RootCa;
use skep_model::operation::Resource;
use skep_model::{Cluster, ClusterSpec, NodeRole, SecretBytes, Timestamp};
use skep_pki::{CaDigest, CaError, IssuerInfo, JoinToken, RootAuthority, UnlockKey};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, Outcome};

/// The credentials that a swarm update rotates: the join tokens and the unlock key. Also holds the
/// key of a new root CA, if the user gave one.
pub(crate) struct KeyRotation {
    pub(crate) worker: bool,
    pub(crate) manager: bool,
    pub(crate) unlock_key: bool,
    /// The private key of the root certificate in the spec. Empty unless the spec has a new root
    /// certificate.
    pub(crate) root_key: SecretBytes,
    pub(crate) now: Timestamp,
}

pub(crate) fn update(
    tables: &Tables,
    tx: &mut Transaction,
    version: u64,
    mut spec: ClusterSpec,
    rotate: &KeyRotation,
) -> Result<Outcome, ControlError> {
    let cluster = tables.cluster().ok_or_else(ControlError::no_leader)?;
    ControlError::check_version("swarm", version, &cluster.meta)?;
    spec.validate().map_err(ControlError::invalid)?;
    if spec.name.is_empty() {
        "default".clone_into(&mut spec.name);
    }
    // Docker's clients drop the settings that only Skep has. If one is missing, keep the current
    // value.
    let orchestration = &mut spec.orchestration;
    orchestration.node_down_delay = orchestration.node_down_delay.or(cluster.spec.orchestration.node_down_delay);
    orchestration.cleanup_threshold = orchestration.cleanup_threshold.or(cluster.spec.orchestration.cleanup_threshold);
    orchestration.auto_rebalance = orchestration.auto_rebalance.or(cluster.spec.orchestration.auto_rebalance);
    orchestration.log_retention = orchestration.log_retention.or(cluster.spec.orchestration.log_retention);
    orchestration.log_disk_share = orchestration.log_disk_share.or(cluster.spec.orchestration.log_disk_share);
    orchestration.image_check_interval =
        orchestration.image_check_interval.or(cluster.spec.orchestration.image_check_interval);
    orchestration.manager_down_delay =
        orchestration.manager_down_delay.or(cluster.spec.orchestration.manager_down_delay);
    let mut cluster = (**cluster).clone();
    cluster.next_root = next_root(&cluster, &spec, rotate)?;
    cluster.spec = spec;
    let digest = CaDigest::from_pem(&cluster.root_ca.certificate_pem);
    let token = || SecretBytes::new(JoinToken::generate(digest).expose().into_bytes());
    if rotate.worker {
        cluster.join_tokens.worker = token();
    }
    if rotate.manager {
        cluster.join_tokens.manager = token();
    }
    cluster
        .temporary_tokens
        .retain(|token| !if token.role == NodeRole::Manager { rotate.manager } else { rotate.worker });
    cluster.unlock_key = match cluster.spec.encryption_config.auto_lock_managers {
        false => SecretBytes::default(),
        true if rotate.unlock_key || cluster.unlock_key.is_empty() => new_unlock_key(tables)?,
        true => cluster.unlock_key,
    };
    tx.update(cluster);
    Ok(Outcome::Done)
}

/// Fails during an upgrade, in which a manager would stay locked with another key.
fn new_unlock_key(tables: &Tables) -> Result<SecretBytes, ControlError> {
    crate::operations::require_unclaimed(tables, Resource::UnlockKey, "change of the unlock key")?;
    Ok(UnlockKey::generate().expose())
}

/// Returns the root CA to which the swarm rotates under the new `spec`. Returns `None` if `spec`
/// neither starts a CA rotation nor continues one.
fn next_root(cluster: &Cluster, spec: &ClusterSpec, rotate: &KeyRotation) -> Result<Option<RootCa>, ControlError> {
    let given = spec.ca.signing_ca_cert.trim();
    let now = SystemTime::UNIX_EPOCH + rotate.now.since(Timestamp::from_nanos(0));
    let invalid = |error: CaError| ControlError::invalid(skep_model::with_causes(&error));
    if given.is_empty() != rotate.root_key.is_empty() {
        let known = [&cluster.root_ca, cluster.signing_root()].map(|root| root.certificate_pem.trim());
        if given.is_empty() {
            return Err(ControlError::invalid("a root key is given without its certificate: give both (--ca-cert)"));
        }
        // A client that changes other settings sends the existing certificate back without its key.
        // That is not a request for a rotation.
        if known.contains(&given) || given == cluster.spec.ca.signing_ca_cert.trim() {
            return Ok(cluster.next_root.clone());
        }
        return Err(ControlError::invalid("a root certificate is given without its key: give both (--ca-key)"));
    }
    let (root, key_pem) = if !given.is_empty() {
        (RootAuthority::import(given, &rotate.root_key, now).map_err(invalid)?, rotate.root_key.clone())
    } else if spec.ca.force_rotate != cluster.spec.ca.force_rotate {
        RootAuthority::generate(now).map_err(invalid)?
    } else {
        return Ok(cluster.next_root.clone());
    };
    if root.certificate_pem() == cluster.root_ca.certificate_pem {
        // The client asks for the root CA that is already in use. Cancel any CA rotation in
        // progress.
        return Ok(None);
    }
    root.check_remaining_validity(now).map_err(invalid)?;
    let new = IssuerInfo::from_pem(root.certificate_pem()).map_err(invalid)?;
    for known in [&cluster.root_ca, cluster.signing_root()] {
        check_same_key_has_same_subject(&IssuerInfo::from_pem(&known.certificate_pem).map_err(invalid)?, &new)?;
    }
    let before = &cluster.root_ca;
    let before = RootAuthority::load(&before.certificate_pem, &before.key_pem).map_err(invalid)?;
    let cross_signed_pem = before.cross_sign(&root, now).map_err(invalid)?;
    Ok(Some(RootCa { certificate_pem: root.certificate_pem().to_owned(), key_pem, cross_signed_pem }))
}

/// Nodes request a new certificate only if the CA's key changes. If only the subject changed, their
/// certificates would name an issuer that nobody trusts any more.
fn check_same_key_has_same_subject(old: &IssuerInfo, new: &IssuerInfo) -> Result<(), ControlError> {
    if old.public_key != new.public_key || old.subject == new.subject {
        return Ok(());
    }
    Err(ControlError::invalid(
        "the root certificate has the key of the cluster's CA, but another subject: keep the subject, or use a new key",
    ))
}

/// Replaces the key for sealed values. Fails during a rotation, because values may still need the oldest key.
pub(crate) fn rotate_sealing_key(
    tables: &Tables,
    tx: &mut Transaction,
    sealing_key: SecretBytes,
) -> Result<Outcome, ControlError> {
    // A request can be repeated after a change of leader.
    let Some(cluster) = tables.cluster().filter(|cluster| cluster.sealing_key != sealing_key) else {
        return Ok(Outcome::Done);
    };
    if cluster.previous_sealing_key.is_some() {
        return Err(ControlError::invalid(
            "the last rotation is not finished: seal your values again, and run 'skep secret rotate-key --finish'",
        ));
    }
    let previous_sealing_key = Some(cluster.sealing_key.clone());
    tx.update(Cluster { sealing_key, previous_sealing_key, ..Cluster::clone(cluster) });
    Ok(Outcome::Done)
}

pub(crate) fn delete_previous_sealing_key(tables: &Tables, tx: &mut Transaction) -> Outcome {
    if let Some(cluster) = tables.cluster().filter(|cluster| cluster.previous_sealing_key.is_some()) {
        tx.update(Cluster { previous_sealing_key: None, ..Cluster::clone(cluster) });
    }
    Outcome::Done
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skep_model::fixtures;

    use super::*;

    /// Returns a root CA that expires `days` after `now`.
    fn root(now: SystemTime, days: u64) -> RootCa {
        // A generated root CA is valid for 20 years.
        let age = Duration::from_secs((20 * 365 - days) * 24 * 3600);
        let (root, key_pem) = RootAuthority::generate(now - age).unwrap();
        RootCa { certificate_pem: root.certificate_pem().to_owned(), key_pem, cross_signed_pem: String::new() }
    }

    #[test]
    fn new_root_must_be_valid_for_a_year() {
        let now = SystemTime::now();
        let cluster = Cluster { root_ca: root(now, 30), ..fixtures::cluster() };
        let starts_rotation = |root: &RootCa| {
            let mut spec = ClusterSpec::default();
            spec.ca.signing_ca_cert.clone_from(&root.certificate_pem);
            let (root_key, now) = (root.key_pem.clone(), Timestamp::from_system(now));
            let rotate = KeyRotation { worker: false, manager: false, unlock_key: false, root_key, now };
            next_root(&cluster, &spec, &rotate).map(|next| next.is_some())
        };
        let error = starts_rotation(&root(now, 364)).unwrap_err();
        assert!(error.message.contains("expires too soon"), "{error}");
        assert_eq!(starts_rotation(&root(now, 366)), Ok(true));
        assert_eq!(starts_rotation(&cluster.root_ca), Ok(false), "the current root can still cancel a rotation");
    }
}
