//! Tests that managers notice when their copies of the cluster's state differ, and that the remedies work.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};
use skep_pki::Cipher;

use crate::security::copied_disks::await_output;

const ORIGINAL: &str = "the-original-value";
/// Has the same length as [`ORIGINAL`], so that the log entry stays readable.
const FALSIFIED: &str = "the-modified-value";

/// Creates a config whose label has the value [`ORIGINAL`] on all managers.
fn create_config(cluster: &TestCluster) {
    cluster.host(1).ok(&["config", "create", "--label", &format!("value={ORIGINAL}"), "settings", "/etc/hostname"]);
    cluster.hosts().for_each(|host| await_label(host, ORIGINAL));
}

#[track_caller]
fn await_label(host: &Host, value: &str) {
    await_output(host, &["config", "inspect", "--format", "{{.Spec.Labels.value}}", "settings"], value);
}

/// Changes the label in the log of a stopped manager. The entry is encrypted again, so only a comparison can notice that.
fn falsify_label(host: &Host) {
    let dir = host.data().join("swarm/raft");
    let key_file = std::fs::read_to_string(dir.join("data.key")).unwrap();
    let key = hex::decode(key_file.lines().last().unwrap()).unwrap();
    let cipher = Cipher::new(&key.try_into().unwrap());
    let path = dir.join("store/db/log/0000000001");
    let mut segment = std::fs::read(&path).unwrap();

    // Each record is sealed with the tag of its predecessor, so all later ones change, too.
    let (mut changed, mut offset, mut old_tag, mut new_tag) = (0, 0, [0; 16], [0; 16]);
    while let len @ 1.. = u32::from_be_bytes(*segment[offset..].first_chunk().unwrap()) as usize {
        let context =
            |tag: [u8; 16]| [&b"segment/"[..], &1u64.to_be_bytes(), &(offset as u64).to_be_bytes(), &tag].concat();
        let sealed = &mut segment[offset + 4..][..len];
        let mut record = cipher.open(&context(old_tag), sealed).unwrap();
        if let Some(start) = record.windows(ORIGINAL.len()).position(|bytes| bytes == ORIGINAL.as_bytes()) {
            record[start..][..FALSIFIED.len()].copy_from_slice(FALSIFIED.as_bytes());
            changed += 1;
        }
        old_tag = *sealed.last_chunk().unwrap();
        sealed.copy_from_slice(&cipher.seal(&context(new_tag), &record));
        new_tag = *sealed.last_chunk().unwrap();
        offset += 4 + len;
    }
    std::fs::write(path, segment).unwrap();
    assert_eq!(changed, 1);
}

/// Returns how often all `managers` have answered a leader, without any doubt afterwards.
pub(crate) fn agreements(cluster: &TestCluster, managers: usize) -> usize {
    let line = format!("compared the state of the managers answers={managers} in_doubt=0");
    cluster.hosts().map(|host| host.log().matches(&line).count()).sum()
}

/// Follows the remedy: demotes `odd`, and promotes it again. Checks that all managers agree afterwards.
fn replace_state(cluster: &TestCluster, odd: &Host, other: &Host) {
    let managers = cluster.hosts().count();
    let before = agreements(cluster, managers);
    other.ok(&["node", "demote", odd.name()]);
    await_output(odd, &["status"], "is a worker");
    other.ok(&["node", "promote", odd.name()]);

    wait_until("the managers agree", LIMIT, || (agreements(cluster, managers) > before, other.log()));
    for host in cluster.hosts() {
        await_label(host, ORIGINAL);
        await_output(host, &["why"], "No problems");
    }
}

#[test]
fn leader_with_another_state_is_named_and_gets_a_new_copy() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let [first, odd, third] = [1, 2, 3].map(|number| cluster.host(number));
    create_config(&cluster);
    // `third` misses a write, so its log is too short to win the next election against `odd`.
    third.stop_daemon();
    odd.ok(&["config", "create", "later", "/etc/hostname"]);
    [first, odd].into_iter().for_each(Host::stop_daemon);
    falsify_label(odd);
    third.start_daemon_with_slow_elections();
    odd.start_daemon();
    await_label(odd, FALSIFIED);
    assert_eq!(cluster.leader(2), 2);

    let problem = await_output(third, &["why"], "on n2, n3 differ, and Skep cannot tell which is right");
    assert!(problem.contains("Start any manager that is down"), "{problem}");
    first.start_daemon();
    let problem = await_output(third, &["why"], "Manager n2 disagrees with the others");
    assert!(problem.contains("skep node demote n2") && !problem.contains("cannot tell"), "{problem}");
    await_output(first, &["status"], "n2 disagrees with the others");

    // Skep has repaired nothing.
    await_label(odd, FALSIFIED);
    replace_state(&cluster, odd, first);
}

#[test]
fn admin_chooses_between_two_managers_that_disagree() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    let [first, odd] = [1, 2].map(|number| cluster.host(number));
    create_config(&cluster);
    odd.stop_daemon();
    falsify_label(odd);
    // A manager that returns is compared at once, but only if the leader has noticed its absence.
    await_output(first, &["node", "ls"], "does not have a leader");
    odd.start_daemon();

    await_output(first, &["why"], "on n1, n2 differ, and Skep cannot tell which is right");
    replace_state(&cluster, odd, first);
}
