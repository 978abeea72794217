//! Tests the commands that take the name of a service.

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

/// An application whose database only runs on the worker, and only listens on its loopback address.
const SHOP: &str = r#"
name: shop
services:
  db:
    image: busybox
    command: sh -c "echo one; echo stored > /data/page; exec httpd -f -p 127.0.0.1:5432 -h /data"
    environment: {ROLE: database}
    container_name: database
    volumes: ["data:/data"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 100ms}}
  web:
    image: busybox
    command: sh -c "echo two; exec sleep 999"
    stop_grace_period: 0s
    deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 0}}
  report:
    image: busybox
    command: sh -c "echo reported; exit 3"
    x-schedule: {cron: "0 3 29 2 *", timezone: Europe/Berlin}
volumes: {data: {}}
"#;

/// Returns a shell script that runs `line` in the project's directory, with the client in `$skep`.
fn script(host: &Host, line: &str) -> String {
    format!("cd {}; skep='{} -H {}'; {line}", host.dir().display(), program().display(), host.socket())
}

#[track_caller]
fn shell(host: &Host, line: &str) -> String {
    let ran = host.exec("timeout", &["60", "sh", "-c", &script(host, line)]);
    assert!(ran.success, "{line}: {ran:?}\n{}", host.log());
    ran.stdout
}

#[test]
fn team_works_with_an_application_by_name() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    cluster.hosts().for_each(Host::import_busybox);
    std::fs::write(host.dir().join("compose.yaml"), SHOP).unwrap();
    assert!(shell(host, "$skep up 2>&1").contains("note: compose.yaml:8: services.db.container_name"));
    assert!(!shell(host, "$skep up 2>&1").contains("container_name"), "a remark is repeated");
    for (line, want) in [
        ("exec d", "db"),
        ("service ps shop_w", "shop_web"),
        ("rollback -p s", "shop"),
        ("node drain n", "n1\nn2"),
        ("volume move s", "shop_data"),
    ] {
        // This is how the script for fish calls the program.
        let call = format!("set -- $skep; SKEP_COMPLETE=fish $1 -- $skep {line}");
        assert_eq!(shell(host, &call).trim(), want, "{line}");
    }

    assert_eq!(shell(host, "echo in | $skep exec db sh -c 'cat; exit 7'; echo $?"), "in\n7\n");
    assert_eq!(shell(host, "$skep cp db:/data/page . && cat page"), "stored\n");
    assert!(host.ok(&["top", "shop_web.2"]).contains("sleep 999"));
    assert!(host.fails(&["stop", "db"]).contains("use the full name of a service: shop_db"));
    assert!(shell(host, "$skep service ps web && $skep service scale -d web=2").contains("shop_web scaled to 2"));
    host.ok(&["service", "create", "-d", "--name", "web", "--replicas", "0", "busybox"]);
    assert!(shell(host, "! $skep service rm web 2>&1").contains("web could mean two services: write shop_web"));
    host.ok(&["service", "rm", "web"]);
    let context = "SKEP_CONTEXT=missing DOCKER_HOST=unix:///none";
    assert_eq!(shell(host, &format!("set -- $skep; {context} $1 context show")), "missing\n");
    let logs = shell(host, "$skep logs");
    assert!(logs.lines().count() == 3 && logs.contains("shop_db.1@n2"), "{logs}");
    assert_eq!(shell(host, "$skep logs -n 2").lines().count(), 2);
    assert!(host.ok(&["stats", "--no-stream", "--format", "{{.Node}} {{.Name}}"]).contains("n2 shop_db.1."));

    host.spawn("sh", &["-c", &script(host, "echo $$ >pid; exec $skep port-forward db 15432:5432")]);
    wait_until("the forwarded port answers", LIMIT, || {
        let page = host.curl("http://127.0.0.1:15432/page");
        (page.trim() == "stored", page)
    });
    shell(host, "kill $(cat pid)");

    shell(host, "$skep restart web && $skep restart web.2 && $skep stop db");
    let status = host.ok(&["status"]);
    assert!(status.contains("stopped") && !status.contains("Problems"), "{status}");
    let line = "echo in | $skep service run db sh -c 'cat - /data/page; echo $ROLE; exit 5'; echo $?";
    assert_eq!(shell(host, line), "in\nstored\ndatabase\n5\n");
    assert_eq!(shell(host, "$skep service run db missing; echo $?"), "127\n");
    shell(host, "$skep start db && $skep exec db true");

    host.spawn("sh", &["-c", &script(host, "echo $$ >pid; exec $skep service run db sleep 999")]);
    let await_one_off = |exists: bool| {
        wait_until("a one-off container lives as long as its client", LIMIT, || {
            let list = cluster.host(2).ok(&["ps", "--format", "{{.Names}}"]);
            ((list.matches("shop_db.1.").count() == 2) == exists, list)
        });
    };
    await_one_off(true);
    shell(host, "kill -9 $(cat pid)");
    await_one_off(false);

    assert_eq!(shell(host, "$skep service trigger report; echo $?"), "reported\n3\n");
    assert_eq!(shell(host, "$skep service runs report --format '{{.Run}} {{.State}} {{.ExitCode}}'"), "1 failed 3\n");
    host.ok(&["service", "create", "--name", "tick", "--schedule", "* * * * * *", "busybox", "echo", "tock"]);
    wait_until("the job has run twice", LIMIT, || {
        let history = host.ok(&["service", "runs", "tick"]);
        (history.matches("succeeded").count() >= 2, history)
    });
    assert_eq!(host.ok(&["service", "runs", "tick", "--logs", "2"]), "tock\n");
    assert!(host.fails(&["service", "update", "--restart-condition", "any", "tick"]).contains("each run must end"));
    host.ok(&["service", "update", "--detach", "--schedule-rm", "tick"]);
    assert!(host.fails(&["service", "runs", "tick"]).contains("has no schedule"));
}

#[test]
fn up_fails_if_a_route_leads_to_the_wrong_port() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let file = "name: shop\nservices: {web: {image: skep/whoami, x-routes: [shop.test:80]}}";
    std::fs::write(host.dir().join("compose.yaml"), file).unwrap();
    for _ in ["the first attempt", "an unchanged one"] {
        let output = shell(host, "! $skep up --timeout 3s 2>&1");
        assert!(output.contains("port 80") && output.contains("failed"), "{output}");
    }
}
