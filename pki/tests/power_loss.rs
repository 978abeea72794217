//! Tests that a node's private key and certificate match after a power cut during a renewal.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::path::Path;
use std::time::{Duration, SystemTime};

use skep_model::{ClusterId, NodeId, NodeRole};
use skep_pki::{KeyLock, NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject, TlsIdentity, UnlockKey};
use skep_power_loss::{Cuts, check_power_cuts};

const KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Renews a certificate several times, with and without encrypted keys. Does nothing unless the
/// test below starts it.
#[test]
fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    let dir = writer.directory.join("certificates");
    let now = SystemTime::now();
    let (root, _) = RootAuthority::generate(now).unwrap();
    let lock = KeyLock::generate();
    for number in 0..4 {
        let pending = PendingIdentity::generate().unwrap();
        let subject =
            Subject { node: NodeId::from_u128(number), role: NodeRole::Manager, cluster: ClusterId::from_u128(1) };
        let validity = Duration::from_secs(90 * 24 * 3600);
        let certificate =
            root.sign(&pending.request_pem().unwrap(), subject, Serial::default(), validity, now).unwrap();
        let identity = pending.certified(&certificate, root.certificate_pem()).unwrap();
        if number == 2 {
            lock.save(&dir.join("lock"), &KEY.parse().unwrap()).unwrap();
        }
        identity.save(&dir, (number >= 2).then_some(&lock)).unwrap();
        println!("\nsaved {}", identity.peer.node());
        if number == 0 {
            // The next renewal starts from the files of one that failed just before its last step.
            skep_durable_file::write(&dir.join("swarm-node-next.key"), identity.key_pem.expose(), 0o600).unwrap();
            skep_durable_file::write(&dir.join("swarm-node.key"), b"an older key", 0o600).unwrap();
        }
    }
}

fn check(directory: &Path, output: &[String]) {
    let dir = directory.join("certificates");
    let key: UnlockKey = KEY.parse().unwrap();
    let lock = dir.join("lock").exists().then(|| KeyLock::load(&dir.join("lock"), &key).unwrap());
    let found = NodeIdentity::load(&dir, lock.as_ref()).unwrap();
    let saved: Vec<&str> = output.iter().filter_map(|line| line.strip_prefix("saved ")).collect();
    let Some(identity) = found else {
        assert!(saved.is_empty(), "the identity is lost");
        return;
    };
    let is_older = saved.iter().rev().skip(1).any(|node| *node == identity.peer.node().to_string());
    assert!(!is_older, "the last identity is lost");
    TlsIdentity::new(identity).expect("the key belongs to the certificate");
}

#[test]
fn a_power_cut_leaves_a_key_that_belongs_to_the_certificate() {
    check_power_cuts("writer", Cuts { runs: 1, states: 10, at_least: 500 }, check);
}
