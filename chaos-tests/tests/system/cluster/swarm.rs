//! Tests a swarm during failures and changes: lost leaders, disconnected nodes, killed daemons,
//! changed roles, invalid join tokens and damaged stores.

use std::process::Command;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

#[test]
fn tasks_keep_running_when_leaders_fail() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    cluster.host(1).ok(&["service", "create", "-d", "--name", "web", "--replicas", "3", "skep/whoami"]);
    cluster.host(1).await_replicas("web", "3/3");
    let before: Vec<_> = cluster.hosts().map(Host::running).collect();

    let killed = cluster.leader(1);
    let other = if killed == 1 { 2 } else { 1 };
    cluster.host(killed).kill_daemon();
    let start = Instant::now();
    wait_until("a write is accepted after kill -9", LIMIT, || {
        let ran = cluster.host(other).run(&["service", "update", "-d", "--label", "a=1", "web"]);
        (ran.success, ran.stderr)
    });
    eprintln!("first write after kill -9 of the leader: {:?}", start.elapsed());
    cluster.host(killed).start_daemon();
    let disconnected = cluster.leader(other);
    let third = (1..=3).find(|&n| n != disconnected).unwrap();
    cluster.host(disconnected).disconnect();
    wait_until("a write is accepted after the leader was disconnected", LIMIT, || {
        let ran = cluster.host(third).run(&["service", "update", "-d", "--label", "a=2", "web"]);
        (ran.success, ran.stderr)
    });
    // A manager without a majority rejects writes, and also reads, which might be outdated.
    let refused = cluster.host(disconnected).fails(&["service", "ls"]);
    assert!(refused.contains("does not have a leader"), "{refused}");
    let refused = cluster.host(disconnected).fails(&["service", "scale", "-d", "web=1"]);
    assert!(refused.contains("does not have a leader"), "{refused}");
    cluster.host(disconnected).reconnect();
    cluster.host(disconnected).await_replicas("web", "3/3");
    wait_until("each slot has exactly one task", LIMIT, || {
        let slots = cluster.tasks_per_slot();
        (slots.len() == 3 && slots.values().all(|&count| count == 1), format!("{slots:?}"))
    });
    let label = cluster.host(disconnected).ok(&["service", "inspect", "--format", "{{.Spec.Labels.a}}", "web"]);
    assert_eq!(label.trim(), "2", "the reconnected manager has the acknowledged write");
    for untouched in (1..=3).filter(|&n| n != killed && n != disconnected) {
        let (before, now) = (&before[untouched - 1], cluster.host(untouched).running());
        assert!(
            before.iter().all(|task| now.contains(task)),
            "tasks on n{untouched} were restarted: {before:?}, now {now:?}"
        );
    }
}

/// Tests a leader whose process hangs. Its kernel keeps the TCP connections open, so workers must
/// detect the failure by a timeout.
#[test]
fn workers_leave_a_leader_that_hangs() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let hung = cluster.leader(1);
    let other = if hung == 1 { 2 } else { 1 };
    cluster.host(hung).pause_daemon(true);
    let constraint = ["--constraint", "node.role==worker"];
    wait_until("a service is created", LIMIT, || {
        let create = ["service", "create", "-d", "--name", "web"];
        let ran = cluster.host(other).run(&[&create[..], &constraint, &["skep/whoami"]].concat());
        (ran.success || ran.stderr.contains("exists"), ran.stderr)
    });
    cluster.host(other).await_replicas("web", "1/1");
    let nodes =
        cluster.host(other).ok(&["node", "ls", "--filter", "role=worker", "--format", "{{.Hostname}} {{.Status}}"]);
    assert_eq!(nodes.trim(), "n4 Ready", "the worker never counts as down");
    cluster.host(hung).pause_daemon(false);
}

