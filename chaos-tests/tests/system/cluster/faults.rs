//! Tests a swarm whose environment fails: full disks, clocks that jump, slow links, lost managers
//! and damaged files.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::readiness::await_response;

/// Tests clock jumps. A jump of one hour has no effect. A jump beyond the validity of the
/// certificates causes errors that mention the clocks, until the clock is corrected.
#[test]
fn clock_jumps_stop_no_task_and_are_named_in_errors() {
    require_root!();
    let cluster = TestCluster::new(3);
    for host in cluster.hosts() {
        host.set_clock_offset_hours(0);
        // The clock of n1 only causes errors while n1 is the leader.
        host.start_daemon_with_slow_elections();
    }
    cluster.form_swarm(3);
    let (first, third) = (cluster.host(1), cluster.host(3));
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "6", "skep/whoami"]);
    first.await_replicas("web", "6/6");
    let before = cluster.running();
    for (number, hours) in [(1, 1), (1, -1), (2, -1), (2, 1)] {
        cluster.host(number).set_clock_offset_hours(hours);
        std::thread::sleep(Duration::from_secs(2));
        third.ok(&["config", "create", &format!("n{number}_{hours}h"), "/etc/hostname"]);
        cluster.host(number).set_clock_offset_hours(0);
    }
    first.set_clock_offset_hours(400 * 24);
    wait_until("the error mentions the clocks", LIMIT, || {
        let refused = third.run(&["config", "create", "late", "/etc/hostname"]);
        (!refused.success && refused.stderr.contains("check the clocks"), format!("{refused:?}"))
    });
    first.set_clock_offset_hours(0);
    third.ok(&["config", "create", "late", "/etc/hostname"]);
    // Wait for longer than the heartbeat timeout, after which a node would be marked as down.
    std::thread::sleep(Duration::from_secs(4));
    third.await_replicas("web", "6/6");
    assert_eq!(cluster.running(), before);
}

/// Tests that commands wait for the next leader, including those that the killed leader was
/// processing.
#[test]
fn writes_through_a_follower_succeed_while_the_leader_is_killed() {
    const WRITERS: usize = 4;
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let leader = cluster.leader(1);
    let follower = cluster.host(if leader == 1 { 2 } else { 1 });
    let (done, is_killed) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (done, is_killed) = (&done, &is_killed);
            scope.spawn(move || {
                let mut writes_after_kill = 0;
                for number in 0.. {
                    let name = format!("c{writer}-{number}");
                    follower.ok(&["config", "create", &name, "/etc/hostname"]);
                    done.fetch_add(1, Ordering::Relaxed);
                    writes_after_kill += usize::from(is_killed.load(Ordering::Relaxed));
                    if writes_after_kill == 10 {
                        return;
                    }
                    follower.ok(&["config", "rm", &name]);
                }
            });
        }
        wait_until("writes are in progress", LIMIT, || (done.load(Ordering::Relaxed) > 3 * WRITERS, String::new()));
        cluster.host(leader).kill_daemon();
        is_killed.store(true, Ordering::Relaxed);
    });
    assert_eq!(follower.ok(&["config", "ls", "-q"]).lines().count(), WRITERS);
}

/// Mounts a disk of 64 MiB for the daemon's data. It belongs to the host's mount namespace and
/// disappears with it.
fn mount_small_disk(host: &Host) {
    std::fs::create_dir_all(host.data()).unwrap();
    assert!(host.exec("mount", &["-t", "tmpfs", "-o", "size=64m", "tmpfs", host.data().to_str().unwrap()]).success);
}

/// Fills the disk of [`mount_small_disk`] so that `kib` KiB are free.
fn fill_disk(host: &Host, kib: u64) {
    let file = host.data().join("fill").display().to_string();
    assert!(host.exec("rm", &["-f", &file]).success);
    let free = host.exec("df", &["--output=avail", host.data().to_str().unwrap()]).stdout;
    let free: u64 = free.lines().last().unwrap().trim().parse().unwrap();
    // `dd` may run out of space if the daemon writes at the same time, which is harmless.
    let _ = host.exec("dd", &["if=/dev/zero", &format!("of={file}"), "bs=1k", &format!("count={}", free - kib)]);
}

