//! Tests which nodes `skep node add` and `skep node rm` make managers.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use skep_chaos_tests::{CommandOutput, Host, TestCluster, program, require_root};

/// Replaces `ssh`. Skips the installation, and runs other commands in the network of the process `HOST_PID`,
/// against the daemon at `SKEP_HOST`. Once that host has joined, it reports `FALSE_ID` as its node ID, if that is set.
const SSH: &str = r#"#!/bin/sh
case "$*" in *ForwardAgent=no*) ;; *) echo "the agent may be forwarded" >&2; exit 255 ;; esac
for line; do :; done
case "$line" in
    *skep-new*) cat >/dev/null ;;
    *NodeID*) id=$(sh -c "$line"); [ -z "$id" ] || echo "${FALSE_ID:-$id}" ;;
    "sh -c"*) exec nsenter -n -t "$HOST_PID" sh -c "$line" ;;
esac
"#;

/// Runs `skep node add`.
pub(crate) fn add(manager: &Host, host: &Host, flags: &[&str], false_id: &str) -> CommandOutput {
    let bin = manager.dir().join("bin");
    if fs::create_dir(&bin).is_ok() {
        symlink(program(), bin.join("skep")).unwrap();
        fs::write(bin.join("ssh"), SSH).unwrap();
        fs::set_permissions(bin.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let variables = [
        format!("PATH={}:/usr/bin:/bin", manager.dir().join("bin").display()),
        format!("SKEP_HOST={}", host.socket()),
        format!("FALSE_ID={false_id}"),
        format!("HOST_PID={}", host.holder_pid()),
    ];
    let command = ["skep", "-H", &manager.socket(), "node", "add", "--program", "/bin/true", host.name()];
    manager.exec("env", &[&variables.each_ref().map(String::as_str)[..], &command, flags].concat())
}

#[test]
fn only_nodes_that_were_added_as_possible_managers_are_promoted() {
    require_root!();
    let cluster = TestCluster::new(6);
    cluster.hosts().for_each(Host::start_daemon);
    let manager = cluster.host(1);
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    let managers = || manager.ok(&["node", "ls", "-f", "role=manager", "--format", "{{.Hostname}}"]).replace('\n', " ");
    let add_honest = |number: usize, flags: &[&str]| {
        let added = add(manager, cluster.host(number), flags, "");
        assert!(added.success, "{added:?}");
    };

    let token = manager.ok(&["swarm", "join-token", "-q", "worker"]);
    cluster.host(2).ok(&["join", token.trim(), manager.addr()]);
    add_honest(3, &["--worker"]);
    add_honest(4, &[]);
    assert_eq!(managers(), "n1 ");

    // A host names the worker n2: first after its join, then as if it had been a member before.
    let worker = cluster.host(2).ok(&["info", "--format", "{{.Swarm.NodeID}}"]);
    for reason in ["no such node has just joined", "cannot be verified"] {
        let refused = add(manager, cluster.host(5), &["--manager"], worker.trim());
        assert!(!refused.success && refused.stderr.contains(reason), "{refused:?}");
    }
    assert!(add(manager, cluster.host(5), &[], worker.trim()).success);
    assert_eq!(managers(), "n1 ");

    add_honest(6, &[]);
    assert_eq!(managers(), "n1 n4 n6 ");
    manager.ok(&["node", "demote", "n6"]);
    manager.ok(&["node", "rm", "n5"]);
    for (node, label) in [("n4", true), ("n6", false)] {
        assert_eq!(manager.ok(&["node", "inspect", node]).contains("AutoPromote"), label, "{node}");
        assert_eq!(manager.ok(&["node", "inspect", "--format", "{{.Spec.Role}}", node]), "worker\n");
    }
}

#[test]
fn demotion_ends_a_promotion_that_cannot_finish() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let [manager, worker] = [1, 2].map(|number| crate::shop::terminal(cluster.host(number)));
    // The new manager cannot join, so the promotion certainly still runs.
    worker.ok("nft 'add table inet block; add chain inet block in { type filter hook input priority 0; }; add rule inet block in tcp dport 2377 drop'");
    manager.ok("skep node update --role manager n2 >/dev/null 2>&1 &");
    let raft = cluster.host(2).data().join("swarm/raft").display().to_string();
    worker.awaits(&format!("test -d {raft} && echo promoted"), "promoted");
    manager.ok("skep node update --role worker n2");
    worker.awaits(&format!("test -d {raft} || echo demoted"), "demoted");
    let log = cluster.host(2).log();
    assert!(!log.contains("cannot change the node's role"), "the promotion has waited for its time-out: {log}");
}