#[test]
fn tasks_of_a_lost_worker_are_replaced_and_stopped_when_it_returns() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/whoami"]);
    manager.await_replicas("web", "6/6");

    // If a daemon pauses for a second, its tasks are not moved.
    let before = cluster.running();
    cluster.host(3).pause_daemon(true);
    std::thread::sleep(Duration::from_secs(1));
    cluster.host(3).pause_daemon(false);
    manager.await_replicas("web", "6/6");
    assert_eq!(before, cluster.running(), "no task has moved");

    cluster.host(3).disconnect();
    let start = Instant::now();
    wait_until("six replicas run without n3", LIMIT, || {
        let slots: usize = [1, 2].iter().map(|&n| cluster.host(n).running().len()).sum();
        (slots == 6, format!("{slots}\n{}", manager.ok(&["service", "ps", "web"])))
    });
    eprintln!("six replicas again after a node was lost: {:?}", start.elapsed());
    assert_eq!(cluster.host(3).running().len(), 2, "the disconnected node keeps its containers running");
    cluster.host(3).reconnect();
    wait_until("the reconnected node stops its replaced tasks", LIMIT, || {
        (cluster.host(3).running().is_empty(), format!("{:?}", cluster.host(3).running()))
    });
    manager.await_replicas("web", "6/6");
}

#[test]
fn containers_keep_running_when_daemons_crash_and_restart() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    cluster.host(1).ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/whoami"]);
    cluster.host(1).await_replicas("web", "6/6");
    let before = cluster.running();
    cluster.hosts().for_each(Host::kill_daemon);
    for (name, pid) in &before {
        assert!(std::path::Path::new(&format!("/proc/{pid}")).exists(), "{name} stopped with the daemons");
    }
    cluster.hosts().for_each(Host::start_daemon);
    cluster.host(2).await_replicas("web", "6/6");
    cluster.host(1).stop_daemon();
    cluster.host(1).start_daemon();
    cluster.host(1).await_replicas("web", "6/6");
    assert_eq!(before, cluster.running(), "the same processes are still running");

    // If a container exits while the daemon is down, the restarted daemon reports the exit.
    let (name, pid) = cluster.host(1).running().first().cloned().unwrap();
    cluster.host(1).kill_daemon();
    assert!(Command::new("kill").args(["-9", &pid.to_string()]).status().unwrap().success());
    cluster.host(1).start_daemon();
    wait_until("the exit during the daemon's downtime is reported", LIMIT, || {
        let list = cluster.host(1).ok(&["service", "ps", "--no-trunc", "web"]);
        (list.contains("non-zero exit (137)"), format!("{name}: {list}"))
    });
    cluster.host(1).await_replicas("web", "6/6");
}

#[test]
fn restarted_leader_creates_no_duplicate_tasks() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    // No node matches the constraint, so the tasks stay pending and start no containers.
    let nowhere = ["--constraint", "node.labels.nowhere==1"];
    host.ok(
        &[&["service", "create", "-d", "--name", "many", "--replicas", "0"], &nowhere[..], &["skep/whoami"]].concat()
    );
    for round in 1..=4_usize {
        let replicas = round * 2000;
        host.ok(&["service", "scale", "-d", &format!("many={replicas}")]);
        wait_until("all tasks are stored", LIMIT, || {
            let count = tasks_of(host, "many");
            (count >= replicas, count.to_string())
        });
        host.kill_daemon();
        host.start_daemon();
        // Updating a node makes the orchestrator reconcile all services. Any duplicate tasks would
        // remain and be counted.
        host.ok(&["node", "update", "--label-add", &format!("round={round}"), "n1"]);
        assert_eq!(tasks_of(host, "many"), replicas);
    }
}

fn tasks_of(host: &Host, service: &str) -> usize {
    let path = format!("/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D");
    let response = host.api().get(&path).expect("the daemon responds");
    response.body.as_array().map_or(0, Vec::len)
}

