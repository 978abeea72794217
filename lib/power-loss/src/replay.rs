//! Records the file operations of a program, and repeats them on a model of a disk.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::disk::{Disk, PendingSync};
use crate::trace::{self, Call, Event};
use crate::tree::{FileId, TreeChange, TreeEntry};

const DIRECTORY: &str = "SKEP_POWER_LOSS_DIRECTORY";
const SEED: &str = "SKEP_POWER_LOSS_SEED";

/// The parameters for a test that [`check_power_cuts`] runs under `strace`.
#[derive(Clone, Debug)]
pub struct Writer {
    /// An empty directory. Operations on files in it are recorded.
    pub directory: PathBuf,
    pub seed: u64,
}

/// Returns the directory and seed for a test that [`check_power_cuts`] started. Returns
/// `None` in a normal test run, in which case the test should do nothing.
#[must_use]
pub fn writer() -> Option<Writer> {
    let seed = std::env::var(SEED).ok()?.parse().ok()?;
    Some(Writer { directory: std::env::var_os(DIRECTORY)?.into(), seed })
}

/// The number of simulated power cuts.
#[derive(Clone, Copy, Debug)]
pub struct Cuts {
    /// The number of recordings, each with its own seed. `SKEP_TEST_RUNS` overrides it, and
    /// `SKEP_TEST_SEED` sets the first seed.
    pub runs: u64,
    /// The number of random states of the disk after each recorded operation.
    pub states: usize,
    /// The minimum number of cuts per run. Fewer mean that the recording has missed operations.
    pub at_least: usize,
}

/// Records the test named `writer`, and simulates power cuts after each of its file operations.
/// That test must call [`writer`], and must not start other processes.
///
/// Calls `check` with each state of the disk, and with the lines that the test had printed before
/// the power cut.
///
/// # Panics
///
/// Panics if the recorded test fails, or there are too few cuts. Without `strace`, the check is skipped.
pub fn check_power_cuts(writer: &str, cuts: Cuts, mut check: impl FnMut(&Path, &[String])) {
    if !skep_test_support::has_program("strace") {
        return;
    }
    let variable = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("it is a number"));
    let first = variable("SKEP_TEST_SEED", 1);
    for seed in first..first + variable("SKEP_TEST_RUNS", cuts.runs) {
        let recording = Recording::record_test(writer, seed).expect("the test can be recorded");
        let count = recording.cut_power(cuts.states, &mut check).expect("the temporary directory is writable");
        assert!(count >= cuts.at_least, "only {count} power cuts were simulated: strace recorded too few system calls");
    }
}

/// The file operations of one run of a program.
#[derive(Debug)]
struct Recording {
    root: PathBuf,
    events: Vec<Event>,
    seed: u64,
}

impl Recording {
    /// Runs and records one test of the current test program.
    fn record_test(name: &str, seed: u64) -> io::Result<Self> {
        let directory = scratch_directory()?;
        let root = directory.path().canonicalize()?;
        let output = tempfile::NamedTempFile::new()?;
        let mut traced = Command::new("strace");
        traced.args(["-f", "-xx", "-s", "1000000000", "-e", "signal=none"]);
        traced.arg(format!("-etrace={}", trace::CALLS)).arg("-o").arg(output.path());
        traced.arg(std::env::current_exe()?).args(["--exact", name, "--nocapture", "--test-threads=1"]);
        let ran = traced.env(DIRECTORY, &root).env(SEED, seed.to_string()).output()?;
        let printed = format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
        if !ran.status.success() || !printed.contains("1 passed") {
            return Err(io::Error::other(format!("test {name} failed under strace: {printed}")));
        }
        Ok(Self { root, events: trace::parse(&fs::read_to_string(output.path())?), seed })
    }

    /// Simulates power cuts after each recorded operation. Returns the total number of power cuts.
    #[expect(clippy::print_stdout, reason = "says which cut it was if the check fails")]
    fn cut_power(&self, states: usize, mut check: impl FnMut(&Path, &[String])) -> io::Result<usize> {
        let mut replay = self.replay();
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut cuts = 0;
        while replay.step() {
            let output = replay.output();
            for _ in 0..states {
                let directory = scratch_directory()?;
                replay.disk.write_after_power_cut(directory.path(), &mut random)?;
                println!("seed {}: power cut {cuts}, after {:?}", self.seed, output.last());
                check(directory.path(), &output);
                cuts += 1;
            }
        }
        Ok(cuts)
    }

