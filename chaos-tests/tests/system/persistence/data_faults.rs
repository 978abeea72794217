//! Tests that moves, backups and exclusive services lose nothing when disks fill up, daemons are
//! killed, and backups are damaged.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

const CHECKSUM: &str = "cd /data; stat -c '%n %u %a %h %F' . *; cat file link | md5sum";

fn checksum(host: &Host) -> String {
    host.await_replicas("db", "1/1");
    host.ok(&["exec", "db", "sh", "-c", CHECKSUM])
}

fn node_of(host: &Host, service: &str) -> String {
    host.ok(&["service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}}", service]).trim().to_owned()
}

#[track_caller]
fn assert_fails_with(host: &Host, arguments: &[&str], expected: &str) {
    let error = host.fails(arguments).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(error.contains(expected), "{error}");
}

#[test]
fn failed_moves_backups_and_restores_lose_nothing() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (manager, home, other) = (cluster.host(1), cluster.host(2), cluster.host(3));
    manager.import_busybox();
    home.ok(&["volume", "create", "data"]);
    wait_until("the manager knows the volume", LIMIT, || {
        (manager.ok(&["volume", "ls"]).contains("data"), String::new())
    });
    let options =
        ["--name", "db", "--stop-grace-period", "1s", "--update-monitor", "100ms", "--mount", "src=data,dst=/data"];
    manager.ok(&[&["service", "create"], &options[..], &["busybox", "sleep", "999"]].concat());
    let fill =
        "cd /data; head -c 6000000 /dev/urandom >file; ln file link; mkfifo pipe; ln -s /etc out; chown 7 . file";
    manager.ok(&["exec", "db", "sh", "-c", fill]);
    let before = checksum(manager);

    let volumes = other.data().join("volumes").display().to_string();
    assert!(other.exec("mount", &["-t", "tmpfs", "-o", "size=3m", "full", &volumes]).success);
    assert_fails_with(manager, &["volume", "move", "data", "n3"], "space");
    assert_eq!((node_of(manager, "db").as_str(), checksum(manager)), ("n2", before.clone()));
    wait_until("the incomplete copy is deleted", LIMIT, || {
        let volume = manager.ok(&["volume", "inspect", "data"]);
        (!volume.contains(r#""n3""#), volume)
    });
    assert!(other.exec("umount", &["-l", &volumes]).success);

    move_with_crashes(&cluster);
    assert_eq!((node_of(manager, "db").as_str(), checksum(manager)), ("n3", before.clone()));
    back_up_and_restore(&cluster, &before);

    // A copy on a node that is down is deleted when the node returns.
    manager.ok(&["service", "scale", "db=0"]);
    wait_until("the task has stopped", LIMIT, || (other.running().is_empty(), String::new()));
    other.ok(&["container", "prune", "-f"]);
    other.ok(&["volume", "prune", "-af"]);
    assert_eq!(other.ok(&["volume", "ls", "-q"]), "data\n");
    other.kill_daemon();
    manager.ok(&["volume", "rm", "--yes", "data"]);
    other.start_daemon();
    wait_until("the node deletes its copy", LIMIT, || (other.ok(&["volume", "ls", "-q"]).is_empty(), other.log()));
}

/// Kills the receiver, the sender and the leader, each in another phase of one move.
fn move_with_crashes(cluster: &TestCluster) {
    let manager = cluster.host(1);
    let crash_when = |number: usize, phase: &str, is_reached: &dyn Fn() -> bool| {
        wait_until(phase, LIMIT, || (is_reached(), manager.run(&["volume", "inspect", "data"]).stdout));
        cluster.host(number).kill_daemon();
        cluster.host(number).start_daemon();
    };
    let tasks = || manager.run(&["service", "ps", "--no-trunc", "db"]).stdout;
    let copies = cluster.host(3).data().join("volumes").display().to_string();
    let has_data = || !cluster.host(3).exec("find", &[&copies, "-size", "+100k"]).stdout.is_empty();
    manager.ok(&["volume", "move", "--detach", "--rate", "3MB", "data", "n3"]);
    crash_when(3, "the copy begins", &has_data);
    crash_when(2, "the service stops", &|| tasks().contains("is moved"));
    crash_when(1, "the record is switched", &|| node_of(manager, "db") == "n3");
    wait_until("the old copy is deleted", LIMIT, || (cluster.host(2).ok(&["volume", "ls", "-q"]).is_empty(), tasks()));
    wait_until("the move ends", LIMIT, || {
        let volume = manager.run(&["volume", "inspect", "data"]);
        (volume.success && !volume.stdout.contains("\"n2\""), volume.stdout)
    });
}

fn back_up_and_restore(cluster: &TestCluster, before: &str) {
    let (manager, keeper) = (cluster.host(1), cluster.host(2));
    let disk = keeper.dir().join("disk").display().to_string();
    assert!(keeper.exec("mount", &["--mkdir", "-t", "tmpfs", "-o", "size=3m", "full", &disk]).success);
    manager.ok(&["backup", "init", &format!("n2:{disk}/backups")]);
    assert_fails_with(manager, &["backup", "now", "data"], "space");
    assert!(keeper.exec("mount", &["-o", "remount,size=100m", &disk]).success);
    manager.ok(&["backup", "now", "data"]);
    manager.ok(&["backup", "verify"]);
    manager.ok(&["exec", "db", "sh", "-c", "echo mistake >/data/file; touch /data/extra"]);
    manager.ok(&["restore", "--yes", "data", "--from", "backup"]);
    assert_eq!(checksum(manager), before);

    let (repository, away) = (format!("{disk}/backups"), format!("{disk}/away"));
    assert!(keeper.exec("mv", &[&repository, &away]).success);
    assert_fails_with(manager, &["backup", "now", "data"], "repository");
    assert!(manager.run(&["status"]).stdout.contains("the last backup of volume"));
    assert!(keeper.exec("mv", &[&away, &repository]).success);

    let damage = "for pack in $(find \"$0\"/data -type f -size +1000k); do \
                  chmod u+w $pack; echo damaged | dd of=$pack bs=1 seek=500000 conv=notrunc; done";
    assert!(keeper.exec("sh", &["-ec", damage, &repository]).success);
    assert_fails_with(manager, &["backup", "verify"], "damaged");
    manager.ok(&["exec", "db", "touch", "/data/latest"]);
    let latest = checksum(manager);
    assert_fails_with(manager, &["restore", "--yes", "data", "--from", "backup"], "n3");
    assert_eq!(checksum(manager), latest);
}

/// One replica is on a node whose link is cut, and the other on a node whose daemon is frozen.
#[test]
fn exclusive_replicas_never_run_twice() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.import_busybox();
    manager.ok(&["settings", "--node-down-delay", "1s"]);
    manager.ok(&["node", "update", "--availability", "pause", "n1"]);
    let shared = manager.dir().join("shared");
    fs::create_dir(&shared).unwrap();
    let mount = format!("type=bind,src={},dst=/shared", shared.display());
    let options =
        ["--exclusive", "--replicas", "2", "--update-monitor", "100ms", "--mount", &mount, "-e", "SLOT={{.Task.Slot}}"];
    let script = "while true; do hostname >>/shared/$SLOT; sleep 0.1; done";
    manager.ok(&[&["service", "create", "--name", "queue"], &options[..], &["busybox", "sh", "-c", script]].concat());
    manager.ok(&["node", "activate", "n1"]);
    assert!(cluster.host(2).running().len() == 1 && cluster.host(3).running().len() == 1);

    cluster.host(2).disconnect();
    cluster.host(3).pause_daemon(true);
    let writers = |slot: &str| {
        let text = fs::read_to_string(shared.join(slot)).unwrap();
        let mut writers: Vec<String> = text.lines().map(str::to_owned).collect();
        let last_count = writers.iter().filter(|writer| Some(*writer) == writers.last()).count();
        writers.dedup();
        (writers, last_count)
    };
    for slot in ["1", "2"] {
        wait_until("the replacement has written for a second", LIMIT, || {
            let (writers, last_count) = writers(slot);
            (writers.len() > 1 && last_count > 10, manager.ok(&["service", "ps", "queue"]))
        });
    }
    cluster.host(2).reconnect();
    cluster.host(3).pause_daemon(false);
    wait_until("the nodes return", LIMIT, || {
        let nodes = manager.ok(&["node", "ls"]);
        (!nodes.contains("Down"), nodes)
    });
    assert_eq!(["1", "2"].map(|slot| writers(slot).0.len()), [2, 2]);
    assert_eq!(cluster.running().len(), 2);
    assert!(manager.ok(&["why", "queue"]).contains("killed at the end of its lease"));
    wait_until("the node logs the kill", LIMIT, || {
        let log = cluster.host(2).log();
        (log.contains("killed because its lease had ended"), log)
    });
}
