//! Tests that Skep takes nothing away unless something better can take its place.

use skep_chaos_tests::{Host, TestCluster, require_root};

use crate::cluster::sick_nodes::mount_disk;
use crate::shop::terminal;

const SERVER: &str = "image: busybox, init: true, restart: always";

#[test]
fn failing_health_checks_neither_cut_an_import_off_nor_keep_members_apart() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let shell = terminal(host);
    let import = "echo start >>/data/log; until test -e /data/done; do sleep 0.1; done; touch /up; exec sleep 999";
    let both_answer = "nc -w1 one 9300 </dev/null && nc -w1 two 9300 </dev/null";
    let compose = format!(
        "services:
  db: {{{SERVER}, command: [sh, -c, '{import}'], volumes: ['data:/data'], healthcheck: {{test: test -e /up, interval: 200ms}}}}
  one: &member {{{SERVER}, command: httpd -f -p 9300, healthcheck: {{test: '{both_answer}', interval: 2s, retries: 15}}}}
  two: *member
volumes: {{data: {{}}}}"
    );
    shell.write("compose.yaml", &compose);
    shell.ok("skep up -d");

    shell.awaits("skep why db", "its health check has not passed yet");
    host.stop_daemon();
    host.start_daemon();
    shell.awaits("skep why db", "its health check has not passed yet");

    let data = host.data().join("volumes/shop_data/_data").display().to_string();
    shell.ok(&format!("touch {data}/done; skep up"));
    assert_eq!(shell.ok("skep exec db cat /data/log"), "start\n");
}

#[test]
fn only_task_serves_without_its_daemon_and_is_restarted_without_a_leader() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [manager, worker] = [1, 2].map(|number| terminal(cluster.host(number)));
    let on = |node| {
        format!("deploy: {{placement: {{constraints: [node.hostname=={node}]}}, restart_policy: {{delay: 1s}}}}")
    };
    let serve = "cp /run/secrets/word /data/index.html; exec httpd -f -p 8000 -h /data";
    let compose = format!(
        "services:
  db: {{{SERVER}, command: [sh, -c, '{serve}'], volumes: ['data:/data'], secrets: [word], ports: ['8080:8000', '8081:81'], {}}}
  sidecar: {{{SERVER}, command: httpd -f -p 81 -h /etc, network_mode: 'service:db'}}
  web: {{{SERVER}, command: sleep 999, {}}}
volumes: {{data: {{}}}}
secrets: {{word: {{file: word}}}}",
        on("n2"),
        on("n1")
    );
    manager.write("word", "honey");
    manager.write("compose.yaml", &compose);
    manager.ok("skep up");

    cluster.host(2).stop_daemon();
    manager.awaits("skep service ps --no-trunc shop_db", "which is down");
    manager.prints("skep exec web timeout 5 wget -qO- db:8000", "honey");
    cluster.host(2).start_daemon();
    manager.awaits("skep why", "No problems");
    let container = worker.ok("skep ps -qf name=shop_db");

    // The crash comes before the worker can know that its leader is gone.
    cluster.host(1).power().cut();
    worker.ok("kill -9 $(skep inspect -f '{{.State.Pid}}' $(skep ps -qf name=shop_db))");
    worker.awaits("skep inspect -f 'restarts={{.RestartCount}}' $(skep ps -qf name=shop_db)", "restarts=1");
    worker.awaits("curl -sm 1 127.0.0.1:8080", "honey");
    worker.awaits("curl -sm 1 127.0.0.1:8081/hosts", "localhost");
    cluster.host(1).power().on();
    manager.awaits("skep exec web timeout 2 wget -qO- db:8000", "honey");
    assert_eq!(worker.ok("skep ps -qf name=shop_db"), container);
}

#[test]
fn neither_a_stopped_daemon_nor_a_shutdown_costs_a_write() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let (manager, home) = (terminal(cluster.host(1)), cluster.host(2));
    let serve = "trap \"echo stopped >>/data/log; exit\" TERM; while :; do sleep 0.1; done";
    let compose = format!(
        "services: {{db: {{{SERVER}, command: [sh, -c, '{serve}'], volumes: ['data:/data'], x-exclusive: true}}}}
volumes: {{data: {{x-standby: {{every: 10m, failover: {{max-loss: 1h}}}}}}}}"
    );
    manager.write("compose.yaml", &compose);
    manager
        .ok("skep node update --availability pause n1; sed 's/{x-standby.*/{}}/' compose.yaml | skep up -f - -p shop");
    manager.ok("skep node activate n1; skep up");
    manager.awaits("skep status | grep ^shop_data", " second");
    manager.ok("skep exec db sh -c 'echo order >>/data/log'");

    home.stop_daemon();
    manager.awaits("skep why | tr -s '[:space:]' ' '", "still answers through its tunnels");
    home.start_daemon();
    manager.awaits("skep exec db cat /data/log", "order");

    let [data, run] = [home.data(), home.dir().join("run")].map(|path| path.display().to_string());
    home.ok(&["shutdown", "--data-root", &data, "--exec-root", &run]);
    home.power().cut();
    manager.awaits("skep exec $(skep ps -qf name=shop_db) cat /data/log", "order\nstopped");
}

