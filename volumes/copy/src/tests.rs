//! Transfers between directories of this host.

mod costs;
mod faults;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{self, SFlag, mkdirat, mknod};
use proptest::prelude::*;
use skep_host_files::removal::remove_tree;
use skep_test_support::is_root;

use crate::attributes::Attributes;
use crate::blocks::BLOCK_BYTES;
use crate::fuzz::Recorded;
use crate::protocol::Update;
use crate::{CopyError, Destination, Hold, Mode, Observer, Received, Report, Special, TrackedDir, Writers};

pub(crate) struct Quiet;

impl Observer for Quiet {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        assert!(done_bytes <= total_bytes);
    }
}

pub(crate) fn tracked(dir: &Path) -> TrackedDir {
    TrackedDir { dir: dir.to_owned(), state: dir.with_extension("state"), comparison_interval: Duration::MAX }
}

/// Returns the messages with which a sender begins its first pass.
pub(crate) fn first_pass() -> Vec<Update<'static>> {
    vec![Update::Begin { tokens: vec![None], may_compare: true }, Update::Pass { tree: 0, growth: 0 }]
}

const PAUSE: Duration = Duration::from_millis(7);

/// Writers that make a last change before they are held, and another one right afterwards.
struct Scripted<'a> {
    before: &'a (dyn Fn() + Sync),
    after: &'a (dyn Fn() + Sync),
    exceeds_limit: bool,
}

impl Scripted<'_> {
    const IDLE: Self = Self { before: &|| {}, after: &|| {}, exceeds_limit: false };

    fn frozen(&self) -> Mode<'_> {
        Mode::Frozen { writers: self, limit: Duration::from_secs(600) }
    }
}

impl Writers for Scripted<'_> {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        (self.before)();
        Ok(Box::new(self))
    }
}

impl Hold for &Scripted<'_> {
    fn check(&self) -> Result<(), CopyError> {
        Ok(())
    }

    fn release(self: Box<Self>) -> Result<Duration, CopyError> {
        (self.after)();
        if self.exceeds_limit { Err(CopyError::PauseExceeded(PAUSE)) } else { Ok(PAUSE) }
    }
}

/// An empty source and its copies, in a temporary directory.
struct Pair {
    parent: tempfile::TempDir,
    from: PathBuf,
    source: TrackedDir,
    to: Destination,
}

impl Pair {
    fn new() -> Self {
        // Syncing a disk is slow while other tests write to it.
        let parent = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self::within(parent)
    }

    fn within(parent: tempfile::TempDir) -> Self {
        let [from, to] = ["from", "to"].map(|name| parent.path().join(name));
        [&from, &to].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        Self { parent, source: tracked(&from), from, to: Destination { copy: tracked(&to), standby: None } }
    }

    /// Makes the copy the standby copy, and the former one the next destination, as the leader does.
    fn swap(&mut self) {
        let spare = self.to.standby.take().unwrap_or_else(|| {
            fs::create_dir(self.parent.path().join("spare")).unwrap();
            tracked(&self.parent.path().join("spare"))
        });
        self.to.standby = Some(std::mem::replace(&mut self.to.copy, spare));
    }

    fn transfer(&self, mode: Mode<'_>, rate: u64) -> Result<Received, CopyError> {
        self.transfer_with(mode, rate, &Quiet)
    }

    /// `observer` is that of the receiver.
    fn transfer_with(&self, mode: Mode<'_>, rate: u64, observer: &dyn Observer) -> Result<Received, CopyError> {
        let (sending, receiving) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let receiver = scope.spawn(move || crate::receive(&receiving, std::slice::from_ref(&self.to), observer));
            drop(crate::send(&sending, std::slice::from_ref(&self.source), mode, rate, &Quiet));
            drop(sending);
            receiver.join().unwrap()
        })
    }

    #[track_caller]
    fn assert_equal(&self) {
        assert_eq!(describe(&self.to.copy.dir), describe(&self.from));
    }

    /// Runs a transfer, and compares the trees. Returns the number of bytes that were sent.
    #[track_caller]
    fn check(&self) -> u64 {
        let received = self.transfer(Scripted::IDLE.frozen(), 0).unwrap();
        self.assert_equal();
        assert_eq!(received.report.differences, [None]);
        received.bytes
    }
}

/// Waits until the stamps of all files that were written so far can be trusted.
fn await_margin() {
    let start = Instant::now();
    while let Some(rest) = (crate::stamp::MARGIN * 2).checked_sub(start.elapsed()) {
        std::thread::park_timeout(rest);
    }
}

