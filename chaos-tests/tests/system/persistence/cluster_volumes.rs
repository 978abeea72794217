//! Tests cluster volumes with the strict CSI driver `csi-test-driver`. A volume must move with its
//! task, and must be detached from the previous node.

use std::path::PathBuf;

use serde_json::Value;
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// A swarm with the CSI test driver running on each host.
struct VolumeCluster {
    cluster: TestCluster,
    storage: PathBuf,
}

impl VolumeCluster {
    fn new(hosts: u8, managers: usize) -> Self {
        let cluster = TestCluster::swarm(hosts, managers);
        let storage = cluster.host(1).dir().join("storage");
        for (number, host) in cluster.hosts().enumerate() {
            let socket = host.dir().join("run/csi/disks.sock");
            let zone = if number == 0 { "a" } else { "b" };
            let args = [socket.to_str().unwrap(), storage.to_str().unwrap(), host.name(), zone];
            host.spawn(env!("CARGO_BIN_EXE_csi-test-driver"), &args);
            host.import_busybox();
        }
        let swarm = Self { cluster, storage };
        let nodes = swarm.cluster.host(1).ok(&["node", "ls", "-q"]);
        for node in nodes.lines() {
            wait_until("the node reports its storage driver", LIMIT, || {
                let description = swarm.cluster.host(1).ok(&["node", "inspect", node]);
                (description.contains("\"PluginName\": \"disks\""), description)
            });
        }
        swarm
    }

    fn manager(&self) -> &Host {
        self.cluster.host(1)
    }

    /// Returns the calls that the driver received, one per line.
    fn calls(&self) -> String {
        std::fs::read_to_string(self.storage.join("calls")).unwrap_or_default()
    }

    fn volume(&self, name: &str) -> Value {
        let text = self.manager().docker(&["volume", "inspect", name]);
        serde_json::from_str::<Value>(&text).unwrap()[0].take()
    }

    #[track_caller]
    fn await_volume(&self, name: &str, message: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(message, LIMIT, || {
            let volume = self.volume(name);
            (condition(&volume), format!("{volume}\n{}", self.calls()))
        });
    }

    /// Waits until a task of the service runs on the host.
    #[track_caller]
    fn await_on(&self, service: &str, host: &Host) {
        wait_until("the task runs on the expected node", LIMIT, || {
            let format = "{{.Node}} {{.CurrentState}} {{.Error}}";
            let tasks = self.manager().ok(&["service", "ps", service, "--format", format]);
            let runs = tasks.lines().any(|task| task.starts_with(&format!("{} Running", host.name())));
            (runs, format!("{tasks}\n{}\n{}", self.calls(), host.log()))
        });
    }

    /// Waits until a task of the service is pending with the given reason.
    #[track_caller]
    fn await_pending_reason(&self, service: &str, reason: &str) {
        wait_until("the pending task reports the reason", LIMIT, || {
            let tasks = self.manager().ok(&["service", "ps", service, "--no-trunc", "--format", "{{.Error}}"]);
            (tasks.contains(reason), tasks)
        });
    }
}

fn mounts_of_volumes(host: &Host) -> usize {
    host.exec("cat", &["/proc/self/mountinfo"]).stdout.matches("/mounts-run/csi/").count()
}

fn is_created(volume: &Value) -> bool {
    volume["ClusterVolume"]["Info"]["VolumeID"].is_string()
}

fn nodes_with(volume: &Value) -> usize {
    volume["ClusterVolume"]["PublishStatus"].as_array().map_or(0, Vec::len)
}

