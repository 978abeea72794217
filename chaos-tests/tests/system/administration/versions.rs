//! Tests clusters whose nodes or data come from different versions of Skep.

use std::fs;
use std::path::{Path, PathBuf};

use skep_chaos_tests::{Host, LIMIT, Terminal, TestCluster, require_root, wait_until};
use skep_model::ClusterVersion;

/// Maximum size of a stored cluster in bytes. It stays in the repository forever.
const ARCHIVE_LEN_MAX: u64 = 256 << 10;

/// The file in the application's volume, relative to the data root.
const VOLUME_FILE: &str = "volumes/shop_data/_data/file";

/// The application of the stored cluster. Its image is built in, so every later build has it.
const SHOP: &str = r#"
name: shop
x-patches: true
services:
  web: {image: skep/whoami, secrets: [word], umask: "027", cpu_shares: 512, deploy: {update_config: {monitor: 100ms}}}
  db: {image: skep/whoami, volumes: ["data:/data"], x-exclusive: true, deploy: {update_config: {monitor: 100ms}}}
  cache:
    image: skep/whoami
    networks: [inside]
    x-routes: ["cache.test:8000"]
    x-restart-unhealthy: true
    deploy: {update_config: {monitor: 100ms}}
  report: {image: skep/whoami, x-schedule: "0 3 1 1 *"}
jobs:
  reindex: {image: skep/whoami, triggers: {manual: true}}
networks: {inside: {internal: true}}
secrets: {word: {file: word}}
volumes:
  data: {x-backup: {keep: {daily: 2}}, x-standby: {every: 1h}}
"#;

fn archive(version: ClusterVersion) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/system/administration/stored/cluster-{version}.tar.gz"))
}

/// Creates a single-node cluster that uses every feature, and packs its state. See `stored/README.md`.
fn store_cluster(archive: &Path) {
    assert!(!archive.exists(), "{} exists, and a stored cluster is never replaced", archive.display());
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let skep = |line: &str| host.ok(&line.split_whitespace().collect::<Vec<_>>());
    let write = |name: &str, text: &str| {
        let path = host.dir().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    host.start_daemon();
    skep(&format!("swarm init --advertise-addr {} --cert-expiry 87600h", host.addr()));
    skep("settings --auto-rebalance 10m --manager-down-delay 1h --cleanup-threshold 99");
    skep("swarm join-token --expires 1h worker");
    skep("node update --label-add zone=garden n1");

    // Docker's objects. The image comes after the service, so that the service is not tied to its digest.
    skep(&format!("secret create password {}", write("password", "honey\n")));
    skep(&format!("config create settings {}", write("settings", "bees=3\n")));
    skep("network create -d overlay backend");
    skep(
        "service create -d --no-resolve-image --name plain --label release=1 --network backend -p 8080:80 \
         --secret password --config settings --restart-delay 100ms busybox sleep 1000000",
    );
    skep("service update -d --label-add release=2 plain");
    host.import_busybox();
    host.await_replicas("plain", "1/1");

    // An application with two releases, and a volume with a backup.
    let file = write("compose.yaml", SHOP);
    for word in ["one", "two"] {
        write("word", word);
        skep(&format!("up -f {file}"));
    }
    fs::write(host.data().join(VOLUME_FILE), "honey\n").unwrap();
    skep(&format!("backup init {}", host.dir().join("backups").display()));
    skep("backup now");
    skep("stop shop_db");

    // A task that has inherited its container, and has outlived a crash.
    skep("restart shop_cache");
    skep(&format!("kill {}", await_container(host, "shop_cache")));
    wait_until("the container is restarted", LIMIT, || {
        let tasks = skep("service ps shop_cache");
        (tasks.contains("1 restart"), tasks)
    });

    // A route with a certificate, autoscaling, and the team.
    skep(&format!("secret create users {}", write("users", "ann:honey\n")));
    skep("settings --trusted-proxy 10.1.0.0/24");
    skep(
        "service create --name web --route host=shop.test,port=8000,basic-auth=users \
         --label skep.autoscale=min=1,max=5,cpu=70% --label skep.prefer=zone skep/whoami",
    );
    await_route(host);
    skep("dashboard --no-open --route skep.test");
    skep("user add ci --role deployer -p shop");
    skep("alert add --name hook http://127.0.0.1:9/hook");

    host.stop_daemon();
    let (data, path) = (host.data().display().to_string(), archive.display().to_string());
    assert!(host.exec("tar", &["-C", &data, "-czSf", &path, "format", "swarm", "volumes"]).success);
    let len = archive.metadata().unwrap().len();
    assert!(len <= ARCHIVE_LEN_MAX, "{path} has {len} bytes: delete it, and store less");
}

fn unpack(archive: &Path, host: &Host) {
    fs::create_dir_all(host.data()).unwrap();
    let unpacked = host.exec("tar", &["-xf", archive.to_str().unwrap(), "-C", host.data().to_str().unwrap()]);
    assert!(unpacked.success, "{unpacked:?}");
}

/// Waits until a container of `service` runs, and returns its ID. Until the node reports, `service ls` still counts the
/// tasks that ran when the cluster was stored.
fn await_container(host: &Host, service: &str) -> String {
    let running = || host.ok(&["ps", "-q", "--filter", &format!("name={service}")]);
    wait_until("the container runs", LIMIT, || (!running().is_empty(), host.ok(&["ps", "-a"])));
    host.await_replicas(service, "1/1");
    running().trim().to_owned()
}

fn await_route(host: &Host) {
    let root = host.dir().join("root.pem").display().to_string();
    let request =
        format!("curl -sS --noproxy '*' --cacert {root} --connect-to ::127.0.0.1: https://ann:honey@shop.test");
    wait_until("the route answers", LIMIT, || {
        fs::write(&root, host.run(&["route", "ca"]).stdout).unwrap();
        let ran = host.exec("sh", &["-c", &request]);
        (ran.stdout.contains("Hostname"), format!("{ran:?}"))
    });
}

#[test]
fn cluster_of_the_first_release_starts_with_all_its_objects() {
    require_root!();
    check_stored_cluster(TestCluster::new(1).host(1), ClusterVersion::FIRST);
}

#[test]
fn cluster_with_its_whole_log_in_sled_moves_to_segments_and_survives_a_crash() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    check_stored_cluster(host, ClusterVersion::COMPOSE_CONTAINERS);
    host.ok(&["config", "create", "new", "/etc/hostname"]);
    assert!(host.data().join("swarm/raft/store/db/log/0000000001").exists());
    host.kill_daemon();
    host.start_daemon();
    assert_eq!(host.ok(&["config", "ls", "--format", "{{.Name}}"]), "new\nsettings\n");
}