/// Returns bytes that cannot be compressed.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&rand::random::<[u8; 8]>()).finalize_xof().fill(&mut bytes);
    bytes
}

/// A kind of file system: its type, and the options with which it is mounted.
type Format = (&'static str, &'static str);
const EXT4: Format = ("ext4", "loop");
const XFS: Format = ("xfs", "loop");
const BTRFS: Format = ("btrfs", "loop");
const ALL_FORMATS: [Format; 5] = [EXT4, XFS, BTRFS, ("btrfs", "loop,compress-force"), ("btrfs", "loop,nodatacow")];

/// Calls `test` with a pair on each of the file systems that this host can create.
fn on_each(formats: &[Format], test: impl Fn(&mut Pair, Format)) {
    for &(kind, options) in formats.iter().filter(|_| is_root()) {
        let outer = tempfile::tempdir_in("/dev/shm").unwrap();
        let (image, dir) = (outer.path().join("image"), outer.path().join("disk"));
        File::create(&image).unwrap().set_len(512 << 20).unwrap();
        fs::create_dir(&dir).unwrap();
        let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        if !succeeds(Command::new(format!("mkfs.{kind}")).arg("-q").arg(&image))
            || !succeeds(Command::new("mount").args(["-o", options]).arg(&image).arg(&dir))
        {
            skep_test_support::skip(&format!("this host cannot create a file system of type {kind}"));
            continue;
        }
        let _mounted = Mounted(dir.clone());
        println!("on {kind} with {options}");
        test(&mut Pair::within(tempfile::tempdir_in(&dir).unwrap()), (kind, options));
    }
}

/// Describes all files of a tree, without using the code under test.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut files, mut first_names, mut pending) = (BTreeMap::new(), HashMap::new(), vec![PathBuf::new()]);
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        let meta = fs::symlink_metadata(&path).unwrap();
        if meta.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| name.join(entry.unwrap().file_name())));
            pending.sort();
        }
        let content = meta.is_file().then(|| blake3::hash(&fs::read(&path).unwrap()));
        let names = xattr::list(&path).unwrap().filter(|name| !name.as_bytes().starts_with(b"trusted.SGI"));
        let xattrs: BTreeMap<_, _> = names.map(|name| (name.clone(), xattr::get(&path, name).unwrap())).collect();
        let first_name = first_names.entry(meta.ino()).or_insert_with(|| name.clone());
        let numbers = (meta.mode(), meta.uid(), meta.gid(), meta.rdev(), meta.mtime(), meta.mtime_nsec());
        let text = format!("{numbers:?} {content:?} {:?} {xattrs:?} {first_name:?}", fs::read_link(&path).ok());
        files.insert(name, text);
    }
    files
}

/// A mounted file system.
struct Mounted(PathBuf);

impl Mounted {
    fn new(args: &[&str], dir: &Path) -> Self {
        assert!(Command::new("mount").args(args).arg(dir).status().unwrap().success());
        Self(dir.to_owned())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        skep_host_files::mounts::unmount(&self.0).unwrap();
    }
}

fn create_all_kinds(dir: &Path) {
    // An ACL that gives user 1234 read access, in the kernel's format.
    let entries: [(u16, u16, u32); 5] = [(1, 6, !0), (2, 4, 1234), (4, 4, !0), (16, 4, !0), (32, 0, !0)];
    let entries =
        entries.map(|(tag, bits, id)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    let acl = [&2_u32.to_le_bytes()[..], &entries.concat()].concat();
    fs::create_dir_all(dir.join("sub/empty")).unwrap();
    for name in [&b"setuid"[..], b"sub/plain", b"not \xff UTF-8"] {
        fs::write(dir.join(OsStr::from_bytes(name)), name).unwrap();
    }
    lchown(dir.join("setuid"), Some(70), Some(71)).unwrap();
    fs::set_permissions(dir.join("setuid"), Permissions::from_mode(0o6750)).unwrap();
    xattr::set(dir.join("setuid"), "trusted.note", b"\0value").unwrap();
    xattr::set(dir.join("setuid"), "system.posix_acl_access", &acl).unwrap();
    xattr::set(dir.join("sub"), "system.posix_acl_default", &acl).unwrap();
    symlink("/etc/passwd", dir.join("symlink")).unwrap();
    lchown(dir.join("symlink"), Some(5), Some(6)).unwrap();
    xattr::set(dir.join("symlink"), "trusted.note", b"link").unwrap();
    mknod(&dir.join("fifo"), SFlag::S_IFIFO, stat::Mode::S_IRWXU, 0).unwrap();
    mknod(&dir.join("zero"), SFlag::S_IFCHR, stat::Mode::S_IRUSR, stat::makedev(1, 5)).unwrap();
    UnixListener::bind(dir.join("socket")).unwrap();
    fs::hard_link(dir.join("sub/plain"), dir.join("z-link")).unwrap();
    fs::hard_link(dir.join("fifo"), dir.join("sub/fifo")).unwrap();
    lchown(dir, Some(999), Some(999)).unwrap();
}

#[test]
fn all_kinds_of_files_and_attributes_are_copied() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    create_all_kinds(&pair.from);
    pair.check();
    assert_eq!(pair.check(), 0);
    // The receiver's new file inherits an ACL, but must not keep it.
    fs::write(pair.from.join("moved"), "").unwrap();
    fs::rename(pair.from.join("moved"), pair.from.join("sub/moved")).unwrap();
    xattr::remove(pair.from.join("setuid"), "trusted.note").unwrap();
    pair.check();
}