/// Returns a command that creates a service with a volume and a placement constraint.
fn service<'a>(name: &'a str, constraint: &'a str, mount: &'a str, command: &[&'a str]) -> Vec<&'a str> {
    let flags =
        ["--stop-signal", "KILL", "--hostname", "{{.Node.Hostname}}", "--constraint", constraint, "--mount", mount];
    [&["service", "create", "-d", "--name", name], &flags[..], &["busybox"], command].concat()
}

const ANYWHERE: &str = "node.hostname!=nowhere";
const DATA: &str = "type=cluster,src=data,dst=/data";
const SLEEP: [&str; 2] = ["sleep", "1000"];

/// A script that appends the hostname to a file on the volume and then keeps running.
const APPEND_HOSTNAME: &str = "cat /etc/hostname >> /data/log; exec sleep 1000";

#[test]
fn volume_moves_with_its_task_and_is_only_attached_there() {
    require_root!();
    let swarm = VolumeCluster::new(3, 1);
    let (manager, second, third) = (swarm.manager(), swarm.cluster.host(2), swarm.cluster.host(3));
    manager.docker(&["volume", "create", "-d", "disks", "--type", "mount", "--label", "of=test", "data"]);
    swarm.await_volume("data", "the driver has created the volume", is_created);
    let listed = manager.docker(&["volume", "ls", "--cluster", "--filter", "label=of=test"]);
    assert!(listed.contains("data") && listed.contains("created"), "{listed}");

    let on = |host: &Host| format!("node.hostname=={}", host.name());
    manager.docker(&service("keeper", &on(second), DATA, &["sh", "-c", APPEND_HOSTNAME]));
    swarm.await_on("keeper", second);
    assert!(manager.fails(&["volume", "rm", "data"]).contains("in use by 1 task(s), including keeper.1."));

    // A task of another service that needs the same volume stays pending and reports why.
    manager.docker(&service("other", ANYWHERE, DATA, &SLEEP));
    swarm.await_pending_reason("other", "volume data is in use by another task");
    manager.docker(&["service", "rm", "other"]);

    // Tasks survive a killed daemon, and the restarted daemon recognizes the mounted volume.
    let running = second.running();
    second.kill_daemon();
    second.start_daemon();
    swarm.await_on("keeper", second);
    assert_eq!(second.running(), running);
    assert_eq!(mounts_of_volumes(second), 2, "the volume is staged and published");

    // The volume moves with its task. It is unpublished from the old node before it is published to
    // the new one.
    let (from, to) = (on(second), on(third));
    let update = ["service", "update", "-d", "--constraint-rm", &from, "--constraint-add", &to, "keeper"];
    manager.docker(&update);
    swarm.await_on("keeper", third);
    wait_until("both tasks have written to the same file", LIMIT, || {
        let log = std::fs::read_to_string(find(&swarm.storage, "log")).unwrap();
        (log == format!("{}\n{}\n", second.name(), third.name()), log)
    });
    let calls = swarm.calls();
    let at = |call: &str| calls.find(call).unwrap_or_else(|| panic!("no {call} in {calls}"));
    let (unstaged, unpublished, published) = (
        at(&format!("{} NodeUnstageVolume", second.name())),
        at(&format!("ControllerUnpublishVolume:{}", second.name())),
        at(&format!("ControllerPublishVolume:{}", third.name())),
    );
    assert!(unstaged < unpublished && unpublished < published, "{calls}");
    assert_eq!(mounts_of_volumes(second), 0);
}

#[test]
fn drained_volume_stops_its_tasks_and_removed_volume_leaves_no_files() {
    require_root!();
    let swarm = VolumeCluster::new(1, 1);
    let manager = swarm.manager();
    manager.ok(&["volume", "create", "-d", "disks", "--type", "mount", "data"]);
    manager.ok(&service("keeper", ANYWHERE, DATA, &SLEEP));
    swarm.await_on("keeper", manager);
    manager.docker(&["volume", "update", "--availability", "drain", "data"]);
    swarm.await_pending_reason("keeper", "volume data is drained");
    swarm.await_volume("data", "the volume is detached from all nodes", |volume| nodes_with(volume) == 0);
    manager.ok(&["volume", "update", "--availability", "active", "data"]);
    swarm.await_on("keeper", manager);

    manager.docker(&["service", "rm", "keeper"]);
    swarm.await_volume("data", "the volume is detached from all nodes", |volume| nodes_with(volume) == 0);
    assert_eq!(mounts_of_volumes(manager), 0);
    manager.docker(&["volume", "rm", "data"]);
    wait_until("the volume is removed", LIMIT, || {
        let listed = manager.ok(&["volume", "ls", "--cluster", "--format", "{{.Name}}"]);
        (listed.is_empty(), listed)
    });
    assert_eq!(
        std::fs::read_dir(&swarm.storage).unwrap().count(),
        1,
        "the driver keeps no files except for its list of calls"
    );
}

/// Returns the path of the file with this name on any volume.
fn find(storage: &std::path::Path, name: &str) -> PathBuf {
    let volumes = std::fs::read_dir(storage).unwrap().flatten().map(|entry| entry.path().join(name));
    volumes.into_iter().find(|path| path.exists()).unwrap()
}

#[test]
fn volume_is_detached_from_a_lost_node_before_another_gets_it() {
    require_root!();
    let swarm = VolumeCluster::new(3, 1);
    let (manager, second, third) = (swarm.manager(), swarm.cluster.host(2), swarm.cluster.host(3));
    manager.ok(&["volume", "create", "-d", "disks", "--type", "mount", "data"]);
    manager.ok(&["node", "update", "--availability", "drain", third.name()]);
    manager.ok(&service("keeper", "node.role==worker", DATA, &SLEEP));
    swarm.await_on("keeper", second);
    manager.ok(&["node", "update", "--availability", "active", third.name()]);
    second.disconnect();
    swarm.await_on("keeper", third);
    let calls = swarm.calls();
    let unpublished = calls.find(&format!("ControllerUnpublishVolume:{}", second.name()));
    let published = calls.find(&format!("ControllerPublishVolume:{}", third.name()));
    assert!(unpublished.is_some() && unpublished < published, "{calls}");
    // After it has reconnected, the node unmounts the volume.
    second.reconnect();
    wait_until("the reconnected node has unmounted the volume", LIMIT, || {
        (mounts_of_volumes(second) == 0, second.log())
    });
    wait_until("the manager has received the node's report", LIMIT, || {
        let volume = swarm.volume("data");
        (nodes_with(&volume) == 1, volume.to_string())
    });
    // A node that leaves the swarm also unmounts its volumes.
    third.ok(&["swarm", "leave"]);
    assert_eq!(mounts_of_volumes(third), 0, "{}", third.log());
}

#[test]
fn shared_volume_is_only_detached_from_the_removed_node() {
    require_root!();
    let swarm = VolumeCluster::new(3, 1);
    let (manager, removed) = (swarm.manager(), swarm.cluster.host(3));
    let create = ["volume", "create", "-d", "disks", "--type", "mount", "--scope", "multi", "--sharing", "all", "data"];
    manager.ok(&create);
    let create_service = service("keeper", "node.role==worker", DATA, &SLEEP);
    manager.ok(&[&create_service[..5], &["--mode", "global"], &create_service[5..]].concat());
    swarm.await_on("keeper", swarm.cluster.host(2));
    swarm.await_on("keeper", removed);
    removed.kill_daemon();
    manager.ok(&["node", "rm", "--force", removed.name()]);
    swarm.await_volume("data", "the volume is attached to one node", |volume| nodes_with(volume) == 1);
    let calls = swarm.calls();
    assert!(calls.contains(&format!("ControllerUnpublishVolume:{} ", removed.name())), "{calls}");
    assert_eq!(calls.matches("ControllerUnpublishVolume").count(), 1, "{calls}");
}

#[test]
fn new_leader_continues_the_creation_of_a_volume() {
    require_root!();
    let swarm = VolumeCluster::new(3, 3);
    let leader = swarm.cluster.host(swarm.cluster.leader(1));
    let others: Vec<&Host> = swarm.cluster.hosts().filter(|host| host.name() != leader.name()).collect();
    let other = others[0];
    other.ok(&service("keeper", &format!("node.hostname=={}", other.name()), DATA, &SLEEP));
    other.ok(&["volume", "create", "-d", "disks", "--type", "mount", "data"]);
    leader.kill_daemon();
    wait_until("the task runs", LIMIT, || (other.running().len() == 1, swarm.calls()));
    let directories = std::fs::read_dir(&swarm.storage).unwrap().flatten().filter(|entry| entry.path().is_dir());
    let volumes: Vec<_> = directories.map(|entry| entry.file_name()).collect();
    assert_eq!(volumes.len(), 2, "one directory of a volume, and one of its attachments: {volumes:?}");
}

/// Tests the documented setup, in which the driver runs in a container on each host.
#[test]
fn storage_driver_can_run_in_a_container() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let mounts = host.dir().join("mounts-run");
    std::fs::create_dir_all(&mounts).unwrap();
    let mounts = mounts.to_str().unwrap();
    // Make the mount shared, as systemd does for `/`.
    let shared = host.exec("sh", &["-c", &format!("mount --bind {mounts} {mounts} && mount --make-shared {mounts}")]);
    assert!(shared.success, "{shared:?}");
    host.start_daemon();
    host.import_busybox();
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    let context = host.dir().join("driver");
    std::fs::create_dir_all(&context).unwrap();
    let program = env!("CARGO_BIN_EXE_csi-test-driver");
    std::fs::copy(program, context.join("csi-test-driver")).unwrap();
    std::fs::write(context.join("Dockerfile"), "FROM busybox\nCOPY csi-test-driver /\n").unwrap();
    host.ok(&["build", "-t", "csi", context.to_str().unwrap()]);
    let run = ["run", "-d", "--name", "disks", "--privileged", "-v"];
    let sockets = format!("{}:/csi", host.dir().join("run/csi").display());
    let mounts = format!("type=bind,src={mounts}/csi,dst={mounts}/csi,bind-propagation=rshared");
    let storage = host.dir().join("storage");
    let kept = format!("{}:/kept", storage.display());
    let command = ["csi", "/csi-test-driver", "/csi/disks.sock", "/kept", host.name()];
    host.ok(&[&run[..], &[&sockets, "-v", &kept, "--mount", &mounts], &command[..]].concat());
    host.ok(&["volume", "create", "-d", "disks", "--type", "mount", "data"]);
    host.ok(&service("keeper", ANYWHERE, DATA, &["sh", "-c", APPEND_HOSTNAME]));
    wait_until("the task has written to its volume", LIMIT, || {
        let tasks = host.ok(&["service", "ps", "keeper", "--no-trunc"]);
        let written = storage.read_dir().is_ok_and(|mut volumes| {
            volumes.any(|volume| volume.is_ok_and(|volume| volume.path().join("log").exists()))
        });
        (written, format!("{tasks}\n{}", host.run(&["logs", "disks"]).stderr))
    });
    host.ok(&["service", "rm", "keeper"]);
    wait_until("the volume is unmounted", LIMIT, || {
        let mounts = host.exec("cat", &["/proc/self/mountinfo"]).stdout;
        (!mounts.contains("/staging "), mounts)
    });
    host.ok(&["rm", "-f", "disks"]);
}

