//! Tests of transfers between two directories on this host.
//!
//! Each test changes the source of a [`Pair`], and calls [`Pair::update`], which runs a transfer and asserts that the
//! copy equals the source. `Pair::new` uses tmpfs, which has neither reliable stamps nor clones. [`on_each`] runs a
//! test on real file systems instead, and needs root.

mod costs;
mod faults;
mod hostile_sender;
mod random_changes;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{self, SFlag, mkdirat, mknod};
use skep_host_files::removal::remove_tree;
use skep_test_support::is_root;

use crate::blocks::BLOCK_BYTES;
use crate::fuzz::Recorded;
use crate::protocol::Update;
use crate::{CopyError, Destination, Hold, Mode, Observer, Received, TrackedDir, Writers};

const MIB: u64 = 1 << 20;

/// An observer that never cancels.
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

/// The duration that [`Scripted`] writers report for each pause.
const PAUSE: Duration = Duration::from_millis(7);

/// Writers that follow a script around their pause.
struct Scripted<'a> {
    /// Runs just before the pause. The copy must contain its changes.
    before: &'a (dyn Fn() + Sync),
    /// Runs just after the pause. The copy must not contain its changes.
    after: &'a (dyn Fn() + Sync),
    /// Whether the pause ends with [`CopyError::PauseExceeded`].
    exceeds_limit: bool,
}

impl Scripted<'_> {
    const IDLE: Self = Self { before: &|| {}, after: &|| {}, exceeds_limit: false };

    /// Returns the mode that freezes these writers, with a limit that no test reaches.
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
    /// The source directory: short for `source.dir`.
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

    /// Swaps the destination and the standby copy, as the leader does after each update of a standby. The first call
    /// creates the second copy.
    fn swap_copies(&mut self) {
        let spare = self.to.standby.take().unwrap_or_else(|| {
            fs::create_dir(self.parent.path().join("spare")).unwrap();
            tracked(&self.parent.path().join("spare"))
        });
        self.to.standby = Some(std::mem::replace(&mut self.to.copy, spare));
    }

    /// Runs a transfer, and returns the receiver's result.
    fn transfer(&self, mode: Mode<'_>) -> Result<Received, CopyError> {
        self.transfer_with(mode, 0, &Quiet)
    }

    /// Runs a transfer with a limit in bytes per second, and with an observer for the receiver.
    fn transfer_with(&self, mode: Mode<'_>, rate: u64, observer: &dyn Observer) -> Result<Received, CopyError> {
        let (sending, receiving) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let receiver = scope.spawn(move || crate::receive(&receiving, std::slice::from_ref(&self.to), observer));
            drop(crate::send(&sending, std::slice::from_ref(&self.source), mode, rate, &Quiet));
            drop(sending);
            receiver.join().unwrap()
        })
    }

    /// Runs the receiver against a fake sender, which sends `updates` and then closes the connection.
    fn receive_recorded(&self, updates: &[Update<'_>]) -> Result<Received, CopyError> {
        crate::receive(&Recorded::new(updates, []), std::slice::from_ref(&self.to), &Quiet)
    }

    /// Creates or replaces a file of the source with `len` random bytes, and opens it.
    fn create_file(&self, name: &str, len: u64) -> File {
        let path = self.from.join(name);
        fs::write(&path, noise(len as usize)).unwrap();
        File::options().read(true).write(true).open(path).unwrap()
    }

    #[track_caller]
    fn assert_equal(&self) {
        assert_eq!(describe(&self.to.copy.dir), describe(&self.from));
    }

    /// Runs a transfer with a pause, and asserts that the copy equals the source. Returns the number of bytes of
    /// content that were sent.
    #[track_caller]
    fn update(&self) -> u64 {
        let received = self.transfer(Scripted::IDLE.frozen()).unwrap();
        self.assert_equal();
        assert_eq!(received.report.differences, [None]);
        received.bytes
    }
}

