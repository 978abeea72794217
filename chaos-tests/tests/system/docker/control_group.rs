//! Runs one shop under Docker Compose and under Skep, with the same faults, and compares failed requests and lost
//! orders: `make soak PARTS=control`.
//!
//! `SKEP_SETUPS` and `SKEP_FAULTS` select some of the setups and faults. The table is in `target/test/control.md`, and
//! the logs are in `target/test/control-SETUP.log`.

mod client;
mod faults;
mod setups;

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

use skep_chaos_tests::{TestCluster, has_docker, repository, require_root};

use self::client::{Client, ORDERS_PER_SECOND};
use self::faults::{FAULT_DURATION, Fault};
use self::setups::{Setup, Shop};

/// How much longer than under Compose the shop may be down.
const MARGIN: Duration = Duration::from_secs(2);
/// After a reboot, Skep elects a leader and waits for its orders before it starts a container.
const START_MARGIN: Duration = Duration::from_secs(5);
/// The time after a fault that always counts as part of it, because the end of a fault can do harm, too.
const AFTERMATH: Duration = Duration::from_secs(10);

/// The measured effects of a fault.
#[derive(Clone, Copy, Debug)]
struct Harm {
    failed_requests: usize,
    /// The number of orders that the shop has acknowledged, and no longer has.
    lost_orders: usize,
}

/// The results of one setup. If the shop does not recover from a fault, that fault and all later ones are missing.
type Results = BTreeMap<Fault, Harm>;

#[test]
fn shop_under_skep_is_no_worse_than_under_compose() {
    require_root!();
    if !has_docker() {
        return;
    }
    let setups = select("SKEP_SETUPS", &Setup::ALL, Setup::name);
    let faults = select("SKEP_FAULTS", &Fault::ALL, Fault::name);
    let clusters: Vec<TestCluster> = setups.iter().map(|setup| setup.create_hosts()).collect();
    let shops = setups.iter().zip(&clusters).map(|(&setup, cluster)| Shop::start_daemons(setup, cluster));
    let Some(shops) = shops.collect::<Option<Vec<Shop>>>() else { return };

    // The setups mostly wait, so they run side by side.
    let results: BTreeMap<Setup, Results> = thread::scope(|scope| {
        let runs: Vec<_> = shops.iter().map(|shop| (shop.setup, scope.spawn(|| run(shop, &faults)))).collect();
        runs.into_iter().map(|(setup, run)| (setup, run.join().unwrap())).collect()
    });

    let (table, has_passed) = compare(&faults, &results);
    store("control.md", &table);
    assert!(has_passed, "the bold cells fail the comparison: see target/test/control-*.log\n{table}");
}

#[test]
fn comparison_fails_for_lost_orders_longer_outages_and_missing_results() {
    let harm = |failed_requests, lost_orders| Some(Harm { failed_requests, lost_orders });
    for (fault, setup, skep, is_acceptable) in [
        (Fault::Crash, Setup::OneNode, harm(18, 0), true),
        (Fault::Crash, Setup::OneNode, harm(19, 0), false),
        (Fault::Crash, Setup::OneNode, harm(0, 1), false),
        (Fault::Crash, Setup::OneNode, None, false),
        (Fault::Reboot, Setup::TwoNodes, harm(38, 0), true),
        (Fault::Reboot, Setup::TwoNodes, harm(39, 0), false),
        (Fault::Link, Setup::TwoNodes, harm(19, 0), false),
        (Fault::Link, Setup::ThreeNodes, harm(138, 0), true),
        (Fault::Daemon, Setup::ThreeNodes, harm(139, 0), false),
    ] {
        let results_with = |harm: Option<Harm>| Results::from_iter(harm.map(|harm| (fault, harm)));
        let results = BTreeMap::from([(Setup::Compose, results_with(harm(10, 0))), (setup, results_with(skep))]);
        let (table, has_passed) = compare(&[fault], &results);
        assert_eq!(has_passed, is_acceptable, "{table}");
    }
}

