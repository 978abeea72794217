//! Runs the simulation for many seeds, or for a single seed with log output.
#![allow(clippy::print_stdout, reason = "the program prints its results")]

use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use skep_simulation::Scenario;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Simulate clusters under faults, and check that nothing is lost.
#[derive(Parser)]
struct Args {
    /// The first seed. With a single seed, the program also writes a log.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Run this scenario, instead of those that the seed chooses (repeatable).
    #[arg(long)]
    only: Vec<Scenario>,
    /// Do not write a log.
    #[arg(long)]
    quiet: bool,
}

fn main() -> ExitCode {
    let Args { seed, count, only, quiet } = Args::parse();
    if count > 1 {
        return run_all(seed, count, &only);
    }
    if !quiet {
        // Limit Openraft to errors: at debug level, it logs hundreds of thousands of lines.
        let levels = Targets::new().with_default(tracing::Level::DEBUG).with_target("openraft", tracing::Level::ERROR);
        let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
        tracing_subscriber::registry().with(lines.with_filter(levels)).init();
    }
    match skep_simulation::run(seed, &only) {
        Ok(summary) => {
            println!("{summary:?}");
            ExitCode::SUCCESS
        }
        Err(violation) => {
            let arguments: Vec<String> = std::env::args().filter(|argument| argument != "--quiet").collect();
            println!("{violation}\nto repeat this run: {}", arguments.join(" "));
            ExitCode::FAILURE
        }
    }
}

/// Runs each seed in its own process, with one process per CPU at a time.
fn run_all(seed: u64, count: u64, only: &[Scenario]) -> ExitCode {
    let start = Instant::now();
    let (next, failures) = (AtomicU64::new(seed), AtomicU64::new(0));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let current = next.fetch_add(1, Ordering::Relaxed);
                    if current >= seed + count {
                        return;
                    }
                    if let Err(failure) = run_process(current, only) {
                        println!("{failure}\n");
                        failures.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let (failures, seconds) = (failures.into_inner(), start.elapsed().as_secs_f64());
    println!("{count} seeds, {failures} failures, {:.1} seeds per second", count as f64 / seconds);
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed in a new process. Returns an error if an invariant was violated or a task
/// panicked.
fn run_process(seed: u64, only: &[Scenario]) -> Result<(), String> {
    let program =
        std::env::current_exe().map_err(|error| format!("cannot determine the path of this program: {error}"))?;
    let options =
        only.iter().filter_map(clap::ValueEnum::to_possible_value).map(|value| format!("--only={}", value.get_name()));
    let output = Command::new(program).args(options).args(["--quiet", "--seed", &seed.to_string()]).output();
    let output = output.map_err(|error| format!("cannot start a process: {error}"))?;
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() && !stderr.contains("panicked at") {
        return Ok(());
    }
    Err(format!("seed {seed}: {}\n{stdout}{stderr}", output.status))
}
