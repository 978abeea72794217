//! Tests the steps of `docs/guide/what-happened.md`: logs that outlive their tasks, the timeline, and failing requests.

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

/// In version `broken`, the site answers with status 500.
const SHOP: &str = r#"
name: shop
x-base: &base {image: busybox, init: true, stop_grace_period: 1s}
services:
  web:
    <<: *base
    command: [sh, -c, 'eval "$$SCRIPT"']
    environment:
      SCRIPT: |
        mkdir -p /www/cgi-bin
        printf '#!/bin/sh\necho "request $$HTTP_X_REQUEST_ID" >&2\n[ "$$QUERY_STRING" = slow ] && sleep 9\necho "HTTP/1.0 STATUS"; echo\n' >/www/cgi-bin/page
        chmod +x /www/cgi-bin/page
        echo starting VERSION; echo connecting; echo connection refused in VERSION; echo retrying; echo ready
        echo '{"level":"error","version":"VERSION"}'; echo '{"level":"info","message":"no error"}'
        exec httpd -f -p 8000 -h /www
    x-routes: [{host: shop.test, port: 8000, http_only: true}]
    deploy: {placement: {constraints: [node.hostname==n2]}, update_config: {monitor: 100ms}}
  db:
    <<: *base
    command: sh -c 'head -c 300000 /dev/zero | tr "\0" x; echo; exec sleep 999'
    deploy: {placement: {constraints: [node.hostname==n3]}, update_config: {monitor: 100ms}}
"#;

/// Runs `skep ARGUMENTS` in a shell, in the project's directory. Returns both outputs.
#[track_caller]
fn skep(host: &Host, arguments: &str) -> String {
    let line = format!("cd {}; {} -H {} {arguments} 2>&1", host.dir().display(), program().display(), host.socket());
    host.exec("timeout", &["90", "sh", "-c", &line]).stdout
}

#[track_caller]
fn await_output(host: &Host, arguments: &str, expected: &[&str]) {
    wait_until(&format!("skep {arguments} shows {expected:?}"), 2 * LIMIT, || {
        let output = skep(host, arguments);
        (expected.iter().all(|text| output.contains(text)), format!("{output:.3000}"))
    });
}

/// Returns the texts of the lines that `skep logs` prints.
fn logs(host: &Host, arguments: &str) -> Vec<String> {
    let text =
        |line: &str| line.split_once(" | ").or_else(|| line.split_once(" - ")).map_or(line, |it| it.1).to_owned();
    skep(host, &format!("logs {arguments}")).lines().map(text).collect()
}

fn deploy(host: &Host, version: &str) {
    let status = if version == "broken" { "500 Internal Server Error" } else { "200 OK" };
    let file = SHOP.replace("VERSION", version).replace("STATUS", status);
    std::fs::write(host.dir().join("compose.yaml"), file).unwrap();
    await_output(host, "up && echo succeeded", &["succeeded\n"]);
}

fn visit(host: &Host) {
    drop(host.exec("curl", &["-m5", "-HHost: shop.test", "http://127.0.0.1/cgi-bin/page?token=hunter2"]));
}

