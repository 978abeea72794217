//! The port and the protocol at which a route reaches each task.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use skep_model::route::Route;
use skep_model::target::{Frontend, Target, Targets};

/// The targets of one route. All versions of the route share them, because a request that waits for a task
/// may get one of a later version.
#[derive(Default)]
pub(crate) struct RouteTargets(ArcSwap<Table>);

#[derive(Default)]
struct Table {
    current: Target,
    /// The tasks of earlier versions whose target differs.
    earlier: BTreeMap<Ipv4Addr, Target>,
}

impl RouteTargets {
    /// Returns one target for all tasks.
    pub(crate) fn new(current: Target) -> Self {
        Self(ArcSwap::from_pointee(Table { current, earlier: BTreeMap::new() }))
    }

    /// Takes the targets from a new configuration.
    pub(crate) fn update(&self, route: &Route, own_targets: &BTreeMap<Ipv4Addr, Targets>) {
        let frontend = Frontend::Route(route.address());
        let earlier = own_targets.iter().filter_map(|(&task, targets)| Some((task, *targets.get(&frontend)?)));
        self.0.store(Arc::new(Table { current: route.target(), earlier: earlier.collect() }));
    }

    pub(crate) fn of(&self, task: Ipv4Addr) -> Target {
        let table = self.0.load();
        table.earlier.get(&task).copied().unwrap_or(table.current)
    }
}
