//! Moves a whole swarm of a real Docker, with a real Traefik, in one switch. `make soak` gets Traefik from conda-forge.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_chaos_tests::{Dockerd, Host, LIMIT, TestCluster, is_soak, repository, require_root, skip, wait_until};

use crate::docker::adoption::{assert_has, write};

const SITES: [&str; 2] = ["blog", "shop"];
/// The longest time for which a site may be away.
const DOWNTIME_MAX: Duration = Duration::from_secs(10);

/// The database: a request to `/cgi-bin/add?ROW` stores a row, and `/rows` has all.
const DATABASE: &str = r#"
version: "3.8"
services:
  db:
    image: busybox
    init: true
    command: [sh, -c, "mkdir -p /data/cgi-bin; cp /add /data/cgi-bin; exec httpd -f -h /data"]
    configs: [{source: add, target: /add, mode: 0755}]
    volumes: ["rows:/data"]
    networks: [back]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.hostname==n3]}}
  report:
    image: busybox
    command: wget -qO- http://store_db/cgi-bin/add?report
    networks: [back]
    deploy:
      replicas: 0
      endpoint_mode: dnsrr
      restart_policy: {condition: none}
      labels: {swarm.cronjob.enable: "true", swarm.cronjob.schedule: "*/5 * * * * *"}
volumes: {rows: }
configs: {add: {file: add}}
networks: {back: {external: true}}
"#;

const PROXY: &str = r#"
version: "3.8"
services:
  traefik:
    image: traefik:v3
    command:
      - --providers.swarm.network=front
      - --providers.swarm.exposedByDefault=false
      - --entrypoints.web.address=:80
      - --entrypoints.web.transport.lifeCycle.graceTimeOut=1s
    ports: [{target: 80, published: 80, mode: host}]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    networks: [front]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.role==manager]}}
networks: {front: {external: true}}
"#;

/// Returns a site that passes each request on to the database. It does not start in Skep while `broken` exists.
fn site(name: &str, host: &Host) -> String {
    let dir = host.dir().display();
    format!(
        r#"
version: "3.8"
services:
  web:
    image: busybox
    init: true
    command: [sh, -c, "test ! -e /flags/broken-{name} -o -n \"$$(grep /docker/ /proc/1/mountinfo)\" && exec httpd -f -h /www"]
    configs: [{{source: order, target: /www/cgi-bin/order, mode: 0755}}]
    volumes: ["{dir}/flags:/flags:ro"]
    networks: [front, back]
    deploy:
      endpoint_mode: dnsrr
      placement: {{constraints: [node.role==worker]}}
      labels:
        traefik.enable: "true"
        traefik.http.routers.{name}.rule: Host(`{name}.test`)
        traefik.http.services.{name}.loadbalancer.server.port: "80"
configs: {{order: {{file: order}}}}
networks: {{front: {{external: true}}, back: {{external: true}}}}
"#
    )
}

fn order(host: &Host, site: &str, row: &str) -> bool {
    let url = format!("http://10.77.0.1/cgi-bin/order?{row}");
    host.exec("curl", &["-fsm", "1", "-H", &format!("Host: {site}.test"), &url]).stdout == "stored\n"
}

#[track_caller]
fn await_sites(host: &Host) {
    for site in SITES {
        wait_until(&format!("{site} takes an order"), 2 * LIMIT, || (order(host, site, "probe"), String::new()));
    }
}

/// Places orders at each site while `work` runs, and until they work again. Returns the confirmed ones, and the longest pause.
fn under_load(host: &Host, work: impl FnOnce() + Send) -> (BTreeSet<String>, Duration) {
    let is_done = AtomicBool::new(false);
    let place_orders = |site: &str| {
        let (mut confirmed, mut pause, mut last) = (BTreeSet::new(), Duration::ZERO, Instant::now());
        while !is_done.load(Ordering::Relaxed) {
            let row = format!("row-{}", rand::random::<u64>());
            // The limit on the rate leaves the CPU to the others.
            assert!(host.exec("sleep", &["0.1"]).success);
            if order(host, site, &row) {
                confirmed.insert(row);
                pause = pause.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            }
        }
        (confirmed, pause.max(last.elapsed()))
    };
    std::thread::scope(|scope| {
        let loads = SITES.map(|site| scope.spawn(move || place_orders(site)));
        let worked = scope.spawn(|| {
            work();
            await_sites(host);
        });
        let result = worked.join();
        is_done.store(true, Ordering::Relaxed);
        let [first, second] = loads.map(|load| load.join().unwrap());
        result.unwrap();
        (&first.0 | &second.0, first.1.max(second.1))
    })
}

#[track_caller]
fn assert_no_loss(rows: &str, confirmed: &BTreeSet<String>) {
    let lost = confirmed.iter().filter(|row| !rows.contains(*row)).count();
    assert!(!confirmed.is_empty() && lost == 0, "{lost} of {} orders are lost", confirmed.len());
}

