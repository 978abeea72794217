//! Tests that commands, metrics and the history report failures accurately.

use skep_chaos_tests::{Host, TestCluster, has_program, require_root};

use crate::shop::terminal;

const CREATE: &str = "skep service create --init --update-monitor 100ms --stop-grace-period 1s";

fn single_host() -> TestCluster {
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    cluster
}

#[test]
fn workers_that_the_kernel_kills_are_a_problem_for_scripts_and_for_prometheus() {
    require_root!();
    if !has_program("prometheus") {
        return;
    }
    let cluster = single_host();
    let host = cluster.host(1);
    let shell = terminal(host);
    shell.ok(&format!("{CREATE} --name pool --limit-memory 16M busybox sleep 999; skep status --check"));

    // The example scrapes three nodes every 15 s, and waits for minutes before it fires.
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/prometheus");
    shell.ok(&format!("cp {example}/* .; promtool check config prometheus.yml"));
    shell.ok("sed -i 's/targets: .*/targets: [\"127.0.0.1:9323\"]/; s/15s/1s/; s/for: .*/for: 0s/' *.yml");
    let dir = host.dir().join("shop").display().to_string();
    let files = [format!("--config.file={dir}/prometheus.yml"), format!("--storage.tsdb.path={dir}/data")];
    host.spawn("prometheus", &[&files[0], &files[1]]);
    let query = |expression: &str| format!("promtool query instant http://127.0.0.1:9090 '{expression}'");
    shell.awaits(&query("skep_service_running_replicas"), r#"service="pool"} => 1"#);
    // Without its delay, the rule for the leader fires until the first scrape.
    shell.awaits(&query("count(ALERTS) or vector(0)"), "=> 0 ");

    shell.ok("for worker in 1 2 3; do skep exec pool tail /dev/zero || true; done");
    shell.awaits("skep why", "the kernel has killed 3 of the processes of pool.1 on node n1");
    shell.fails("skep status --check", "found 1 problem");
    shell.fails("skep status --check --format json", "found 1 problem");
    shell.awaits(&query("ALERTS"), "SkepProblem");

    shell.ok("skep service update --limit-memory 64M pool; skep status --check");
    shell.ok("skep service update -d --constraint-add 'node.labels.a==$(touch pasted)' pool");
    shell.awaits("skep why", "Label a node");
    shell.ok("eval \"$(skep why | sed -n \"s/.*'\\(skep node update.*\\) NODE'.*/\\1 n1/p\")\"; test ! -e pasted");
    shell.awaits("skep why", "No problems");

    shell.ok("skep service create -d --name once --restart-condition none busybox true");
    shell.awaits(&query("skep_service_desired_replicas"), r#"service="once"} => 0"#);
    shell.ok("skep service create -d --name waiting --constraint node.role==worker busybox true");
    shell.awaits(&query("ALERTS"), "SkepReplicasMissing");
}

#[test]
fn commands_say_what_they_have_done_and_what_they_have_not() {
    require_root!();
    let cluster = single_host();
    let shell = terminal(cluster.host(1));
    shell.ok("echo one | skep secret create key -; echo one | skep config create page -");
    shell.ok(&format!("{CREATE} --name web --secret key --config page -p 7000-7099:7000-7099 busybox sleep 999"));
    shell.prints("skep service ls", "*:7000-7099->7000-7099/tcp\n");
    shell.prints("skep status", " 7000-7099→7000-7099/tcp\n");
    shell.prints("skep run -d -p 127.0.0.1:7100-7102:80-82 busybox sleep 9; skep ps", "1:7100-7102->80-82/tcp ");

    shell.prints("echo two | skep config rotate page -", "Config page has a new value. Updating web.");
    shell.prints("skep config inspect --pretty page", "Data:\ntwo");
    shell.ok("echo two | skep secret rotate key -");
    shell.prints("echo two | skep secret rotate key -", "Secret key already has this value.");
    shell.fails("skep service rollback web", "Secret key would get the value from before its rotation");
    assert_eq!(shell.ok("skep exec web cat /page /run/secrets/key"), "two\ntwo\n");

    shell.prints("skep stop web; skep service scale web=2", "service web is stopped, so no task starts");
    shell.prints("skep why", "service web is stopped, so no task answers port 7000");
    shell.prints("skep service scale web=0; skep start web; skep restart web", "has 0 replicas, so no task starts");
    shell.prints("skep audit-log", "Replicas 1 → 2");
    shell.prints("skep audit-log -n 2", "There are earlier entries: add --until ");
    shell
        .ok("skep audit-log --until $(skep audit-log -n 2 2>&1 | sed -n 's/.*--until //p') | grep 'secret create key'");

    shell.fails("skep run --rm --hostname 'a\n10.0.0.1 bank' busybox true", "must not contain a line break");
    shell.prints(&format!("{CREATE} -d --name db --exclusive busybox sleep 999"), "remove x-exclusive");

    // Docker's client also goes on without a credential helper that is missing.
    shell.write("config.json", r#"{"credHelpers": {"registry.test": "missing"}}"#);
    shell.write("Dockerfile", "FROM busybox\nRUN true\n");
    shell.prints("skep --config . build .", "going on without a login for registry.test");

    shell.ok("hostname renamed");
    shell.awaits("skep node ls", "renamed");
}

#[test]
fn lost_node_is_one_problem_and_the_history_shows_what_it_has_cost() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let shell = terminal(cluster.host(1));
    shell.ok("skep node update --availability pause n1");
    shell.ok(&format!("{CREATE} --name web busybox sleep 999"));
    shell.ok(&format!("{CREATE} --name db --mount source=data,target=/data busybox sleep 999"));
    shell.ok("skep node update --availability active n1");

    cluster.host(2).power().cut();
    shell.awaits("skep history", "web.1 moved from n2 to n1, and was away for ");
    shell.fails("skep status --check", "found 1 problem");
    shell.prints("skep why", "also, service db runs 0 of 1 tasks");

    cluster.host(2).power().on();
    shell.awaits("skep history", "db.1 runs on n2 again, and was away for ");
}

#[test]
fn volume_whose_record_is_damaged_keeps_its_data() {
    require_root!();
    let cluster = single_host();
    let host = cluster.host(1);
    let shell = terminal(host);
    shell.ok(&format!("{CREATE} --name db --mount source=data,target=/data busybox sleep 999"));
    shell.ok("skep exec db sh -c 'echo order >/data/rows'; sync");
    shell.awaits("skep volume ls", "n1");

    host.power().cut();
    std::fs::write(host.data().join("volumes/data/volume.json"), "").unwrap();
    host.power().on();
    shell.awaits("skep exec db cat /data/rows", "order");

    shell.ok("skep service scale db=0");
    std::fs::write(host.data().join("volumes/data/volume.json"), "").unwrap();
    shell.ok("skep service scale -d db=1");
    shell.awaits("skep exec db cat /data/rows", "order");
    shell.awaits("skep why", "No problems");
}

/// An application whose `api` only runs while the volume has no file `broken`, and while its secret is not `wrong`.
const FRAGILE: &str = r#"
x-quick: &quick {image: busybox, init: true, restart: always, deploy: {update_config: {monitor: 1s}}}
services:
  api:
    <<: *quick
    command: [sh, -c, "while ! test -e /data/broken && ! grep -q wrong /run/secrets/key; do sleep 0.1; done; exit 1"]
    environment: {VERSION: "${API:-1}"}
    volumes: ["data:/data"]
    secrets: [key]
  web: {<<: *quick, command: sleep 999, environment: {VERSION: "${WEB:-1}"}}
  worker: {<<: *quick, command: [sh, -c, "while ! test -e /data/broken; do sleep 0.1; done; exit 2"], volumes: ["data:/data:ro"], depends_on: [api]}
volumes: {data: {}}
secrets: {key: {external: true}}
"#;

fn fragile(host: &Host) -> skep_chaos_tests::Terminal<'_> {
    let shell = terminal(host);
    shell.write("compose.yaml", FRAGILE);
    shell.ok("echo right | skep secret create key -; skep up");
    shell
}

#[test]
fn rotation_that_was_rolled_back_stays_a_problem_until_the_next_one() {
    require_root!();
    let cluster = single_host();
    let shell = fragile(cluster.host(1));
    shell.fails("echo wrong | skep secret rotate key -", "the next deployment uses the new one");
    shell.awaits("skep why", "run 'skep secret rotate key' before the next deployment");
    shell.ok("echo better | skep secret rotate key -; skep up");
    shell.awaits("skep why", "No problems");
}

#[test]
fn why_names_a_dependency_that_fails_or_is_stopped() {
    require_root!();
    let cluster = single_host();
    let shell = fragile(cluster.host(1));
    shell.prints("skep stop api; skep why worker", "shop_worker depends on shop_api, which is stopped");
    shell.ok("skep start api; touch ../data/volumes/shop_data/_data/broken");
    shell.awaits("skep why worker", "also, service shop_worker");
}

#[test]
fn unchanged_service_with_an_older_fault_does_not_fail_the_release_of_another() {
    require_root!();
    let cluster = single_host();
    let shell = terminal(cluster.host(1));
    let without_worker = Vec::from_iter(FRAGILE.lines().filter(|line| !line.contains("worker"))).join("\n");
    shell.write("compose.yaml", &without_worker);
    shell.ok("echo right | skep secret create key -; skep up; touch ../data/volumes/shop_data/_data/broken");
    shell.awaits("skep releases", "failed");
    shell.fails("export API=2; skep up", "already failing");
    shell.ok("export API=2 WEB=2; skep up");
    shell.fails("export API=2 WEB=2; skep up", "shop_api");
}
