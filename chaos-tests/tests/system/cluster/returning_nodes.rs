//! Tests what happens to the containers of tasks when a lost node returns, and when a user restarts
//! them.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// Prints its secret, and takes two seconds to stop. Appends each start and stop to a file.
const SCRIPT: &str = "cat /run/secrets/*; echo start >>/log/$0; trap 'sleep 2; echo stop >>/log/$0; exit' TERM; \
                      while true; do sleep 0.1; done";

fn create(manager: &Host, name: &str, flags: &[&str]) {
    let mount = format!("type=bind,source={},target=/log", manager.dir().display());
    let create = ["service", "create", "-d", "--name", name, "--constraint", "node.hostname==n2", "--mount", &mount];
    manager.ok(&[&create[..], flags, &["busybox", "sh", "-c", SCRIPT, name]].concat());
    manager.await_replicas(name, "1/1");
}

#[track_caller]
fn await_history(manager: &Host, name: &str, expected: &str) {
    wait_until(&format!("the history of {name} is {expected:?}"), LIMIT, || {
        let history = std::fs::read_to_string(manager.dir().join(name)).unwrap_or_default();
        (history.split_whitespace().eq(expected.split(' ')), history)
    });
}

fn two_nodes() -> TestCluster {
    let cluster = TestCluster::swarm(2, 1);
    cluster.host(2).import_busybox();
    cluster
}

#[test]
fn returning_node_keeps_matching_tasks_and_stops_the_others_first() {
    require_root!();
    let cluster = two_nodes();
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.ok(&["settings", "--node-down-delay", "1s"]);
    create(manager, "kept", &["--mode", "global"]);
    create(manager, "changed", &["--mode", "global", "--publish", "mode=host,published=8080,target=80"]);
    create(manager, "pinned", &["--publish", "mode=host,published=8081,target=80"]);
    create(manager, "removed", &[]);

    worker.disconnect();
    manager.await_replicas("kept", "0/0");
    manager.ok(&["service", "update", "--env-add", "V=2", "--update-monitor", "1ms", "-d", "changed"]);
    manager.ok(&["service", "rm", "removed"]);
    worker.reconnect();
    for name in ["changed", "pinned"] {
        await_history(manager, name, "start stop start");
        manager.await_replicas(name, "1/1");
        let tasks = manager.ok(&["service", "ps", name]);
        assert!(!tasks.contains("Failed"), "{tasks}");
    }
    await_history(manager, "removed", "start stop");
    manager.await_replicas("kept", "1/1");
    await_history(manager, "kept", "start");

    worker.ok(&["swarm", "leave"]);
    await_history(manager, "kept", "start stop");
}

#[test]
fn restarted_container_stays_the_only_one_of_its_task() {
    require_root!();
    let cluster = two_nodes();
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    std::fs::write(manager.dir().join("password"), "hidden\n").unwrap();
    manager.ok(&["secret", "create", "password", manager.dir().join("password").to_str().unwrap()]);
    create(manager, "db", &["--secret", "password", "--restart-delay", "1ms"]);
    let container = worker.running().remove(0).0;
    // Secrets are not saved on a worker, but the restarted container needs them.
    let sessions = || worker.log().matches("opened a session with the leader").count();
    let before = sessions();
    worker.stop_daemon();
    worker.start_daemon();
    wait_until("the worker has connected again", LIMIT, || (sessions() > before, worker.log()));

    worker.ok(&["restart", &container]);
    wait_until("the task goes on, with its secret", LIMIT, || {
        let message =
            manager.ok(&["inspect", "--format", "{{.Status.Message}}", container.rsplit('.').next().unwrap()]);
        let log = worker.ok(&["logs", &container]);
        (message.trim() == "restarted" && log == "hidden\nhidden\n", format!("{message} {log}"))
    });
    assert_eq!(manager.ok(&["service", "ps", "-q", "db"]).lines().count(), 1);

    worker.ok(&["stop", &container]);
    await_history(manager, "db", "start stop start stop start");
    for command in ["start", "restart"] {
        assert!(worker.fails(&[command, &container]).contains("its task has ended"));
    }
    assert_eq!(worker.running().len(), 1);
}
