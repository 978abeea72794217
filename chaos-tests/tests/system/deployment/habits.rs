//! Tests the commands that users of Compose type every day.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::shop::terminal;

const TOOLS: &str = r#"
name: shop
services:
  db:
    image: busybox
    init: true
    command: sh -c "echo writer >>/data/log; exec httpd -f -p 80 -h /data"
    volumes: ["data:/data"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 100ms}}
  dump:
    build: tool
    profiles: [tools]
    command: sh -c "cat /version /run/secrets/key; wget -qO- db/log; echo run >>/out/runs; exit 3"
    restart: always
    depends_on: [db]
    secrets: [key]
    volumes: ["./out:/out"]
  check:
    image: busybox
    profiles: [tools]
    command: cat /data/log
    volumes: ["data:/data:ro"]
volumes: {data: {}}
secrets: {key: {file: key.txt}}
networks: {default: {attachable: true}}
"#;

#[test]
fn service_of_a_profile_is_built_and_runs_once_without_a_release() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let shell = terminal(cluster.host(1));
    shell.write("compose.yaml", TOOLS);
    shell.write("key.txt", "secret\n");
    shell.ok("mkdir tool; printf 'FROM busybox\\nCOPY version /\\n' >tool/Dockerfile; echo one >tool/version");
    shell.prints("skep service run dump echo early", "depends on shop_db, which does not run");
    shell.ok("skep up");

    // Only the container writes to standard output.
    shell.prints("skep service run dump >dump.txt || echo code $?", "code 3");
    assert_eq!(shell.ok("cat dump.txt out/runs"), "one\nsecret\nwriter\nrun\n");
    shell.prints("echo two >tool/version; skep service run dump cat /version 2>/dev/null", "two");
    assert_eq!(shell.ok("skep service run check 2>/dev/null"), "writer\n");
    shell.fails("skep service run missing", "no such service: missing");
    assert_eq!(shell.ok("skep releases --format '{{.Number}}'; skep service ls --format '{{.Name}}'"), "1\nshop_db\n");
    shell.prints("skep up", "No changes");

    // A deployed service runs as it is deployed, unless the user asks for the files.
    shell.write("compose.yaml", &TOOLS.replace("    init: true", "    init: true\n    environment: [NEW=yes]"));
    assert_eq!(shell.ok("skep service run db sh -c 'echo new=$NEW'"), "new=\n");
    shell.prints("skep service run --build db sh -c 'echo new=$NEW $(cat /data/log)'", "new=yes writer");

    // Neither Skep nor Compose starts a second database, on any node.
    shell.fails("skep service run db", "A second shop_db would write");
    let as_compose = |project: &str| {
        format!("skep create -l com.docker.compose.project={project} -l com.docker.compose.service=db busybox true")
    };
    for host in cluster.hosts() {
        terminal(host).ok(&as_compose("blog"));
        terminal(host).fails(&as_compose("shop"), "skep service run");
    }
    assert_eq!(shell.ok("skep exec db cat /data/log"), "writer\n");
    shell.ok("skep down");
    shell.ok(&as_compose("shop"));
}

const SHOP: &str = r#"
name: shop
x-quick: &quick {image: busybox, init: true, stop_grace_period: 0s}
services:
  migrate: {<<: *quick, command: sh -c "echo migrated >>/data/log", volumes: ["data:/data"]}
  db:
    <<: *quick
    command: sleep 999
    volumes: ["data:/data"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==n1]}}
  web:
    <<: *quick
    command: sh -c "touch /started; exec httpd -f -p 80"
    ports: ["8080:80"]
    depends_on: [db]
    deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 0}}
volumes: {data: {}}
"#;

#[test]
fn commands_take_a_whole_application_or_the_short_name_of_a_service() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let shell = terminal(cluster.host(1));
    shell.write("compose.yaml", SHOP);
    shell.ok("skep up");

    for verb in ["stop", "start", "restart"] {
        shell.fails(&format!("skep {verb} $(true)"), "a whole application with -p");
    }
    assert_eq!(cluster.running().len(), 3);
    assert_eq!(shell.ok("cd /; skep stop -p shop"), "web\ndb\n");
    assert_eq!(cluster.running(), []);
    shell.ok("skep -p shop start");
    assert_eq!(cluster.running().len(), 3);
    let before = cluster.running();
    shell.ok("skep restart -p shop");
    wait_until("the old tasks have answered their last requests", LIMIT, || {
        let now = cluster.running();
        (now.len() == 3 && now.iter().all(|container| !before.contains(container)), format!("{now:?}"))
    });
    assert_eq!(shell.ok("skep exec db cat /data/log"), "migrated\n");
    shell.fails("skep stop -p blog", "application blog does not exist");

    assert_eq!(shell.ok("skep port web"), "80/tcp -> 0.0.0.0:8080\n");
    shell.prints("skep diff web.2", "A /started");
    shell.prints("skep diff web.1", "A /started");
    shell.ok("skep commit web snapshot");
    shell.prints("skep export web | tar t", "started");
    shell.prints("skep inspect -f '{{.Name}}' web.2", "/shop_web.2.");
    shell.prints("skep inspect -f '{{.Spec.Name}}' shop_web", "shop_web");
    assert_eq!(shell.ok("skep pause web; skep inspect -f '{{.State.Status}}' web.1 web.2"), "web\npaused\npaused\n");
    shell.ok("skep unpause web; skep update --cpu-shares 512 web");
    shell.fails("skep rm db", "running");
    shell.fails("skep run --rm --network shop_default busybox true", "skep service run");
    shell.prints("skep run --rm --volumes-from db:ro busybox cat /data/log", "migrated");
    shell.prints("skep run --rm --network container:db --pid container:db busybox ps", "sleep 999");
    let before = cluster.running();
    shell.ok("skep kill web");
    wait_until("both replicas were killed", LIMIT, || {
        let now = cluster.running();
        (now.iter().filter(|container| before.contains(container)).count() == 1, format!("{now:?}"))
    });
}