    fn replay(&self) -> Replay<'_> {
        let disk = Disk::default();
        Replay { recording: self, next: 0, disk, open: BTreeMap::new(), syncs: BTreeMap::new(), output: Vec::new() }
    }
}

/// Creates a temporary directory, in memory if possible, because tests write and sync thousands of
/// simulated disk states.
fn scratch_directory() -> io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

/// An open file or directory.
#[derive(Clone, Debug)]
struct OpenFile {
    path: PathBuf,
    /// `None` for directories and for files that are not recorded.
    file: Option<FileId>,
    position: usize,
    appends: bool,
}

/// The state of replaying recorded system calls on the simulated disk.
struct Replay<'a> {
    recording: &'a Recording,
    next: usize,
    disk: Disk,
    open: BTreeMap<i64, OpenFile>,
    /// Syncs in progress, by thread.
    syncs: BTreeMap<String, PendingSync>,
    output: Vec<u8>,
}

impl Replay<'_> {
    /// Replays recorded operations until one changes the disk or prints something. Returns false if
    /// none are left.
    fn step(&mut self) -> bool {
        while let Some(event) = self.recording.events.get(self.next) {
            self.next += 1;
            let printed = self.output.len();
            let changed = match event {
                Event::Begin(call) => {
                    self.begin_sync(call);
                    false
                }
                Event::End(call) => self.end(call),
            };
            if changed || self.output.len() > printed {
                return true;
            }
        }
        false
    }

    fn output(&self) -> Vec<String> {
        String::from_utf8_lossy(&self.output).lines().map(str::to_owned).collect()
    }

    fn begin_sync(&mut self, call: &Call) {
        let sync = match call.name.as_str() {
            "sync" | "syncfs" => self.disk.begin_sync_of_everything(),
            "fsync" | "fdatasync" => match self.open.get(&call.number(0)) {
                Some(OpenFile { file: Some(file), .. }) => self.disk.begin_sync_of_file(*file),
                Some(open) => match self.relative(&open.path).and_then(|path| self.disk.tree.find(&path)) {
                    Some(TreeEntry::Directory(directory)) => self.disk.begin_sync_of_directory(directory),
                    _ => return,
                },
                None => return,
            },
            _ => return,
        };
        self.syncs.insert(call.thread.clone(), sync);
    }

    /// Applies a completed system call. Returns whether it changed the disk.
    fn end(&mut self, call: &Call) -> bool {
        match call.name.as_str() {
            "sync" | "syncfs" | "fsync" | "fdatasync" => {
                if !self.syncs.contains_key(&call.thread) {
                    self.begin_sync(call);
                }
                self.syncs.remove(&call.thread).map(|sync| self.disk.end_sync(sync)).is_some()
            }
            "open" => self.open(call, self.path(None, call.bytes(0)), call.text(1)),
            "creat" => self.open(call, self.path(None, call.bytes(0)), "O_CREAT|O_TRUNC"),
            "openat" | "openat2" => {
                let flags = call.text(2).trim_start_matches("{flags=");
                self.open(call, self.path(Some(call.text(0)), call.bytes(1)), flags)
            }
            "close" => {
                self.open.remove(&call.number(0));
                false
            }
            "dup" => {
                if let Some(open) = self.open.get(&call.number(0)).cloned() {
                    self.open.insert(call.result, open);
                }
                false
            }
            "lseek" => {
                if let Some(open) = self.open.get_mut(&call.number(0)) {
                    open.position = index(call.result);
                }
                false
            }
            "write" | "writev" | "pwrite64" => self.write(call),
            "ftruncate" | "fallocate" => self.resize(call),
            _ => self.change_tree(call),
        }
    }

    /// Resolves a path argument of a system call. `at` is the file descriptor of the base directory
    /// for a relative path, as in `openat`.
    fn path(&self, at: Option<&str>, path: Vec<u8>) -> PathBuf {
        let path = PathBuf::from(OsString::from_vec(path));
        match at.and_then(|at| at.parse().ok()).and_then(|at: i64| self.open.get(&at)) {
            Some(directory) => directory.path.join(path),
            None => path,
        }
    }

    fn relative(&self, path: &Path) -> Option<PathBuf> {
        path.strip_prefix(&self.recording.root).ok().map(Path::to_owned)
    }

    fn open(&mut self, call: &Call, path: PathBuf, flags: &str) -> bool {
        let has = |flag| flags.split('|').any(|given| given == flag);
        let mut changed = false;
        let file = self.relative(&path).filter(|_| !has("O_DIRECTORY")).and_then(|relative| {
            match self.disk.tree.find(&relative) {
                Some(TreeEntry::File(file)) => Some(file),
                None if has("O_CREAT") => {
                    let file = self.disk.create_file();
                    self.disk.tree.change(TreeChange::Add(relative, TreeEntry::File(file)));
                    changed = true;
                    Some(file)
                }
                _ => None,
            }
        });
        if let Some(file) = file.filter(|&file| has("O_TRUNC") && self.disk.len(file) > 0) {
            self.disk.resize(file, 0);
            changed = true;
        }
        self.open.insert(call.result, OpenFile { path, file, position: 0, appends: has("O_APPEND") });
        changed
    }

    fn write(&mut self, call: &Call) -> bool {
        let mut data = call.bytes(1);
        data.truncate(index(call.result));
        if call.number(0) == 1 {
            self.output.extend(data);
            return false;
        }
        let Some(open) = self.open.get_mut(&call.number(0)) else { return false };
        let Some(file) = open.file else { return false };
        let offset = if call.name == "pwrite64" {
            index(call.number(3))
        } else {
            let start = if open.appends { self.disk.len(file) } else { open.position };
            open.position = start + data.len();
            start
        };
        self.disk.write(file, offset, data);
        true
    }

    fn resize(&mut self, call: &Call) -> bool {
        let Some(file) = self.open.get(&call.number(0)).and_then(|open| open.file) else { return false };
        let len = match call.name.as_str() {
            "ftruncate" => index(call.number(1)),
            _ if call.text(1).contains("KEEP_SIZE") => return false,
            _ => self.disk.len(file).max(index(call.number(2)) + index(call.number(3))),
        };
        self.disk.resize(file, len);
        true
    }

    fn change_tree(&mut self, call: &Call) -> bool {
        let one = |index| self.relative(&self.path(None, call.bytes(index)));
        let at = |index| self.relative(&self.path(Some(call.text(index)), call.bytes(index + 1)));
        let add = |path: Option<PathBuf>, node| path.map(|path| TreeChange::Add(path, node));
        let link = || TreeEntry::Link(PathBuf::from(OsString::from_vec(call.bytes(0))));
        let hard_link = |from: Option<PathBuf>, to| add(to, self.disk.tree.find(&from?)?);
        let change = match call.name.as_str() {
            "mkdir" => one(0).map(TreeChange::AddDirectory),
            "mkdirat" => at(0).map(TreeChange::AddDirectory),
            "unlink" | "rmdir" => one(0).map(TreeChange::Remove),
            "unlinkat" => at(0).map(TreeChange::Remove),
            "rename" => one(0).zip(one(1)).map(|(from, to)| TreeChange::Rename(from, to)),
            "renameat" | "renameat2" => at(0).zip(at(2)).map(|(from, to)| TreeChange::Rename(from, to)),
            "symlink" => add(one(1), link()),
            "symlinkat" => add(at(1), link()),
            "link" => hard_link(one(0), one(1)),
            "linkat" => hard_link(at(0), at(2)),
            other => unreachable!("{other} is not among the recorded calls"),
        };
        change.map(|change| self.disk.tree.change(change)).is_some()
    }
}

/// Converts a length or offset. The kernel never returns negative ones.
fn index(number: i64) -> usize {
    usize::try_from(number).expect("lengths and offsets are not negative")
}
