//! Measures how long it takes to stop or resume sending connections to one task in a cluster with
//! many services: first to plan the change, then to apply it in the kernel.
//!
//! With `SKEP_BENCH_TINY=1`, the benchmark uses little input. Tests run it this way to check that
//! it still works.

#![allow(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::time::{Duration, Instant};

use skep_host_net::Netns;
use skep_host_net::nfnetlink::{PacketFilter, commit};
use skep_overlay_net::benchmark::BenchmarkCluster;

/// Delay between two changes.
const PAUSE: Duration = Duration::from_millis(100);

fn main() {
    // Test runners call every binary with `--list` to discover tests. Do not run the benchmark
    // then.
    if std::env::args().any(|argument| argument == "--list") {
        return;
    }
    let tiny = std::env::var_os("SKEP_BENCH_TINY").is_some();
    let runtime = tokio::runtime::Runtime::new().expect("cannot create threads");
    let sizes: &[u128] = if tiny { &[3] } else { &[10, 100, 1000] };
    for &services in sizes {
        let (plan, kernel) = runtime.block_on(measure(services, if tiny { 1 } else { 21 }));
        println!(
            "{services} services of 10 tasks, one task changes: planned in {plan:.1?}, then applied in {kernel:.1?}"
        );
    }
}

/// Returns the median time to plan a change, and to apply it in the kernel.
async fn measure(services: u128, rounds: usize) -> (Duration, Duration) {
    let mut many = BenchmarkCluster::new(services, 10);
    let dir = tempfile::tempdir().expect("cannot create a directory");
    let path = dir.path().join("netns");
    let netns = Netns::create(&path).await.ok();
    if netns.is_none() {
        println!("not running as root: only planning is measured");
    }
    let mut times = (Vec::new(), Vec::new());
    let mut filter = None;
    if let Some(netns) = &netns {
        let rules = many.rules();
        netns.run(move || commit(rules)).await.expect("the kernel accepts the rules");
        filter = netns.run(PacketFilter::open).await.ok();
    }
    for _ in 0..rounds {
        // Let the kernel free the objects that the previous change replaced.
        tokio::time::sleep(PAUSE).await;
        let start = Instant::now();
        let batch = many.toggle_task();
        times.0.push(start.elapsed());
        let start = Instant::now();
        if let Some(filter) = &filter {
            filter.commit(batch).expect("the kernel accepts the change");
        }
        times.1.push(start.elapsed());
    }
    // Ignore cleanup errors: the namespace may never have been created.
    drop(Netns::remove(&path));
    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2]
    };
    (median(times.0), median(times.1))
}