#[test]
fn only_changed_blocks_are_sent_even_if_time_and_size_are_equal() {
    let pair = Pair::new();
    let path = pair.from.join("table");
    fs::write(&path, vec![1; 9 << 20]).unwrap();
    assert_eq!(pair.check(), 9 << 20);
    let file = File::options().write(true).open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    for (byte, is_remembered) in [(2, true), (3, false), (1, true)] {
        [0, 5 << 20, (9 << 20) - 1].into_iter().for_each(|offset| file.write_all_at(&[byte], offset).unwrap());
        file.set_modified(modified).unwrap();
        if !is_remembered {
            crate::forget(&pair.source.state).unwrap();
        }
        assert_eq!(pair.check(), 3 * BLOCK_BYTES);
    }
}

#[test]
fn holes_are_neither_sent_nor_filled() {
    let pair = Pair::new();
    let file = File::create(pair.from.join("sparse")).unwrap();
    for offset in [1 << 30, 1 << 35] {
        file.set_len(0).unwrap();
        file.set_len(1 << 40).unwrap();
        file.write_all_at(b"data", offset).unwrap();
        assert!(pair.transfer(Mode::Live, 0).unwrap().bytes <= 2 << 20);
    }
    let copy = File::open(pair.to.copy.dir.join("sparse")).unwrap();
    for (offset, wanted) in [(1 << 30, &[0; 4]), (1 << 35, b"data")] {
        let mut bytes = [9; 4];
        copy.read_exact_at(&mut bytes, offset).unwrap();
        assert_eq!(&bytes, wanted);
    }
    assert_eq!(copy.metadata().unwrap().len(), 1 << 40);
    assert!(copy.metadata().unwrap().blocks() <= 4096);
}

#[test]
fn trees_deeper_than_the_longest_path_are_copied() {
    let pair = Pair::new();
    let descend = |root: &Path, creates: bool| {
        (0..3000).fold(File::open(root).unwrap(), |dir, _| {
            for name in ["down", "later"].into_iter().filter(|_| creates) {
                mkdirat(&dir, name, stat::Mode::S_IRWXU).unwrap();
            }
            openat(&dir, "later", OFlag::O_DIRECTORY, stat::Mode::empty()).unwrap();
            openat(&dir, "down", OFlag::O_DIRECTORY, stat::Mode::empty()).unwrap().into()
        })
    };
    descend(&pair.from, true);
    pair.transfer(Mode::Live, 0).unwrap();
    descend(&pair.to.copy.dir, false);
    remove_tree(pair.from.join("down")).unwrap();
    pair.check();
}

/// Makes one change to a tree. Many changes fail, for example because the parent is not a directory.
fn change(root: &Path, (kind, first, second, number): (u8, usize, usize, u64)) -> std::io::Result<()> {
    const NAMES: [&str; 7] = ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];
    let (path, other) = (root.join(NAMES[first % NAMES.len()]), root.join(NAMES[second % NAMES.len()]));
    let open = || File::options().write(true).create(true).truncate(false).open(&path);
    // Some files are large.
    let number = if kind % 4 == 0 { number } else { number * 50 };
    match kind % 11 {
        0 => fs::create_dir(&path),
        1 | 2 => open()?.write_all_at(&vec![kind; second * 200], number),
        3 => open()?.set_len(number),
        4 => fs::hard_link(&path, other),
        5 => fs::rename(&path, other),
        6 => symlink(format!("/nowhere/{number}"), &path),
        7 => fs::remove_file(&path),
        8 => crate::blocks::punch(&open()?, number / 2..number),
        9 => open()?.write_all_at(&noise(second * 15_000), number / 2),
        _ => remove_tree(&path),
    }
}