#[test]
fn leader_with_a_full_disk_transfers_leadership_to_a_manager_with_space() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().take(2).for_each(mount_small_disk);
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    // Fill the second manager's disk, too, so that only the third one can take over.
    [first, second].into_iter().for_each(|host| fill_disk(host, 8 << 10));
    for number in 0..5 {
        first.ok(&["config", "create", &format!("c{number}"), "/etc/hostname"]);
    }
    assert_eq!(cluster.leader(1), 3);
    assert_eq!(third.ok(&["config", "ls", "-q"]).lines().count(), 5);
}

/// Tests a disk that fills up. The manager rejects new objects, but has room for other changes. Containers
/// and the engine keep running. Once there is space, the manager recovers without intervention.
#[test]
fn manager_reports_a_full_disk_and_recovers_once_there_is_space() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    mount_small_disk(host);
    host.start_daemon();
    cluster.form_swarm(1);
    host.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "skep/whoami"]);
    host.await_replicas("web", "2/2");
    host.ok(&["config", "create", "before", "/etc/hostname"]);
    let before = cluster.running();
    fill_disk(host, 8 << 10);
    let refused = host.fails(&["config", "create", "late", "/etc/hostname"]);
    assert!(refused.contains("disk of the leading manager is full"), "{refused}");
    assert!(host.ok(&["config", "ls"]).contains("before"));
    host.ok(&["config", "rm", "before"]);
    fill_disk(host, 0);
    for number in 0..20 {
        host.ok(&["node", "update", "--label-add", &format!("a={}", number.to_string().repeat(2000)), "n1"]);
    }
    // The daemon can also start while the disk is full.
    host.kill_daemon();
    host.start_daemon();
    assert_eq!(host.ok(&["ps", "-q"]).lines().count(), 2);
    assert_eq!(host.ok(&["info", "--format", "{{.Driver}}"]).trim(), "overlay2");
    host.ok(&["node", "update", "--label-rm", "a", "n1"]);

    // Once its reserved space is used up too, the manager stops.
    let mut number = 1000;
    wait_until("the manager has stopped", LIMIT, || {
        for _ in 0..10 {
            number += 1;
            let _ =
                host.run(&["node", "update", "--label-add", &format!("a={}", number.to_string().repeat(8000)), "n1"]);
        }
        let log = host.log();
        (
            log.lines().any(|line| line.contains("the manager on this node failed") && line.contains("No space left")),
            log,
        )
    });
    fill_disk(host, 40 << 10);
    host.await_replicas("web", "2/2");
    host.ok(&["config", "create", "late", "/etc/hostname"]);
    assert!(!host.ok(&["config", "ls"]).contains("before"));
    assert_eq!(cluster.running(), before);
}

