//! Tests a shop with a domain: every node serves it, and no change of the cluster loses a request.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

const SHOP: &str = r#"
name: shop
services:
  web:
    image: skep/whoami
    environment: {VERSION: "@VERSION"}
    x-routes: [shop.test:8000, {host: www.shop.test, redirect: shop.test}]
    deploy: {replicas: @REPLICAS, update_config: {monitor: 200ms}, placement: {constraints: [node.role==worker]}}
  admin:
    image: skep/whoami
    x-routes: [{host: shop.test, path: /admin, port: 8000, strip_prefix: true, basic_auth: users}]
    deploy: {update_config: {monitor: 200ms}, placement: {constraints: [node.role==manager]}}
secrets: {users: {file: users}}
"#;

/// The cluster with the shop. The first of its three hosts is the manager.
struct Shop(TestCluster);

impl Shop {
    fn manager(&self) -> &Host {
        self.0.host(1)
    }

    fn path(&self, name: &str) -> String {
        self.manager().dir().join(name).display().to_string()
    }

    fn up(&self, version: &str, replicas: &str) -> String {
        fs::write(self.path("compose.yaml"), SHOP.replace("@VERSION", version).replace("@REPLICAS", replicas)).unwrap();
        self.manager().ok(&["up", "-f", &self.path("compose.yaml")])
    }

    /// Sends a request to `node` from the manager, and returns the response with its headers.
    fn get(&self, node: &Host, arguments: &[&str]) -> String {
        let (root, target) = (self.path("root.pem"), format!("::{}:", node.addr()));
        let common = ["-sSi", "-m", "10", "--noproxy", "*", "--cacert", &root, "--connect-to", &target];
        let ran = self.manager().exec("curl", &[&common, arguments].concat());
        ran.stdout + &ran.stderr
    }

    #[track_caller]
    fn check(&self, node: &Host, arguments: &[&str], expected: &str) {
        let response = self.get(node, arguments);
        assert!(response.contains(expected), "{}, {arguments:?}: {response}", node.name());
    }

    /// Sends requests over kept-alive HTTP/1.1 and HTTP/2 connections while `work` runs, and checks
    /// that all of them succeed.
    fn under_load(&self, work: impl FnOnce() + Send) {
        let is_done = &AtomicBool::new(false);
        let client = |number: usize, options: &'static [&'static str]| {
            let target = format!("--connect-to={}", self.0.host(number).addr());
            let common = ["-n", "120", "-N", "20", &target, "https://shop.test/"];
            while !is_done.load(Ordering::Relaxed) {
                let report = self.manager().exec("h2load", &[options, &common].concat()).stdout;
                assert!(report.contains("120 succeeded") && report.contains(" 120 2xx"), "node {number}: {report}");
            }
        };
        std::thread::scope(|scope| {
            // This node is upgraded. With `--rps`, h2load stops sending after a `Connection: close`.
            scope.spawn(|| client(2, &["--h1"]));
            // A proxy does not repeat a POST that it has sent.
            scope.spawn(|| client(3, &["--h1", "-c3", "--rps=20", "-H", ":method: POST"]));
            scope.spawn(|| client(1, &["-c3", "--rps=20"]));
            let worked = scope.spawn(work).join();
            is_done.store(true, Ordering::Relaxed);
            worked.unwrap();
        });
    }
}

/// Returns the PIDs of a host's proxies.
fn proxies(host: &Host) -> Vec<String> {
    let pids = host.exec("pgrep", &["-f", &format!("proxy {}/", host.dir().display())]).stdout;
    pids.lines().map(str::to_owned).collect()
}

fn await_no_proxy(host: &Host) {
    wait_until("the proxy stops, and the node deletes its keys", LIMIT, || {
        (proxies(host).is_empty() && !host.data().join("swarm/routes").exists(), host.log())
    });
}

