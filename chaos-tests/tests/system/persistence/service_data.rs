//! Tests that services keep their data through updates, crashes, `down` and the removal of nodes.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

/// Writes the Compose file of the application `shop`, and returns its path. Each start of the
/// service `db` adds a line to `/data/n`, and logs the number of lines. `keys` are further keys of
/// the service.
fn write_shop(host: &Host, keys: &str) -> String {
    let file = host.dir().join("compose.yaml");
    let text = format!(
        "services:\n  db: {{command: \"sh -c 'echo x >>/data/n; echo starts=$$(wc -l </data/n); exec sleep 999'\", \
         stop_grace_period: 0s, {keys}}}\nvolumes: {{data: {{}}}}\n"
    );
    fs::write(&file, text).unwrap();
    file.display().to_string()
}

#[track_caller]
fn await_starts(host: &Host, starts: usize) {
    wait_until(&format!("a task logs start number {starts}"), LIMIT, || {
        let logs = host.run(&["service", "logs", "shop_db"]).stdout;
        (
            logs.contains(&format!("starts={starts}\n")),
            logs + &host.run(&["service", "ps", "--no-trunc", "shop_db"]).stdout,
        )
    });
}

#[test]
fn anonymous_volumes_survive_updates_and_crashes() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    host.import("database", &["VOLUME /data"], |_| ());
    let deploy = "deploy: {restart_policy: {delay: 100ms}, update_config: {monitor: 100ms}}";
    let write = |keys: &str| write_shop(host, &format!("{deploy}, {keys}"));
    let file = write("image: busybox, volumes: [/data]");
    let up = |flags: &[&str]| host.ok(&[&["up", "-p", "shop", "-f", &file], flags].concat());
    up(&[]);
    await_starts(host, 1);
    write("image: busybox, volumes: [{type: volume, target: /data}], environment: {V: '2'}");
    up(&[]);
    await_starts(host, 2);
    host.ok(&["kill", host.ok(&["ps", "-q"]).trim()]);
    await_starts(host, 3);

    // The volume that an image declares is the same, and a further replica gets its own.
    host.ok(&["down", "-p", "shop"]);
    write("image: database");
    up(&["--scale", "db=2"]);
    await_starts(host, 4);
    await_starts(host, 1);
    write("image: database, environment: {V: '3'}");
    host.ok(&["stack", "deploy", "--resolve-image", "never", "-c", &file, "shop"]);
    await_starts(host, 5);
    if has_docker() {
        write("image: busybox, volumes: [/data]");
        host.docker(&["stack", "deploy", "--detach=true", "--resolve-image", "never", "-c", &file, "shop"]);
        await_starts(host, 6);
    }
    host.ok(&["down", "-p", "shop", "--volumes", "--yes"]);
    assert_eq!(host.ok(&["volume", "ls", "-q"]), "");

    // Outside of a stack, each task gets a new volume, as in Docker.
    let create = ["service", "create", "-d", "--replicas", "0", "--mount", "type=volume,dst=/cache", "database"];
    let warnings = host.run(&create).stderr;
    assert!(["/cache", "/data"].iter().all(|path| warnings.contains(&format!("{path} has no name"))), "{warnings}");
}

