//! Causes faults: crashes, power cuts, partitions, slow links, full and slow disks, sick nodes and clocks that jump.

use std::time::Duration;

use skep_model::condition::{Condition, ConditionKind};
use tokio::time::Instant;

use crate::cluster::Cluster;

const PAUSE_MILLIS_MAX: u64 = 1500;
/// Message delays to choose from, ranging from a LAN to an intercontinental link.
const DELAYS_MILLIS: [u64; 3] = [1, 10, 100];
/// Possible delays of each sync on a slow disk.
const SYNCS_MILLIS: [u64; 3] = [0, 100, 1000];
const JUMP_SECONDS_MAX: u64 = 3600;
/// Possible downtimes of a restarted daemon. With the longest, the leader marks the node as down,
/// but does not replace its tasks yet.
const DOWNTIMES_MILLIS: [u64; 3] = [10, 500, 4000];

/// Starts or ends a random fault, about once per second. Returns the number of faults.
pub(crate) async fn inject(cluster: &Cluster, duration: Duration) -> u64 {
    let end = Instant::now() + duration;
    let mut count = 0;
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MILLIS_MAX))).await;
        let host = &cluster.hosts[rand::random_range(0..cluster.hosts.len())];
        let fault = match rand::random_range(0..15) {
            0..=2 => {
                host.kill();
                "killed a daemon"
            }
            3 => {
                host.kill();
                host.disk.cut_power();
                host.containers.cut_power();
                "cut the power of a host"
            }
            4 => {
                for host in &cluster.hosts {
                    host.kill();
                    host.disk.cut_power();
                    host.containers.cut_power();
                }
                "cut the power of all hosts"
            }
            5 | 6 => {
                for host in &cluster.hosts {
                    cluster.network.set_partition(host.addr, rand::random_range(0..2));
                }
                "partitioned the network"
            }
            7 => {
                cluster.network.set_delay(Duration::from_millis(DELAYS_MILLIS[rand::random_range(0..3)]));
                "changed the delay of messages"
            }
            8 => {
                let is_full = rand::random();
                host.disk.set_full(is_full);
                if is_full { "filled a disk" } else { "freed space on a disk" }
            }
            9 => {
                for host in cluster.hosts.iter().filter(|_| rand::random()) {
                    host.clock.jump(Duration::from_secs(rand::random_range(0..JUMP_SECONDS_MAX)), rand::random());
                }
                "moved the wall clocks of some hosts"
            }
            10 => {
                for task in host.containers.running() {
                    // A migration only exits with 0 after its work.
                    let tables = cluster.checks.tables();
                    let is_migration =
                        tables.tasks.get(task).is_some_and(|task| crate::images::schema_of(&task.spec).is_some());
                    host.containers.exit(task, if is_migration { 1 } else { rand::random_range(0..2) });
                }
                "stopped the containers of a host"
            }
            11 | 12 => {
                let kinds = [
                    ConditionKind::DiskHangs,
                    ConditionKind::DiskErrors,
                    ConditionKind::Tunnels,
                    ConditionKind::Memory,
                ];
                let peers = cluster.hosts.iter().map(|peer| peer.tls.peer().node()).collect();
                let found = kinds
                    .get(rand::random_range(0..6))
                    .map(|&kind| (kind, Condition { peers, ..Condition::default() }));
                host.containers.boot.conditions.send_replace(found.into_iter().collect());
                "changed the conditions of a host"
            }
            13 => {
                let slowness = Duration::from_millis(SYNCS_MILLIS[rand::random_range(0..3)]);
                cluster.hosts.iter().filter(|_| rand::random()).for_each(|host| host.disk.set_slowness(slowness));
                "changed the speed of some disks"
            }
            _ => {
                cluster.hosts.iter().for_each(|host| cluster.network.set_partition(host.addr, 0));
                "healed the network partition"
            }
        };
        tracing::info!(host = %host.addr, "{fault}");
        count += 1;
        if rand::random() {
            cluster.start_daemons();
            tracing::info!("started all daemons");
        }
    }
    count
}

/// Kills one daemon after the other, and starts each again soon. Returns the number of restarts.
pub(crate) async fn restart_daemons(cluster: &Cluster, duration: Duration) -> u64 {
    let end = Instant::now() + duration;
    let mut count = 0;
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MILLIS_MAX))).await;
        let host = &cluster.hosts[rand::random_range(0..cluster.hosts.len())];
        host.kill();
        tracing::info!(host = %host.addr, "killed a daemon");
        tokio::time::sleep(Duration::from_millis(DOWNTIMES_MILLIS[rand::random_range(0..3)])).await;
        cluster.start_daemons();
        tracing::info!("started all daemons");
        count += 1;
    }
    count
}

/// Ends all faults.
pub(crate) fn end(cluster: &Cluster) {
    cluster.network.set_delay(Duration::from_millis(1));
    for host in &cluster.hosts {
        cluster.network.set_partition(host.addr, 0);
        host.disk.set_full(false);
        host.disk.set_slowness(Duration::ZERO);
        host.containers.boot.conditions.send_replace([].into());
    }
    cluster.start_daemons();
    tracing::info!("ended all faults");
}