/// Returns the items that an environment variable names, or all items if it is not set.
fn select<T: Copy>(variable: &str, all: &[T], name_of: fn(T) -> &'static str) -> Vec<T> {
    let wanted = std::env::var(variable).unwrap_or_default();
    if wanted.trim().is_empty() {
        return all.to_vec();
    }
    let names: Vec<&str> = all.iter().copied().map(name_of).collect();
    let find = |wanted| match names.iter().position(|name| *name == wanted) {
        Some(index) => all[index],
        None => panic!("unknown name {wanted:?} in {variable}: choose from {names:?}"),
    };
    wanted.split_whitespace().map(find).collect()
}

/// Deploys the shop, measures the faults, and stores the logs.
fn run(shop: &Shop, faults: &[Fault]) -> Results {
    let client = Client::new(shop.client_host(), shop.host(1));
    let mut results = Results::new();
    thread::scope(|scope| {
        let measuring = scope.spawn(|| {
            shop.deploy();
            client.place_orders_during(|| measure(shop, &client, faults, &mut results));
        });
        // A panic only ends this setup. Its message is printed, and the missing results fail the comparison.
        drop(measuring.join());
    });
    store(&format!("control-{}.log", shop.setup.name()), &(client.log() + &shop.logs()));
    results
}

fn measure(shop: &Shop, client: &Client, faults: &[Fault], results: &mut Results) {
    client.await_steady();
    let mut failed_before = client.count_failed();
    let mut lost_before = 0;
    for &fault in faults {
        let database = shop.find_database();
        client.note(&format!("{} begins, with the database on {}", fault.name(), database.host.name()));
        fault.inflict(shop, client, &database);
        client.note(&format!("{} has ended", fault.name()));
        thread::sleep(AFTERMATH);
        client.await_steady();

        let failed = client.count_failed();
        let lost = client.count_lost();
        let harm = Harm { failed_requests: failed - failed_before, lost_orders: lost.saturating_sub(lost_before) };
        client.note(&format!("{} has cost {harm:?}", fault.name()));
        results.insert(fault, harm);
        failed_before = failed;
        lost_before = lost;
    }
}

/// Returns the table of all results, and whether they are complete and no worse than those of Compose.
fn compare(faults: &[Fault], results: &BTreeMap<Setup, Results>) -> (String, bool) {
    let titles: Vec<&str> = results.keys().map(|setup| setup.title()).collect();
    let mut table = format!("| fault | {} |\n|{}\n", titles.join(" | "), " --- |".repeat(titles.len() + 1));
    let mut has_passed = true;
    for &fault in faults {
        let compose = results.get(&Setup::Compose).and_then(|results| results.get(&fault));
        table += &format!("| {} |", fault.title());
        for (&setup, results) in results {
            let (cell, is_acceptable) = match results.get(&fault) {
                Some(harm) => (
                    format!("{} / {}", harm.failed_requests, harm.lost_orders),
                    compose.is_none_or(|compose| is_no_worse(harm, compose, margin(setup, fault))),
                ),
                None => ("no result".to_owned(), false),
            };
            table += &if is_acceptable { format!(" {cell} |") } else { format!(" **{cell}** |") };
            has_passed &= is_acceptable;
        }
        table += "\n";
    }
    table += &format!("\nEach cell has the failed requests, of {ORDERS_PER_SECOND} per second, and the lost orders.\n");
    (table, has_passed)
}

fn is_no_worse(skep: &Harm, compose: &Harm, margin: Duration) -> bool {
    let further_requests = usize::try_from(margin.as_secs()).unwrap() * ORDERS_PER_SECOND;
    skep.lost_orders <= compose.lost_orders && skep.failed_requests <= compose.failed_requests + further_requests
}

/// Returns how much longer than under Compose the shop may be down.
fn margin(setup: Setup, fault: Fault) -> Duration {
    match (setup, fault) {
        // `x-exclusive` asks for a pause during these faults.
        (Setup::ThreeNodes, Fault::Daemon | Fault::Link) => MARGIN + FAULT_DURATION,
        (_, Fault::Reboot) => MARGIN + START_MARGIN,
        _ => MARGIN,
    }
}

fn store(name: &str, text: &str) {
    let dir = repository().join("target/test");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(name), text).unwrap();
}
