//! Tests that releases, drains and shutdowns lose no request, even a slow one, and even if the port changes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// The web server exits at once on SIGTERM. It also exits if the database does not answer at its start.
const SHOP: &str = r#"
name: shop
services:
  db:
    image: busybox
    init: true
    command: httpd -f -p 80 -h /etc
    healthcheck: {test: [CMD, "true"], interval: 10m}
    deploy: {placement: {constraints: [node.role==manager]}}
  web:
    image: busybox
    init: true
    depends_on: [db]
    restart: "no"
    command: sh -c 'wget -qO /dev/null db/passwd && @START && exec httpd -f -p @PORT -h /www'
    ports: ["8080:@PORT"]
    x-routes: [{host: shop.test, port: @PORT, http_only: true, drain_timeout: 2m}]
    deploy: {update_config: {monitor: 200ms}, placement: {constraints: [node.role==worker]}}
"#;
/// Answers after 4 s, and leaves a file for each request that it has begun.
const SLOW: &str = "#!/bin/sh\ntouch /tmp/request-$$; sleep 4; printf 'Content-Type: text/plain\\r\\n\\r\\nslow'\n";
/// The route and the published port.
const PORTS: [u16; 2] = [80, 8080];

fn up(host: &Host, start: &str, port: &str) -> bool {
    let file = host.dir().join("compose.yaml");
    fs::write(&file, SHOP.replace("@START", start).replace("@PORT", port)).unwrap();
    host.run(&["up", "-f", file.to_str().unwrap()]).success
}

/// Sends a `POST`, which no proxy repeats.
fn post(host: &Host, port: u16, path: &str) -> String {
    let url = format!("http://{}:{port}/cgi-bin/{path}", host.addr());
    let ran = host.exec("curl", &["-sS", "-m", "20", "--noproxy", "*", "-H", "Host: shop.test", "-d", "x", &url]);
    ran.stdout + &ran.stderr
}

/// Runs `work` while slow requests are open to the task on `ports`, and checks that they are answered.
fn during_slow_requests(host: &Host, ports: &[u16], work: impl FnOnce()) {
    host.ok(&["exec", "shop_web", "sh", "-c", "rm -f /tmp/request-*"]);
    std::thread::scope(|scope| {
        let requests: Vec<_> = ports.iter().map(|&port| scope.spawn(move || post(host, port, "slow"))).collect();
        wait_until("the task has the requests", LIMIT, || {
            let files = host.ok(&["exec", "shop_web", "ls", "/tmp"]);
            (files.lines().count() == ports.len(), files)
        });
        work();
        requests.into_iter().for_each(|request| assert_eq!(request.join().unwrap(), "slow"));
    });
}

#[test]
fn releases_and_drains_wait_for_slow_requests_and_reach_each_task_at_its_own_port() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import("busybox", &[], |root| {
        fs::create_dir_all(root.join("www/cgi-bin")).unwrap();
        for (name, script) in [("slow", SLOW.to_owned()), ("fast", SLOW.replace("sleep 4", "rm /tmp/request-$$"))] {
            let path = root.join("www/cgi-bin").join(name);
            fs::write(&path, script).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
    });
    assert!(up(host, "true", "8000"), "{}", host.log());

    // The old task serves during a release that changes the port, and fails.
    std::thread::scope(|scope| {
        let release = scope.spawn(|| up(host, "sleep 2 && false", "9000"));
        while !release.is_finished() {
            PORTS.into_iter().for_each(|port| assert_eq!(post(host, port, "fast"), "slow", "port {port}"));
        }
        assert!(!release.join().unwrap());
    });

    during_slow_requests(host, &PORTS, || assert!(up(host, "true", "9000")));
    let tasks = || cluster.running().into_iter().filter(|(name, _)| name.starts_with("shop_web")).count();
    wait_until("the idle task stops long before its time-out", LIMIT, || (tasks() == 1, host.log()));

    let node = host.ok(&["service", "ps", "-f", "desired-state=running", "--format", "{{.Node}}", "shop_web"]);
    during_slow_requests(host, &[80], || drop(host.ok(&["node", "drain", node.trim()])));
    host.await_replicas("shop_web", "1/1");
    during_slow_requests(host, &[80], || drop(host.ok(&["service", "scale", "-d", "shop_web=0"])));

    // Only the other worker is left for the task.
    host.ok(&["service", "scale", "shop_web=1"]);
    let worker = cluster.hosts().skip(1).find(|worker| worker.name() != node.trim()).unwrap();
    let [data, run] = [worker.data(), worker.dir().join("run")].map(|path| path.display().to_string());
    during_slow_requests(host, &[80], || drop(worker.ok(&["shutdown", "--data-root", &data, "--exec-root", &run])));
}
