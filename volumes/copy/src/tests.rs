//! Transfers between directories of this host.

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
use skep_root_tests::is_root;

use crate::attributes::Attributes;
use crate::blocks::BLOCK_BYTES;
use crate::fuzz::Recorded;
use crate::protocol::{Special, Update};
use crate::{CopyError, Destination, HashCache, Hold, Mode, Observer, Received, Writers};

pub(crate) struct Quiet;

impl Observer for Quiet {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        assert!(done_bytes <= total_bytes);
    }
}

pub(crate) fn destination(dir: &Path) -> Destination {
    Destination { dir: dir.to_owned(), hashes: HashCache::default() }
}

const PAUSE: Duration = Duration::from_millis(7);

/// Writers that make a last change before they are held, and another one right afterwards.
struct LastWrite {
    file: PathBuf,
    exceeds_limit: bool,
}

impl Writers for LastWrite {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        fs::write(&self.file, "before the pause").unwrap();
        Ok(Box::new(self))
    }
}

impl Hold for &LastWrite {
    fn check(&self) -> Result<(), CopyError> {
        Ok(())
    }

    fn release(self: Box<Self>) -> Result<Duration, CopyError> {
        fs::write(&self.file, "after the pause").unwrap();
        if self.exceeds_limit { Err(CopyError::PauseExceeded(PAUSE)) } else { Ok(PAUSE) }
    }
}

/// Two empty directories in a temporary one.
struct Pair {
    parent: tempfile::TempDir,
    from: PathBuf,
    to: [Destination; 1],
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
        Self { parent, from, to: [destination(&to)] }
    }

    fn transfer(&mut self, mode: Mode<'_>, rate: u64) -> Result<Received, CopyError> {
        let (sending, receiving) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let to = &mut self.to;
            let receiver = scope.spawn(move || crate::receive(&receiving, to, &Quiet));
            drop(crate::send(&sending, std::slice::from_ref(&self.from), mode, rate, &Quiet));
            drop(sending);
            receiver.join().unwrap()
        })
    }

    /// Runs a transfer, and compares the trees. Returns the number of bytes that were sent.
    #[track_caller]
    fn check(&mut self) -> u64 {
        let received = self.transfer(Mode::Live, 0).unwrap();
        assert_eq!(describe(&self.to[0].dir), describe(&self.from));
        received.bytes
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
    let mut pair = Pair::new();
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
    let mut pair = Pair::new();
    let path = pair.from.join("table");
    fs::write(&path, vec![1; 9 << 20]).unwrap();
    assert_eq!(pair.check(), 9 << 20);
    let file = File::options().write(true).open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    for (byte, has_cache) in [(2, true), (3, false), (1, true)] {
        [0, 5 << 20, (9 << 20) - 1].into_iter().for_each(|offset| file.write_all_at(&[byte], offset).unwrap());
        file.set_modified(modified).unwrap();
        if !has_cache {
            pair.to[0].hashes = HashCache::default();
        }
        assert_eq!(pair.check(), 3 * BLOCK_BYTES);
        assert!(pair.to[0].hashes.memory() > 0);
    }
}

#[test]
fn holes_are_neither_sent_nor_filled() {
    let mut pair = Pair::new();
    let file = File::create(pair.from.join("sparse")).unwrap();
    for offset in [1 << 30, 1 << 35] {
        file.set_len(0).unwrap();
        file.set_len(1 << 40).unwrap();
        file.write_all_at(b"data", offset).unwrap();
        assert!(pair.transfer(Mode::Live, 0).unwrap().bytes <= 2 << 20);
    }
    let copy = File::open(pair.to[0].dir.join("sparse")).unwrap();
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
    let mut pair = Pair::new();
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
    descend(&pair.to[0].dir, false);
    remove_tree(pair.from.join("down")).unwrap();
    pair.check();
}