#[test]
fn stack_creates_its_cluster_volumes() {
    require_root!();
    let swarm = VolumeCluster::new(1, 1);
    let manager = swarm.manager();
    let file = manager.dir().join("stack.yml");
    std::fs::write(
        &file,
        "services:
  web:
    image: busybox
    command: sleep 1000
    stop_signal: KILL
    volumes:
      - {type: cluster, source: data, target: /data}
      - {type: cluster, source: 'group:pool', target: /pool}
volumes:
  data:
    driver: disks
    driver_opts: {locked: 'yes'}
    x-cluster-spec:
      access_mode: {sharing: all, mount_volume: {}}
      capacity_range: {required_bytes: 1G}
      secrets: [{key: key, secret: key}]
  one:
    driver: disks
    x-cluster-spec: {group: pool, access_mode: {mount_volume: {}}}
  unused:
    driver: disks
    x-cluster-spec: {access_mode: {mount_volume: {}}}
secrets:
  key: {content: sesame}
",
    )
    .unwrap();
    let file = file.to_str().unwrap();
    manager.ok(&["stack", "deploy", "-c", file, "shop"]);
    let inside = manager.ok(&["ps", "-q"]);
    let mounts = manager.ok(&["exec", inside.trim(), "cat", "/proc/mounts"]);
    assert!(mounts.contains(" /data ") && mounts.contains(" /pool "), "{mounts}");
    let volume = swarm.volume("shop_data");
    assert_eq!(volume["Labels"]["com.docker.stack.namespace"], "shop", "{volume}");
    assert_eq!(volume["ClusterVolume"]["Info"]["CapacityBytes"], 1 << 30, "{volume}");
    let listed = manager.ok(&["volume", "ls", "--cluster", "--format", "{{.Name}}"]);
    assert!(listed.contains("shop_one") && !listed.contains("unused"), "{listed}");
    // Deploying the stack again changes nothing. Its volumes remain when it is removed.
    manager.ok(&["stack", "deploy", "-c", file, "shop"]);
    let removed = manager.ok(&["stack", "rm", "shop"]);
    assert!(removed.contains("Keeping secret shop_key, which is still in use"), "{removed}");
    swarm.await_volume("shop_data", "the volume is detached from all nodes", |volume| nodes_with(volume) == 0);
    assert!(is_created(&swarm.volume("shop_data")));
}

