//! Two people work on one application at the same time.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

const SHOP: &str = r#"
services:
  migrate: {image: busybox, init: true, command: [sh, -c, "sleep $WAIT; echo $V >/data/schema"], volumes: ["data:/data"]}
  report: {image: busybox, init: true, command: "sleep $WAIT"}
  db:
    image: busybox
    init: true
    command: sleep 999
    volumes: ["data:/data"]
    depends_on: {migrate: {condition: service_completed_successfully}, report: {condition: service_completed_successfully}}
    deploy: {update_config: {monitor: 100ms}}
volumes: {data: {}}
"#;

#[test]
fn restore_waits_for_a_deployment_and_the_next_one_migrates_again() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", SHOP);
    shop.ok("export WAIT=0; V=1 skep up; skep backup init $PWD/../backups; skep backup now");
    // Remember this backup, because each later deployment makes a newer one.
    shop.ok("skep backup ls -q shop_data | head -n 1 >first; V=2 WAIT=0 skep up");

    shop.ok("V=3 WAIT=999 skep up -d | tail -n 1 >deployment");
    shop.awaits("skep ps", "shop_report");
    shop.prints(
        "skep restore shop_data --from $(cat first) --yes --detach 2>&1 >restore",
        "shop has had release 2, release 3",
    );
    shop.awaits("skep status", "waiting for the deployment of shop (release 3)");
    shop.ok("skep operation cancel $(cat deployment); skep operation watch $(cat restore)");
    shop.fails("skep operation watch $(cat deployment)", "was cancelled by root");
    // A job that does not mount the volume could still change the restored data.
    shop.prints("skep ps | grep -c shop_report || true", "0");

    shop.awaits("skep operation ls | grep -c deployment", "0");
    shop.ok("V=2 WAIT=0 skep up; skep restore shop_data --from $(cat first) --yes");
    shop.prints("skep exec db cat /data/schema", "1");
    shop.ok("V=2 WAIT=0 skep up");
    shop.prints("skep exec db cat /data/schema", "2");
    shop.prints("V=2 WAIT=0 skep up", "No changes");
    shop.ok("skep rollback");
    shop.prints("skep service inspect shop_migrate", "echo 1");
}

#[test]
fn move_lets_a_migration_finish_and_a_drain_ends_with_its_tasks() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(skep_chaos_tests::Host::import_busybox);
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", SHOP);
    shop.ok(
        "skep node update --availability pause n2; V=1 WAIT=0 skep up; skep node activate n2; V=2 WAIT=999 skep up -d",
    );
    shop.awaits("skep ps", "shop_migrate");

    shop.ok("skep volume move shop_data n2 --detach >move");
    shop.awaits("skep operation ls", "waiting until job shop_");
    shop.ok("skep operation cancel $(cat move); skep rollback");
    shop.fails("V=3 WAIT=0 skep up", "of an earlier release still runs");
    shop.prints("skep status -p shop", "shop_db");
    shop.fails("skep status -p shop_db", "use 'skep why shop_db'");
    shop.prints("skep operation watch $(skep down --detach | tail -n 1)", "The removal of shop has succeeded.");

    shop.ok(
        "skep service create -d --name slow --constraint node.hostname==n2 --stop-grace-period 3s busybox sleep 999",
    );
    shop.awaits("skep --node n2 ps", "slow");
    shop.ok("skep operation watch $(skep node drain --detach n2)");
    shop.prints("skep --node n2 ps | grep -c slow || true", "0");
}

#[test]
fn status_of_an_application_begins_with_the_cause() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write(
        "compose.yaml",
        "services:
  api: {image: busybox, depends_on: [db]}
  db: {image: busybox, deploy: {placement: {constraints: [node.labels.disk==ssd]}}}",
    );
    shop.ok("skep up -d");
    shop.awaits("skep status -p shop", "no node satisfies");
    shop.prints("skep status -p shop | grep -o -m 1 'service shop_[a-z]* runs 0'", "service shop_db runs 0");
}

#[test]
fn last_line_of_a_detached_command_stands_for_all_of_its_work() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));

    // The addresses of the routes do not follow the ID.
    shop.write("stack.yaml", "services: {web: {image: skep/whoami, x-routes: [shop.test:8000]}}");
    shop.prints("skep operation watch $(skep stack deploy -d -c stack.yaml shop | tail -n 1)", "has succeeded");

    // Each of two services gets its own update.
    shop.ok("echo old | skep secret create key -");
    shop.ok(
        "for name in a b; do skep service create -q --name $name --secret key --update-monitor 1ms skep/whoami; done",
    );
    let watched = shop.ok("skep operation watch $(echo new | skep secret rotate -d key - | tail -n 1)");
    assert!(watched.contains("service a has succeeded") && watched.contains("service b has succeeded"), "{watched}");
}

#[test]
fn test_of_backups_fails_if_the_database_exits_without_an_error() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write(
        "compose.yaml",
        &SHOP.replace("command: sleep 999", "command: sh -c 'test -e /data/broken || sleep 999'"),
    );
    shop.ok("V=1 WAIT=0 skep up; skep exec db touch /data/broken; skep backup init $PWD/../backups; skep backup now");
    shop.fails("skep backup test -p shop", "has exited, although its original keeps running");

    // Everybody sees the error of a backup, so it must not quote a dump.
    shop.write(
        "compose.yaml",
        &SHOP.replace("{data: {}}", "{data: {x-backup: {schedule: '0 3 1 1 *', before: 'echo hunter2; false'}}}"),
    );
    shop.ok("V=1 WAIT=0 skep up");
    shop.fails("skep backup now", "exited with code 1: 'journalctl -u skep' on that node shows its output");
}
