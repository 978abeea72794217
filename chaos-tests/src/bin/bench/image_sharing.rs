//! Compares the two ways to bring an image to all nodes of a cluster: directly, and with a registry
//! on one of the nodes.

use std::time::{Duration, Instant};

use skep_chaos_tests::TestCluster;

use crate::daemon::{Daemon, Implementation, REGISTRY};
use crate::engine::build_large;
use crate::results::{SKEP, record_time};

const NODES: u8 = 10;
/// Number of layers in the image, which has 1 GB in total.
const LAYERS: usize = 20;
const LAYER_LEN: usize = 50 << 20;
/// The bandwidth of each node's link. Without a limit, the CPUs of this machine, which all nodes
/// share, would decide the result.
const BANDWIDTH: &str = "200mbit";

pub(crate) fn image_sharing() {
    let cluster = TestCluster::swarm(NODES, 1);
    cluster.host(1).start_registry();
    let daemons: Vec<Daemon<'_>> = cluster.hosts().map(|host| Daemon::new(host, Implementation::Skep)).collect();
    cluster.hosts().for_each(|host| host.limit_bandwidth(Some(BANDWIDTH)));
    let direct = measure(&daemons, "large:1", |image| {
        daemons[0].run(&["image", "distribute", image]);
    });
    let registry = measure(&daemons, &format!("{REGISTRY}/large:1"), |image| {
        daemons[0].run(&["push", image]);
        std::thread::scope(|scope| {
            for daemon in &daemons[1..] {
                scope.spawn(move || daemon.run(&["pull", image]));
            }
        });
    });
    let what = "send a 1 GB image to nine nodes, with 200 Mbit/s each";
    record_time(what, SKEP, direct);
    record_time(what, "push to a registry, and pull", registry);
}

/// Builds a new image on the first node, and measures how long `copy` takes to distribute it.
fn measure(daemons: &[Daemon<'_>], image: &str, copy: impl Fn(&str)) -> Duration {
    build_large(&daemons[0], daemons[0].host.dir(), image, LAYERS, LAYER_LEN);
    let start = Instant::now();
    copy(image);
    let duration = start.elapsed();
    for daemon in daemons {
        daemon.run(&["rmi", image]);
        daemon.run(&["system", "prune", "-a", "-f"]);
    }
    duration
}