/// Makes one change to a tree. Many changes fail, for example because the parent is not a directory.
fn change(root: &Path, (kind, first, second, number): (u8, usize, usize, u64)) -> std::io::Result<()> {
    const NAMES: [&str; 7] = ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];
    let (path, other) = (root.join(NAMES[first % NAMES.len()]), root.join(NAMES[second % NAMES.len()]));
    let open = || File::options().write(true).create(true).truncate(false).open(&path);
    match kind % 9 {
        0 => fs::create_dir(&path),
        1 | 2 => open()?.write_all_at(&vec![kind; second * 200], number),
        3 => open()?.set_len(number),
        4 => fs::hard_link(&path, other),
        5 => fs::rename(&path, other),
        6 => symlink(format!("/nowhere/{number}"), &path),
        7 => fs::remove_file(&path),
        _ => remove_tree(&path),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn receiver_follows_any_changes(
        rounds in prop::collection::vec(prop::collection::vec((any::<u8>(), 0..7_usize, 0..99_usize, 0..50_000_u64), 0..16), 5),
    ) {
        let mut pair = Pair::new();
        for changes in rounds {
            changes.into_iter().for_each(|step| drop(change(&pair.from, step)));
            pair.check();
        }
    }
}

#[test]
fn files_may_change_during_a_live_transfer() {
    let mut pair = Pair::new();
    let (root, is_done) = (pair.from.clone(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut state = 1_u64;
            while !is_done.load(Ordering::Relaxed) {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let [.., kind, first, second] = state.to_le_bytes();
                drop(change(&root, (kind, first.into(), second.into(), (state >> 20) % 50_000)));
            }
        });
        let transferred = (0..100).try_for_each(|_| pair.transfer(Mode::Live, 0).map(drop));
        is_done.store(true, Ordering::Relaxed);
        transferred.unwrap();
    });
    pair.check();
}

#[test]
fn frozen_copy_shows_the_files_during_the_pause() {
    let mut pair = Pair::new();
    let mut writers = LastWrite { file: pair.from.join("log"), exceeds_limit: false };
    assert_eq!(pair.transfer(Mode::Frozen { writers: &writers, staging: None }, 0).unwrap().pause, PAUSE);
    assert_eq!(fs::read_to_string(pair.to[0].dir.join("log")).unwrap(), "before the pause");
    let staging = pair.parent.path().join("staging");
    let snapshot = crate::snapshot(std::slice::from_ref(&pair.from), &staging, &writers, &Quiet).unwrap();
    assert_eq!(fs::read_to_string(snapshot.dirs[0].join("log")).unwrap(), "before the pause");

    writers.exceeds_limit = true;
    let error = pair.transfer(Mode::Held(&writers), 0).unwrap_err();
    assert!(error.to_string().contains("7ms: raise max-pause") && !error.is_temporary(), "{error}");
}

#[test]
fn files_are_cloned_on_xfs() {
    if !is_root() {
        return;
    }
    let outer = tempfile::tempdir().unwrap();
    let (image, dir) = (outer.path().join("image"), outer.path().join("xfs"));
    File::create(&image).unwrap().set_len(320 << 20).unwrap();
    fs::create_dir(&dir).unwrap();
    if !Command::new("mkfs.xfs").arg("-q").arg(&image).status().is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: this host cannot create an XFS file system");
    }
    let _mounted = Mounted::new(&["-o", "loop", image.to_str().unwrap()], &dir);
    let mut pair = Pair::within(tempfile::tempdir_in(&dir).unwrap());
    create_all_kinds(&pair.from);
    fs::write(pair.from.join("large"), vec![1; 8 << 20]).unwrap();
    let writers = LastWrite { file: pair.from.join("log"), exceeds_limit: false };
    let staging = tempfile::tempdir_in(&dir).unwrap();
    let received = pair.transfer(Mode::Frozen { writers: &writers, staging: Some(staging.path()) }, 0).unwrap();
    assert_eq!(received.pause, PAUSE);
    assert_eq!(fs::read_to_string(staging.path().join("0/log")).unwrap(), "before the pause");
    let [mut copy, mut original] = [&pair.to[0].dir, &pair.from].map(|dir| describe(dir));
    assert_eq!(copy, describe(&staging.path().join("0")));
    assert_ne!(copy.remove(Path::new("log")), original.remove(Path::new("log")));
    assert_eq!(copy, original);
}

