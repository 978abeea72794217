//! Tests that visitors are served while routes and ports move, and while a release fails.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

const HEADER: &str = r#"
x-server: &server {image: busybox, init: true, deploy: {update_config: {monitor: 100ms}}}
volumes: {data: {}}
services:
"#;

/// Returns the settings of a service that runs `start`, and then answers `/api/name` with its name.
fn server(name: &str, start: &str, settings: &str) -> String {
    let command = format!("{start}; mkdir -p /w/api; echo {name} >/w/api/name; exec httpd -f -p 8000 -h /w");
    format!("  {name}: {{<<: *server, command: [sh, -c, '{command}'], {settings}}}\n")
}

fn route(path: &str) -> String {
    format!("x-routes: [{{host: shop.test, path: '{path}', port: 8000, http_only: true}}]")
}

fn shop(cluster: &TestCluster) -> Terminal<'_> {
    cluster.host(1).import_busybox();
    Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"))
}

#[test]
fn rename_and_split_fail_no_request() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = shop(&cluster);
    let visit = "curl -sS -m 5 -H Host:shop.test 127.0.0.1/api/name 127.0.0.1:8080/api/name";
    // Returns the different answers that visitors get during a release.
    let deploy = |services: &[String], up: &str| {
        shell.write("compose.yaml", &format!("{HEADER}{}", services.concat()));
        let visitor = format!("while [ -e busy ]; do {visit} || true; sleep 0.05; done >answers 2>&1");
        let up = format!("{{ {up} --remove-orphans >log 2>&1; }} || cat log");
        shell.ok(&format!("touch busy; {visitor} & {up}; rm busy; wait; {visit} >>answers; sort -u answers | xargs"))
    };
    let main = format!("ports: ['8080:8000'], {}", route("/"));
    shell.write("compose.yaml", &format!("{HEADER}{}", server("web", "true", &main)));
    shell.ok("skep up");

    assert_eq!(deploy(&[server("broken", "sleep 999", &main)], "! skep up --timeout 4s"), "web\n");
    let site = server("site", "sleep 2", &main);
    assert_eq!(deploy(std::slice::from_ref(&site), "skep up"), "site web\n");
    assert_eq!(deploy(&[site, server("api", "sleep 2", &route("/api"))], "skep up"), "api site\n");
    assert_eq!(shell.ok("skep service ls --format '{{.Name}}' | xargs"), "shop_api shop_site\n");
}

#[test]
fn service_with_a_volume_is_checked_before_it_stops_and_returns_soon() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = shop(&cluster);
    let write = |settings: &str| {
        let settings = format!("volumes: ['data:/data'], {}, {settings}", route("/"));
        shell.write("compose.yaml", &format!("{HEADER}{}", server("web", "true", &settings)));
    };
    write("");
    shell.ok("skep up");

    // The check would not count as failed during the whole time limit.
    write("healthcheck: {test: [CMD, curl, 127.0.0.1], start_period: 10m, interval: 10m}");
    shell.prints("skep plan", "pause");
    shell.fails("skep up --timeout 60s", "health check cannot be executed");
    shell.prints("curl -sS -H Host:shop.test 127.0.0.1/api/name", "web");
}
