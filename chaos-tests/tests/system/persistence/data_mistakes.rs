//! Tests that a team gets its data back after a wrong restore, a removal, and a server that returns from a snapshot.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

const SHOP: &str = r#"
name: shop
services:
  db:
    image: busybox
    command: [sh, -c, "echo start >>/data/starts; exec sleep 999"]
    stop_grace_period: 0s
    volumes: ["data:/data", "wal:/wal"]
    deploy: {update_config: {monitor: 100ms}, restart_policy: {delay: 100ms}}
volumes:
  wal:
  data:
    #more
"#;

fn up(host: &Host, settings: &str) -> String {
    let file = host.dir().join("compose.yaml");
    fs::write(&file, SHOP.replace("#more", settings)).unwrap();
    let output = host.run(&["up", "-f", file.to_str().unwrap()]);
    assert!(output.success, "{output:?}");
    output.stderr
}

fn write(host: &Host, text: &str) {
    host.ok(&["exec", "shop_db", "sh", "-c", &format!("echo {text} | tee /data/file >/wal/file; sync /data/file")]);
}

#[track_caller]
fn await_content(host: &Host, text: &str) {
    wait_until(&format!("both volumes have {text:?}"), LIMIT, || {
        let found = host.run(&["exec", "shop_db", "cat", "/data/file", "/wal/file"]).stdout;
        (found == format!("{text}\n{text}\n"), found + &status(host))
    });
}

fn status(host: &Host) -> String {
    host.run(&["status"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Runs a command, and then the one that it names for getting the data back.
fn run_and_undo(host: &Host, arguments: &[&str], check: impl FnOnce()) {
    let output = host.run(arguments);
    assert!(output.success, "{output:?}");
    check();
    let undo = output.stderr.lines().find_map(|line| line.split_once("To get it back:")).expect("there is a way back");
    host.ok(&undo.1.split_whitespace().skip(1).chain(["--yes"]).collect::<Vec<_>>());
}

#[test]
fn wrong_restore_and_removed_volumes_are_undone() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    up(host, "");
    write(host, "old");
    assert!(status(host).contains("these volumes have no backup: shop_data, shop_wal"), "{}", status(host));
    host.ok(&["backup", "init", host.dir().join("backups").to_str().unwrap()]);
    assert!(host.ok(&["backup", "now", "shop_wal"]).contains("shop_data"), "the volumes of a task are one backup");
    assert!(!status(host).contains("no backup"));
    write(host, "new");

    let question = host.fails(&["restore", "shop_data", "--from", "backup"]);
    assert!(["ago)", "replaces volume shop_wal on n1", "--yes"].iter().all(|it| question.contains(it)), "{question}");
    assert!(host.fails(&["--node", "n1", "restore", "shop_data", "--from", "backup"]).contains("replaces volume"));
    run_and_undo(host, &["restore", "--yes", "shop_data", "--from", "backup"], || await_content(host, "old"));
    await_content(host, "new");

    assert!(host.fails(&["down", "-p", "shop", "--volumes"]).contains("--yes"));
    run_and_undo(host, &["down", "-p", "shop", "--volumes", "--yes"], || {
        assert_eq!(host.ok(&["volume", "ls", "-q"]), "");
        assert!(up(host, "").contains("volume shop_data starts empty, but is in the trash"));
    });
    await_content(host, "new");

    // A deployment does not shorten the history of backups.
    assert!(up(host, "x-backup: false").contains("skep backup plan --shorten shop_data"));
    assert!(host.fails(&["backup", "plan", "--shorten", "shop_data"]).contains("--yes"));
    assert_eq!(host.ok(&["backup", "plan", "--shorten", "--yes", "shop_data"]), "shop_data: no backups\n");

    // Docker's client has the trash, too.
    host.ok(&["volume", "rm", "--trash", "--yes", "shop_data", "shop_wal"]);
    host.ok(&["down", "-p", "shop"]);
    wait_until("the container is gone", LIMIT, || (host.ok(&["ps", "-aq"]).is_empty(), String::new()));
    host.docker(&["volume", "rm", "shop_data"]);
    wait_until("the volume is in the trash", LIMIT, || {
        (host.ok(&["volume", "trash"]).contains("shop_data"), host.log())
    });
    let kinds = host.ok(&["restore", "shop_data", "--format", "{{.Kind}}"]);
    assert!(kinds.contains("trash"), "{kinds}");
    assert!(host.fails(&["restore", "shop_data", "--yes"]).contains("nothing was restored"));
    host.ok(&["restore", "shop_data", "--from", "trash"]);
    up(host, "");
    await_content(host, "new");

    // The leader cannot stop this container, so the database could not start on the restored data.
    let restore = ["restore", "--yes", "shop_data", "--from", "backup"];
    host.ok(&["run", "-d", "--name", "reader", "-v", "shop_wal:/wal:ro", "busybox", "sleep", "100"]);
    assert!(host.fails(&restore).contains("container reader on node n1 uses volume shop_wal"));
    await_content(host, "new");
    host.ok(&["rm", "--force", "reader"]);
    wait_until("the restore is accepted", LIMIT, || (host.run(&restore).success, status(host)));
    await_content(host, "old");

    host.ok(&["down", "-p", "shop", "--volumes", "--discard-data", "--yes"]);
    assert_eq!(host.ok(&["volume", "trash", "--format", "{{.ID}}"]), "");
    let volumes = host.data().join("volumes").display().to_string();
    wait_until("the space is free", LIMIT, || {
        let files = host.exec("find", &[&volumes, "-name", "file"]).stdout;
        (files.is_empty(), files)
    });
}

#[test]
fn server_that_returns_from_a_snapshot_waits_for_a_choice() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, home) = (cluster.host(1), cluster.host(2));
    manager.import_busybox();
    manager.ok(&["node", "update", "--availability", "pause", "n1"]);
    up(manager, "x-standby: {every: 1s}");
    manager.ok(&["node", "activate", "n1"]);
    write(manager, "old");
    assert!(manager.fails(&["node", "rm", "--discard-data", "n2"]).contains("Node n2 is up"));
    let [volumes, snapshot] =
        [home.data().join("volumes"), home.dir().join("snapshot")].map(|it| it.display().to_string());
    // A real snapshot is atomic. The daemon's temporary files could vanish during the copy.
    home.pause_daemon(true);
    let copied = home.exec("cp", &["-a", &volumes, &snapshot]);
    home.pause_daemon(false);
    assert!(copied.success, "{copied:?}");

    write(manager, "new");
    let template = r#"{{range .Copies}}{{if eq .State "standby"}}{{.DataTime}}{{end}}{{end}}"#;
    let standby_time = || manager.ok(&["volume", "inspect", "--format", template, "shop_data"]);
    for _ in 0..2 {
        let before = standby_time();
        wait_until("the standby copy is updated", LIMIT, || (standby_time() != before, status(manager)));
    }
    home.kill_daemon();
    home.power().off();
    fs::remove_dir_all(&volumes).unwrap();
    fs::rename(&snapshot, &volumes).unwrap();
    home.start_daemon();

    wait_until("the problem names the choices", LIMIT, || {
        let status = status(manager);
        (
            status.contains("'skep restore shop_data --from standby'")
                && status.contains("'skep restore shop_data --from disk'"),
            status,
        )
    });
    manager.await_replicas("shop_db", "0/1");
    assert_eq!(fs::read_to_string(format!("{volumes}/shop_data/_data/starts")).unwrap(), "start\n");
    let copies = manager.ok(&["restore", "-p", "shop", "data", "--format", "{{.Kind}} {{.ID}}"]);
    assert!(copies.contains("disk ") && copies.contains("standby "), "{copies}");
    manager.ok(&["restore", "shop_data", "--from", "standby", "--yes"]);
    await_content(manager, "new");
    assert_eq!(manager.ok(&["exec", "shop_db", "cat", "/data/starts"]), "start\nstart\n");
    assert!(manager.ok(&["volume", "trash"]).contains("replaced by another copy"));
    for option in ["--trash", "--discard-data"] {
        assert!(manager.fails(&["--node", "n1", "volume", "rm", option, "shop_data"]).contains("use --on"));
    }
    manager.fails(&["volume", "rm", "--yes", "--trash", "--on", "n1", "shop_data"]);
    manager.ok(&["volume", "rm", "--yes", "--trash", "--on", "n2", "shop_data"]);
    await_content(manager, "new");
}