type Step = (u8, usize, usize, u64);

/// Returns rounds of changes: those before an update, and those just before its pause.
fn rounds() -> impl Strategy<Value = Vec<[Vec<Step>; 2]>> {
    let steps = |max| prop::collection::vec((any::<u8>(), 0..7_usize, 0..99_usize, 0..50_000_u64), 0..max);
    prop::collection::vec([steps(16), steps(6)], 5)
}

/// Updates two alternating copies after each round.
fn follow(pair: &mut Pair, rounds: &[[Vec<Step>; 2]], settles: bool) {
    let root = pair.from.clone();
    let apply = |steps: &[Step]| steps.iter().for_each(|&step| drop(change(&root, step)));
    for (number, [early, late]) in rounds.iter().enumerate() {
        apply(early);
        if settles {
            await_margin();
        }
        pair.to.copy.comparison_interval = if number == 3 { Duration::ZERO } else { Duration::MAX };
        let writers = Scripted { before: &|| apply(late), ..Scripted::IDLE };
        assert_eq!(pair.transfer(writers.frozen(), 0).unwrap().report.differences, [None]);
        pair.assert_equal();
        pair.swap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn receiver_follows_any_changes(rounds in rounds()) {
        follow(&mut Pair::new(), &rounds, false);
    }
}

#[test]
fn receiver_follows_any_changes_on_real_file_systems() {
    on_each(&ALL_FORMATS, |pair, _| {
        let config =
            ProptestConfig { max_shrink_iters: 20, ..ProptestConfig::with_cases(ProptestConfig::default().cases / 64) };
        let result = proptest::test_runner::TestRunner::new(config).run(&rounds(), |rounds| {
            follow(&mut Pair::within(tempfile::tempdir_in(&pair.parent).unwrap()), &rounds, true);
            Ok(())
        });
        result.unwrap();
    });
}

#[test]
fn files_may_change_during_a_live_transfer() {
    let test = |pair: &mut Pair, count| {
        let (root, is_done) = (pair.from.clone(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let (kind, first, second) = (rand::random(), rand::random_range(0..7), rand::random_range(0..99));
                    drop(change(&root, (kind, first, second, rand::random_range(0..50_000))));
                }
            });
            let transferred = (0..count).try_for_each(|_| pair.transfer(Mode::Live, 0).map(|_| pair.swap()));
            is_done.store(true, Ordering::Relaxed);
            transferred.unwrap();
        });
        for _ in 0..2 {
            pair.check();
            pair.swap();
        }
    };
    test(&mut Pair::new(), 50);
    on_each(&[EXT4, XFS, BTRFS], |pair, _| test(pair, 15));
}

#[test]
fn frozen_copy_shows_the_files_during_the_pause() {
    on_each(&ALL_FORMATS, |pair, (kind, _)| {
        create_all_kinds(&pair.from);
        let write = |content: &[u8]| {
            fs::write(pair.from.join("small"), &content[..100]).unwrap();
            fs::write(pair.from.join("large"), content).unwrap();
        };
        let [first, second, third] = [3_000_001, 3_500_000, 2_000_000].map(noise);
        write(&first);
        let writers = Scripted { before: &|| write(&second), after: &|| write(&third), exceeds_limit: false };
        let report = pair.transfer(writers.frozen(), 0).unwrap().report;
        assert_eq!((report.pause, report.can_clone), (PAUSE, kind != "ext4"));
        assert!(fs::read(pair.to.copy.dir.join("small")).unwrap() == second[..100]);
        assert!(fs::read(pair.to.copy.dir.join("large")).unwrap() == second);
        pair.check();
    });
}

