//! Measures the path MTU to a peer: the size of the largest IP packet that reaches it.
//!
//! The data path sends pings of chosen sizes, called *probes*, and the peer answers those that
//! arrive (RFC 8899). This needs no ICMP messages, which many networks drop.

use std::net::IpAddr;

/// The path MTU that tunnels assume until it is measured.
pub(crate) const ASSUMED_BYTES: u16 = 1280;
/// The smallest probe. Every IPv4 host must accept packets of this size (RFC 791).
const PROBE_BYTES_MIN: u16 = 576;
/// Number of timer ticks without an answer after which probes count as too large. The probes are
/// repeated on each tick, so that a lost packet does not change the result.
const TICKS_MAX: u8 = 4;

/// Returns the length of the IP and UDP headers of a datagram to `address`.
pub(crate) const fn udp_headers_len(address: IpAddr) -> u16 {
    if address.is_ipv4() { 28 } else { 48 }
}

/// Decides which probes to send to one peer. The caller supplies the timer ticks.
#[derive(Debug)]
pub(crate) struct PathMtu {
    /// The result of the last search.
    bytes: Option<u16>,
    state: State,
    /// Number of ticks on which probes were sent since the last useful answer.
    ticks: u8,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Looking for probes that are larger than the largest answered one.
    Searching { answered: Option<u16> },
    /// Checking from time to time that the result still holds.
    Confirming,
}

impl Default for PathMtu {
    fn default() -> Self {
        Self { bytes: None, state: State::Searching { answered: None }, ticks: 0 }
    }
}

impl PathMtu {
    /// Returns the path MTU, or `None` if it has not been measured yet.
    pub(crate) const fn bytes(&self) -> Option<u16> {
        self.bytes
    }

    /// Returns the sizes of the probes to send on this tick. None is larger than `bytes_max`.
    pub(crate) fn poll_probes(&mut self, bytes_max: u16, is_check_due: bool) -> Vec<u16> {
        match self.state {
            // The search is over: larger probes get no answer, or there are none.
            State::Searching { answered } if self.ticks > TICKS_MAX || answered >= Some(bytes_max) => {
                // Without any answer, the peer is down or too old, which says nothing about the path.
                *self = Self { bytes: answered.or(self.bytes), state: State::Confirming, ticks: 0 };
            }
            // The known size no longer arrives. Search again, and keep using it until there is a result.
            State::Confirming if self.ticks > TICKS_MAX => *self = Self { bytes: self.bytes, ..Self::default() },
            State::Searching { .. } | State::Confirming => {}
        }
        let mut probes = match self.state {
            State::Confirming if self.ticks == 0 && !is_check_due => return Vec::new(),
            // An answer to the second probe shows that the path has grown.
            State::Confirming => {
                let bytes = self.bytes.unwrap_or(PROBE_BYTES_MIN).min(bytes_max);
                vec![bytes, bytes.saturating_add(1)]
            }
            // Most paths carry the largest packets, so the first round only probes that size.
            State::Searching { answered: None } if self.ticks == 0 => vec![bytes_max],
            // Probe 1, 2, 4, 8, … bytes above the largest answer. Each round at least halves the remaining distance.
            State::Searching { answered } => {
                let start = answered.unwrap_or(PROBE_BYTES_MIN - 1);
                let steps = (0..u16::BITS).filter_map(|bit| start.checked_add(1 << bit));
                steps.filter(|&bytes| bytes < bytes_max).chain([bytes_max]).collect()
            }
        };
        self.ticks += 1;
        probes.retain(|&bytes| bytes <= bytes_max);
        if self.bytes > Some(bytes_max) {
            self.bytes = Some(bytes_max);
        }
        probes
    }

    /// Records that the peer has answered a probe of `bytes`.
    pub(crate) fn handle_answer(&mut self, bytes: u16) {
        let largest = match self.state {
            State::Searching { answered } => answered,
            State::Confirming => self.bytes,
        };
        if bytes >= PROBE_BYTES_MIN && Some(bytes) > largest {
            // The path carries more than was known, so search on from there.
            self.state = State::Searching { answered: Some(bytes) };
            self.ticks = 0;
        } else if matches!(self.state, State::Confirming) && Some(bytes) == largest {
            // The result still holds.
            self.ticks = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    /// Runs 80 ticks on a path that carries `path_bytes`, loses all probes of every third tick, and
    /// answers after `delay` ticks. Returns the results in the order in which they appeared.
    fn measure(mtu: &mut PathMtu, path_bytes: u16, delay: usize) -> Vec<Option<u16>> {
        let mut answers = VecDeque::from(vec![Vec::new(); delay]);
        let mut results = vec![mtu.bytes()];
        for tick in 0..80 {
            let probes = mtu.poll_probes(1500, tick % 8 == 0);
            answers.push_back(probes.into_iter().filter(|&bytes| bytes <= path_bytes && tick % 3 != 2).collect());
            answers.pop_front().into_iter().flatten().for_each(|bytes| mtu.handle_answer(bytes));
            results.push(mtu.bytes());
        }
        results.dedup();
        results
    }

    proptest! {
        #[test]
        fn result_follows_the_path_without_wrong_values_in_between(
            paths in prop::collection::vec(576..1600u16, 1..4),
            delay in 0..3usize,
        ) {
            let mut mtu = PathMtu::default();
            for bytes in paths {
                let mut want = vec![mtu.bytes(), Some(bytes.min(1500))];
                want.dedup();
                prop_assert_eq!(measure(&mut mtu, bytes, delay), want);
            }
        }
    }

    #[test]
    fn outage_keeps_the_result() {
        let mut mtu = PathMtu::default();
        // A path that carries 0 bytes is down.
        assert_eq!(measure(&mut mtu, 0, 0), [None]);
        assert_eq!(measure(&mut mtu, 1400, 0), [None, Some(1400)]);
        assert_eq!(measure(&mut mtu, 0, 0), [Some(1400)]);
    }
}