#[test]
fn block_volume_moves_with_its_task() {
    require_root!();
    let swarm = VolumeCluster::new(2, 1);
    let manager = swarm.manager();
    // By default, the `docker` client creates block volumes.
    manager.docker(&["volume", "create", "-d", "disks", "--scope", "single", "disk"]);
    swarm.await_volume("disk", "the driver has created the volume", is_created);
    let script = "dd if=/dev/volume bs=16 count=1 2>/dev/null; hostname | dd of=/dev/volume conv=notrunc,fsync 2>/dev/null; \
                  echo written; exec sleep 1000";
    let [first, second] = [1, 2].map(|number| format!("node.hostname=={}", swarm.cluster.host(number).name()));
    manager.docker(&service("writer", &first, "type=cluster,src=disk,dst=/dev/volume", &["sh", "-c", script]));
    swarm.await_on("writer", manager);
    wait_until("the first task has written its data", LIMIT, || {
        let logs = manager.ok(&["service", "logs", "--raw", "writer"]);
        (logs.contains("written"), logs)
    });
    manager.ok(&["service", "update", "-d", "--constraint-rm", &first, "--constraint-add", &second, "writer"]);
    swarm.await_on("writer", swarm.cluster.host(2));
    wait_until("the second task has read the data of the first one", LIMIT, || {
        let logs = manager.ok(&["service", "logs", "--raw", "writer"]);
        (logs.contains(manager.name()), logs)
    });
    manager.ok(&["service", "rm", "writer"]);
    swarm.await_volume("disk", "the volume is detached from all nodes", |volume| nodes_with(volume) == 0);
    // The kernel delays the removal of a loop device while another process, such as udev, uses it.
    wait_until("the loop device is removed", LIMIT, || {
        let loop_devices = manager.exec("losetup", &["--list", "--noheadings"]).stdout;
        (!loop_devices.contains(swarm.storage.to_str().unwrap()), loop_devices)
    });
}