#[test]
fn domain_is_served_on_every_node_through_updates_upgrades_and_reboots() {
    require_root!();
    let shop = Shop(TestCluster::swarm(3, 1));
    let (manager, worker) = (shop.manager(), shop.0.host(2));
    fs::write(shop.path("users"), "ann:honey\n").unwrap();
    let output = shop.up("one", "1");
    assert!(output.contains("https://shop.test"), "{output}");
    fs::write(shop.path("root.pem"), manager.ok(&["route", "ca"])).unwrap();
    shop.0.hosts().for_each(|node| shop.check(node, &["https://shop.test/"], "VERSION=one"));
    check_options(&shop);
    check_handshakes(&shop);
    check_conflicts(manager);
    check_mistakes(manager);

    shop.under_load(|| {
        shop.up("two", "1");
        shop.up("three", "3");
        manager.ok(&["rollback", "-p", "shop"]);
        shop.up("four", "3");
        worker.kill_daemon();
        worker.start_daemon();
        let before = proxies(worker);
        worker.upgrade();
        worker.stop_daemon();
        worker.start_daemon();
        wait_until("a new proxy replaces the old one", LIMIT, || {
            let now = proxies(worker);
            (now.len() == 1 && now != before, format!("{before:?}, {now:?}"))
        });
        manager.ok(&["node", "update", "--availability", "drain", "n2"]);
        wait_until("the node has no tasks", LIMIT, || (worker.running().is_empty(), String::new()));
        manager.await_replicas("shop_web", "3/3");
    });

    // A daemon saves its routes when it stops, at the latest.
    worker.stop_daemon();
    manager.stop_daemon();
    worker.power().off();
    worker.start_daemon();
    wait_until("the node serves after a reboot without a manager", LIMIT, || {
        let response = shop.get(worker, &["https://shop.test/"]);
        (response.contains("VERSION=four"), response)
    });
    manager.start_daemon();
    wait_until("the manager leads again", LIMIT, || (manager.run(&["node", "ls"]).success, manager.log()));

    manager.ok(&["settings", "--route-constraint", "node.role==manager"]);
    await_no_proxy(worker);
    shop.check(manager, &["https://shop.test/"], "VERSION=four");
    manager.ok(&["down", "-p", "shop"]);
    await_no_proxy(manager);
    check_stack(&shop);
    check_autolock(&shop);
}

fn check_stack(shop: &Shop) {
    let manager = shop.manager();
    fs::write(shop.path("compose.yaml"), SHOP.replace("@VERSION", "five").replace("@REPLICAS", "0")).unwrap();
    let output = manager.ok(&["stack", "deploy", "-c", &shop.path("compose.yaml"), "outlet"]);
    assert!(output.contains("https://shop.test/admin"), "{output}");
    wait_until("the route of the stack is served", LIMIT, || {
        let response = shop.get(manager, &["-u", "bob:wax", "https://shop.test/admin/orders"]);
        (response.contains("Request: GET /orders"), response)
    });
    shop.check(manager, &["https://shop.test/admin"], "HTTP/2 401");
}

fn check_autolock(shop: &Shop) {
    let manager = shop.manager();
    let keys = manager.data().join("swarm/routes");
    wait_until("the manager stores the keys of its routes", LIMIT, || (keys.exists(), manager.log()));
    manager.ok(&["swarm", "update", "--autolock"]);
    wait_until("the manager deletes the keys", LIMIT, || (!keys.exists(), manager.log()));
    manager.stop_daemon();
    assert!(!keys.exists(), "the daemon has saved the keys when it stopped");
    shop.check(manager, &["-u", "bob:wax", "https://shop.test/admin/orders"], "Request: GET /orders");
}

/// Checks that a client with OpenSSL's defaults needs one round trip, and resumes its session on another node.
fn check_handshakes(shop: &Shop) {
    let connect = |node: usize, session: &str| {
        let (address, file) = (shop.0.host(node).addr(), shop.path("session"));
        let request = r"printf 'GET /.well-known/skep-health HTTP/1.0\r\n\r\n'";
        let client = format!("openssl s_client -connect {address}:443 -servername shop.test -msg -ign_eof");
        shop.manager()
            .exec("sh", &["-c", &format!("{request} | OPENSSL_CONF=/dev/null {client} {session} {file}")])
            .stdout
    };
    let first = connect(2, "-sess_out");
    assert!(first.matches("ClientHello").count() == 1 && first.contains("200 OK"), "{first}");
    let second = connect(3, "-sess_in");
    assert!(second.contains("Reused, TLSv1.3"), "{second}");
}

