//! Tests the consent to risks, and the options of `skep up` that Compose has, too.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

const SHOP: &str = r#"
name: shop
x-quick: &quick {image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}}
services:
  db: {<<: *quick, environment: {MAIL: "${MAIL:-}", MODE: "${MODE:-a}"}, volumes: ["db:/db"]}
  web: {<<: *quick, depends_on: {db: {condition: service_started, restart: true}}}
volumes: {db: {}}
"#;

fn shop(cluster: &TestCluster) -> Terminal<'_> {
    cluster.host(1).import_busybox();
    let shell = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shell.write("compose.yaml", SHOP);
    shell
}

#[test]
fn consent_names_its_risk_and_is_stored() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = shop(&cluster);
    shell.ok("git init -q; git remote add origin https://example.com/shop.git; MAIL=mail.test skep up");

    shell.fails("skep up --yes --scale db=2", "second-writer:shop_db");
    shell.fails("skep up --yes --scale db=2 --accept second-writer:shop_db", "Only the Compose file");

    shell.ok(r#"sed -i 's|"db:/db"||' compose.yaml"#);
    shell.prints("skep plan --format json 2>/dev/null", r#""Kind": "lost-mount""#);
    shell.fails("skep up --yes", "run: skep up --yes --accept lost-mount:shop_db --accept lost-value:MAIL");
    shell.prints("skep up --yes --accept lost-mount:shop_db", "accepted risk: lost-value:MAIL");
    shell.prints("skep releases", "risks: lost-mount:shop_db, lost-value:MAIL");

    shell.ok("mkdir ../blog; cp compose.yaml ../blog; cd ../blog; git init -q");
    shell.fails("cd ../blog; git remote add origin https://example.com/blog.git; skep up", "other-repository:shop");
}

#[test]
fn options_of_compose_choose_the_services_that_restart() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = shop(&cluster);
    let task = |name: &str| shell.ok(&format!("skep inspect -f '{{{{.State.StartedAt}}}}' {name}"));
    let restarts = |command: &str| {
        let before = ["db", "web"].map(task);
        shell.ok(command);
        [task("db") != before[0], task("web") != before[1]]
    };

    shell.ok("skep up -d --wait; skep exec web true");
    assert_eq!(restarts("skep up --force-recreate web"), [false, true]);
    assert_eq!(restarts("MODE=b skep up --no-deps --force-recreate web"), [false, true]);
    let container = shell.ok("skep ps -qf name=shop_web");
    assert_eq!(restarts("MODE=b skep up"), [true, true]);
    assert_eq!(shell.ok("skep ps -qf name=shop_web"), container, "a dependent keeps its container");
}

#[test]
fn dependent_reaches_its_database_until_it_has_stopped() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = shop(&cluster);
    let compose = r#"
services:
  db: {image: busybox, init: true, command: httpd -f -h /etc}
  web:
    image: busybox
    command: [sh, -c, "trap 'sleep 2; wget -qO /out/last db/hostname; exit' TERM; sleep 999 & wait"]
    volumes: ["out:/out"]
    depends_on: [db]
volumes: {out: {}}
"#;
    shell.write("compose.yaml", compose);
    shell.ok("skep up; skep down; skep run --rm -v shop_out:/out busybox test -s /out/last");
}
