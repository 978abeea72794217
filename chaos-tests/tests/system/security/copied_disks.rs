//! Tests servers that start from a copy of a node's disk, such as a provider's snapshot.

use std::path::{Path, PathBuf};

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};
use skep_model::NodeRole;
use tonic::Code;

use crate::security::attackers::{assert_all_refused, connect_as, follow_events, identity, manager_calls, run_on};

/// Copies the files that make a host a node.
fn take_snapshot(host: &Host) -> PathBuf {
    let snapshot = host.dir().join("snapshot");
    host.pause_daemon(true);
    let copied = host.exec("cp", &["-a", host.data().join("swarm").to_str().unwrap(), snapshot.to_str().unwrap()]);
    host.pause_daemon(false);
    assert!(copied.success, "{copied:?}");
    snapshot
}

fn start_from(host: &Host, snapshot: &Path) {
    let script = format!("rm -rf $0/swarm; cp -a {} $0/swarm", snapshot.display());
    assert!(host.exec("sh", &["-ec", &script, host.data().to_str().unwrap()]).success);
    host.start_daemon();
}

#[track_caller]
pub(crate) fn await_output(host: &Host, command: &[&str], expected: &str) -> String {
    let mut text = String::new();
    wait_until(&format!("{command:?} prints {expected:?}"), LIMIT, || {
        let ran = host.run(command);
        text = (ran.stdout + &ran.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
        (text.contains(expected), text.clone())
    });
    text
}

#[test]
fn copy_of_a_worker_gets_nothing_until_an_admin_chooses_it() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm_of(2, 1);
    let [manager, original, copy] = [1, 2, 3].map(|number| cluster.host(number));
    let id = identity(original).peer.node().to_string();
    copy.stop_daemon();
    let snapshot = take_snapshot(original);
    start_from(copy, &snapshot);
    let copied_key = std::fs::read(snapshot.join("overlay.key")).unwrap();
    let has_copied_key = |host: &Host| {
        std::fs::read(host.data().join("swarm/overlay.key")).unwrap().chunks(32).any(|key| key == copied_key)
    };

    let problem = await_output(manager, &["why"], "Two hosts claim to be node n2");
    for host in [original, copy] {
        assert!(problem.contains(&format!("skep node trust n2 {}", host.addr())), "{problem}");
    }
    assert!(manager.fails(&["node", "promote", "n2"]).contains("skep node trust"));
    manager.ok(&["service", "create", "-d", "--name", "web", "--constraint", "node.role==worker", "skep/whoami"]);
    manager.await_replicas("web", "1/1");

    // The original has replaced the shared key, so the copy cannot take over while the original is away.
    await_output(copy, &["info"], "has replaced");
    assert!(has_copied_key(copy) && !has_copied_key(original), "the copy cannot use the node's tunnels");
    original.stop_daemon();
    await_output(manager, &["why"], "Node n2 is down");
    assert!(copy.running().is_empty() && !copy.log().contains("opened a session"), "{}", copy.log());
    original.start_daemon();
    let status = ["node", "inspect", "--format", "{{.Status.State}} {{.Status.Addr}}", &id];
    await_output(manager, &status, &format!("ready {}", original.addr()));

    manager.ok(&["node", "trust", "n2", copy.addr()]);
    await_output(manager, &status, &format!("ready {}", copy.addr()));
    wait_until("the chosen host runs the task", LIMIT, || (!copy.running().is_empty(), copy.log()));
    await_output(original, &["info"], "has replaced");
    wait_until("the chosen host has new tunnels", LIMIT, || (!has_copied_key(copy), copy.log()));
    manager.ok(&["node", "promote", &id]);
    await_output(copy, &["node", "ls"], "Reachable");
    assert_eq!(identity(original).peer.role(), NodeRole::Worker);
}

