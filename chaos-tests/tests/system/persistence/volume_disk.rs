//! Tests `skep setup --volume-disk`, and a standby copy on that disk.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

const SHOP: &str = r#"
name: shop
services:
  db:
    image: busybox
    command: [sleep, "999"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 100ms}, restart_policy: {condition: any, delay: 100ms}}
volumes:
  data: {x-standby: {every: 1s}}
"#;
const TABLE_MIB: u64 = 40;

/// Runs `skep setup` as on a host of its own, and starts the daemon again.
fn set_up_disk(host: &Host) {
    host.isolate_etc();
    let roots = format!(r#"{{"data-root": {:?}, "exec-root": {:?}}}"#, host.data(), host.dir().join("run"));
    let script = format!("mount -t tmpfs local /usr/local; mkdir -p /etc/skep; echo '{roots}' >/etc/skep/daemon.json");
    assert!(host.exec("sh", &["-ec", &script]).success);

    let setup = ["setup", "--force", "--no-start", "--volume-disk", "512M"];
    assert!(host.fails(&setup).contains("--yes"));
    assert!(host.ok(&[&setup[..], &["--yes"]].concat()).contains("Volumes are now on XFS"));
    host.stop_daemon();
    host.start_daemon();
}

fn used_mib(host: &Host) -> u64 {
    let dir = host.data().join("volumes");
    let dir = dir.to_str().unwrap();
    // If a file grows between two updates, XFS reserves blocks after its end for some minutes (speculative preallocation).
    let freed = host.exec("xfs_spaceman", &["-c", "prealloc -s", dir]);
    assert!(freed.success, "{freed:?}");
    let report = host.exec("df", &["-m", "--output=used", dir]).stdout;
    report.lines().last().unwrap().trim().parse().unwrap()
}

#[test]
fn volumes_move_to_their_own_disk_where_a_standby_copy_needs_its_size_once() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, home) = (cluster.host(1), cluster.host(2));
    set_up_disk(manager);
    let empty_mib = used_mib(manager);
    manager.import_busybox();
    let file = manager.dir().join("compose.yaml");
    fs::write(&file, SHOP).unwrap();
    manager.ok(&["node", "update", "--availability", "pause", "n1"]);
    manager.ok(&["up", "-f", file.to_str().unwrap()]);
    manager.ok(&["node", "activate", "n1"]);
    let shell = |script: &str| manager.run(&["exec", "shop_db", "sh", "-c", script]);
    let written = shell(&format!("head -c {} /dev/urandom | tee /data/table | md5sum", TABLE_MIB << 20)).stdout;

    set_up_disk(home);
    let await_content = |expected: &str| {
        wait_until("the service has its data", LIMIT, || {
            let found = shell("md5sum </data/table");
            (found.stdout == expected, format!("{found:?}"))
        });
    };
    await_content(&written);

    let changed = shell("echo row | dd of=/data/table bs=8k seek=99 conv=notrunc; md5sum </data/table").stdout;
    let template = r#"{{range .Copies}}{{if eq .State "standby"}}{{.DataTime}}{{end}}{{end}}"#;
    let standby_time = || manager.ok(&["volume", "inspect", "--format", template, "shop_data"]);
    for _ in 0..3 {
        let before = standby_time();
        wait_until("the standby copy is updated", LIMIT, || {
            (standby_time() != before, manager.run(&["status"]).stdout)
        });
    }
    assert!(used_mib(manager) - empty_mib < TABLE_MIB * 3 / 2, "{} MiB, of which {empty_mib}", used_mib(manager));
    manager.ok(&["volume", "move", "shop_data", "n1"]);
    await_content(&changed);

    // Without the disk, services would start with empty volumes.
    home.kill_daemon();
    home.power().off();
    home.spawn_daemon();
    home.wait_daemon_failed();
    assert!(home.log().contains("the disk with the volumes is not mounted"), "{}", home.log());
}
