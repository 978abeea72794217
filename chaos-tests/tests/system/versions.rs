//! Tests clusters whose nodes or data come from different versions of Skep.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// Starts a host with the stored state of a single-node cluster at the given cluster version. Every
/// later build must open these files, so never replace them. `stored/README.md` lists their objects.
fn start_stored(cluster: &TestCluster, version: u32) -> &Host {
    let archive = format!("{}/tests/system/stored/cluster-{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let host = cluster.host(1);
    std::fs::create_dir_all(host.data()).unwrap();
    assert!(host.exec("tar", &["-xf", &archive, "-C", host.data().to_str().unwrap()]).success);
    host.start_daemon();
    host.import_busybox();
    host
}

#[test]
fn cluster_of_the_first_release_starts_with_all_its_objects() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 1);
    host.await_replicas("shop", "1/1");
    let task = host.ok(&["ps", "-q"]);
    assert_eq!(host.ok(&["exec", task.trim(), "cat", "/run/secrets/password", "/settings"]), "honey\nbees=3\n");
    assert_eq!(host.ok(&["node", "inspect", "-f", "{{.Spec.Labels.zone}}", "self"]), "garden\n");
    assert!(host.ok(&["network", "ls"]).contains("backend"));
    host.ok(&["service", "rollback", "-d", "shop"]);
    assert_eq!(host.ok(&["service", "inspect", "-f", "{{.Spec.Labels.release}}", "shop"]), "1\n");
}

#[test]
fn application_of_cluster_version_2_can_be_rolled_back() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 2);
    host.await_replicas("shop_web", "1/1");
    let format = "{{(index .Spec.TaskTemplate.ContainerSpec.Secrets 0).SecretID}}";
    let used = || host.ok(&["service", "inspect", "-f", format, "shop_web"]);
    let id = |secret: &str| host.ok(&["secret", "inspect", "-f", "{{.ID}}", secret]);
    assert_eq!(used(), id("shop_word"));
    host.ok(&["rollback", "-p", "shop"]);
    assert_eq!(used(), id("shop_word.1"));
}

#[test]
fn route_of_cluster_version_3_is_served() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 3);
    host.await_replicas("web", "1/1");
    let root = host.dir().join("root.pem").display().to_string();
    std::fs::write(&root, host.ok(&["route", "ca"])).unwrap();
    let request =
        format!("curl -sS --noproxy '*' --cacert {root} --connect-to ::127.0.0.1: https://ann:honey@shop.test");
    wait_until("the route answers", LIMIT, || {
        let ran = host.exec("sh", &["-c", &request]);
        (ran.stdout.contains("Hostname"), format!("{ran:?}"))
    });
}

#[test]
fn volume_of_cluster_version_4_keeps_its_data_and_backups() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 4);
    assert_eq!(host.ok(&["backup", "ls", "--format", "{{.Volume}}", "shop_data"]), "shop_data\n");
    // The service names the digest of an image that this host does not have.
    host.ok(&["tag", "busybox", "shell"]);
    host.ok(&["service", "update", "-d", "--image", "shell", "shop_db"]);
    host.ok(&["start", "shop_db"]);
    assert_eq!(host.ok(&["exec", "shop_db", "cat", "/data/file"]), "honey\n");
}

#[test]
fn users_and_receivers_of_cluster_version_5_are_kept() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 5);
    assert_eq!(host.ok(&["user", "ls", "--format", "{{.Name}} {{.Role}} {{.Applications}}"]), "ci deployer shop\n");
    assert_eq!(host.ok(&["alert", "ls", "--format", "{{.Name}} {{.Target}}"]), "hook 127.0.0.1\n");
}

#[test]
fn scaling_settings_of_cluster_version_6_are_kept() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = start_stored(&cluster, 6);
    assert!(host.ok(&["why", "web"]).contains("scales between 2 and 5 replicas"));
    let settings = host.api().get("/swarm").unwrap().body["Spec"]["Orchestration"].clone();
    assert_eq!([&settings["AutoRebalance"], &settings["ManagerDownDelay"]], [600_000_000_000_u64, 3_600_000_000_000]);
}

#[test]
fn cluster_version_rises_with_the_last_node_and_then_excludes_older_binaries() {
    require_root!();
    let cluster = TestCluster::new(3);
    let (manager, worker, late) = (cluster.host(1), cluster.host(2), cluster.host(3));
    let start = |host: &Host, version: &str| {
        host.set_daemon_env("SKEP_CLUSTER_VERSION", version);
        host.start_daemon();
    };
    let restart = |host: &Host, version: &str| {
        host.stop_daemon();
        start(host, version);
    };
    let version = || manager.api().get("/swarm").unwrap().body["ClusterVersion"].as_u64();
    cluster.hosts().for_each(|host| start(host, "100"));
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    let token = manager.ok(&["swarm", "join-token", "-q", "worker"]);
    let join = ["join", token.trim(), manager.addr()];
    worker.ok(&join);

    restart(manager, "101");
    manager.ok(&["service", "create", "-d", "--name", "web", "--mode", "global", "skep/whoami"]);
    manager.await_replicas("web", "2/2");
    assert_eq!(version(), Some(100));
    restart(worker, "101");
    wait_until("the version rises", LIMIT, || (version() == Some(101), format!("{:?}", version())));

    let too_old = "too old for the cluster: the cluster has version 101, and the node supports up to 100";
    assert!(late.fails(&join).contains(too_old));
    restart(worker, "100");
    wait_until("the worker says why it cannot connect", LIMIT, || {
        (worker.run(&["status"]).stdout.contains(too_old), worker.log())
    });
    restart(manager, "100");
    wait_until("the manager says why it does not run", LIMIT, || {
        let nodes = manager.run(&["node", "ls"]);
        (nodes.stderr.contains(too_old), format!("{nodes:?}"))
    });
    restart(manager, "101");
    restart(worker, "101");
    manager.await_replicas("web", "2/2");
}
