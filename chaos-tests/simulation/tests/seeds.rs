//! Simulates clusters of many seeds. To repeat one: `cargo run -p skep-simulation -- --seed N`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

/// The control plane is not optimized in tests. `make soak` optimizes it, and runs many more seeds.
const SEEDS: &str = "100";

/// Runs the simulation and returns its standard output. Panics if it fails.
#[track_caller]
fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_skep-simulation")).args(arguments).output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{stdout}");
    stdout
}

#[test]
fn clusters_recover_from_faults_and_lose_no_data() {
    simulate(&["--count", SEEDS]);
}

#[test]
fn runs_with_the_same_seed_are_identical() {
    for seed in ["1", "2", "3"] {
        assert_eq!(simulate(&["--quiet", "--seed", seed]), simulate(&["--seed", seed]));
    }
}
