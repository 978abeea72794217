//! Tests the steps of `docs/guide/survive-a-dead-server.md`: a visitor keeps ordering from the shop while each of its
//! three servers loses its power, and while all of them reboot.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use skep_chaos_tests::{Example, Host, LIMIT, NameServer, TestCluster, require_root, wait_for, wait_until};
use skep_model::survival::{Consequence, Effect, Topic};

use crate::networking::certificates::Pebble;
use crate::networking::domains::three_nodes_and_the_internet;

const DOMAIN: &str = "shop.example.com";
const ROUTE: &str = "services: {web: {x-routes: [shop.example.com:80]}}";
/// The promise for the time from a power cut to the visitor's last error.
const OUTAGE_MAX: Duration = Duration::from_secs(45);
/// The promise for the time between two orders during reboots.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(10);
const RECOVERY_LIMIT: Duration = Duration::from_secs(180);
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);

/// Somebody who reads and orders all the time. Unlike a browser, the visitor does not try a second address.
struct Visitor<'a> {
    host: &'a Host,
    knot: &'a NameServer<'a>,
    root_file: String,
    requests: Mutex<Vec<Request>>,
}

#[derive(Clone, Debug)]
struct Request {
    /// The item of an order. `None` for a read.
    item: Option<String>,
    ended_at: Instant,
    error: Option<String>,
}

