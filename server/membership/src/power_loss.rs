//! Simulates power cuts at every point while a node joins a swarm, changes its autolock setting,
//! and leaves. Afterwards, the node must either be a member with all its keys, or have no data.

use std::path::Path;
use std::time::{Duration, SystemTime};

use skep_manager::Manager;
use skep_model::{ClusterId, NodeId, NodeRole, SecretBytes};
use skep_pki::{KeyLock, NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject, TlsIdentity};
use skep_power_loss::{Cuts, check_power_cuts};

use super::locking::KeyFiles;
use super::state::NodeStateFile;
use crate::state::LOCK_FILE;

/// The swarm's unlock keys, in the order of their use. An empty key turns autolock off.
const KEYS: [&str; 4] = [
    "",
    "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
    "SWMKEY-1-BAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
    "",
];
const NODE: NodeId = NodeId::from_u128(1);

fn identity() -> NodeIdentity {
    let now = SystemTime::now();
    let pending = PendingIdentity::generate().unwrap();
    let (root, _) = RootAuthority::generate(now).unwrap();
    let subject = Subject { node: NODE, role: NodeRole::Manager, cluster: ClusterId::from_u128(1) };
    let certificate = root
        .sign(&pending.request_pem().unwrap(), subject, Serial::default(), Duration::from_secs(86_400), now)
        .unwrap();
    pending.certified(&certificate, root.certificate_pem()).unwrap()
}

/// Runs the operations. Does nothing unless the test below starts it.
#[test]
fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    let dir = writer.directory.join("swarm");
    let identity = identity();
    let mut state = NodeStateFile::new(NODE, ([0; 4], 2377).into(), ":2377", Vec::new(), String::new(), 4789);
    state.save_with_identity(&dir, &identity).unwrap();
    println!("\njoined");
    let files = KeyFiles { identity: &identity, certificates: &dir.join("certificates"), raft: &dir.join("raft") };
    skep_durable_file::create_directory(files.raft, 0o755).unwrap();
    Manager::lock_store(files.raft, None, None).unwrap();
    state.in_raft = true;
    state.save(&dir).unwrap();
    println!("promoted");
    let mut autolock = None;
    for key in &KEYS[1..] {
        files.lock(&mut autolock, &SecretBytes::new(key.as_bytes().to_vec())).unwrap();
        println!("key changed");
    }
    println!("leaving");
    NodeStateFile::delete_with_node_data(&dir).unwrap();
    println!("left");
}

fn check(directory: &Path, output: &[String]) {
    let printed = |text: &str| output.iter().filter(|line| *line == text).count();
    let dir = directory.join("swarm");
    let certificates = dir.join("certificates");
    let raft = dir.join("raft");
    NodeStateFile::finish_deletion(&dir).unwrap();
    let Some(state) = NodeStateFile::load(&dir).unwrap() else {
        assert!(printed("joined") == 0 || printed("leaving") > 0, "the membership is lost");
        assert!(!raft.exists(), "old Raft data prevents joining");
        assert!(printed("leaving") == 0 || !certificates.exists(), "the node has kept its keys");
        return;
    };
    assert_eq!(printed("left"), 0, "the membership is back");
    assert!(state.in_raft || printed("promoted") == 0, "the promotion is lost");
    assert!(!state.in_raft || raft.join("data.key").exists(), "the key of the Raft data is lost");

    let mut valid_keys = KEYS.iter().skip(printed("key changed")).take(2);
    let lock_file = certificates.join(LOCK_FILE);
    let lock = if lock_file.exists() {
        let lock = valid_keys.find_map(|key| KeyLock::load(&lock_file, &key.parse().ok()?).ok());
        Some(lock.expect("the current or the next unlock key works"))
    } else {
        assert!(valid_keys.any(|key| key.is_empty()), "the keys are not locked");
        None
    };
    let identity = NodeIdentity::load(&certificates, lock.as_ref()).unwrap().expect("the certificate exists");
    TlsIdentity::new(identity).expect("the key belongs to the certificate");
    if state.in_raft {
        Manager::lock_store(&raft, lock.as_ref(), None).expect("the key of the Raft data is readable");
    }
}

#[test]
fn power_cut_leaves_a_complete_membership_or_none() {
    check_power_cuts("power_loss::writer", Cuts { runs: 1, states: 5, at_least: 500 }, check);
}