/// Tests a manager whose link carries only a tenth of the cluster's write rate. This manager falls
/// behind, but must not delay the other managers.
#[test]
fn manager_with_a_slow_link_delays_no_other() {
    const CONFIGS: usize = 8;
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    let leader = cluster.leader(1);
    let slow = cluster.host(if leader == 3 { 2 } else { 3 });
    let file = cluster.host(leader).dir().join("payload");
    std::fs::write(&file, vec![7; 400_000]).unwrap();
    slow.limit_bandwidth(Some("500kbit"));
    let start = Instant::now();
    for number in 0..CONFIGS {
        cluster.host(leader).ok(&["config", "create", &format!("c{number}"), file.to_str().unwrap()]);
    }
    // The writes would take 51 s if they waited for the slow manager. On a busy machine, they take up to 8 s.
    assert!(start.elapsed() < Duration::from_secs(25), "{:?}", start.elapsed());
    let nodes = cluster.host(leader).ok(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
    assert!(nodes.contains(&format!("n{leader} Ready Leader")) && nodes.matches("Ready").count() == 3, "{nodes}");
    slow.limit_bandwidth(None);
    wait_until("the slow manager has caught up", LIMIT, || {
        let configs = slow.run(&["config", "ls", "-q"]);
        (configs.stdout.lines().count() == CONFIGS, format!("{configs:?}"))
    });
    assert_eq!(cluster.leader(1), leader);
}

/// Tests managers on three continents: the round trips between them take 100, 200 and 300 ms.
#[test]
fn distant_managers_work_with_default_settings() {
    require_root!();
    let cluster = TestCluster::new(3);
    let _links = [(2, 100), (3, 200)].map(|(host, millis)| cluster.host(host).move_away(Duration::from_millis(millis)));
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(3);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    third.ok(&["service", "create", "-d", "--name", "web", "--replicas", "3", "skep/whoami"]);
    first.await_replicas("web", "3/3");
    let write = |hosts: &[&Host], round: &str| {
        for (number, host) in hosts.iter().cycle().take(6).enumerate() {
            host.ok(&["config", "create", &format!("{round}{number}"), "/etc/hostname"]);
        }
    };
    write(&[first, second, third], "before");

    first.disconnect();
    wait_until("the two most distant managers have a leader", LIMIT, || {
        let ran = second.run(&["service", "scale", "-d", "web=5"]);
        (ran.success, ran.stderr)
    });
    write(&[second, third], "after");
    first.reconnect();
    await_roles(first, &["n1 Ready Reachable", "n2 Ready Reachable", "n3 Ready Reachable"]);
    first.ok(&["node", "demote", "n3"]);
    first.await_replicas("web", "5/5");
}

/// Tests that the daemon neither misinterprets nor changes files written by a newer Skep version.
#[test]
fn data_directory_of_a_newer_version_is_rejected() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["config", "create", "kept", "/etc/hostname"]);
    host.stop_daemon();
    let file = host.data().join("swarm/state.json");
    let written = std::fs::read_to_string(&file).unwrap();
    let newer = r#"{"format": 99, "field": "from a future version"}"#;
    std::fs::write(&file, newer).unwrap();
    host.start_daemon();
    let error = host.fails(&["config", "ls"]);
    assert!(error.contains("state.json has format 99") && error.contains("upgrade skep on this node"), "{error}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), newer);
    std::fs::write(&file, written).unwrap();
    wait_until("the manager restarts once the file is restored", LIMIT, || {
        let ran = host.run(&["config", "ls"]);
        (ran.stdout.contains("kept"), format!("{ran:?}"))
    });
}

#[test]
fn manager_that_lost_its_store_rejoins_as_a_new_member() {
    require_root!();
    check_manager_rejoins_without("swarm/raft");
}

#[test]
fn manager_that_kept_only_the_key_of_its_store_rejoins_as_a_new_member() {
    require_root!();
    check_manager_rejoins_without("swarm/raft/store");
}

fn check_manager_rejoins_without(lost_dir: &str) {
    let cluster = TestCluster::swarm(3, 3);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    third.stop_daemon();
    std::fs::remove_dir_all(third.data().join(lost_dir)).unwrap();
    third.start_daemon();
    wait_until("the lost Raft member is removed", LIMIT, || {
        let logs = [first, second, third].map(Host::log).concat();
        (logs.contains("removed a Raft member that belonged to no node"), logs)
    });
    wait_until("all three managers are reachable", LIMIT, || {
        let list = roles(first);
        (list.matches("Reachable").count() + list.matches("Leader").count() == 3, list)
    });
    // Writes only succeed if the stale Raft member was removed: two of three members are a quorum,
    // but two of four are not.
    second.kill_daemon();
    wait_until("two of three managers accept writes", LIMIT, || {
        let ran = first.run(&["config", "create", "after", "/etc/hostname"]);
        (ran.success || ran.stderr.contains("already exists"), format!("{ran:?}"))
    });
}

#[test]
fn daemon_starts_without_its_store_and_without_other_managers() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    let [first, second] = [1, 2].map(|number| cluster.host(number));
    let container = second.ok(&["run", "-d", "skep/whoami"]);
    second.stop_daemon();
    first.kill_daemon();
    std::fs::remove_dir_all(second.data().join("swarm/raft")).unwrap();
    second.start_daemon();
    let info = second.ok(&["info"]);
    assert!(info.contains("its copy of the cluster state is missing"), "{info}");
    assert!(container.starts_with(second.ok(&["ps", "-q"]).trim()));
}