/// Starts the stacks in a swarm, and a cluster of Skep next to it.
fn set_up(cluster: &TestCluster, dockers: &[Dockerd<'_>], traefik: &str) {
    let (host, manager) = (cluster.host(1), &dockers[0]);
    dockers.iter().for_each(|docker| docker.import_busybox("busybox", "-c 'ENV PATH=/bin'"));
    let token =
        manager.shell("docker swarm init --advertise-addr 10.77.0.1 >/dev/null; docker swarm join-token -q worker");
    for docker in &dockers[1..] {
        docker.shell(&format!("docker swarm join --token {} 10.77.0.1", token.trim()));
    }
    write(host, "store.yaml", DATABASE);
    write(host, "proxy.yaml", PROXY);
    SITES.iter().for_each(|name| write(host, &format!("{name}.yaml"), &site(name, host)));
    write(host, "add", "#!/bin/sh\necho $QUERY_STRING >>/data/rows && printf '\\r\\nstored\\n'\n");
    write(host, "order", "#!/bin/sh\nprintf '\\r\\n'; timeout 1 wget -qO- http://store_db/cgi-bin/add?$QUERY_STRING\n");
    manager.shell(&format!(
        "ln -s $PWD/docker/sock /run/docker.sock; mkdir flags
        tar -chf - -C {traefik} traefik -C / lib64/ld-linux-x86-64.so.2 | docker import -c 'ENTRYPOINT [\"/traefik\"]' - traefik:v3
        docker network create -d overlay front; docker network create -d overlay back
        for name in store shop blog proxy; do docker stack deploy --resolve-image never -c $name.yaml $name; done"
    ));
    await_sites(host);

    cluster.hosts().for_each(Host::start_daemon);
    manager.shell("skep init");
    let token = host.ok(&["swarm", "join-token", "-q", "worker"]);
    cluster.hosts().skip(1).for_each(|other| drop(other.ok(&["join", token.trim(), "10.77.0.1"])));
    let nodes = || host.ok(&["node", "ls"]);
    wait_until("all nodes are ready", LIMIT, || (nodes().matches("Ready").count() == 3, nodes()));
}

#[test]
fn swarm_with_traefik_moves_in_one_switch_or_not_at_all() {
    require_root!();
    let traefik = repository().join("target/traefik/bin");
    if !traefik.exists() {
        return skip("Traefik is missing: run make soak PARTS=long-tests");
    }
    let cluster = TestCluster::new(3);
    let host = cluster.host(1);
    // Docker's socket must be at its usual path, which all hosts would share.
    assert!(host.exec("mount", &["-t", "tmpfs", "tmpfs", "/run"]).success);
    let Some(dockers) = cluster.hosts().map(Dockerd::install).collect::<Option<Vec<_>>>() else { return };
    let manager = &dockers[0];
    set_up(&cluster, &dockers, &traefik.display().to_string());
    assert_has(&manager.shell("skep adopt --dry-run shop"), &["run 'skep adopt shop blog proxy store'"]);
    assert_has(&manager.fails("skep adopt --dry-run --routes shop"), &["Traefik also serves blog"]);

    // One broken stack sends all back.
    let (confirmed, _) = under_load(host, || {
        let failed = manager.fails("touch flags/broken-blog; skep adopt --yes --all");
        assert_has(&failed, &["have not moved: service blog_web failed", "Docker has them again"]);
    });
    assert_no_loss(&dockers[2].shell("cat docker/data/volumes/store_rows/_data/rows"), &confirmed);
    assert!(
        !manager.shell("docker service inspect -f '{{json .Spec}}' $(docker service ls -q)").contains("moved-to-skep")
    );

    for options in ["", "--routes"] {
        let mut printed = String::new();
        let adopt = format!("rm -f flags/*; skep adopt --yes --all {options}");
        let (confirmed, pause) = under_load(host, || printed = manager.shell(&adopt));
        let seconds = printed.split("They were away for ").nth(1).and_then(|rest| rest.split([' ', 's']).next());
        let seconds: f64 = seconds.and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{printed}"));
        println!("skep adopt --all {options}: printed {seconds} s, measured {pause:.1?}");
        assert!(!is_soak() || pause <= DOWNTIME_MAX && (seconds - pause.as_secs_f64()).abs() < 2.0, "{printed}");

        let rows = || host.ok(&["exec", "store_db", "cat", "/data/rows"]);
        assert_no_loss(&rows(), &confirmed);
        wait_until("the job has run in Skep", LIMIT, || (rows().contains("report"), manager.run("skep why").stdout));
        dockers.iter().for_each(|docker| assert_eq!(docker.shell("docker ps -q"), ""));
        assert_has(&manager.shell("skep adopt --undo --yes -p shop"), &["stay behind in Skep's volumes: store_rows"]);
        await_sites(host);
    }
}
