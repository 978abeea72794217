//! The client of the shop. It places orders at a fixed rate, whether or not the earlier ones have been answered.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_chaos_tests::{Host, wait_until};

pub(super) const ORDERS_PER_SECOND: usize = 4;
const ORDER_INTERVAL: Duration = Duration::from_millis(1000 / ORDERS_PER_SECOND as u64);
const ORDER_TIMEOUT: Duration = Duration::from_secs(2);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// The shop counts as working if this many orders in a row have succeeded, which takes ten seconds.
const STEADY_ORDERS: usize = 10 * ORDERS_PER_SECOND;
/// How long the shop may need to work again, after a fault has ended.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);
const SMALL_PHOTO_BYTES: usize = 1 << 10;
const LARGE_PHOTO_BYTES: usize = 3 << 20;

pub(super) struct Client<'a> {
    host: &'a Host,
    shop: SocketAddr,
    start: Instant,
    has_large_photos: AtomicBool,
    /// The orders that have ended, in that sequence.
    orders: Mutex<Vec<Order>>,
    log: Mutex<String>,
}

struct Order {
    id: u32,
    is_acknowledged: bool,
}

impl<'a> Client<'a> {
    /// Creates a client on `host`, for the shop on `server`.
    pub(super) fn new(host: &'a Host, server: &Host) -> Self {
        Self {
            host,
            shop: format!("{}:8080", server.addr()).parse().unwrap(),
            start: Instant::now(),
            has_large_photos: AtomicBool::new(false),
            orders: Mutex::default(),
            log: Mutex::default(),
        }
    }

    /// Places orders until `work` returns or panics.
    pub(super) fn place_orders_during(&self, work: impl FnOnce()) {
        thread::scope(|scope| {
            let (_running, stop) = mpsc::channel();
            scope.spawn(move || self.host.within_network(move || self.place_orders(&stop)));
            work();
        });
    }

    /// Places orders until the sender of `stop` is dropped. Each order has a thread, which inherits the network.
    fn place_orders(&self, stop: &Receiver<()>) {
        let start = Instant::now();
        thread::scope(|scope| {
            for id in 0..u32::MAX {
                let pause = (ORDER_INTERVAL * id).saturating_sub(start.elapsed());
                if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
                scope.spawn(move || self.place_order(id));
            }
        });
    }

    fn place_order(&self, id: u32) {
        let has_large_photo = self.has_large_photos.load(Ordering::Relaxed);
        let photo_bytes = if has_large_photo { LARGE_PHOTO_BYTES } else { SMALL_PHOTO_BYTES };
        let response = self.request(&format!("POST /{id}/{photo_bytes}"), ORDER_TIMEOUT);
        if let Err(error) = &response {
            self.note(&format!("order {id} failed: {error}"));
        }
        self.orders.lock().push(Order { id, is_acknowledged: response.is_ok() });
    }

    /// Sends a request such as `GET /`, and returns the body of a successful response.
    fn request(&self, request: &str, timeout: Duration) -> io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&self.shop, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 200 ") => Ok(body.to_owned()),
            _ => Err(io::Error::other(format!("unexpected response {response:?}"))),
        }
    }

    pub(super) fn set_large_photos(&self, has_large_photos: bool) {
        self.has_large_photos.store(has_large_photos, Ordering::Relaxed);
    }

    /// Waits until all orders of the last ten seconds have succeeded.
    pub(super) fn await_steady(&self) {
        wait_until("the shop works", RECOVERY_LIMIT, || {
            let successes = self.orders.lock().iter().rev().take_while(|order| order.is_acknowledged).count();
            (successes >= STEADY_ORDERS, format!("the last {successes} orders have succeeded"))
        });
    }

    pub(super) fn count_failed(&self) -> usize {
        self.orders.lock().iter().filter(|order| !order.is_acknowledged).count()
    }

    /// Returns how many orders the shop has acknowledged so far, and no longer has.
    pub(super) fn count_lost(&self) -> usize {
        // An order that is acknowledged after the request for the list may be missing from it, so read these first.
        let acknowledged: BTreeSet<u32> =
            self.orders.lock().iter().filter(|order| order.is_acknowledged).map(|order| order.id).collect();
        let list = self.host.within_network(|| self.request("GET /", LIST_TIMEOUT)).unwrap();
        let stored: BTreeSet<u32> = list.lines().map(|id| id.parse().unwrap()).collect();
        acknowledged.difference(&stored).count()
    }

    /// Adds a line to the log, which also has each failed order.
    pub(super) fn note(&self, text: &str) {
        *self.log.lock() += &format!("{:6.1} s  {text}\n", self.start.elapsed().as_secs_f64());
    }

    pub(super) fn log(&self) -> String {
        self.log.lock().clone()
    }
}
