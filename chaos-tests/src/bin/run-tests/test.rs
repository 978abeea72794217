//! Finds the tests in the programs that Cargo has built, and runs one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use skep_chaos_tests::{TestCluster, is_soak, repository};

use crate::tiers::Mode;

/// Time after which a test counts as hanging, and is killed.
const TIMEOUT: Duration = Duration::from_mins(15);
/// The same for `make soak`, and for tests in the background.
const LONG_TIMEOUT: Duration = Duration::from_hours(2);

/// The variables that each test gets, unless they are set already.
const DEFAULT_VARIABLES: [(&str, &str); 4] = [
    ("SKEP_BENCH_TINY", "1"),
    // Fuzz targets and property tests get the same inputs in each run. `make soak` sets other seeds.
    ("BOLERO_RANDOM_SEED", "1"),
    ("PROPTEST_RNG_SEED", "1"),
    // Only panics get a backtrace. In a static binary, the first backtrace of each process takes up to 0.5 s.
    ("RUST_LIB_BACKTRACE", "0"),
];

#[derive(Clone)]
pub(crate) struct Test {
    /// The crate's directory, the program unless it has the unit tests, and the function: `pki/power_loss some_test`.
    pub(crate) name: String,
    program: PathBuf,
    arguments: Vec<String>,
    crate_dir: PathBuf,
}

/// The result of a test.
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) has_failed: bool,
    /// The standard output and the standard error.
    pub(crate) output: String,
    pub(crate) duration: Duration,
}

impl Test {
    pub(crate) async fn run(self, mode: Mode) -> anyhow::Result<Outcome> {
        // A pipe would stay open for as long as any process that the test has started.
        let log = tempfile::NamedTempFile::new()?;
        let mut command = tokio::process::Command::new("nice");
        command.args(["-n", if mode == Mode::Background { "15" } else { "0" }]).arg(&self.program);
        command.args(&self.arguments).current_dir(&self.crate_dir).env("CARGO_MANIFEST_DIR", &self.crate_dir);
        command.envs(DEFAULT_VARIABLES.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()));
        command.stdin(Stdio::null()).stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);

        let start = Instant::now();
        let mut child = command.process_group(0).spawn().with_context(|| format!("cannot start {}", self.name))?;
        let _leftovers = Leftovers { pid: child.id().expect("nobody has waited for the child") };
        let timeout = if is_soak() || mode == Mode::Background { LONG_TIMEOUT } else { TIMEOUT };
        let status = tokio::time::timeout(timeout, child.wait()).await.ok().transpose()?;

        let mut output = String::from_utf8_lossy(&fs::read(log.path())?).into_owned();
        output += &status.map_or_else(|| format!("killed after {timeout:?}"), |status| status.to_string());
        let has_failed = !status.is_some_and(|status| status.success());
        Ok(Outcome { name: self.name, has_failed, output, duration: start.elapsed() })
    }
}

/// What remains of a test that has crashed, hangs or is interrupted. Dropping it removes the processes and hosts.
struct Leftovers {
    pid: u32,
}

impl Drop for Leftovers {
    fn drop(&mut self) {
        // This fails if the test has left no process, which is the usual case.
        let _ = killpg(Pid::from_raw(self.pid.cast_signed()), Signal::SIGKILL);
        TestCluster::remove_all_of(self.pid);
    }
}

/// A line of `cargo build --message-format json`.
#[derive(Deserialize)]
#[serde(tag = "reason", rename_all = "kebab-case")]
enum Message {
    CompilerArtifact {
        manifest_path: PathBuf,
        target: Target,
        profile: Profile,
        executable: Option<PathBuf>,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Returns the tests of all programs that a file with Cargo's messages names, sorted by name.
pub(crate) fn list(messages: &Path) -> anyhow::Result<Vec<Test>> {
    let text = fs::read_to_string(messages).with_context(|| format!("cannot read {}", messages.display()))?;
    let mut tests = Vec::new();
    for line in text.lines() {
        let message = serde_json::from_str(line)?;
        let Message::CompilerArtifact { manifest_path, target, profile, executable: Some(program) } = message else {
            continue;
        };
        let crate_dir = manifest_path.parent().context("a manifest is in a directory")?;
        let dir = crate_dir.strip_prefix(repository())?.display();
        let test = |name, arguments| Test { name, arguments, program: program.clone(), crate_dir: crate_dir.into() };

        if target.kind == ["bench"] {
            // A benchmark has no test harness. It runs with little input, to show that it still works.
            tests.push(test(format!("{dir} bench::{}", target.name), Vec::new()));
        } else if profile.test {
            let group = if target.kind == ["test"] { format!("{dir}/{}", target.name) } else { dir.to_string() };
            for function in functions_of(&program)? {
                let name = format!("{group} {function}");
                tests.push(test(name, vec![function, "--exact".into(), "--nocapture".into()]));
            }
        }
    }
    tests.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tests)
}

fn functions_of(program: &Path) -> anyhow::Result<Vec<String>> {
    let output = Command::new(program).args(["--list", "--format", "terse"]).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "cannot list the tests of {}: {}", program.display(), output.status);
    let list = String::from_utf8(output.stdout)?;
    Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn test_fails_if_it_exits_with_an_error_or_crashes() {
        for (end, has_failed) in [("true", false), ("exit 101", true), ("kill -9 $$", true)] {
            let arguments = vec!["-c".into(), format!("echo out; echo error >&2; {end}")];
            let test = Test { name: end.into(), program: "sh".into(), arguments, crate_dir: "/".into() };
            let outcome = test.run(Mode::Shared).await.unwrap();
            assert_eq!(outcome.has_failed, has_failed, "{end}");
            assert!(outcome.output.starts_with("out\nerror\n"), "{}", outcome.output);
        }
    }
}
