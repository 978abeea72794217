//! Measures everyday work with the application in `examples/shop` on three nodes.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_chaos_tests::{Example, Host, TestCluster};

use crate::report;
use crate::results::{SKEP, Unit, record, record_median};

const ROUNDS: usize = 20;
const UPDATES: usize = 5;
const CLIENTS_PER_NODE: usize = 3;
/// Time after which a request counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which the clients stop, even if the updates have not ended.
const LOAD_DURATION_MAX: Duration = Duration::from_secs(600);
const NGINX_CONF: &str = include_str!("../../../../examples/shop/web/nginx.conf");

pub(crate) fn application() {
    let cluster = TestCluster::swarm(3, 3);
    cluster.host(1).import_debian();
    let shop = Example::new(cluster.host(1), "shop");
    shop.shell("openssl rand -hex 16 >password.txt; skep up");

    let containers = cluster.running();
    record_median("`skep up` of the example `shop`, without a change", SKEP, repeat(ROUNDS, |_| shop.shell("skep up")));
    assert_eq!(cluster.running(), containers, "skep up without a change restarted tasks");

    let database_node = shop.shell("skep service ps --filter desired-state=running --format {{.Node}} shop_db");
    for (place, is_same) in [("this", true), ("another", false)] {
        let host = cluster.hosts().find(|host| (host.name() == database_node.trim()) == is_same).expect("three hosts");
        let times = repeat(ROUNDS, |_| host.ok(&["exec", "shop_db", "true"]));
        record_median(&format!("`skep exec`, with the task on {place} node"), SKEP, times);
    }

    update_under_load(&cluster, "the API", |round| {
        shop.write(".env", &format!("SHOP_NAME=shop-{round}\n"));
        shop.shell("skep up")
    });
    update_under_load(&cluster, "nginx", |round| {
        shop.write("web/nginx.conf", &format!("{NGINX_CONF}# version {round}\n"));
        shop.shell("skep up")
    });
}

/// Returns the duration of each of `count` calls of `command`.
fn repeat(count: usize, command: impl Fn(usize) -> String) -> Vec<Duration> {
    let measure = |round| {
        let start = Instant::now();
        command(round);
        start.elapsed()
    };
    (0..count).map(measure).collect()
}

/// Calls `update` several times while clients on all nodes send requests, and prints how many failed.
fn update_under_load(cluster: &TestCluster, service: &str, update: impl Fn(usize) -> String + Send) {
    let is_done = &AtomicBool::new(false);
    let (times, results) = std::thread::scope(|scope| {
        let hosts = cluster.hosts().flat_map(|host| [host; CLIENTS_PER_NODE]);
        let clients: Vec<_> = hosts.map(|host| scope.spawn(move || send_requests(host, is_done))).collect();
        // On its own thread, a failed update cannot keep the clients running.
        let times = scope.spawn(move || repeat(UPDATES, update)).join();
        is_done.store(true, Ordering::Relaxed);
        let results = clients.into_iter().flat_map(|client| client.join().expect("clients do not panic"));
        (times.expect("the updates succeed"), results.collect::<Vec<_>>())
    });
    report(&format!("skep up with a change of {service}, under load"), times);
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    record(&format!("failed requests during {UPDATES} updates of {service}"), SKEP, errors.len() as f64, Unit::Count);
    println!("  of {} requests", results.len());
    if let Some(error) = errors.first() {
        println!("  for example: {error}");
    }
}

fn send_requests(host: &Host, is_done: &AtomicBool) -> Vec<io::Result<()>> {
    let deadline = Instant::now() + LOAD_DURATION_MAX;
    let continues = || !is_done.load(Ordering::Relaxed) && Instant::now() < deadline;
    host.within_network(|| std::iter::from_fn(|| continues().then(request)).collect())
}

/// Sends a request on a new connection. It passes through nginx and the API to Redis.
fn request() -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, 8080).into(), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: shop\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.starts_with("HTTP/1.1 200") && response.ends_with("}\n") {
        true => Ok(()),
        false => Err(io::Error::other(format!("unexpected response {response:?}"))),
    }
}