impl Visitor<'_> {
    /// Sends requests until `leave` is closed. Keeps each answer of DNS for as long as it may.
    fn run(&self, writes: bool, leave: &Receiver<()>) {
        let (mut addresses, mut expires_at) = (Vec::new(), Instant::now());
        for number in 0_usize.. {
            let began = Instant::now();
            if began >= expires_at {
                addresses = self.knot.records(DOMAIN, "A");
                expires_at = began + addresses.first().expect("the name always has an address").1;
            }
            let target = format!("{DOMAIN}:443:{}", addresses[number % addresses.len()].0);
            let url = format!("https://{DOMAIN}/orders");
            let item = writes.then(|| format!("tea-{number}"));
            let mut args = vec!["-fsS", "--connect-timeout", "2", "-m", "30", "--cacert", &self.root_file];
            args.extend(["--resolve", &target, &url]);
            args.extend(item.iter().flat_map(|item| ["-d", item]));
            let ran = self.host.exec("curl", &args);
            let error = (!ran.success).then(|| format!("{target}: {}", ran.stderr.trim()));
            self.requests.lock().push(Request { item, ended_at: Instant::now(), error });
            if leave.recv_timeout(REQUEST_INTERVAL.saturating_sub(began.elapsed())) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    fn since(&self, start: Instant) -> Vec<Request> {
        self.requests.lock().iter().filter(|request| request.ended_at > start).cloned().collect()
    }

    /// Waits until the last reads and orders after `start` have all succeeded.
    fn await_calm(&self, start: Instant) {
        wait_until("the visitor gets no more errors", RECOVERY_LIMIT, || {
            let requests = self.since(start);
            let calm: Vec<_> = requests.iter().rev().take_while(|request| request.error.is_none()).collect();
            let orders = calm.iter().filter(|request| request.item.is_some()).count();
            (orders >= 12 && calm.len() - orders >= 12, format!("{:?}", requests.last()))
        });
    }
}

/// Returns the number of the node whose replica of the database serves.
fn await_primary(manager: &Host) -> usize {
    wait_for("one replica of the database serves", RECOVERY_LIMIT, || {
        let status = manager.run(&["status"]).stdout;
        let number = status.split_once(" serves)").and_then(|(before, _)| before.rsplit_once(" on n")?.1.parse().ok());
        number.ok_or(status)
    })
}

/// Waits until the cluster has no problem, and promises to survive the next loss.
fn await_whole(cluster: &TestCluster, knot: &NameServer<'_>) {
    wait_until("the cluster has recovered", RECOVERY_LIMIT, || {
        let status = cluster.host(1).run(&["status"]).stdout;
        let is_whole = status.matches(" 3/3").count() == 2 && status.matches(" 2/2").count() == 2;
        (is_whole && status.contains("Would survive the loss of any one node.") && !status.contains("Down"), status)
    });
    knot.await_addresses(DOMAIN, &[1, 2, 3].map(|number| cluster.host(number)));
}

/// Returns the IDs of the tasks that the cluster lists as running on a node.
fn running_on(manager: &Host, node: &Host) -> BTreeSet<String> {
    let tasks = manager.ok(&["node", "ps", "--format", "{{.ID}} {{.CurrentState}}", node.name()]);
    tasks.lines().filter_map(|line| Some(line.split_once(" Running")?.0.to_owned())).collect()
}

/// Cuts the power of a node, and compares what happens with the prediction.
fn lose(cluster: &TestCluster, number: usize, visitor: &Visitor<'_>) {
    let (lost, manager) = (cluster.host(number), cluster.host(number % 3 + 1));
    let primary = await_primary(manager);
    let forecast = manager.api().get(&format!("/skep/v1/nodes/n{number}/loss")).unwrap().body;
    let consequences: Vec<Consequence> = serde_json::from_value(forecast["Consequences"].clone()).unwrap();
    assert!(consequences.iter().all(|it| it.effect != Effect::Fails), "{consequences:#?}");

    let old_tasks = running_on(manager, lost);
    assert!(!old_tasks.is_empty());
    let began = Instant::now();
    lost.power().cut();
    visitor.knot.await_addresses(DOMAIN, &[manager, cluster.host((number + 1) % 3 + 1)]);
    let ttl = visitor.knot.records(DOMAIN, "A")[0].1;
    visitor.await_calm(Instant::now() + ttl);

    for Consequence { subject, effect, text, .. } in consequences.iter().filter(|it| it.topic == Topic::Service) {
        if subject == "shop_db" {
            assert_eq!(*effect == Effect::Pauses, await_primary(manager) != primary, "{text}");
        }
        wait_until(text, LIMIT, || {
            let format = "{{.Node}} {{.CurrentState}}";
            let tasks = manager.ok(&["service", "ps", "--filter=desired-state=running", "--format", format, subject]);
            let running = tasks.lines().filter(|line| line.contains(" Running") && !line.starts_with(lost.name()));
            let nodes: Vec<&str> = running.filter_map(|line| line.split(' ').next()).collect();
            let is_true = match effect {
                Effect::Pauses if subject != "shop_db" => nodes.iter().any(|node| text.ends_with(node)),
                Effect::Degrades => text.ends_with(&format!("{} of 3 tasks", nodes.len())),
                _ => nodes.len() == 2,
            };
            (is_true, tasks)
        });
    }

    lost.power().on();
    // Between the node's return and its first report, the old tasks count as running, and the cluster looks whole.
    wait_until("the node runs only new tasks", RECOVERY_LIMIT, || {
        let tasks = running_on(manager, lost);
        (!tasks.is_empty() && tasks.is_disjoint(&old_tasks), format!("{tasks:?}"))
    });
    await_whole(cluster, visitor.knot);
    let errors: Vec<_> = visitor.since(began).into_iter().filter(|request| request.error.is_some()).collect();
    let outage = errors.last().map(|last| last.ended_at - began).unwrap_or_default();
    eprintln!("n{number} (primary: n{primary}): {} errors, the last one after {outage:.1?}", errors.len());
    assert!(outage < OUTAGE_MAX, "{errors:#?}");
}

fn reboot_all(cluster: &TestCluster, visitor: &Visitor<'_>) {
    let began = Instant::now();
    let command = format!("hostname >>{}/upgraded", visitor.host.dir().display());
    cluster.host(1).ok(&["node", "reboot", "--all", "--yes", "--detach", "--run", &command]);
    let mut rebooted = BTreeSet::new();
    while rebooted.len() < 3 {
        rebooted.insert(wait_for("a node reboots", RECOVERY_LIMIT, || {
            cluster
                .hosts()
                .position(|host| host.power().reboot_if_requested())
                .ok_or_else(|| cluster.host(1).run(&["status"]).stdout)
        }));
    }
    await_whole(cluster, visitor.knot);
    assert_eq!(cluster.host(1).ok(&["node", "reboot"]).matches(": rebooted").count(), 3);
    assert_eq!(std::fs::read_to_string(visitor.host.dir().join("upgraded")).unwrap().lines().count(), 3);
    visitor.await_calm(Instant::now());

    let (orders, reads): (Vec<_>, Vec<_>) = visitor.since(began).into_iter().partition(|it| it.item.is_some());
    let failed: Vec<_> = reads.iter().filter(|read| read.error.is_some()).collect();
    let written: Vec<_> = orders.iter().filter(|order| order.error.is_none()).map(|order| order.ended_at).collect();
    let pause = written.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    eprintln!(
        "reboots: {:.0?}, {} of {} reads failed, writes paused for {pause:.1?}",
        began.elapsed(),
        failed.len(),
        reads.len()
    );
    assert!(failed.is_empty(), "{failed:#?}");
    if let Some(pair) = written.windows(2).find(|pair| pair[1] - pair[0] >= WRITE_PAUSE_MAX) {
        let [since, until] = [pair[0], pair[1]].map(|time| format!("{}s", time.elapsed().as_secs() + 1));
        let show = |command: &[&str]| cluster.host(1).ok(&[command, &["--since", &since, "--until", &until]].concat());
        let log = show(&["logs", "-t", "--grep", "ERROR|WARNING|shut|promot|standby", "shop_db"]);
        let logs: String = cluster.hosts().take(3).map(Host::log).collect();
        let shutdowns: Vec<&str> = logs.lines().filter(|line| line.contains("is_host_stopping=true")).collect();
        panic!("writes paused for {pause:?}\n{}\n{}{log}", shutdowns.join("\n"), show(&["history"]));
    }
}

/// In `make soak`, the test uses the default TTL, for which it has to wait six times.
#[test]
fn shop_outlives_each_of_its_servers_and_their_reboots() {
    require_root!();
    let cluster = three_nodes_and_the_internet();
    let (first, internet) = (cluster.host(1), cluster.host(4));
    let knot = NameServer::start(internet, "");
    let pebble = Pebble::next_to_name_server(internet);
    pebble.select(first);
    knot.connect(first, if skep_chaos_tests::is_soak() { &[] } else { &["--ttl=3s"] });
    first.import_debian();
    Example::new(first, "postgresql-ha")
        .shell("openssl rand -hex 16 >password.txt; openssl rand -hex 16 >admin-password.txt");
    let shop = Example::new(first, "shop");
    shop.write(".env", "");
    shop.write("route.yaml", ROUTE);
    shop.shell("skep up -f compose.ha.yaml -f route.yaml");
    await_whole(&cluster, &knot);
    cluster.hosts().take(3).for_each(|node| drop(pebble.await_served(node, DOMAIN)));

    let visitor = &Visitor { host: internet, knot: &knot, root_file: pebble.root_file(), requests: Mutex::default() };
    let began = Instant::now();
    std::thread::scope(|scope| {
        let _staying = [true, false].map(|writes| {
            let (staying, leave) = mpsc::channel();
            scope.spawn(move || visitor.run(writes, &leave));
            staying
        });
        visitor.await_calm(began);
        (1..=3).for_each(|number| lose(&cluster, number, visitor));
        reboot_all(&cluster, visitor);
    });

    let stored: Vec<Value> = serde_json::from_str(&first.curl("http://127.0.0.1:8080/orders")).unwrap();
    let stored: BTreeSet<&str> = stored.iter().filter_map(|order| order["item"].as_str()).collect();
    let acknowledged = visitor.since(began).into_iter().filter(|it| it.error.is_none()).filter_map(|it| it.item);
    let missing: Vec<String> = acknowledged.filter(|item| !stored.contains(item.as_str())).collect();
    assert!(missing.is_empty(), "{missing:?} of {} orders are missing", stored.len());
}