#[test]
fn nodes_are_labelled_drained_promoted_demoted_and_removed() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.ok(&["node", "update", "--label-add", "zone=a", "n2"]);
    manager.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "near",
        "--replicas",
        "2",
        "--constraint",
        "node.labels.zone==a",
        "skep/whoami",
    ]);
    manager.ok(&["service", "create", "-d", "--name", "all", "--mode", "global", "skep/whoami"]);
    manager.await_replicas("near", "2/2");
    manager.await_replicas("all", "3/3");
    assert_eq!(cluster.host(2).running().len(), 3, "two tasks of near and one of all");

    manager.ok(&["node", "update", "--availability", "drain", "n2"]);
    wait_until("n2 has no running tasks", LIMIT, || {
        (cluster.host(2).running().is_empty(), format!("{:?}", cluster.host(2).running()))
    });
    wait_until("the tasks report why they are pending", LIMIT, || {
        let list = manager.ok(&["service", "ps", "--no-trunc", "near"]);
        let has_reasons = list.contains("1 node not available for new tasks")
            && list.contains("scheduling constraints not satisfied on 2 nodes");
        (has_reasons, list)
    });
    manager.ok(&["node", "update", "--availability", "active", "n2"]);
    manager.await_replicas("near", "2/2");

    manager.ok(&["node", "promote", "n2"]);
    wait_until("n2 is a manager", LIMIT, || {
        let ran = cluster.host(2).run(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]);
        (
            ran.stdout.replace("Leader", "Reachable").contains("n2 Reachable"),
            format!("{ran:?}\n{}", cluster.host(2).log()),
        )
    });
    cluster.host(2).ok(&["service", "scale", "-d", "near=3"]);
    manager.await_replicas("near", "3/3");
    cluster.host(2).ok(&["node", "demote", "n2"]);
    wait_until("n2 is a worker again", LIMIT, || {
        let ran = cluster.host(2).run(&["node", "ls"]);
        (ran.stderr.contains("not a swarm manager"), format!("{ran:?}\n{}", cluster.host(2).log()))
    });
    let refused = manager.fails(&["node", "demote", "n1"]);
    assert!(refused.contains("last manager"), "{refused}");

    // A name that is unknown does not keep the other nodes from being removed.
    let ran = manager.run(&["node", "rm", "nope", "n3"]);
    assert!(!ran.success && ran.stderr.contains("nope") && ran.stdout.contains("Removed n3"), "{ran:?}");
    wait_until("the removed node has left the cluster", LIMIT, || {
        let state = cluster.host(3).ok(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
        (state.trim() == "inactive", state)
    });
    wait_until("the node that has left removes its tasks' containers", LIMIT, || {
        let running = cluster.host(3).running();
        (running.is_empty(), format!("{running:?}"))
    });
}

#[test]
fn invalid_and_rotated_join_tokens_are_rejected() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon);
    let (first, second, third) = (cluster.host(1), cluster.host(2), cluster.host(3));
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    let token = first.ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();
    let target = format!("{}:2377", first.addr());
    let refused = second.fails(&["swarm", "join", "--token", "SWMTKN-1-abc-def", &target]);
    assert!(refused.contains("invalid join token"), "{refused}");

    // Build a join token with the right CA digest but a wrong secret.
    let (head, _) = token.rsplit_once('-').unwrap();
    let forged = format!("{head}-{}", "0".repeat(25));
    let refused = second.fails(&["swarm", "join", "--token", &forged, &target]);
    assert!(refused.contains("a valid join token is necessary"), "{refused}");

    // The node detects a token of another swarm by its CA digest, and does not send it to the
    // manager.
    third.ok(&["swarm", "init", "--advertise-addr", third.addr()]);
    let other = third.ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();
    let refused = second.fails(&["swarm", "join", "--token", &other, &target]);
    assert!(refused.contains("another cluster"), "{refused}");

    first.ok(&["swarm", "join-token", "--rotate", "worker"]);
    let refused = second.fails(&["swarm", "join", "--token", &token, &target]);
    assert!(refused.contains("rotated"), "{refused}");
    let state = second.ok(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
    assert_eq!(state.trim(), "inactive", "failed joins leave the node unchanged");
    let fresh = first.ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();

    // After the join, the cluster knows the node's name, even if the link is slow.
    let _link = second.move_away(Duration::from_millis(200));
    second.ok(&["swarm", "join", "--token", &fresh, &target]);
    first.ok(&["node", "update", "--label-add", "disk=ssd", "n2"]);
    let refused = second.fails(&["swarm", "init"]);
    assert!(refused.contains("already part of a swarm"), "{refused}");
}

