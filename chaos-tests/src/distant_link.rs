//! Delays and drops the packets of a host, like a link to another continent. Not all kernels have
//! netem, so a thread copies the packets between two TAP devices.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};

use crate::namespaces::{run_in_namespaces, within_network_of};

/// The share of the packets that is lost in each direction.
const LOSS: f64 = 0.01;
/// The largest deviation from the average delay, as a share of it.
const JITTER: f64 = 0.15;
/// The longest time that the thread waits for a packet, in milliseconds.
const IDLE_MILLIS: u8 = 50;

/// A link with delay, jitter and 1 % packet loss. Dropping it disconnects the host.
#[derive(Debug)]
pub struct DistantLink {
    _is_used: Arc<()>,
}

impl DistantLink {
    /// Inserts the link between `port` and the bridge in the network namespace of `switch`.
    pub(crate) fn insert(switch: u32, port: &str, round_trip: Duration) -> Self {
        let [bridge, near, far] = ["br", "near", "far"].map(|suffix| format!("{port}{suffix}"));
        let taps = within_network_of(switch, || [&near, &far].map(|name| open_tap(name)));
        run_in_namespaces(switch, &["ip", "link", "add", &bridge, "up", "type", "bridge"]);
        for (link, master) in [(port, bridge.as_str()), (&near, &bridge), (&far, "br0")] {
            run_in_namespaces(switch, &["ip", "link", "set", link, "master", master, "up"]);
        }
        let is_used = Arc::new(());
        let user = Arc::downgrade(&is_used);
        std::thread::spawn(move || {
            let mut queues = [VecDeque::new(), VecDeque::new()];
            while user.strong_count() > 0 {
                relay(&taps, &mut queues, round_trip / 2);
            }
        });
        Self { _is_used: is_used }
    }
}

/// Queues the next packet of each device, and passes those that are due to the other device.
fn relay(taps: &[File; 2], queues: &mut [VecDeque<(Instant, Vec<u8>)>; 2], delay: Duration) {
    let due = queues.iter().filter_map(|queue| Some(queue.front()?.0)).min();
    let wait = due.map_or(u128::MAX, |due| due.saturating_duration_since(Instant::now()).as_millis() + 1);
    let mut polled = taps.each_ref().map(|tap| PollFd::new(tap.as_fd(), PollFlags::POLLIN));
    let _ = poll(&mut polled, u8::try_from(wait).unwrap_or(u8::MAX).min(IDLE_MILLIS));
    for (side, queue) in queues.iter_mut().enumerate() {
        let mut packet = [0; 2048];
        if polled[side].any() == Some(true)
            && let Ok(len) = (&taps[side]).read(&mut packet)
            && !rand::random_bool(LOSS)
        {
            let delay = delay.mul_f64(rand::random_range(1.0 - JITTER..1.0 + JITTER));
            queue.push_back((Instant::now() + delay, packet[..len].to_vec()));
        }
        while let Some((_, packet)) = queue.pop_front_if(|(due, _)| *due <= Instant::now()) {
            // A packet that cannot be written is lost, like on a real link.
            drop((&taps[1 - side]).write(&packet));
        }
    }
}

#[expect(unsafe_code, reason = "nix has no wrapper for TUNSETIFF")]
fn open_tap(name: &str) -> File {
    let file = File::options().read(true).write(true).open("/dev/net/tun").expect("the kernel supports TAP devices");
    // SAFETY: `ifreq` is a plain C struct, for which all-zero bytes are a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_flags = i16::try_from(libc::IFF_TAP | libc::IFF_NO_PI).expect("the flags are small");
    // SAFETY: `request` outlives the call, and the kernel only accesses memory within `request`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    assert!(result >= 0, "cannot create {name}: {}", std::io::Error::last_os_error());
    file
}