#[test]
fn cluster_from_before_rehearsals_starts_with_all_its_objects() {
    require_root!();
    check_stored_cluster(TestCluster::new(1).host(1), ClusterVersion::LOG_SEGMENTS);
}

#[test]
fn cluster_of_the_latest_version_starts_with_all_its_objects() {
    require_root!();
    if std::env::var_os("SKEP_UPDATE_STORED").is_some() {
        store_cluster(&archive(ClusterVersion::LATEST));
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    check_stored_cluster(host, ClusterVersion::LATEST);

    let format = "{{.Spec.RestartUnhealthy}} {{.Spec.TaskTemplate.Isolated}}";
    assert_eq!(host.ok(&["service", "inspect", "-f", format, "shop_cache"]), "true true\n");
    await_container(host, "shop_cache");
}

/// Backs up a cluster with a secret and a volume, and packs the backups with their key. See `stored/README.md`.
fn store_backups(archive: &Path) {
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let shell = Terminal::new(host, host.dir().join("shop"));
    shell.write(
        "compose.yaml",
        "{services: {db: {image: skep/whoami, volumes: [data:/data], secrets: [word]}}, volumes: {data: {}}, \
         secrets: {word: {file: word}}}",
    );
    shell.ok(&format!(
        "skep swarm init --advertise-addr {} --cert-expiry 87600h; echo clover >word; skep up",
        host.addr()
    ));
    fs::write(host.data().join(VOLUME_FILE), "honey\n").unwrap();
    shell.ok("skep backup init $PWD/backups; skep backup key >key; skep backup now");
    shell.ok(&format!("tar -czf {} backups key", archive.display()));
}

#[test]
fn cluster_is_recovered_from_backups_of_the_first_release_and_survives_a_crash() {
    require_root!();
    let archive = archive(ClusterVersion::FIRST).with_file_name("backups-10.tar.gz");
    if std::env::var_os("SKEP_UPDATE_STORED").is_some() && !archive.exists() {
        return store_backups(&archive);
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let shell = Terminal::new(host, host.dir().join("restored"));
    shell.ok(&format!("tar -xf {}", archive.display()));
    shell.ok(&format!("skep recover $PWD/backups --key-file key --take-over --advertise-addr {}", host.addr()));
    wait_until("the log is in segments", LIMIT, || {
        shell.ok("skep node update --label-add time=$(date +%N) n1");
        (host.data().join("swarm/raft/store/db/log/0000000001").exists(), host.log())
    });
    shell.ok("skep config create new /etc/hostname");
    host.kill_daemon();
    host.start_daemon();

    let task = await_container(host, "shop_db");
    assert_eq!(shell.ok("skep config ls --format {{.Name}}"), "new\n");
    let pid = host.ok(&["inspect", "-f", "{{.State.Pid}}", &task]);
    assert_eq!(fs::read_to_string(format!("/proc/{}/root/run/secrets/word", pid.trim())).unwrap(), "clover\n");
    assert_eq!(fs::read_to_string(host.data().join(VOLUME_FILE)).unwrap(), "honey\n");
    shell.ok("skep backup now; skep backup verify");
}

/// Starts the cluster that was stored at `version`, and checks the objects that all versions have.
fn check_stored_cluster(host: &Host, version: ClusterVersion) {
    unpack(&archive(version), host);
    host.start_daemon();
    host.import_busybox();

    // Docker's objects.
    let task = await_container(host, "plain");
    assert_eq!(host.ok(&["exec", &task, "cat", "/run/secrets/password", "/settings"]), "honey\nbees=3\n");
    assert_eq!(host.ok(&["node", "inspect", "-f", "{{.Spec.Labels.zone}}", "self"]), "garden\n");
    assert!(host.ok(&["network", "ls"]).contains("backend"));
    host.ok(&["service", "rollback", "-d", "plain"]);
    assert_eq!(host.ok(&["service", "inspect", "-f", "{{.Spec.Labels.release}}", "plain"]), "1\n");

    // The volume keeps its data and its backup.
    assert!(host.ok(&["backup", "ls", "--format", "{{.Volume}}", "shop_data"]).contains("shop_data\n"));
    host.ok(&["start", "shop_db"]);
    host.await_replicas("shop_db", "1/1");
    assert_eq!(fs::read_to_string(host.data().join(VOLUME_FILE)).unwrap(), "honey\n");

    // The application can be rolled back.
    host.await_replicas("shop_web", "1/1");
    let format = "{{(index .Spec.TaskTemplate.ContainerSpec.Secrets 0).SecretID}}";
    let used = || host.ok(&["service", "inspect", "-f", format, "shop_web"]);
    let id = |secret: &str| host.ok(&["secret", "inspect", "-f", "{{.ID}}", secret]);
    assert_eq!(used(), id("shop_word"));
    host.ok(&["rollback", "-p", "shop"]);
    assert_eq!(used(), id("shop_word.1"));

    // The route, the settings for scaling, and the team.
    await_route(host);
    assert!(host.ok(&["route", "ls"]).contains("skep.test"));
    assert!(host.ok(&["why", "web"]).contains("scales between 1 and 5 replicas"));
    let settings = host.api().get("/swarm").unwrap().body["Spec"]["Orchestration"].clone();
    assert_eq!([&settings["AutoRebalance"], &settings["ManagerDownDelay"]], [600_000_000_000_u64, 3_600_000_000_000]);
    assert_eq!(host.ok(&["user", "ls", "--format", "{{.Name}} {{.Role}} {{.Applications}}"]), "ci deployer shop\n");
    assert_eq!(host.ok(&["alert", "ls", "--format", "{{.Name}} {{.Target}}"]), "hook 127.0.0.1\n");
}

#[test]
fn data_of_a_development_build_is_refused_and_left_untouched() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    unpack(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/administration/stored/development-build.tar.gz"),
        host,
    );
    let shell = Terminal::new(host, host.data());
    let files = || shell.ok("find . -printf '%p %m %T@ %C@\\n' | sort; find . -type f -exec sha256sum {} + | sort");
    let assert_refused = || {
        let before = files();
        host.spawn_daemon();
        host.wait_daemon_failed();
        assert_eq!(files(), before);
    };
    let refusals = || host.log().matches("is from a development build before Skep 0.1").count();

    // The directory of a manager, restored into an empty data root.
    assert!(files().contains("swarm/raft/store/db/db"));
    assert_refused();
    assert_eq!(refusals(), 1, "{}", host.log());

    // The data root of a host that has never been in a cluster.
    shell.ok("rm -r swarm; echo 1 >daemon-id");
    assert_refused();
    assert_eq!(refusals(), 2, "{}", host.log());
}

#[test]
fn node_of_a_development_build_cannot_join() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (manager, old) = (cluster.host(1), cluster.host(2));
    manager.start_daemon();
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    old.set_daemon_env("SKEP_CLUSTER_VERSION", "2");
    old.start_daemon();

    let token = manager.ok(&["swarm", "join-token", "-q", "worker"]);
    assert!(old.fails(&["join", token.trim(), manager.addr()]).contains("too old for the cluster"));
    assert_eq!(manager.ok(&["node", "ls", "-q"]).lines().count(), 1);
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