/// Waits until the stamps of all files that were written so far can be trusted.
fn wait_until_settled() {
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
const BTRFS_COMPRESSED: Format = ("btrfs", "loop,compress-force");
const BTRFS_NO_COW: Format = ("btrfs", "loop,nodatacow");
const ALL_FORMATS: [Format; 5] = [EXT4, XFS, BTRFS, BTRFS_COMPRESSED, BTRFS_NO_COW];

/// Calls `test` with a new pair on each kind of file system. Skips those that this host cannot create, and does nothing
/// without root.
fn on_each(formats: &[Format], test: impl Fn(&mut Pair, Format)) {
    if !is_root() {
        return;
    }
    for &(kind, options) in formats {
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

/// Returns the attributes and the content hash of each file in a tree, without using the code under test. Each file
/// also gets the first name of its inode, so that two trees are only equal if they have the same hard links.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    let mut first_names = HashMap::new();
    let mut pending = vec![PathBuf::new()];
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

/// A mounted file system, which is unmounted when this is dropped.
struct Mounted(PathBuf);

impl Mounted {
    fn tmpfs_of_40_mib(dir: &Path) -> Self {
        assert!(
            Command::new("mount").args(["-t", "tmpfs", "-o", "size=40m", "tmpfs"]).arg(dir).status().unwrap().success()
        );
        Self(dir.to_owned())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        skep_host_files::mounts::unmount(&self.0).unwrap();
    }
}

/// Returns an ACL that lets user 1234 read, in the format of `linux/posix_acl_xattr.h`.
fn example_acl() -> Vec<u8> {
    const VERSION: u32 = 2;
    const NO_ID: u32 = u32::MAX;
    // Each entry has a tag, the permissions and an ID.
    let entries: [(u16, u16, u32); 5] = [
        (0x01, 0o6, NO_ID), // the owner
        (0x02, 0o4, 1234),  // a named user
        (0x04, 0o4, NO_ID), // the group
        (0x10, 0o4, NO_ID), // the mask
        (0x20, 0o0, NO_ID), // others
    ];
    let mut acl = VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(id.to_le_bytes());
    }
    acl
}

/// Fills a directory with each type of file and each kind of attribute. Needs root.
fn create_all_kinds(dir: &Path) {
    let acl = example_acl();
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
    pair.update();
    assert_eq!(pair.update(), 0);

    xattr::remove(pair.from.join("setuid"), "trusted.note").unwrap();
    pair.update();
}

#[test]
fn new_file_does_not_keep_the_acl_that_it_inherits_in_the_copy() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    create_all_kinds(&pair.from);
    pair.update();

    // `sub` has a default ACL. A file that is moved there does not get it, but the receiver creates its file there.
    fs::write(pair.from.join("moved"), "").unwrap();
    fs::rename(pair.from.join("moved"), pair.from.join("sub/moved")).unwrap();
    pair.update();
}

#[test]
fn only_changed_blocks_are_sent_even_if_time_and_size_are_equal() {
    let pair = Pair::new();
    let len = 9 * MIB;
    let file = pair.create_file("table", len);
    assert_eq!(pair.update(), len);

    let modified = file.metadata().unwrap().modified().unwrap();
    let change_three_blocks = |text: &[u8; 8]| {
        for offset in [0, 5 * MIB, len - 8] {
            file.write_all_at(text, offset).unwrap();
        }
        file.set_modified(modified).unwrap();
    };
    change_three_blocks(b"change 1");
    assert_eq!(pair.update(), 3 * BLOCK_BYTES);

    // Without its state, the sender gets the hashes from the receiver's listing, and remembers them again.
    crate::forget(&pair.source.state).unwrap();
    change_three_blocks(b"change 2");
    assert_eq!(pair.update(), 3 * BLOCK_BYTES);
    change_three_blocks(b"change 3");
    assert_eq!(pair.update(), 3 * BLOCK_BYTES);
}

#[test]
fn holes_are_neither_sent_nor_filled() {
    const LEN: u64 = 1 << 40;
    const OLD_OFFSET: u64 = 1 << 30;
    const NEW_OFFSET: u64 = 1 << 35;
    let pair = Pair::new();
    let file = File::create(pair.from.join("sparse")).unwrap();
    // The file is one hole, except for four bytes. In the second round, these bytes are in another place.
    for offset in [OLD_OFFSET, NEW_OFFSET] {
        file.set_len(0).unwrap();
        file.set_len(LEN).unwrap();
        file.write_all_at(b"data", offset).unwrap();
        // tmpfs may allocate a huge page for them.
        assert!(pair.transfer(Mode::Live).unwrap().bytes <= 2 * MIB);
    }

    let copy = File::open(pair.to.copy.dir.join("sparse")).unwrap();
    for (offset, expected) in [(OLD_OFFSET, &[0; 4]), (NEW_OFFSET, b"data")] {
        let mut bytes = [9; 4];
        copy.read_exact_at(&mut bytes, offset).unwrap();
        assert_eq!(&bytes, expected);
    }
    assert_eq!(copy.metadata().unwrap().len(), LEN);
    assert!(copy.metadata().unwrap().blocks() * 512 <= 2 * MIB);
}

#[test]
fn trees_deeper_than_the_longest_path_are_copied() {
    const DEPTH: usize = 3000;
    let open_dir = |parent: &File, name: &str| -> File {
        openat(parent, name, OFlag::O_DIRECTORY, stat::Mode::empty()).unwrap().into()
    };
    // Each level has `down`, which leads deeper, and `later`, which the copy only reaches on its way back.
    let pair = Pair::new();
    let mut dir = File::open(&pair.from).unwrap();
    for _ in 0..DEPTH {
        mkdirat(&dir, "down", stat::Mode::S_IRWXU).unwrap();
        mkdirat(&dir, "later", stat::Mode::S_IRWXU).unwrap();
        dir = open_dir(&dir, "down");
    }

    pair.transfer(Mode::Live).unwrap();
    let mut dir = File::open(&pair.to.copy.dir).unwrap();
    for _ in 0..DEPTH {
        open_dir(&dir, "later");
        dir = open_dir(&dir, "down");
    }

    // The receiver can also delete such a tree.
    remove_tree(pair.from.join("down")).unwrap();
    pair.update();
}

#[test]
fn frozen_copy_shows_the_files_during_the_pause() {
    on_each(&ALL_FORMATS, |pair, (kind, _)| {
        create_all_kinds(&pair.from);
        let write = |content: &[u8]| {
            fs::write(pair.from.join("small"), &content[..100]).unwrap();
            fs::write(pair.from.join("large"), content).unwrap();
        };
        let [at_start, in_pause, after_pause] = [3_000_001, 3_500_000, 2_000_000].map(noise);
        write(&at_start);
        let writers = Scripted { before: &|| write(&in_pause), after: &|| write(&after_pause), exceeds_limit: false };
        let report = pair.transfer(writers.frozen()).unwrap().report;
        assert_eq!(report.pause, PAUSE);
        assert_eq!(report.can_clone, kind != "ext4");
        // `assert_eq!` would print megabytes.
        assert!(fs::read(pair.to.copy.dir.join("small")).unwrap() == in_pause[..100]);
        assert!(fs::read(pair.to.copy.dir.join("large")).unwrap() == in_pause);

        // The next transfer finds the writes from after the pause.
        pair.update();
    });
}

#[test]
fn mount_point_in_the_source_fails_the_copy() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    let mount_point = pair.from.join("mount");
    fs::create_dir(&mount_point).unwrap();
    let _mounted = Mounted::tmpfs_of_40_mib(&mount_point);
    fs::write(mount_point.join("secret"), "of the host").unwrap();

    let error = pair.transfer(Mode::Live).unwrap_err().to_string();
    assert!(error.contains("\"mount\": another file system is mounted there"), "{error}");
    assert_eq!(fs::read_dir(&pair.to.copy.dir).unwrap().count(), 0);
}