#[test]
fn damaged_store_is_never_used_and_does_not_stop_the_daemon() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    for number in 0..20 {
        let name = format!("s{number}");
        host.ok(&["service", "create", "-d", "--name", &name, "--replicas", "0", "skep/whoami"]);
    }
    let container = host.ok(&["run", "-d", "skep/whoami"]).trim().to_owned();
    host.stop_daemon();
    let database = host.data().join("swarm/raft/store/db/db");
    let good = std::fs::read(&database).unwrap();
    let written = good.iter().rposition(|&byte| byte != 0).unwrap();
    let mut bad = good.clone();
    bad[written / 4..written].iter_mut().for_each(|byte| *byte ^= 0x5a);
    std::fs::write(&database, &bad).unwrap();
    host.start_daemon();
    let error = host.fails(&["service", "ls"]);
    assert!(error.contains("the manager on this node is not running") && error.contains("is damaged"), "{error}");
    host.ok(&["restart", "-t", "0", &container]);

    // Replace the file atomically, because the daemon tries to open it every few seconds.
    let repaired = host.dir().join("repaired");
    std::fs::write(&repaired, &good).unwrap();
    std::fs::rename(&repaired, &database).unwrap();
    wait_until("the manager restarts once its store is repaired", LIMIT, || {
        let ran = host.run(&["service", "ls", "-q"]);
        (ran.stdout.lines().count() == 20, format!("{ran:?}"))
    });

    host.stop_daemon();
    std::fs::write(host.data().join("swarm/raft/store/watermark"), [7; 16]).unwrap();
    host.start_daemon();
    wait_until("the manager warns that it cannot check its log", LIMIT, || {
        (host.log().contains("watermark is damaged"), host.log())
    });

    let key = host.data().join("swarm/raft/data.key");
    host.stop_daemon();
    std::fs::write(&key, "skep-data-key 1 plain\nnonsense\n").unwrap();
    host.start_daemon();
    let error = host.fails(&["service", "ls"]);
    assert!(error.contains("is damaged"), "{error}");
    host.ok(&["swarm", "leave", "--force"]);
    host.ok(&["swarm", "init"]);
    assert_eq!(host.ok(&["service", "ls", "-q"]), "");
}

#[test]
fn snapshots_follow_the_configured_interval_and_survive_restarts() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["swarm", "update", "--snapshot-interval", "10"]);
    host.ok(&["service", "create", "-d", "--name", "web", "--replicas", "0", "skep/whoami"]);
    let snapshots = || host.log().matches("requested a snapshot").count();
    for numbers in [0..15, 15..30] {
        let before = snapshots();
        for number in numbers {
            host.ok(&["service", "update", "-d", "--label", &format!("n={number}"), "web"]);
        }
        wait_until("another snapshot is taken", LIMIT, || (snapshots() > before, host.log()));
    }
    host.kill_daemon();
    host.start_daemon();
    let label = host.ok(&["service", "inspect", "--format", "{{.Spec.Labels.n}}", "web"]);
    assert_eq!(label.trim(), "29");
}

#[test]
fn leader_transfers_leadership_when_it_stops() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    cluster.host(1).ok(&["service", "create", "-d", "--name", "web", "--replicas", "0", "skep/whoami"]);
    let leader = cluster.leader(1);
    let other = if leader == 1 { 2 } else { 1 };
    cluster.host(leader).stop_daemon();
    cluster.host(other).ok(&["service", "update", "-d", "--label", "a=1", "web"]);
    assert!(cluster.host(leader).log().contains("transferred=true"), "{}", cluster.host(leader).log());
    cluster.host(leader).start_daemon_with_slow_elections();
    let found = cluster.host(leader).ok(&["service", "inspect", "--format", "{{.Spec.Labels.a}}", "web"]);
    assert_eq!(found.trim(), "1");
}

