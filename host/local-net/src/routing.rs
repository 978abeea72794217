//! Keeps a host that did not route from becoming a router.
//!
//! Containers need IP forwarding, which also lets a neighbour on one network of the host reach another. The first start
//! therefore records whether the host routed before, because later starts only see the setting that Skep has made.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_errors::with_causes;
use skep_host_files::disk;
use skep_host_net::host_link::forwards;
use skep_host_net::nftables::Family;
use skep_host_net::uplinks::{self, Firewalls, Passage};

use crate::BridgeConfig;
use crate::cluster_ports::families;

/// Whether a host routes between its uplinks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Routing {
    Closed,
    Open,
    /// A version that kept no record has turned forwarding on. The user may rely on that by now.
    Unknown,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Record {
    ipv4: Routing,
    ipv6: Routing,
}

/// The rules for packets that only pass through the host.
#[derive(Debug)]
pub struct RoutingGuard {
    record: Record,
    changes_firewalls: bool,
    /// The passages for which the rules were last written. Locked while the rules change.
    written: Mutex<Vec<Passage>>,
    problem: Mutex<Option<String>>,
}

impl RoutingGuard {
    /// Reads or makes the decision, and applies it. Call this before `records`, the directory of the networks, is created, and
    /// before forwarding is turned on.
    pub(super) fn open(config: &BridgeConfig, records: &Path) -> Self {
        let path = records.with_file_name("routing.json");
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let record = stored.unwrap_or_else(|| {
            let is_new = !records.exists();
            let record = Record { ipv4: find(Family::V4, is_new), ipv6: find(Family::V6, is_new) };
            let saved =
                serde_json::to_vec(&record).map_err(io::Error::from).and_then(|bytes| disk::write_whole(&path, &bytes));
            if let Err(error) = saved {
                tracing::error!(error = with_causes(&error), "cannot record whether this host is a router");
            }
            record
        });

        let chosen = config.is_router.map(|is_router| if is_router { Routing::Open } else { Routing::Closed });
        let guard = Self {
            record: chosen.map_or(record, |routing| Record { ipv4: routing, ipv6: routing }),
            changes_firewalls: config.opens_firewalls,
            written: Mutex::default(),
            problem: Mutex::default(),
        };
        for family in families().filter(|&family| guard.routing(family) == Routing::Open) {
            if let Err(error) = Firewalls::read(family).and_then(|firewalls| firewalls.open()) {
                tracing::warn!(error = with_causes(&error), "cannot remove the rules that keep this host from routing");
            }
        }
        guard.apply();
        guard
    }

    fn routing(&self, family: Family) -> Routing {
        match family {
            Family::V4 => self.record.ipv4,
            Family::V6 => self.record.ipv6,
        }
    }

    /// Returns why neighbours can use the host as a router, unless it is meant to be one.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Adapts the rules to the current interfaces and firewalls.
    pub(super) async fn refresh(self: Arc<Self>) {
        drop(tokio::task::spawn_blocking(move || self.apply()).await);
    }

    /// Like [`refresh`](Self::refresh), but only reads the firewalls if something may have changed without an event.
    pub(super) async fn poll(self: Arc<Self>) {
        let poll = move || {
            let written = self.written.lock().clone();
            let has_same_uplinks = uplinks::passages().is_ok_and(|passages| passages == written);
            let is_unknown = families().any(|family| self.routing(family) == Routing::Unknown) && written.len() > 1;
            if !has_same_uplinks || is_unknown || uplinks::has_legacy_rules() || self.problem().is_some() {
                self.apply();
            }
        };
        drop(tokio::task::spawn_blocking(poll).await);
    }

    fn apply(&self) {
        let guarded = Vec::from_iter(families().filter(|&family| self.routing(family) != Routing::Open));
        if guarded.is_empty() {
            return;
        }
        let mut written = self.written.lock();
        let describe = |error: io::Error| format!("Skep cannot keep this host from routing: {}", with_causes(&error));
        let problem = match uplinks::passages() {
            Ok(passages) => {
                written.clone_from(&passages);
                let results = guarded.into_iter().map(|family| self.apply_to(family, &passages));
                let problems =
                    Vec::from_iter(results.filter_map(|result| result.unwrap_or_else(|error| Some(describe(error)))));
                problems.into_iter().next()
            }
            Err(error) => Some(describe(error)),
        };

        let mut known = self.problem.lock();
        if let Some(problem) = problem.as_ref().filter(|_| problem != *known) {
            tracing::warn!(problem, "this host may route for its neighbours");
        }
        *known = problem;
    }

    fn apply_to(&self, family: Family, passages: &[Passage]) -> io::Result<Option<String>> {
        let uplinks = BTreeSet::from_iter(passages.iter().map(|passage| passage.input.as_str()));
        if self.routing(family) == Routing::Unknown {
            let is_open = uplinks.len() > 1 && forwards(family) && !Firewalls::read(family)?.drops_by_default();
            let uplinks = Vec::from_iter(uplinks).join(" and ");
            return Ok(is_open
                .then(|| format!("the host routes between {uplinks}, and Skep cannot know whether it did before")));
        }
        let firewalls = Firewalls::read(family)?;
        if self.changes_firewalls || !firewalls.has_accepting_rules() || firewalls.drops_by_default() {
            return firewalls.close(passages).map(|()| None);
        }
        firewalls.open()?;
        Err(io::Error::other(
            "a firewall accepts forwarded packets without dropping the rest, and \"iptables\" is false",
        ))
    }
}

/// Finds out whether the host routes. `is_new` is whether Skep has never run here.
fn find(family: Family, is_new: bool) -> Routing {
    let is_closed = Firewalls::read(family).and_then(|firewalls| firewalls.is_closed_by_an_engine());
    match is_closed {
        Ok(true) => Routing::Closed,
        _ if !is_new => Routing::Unknown,
        _ if !forwards(family) => Routing::Closed,
        Ok(false) => Routing::Open,
        Err(_) => Routing::Unknown,
    }
}
