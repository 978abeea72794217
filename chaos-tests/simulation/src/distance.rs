//! Checks that managers work at any distance from each other and on slow disks, and how fast they replace a leader.

use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_model::user::Principal;
use skep_model::{ConfigSpec, SecretBytes};
use tokio::time::Instant;

use crate::cluster::Cluster;

/// Time in which the managers have measured their distance.
const MEASURING_TIME: Duration = Duration::from_secs(3);
const WRITE_PAUSE: Duration = Duration::from_millis(300);

/// Writes and reads through all managers for `duration`. Fails if one request fails, or if the
/// managers hold an election.
pub(crate) async fn check_stable(cluster: &Cluster, duration: Duration) -> Result<(), String> {
    tokio::time::sleep(MEASURING_TIME).await;
    let managers = managers(cluster);
    let term = || managers.iter().map(|manager| manager.store().leadership().borrow().term).max();
    let (first_term, end) = (term(), Instant::now() + duration);
    for manager in managers.iter().cycle().take_while(|_| Instant::now() < end) {
        write(manager).await?;
        manager.read().await.map_err(|error| format!("a read failed without any fault: {error}"))?;
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    if term() == first_term { Ok(()) } else { Err("the managers held an election without any fault".to_owned()) }
}

fn managers(cluster: &Cluster) -> Vec<Manager> {
    cluster.hosts.iter().filter_map(|host| Some(host.manager()?.0)).collect()
}

async fn write(manager: &Manager) -> Result<(), String> {
    let (name, data) = (format!("distance-{:x}", rand::random::<u64>()), SecretBytes::new(b"content".to_vec()));
    let command = Command::CreateConfig { application: None, spec: ConfigSpec { name, data, ..ConfigSpec::default() } };
    manager.execute(Principal::Root, command).await.map(drop).map_err(|error| format!("a write failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cuts off the leader of three managers, and returns the time until the next write succeeds.
    fn failover(seed: u64, round_trip: Duration) -> Duration {
        crate::thread::simulate(seed, move || async move {
            let cluster = Cluster::with(3, 0, round_trip).await.unwrap();
            cluster.network.set_delay(Duration::ZERO);
            check_stable(&cluster, Duration::from_secs(20)).await.unwrap();
            // Losses would add retransmissions, and can make the distance seem longer for a while.
            cluster.network.stop_losing_packets();
            tokio::time::sleep(MEASURING_TIME).await;
            let managers = managers(&cluster);
            let leader = managers.iter().position(Manager::is_leader).unwrap();
            cluster.network.set_partition(cluster.hosts[leader].addr, 1);
            let start = Instant::now();
            while let Err(error) = write(&managers[(leader + 1) % managers.len()]).await {
                assert!(start.elapsed() < Duration::from_secs(60), "{error}");
            }
            start.elapsed()
        })
    }

    /// Replaces the leader of three managers, of which those in `slow` need a second for each sync. The old leader returns
    /// at once. Returns the time until the others could renew a lease.
    fn restart_on_slow_disks(seed: u64, slow: &'static [usize], is_clean: bool) -> Duration {
        crate::thread::simulate(seed, move || async move {
            let cluster = Cluster::with(3, 0, Duration::ZERO).await.unwrap();
            cluster.recover().await.unwrap();
            let managers = managers(&cluster);
            let leader = managers.iter().position(Manager::is_leader).unwrap();
            slow.iter().for_each(|at| cluster.hosts[(leader + at) % 3].disk.set_slowness(Duration::from_secs(1)));
            check_stable(&cluster, Duration::from_secs(5)).await.unwrap();

            let start = Instant::now();
            if is_clean {
                managers[leader].store().transfer_leadership(Duration::from_secs(2)).await;
            }
            cluster.hosts[leader].kill();
            cluster.start_daemons();
            while let Err(error) = managers[(leader + 1) % 3].read().await {
                assert!(start.elapsed() < Duration::from_secs(60), "{error}");
            }
            let time = start.elapsed();
            cluster.recover().await.unwrap();
            check_stable(&cluster, Duration::from_secs(5)).await.unwrap();
            time
        })
    }

    #[test]
    fn leader_on_slow_disks_is_replaced_well_within_a_lease() {
        let cases: [&[usize]; 4] = [&[0, 1, 2], &[1, 2], &[1], &[0, 2]];
        for (seed, (slow, is_clean)) in (1..).zip(cases.into_iter().flat_map(|slow| [(slow, true), (slow, false)])) {
            let time = restart_on_slow_disks(seed, slow, is_clean);
            println!("{time:?} with {slow:?}, clean: {is_clean}");
            assert!(time < skep_model::volume_policy::LEASE_PERIOD * 2 / 3, "{time:?} with seed {seed}");
        }
    }

    #[test]
    fn time_of_a_failover_follows_the_distance() {
        for round_trip in [0, 70, 300] {
            // The lease, the election, a new connection and the write each take several round trips.
            let limit = 450 + 16 * round_trip;
            let times = (1..=5).map(|seed| failover(seed, Duration::from_millis(round_trip)));
            let longest = times.max().unwrap();
            println!("{longest:?} with a round trip of {round_trip} ms");
            assert!(longest < Duration::from_millis(limit), "{longest:?} with a round trip of {round_trip} ms");
        }
    }
}