#[test]
fn manager_rejoins_after_a_failed_recovery() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    cluster.hosts().for_each(Host::stop_daemon);
    std::fs::remove_dir_all(third.data().join("swarm/raft")).unwrap();
    third.start_daemon();
    let error = third.fails(&["swarm", "init", "--force-new-cluster", "--advertise-addr", third.addr()]);
    assert!(error.contains("nothing can be recovered"), "{error}");
    [first, second].into_iter().for_each(Host::start_daemon);
    wait_until("all three nodes are managers again", LIMIT, || {
        let list = first.run(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
        let managers = list.stdout.lines().filter(|node| node.ends_with("Reachable") || node.ends_with("Leader"));
        (managers.count() == 3 && list.stdout.contains("n3 Ready"), format!("{list:?}"))
    });
}

#[test]
fn damaged_database_is_recovered_with_the_suggested_command() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["service", "create", "-d", "--name", "web", "skep/whoami"]);
    host.await_replicas("web", "1/1");
    let tasks = host.running();
    host.ok(&["config", "create", "kept", "/etc/hostname"]);
    let backup = host.data().join("swarm/raft/store/backup");
    let written = || std::fs::metadata(&backup).and_then(|file| file.modified()).ok();
    let (before, created) = (written(), std::time::SystemTime::now());
    // A backup may have been written just now. Only a further change causes another one.
    host.ok(&["config", "create", "later", "/etc/hostname"]);
    wait_until("the backup contains the config", LIMIT, || {
        (written().is_some_and(|at| at > created), format!("before: {before:?}"))
    });
    host.kill_daemon();
    let database = host.data().join("swarm/raft/store/db/db");
    let mut content = std::fs::read(&database).unwrap();
    let start = content.len() * 9 / 10;
    content[start..start + 300].fill(0x5a);
    content.truncate(content.len() - 100);
    std::fs::write(&database, content).unwrap();
    host.start_daemon();
    let error = host.fails(&["config", "ls"]);
    assert!(error.contains("recover what is left with 'swarm init --force-new-cluster'"), "{error}");
    host.ok(&["swarm", "init", "--force-new-cluster", "--advertise-addr", host.addr()]);
    assert!(host.ok(&["config", "ls"]).contains("kept"));
    host.await_replicas("web", "1/1");
    assert_eq!(host.running(), tasks);
}

#[test]
fn recovery_warns_only_if_changes_may_be_lost() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let recover = || {
        let ran = host.run(&["swarm", "init", "--force-new-cluster", "--advertise-addr", host.addr()]);
        assert!(ran.success, "{ran:?}");
        ran.stderr
    };
    assert_eq!(recover(), "");
    // The recovery has stopped the old manager, which wrote a backup.
    host.kill_daemon();
    std::fs::write(host.data().join("swarm/raft/store/db/db"), "").unwrap();
    host.start_daemon();
    let warning = recover();
    assert!(warning.contains("The automatic backup was used, so changes after 2"), "{warning}");
    assert_eq!(host.run(&["info"]).stderr, warning);
}

fn roles(host: &Host) -> String {
    host.ok(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])
}

fn await_roles(host: &Host, want: &[&str]) {
    wait_until("the nodes have the expected roles", LIMIT, || {
        let list = roles(host);
        // A busy machine can cause an election, so a reachable manager may be the leader.
        let has = |want: &str| {
            list.lines().any(|line| line.trim_end() == want || line.replace("Leader", "Reachable") == want)
        };
        (want.iter().all(|want| has(want)), list)
    });
}

