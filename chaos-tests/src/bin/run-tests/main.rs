//! Runs the tests of some tiers side by side, each in its own process: `run-tests TIER[,TIER…] [PART-OF-A-NAME…]`.
//!
//! `scripts/test` builds the test programs first. This program never calls Cargo, so only the tests run as root. It
//! never repeats a test. `SKEP_TEST_JOBS` sets how many tests run at once.

#![allow(clippy::print_stdout, reason = "the program prints its results")]

mod report;
mod test;
mod tiers;

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, ensure};
use skep_chaos_tests::{is_soak, repository};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use self::report::{Report, recorded_durations};
use self::test::Test;
use self::tiers::{Mode, Tier, Tiers};

/// System tests wait for much of their time.
const JOBS_PER_CORE: usize = 3;
/// The exit code of a shell command that was interrupted with Ctrl-C.
const INTERRUPTED: u8 = 130;
/// The start of the names of the system tests.
const SYSTEM_TESTS: &str = "chaos-tests/system ";

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (wanted, filters) = arguments.split_first().context("usage: run-tests TIER[,TIER…] [PART-OF-A-NAME…]")?;
    let wanted = wanted.split(',').map(str::parse).collect::<anyhow::Result<Vec<Tier>>>()?;

    let tiers: Tiers = fs::read_to_string(repository().join("chaos-tests/tiers.txt"))?.parse()?;
    let mut tests = test::list(&repository().join("target/test/build.json"))?;
    tiers.check(&wanted, &tests.iter().map(|test| test.name.as_str()).collect::<Vec<_>>())?;
    tests.retain(|test| wanted.contains(&tiers.tier_of(&test.name)));
    tests.retain(|test| filters.is_empty() || filters.iter().any(|filter| test.name.contains(filter)));
    ensure!(!tests.is_empty(), "no test of these tiers has one of {filters:?} in its name: see chaos-tests/tiers.txt");

    // A long test that started last would leave the other cores idle.
    let durations = recorded_durations()?;
    tests.sort_by_key(|test| Reverse(durations.get(&test.name).copied()));

    // The end-to-end tests of `make test` only use Skep's own client.
    if tests.iter().any(|test| test.name.starts_with(SYSTEM_TESTS) && tiers.tier_of(&test.name) != Tier::Test) {
        print_docker_versions();
    }
    let jobs = jobs()?;
    println!("Running {} tests, {jobs} at a time, the longest first.", tests.len());
    let report = RefCell::new(Report::new(tests.len()));
    let run_all_in = |mode, jobs| {
        let tests = tests.iter().filter(|test| tiers.mode_of(&test.name) == mode).cloned().collect();
        run(tests, mode, jobs, &report)
    };
    let foreground = async {
        run_all_in(Mode::Shared, jobs).await?;
        run_all_in(Mode::Alone, 1).await
    };
    let background = run_all_in(Mode::Background, jobs.div_ceil(JOBS_PER_CORE));
    tokio::select! {
        result = async { tokio::try_join!(foreground, background) } => result?,
        // Dropping a running test removes its processes and hosts.
        result = interruption() => return result.map(|()| ExitCode::from(INTERRUPTED)),
    };
    report.into_inner().finish()
}

/// Prints the versions of Docker's clients that the system tests find. They differ from machine to machine.
fn print_docker_versions() {
    let plugins = repository().join("target/cli-plugins");
    println!("Docker's clients:");
    for (program, argument) in [
        (PathBuf::from("docker"), "--version"),
        (PathBuf::from("docker-compose"), "--version"),
        (plugins.join("docker-compose"), "version"),
        (plugins.join("docker-buildx"), "version"),
        (plugins.join("newest/docker-buildx"), "version"),
    ] {
        match Command::new(&program).arg(argument).output() {
            Ok(output) => println!("    {}", String::from_utf8_lossy(&output.stdout).trim()),
            Err(error) => println!("    cannot run {}: {error}", program.display()),
        }
    }
}

/// Returns how many tests run at once.
fn jobs() -> anyhow::Result<usize> {
    match std::env::var("SKEP_TEST_JOBS") {
        Ok(text) => text.parse().ok().filter(|&jobs| jobs > 0).context("SKEP_TEST_JOBS must be a number above 0"),
        Err(_) if is_soak() => Ok(1),
        Err(_) => Ok(JOBS_PER_CORE * std::thread::available_parallelism()?.get()),
    }
}

async fn run(tests: Vec<Test>, mode: Mode, jobs: usize, report: &RefCell<Report>) -> anyhow::Result<()> {
    let mut waiting = tests.into_iter();
    let mut running: JoinSet<_> = waiting.by_ref().take(jobs).map(|test| test.run(mode)).collect();
    while let Some(outcome) = running.join_next().await {
        report.borrow_mut().add(outcome??);
        if let Some(test) = waiting.next() {
            running.spawn(test.run(mode));
        }
    }
    Ok(())
}

/// Waits for a signal that asks this program to stop.
async fn interruption() -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}