#[test]
fn mount_fails_the_copy_and_a_small_disk_is_not_filled() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    let (inner, to) = (pair.from.join("mount"), pair.to.copy.dir.clone());
    fs::create_dir(&inner).unwrap();
    let _mounted = [&inner, &to].map(|dir| Mounted::new(&["-t", "tmpfs", "-o", "size=40m", "tmpfs"], dir));
    fs::write(inner.join("secret"), "of the host").unwrap();
    let error = pair.transfer(Mode::Live, 0).unwrap_err().to_string();
    assert!(error.contains("\"mount\": another file system is mounted there"), "{error}");
    assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    skep_host_files::mounts::unmount(&inner).unwrap();

    fs::write(pair.from.join("large"), vec![1; 39 << 20]).unwrap();
    let error = pair.transfer(Mode::Live, 0).unwrap_err();
    assert_eq!(error.to_string(), "not enough free space: the copy needs 39.0 MiB, and 38.0 MiB are available");

    // This sender lies about its size.
    let bytes = vec![1; 32 * BLOCK_BYTES as usize];
    let mut updates = first_pass();
    updates.push(Update::File { name: b"f", len: 1 << 30, kept: None });
    updates.extend((0..170).map(|number| Update::Data { offset: number * 32 * BLOCK_BYTES, bytes: &bytes }));
    let error = crate::receive(&Recorded::new(&updates, []), std::slice::from_ref(&pair.to), &Quiet).unwrap_err();
    assert!(matches!(error, CopyError::DiskFull), "{error}");
    assert!(fs::metadata(to.join("f")).unwrap().len() <= 39 << 20);
}

#[test]
fn hostile_sender_changes_nothing_outside_of_the_target() {
    let pair = Pair::new();
    let victim = pair.from.join("victim");
    fs::write(&victim, "safe").unwrap();
    let (outside, victim) = (pair.from.as_os_str().as_bytes(), victim.as_os_str().as_bytes());
    let attributes = Attributes::default;
    let link_to = |target: &[u8]| Update::Special {
        name: b"a",
        kind: Special::Symlink(target.to_vec()),
        attributes: attributes(),
    };
    let file = |name, is_new: bool| Update::File { name, len: 4, kept: (!is_new).then_some(0) };
    let next_pass =
        || [Update::Leave { attributes: attributes() }, Update::Commit(1), Update::Pass { tree: 0, growth: 0 }];
    let attacks: [Vec<Update<'_>>; 14] = [
        vec![Update::Remove { name: b"../from/victim" }],
        vec![Update::Rename { from: b"../from/victim", to: b"a" }],
        vec![file(b"a", true), Update::Close { attributes: attributes() }, Update::Rename { from: b"a", to: victim }],
        vec![file(b"../from/victim", false)],
        vec![file(victim, true)],
        vec![Update::Enter { name: b".." }, Update::Enter { name: b"from" }, file(b"victim", true)],
        vec![link_to(victim), file(b"a", true)],
        vec![link_to(outside), Update::Enter { name: b"a" }, file(b"victim", true)],
        [link_to(victim)].into_iter().chain(next_pass()).chain([file(b"a", false)]).collect(),
        [link_to(outside)]
            .into_iter()
            .chain(next_pass())
            .chain([Update::Enter { name: b"a" }, file(b"victim", true)])
            .collect(),
        vec![Update::Link { name: b"b", path: b"../from/victim" }],
        vec![Update::Link { name: b"b", path: victim }],
        vec![link_to(outside), Update::Link { name: b"b", path: b"a/victim" }],
        vec![link_to(victim), Update::Link { name: b"b", path: b"a" }],
    ];
    let before = describe(&pair.from);
    for attack in attacks {
        let mut updates = first_pass();
        updates.extend(attack);
        updates.extend([Update::Data { offset: 0, bytes: b"evil" }, Update::Close { attributes: attributes() }]);
        crate::receive(&Recorded::new(&updates, []), std::slice::from_ref(&pair.to), &Quiet).unwrap_err();
        assert_eq!(describe(&pair.from), before, "{updates:?}");
        assert_eq!(fs::metadata(OsStr::from_bytes(victim)).unwrap().nlink(), 1, "{updates:?}");
        remove_tree(&pair.to.copy.dir).unwrap();
        fs::create_dir(&pair.to.copy.dir).unwrap();
    }
    let without_pass = [first_pass().remove(0), Update::Finish(Report::default())];
    crate::receive(&Recorded::new(&without_pass, []), std::slice::from_ref(&pair.to), &Quiet).unwrap_err();
}

#[test]
fn rate_is_limited() {
    let pair = Pair::new();
    fs::write(pair.from.join("file"), vec![1; 300_000]).unwrap();
    let start = Instant::now();
    pair.transfer(Mode::Live, 1_000_000).unwrap();
    assert!(start.elapsed() >= Duration::from_millis(200));
}