#[test]
fn cluster_is_recovered_from_a_single_surviving_manager() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let [first, second, third, worker] = [1, 2, 3, 4].map(|number| cluster.host(number));
    std::fs::write(first.dir().join("key"), "hidden").unwrap();
    first.ok(&["secret", "create", "key", first.dir().join("key").to_str().unwrap()]);
    first.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "4",
        "--secret",
        "key",
        "-p",
        "8080:8000",
        "skep/whoami",
    ]);
    first.await_replicas("web", "4/4");
    let kept = [first, worker].map(Host::running);
    assert!(worker.fails(&["swarm", "init", "--force-new-cluster"]).contains("is a worker"));
    // After a power cut, nobody closes the connections.
    [second, third].into_iter().for_each(Host::disconnect);
    [second, third].into_iter().for_each(Host::kill_daemon);
    // This makes the first manager connect to port 7946 of the lost hosts.
    drop(first.run(&["service", "logs", "web"]));
    wait_until("the remaining manager has no majority", LIMIT, || {
        let ran = first.run(&["service", "ls"]);
        (
            ran.stderr.contains("does not have a leader") && ran.stderr.contains("--force-new-cluster"),
            format!("{ran:?}"),
        )
    });

    let output = first.ok(&["swarm", "init", "--force-new-cluster", "--advertise-addr", first.addr()]);
    assert!(output.contains("is now a manager"), "{output}");
    await_roles(first, &["n1 Ready Leader", "n2 Down", "n3 Down", "n4 Ready"]);
    first.await_replicas("web", "4/4");
    assert_eq!(first.ok(&["secret", "ls", "--format", "{{.Name}}"]).trim(), "key");
    let now = [first, worker].map(Host::running);
    let all_kept = kept.iter().zip(&now).all(|(kept, now)| kept.iter().all(|task| now.contains(task)));
    assert!(all_kept, "{kept:?} {now:?}");
    await_response("Hostname", || worker.curl(&format!("http://{}:8080/", first.addr())));
    first.kill_daemon();
    first.start_daemon();
    first.ok(&["service", "update", "-d", "--label", "a=new", "web"]);

    check_returning_managers_join_the_recovered_swarm(&cluster);
}

fn check_returning_managers_join_the_recovered_swarm(cluster: &TestCluster) {
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    // Two old managers return while the recovered manager is disconnected. The two form a quorum of
    // the old cluster, so two clusters exist. Neither may overwrite the other's state.
    first.disconnect();
    [second, third].into_iter().for_each(Host::reconnect);
    let sessions = |host: &Host| host.log().matches("opened a session with the leader").count();
    let before = [second, third].map(sessions);
    [second, third].into_iter().for_each(Host::start_daemon);
    wait_until("the old managers elect a leader", LIMIT, || {
        let ran = second.run(&["service", "update", "-d", "--label", "a=old", "web"]);
        (ran.success, ran.stderr)
    });
    wait_until("the old managers serve their own workers", LIMIT, || {
        let now = [second, third].map(sessions);
        (now[0] > before[0] && now[1] > before[1], format!("{before:?} {now:?}"))
    });
    first.reconnect();
    // The old managers step down although they have a leader, and become workers.
    await_roles(first, &["n1 Ready Leader", "n2 Ready", "n3 Ready", "n4 Ready"]);
    // The old leader learns of the recovery through Raft. It redirects the old follower to the new leader, which
    // may demote the follower before that notices the recovery. So only one of them must log its step-down.
    assert!((second.log() + &third.log()).contains("the cluster was recovered without this manager: it steps down"));
    for host in [second, third] {
        wait_until("the old manager has stopped", LIMIT, || {
            (host.log().contains("is no longer a manager: deleting"), host.log())
        });
        host.fails(&["service", "update", "-d", "--label", "a=old", "web"]);
    }
    let label = first.ok(&["service", "inspect", "--format", "{{.Spec.Labels.a}}", "web"]);
    assert_eq!(label.trim(), "new");
    first.ok(&["node", "promote", "n2", "n3"]);
    await_roles(first, &["n2 Ready Reachable", "n3 Ready Reachable"]);
    wait_until("all managers have the recovered state", LIMIT, || {
        let ran =
            [second, third].map(|host| host.run(&["service", "inspect", "--format", "{{.Spec.Labels.a}}", "web"]));
        (ran.iter().all(|ran| ran.stdout.trim() == "new"), format!("{ran:?}"))
    });
    first.kill_daemon();
    wait_until("the rejoined managers accept writes without the first one", LIMIT, || {
        let ran = second.run(&["service", "update", "-d", "--label", "a=newer", "web"]);
        (ran.success, ran.stderr)
    });
}

