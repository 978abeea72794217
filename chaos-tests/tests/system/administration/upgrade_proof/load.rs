//! Clients that write all the time, and remember which writes were acknowledged.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, wait_until};

const ORDER_INTERVAL: Duration = Duration::from_millis(300);
const CONFIG_INTERVAL: Duration = Duration::from_secs(2);
/// The number of successful orders in a row that show that the shop works.
const CALM_ORDERS: usize = 30;

/// Sends orders to the shop's route, and configs to the managers, through each of the three nodes.
pub(super) struct Load<'a> {
    cluster: &'a TestCluster,
    pub(super) orders: Writes,
    pub(super) configs: Writes,
}

impl<'a> Load<'a> {
    pub(super) fn new(cluster: &'a TestCluster) -> Self {
        Self { cluster, orders: Writes::default(), configs: Writes::default() }
    }

    pub(super) fn during(&self, scenario: impl FnOnce()) {
        std::thread::scope(|scope| {
            // The clients stop when these senders are dropped, also by a panic.
            let mut senders = Vec::new();
            for node in self.cluster.hosts().take(3) {
                let (sender, stop) = mpsc::channel();
                senders.push(sender);
                scope.spawn(move || self.orders.repeat(node, ORDER_INTERVAL, &stop, |item| self.order(node, item)));

                let (sender, stop) = mpsc::channel();
                senders.push(sender);
                scope
                    .spawn(move || self.configs.repeat(node, CONFIG_INTERVAL, &stop, |name| create_config(node, name)));
            }
            self.await_calm();
            scenario();
        });
    }

    /// Waits until new orders succeed.
    pub(super) fn await_calm(&self) {
        let start = Instant::now();
        wait_until("the shop accepts orders", 2 * LIMIT, || {
            let orders = self.orders.0.lock();
            let calm = orders.iter().rev().take_while(|order| order.sent_at > start && order.result.is_ok());
            (calm.count() >= CALM_ORDERS, format!("{:?}", orders.iter().rfind(|order| order.result.is_err())))
        });
    }

    fn order(&self, node: &Host, item: &str) -> Result<(), String> {
        let outside = self.cluster.host(4);
        let options = format!(
            "-fsS --noproxy * --connect-timeout 10 -m 30 --cacert {}/root.pem --connect-to ::{}: -d {item} \
             https://shop.test/orders",
            outside.dir().display(),
            node.addr()
        );
        let ran = outside.exec("curl", &Vec::from_iter(options.split(' ')));
        if ran.success { Ok(()) } else { Err(ran.stderr) }
    }
}

fn create_config(node: &Host, name: &str) -> Result<(), String> {
    let client = ApiClient::connect(&node.dir().join("skep.sock"));
    match client.and_then(|mut client| client.post("/configs/create", &json!({"Name": name, "Data": "dGVh"}))) {
        Ok(response) if response.status == 201 => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

#[derive(Default)]
pub(super) struct Writes(Mutex<Vec<Write>>);

#[derive(Debug)]
struct Write {
    name: String,
    sent_at: Instant,
    ended_at: Instant,
    result: Result<(), String>,
}

impl Writes {
    fn repeat(
        &self,
        node: &Host,
        pause: Duration,
        stop: &mpsc::Receiver<()>,
        send: impl Fn(&str) -> Result<(), String>,
    ) {
        for number in 0_u64.. {
            let name = format!("{}-{number}", node.name());
            let sent_at = Instant::now();
            let result = send(&name);
            self.0.lock().push(Write { name, sent_at, ended_at: Instant::now(), result });
            if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Describes the writes that were sent after `start`, and have failed.
    pub(super) fn failures_since(&self, start: Instant) -> Vec<String> {
        let writes = self.0.lock();
        let failed = writes.iter().filter(|write| write.sent_at > start && write.result.is_err());
        failed.map(|write| format!("{}, {:.1?} ago: {:?}", write.name, write.sent_at.elapsed(), write.result)).collect()
    }

    /// Returns the longest time between two acknowledgements.
    pub(super) fn longest_pause_since(&self, start: Instant) -> Duration {
        let writes = self.0.lock();
        let acknowledged = Vec::from_iter(writes.iter().filter(|write| write.sent_at > start && write.result.is_ok()));
        acknowledged.windows(2).map(|pair| pair[1].ended_at - pair[0].ended_at).max().unwrap()
    }

    /// Panics unless each acknowledged write is a line of `stored`. Returns their number.
    #[track_caller]
    pub(super) fn assert_stored(&self, stored: &str) -> usize {
        let stored = BTreeSet::from_iter(stored.lines());
        let writes = self.0.lock();
        let acknowledged = Vec::from_iter(writes.iter().filter(|write| write.result.is_ok()).map(|write| &*write.name));
        assert!(acknowledged.len() > writes.len() / 2, "only {} of {} writes worked", acknowledged.len(), writes.len());
        let lost = Vec::from_iter(acknowledged.iter().filter(|name| !stored.contains(*name)));
        assert!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
        acknowledged.len()
    }
}