#[test]
fn mounts_are_not_copied_and_a_small_disk_is_not_filled() {
    if !is_root() {
        return;
    }
    let mut pair = Pair::new();
    let (inner, to) = (pair.from.join("mount"), pair.to[0].dir.clone());
    fs::create_dir(&inner).unwrap();
    let _mounted = [&inner, &to].map(|dir| Mounted::new(&["-t", "tmpfs", "-o", "size=40m", "tmpfs"], dir));
    fs::write(inner.join("secret"), "of the host").unwrap();
    pair.transfer(Mode::Live, 0).unwrap();
    assert_eq!(fs::read_dir(&to).unwrap().count(), 0);

    fs::write(pair.from.join("large"), vec![1; 39 << 20]).unwrap();
    let error = pair.transfer(Mode::Live, 0).unwrap_err();
    assert_eq!(error.to_string(), "not enough free space: the copy needs 39.0 MiB, and 38.0 MiB are available");

    // This sender lies about its size.
    let bytes = vec![1; 32 * BLOCK_BYTES as usize];
    let mut updates =
        vec![Update::Begin { sizes: vec![0] }, Update::Pass, Update::File { name: b"f", len: 1 << 30, is_new: true }];
    updates.extend((0..170).map(|number| Update::Data { first: number * 32, bytes: &bytes }));
    let error = crate::receive(&Recorded::new(&updates, []), &mut pair.to, &Quiet).unwrap_err();
    assert!(matches!(error, CopyError::DiskFull), "{error}");
    assert!(fs::metadata(to.join("f")).unwrap().len() <= 39 << 20);
}

#[test]
fn hostile_sender_changes_nothing_outside_of_the_target() {
    let mut pair = Pair::new();
    let victim = pair.from.join("victim");
    fs::write(&victim, "safe").unwrap();
    let (outside, victim) = (pair.from.as_os_str().as_bytes(), victim.as_os_str().as_bytes());
    let attributes = Attributes::default;
    let link_to = |target: &[u8]| Update::Special {
        name: b"a",
        kind: Special::Symlink(target.to_vec()),
        attributes: attributes(),
    };
    let file = |name, is_new| Update::File { name, len: 4, is_new };
    let next_pass = || [Update::Leave { attributes: attributes() }, Update::Pass];
    let attacks: [Vec<Update<'_>>; 11] = [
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
        let mut updates = vec![Update::Begin { sizes: vec![0] }, Update::Pass];
        updates.extend(attack);
        updates.extend([Update::Data { first: 0, bytes: b"evil" }, Update::Close { attributes: attributes() }]);
        crate::receive(&Recorded::new(&updates, []), &mut pair.to, &Quiet).unwrap_err();
        assert_eq!(describe(&pair.from), before, "{updates:?}");
        assert_eq!(fs::metadata(OsStr::from_bytes(victim)).unwrap().nlink(), 1, "{updates:?}");
        remove_tree(&pair.to[0].dir).unwrap();
        fs::create_dir(&pair.to[0].dir).unwrap();
    }
    let without_pass = [Update::Begin { sizes: vec![0] }, Update::Finish { pause: PAUSE }];
    crate::receive(&Recorded::new(&without_pass, []), &mut pair.to, &Quiet).unwrap_err();
}

#[test]
fn progress_at_the_end_of_a_pass_does_not_fail_the_copy() {
    let mut pair = Pair::new();
    let mut source = crate::source::Source::new(&pair.from).unwrap();
    assert!(source.next(&mut || Ok(())).unwrap().is_some(), "the end of the root");
    assert!(source.next(&mut || panic!("the sender may report progress after the pass")).unwrap().is_none());

    let attributes = Attributes::read(&File::open(&pair.from).unwrap(), &pair.from.metadata().unwrap()).unwrap();
    let of_older_sender = [
        Update::Begin { sizes: vec![0] },
        Update::Pass,
        Update::Leave { attributes },
        Update::Progress { done_bytes: 0 },
        Update::Finish { pause: PAUSE },
    ];
    crate::receive(&Recorded::new(&of_older_sender, []), &mut pair.to, &Quiet).unwrap();
}

#[test]
fn rate_is_limited() {
    let mut pair = Pair::new();
    fs::write(pair.from.join("file"), vec![1; 300_000]).unwrap();
    let start = Instant::now();
    pair.transfer(Mode::Live, 1_000_000).unwrap();
    assert!(start.elapsed() >= Duration::from_millis(200));
}
