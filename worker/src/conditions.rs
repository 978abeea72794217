//! Tests this node, and reports the faults as its conditions. The leader decides what follows from them.
//!
//! Each test has its own loop, so a test that hangs on a disk does not delay the others.

mod blame;
mod deleted_files;
mod eviction;
mod forecast;
mod layers;
mod report;
mod space;
mod writes;

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::Engine;
use skep_model::condition::{Condition, ConditionKind, Conditions};
use skep_overlay_net::Overlay;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use self::report::Report;
use crate::memory;

const TUNNEL_INTERVAL: Duration = Duration::from_secs(2);
const MEMORY_INTERVAL: Duration = Duration::from_secs(15);
/// An outage of DNS must be known before the requests that it fails can roll a release back, which takes 15 s.
const DNS_INTERVAL: Duration = Duration::from_secs(4);
/// The number of tests of memory or DNS in a row that must fail.
const FAILURES_MIN: u32 = 3;
/// The number of silent nodes that a condition names.
const PEERS_MAX: usize = 16;

/// Keeps `conditions` up to date, and frees a full disk. Never returns.
pub async fn test_node(engine: Arc<Engine>, overlay: Arc<Overlay>, conditions: watch::Sender<Conditions>) {
    conditions.send_replace(Conditions::new());
    let report = |kind| Report::new(kind, conditions.clone());
    let data_dir = engine.data_dir();
    let disks = one_per_disk(vec![data_dir.to_owned(), data_dir.join("volumes"), engine.run_dir().to_owned()]);

    let mut tests = JoinSet::new();
    tests.spawn(writes::test(
        disks.clone(),
        report(ConditionKind::DiskErrors),
        report(ConditionKind::DiskHangs),
        report(ConditionKind::DiskSlow),
    ));
    tests.spawn(space::test(
        engine.clone(),
        disks,
        report(ConditionKind::DiskFull),
        report(ConditionKind::DiskFilling),
    ));
    tests.spawn(eviction::run(engine.clone(), overlay.clone(), report(ConditionKind::Eviction)));
    tests.spawn(test_tunnels(overlay, report(ConditionKind::Tunnels)));
    tests.spawn(test_memory(engine, report(ConditionKind::Memory)));
    tests.spawn(test_dns(report(ConditionKind::Dns)));
    std::future::pending().await
}

/// Returns the first of `dirs` on each file system.
fn one_per_disk(mut dirs: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut devices = std::collections::BTreeSet::new();
    dirs.retain(|dir| match dir.metadata() {
        Ok(metadata) => devices.insert(metadata.dev()),
        // XFS fails even this call once it has shut down. Such a disk needs its test most.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    });
    dirs
}

async fn test_tunnels(overlay: Arc<Overlay>, mut report: Report) {
    loop {
        sleep(TUNNEL_INTERVAL).await;
        let silent = overlay.isolated_from();
        report.set((!silent.is_empty()).then(|| Condition {
            peers: silent.into_iter().take(PEERS_MAX).collect(),
            ..Condition::new(format!("its tunnels get no answer on UDP port {} from any node", overlay.port()))
        }));
    }
}

async fn test_memory(engine: Arc<Engine>, mut report: Report) {
    let mut failures = 0;
    loop {
        sleep(MEMORY_INTERVAL).await;
        failures = if memory::is_short() { failures + 1 } else { 0 };
        if failures == 0 {
            report.set(None);
        } else if failures == FAILURES_MIN {
            let engine = engine.clone();
            let largest = spawn_blocking(move || memory::largest_user(&engine, None)).await.unwrap_or_default();
            report
                .set(Some(Condition::new(format!("its memory is almost used up, and the largest user is {largest}"))));
        }
    }
}

async fn test_dns(mut report: Report) {
    // A host without access to the internet may never have had DNS, and not need it.
    let mut has_worked = false;
    loop {
        let mut answers = false;
        for _ in 0..FAILURES_MIN {
            answers = answers || skep_name_server::upstream_answers().await;
        }
        has_worked |= answers;
        report.set((has_worked && !answers).then(|| Condition::new("its DNS servers have stopped answering")));
        sleep(DNS_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_cannot_be_examined_is_tested_as_a_disk_of_its_own() {
        let dirs = ["/proc", "/proc/sys", "/proc/missing", "/proc/version/not-a-directory"].map(PathBuf::from);
        assert_eq!(one_per_disk(dirs.to_vec()), [dirs[0].clone(), dirs[3].clone()]);
    }
}
