//! Tests that `rm`, `rmi`, `down` and `swarm leave` keep data that is still needed.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

#[test]
fn clean_ups_keep_volumes_and_containers_that_they_do_not_own() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let volumes = || host.ok(&["volume", "ls", "-q"]);

    // An anonymous volume is only removed with a container that did not name it.
    host.ok(&["run", "--name", "db", "-v", "/data", "busybox", "true"]);
    host.ok(&["rm", "db"]);
    let orphan = volumes();
    host.ok(&["create", "--name", "rescue", "-v", &format!("{}:/old", orphan.trim()), "-v", "/new", "busybox", "true"]);
    host.ok(&["rm", "-v", "rescue"]);
    assert_eq!(volumes(), orphan);

    // A volume that the application has created is declared as external later.
    let file = host.dir().join("compose.yaml");
    let compose = |volume: &str, command: &[&str]| {
        let service = "{image: busybox, command: sleep 1000, stop_grace_period: 0s, volumes: ['data:/data']}";
        fs::write(&file, format!("name: shop\nservices: {{db: {service}}}\nvolumes: {{data: {volume}}}\n")).unwrap();
        host.ok(&[command, &["-f", file.to_str().unwrap()]].concat());
    };
    compose("{}", &["up"]);
    host.ok(&["commit", host.ok(&["ps", "-q"]).trim(), "copy"]);
    compose("{external: true, name: shop_data}", &["down", "--volumes"]);
    assert!(volumes().contains("shop_data"));

    // A container from the image of a task is not a task.
    host.ok(&["create", "--name", "standalone", "copy"]);
    host.ok(&["swarm", "leave", "--force"]);
    host.ok(&["inspect", "standalone"]);
    assert!(host.fails(&["restore"]).contains("skep recover"));
}

#[test]
fn volume_stays_mounted_for_a_container_that_is_starting() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let bound = host.dir().join("bound");
    fs::create_dir(&bound).unwrap();
    let device = format!("device={}", bound.display());
    host.ok(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, "host-dir"]);
    // This runtime pauses the start after the volume was mounted on the host.
    let [runtime, waiting, resume] = ["runtime", "waiting", "resume"].map(|name| host.dir().join(name));
    let pause = format!("touch {}; until [ -e {} ]; do sleep 0.05; done", waiting.display(), resume.display());
    fs::write(&runtime, format!("#!/bin/sh\n{pause}\nexec runc \"$@\"\n")).unwrap();
    fs::set_permissions(&runtime, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    host.stop_daemon();
    host.start_daemon_with(&["--add-runtime", &format!("slow={}", runtime.display())]);
    host.ok(&["create", "--name", "other", "-v", "host-dir:/v", "busybox", "true"]);
    std::thread::scope(|scope| {
        scope.spawn(|| host.ok(&["run", "--runtime", "slow", "-v", "host-dir:/v", "busybox", "touch", "/v/written"]));
        wait_until("the runtime was started", LIMIT, || (waiting.exists(), String::new()));
        host.ok(&["rm", "other"]);
        fs::write(&resume, "").unwrap();
    });
    assert!(bound.join("written").exists());
}

#[test]
fn build_keeps_the_layers_of_a_base_image_that_is_removed_meanwhile() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let context = host.dir().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM busybox\nADD http://127.0.0.1:8000/file /file\n").unwrap();
    let server = host.within_network(|| TcpListener::bind("127.0.0.1:8000").unwrap());
    server.set_nonblocking(true).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| host.ok(&["build", "-t", "app", context.to_str().unwrap()]));
        let mut download = None;
        wait_until("the build downloads the file", LIMIT, || {
            download = server.accept().ok();
            (download.is_some(), String::new())
        });
        host.ok(&["rmi", "busybox"]);
        let (mut download, _) = download.unwrap();
        assert!(download.read(&mut [0; 4096]).unwrap() > 0);
        download.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntext").unwrap();
    });
    assert_eq!(host.ok(&["run", "--rm", "app", "cat", "/file"]), "text");
}

/// After a crash, a manager without a quorum may not know that the last change was committed.
#[test]
fn rotated_unlock_key_stays_valid_after_a_crash_without_a_quorum() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    let host = cluster.host(1);
    let await_locks = |count: usize| {
        wait_until("the manager has locked its keys", LIMIT, || {
            (host.log().matches(" locked this manager's keys").count() >= count, host.log())
        });
    };
    host.ok(&["swarm", "update", "--autolock=true"]);
    await_locks(1);
    let key = host.ok(&["swarm", "unlock-key", "--rotate", "-q"]);
    await_locks(2);
    cluster.hosts().for_each(Host::kill_daemon);
    for _ in 0..2 {
        host.start_daemon();
        let unlock = format!("echo {} | {} -H {} swarm unlock", key.trim(), program().display(), host.socket());
        let unlocked = host.exec("sh", &["-c", &unlock]);
        assert!(unlocked.success, "{unlocked:?}");
        // Give the manager time to apply an outdated key.
        std::thread::sleep(std::time::Duration::from_secs(1));
        host.kill_daemon();
    }
}

/// Stops the daemon, calls `damage`, and checks that the next daemon manages a running container.
fn assert_container_stays_manageable(host: &Host, damage: impl FnOnce()) {
    host.ok(&["run", "-d", "--name", "survivor", "--stop-timeout", "0", "busybox", "sleep", "1000"]);
    host.stop_daemon();
    damage();
    host.start_daemon();
    assert_eq!(host.ok(&["exec", "survivor", "echo", "alive"]), "alive\n");
    host.ok(&["stop", "survivor"]);
}

#[test]
fn daemon_starts_with_unusable_stores_and_deletes_nothing() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "--rm", "-v", "kept:/data", "busybox", "sh", "-c", "echo kept > /data/file"]);
    let stores = ["image/records", "volumes", "networks"].map(|name| host.data().join(name));
    assert_container_stays_manageable(host, || {
        for store in &stores {
            fs::rename(store, store.with_extension("saved")).unwrap();
            fs::write(store, "not a directory").unwrap();
        }
    });
    assert!(host.log().contains("cannot use a directory"));
    host.ok(&["rm", "survivor"]);
    host.ok(&["image", "prune", "--force"]);
    host.stop_daemon();
    for store in &stores {
        fs::remove_file(store).unwrap();
        fs::rename(store.with_extension("saved"), store).unwrap();
    }
    host.start_daemon();
    assert_eq!(host.ok(&["run", "--rm", "-v", "kept:/data", "busybox", "cat", "/data/file"]), "kept\n");
}

/// After a disk error, the kernel makes a file system read-only.
#[test]
fn daemon_starts_with_a_read_only_data_root() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let data = host.data().display().to_string();
    assert_container_stays_manageable(host, || {
        assert!(host.exec("mount", &["--bind", "-o", "ro", &data, &data]).success);
    });
    host.fails(&["rmi", "--force", "busybox"]);
    host.ok(&["image", "inspect", "busybox"]);
    assert!(host.fails(&["node", "ls"]).contains("is read-only"));
    assert!(host.exec("umount", &["--lazy", &data]).success);
}