#[test]
fn team_finds_out_what_has_happened_after_the_tasks_are_gone() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    cluster.hosts().for_each(Host::import_busybox);
    host.ok(&["swarm", "update", "--task-history-limit", "1"]);
    for version in ["one", "two", "three"] {
        deploy(host, version);
    }
    let refused = ["connection refused in one", "connection refused in two", "connection refused in three"];
    assert_eq!(logs(host, "--since 2d --grep 'timeout|refused'"), refused);
    assert_eq!(logs(host, "--release 2 --grep refused -C 1"), ["connecting", refused[1], "retrying"]);
    assert_eq!(logs(host, "-n 1 --where level=error web"), [r#"{"level":"error","version":"three"}"#]);
    assert_eq!(logs(host, "--since 2d --until 1d"), [""; 0]);
    assert_eq!(logs(host, "db"), ["x".repeat(300_000)]);
    assert!(skep(host, "logs --release 9").contains("has had no release 9"));

    // The ID leads from a request to the lines that it has caused.
    visit(cluster.host(3));
    await_output(
        host,
        "route logs --grep 'GET shop.test/cgi' shop.test/cgi-bin",
        &["n3 127.0.0.1 GET shop.test/cgi-bin/page 200"],
    );
    let request = skep(host, "route logs --where status=200");
    let id = request.split_whitespace().last().unwrap();
    assert_eq!(logs(host, &format!("--grep {id}")), [format!("request {id}")]);

    drop(host.exec("curl", &["-m1", "-HHost: shop.test", "http://127.0.0.1/cgi-bin/page?slow"]));
    await_output(host, "route logs --where 'ms>500'", &["GET shop.test/cgi-bin/page 499"]);

    deploy(host, "broken");
    wait_until("the errors are a problem", 2 * LIMIT, || {
        visit(host);
        let why = skep(host, "why");
        (why.contains("% of the requests to shop.test fail"), why)
    });
    skep(
        host,
        "service update -d --args \"sh -c 'echo Traceback; exit 3'\" --update-order stop-first --update-failure-action continue shop_db",
    );
    await_output(host, "why db", &["exited with code 3"]);
    skep(host, "down");
    cluster.await_no_container();

    // A running node hands its logs over when it is removed. If a node is down, the output warns about its logs.
    host.ok(&["node", "rm", "n2"]);
    assert_eq!(logs(host, "--release 1 --grep refused web"), [refused[0]]);
    assert!(skep(host, "logs -n 1 web").starts_with("shop_web.1@n2 "));
    cluster.host(3).power().cut();
    await_output(host, "node ls", &["Down"]);
    await_output(host, "logs --grep refused", &["the lines of node n3 are missing: it is down", refused[2]]);
    host.ok(&["node", "rm", "n3"]);
    await_output(host, "logs --since 1h", &["the lines of node n3 are missing: it was removed without them"]);

    let history = skep(host, "history -p shop");
    let mut rest = history.as_str();
    for event in [
        "release 1 of shop by ",
        "release 4 of shop by ",
        "of the requests to shop.test failed",
        ": service update shop_db",
        "shop_db exited with code 3",
        "shop was removed",
        "node n2 was removed",
        "node n3 went down",
    ] {
        rest = rest.split_once(event).unwrap_or_else(|| panic!("{event:?} is missing, or out of order:\n{history}")).1;
    }
}

#[test]
fn history_outlives_the_manager_that_was_alone_at_first() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.ok(&["service", "create", "-d", "--name", "early", "--replicas", "0", "skep/whoami"]);
    first.ok(&["node", "promote", "n2", "n3"]);
    for host in cluster.hosts() {
        wait_until("the manager has a vote, so that two of them are a quorum", LIMIT, || {
            let state = std::fs::read_to_string(host.data().join("swarm/state.json")).unwrap();
            (state.contains(r#""in_raft": true"#), state)
        });
    }
    wait_until("the new manager has copied the history", LIMIT, || {
        let own = second.exec(
            "curl",
            &["-s", "--unix-socket", &second.socket().replace("unix://", ""), "http://skep/skep/v1/history/local"],
        );
        (own.stdout.contains("service create early"), own.stdout)
    });
    first.power().cut();
    await_output(
        second,
        "history",
        &["service create early", "early was created", "node n1 went down", "n1 does not answer"],
    );
    let token = second.ok(&["user", "add", "support", "--role", "viewer"]);
    let as_viewer = format!("SKEP_TOKEN={} {} -H {} history", token.trim(), program().display(), second.socket());
    let seen = second.exec("sh", &["-c", &as_viewer]).stdout;
    assert!(seen.contains("early was created") && !seen.contains("service create"), "{seen}");
}

#[test]
fn noisy_service_and_full_disk_cost_no_task_and_no_other_logs() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    let data = worker.data().display().to_string();
    std::fs::create_dir_all(&data).unwrap();
    assert!(worker.exec("mount", &["-t", "tmpfs", "-o", "size=128m", "tmpfs", &data]).success);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    cluster.hosts().for_each(Host::import_busybox);
    let create = |name: &str, script: &str| {
        let options = ["--constraint=node.role==worker", "--log-opt=max-size=1m", "--log-driver=local", "--init"];
        manager
            .ok(&[&["service", "create", "-d", "--name", name], &options[..], &["busybox", "sh", "-c", script]]
                .concat());
    };
    create("quiet", "echo first; while sleep 0.2; do head -c 3000 /dev/zero | tr '\\0' .; echo; done");
    await_output(manager, "logs quiet", &["first"]);
    create("noisy", "head -c 20000000 /dev/urandom | base64; echo the-end; exec sleep 999");
    await_output(
        manager,
        "logs --grep the-end noisy",
        &["lines of noisy on n2 before", "only use 5 % of a disk", "the-end"],
    );
    assert_eq!(logs(manager, "--grep first quiet"), ["first"]);

    let tasks = worker.running();
    // The daemon may free some space again, when it compresses or deletes lines of the noisy service.
    wait_until("the full disk costs a line", LIMIT, || {
        drop(worker.exec("sh", &["-c", &format!("cat /dev/zero >>{data}/fill")]));
        let output = format!("{:?}", manager.run(&["logs", "--grep", "first", "quiet"]));
        (output.contains("the disk was full"), output)
    });
    await_output(manager, "logs --grep first quiet", &["lines of quiet on n2 from", "the disk was full", "| first"]);
    assert!(worker.exec("rm", &[&format!("{data}/fill")]).success);
    await_output(manager, "logs --since 1s quiet", &["| ..."]);
    assert_eq!(worker.running(), tasks);
}
