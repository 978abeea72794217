//! Simulates clusters of many seeds. To repeat one: `cargo run -p skep-simulation -- --seed N`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

use clap::ValueEnum as _;
use skep_simulation::Scenario;

/// Runs the simulation and returns its standard output. Panics if it fails.
#[track_caller]
fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_skep-simulation")).args(arguments).output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    // A task that panics does not end the process.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let panic = stderr.split_once("panicked at").map(|(_, message)| message);
    assert!(output.status.success() && panic.is_none(), "{stdout}{}", panic.unwrap_or_default());
    stdout
}

#[test]
fn every_scenario_passes_with_a_fixed_seed() {
    for scenario in Scenario::value_variants() {
        let value = scenario.to_possible_value().unwrap();
        let has_run = |seed: u32| {
            let summary = simulate(&["--quiet", "--seed", &seed.to_string(), "--only", value.get_name()]);
            summary.contains(&format!("[{scenario:?}]"))
        };
        // The cluster of a seed can be too small for a scenario.
        assert!((1..10).any(has_run), "no seed has run {scenario:?}");
    }
}

/// The control plane is hardly optimized in tests. `make soak` optimizes it, and runs many more seeds.
#[test]
#[cfg(feature = "many-seeds")]
fn clusters_recover_from_faults_and_lose_no_data() {
    simulate(&["--count", "50"]);
}

#[test]
fn runs_with_the_same_seed_are_identical() {
    for seed in ["1", "2", "3"] {
        assert_eq!(simulate(&["--quiet", "--seed", seed]), simulate(&["--seed", seed]));
    }
}

/// With this seed, a node's fault report is committed after its next session has reported that the fault is gone.
/// After a change of the simulation, the seed may no longer produce this order.
#[test]
fn outdated_description_does_not_keep_a_node_out_of_service() {
    simulate(&["--quiet", "--seed", "346313556"]);
}