fn check_options(shop: &Shop) {
    let (manager, worker) = (shop.manager(), shop.0.host(3));
    let follow = format!("exec {} -H {} route logs >{}", program().display(), manager.socket(), shop.path("requests"));
    manager.spawn("sh", &["-c", &follow]);
    shop.check(worker, &["http://shop.test/a?b"], "Location: https://shop.test/a?b");
    shop.check(worker, &["https://www.shop.test/a"], "location: https://shop.test/a");
    shop.check(worker, &["--path-as-is", "https://shop.test/a/../admin/"], "HTTP/2 401");
    shop.check(worker, &["-u", "ann:honey", "https://shop.test/admin/orders"], "Request: GET /orders");
    fs::write(shop.path("upload"), vec![0; 2 << 20]).unwrap();
    shop.check(worker, &["-T", &shop.path("upload"), "https://shop.test/admin/"], "HTTP/2 401");
    // A new password needs no new task.
    let admin = manager.ok(&["service", "ps", "-q", "shop_admin"]);
    fs::write(shop.path("users"), "ann:wax\n").unwrap();
    shop.up("one", "1");
    shop.check(worker, &["-u", "ann:honey", "https://shop.test/admin"], "HTTP/2 401");
    // The old password only returns on request.
    manager.ok(&["service", "update", "-d", "--label-add", "hotfix=1", "shop_admin"]);
    let refusal = manager.fails(&["rollback", "-p", "shop", "--yes"]);
    assert!(refusal.contains("--accept weaker-protection:shop.test/admin"), "{refusal}");
    manager.ok(&["rollback", "-p", "shop", "--code-only"]);
    shop.check(worker, &["-u", "ann:honey", "https://shop.test/admin"], "HTTP/2 401");
    let changes = manager.ok(&["rollback", "-p", "shop", "--accept", "weaker-protection:shop.test/admin", "1"]);
    assert!(changes.contains("hotfix"), "the changes must start from the running services: {changes}");
    shop.check(worker, &["-u", "ann:honey", "https://shop.test/admin"], "HTTP/2 200");
    shop.up("one", "1");
    assert_eq!(manager.ok(&["service", "ps", "-q", "shop_admin"]), admin);

    wait_until("the log shows a request to another node", LIMIT, || {
        shop.get(worker, &["https://shop.test/logged"]);
        let log = fs::read_to_string(shop.path("requests")).unwrap_or_default();
        (log.contains("/logged"), log)
    });
    let routes = manager.ok(&["route", "ls", "--format", "{{.Route}} {{.Tasks}} {{.Certificate}}"]);
    assert!(routes.contains("shop.test/admin 1/1 valid"), "{routes}");
    let metrics = worker.metrics();
    let name = r#"skep_route_requests_total{route="shop.test",service="shop_web",status="2xx"}"#;
    assert!(metrics.get(name).is_some_and(|&count| count >= 2.0), "{metrics:?}");
    let status = fs::read_to_string(format!("/proc/{}/status", proxies(worker)[0])).unwrap();
    let is_confined = ["CapEff:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"].map(|line| status.contains(line));
    assert!(is_confined == [true; 3] && !status.contains("Uid:\t0"), "{status}");
}

fn check_mistakes(manager: &Host) {
    let request = "faketime -f -9d openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 \
                   -subj /CN=old.test -addext subjectAltName=DNS:old.test -keyout -";
    let file = manager.dir().join("expired.pem");
    fs::write(&file, manager.exec("sh", &["-c", request]).stdout).unwrap();
    manager.ok(&["secret", "create", "expired", file.to_str().unwrap()]);
    let add = |route: &str| manager.run(&["service", "update", "-d", "--route-add", route, "shop_admin"]);
    let refused = add("host=old.test,port=8000,certificate=expired").stderr;
    assert!(refused.contains("the certificate expired"), "{refused}");
    assert!(add("wrong.test:9").success);
    wait_until("the wrong port is explained", LIMIT, || {
        let routes = manager.ok(&["route", "ls"]);
        (routes.contains("port 9, but the tasks were only seen listening on 8000"), routes)
    });
    let file = manager.dir().join("users");
    fs::write(&file, "bob:wax\n").unwrap();
    let rotated = manager.ok(&["secret", "rotate", "shop_users", file.to_str().unwrap()]);
    assert!(rotated.contains("Updating shop_admin"), "{rotated}");
}

fn check_conflicts(manager: &Host) {
    let create = |option: &str| manager.fails(&["service", "create", "-d", "--name", "other", option, "skep/whoami"]);
    let refused = create("--route=shop.test:8000");
    assert!(refused.contains("both have the route shop.test"), "{refused}");
    let refused = create("--publish=443:8000");
    assert!(refused.contains("route"), "{refused}");
    // Docker's client does not know routes, and must not remove them.
    if skep_chaos_tests::has_docker() {
        manager.docker(&["service", "update", "-d", "--label-add", "a=b", "shop_admin"]);
        assert!(manager.ok(&["route", "ls"]).contains("shop.test/admin"));
    }
}