#[test]
fn managers_export_metrics_of_the_swarm_and_workers_their_own() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    cluster.host(1).ok(&["service", "create", "-d", "--name", "web", "--replicas", "3", "skep/whoami"]);
    cluster.host(1).await_replicas("web", "3/3");
    let mut managers = Vec::new();
    wait_until("both managers export the running tasks, and one is the leader", LIMIT, || {
        managers = Vec::from([1, 2].map(|number| cluster.host(number).metrics()));
        // Either manager may be the leader, because a busy machine can cause an election.
        managers.sort_by_key(|metrics| metrics.get("swarm_raft_reachable_members") == Some(&2.0));
        let has_tasks =
            managers.iter().all(|metrics| metrics.get("swarm_manager_tasks{state=\"running\"}") == Some(&3.0));
        let has_leader = managers.iter().map(|metrics| metrics["swarm_manager_leader"]).eq([0.0, 1.0]);
        (
            has_tasks && has_leader && managers[1].get("swarm_raft_reachable_members") == Some(&2.0),
            format!("{managers:?}"),
        )
    });
    let leader = &managers[1];
    for (name, value) in [
        ("swarm_manager_nodes{state=\"ready\"}", 3.0),
        ("swarm_manager_services", 1.0),
        ("swarm_raft_members", 2.0),
        ("engine_daemon_container_states_containers{state=\"running\"}", 1.0),
    ] {
        assert_eq!(leader.get(name), Some(&value), "{name}: {leader:?}");
    }
    assert!(leader["swarm_raft_log_entries_total"] >= leader["swarm_raft_applied_index"], "{leader:?}");
    assert!(leader["swarm_raft_log_flushes_total"] > 0.0, "{leader:?}");
    let worker = cluster.host(3).metrics();
    assert_eq!(worker["swarm_node_manager"], 0.0);
    assert!(!worker.contains_key("swarm_manager_services"), "{worker:?}");
}

/// Returns the names of the key files on a manager's disk, and whether each of them is locked.
fn keys_on_disk(host: &Host) -> Vec<(String, bool)> {
    let dir = host.data().join("swarm");
    let paths = ["certificates/swarm-node.key", "certificates/swarm-node.lock", "raft/data.key"];
    let read = |path: &str| {
        let text = std::fs::read_to_string(dir.join(path)).ok()?;
        Some((path.rsplit('/').next().unwrap().to_owned(), text.starts_with("skep-locked 1\n")))
    };
    paths.into_iter().filter_map(read).collect()
}

#[track_caller]
fn await_keys(host: &Host, locked: bool) {
    wait_until(&format!("the keys of {} follow the cluster's autolock setting", host.name()), LIMIT, || {
        let keys = keys_on_disk(host);
        let lock = keys.iter().any(|(name, _)| name.ends_with(".lock"));
        (lock == locked && keys.iter().all(|(_, is_locked)| *is_locked == locked), format!("{keys:?}"))
    });
}

fn unlock(host: &Host, key: &str) -> skep_chaos_tests::CommandOutput {
    let skep = skep_chaos_tests::program();
    let script = format!("echo '{key}' | {} -H {} swarm unlock", skep.display(), host.socket());
    host.exec("sh", &["-c", &script])
}

fn state_of(host: &Host) -> String {
    host.run(&["info", "-f", "{{.Swarm.LocalNodeState}}"]).stdout.trim().to_owned()
}

fn lock_of(host: &Host) -> Vec<u8> {
    std::fs::read(host.data().join("swarm/certificates/swarm-node.lock")).unwrap()
}

fn restart(host: &Host) {
    host.kill_daemon();
    host.start_daemon();
}

fn key_of(host: &Host) -> String {
    host.ok(&["swarm", "unlock-key", "-q"]).trim().to_owned()
}