#[test]
fn database_stays_with_its_latest_data_until_its_node_is_removed_by_force() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let up = |constraints: &str| {
        let deploy =
            format!("deploy: {{placement: {{constraints: [{constraints}]}}, update_config: {{monitor: 100ms}}}}");
        let file = write_shop(host, &format!("image: busybox, volumes: ['data:/data'], {deploy}"));
        host.run(&["up", "-p", "shop", "-f", &file])
    };
    let down = || host.ok(&["down", "-p", "shop"]);
    let await_copies = |count: usize| {
        wait_until("the manager knows all copies", LIMIT, || {
            let list = host.ok(&["volume", "ls"]);
            (list.matches("shop_data").count() == count, list)
        });
    };
    assert!(up("node.hostname==n2").success);
    down();

    // Neither a constraint nor a volume of the same name takes the service away from its data.
    cluster.host(3).ok(&["volume", "create", "shop_data"]);
    await_copies(2);
    let refused = up("node.hostname==n3");
    assert!(!refused.success && refused.stderr.contains("skep volume move"), "{refused:?}");
    host.ok(&["volume", "rm", "--yes", "--discard-data", "--on", "n3", "shop_data"]);
    await_copies(1);
    host.ok(&["volume", "move", "shop_data", "n3"]);
    assert!(up("").success);
    await_starts(host, 2);

    host.ok(&["node", "update", "--availability", "drain", "n3"]);
    host.await_replicas("shop_db", "0/1");
    let assert_refused = |command: &str| {
        let refused = host.fails(&["node", command, "n3"]);
        assert!(refused.contains("shop_data (of shop_db)"), "{refused}");
    };
    assert_refused("remove");
    down();
    assert_refused("remove");
    cluster.host(3).ok(&["swarm", "leave"]);
    wait_until("the node is down", LIMIT, || {
        let nodes = host.ok(&["node", "ls"]);
        (nodes.contains("Down"), nodes)
    });
    assert_refused("rm");

    assert!(host.fails(&["node", "rm", "--force", "n3"]).contains("--discard-data"));
    let as_docker = host.api().delete("/nodes/n3?force=1").unwrap();
    assert!(as_docker.body.to_string().contains("skep node rm --discard-data"), "{as_docker:?}");
    host.ok(&["node", "rm", "--discard-data", "n3"]);
    assert!(up("").success);
    await_starts(host, 1);
    let status = host.ok(&["status"]);
    assert!(status.contains("volume shop_data (of shop_db) was lost when node n3 was removed"), "{status}");
}

#[test]
fn host_that_leaves_and_joins_again_keeps_its_database() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.import_busybox();
    manager.ok(&["settings", "--node-down-delay", "1s"]);
    let deploy = "deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 100ms}}";
    let file = write_shop(manager, &format!("image: busybox, volumes: ['data:/data'], {deploy}"));
    manager.ok(&["up", "-p", "shop", "-f", &file]);
    await_starts(manager, 1);
    let old = worker.ok(&["info", "--format", "{{.Swarm.NodeID}}"]);
    worker.ok(&["swarm", "leave"]);
    worker.ok(&["join", manager.ok(&["swarm", "join-token", "-q", "worker"]).trim(), manager.addr()]);
    wait_until("the task says what to do", LIMIT, || {
        let tasks = manager.ok(&["service", "ps", "--no-trunc", "shop_db"]);
        (tasks.contains(&format!("skep node rm {}", old.trim())), tasks)
    });
    manager.ok(&["node", "rm", old.trim()]);
    await_starts(manager, 2);
    assert!(!manager.ok(&["status"]).contains("was lost"));
}

#[test]
fn renamed_service_starts_after_the_old_one_has_stopped() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let file = host.dir().join("compose.yaml");
    let script = "trap 'sleep 2; echo end >>/v/log; exit' TERM; echo start >>/v/log; sleep 999 & wait";
    for (mount, names) in [("data", ["a", "b"]), ("./data", ["c", "d"])] {
        for name in names {
            let settings = format!("volumes: ['{mount}:/v'], deploy: {{update_config: {{monitor: 200ms}}}}");
            let service = format!(r#"{name}: {{image: busybox, command: [sh, -c, "{script}"], {settings}}}"#);
            fs::write(&file, format!("services: {{{service}}}\nvolumes: {{data: {{}}}}")).unwrap();
            host.ok(&["up", "-p", "shop", "-f", file.to_str().unwrap(), "--remove-orphans", "--new-volumes"]);
        }
        assert_eq!(host.ok(&["exec", &format!("shop_{}", names[1]), "cat", "/v/log"]), "start\nend\nstart\n");
    }
}