#[test]
fn application_returns_to_the_standby_copies_of_all_its_volumes() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    cluster.host(1).import_busybox();
    let shell = crate::shop::terminal(cluster.host(1));
    shell.write(
        "compose.yaml",
        "name: shop
services:
  db: {image: busybox, init: true, command: sleep 999, volumes: ['data:/data', 'wal:/wal']}
  web: {image: busybox, init: true, command: sleep 999, volumes: ['uploads:/uploads', 'media:/media']}
volumes: {data: {x-standby: {every: 1h}}, wal: {x-standby: {every: 1h}}, uploads: {}, media: {external: true}}",
    );
    shell.ok("skep volume create media; skep up");
    shell.awaits("skep restore --format '{{.Kind}} {{.Volume}}'", "standby shop_wal");
    shell.fails("skep restore -p shop --from standby --yes", "nothing was restored");
    shell.fails("skep restore -p shop --from standby --discard-data", "shop_uploads has no standby copy");
    shell.fails("skep restore shop_data --from standby --discard-data", "replaces the current data of volume shop_wal");
    shell.prints("skep restore -p shop --from standby --yes --discard-data", "Restored shop_data, shop_wal");

    shell.ok("skep backup init $PWD/backups; skep backup now shop_data");
    shell.fails("skep restore -p shop --from backup", "shop_uploads has no backup");
    shell.fails("skep restore -p shop --from backup", "volume media does not belong to shop");

    // The same command again must not go on to the standby copy, which is in the trash with its volume.
    shell.awaits("skep restore --format '{{.Kind}} {{.Volume}}'", "standby shop_wal");
    shell.ok("skep volume rm --trash --yes shop_data shop_wal; skep down --volumes --yes");
    shell.ok("skep restore shop_data --from trash --yes");
    shell.fails("skep restore shop_data --from trash --yes", "has already been restored");

    for line in shell.ok("skep restore --format json 2>/dev/null").lines() {
        let row: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(!row["Size"].is_string(), "{row}");
    }
}