#[test]
fn restarted_managers_of_a_locked_swarm_wait_for_its_key() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let first = cluster.host(1);
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "-p", "8080:8000", "skep/whoami"]);
    first.await_replicas("web", "4/4");
    assert!(first.fails(&["swarm", "unlock-key"]).contains("no unlock key is set"));
    assert!(unlock(first, "x").stderr.contains("not locked"));
    let output = first.ok(&["swarm", "update", "--autolock"]);
    let key = key_of(cluster.host(2));
    assert!(output.contains(&key) && key.starts_with("SWMKEY-1-"), "{output}");
    (1..=3).for_each(|manager| await_keys(cluster.host(manager), true));
    await_keys(cluster.host(4), false);

    // A restarted manager keeps its containers running, but serves no cluster commands until it
    // gets the unlock key.
    let second = cluster.host(2);
    let before = second.running();
    restart(second);
    assert_eq!((state_of(second).as_str(), second.running()), ("locked", before));
    // The locked node still forwards requests through the routing mesh.
    let responses: Vec<_> = (0..8).map(|_| cluster.host(4).curl(&format!("http://{}:8080/", second.addr()))).collect();
    assert!(responses.iter().all(|response| response.contains(cluster.host(4).addr())), "{responses:?}");
    for args in [&["node", "ls"][..], &["service", "ls"], &["swarm", "init"], &["swarm", "leave"]] {
        assert!(second.fails(args).contains("lock"), "{args:?}");
    }
    first.ok(&["service", "update", "-d", "--label", "a=1", "web"]);
    let other = key.replace(&key[12..16], "AAAA");
    for wrong in ["", "SWMKEY-1-", &other] {
        assert!(unlock(second, wrong).stderr.contains("invalid key"), "{wrong}");
    }
    let unlocked = unlock(second, &key);
    assert!(unlocked.success, "{unlocked:?}");
    wait_until("the unlocked manager serves requests", LIMIT, || {
        let ran = second.run(&["service", "inspect", "-f", "{{json .Spec.Labels}}", "web"]);
        (ran.stdout.contains(r#""a":"1""#) && state_of(second) == "active", format!("{ran:?}"))
    });

    // Restart all managers, one of which was down when the key was rotated.
    cluster.host(3).kill_daemon();
    let locks = [1, 2].map(|manager| lock_of(cluster.host(manager)));
    let new = first.ok(&["swarm", "unlock-key", "--rotate", "-q"]).trim().to_owned();
    assert_ne!(new, key);
    let unlocks = |host: &Host, key: &str| unlock(host, key).success;
    wait_until("both running managers have received the new key", LIMIT, || {
        let now = [1, 2].map(|manager| lock_of(cluster.host(manager)));
        (now[0] != locks[0] && now[1] != locks[1], String::new())
    });
    (1..=2).for_each(|manager| cluster.host(manager).kill_daemon());
    (1..=3).for_each(|manager| cluster.host(manager).start_daemon());
    assert!(!unlocks(first, &key) && unlocks(first, &new), "only the new key unlocks a manager that has received it");
    let third = cluster.host(3);
    let lock = lock_of(third);
    assert!(!unlocks(third, &new) && unlocks(third, &key), "the old key unlocks a manager that missed the rotation");
    wait_until("two of three managers accept writes", LIMIT, || {
        let ran = first.run(&["service", "update", "-d", "--label", "a=2", "web"]);
        (ran.success, ran.stderr)
    });
    wait_until("the third manager has received the new key", LIMIT, || (lock_of(third) != lock, state_of(third)));
    restart(third);
    assert!(unlocks(third, &new));
    first.await_replicas("web", "4/4");

    // A locked manager can leave the swarm. This deletes its keys.
    second.ok(&["swarm", "leave", "--force"]);
    assert_eq!((state_of(second).as_str(), second.running().len()), ("inactive", 0));
    // Workers never need the unlock key. Managers only need it while autolock is enabled.
    first.ok(&["node", "demote", "n2"]);
    wait_until("the node that left can be removed", LIMIT, || {
        let ran = first.run(&["node", "rm", "--force", "n2"]);
        (ran.success, ran.stderr)
    });
    first.ok(&["node", "demote", "n3"]);
    await_keys(cluster.host(3), false);
    first.ok(&["swarm", "update", "--autolock=false"]);
    await_keys(first, false);
    restart(first);
    assert_eq!(state_of(first), "active");
}

/// Tests that other nodes learn a reachable address of the leader, although the leader's own agent
/// uses a local connection.
#[test]
fn tasks_on_the_leader_are_placed_by_its_address_and_show_their_logs() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    let leader = cluster.leader(1);
    let (leader, other) = (cluster.host(leader), cluster.host(3 - leader));
    let place = format!("node.ip=={}", leader.addr());
    other.ok(&["service", "create", "-d", "--name", "web", "--constraint", &place, "skep/whoami"]);
    other.await_replicas("web", "1/1");
    assert_eq!(leader.running().len(), 1, "{:?}", other.running());
    wait_until("another manager shows the task's logs", LIMIT, || {
        let logs = other.run(&["service", "logs", "web"]);
        (logs.stdout.contains("whoami listens on port 8000"), format!("{logs:?}"))
    });
}
