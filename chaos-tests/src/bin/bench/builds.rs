//! Measures the time from a push to the first response of its commit, and the effect of a greedy build on requests.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_chaos_tests::{Example, Host, Terminal, TestCluster, serve_git};

use crate::results::{SKEP, Unit, record, record_median, record_time};

const PUSHES: usize = 7;
const CLIENTS: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The requests of one measurement, and the pause after each.
const REQUESTS: usize = 3000;
const PAUSE: Duration = Duration::from_millis(5);

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    command: httpd -f -p 8000 -h /www
    healthcheck: {test: [CMD, wget, -qO-, "127.0.0.1:8000"], start_period: 1m, start_interval: 200ms}
    x-routes: [{host: shop.test, port: 8000, http_only: true}]
"#;

/// Four processes for each core spin, and another one takes all memory that it gets, again and again.
const GREEDY: &str = "FROM debian:bookworm-slim
RUN for i in $(seq $((4 * $(nproc)))); do timeout 600 sh -c 'while :; do :; done' & done; \
    timeout 600 sh -c 'while :; do tail /dev/zero; done'
";

/// Returns the response for `/` from a port of the current host.
fn get(port: u16) -> io::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: shop.test\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.get(8..12) == Some(" 200") { Ok(response) } else { Err(io::Error::other(response)) }
}

pub(crate) fn pushes() {
    let cluster = TestCluster::swarm(3, 3);
    cluster.hosts().for_each(Host::import_busybox);
    let host = cluster.host(1);
    let url = serve_git(cluster.host(3));
    let clone = Terminal::new(host, host.dir().join("shop"));
    clone.write("compose.yaml", COMPOSE);
    clone.write("Dockerfile", "FROM busybox\nCOPY index.html /www/\n");
    clone.ok("git init -q -b main; git config user.name Test; git config user.email test@shop.test");
    let server = cluster.host(3).dir().join("git");
    let push = |round: usize| {
        let push = format!("git push -q {}/shop.git main", server.display());
        clone.ok(&format!(
            "echo version-{round} >index.html; git add -A; git commit -qm {round}; {push}; skep git check"
        ));
    };
    clone.ok(&format!("skep git add {url} --domain shop.test | grep ^ssh- >{}/keys", server.display()));
    push(0);
    clone.ok("skep git logs -f");
    host.within_network(|| get(80)).expect("the first commit is served");

    let is_done = &AtomicBool::new(false);
    let deadline = Instant::now() + TIMEOUT * PUSHES as u32;
    let visit = move || {
        let goes_on = || !is_done.load(Ordering::Relaxed) && Instant::now() < deadline;
        let paced = || (std::thread::sleep(PAUSE), get(80).is_ok()).1;
        host.within_network(|| std::iter::from_fn(|| goes_on().then(paced)).collect::<Vec<_>>())
    };
    let measure = |round: usize| {
        let start = Instant::now();
        push(round);
        let is_served = || get(80).is_ok_and(|page| page.contains(&format!("version-{round}")));
        host.within_network(|| {
            while !is_served() && start.elapsed() < TIMEOUT {
                std::thread::sleep(PAUSE);
            }
        });
        let elapsed = start.elapsed();
        clone.ok("skep git logs -f");
        elapsed
    };
    let (times, results) = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(visit)).collect();
        let times = scope.spawn(|| (1..=PUSHES).map(measure).collect()).join();
        is_done.store(true, Ordering::Relaxed);
        let results: Vec<bool> = clients.into_iter().flat_map(|client| client.join().expect("no panic")).collect();
        (times.expect("the pushes are deployed"), results)
    });
    record_median("from a push to its first response, with a small build", SKEP, times);
    let failed = results.iter().filter(|&&is_ok| !is_ok).count();
    record(&format!("failed requests during {PUSHES} pushes"), SKEP, failed as f64, Unit::Count);
    println!("  of {} requests", results.len());
}

pub(crate) fn busy_build() {
    // With the default parent of cgroups, builds get the place that they have on a real host.
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon_with(&["--cgroup-parent", "/skep"]);
    cluster.form_swarm(1);
    host.import_debian();
    let shop = Example::new(host, "shop");
    shop.shell("openssl rand -hex 16 >password.txt; skep up");
    let containers = cluster.running();

    let percentile = || {
        let request = |_| {
            std::thread::sleep(PAUSE);
            let start = Instant::now();
            get(8080).expect("no request fails");
            start.elapsed()
        };
        let mut times: Vec<Duration> = host.within_network(|| (0..REQUESTS).map(request).collect());
        times.sort();
        times[REQUESTS * 99 / 100]
    };
    let idle = percentile();

    let greedy = Terminal::new(host, host.dir().join("greedy"));
    greedy.write("compose.yaml", "services: {greedy: {build: .}}");
    greedy.write("Dockerfile", GREEDY);
    greedy.ok(&format!("{} up >log 2>&1 </dev/null & echo $! >../pid", skep_chaos_tests::program().display()));
    greedy.awaits("cat log", "RUN for");
    let busy = percentile();
    greedy.ok("kill $(cat ../pid)");
    greedy.awaits("skep ps -a | grep -c build-", "0");

    let what = "99th percentile of the requests to the example `shop`, during a greedy build";
    record_time(what, SKEP, busy);
    record_time(what, "without a build", idle);
    assert_eq!(cluster.running(), containers, "the build has cost a container");
    shop.shell("skep down");
}
