//! Tests that a task of `skep up` lives like the container that Compose would run.

use skep_chaos_tests::{Host, Terminal, TestCluster, require_root};

use crate::shop::terminal;

const BUSYBOX: &str = "image: busybox, init: true";
/// Counts its runs in a file that is in no volume, and serves that file.
const COUNTER: &str =
    "command: [sh, -c, 'mkdir -p /www; echo run >>/www/runs; echo started; exec httpd -f -p 80 -h /www']";

/// Waits until a service has had so many runs in its container.
#[track_caller]
fn await_runs(shell: &Terminal<'_>, service: &str, count: usize) {
    shell.awaits(&format!("echo runs=$(skep exec {service} wc -l /www/runs)"), &format!("runs={count} "));
}

fn crash(shell: &Terminal<'_>, service: &str) {
    shell.ok(&format!("kill -9 $(skep inspect -f '{{{{.State.Pid}}}}' $(skep ps -qf name=shop_{service}))"));
}

#[test]
fn replica_keeps_its_container_through_crashes_commands_and_reboots() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let shell = terminal(host);
    let common =
        format!("{BUSYBOX}, {COUNTER}, restart: unless-stopped, deploy: {{update_config: {{monitor: 100ms}}}}");
    let compose = format!(
        "services:
  web: {{{common}, secrets: [word], ports: ['8080:80']}}
  db: {{{common}, volumes: ['data:/data'], x-exclusive: true}}
volumes: {{data: {{}}}}
secrets: {{word: {{file: word}}}}"
    );
    shell.write("word", "honey");
    shell.write("compose.yaml", &compose);
    shell.ok("skep up");
    let containers = || shell.ok("skep ps -aq | sort");
    let first = containers();
    shell.ok("docker -H $SKEP_HOST service logs -f shop_web >followed 2>&1 &");

    for service in ["web", "db"] {
        crash(&shell, service);
        await_runs(&shell, service, 2);
    }
    shell.awaits("skep service ps --no-trunc shop_web", "(1 restart)");
    shell.prints("skep why web | tr -s '[:space:]' ' '", "was restarted");
    shell.awaits("skep history", "shop_web exited with code 137");

    shell.ok("skep stop web db; skep start web db; skep restart web db");
    shell.awaits("echo lines=$(grep -c started followed).", "lines=4.");
    assert_eq!(shell.ok("skep logs web | grep -c started"), "4\n");
    host.power().cut();
    host.power().on();
    for service in ["web", "db"] {
        await_runs(&shell, service, 5);
    }
    assert_eq!(containers(), first);
    shell.prints("skep exec web cat /run/secrets/word", "honey");
    shell.awaits("curl -sm 1 127.0.0.1:8080/runs", "run");

    shell.ok("skep up --force-recreate");
    await_runs(&shell, "web", 1);
}

#[test]
fn unhealthy_container_keeps_serving_unless_a_restart_can_help() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let shell = terminal(host);
    let checked = |test: &str| {
        format!("{BUSYBOX}, {COUNTER}, healthcheck: {{test: '{test}', interval: 500ms, timeout: 20s, retries: 2}}")
    };
    let (needs_db, own) = (checked("timeout 5 wget -qO- db/runs"), checked("test ! -e /dev/shm/sick"));
    let compose = format!(
        "services:
  db: {{{BUSYBOX}, {COUNTER}}}
  web: {{{needs_db}, ports: ['8080:80'], depends_on: [db]}}
  pair: {{{own}, deploy: {{replicas: 2}}}}
  single: {{{own}, x-restart-unhealthy: true}}"
    );
    shell.write("compose.yaml", &compose);
    shell.ok("skep up; skep stop db");

    shell.awaits("skep why web | tr -s '[:space:]' ' '", "x-restart-unhealthy: true");
    shell.prints("skep service ps shop_web", "(unhealthy)");
    shell.ok("skep exec pair.1 touch /dev/shm/sick; skep exec single touch /dev/shm/sick");
    await_runs(&shell, "single", 2);
    await_runs(&shell, "pair.1", 2);
    await_runs(&shell, "pair.2", 1);
    assert_eq!(shell.ok("curl -fsm 10 127.0.0.1:8080/runs"), "run\n");

    shell.ok("skep start db");
    shell.awaits("skep why", "No problems");
    await_runs(&shell, "web", 1);
}

#[test]
fn run_without_restarts_is_not_repeated_while_its_node_is_away() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [manager, worker] = [1, 2].map(|number| terminal(cluster.host(number)));
    let compose = format!(
        "services:
  import: {{{BUSYBOX}, {COUNTER}, restart: 'no'}}
  witness: {{{BUSYBOX}, {COUNTER}}}"
    );
    manager.write("compose.yaml", &compose);
    manager.ok("skep settings --node-down-delay 1s; skep node update --availability pause n1; skep up");
    manager.ok(
        "skep service create -d --name payout --init --mode replicated-job --restart-condition none busybox sleep 999",
    );
    worker.awaits("skep ps -q | wc -l", "3");
    let single_runs = "skep ps -qf name=shop_import -f name=payout";
    let first = worker.ok(single_runs);
    manager.ok("skep node activate n1");

    cluster.host(2).stop_daemon();
    manager.awaits("skep ps", "shop_witness");
    manager.prints("skep why payout | tr -s '[:space:]' ' '", "skep restart payout");
    assert_eq!(manager.ok(single_runs), "");
    cluster.host(2).start_daemon();
    manager.awaits("skep why", "No problems");
    assert_eq!((manager.ok(single_runs), worker.ok(single_runs)), (String::new(), first));

    cluster.host(2).power().cut();
    manager.awaits("skep why import | tr -s '[:space:]' ' '", "skep restart shop_import");
    manager.ok("skep restart shop_import");
    manager.prints("skep ps", "shop_import");
}

#[test]
fn sharer_of_a_network_follows_its_provider_unless_it_may_not_restart() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [manager, worker] = [1, 2].map(|number| terminal(cluster.host(number)));
    let sharer = |port| format!("{BUSYBOX}, {}, network_mode: 'service:vpn'", COUNTER.replace("80", port));
    let compose = format!(
        "services:
  vpn: {{{BUSYBOX}, {COUNTER}}}
  follower: {{{}}}
  once: {{{}, restart: 'no'}}
  tool: {{{BUSYBOX}, profiles: [tools], network_mode: 'service:vpn', command: netstat -ltn, pre_start: [{{command: 'true'}}]}}",
        sharer("81"),
        sharer("82")
    );
    manager.write("compose.yaml", &compose);
    manager.ok("skep settings --node-down-delay 1s; skep node update --availability pause n1; skep up");
    manager.prints("skep service run tool", ":81");
    manager.ok("skep node activate n1");

    crash(&worker, "vpn");
    await_runs(&manager, "follower", 2);
    manager.awaits("skep why once | tr -s '[:space:]' ' '", "skep restart shop_once");
    await_runs(&manager, "once", 1);

    cluster.host(2).stop_daemon();
    manager.awaits("skep ps", "shop_follower");
    manager.prints("skep why once", "has lost its node");
    assert_eq!(manager.ok("skep ps -qf name=shop_once"), "");
}