#[test]
fn copy_that_would_use_the_reserve_of_the_disk_is_refused() {
    if !is_root() {
        return;
    }
    let pair = Pair::new();
    let _mounted = Mounted::tmpfs_of_40_mib(&pair.to.copy.dir);
    pair.create_file("large", 39 * MIB);

    let error = pair.transfer(Mode::Live).unwrap_err();
    assert_eq!(error.to_string(), "not enough free space: the copy needs 39.0 MiB, and 38.0 MiB are available");
}

#[test]
fn rate_is_limited() {
    let pair = Pair::new();
    fs::write(pair.from.join("file"), vec![1; 300_000]).unwrap();
    let start = Instant::now();
    pair.transfer_with(Mode::Live, 1_000_000, &Quiet).unwrap();
    // 300 kB take 300 ms at this rate, of which the first 100 ms may be a burst.
    assert!(start.elapsed() >= Duration::from_millis(200));
}

#[test]
fn copy_keeps_chattr_c() {
    on_each(&[BTRFS], |pair, _| {
        fs::create_dir(pair.from.join("db")).unwrap();
        assert!(Command::new("chattr").arg("+C").arg(pair.from.join("db")).status().unwrap().success());
        pair.create_file("db/table", MIB);
        pair.create_file("log", MIB);
        pair.update();
        let has_flag = |name| crate::sys::has_no_copy_on_write(&File::open(pair.to.copy.dir.join(name)).unwrap());
        assert_eq!(["db", "db/table", "log"].map(|name| has_flag(name).unwrap()), [true, true, false]);
    });
}
