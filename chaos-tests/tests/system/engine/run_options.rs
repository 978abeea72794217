//! Tests options of `run` and `update` whose effect depends on details of libcontainer.

use skep_chaos_tests::{TestCluster, require_root};

#[test]
fn tmpfs_is_writable_for_all_users_at_every_start() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let mounts = ["--tmpfs", "/new", "--mount", "type=tmpfs,dst=/etc", "--tmpfs", "/own:mode=700"];
    let command = ["busybox", "stat", "-c", "%a", "/new", "/etc", "/own"];
    assert_eq!(host.ok(&[&["run", "--name", "box"], &mounts[..], &command].concat()), "1777\n1777\n700\n");
    assert_eq!(host.ok(&["start", "-a", "box"]), "1777\n1777\n700\n");
}

#[test]
fn device_outside_of_dev_is_refused_and_leaves_no_node() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let error = host.fails(&["run", "--rm", "-v", "data:/data", "--device", "/dev/zero:/data/zero", "busybox", "true"]);
    assert!(error.contains("use a path in /dev"), "{error}");
    assert_eq!(host.ok(&["run", "--rm", "-v", "data:/data", "busybox", "ls", "/data"]), "");
    host.ok(&["run", "--rm", "--device", "/dev/zero:/dev/other", "busybox", "test", "-c", "/dev/other"]);
}

#[test]
fn update_lifts_the_limit_on_processes_of_a_running_container() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "box", "--pids-limit", "30", "busybox", "sleep", "1000"]);
    let read = "cd /sys/fs/cgroup; cat pids.max 2>/dev/null || cat pids/pids.max";
    for (limit, expected) in [("-1", "max\n"), ("40", "40\n"), ("0", "max\n")] {
        host.ok(&["update", &format!("--pids-limit={limit}"), "box"]);
        assert_eq!(host.ok(&["exec", "box", "sh", "-c", read]), expected, "{limit}");
    }
}