#[test]
fn volumes_of_an_application_come_back_from_one_moment_and_every_copy_can_be_read() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [manager, worker] = [1, 2].map(|number| terminal(cluster.host(number)));
    let clock = "tail -1 /data/clock >/found; while :; do cut -d. -f1 /proc/uptime >>/data/clock; sleep 0.1; done";
    let service = |volume, label| {
        format!(
            "{{{SERVER}, command: [sh, -c, '{clock}'], volumes: ['{volume}:/data'], stop_grace_period: 0s, \
             deploy: {{placement: {{constraints: [node.labels.{label}==yes]}}, update_config: {{monitor: 100ms}}}}}}"
        )
    };
    // The files only get to their pause once the test lets them.
    let before = "touch /waits; until test -e /go; do sleep 0.1; done";
    let compose = format!(
        "services: {{db: {}, web: {}}}\nvolumes: {{rows: {{}}, files: {{x-backup: {{before: '{before}'}}}}}}",
        service("rows", "db"),
        service("files", "web")
    );
    manager.write("compose.yaml", &compose);
    manager.ok("skep node update --label-add web=yes n1; skep node update --label-add db=yes n2");
    manager.ok("skep up && skep backup init $PWD/backups && skep backup now -d");
    manager.awaits("skep exec web ls /waits", "/waits");
    let late = manager.ok("skep exec db sh -c 'sleep 3; tail -1 /data/clock'").trim().parse::<u64>().unwrap();
    manager.ok("skep exec web touch /go");
    manager.awaits("skep restore -p shop --format '{{.Kind}}' | grep -c ^backup", "2");

    let id = manager.ok("skep restore rows --format '{{.ID}}'");
    let output = manager.ok(&format!("skep restore -p shop --from {} --yes 2>&1", id.trim()));
    assert!(output.contains("Restored shop_files") && !output.contains("one pause"), "{output}");
    let found = |name: &str| manager.ok(&format!("skep exec {name} cat /found")).trim().parse::<u64>().unwrap();
    assert!(found("db") >= late && found("web") >= late, "the database was captured before the files were ready");

    // Each replaced copy has its own ID, and becomes a volume without disturbing the service.
    let container = worker.ok("skep ps -q");
    let ids = manager.ok("skep restore -p shop --format '{{.Kind}} {{.ID}}' | grep ^trash | cut -d' ' -f2 | uniq");
    assert_eq!(ids.lines().count(), 2, "{ids}");
    manager.ok("skep restore rows --from trash --as replaced");
    worker.ok("skep run --rm -v replaced:/old busybox test -s /old/clock");

    // The database cannot start anywhere else, so a mistake in its node's labels leaves it running.
    manager.ok("skep node update --label-rm db n2");
    manager.awaits("skep why db | tr -s '[:space:]' ' '", "no longer satisfies node.labels.db==yes");
    assert_eq!(worker.ok("skep ps -q"), container);
}

#[test]
fn deployment_asks_before_it_discards_the_files_of_a_paused_task() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    mount_disk(host, "400M", 4000);
    host.start_daemon();
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.import_busybox();
    let shell = terminal(host);
    let web = format!("{SERVER}, command: sleep 999, deploy: {{update_config: {{monitor: 100ms}}}}");
    shell.write("compose.yaml", &format!("services: {{web: {{{web}}}}}"));
    shell.ok("skep up; skep exec web sh -c 'mkdir /uploads; fallocate -l 1G /uploads/video' || true");
    shell.awaits("skep why web", "has a paused task");

    shell.write(
        "compose.yaml",
        &format!("services: {{web: {{{web}, volumes: ['up:/uploads']}}}}\nvolumes: {{up: {{}}}}"),
    );
    shell.fails("skep up --yes", "--accept lost-mount:shop_web");

    // The node measures a full disk every two seconds.
    let container = shell.ok("skep ps -qf name=shop_web");
    shell.ok("skep stop web");
    shell.awaits("skep why | grep -c 'has paused' || true", "0");
    assert_eq!(shell.ok("sleep 4; skep ps -aqf name=shop_web"), container);
}