#[test]
fn replaced_key_of_a_manager_is_refused_until_its_server_is_readmitted() {
    require_root!();
    let cluster = TestCluster::new(5);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm_of(4, 3);
    let [first, manager, worker, copy] = [1, 3, 4, 5].map(|number| cluster.host(number));
    let old = identity(manager);
    let serves_old_key = |host: &Host| run_on(copy, async { follow_events(old.clone(), host.addr()).await.is_some() });
    wait_until("the worker serves the manager", LIMIT, || (serves_old_key(worker), String::new()));

    // The copy makes the manager renew its key.
    let snapshot = take_snapshot(manager);
    copy.stop_daemon();
    start_from(copy, &snapshot);
    for host in [first, worker] {
        wait_until("the node refuses the old key", LIMIT, || (!serves_old_key(host), host.name().to_owned()));
    }
    let calls = run_on(copy, async { manager_calls(connect_as(old.clone())).await });
    assert_all_refused(&calls, &[Code::PermissionDenied]);
    copy.stop_daemon();
    first.ok(&["node", "trust", "n3", manager.addr()]);
    await_output(first, &["why"], "No problems");

    // The server returns to its snapshot. The leader must not send the log to it.
    manager.power().cut();
    manager.reconnect();
    start_from(manager, &snapshot);
    await_output(first, &["why"], "Node n3 is down");
    await_output(first, &["why"], &format!("skep node trust n3 {}", manager.addr()));
    await_output(manager, &["node", "ls"], "skep node trust");
    let reachability = ["node", "inspect", "--format", "<{{.ManagerStatus.Reachability}}>", "n3"];
    await_output(first, &reachability, "<unreachable>");

    first.ok(&["node", "trust", "n3", manager.addr()]);
    await_output(manager, &reachability, "<reachable>");
    wait_until("the old key is replaced again", LIMIT, || (!serves_old_key(first), String::new()));
    await_output(manager, &["why"], "No problems");
}

#[test]
fn manager_with_an_old_state_accepts_newer_keys() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    let promote_both = || {
        first.ok(&["node", "promote", "n2", "n3"]);
        wait_until("both nodes have joined the Raft group", LIMIT, || {
            let states =
                [second, third].map(|host| std::fs::read_to_string(host.data().join("swarm/state.json")).unwrap());
            let has_joined =
                |state: &String| serde_json::from_str::<serde_json::Value>(state).unwrap()["in_raft"] == true;
            (states.iter().all(has_joined), states.concat())
        });
    };

    // The backup is two renewals behind the other nodes.
    let backup = take_snapshot(first);
    promote_both();
    first.ok(&["node", "demote", "n2", "n3"]);
    wait_until("both nodes are workers again", LIMIT, || {
        ([second, third].iter().all(|host| identity(host).peer.role() == NodeRole::Worker), second.log())
    });
    first.stop_daemon();
    start_from(first, &backup);
    first.ok(&["swarm", "init", "--force-new-cluster"]);
    promote_both();

    // A manager misses the renewals of both others.
    first.stop_daemon();
    let before = [second, third].map(|host| identity(host).peer.key);
    second.ok(&["swarm", "ca", "--rotate", "--detach"]);
    wait_until("both managers have new keys", LIMIT, || {
        ([second, third].iter().all(|host| !before.contains(&identity(host).peer.key)), second.log())
    });
    first.start_daemon();
    await_output(first, &["swarm", "inspect", "--format", "<{{.RootRotationInProgress}}>"], "<false>");
}

#[test]
fn connected_worker_does_not_follow_a_copy_of_the_only_manager() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm_of(2, 1);
    let [original, worker, copy] = [1, 2, 3].map(|number| cluster.host(number));
    copy.stop_daemon();
    // If the original noticed the copy, it would replace its key, and the worker would refuse the copy for that reason alone.
    assert!(copy.exec("ip", &["route", "add", "unreachable", original.addr()]).success);
    start_from(copy, &take_snapshot(original));
    await_output(copy, &["node", "ls"], "Down");
    assert!(copy.fails(&["swarm", "reconnect", worker.addr()]).contains("not back"));

    original.stop_daemon();
    original.start_daemon();
    wait_until("the worker has a new session", LIMIT, || {
        (worker.log().matches("opened a session").count() > 1, worker.log())
    });
    assert!(copy.ok(&["node", "ls"]).contains("Down"));
}