#[test]
fn driver_errors_are_reported_and_retried() {
    require_root!();
    let swarm = VolumeCluster::new(2, 1);
    let manager = swarm.manager();
    let await_problem = |name: &str, text: &str| {
        swarm.await_volume(name, text, |volume| {
            volume["Status"]["Problem"].as_str().is_some_and(|problem| problem.contains(text))
        });
    };
    manager.docker(&["volume", "create", "-d", "disks", "--type", "mount", "-o", "fail=yes", "full"]);
    await_problem("full", "storage driver disks refused CreateVolume: the storage is full");
    manager.docker(&["volume", "create", "-d", "nowhere", "--type", "mount", "lost"]);
    await_problem("lost", "it has no socket");
    let wrong =
        manager.docker_fails(&["volume", "create", "-d", "disks", "--type", "mount", "--secret", "key=none", "x"]);
    assert!(wrong.contains("secret none does not exist: create it first"), "{wrong}");
    // A task that waits for a failed volume shows the driver's error. The volume can still be
    // removed.
    manager.ok(&service("waiting", ANYWHERE, "type=cluster,src=full,dst=/data", &SLEEP));
    swarm.await_pending_reason(
        "waiting",
        "volume full is not created yet: storage driver disks refused CreateVolume: the storage is full",
    );
    manager.ok(&["volume", "rm", "full", "lost"]);
    swarm.await_pending_reason("waiting", "there is no cluster volume full");
    manager.ok(&["service", "rm", "waiting"]);

    // A cluster volume can require a secret and a topology zone. A service can mount any volume of
    // a volume group.
    let secret = manager.dir().join("key");
    std::fs::write(&secret, "sesame").unwrap();
    manager.ok(&["secret", "create", "key", secret.to_str().unwrap()]);
    for name in ["one", "two"] {
        let create = ["volume", "create", "-d", "disks", "--type", "mount", "--group", "pool", "-o", "locked=yes"];
        let requirements = ["--secret", "key=key", "--topology-required", "zone=b", "--required-bytes", "1G", name];
        manager.docker(&[&create[..], &requirements[..]].concat());
        swarm.await_volume(name, "the driver has created the volume", is_created);
    }
    let volume = swarm.volume("one");
    assert_eq!(volume["ClusterVolume"]["Info"]["CapacityBytes"], 1 << 30, "{volume}");
    assert!(manager.fails(&["secret", "rm", "key"]).contains("in use by volume "));
    manager.docker(&service("pooled", ANYWHERE, "type=cluster,src=group:pool,dst=/data", &SLEEP));
    manager.ok(&["service", "scale", "-d", "pooled=3"]);
    let running_in_zone_b = || {
        let format = "{{.Node}} {{.CurrentState}}";
        let tasks = manager.ok(&["service", "ps", "pooled", "--format", format]);
        tasks.matches(&format!("{} Running", swarm.cluster.host(2).name())).count()
    };
    wait_until("two tasks run in zone b", LIMIT, || (running_in_zone_b() == 2, swarm.calls()));
    swarm.await_pending_reason("pooled", "is in use by another task");
    assert_eq!(running_in_zone_b(), 2, "the third task has no volume");

    let refused = manager.docker_fails(&["run", "--mount", "type=cluster,src=one,dst=/d", "busybox", "true"]);
    assert!(refused.contains("cluster volumes can only be used by services"), "{refused}");
    let local = manager.docker_fails(&["volume", "create", "-d", "disks", "x"]);
    assert!(local.contains("create a cluster volume"), "{local}");
    manager.ok(&["volume", "create", "local"]);
    let update = manager.docker_fails(&["volume", "update", "--availability", "pause", "local"]);
    assert!(!update.is_empty(), "{update}");
}