#[test]
fn cluster_is_restored_from_a_copy_of_a_manager_s_directory() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [old, new] = [1, 2].map(|number| cluster.host(number));
    old.start_daemon();
    old.ok(&["swarm", "init", "--advertise-addr", old.addr()]);
    old.ok(&["service", "create", "-d", "--name", "web", "skep/whoami"]);
    old.await_replicas("web", "1/1");
    old.stop_daemon();
    std::fs::create_dir_all(new.data()).unwrap();
    let [from, to] = [old.data().join("swarm"), new.data()];
    let copied = std::process::Command::new("cp").arg("-a").args([&from, &to]).status().unwrap();
    assert!(copied.success());
    new.start_daemon();
    // A recovery with an invalid listen address fails, and can be repeated.
    let init = ["swarm", "init", "--force-new-cluster", "--advertise-addr", new.addr()];
    let nowhere = new.fails(&[&init[..], &["--listen-addr", "10.123.0.1:2377"]].concat());
    assert!(nowhere.contains("10.123.0.1") && nowhere.contains("cannot listen on"), "{nowhere}");
    let recovered = new.run(&init);
    assert!(recovered.success && !recovered.stderr.contains("nothing was recovered"), "{recovered:?}");
    new.await_replicas("web", "1/1");
    let addr = new.ok(&["info", "--format", "{{.Swarm.NodeAddr}}"]);
    assert_eq!(addr.trim(), new.addr());
    assert!(new.ok(&["swarm", "join-token", "worker"]).contains(new.addr()));
    // On a node that is not in a swarm, `--force-new-cluster` creates an empty one and warns.
    new.ok(&["swarm", "leave", "--force"]);
    let created = new.run(&init);
    assert!(created.success && created.stderr.contains("nothing was recovered"), "{created:?}");
    assert_eq!(new.ok(&["service", "ls", "-q"]), "");
}

/// Tests a power failure of the whole cluster, after which one host takes longer to start.
#[test]
fn nodes_get_extra_time_to_return_after_a_cluster_outage() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "3", "skep/whoami"]);
    first.await_replicas("web", "3/3");
    let tasks = third.running();
    cluster.hosts().for_each(Host::kill_daemon);
    [first, second].into_iter().for_each(Host::start_daemon_with_slow_elections);
    await_roles(first, &["n3 Down"]);
    // Wait for longer than the usual delay before the tasks of a lost node are replaced.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(13) {
        let ps = first.ok(&["service", "ps", "-q", "web"]);
        assert_eq!(ps.lines().count(), 3, "{ps}");
        std::thread::sleep(Duration::from_millis(500));
    }
    third.start_daemon();
    await_roles(first, &["n3 Ready"]);
    first.await_replicas("web", "3/3");
    assert_eq!(third.running(), tasks);
}

#[test]
fn containers_stop_with_the_daemon_if_so_configured() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let file = host.dir().join("daemon.json");
    std::fs::write(&file, r#"{"live-restore": false, "iptables": false, "default-runtime": "runc"}"#).unwrap();
    let flags = ["--config-file", file.to_str().unwrap()];
    host.start_daemon_with(&flags);
    host.import_busybox();
    let script = "trap 'echo stopped; exit 3' TERM; touch /ready; while :; do sleep 0.1; done";
    host.ok(&["run", "-d", "--name", "always", "--restart", "always", "busybox", "sh", "-c", script]);
    host.ok(&["run", "-d", "--name", "once", "busybox", "sh", "-c", script]);
    assert_eq!(host.running().len(), 2);
    wait_until("a shim watches its container", LIMIT, || {
        let names = host.exec("ps", &["-eo", "comm"]).stdout;
        (names.contains("skep-shim-watch"), names)
    });
    wait_until("the container has installed its signal handler", LIMIT, || {
        let ran = host.run(&["exec", "once", "ls", "/ready"]);
        (ran.success, ran.stderr)
    });
    host.stop_daemon();
    host.start_daemon_with(&flags);
    wait_until("only the container with a restart policy is started again", LIMIT, || {
        let states =
            ["always", "once"].map(|name| host.ok(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}}", name]));
        (states == ["running 0\n", "exited 3\n"], format!("{states:?}"))
    });
    assert_eq!(host.ok(&["logs", "once"]), "stopped\n");
}
