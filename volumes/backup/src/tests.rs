//! Tests of whole jobs. They need root, to set the owners of files.

mod damage;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, RusticResult};
use skep_model::backup::Backup;
use skep_model::units::Nanos;
use skep_model::work::{Access, ExpectedBackups, Peer, Place, WorkOutput};
use skep_model::{NodeId, OperationId, SecretBytes, Timestamp};
use tempfile::TempDir;

use crate::outcome::Result;
use crate::repository::{Repository, to_snapshot};
use crate::storage::directory::Directory;
use crate::storage::remote::Remote;
use crate::storage::{Kind, Storage as _};
use crate::{Destination, Job, Reading, Request, Server};

const OPERATION: OperationId = OperationId::from_u128(7);
const VERIFY: Job = Job::Verify { share: None, may_repair: true };

/// A repository and a volume in a temporary directory.
struct Setup {
    dir: TempDir,
    master_key: SecretBytes,
}

impl Setup {
    /// Creates a repository without a key file, which saves the time for scrypt.
    fn new() -> Self {
        let mut setup = Self::without_repository();
        setup.storage().prepare().unwrap();
        let credentials = rustic_core::Credentials::Masterkey(Default::default());
        let repository = Repository::new(Box::new(setup.storage()), Arc::default()).unwrap();
        let created = repository.map("create", |it| it.init(&credentials, &Default::default(), &Default::default()));
        setup.master_key = created.unwrap().master_key();
        setup
    }

    fn without_repository() -> Self {
        let setup = Self { dir: tempfile::tempdir().unwrap(), master_key: SecretBytes::default() };
        for name in ["volume", "restored"] {
            fs::create_dir(setup.path(name)).unwrap();
        }
        fs::write(setup.path("volume/table"), (0..300_000).map(|_| rand::random()).collect::<Vec<u8>>()).unwrap();
        setup
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    fn storage(&self) -> Directory {
        Directory(self.path("repository"))
    }

    fn open(&self, key: &str) -> Result<WorkOutput> {
        self.run_with_key(SecretBytes::new(key.into()), Job::Open { may_create: true })
    }

    fn run(&self, job: Job) -> Result<WorkOutput> {
        self.run_with_key(self.master_key.clone(), job)
    }

    fn run_with_key(&self, key: SecretBytes, job: Job) -> Result<WorkOutput> {
        let request = Request { place: Place::Directory(self.storage().describe()), key, job };
        request.execute(UnixStream::pair().unwrap().0, &Arc::default())
    }

    fn serve(&self, access: Access, expected: Option<ExpectedBackups>) -> UnixStream {
        let (client, stream) = UnixStream::pair().unwrap();
        let server = Server::new(Place::Directory(self.storage().describe()), access, expected);
        stream.set_nonblocking(true).unwrap();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { server.serve(tokio::net::UnixStream::from_std(stream).unwrap()).await })
        });
        client
    }

    fn run_remotely(&self, access: Access, job: Job) -> Result<WorkOutput> {
        self.run_through(self.serve(access, None), job)
    }

    fn run_through(&self, server: UnixStream, job: Job) -> Result<WorkOutput> {
        let peer = Peer { node: NodeId::from_u128(1), name: "n1".into(), addr: "10.0.0.1:7946".parse().unwrap() };
        Request { place: Place::Peer(peer), key: self.master_key.clone(), job }.execute(server, &Arc::default())
    }

    fn backup_job(&self, volume: &str) -> Job {
        let time = Timestamp::from_system(std::time::SystemTime::now());
        let backup = Backup { volume: volume.into(), replica: "1".into(), time, is_manual: true, ..Backup::default() };
        let comparison_interval = Nanos::from_secs(3600);
        let reading = Reading { states: vec![self.path(format!("state-{volume}"))], comparison_interval, pause: None };
        Job::BackUp { operation: OPERATION, dirs: vec![(self.path("volume"), backup)], reading }
    }

    fn back_up(&self, volume: &str) -> Backup {
        self.run(self.backup_job(volume)).unwrap().backups.remove(0)
    }

    fn restore_job(&self, snapshot: &str) -> Job {
        Job::Restore(vec![Destination { snapshot: snapshot.into(), dir: self.path("restored"), only: None }])
    }
}

/// Returns a line for each file below `dir`, with everything that a restore must keep.
fn describe(dir: &Path) -> Vec<String> {
    let meta = dir.symlink_metadata().unwrap();
    let mut attributes: Vec<_> =
        xattr::list(dir).unwrap().map(|name| (xattr::get(dir, &name).unwrap(), name)).collect();
    attributes.sort();
    let content = meta.is_file().then(|| crate::repository::hash(&fs::read(dir).unwrap()));
    let numbers = (meta.uid(), meta.gid(), meta.nlink(), meta.rdev(), meta.mtime(), meta.mtime_nsec());
    let mut lines =
        vec![format!(": {:o} {numbers:?} {attributes:?} {content:?} {:?}", meta.mode(), dir.read_link().ok())];
    for entry in meta.is_dir().then(|| fs::read_dir(dir).unwrap()).into_iter().flatten().map(|it| it.unwrap()) {
        lines.extend(describe(&entry.path()).iter().map(|line| format!("/{:?}{line}", entry.file_name())));
    }
    lines.sort();
    lines
}

fn add_awkward_files(volume: &Path) {
    let path = |name: &str| volume.join(name);
    fs::create_dir_all(path("a/empty")).unwrap();
    fs::write(path("a/program"), "#!/bin/sh").unwrap();
    fs::write(path("a.empty"), "").unwrap();
    fs::write(volume.join(OsStr::from_bytes(b"\xff \"quoted\\\n")), "name").unwrap();
    fs::hard_link(path("table"), path("a/link")).unwrap();
    symlink("/etc/passwd", path("symlink")).unwrap();
    lchown(path("symlink"), Some(5), Some(6)).unwrap();
    mknod(&path("fifo"), SFlag::S_IFIFO, Mode::S_IRUSR, 0).unwrap();
    mknod(&path("null"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 3)).unwrap();
    File::create(path("sparse")).unwrap().write_all_at(b"end", 3 << 20).unwrap();
    xattr::set(path("a/program"), "user.note", b"\0\xff").unwrap();
    // A default ACL: rwx for the owner, r-x for user 70, the group and the mask, and nothing for others.
    let acl = "02000000 01000700ffffffff 0200050046000000 04000500ffffffff 10000500ffffffff 20000000ffffffff";
    xattr::set(path("a"), "system.posix_acl_default", &hex::decode(acl.replace(' ', "")).unwrap()).unwrap();
    for (name, mode) in [("a/program", 0o6755), ("a/empty", 0o1777), ("", 0o700)] {
        lchown(path(name), Some(999), Some(998)).unwrap();
        fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
    }
}

#[test]
fn skep_and_restic_restore_all_kinds_of_files() {
    if !skep_test_support::is_root() || !skep_test_support::has_program("restic") {
        return;
    }
    let mut setup = Setup::without_repository();
    setup.master_key = setup.open("the key").unwrap().master_key;
    add_awkward_files(&setup.path("volume"));
    let (backup, expected) = (setup.back_up("pgdata"), describe(&setup.path("volume")));
    symlink("/", setup.path("restored/a")).unwrap();
    setup.run(setup.restore_job(&backup.snapshot)).unwrap();
    assert_eq!(describe(&setup.path("restored")), expected);
    assert!(setup.path("restored/sparse").metadata().unwrap().blocks() < 100);

    for arguments in [&["restore", &backup.snapshot, "--target", "restic"][..], &["check", "--read-data"]] {
        let mut restic = Command::new("restic");
        restic.args(["--no-cache", "--repo", "repository"]).args(arguments).current_dir(setup.dir.path());
        let output = restic.env("RESTIC_PASSWORD", "the key").output().expect("restic is installed");
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(describe(&setup.path("restic/volumes/pgdata")), expected);

    let error = setup.open("another key").unwrap_err();
    assert!(error.message.starts_with("wrong key") && !error.is_temporary, "{error:?}");
}

#[test]
fn repository_is_only_created_in_an_empty_place() {
    let setup = Setup::without_repository();
    fs::create_dir_all(setup.path("repository/photos")).unwrap();
    assert!(setup.open("key").unwrap_err().message.contains("is not empty"));
    assert_eq!(fs::read_dir(setup.path("repository")).unwrap().count(), 1);
}

#[test]
fn second_backup_only_adds_changes_even_if_size_and_time_are_the_same() {
    let setup = Setup::new();
    let write = |content: &str| {
        fs::write(setup.path("volume/state"), content).unwrap();
        File::open(setup.path("volume/state")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    };
    write("old");
    let first = setup.back_up("pgdata");
    write("new");
    let second = setup.back_up("pgdata");
    assert!(first.added.0 > 300_000 && second.added.0 < 3000 && second.size.0 == 300_003, "{first:?} {second:?}");
    assert_eq!(setup.run(Job::Find(OPERATION)).unwrap().backups, [first.clone(), second.clone()]);
    assert_eq!(setup.run(Job::Find(OperationId::from_u128(8))).unwrap().backups, []);
    for _ in 0..2 {
        assert_eq!(setup.run(Job::Prune(vec![first.snapshot.clone()])).unwrap().backups, std::slice::from_ref(&second));
    }
    setup.run(setup.restore_job(&second.snapshot)).unwrap();
    assert_eq!(describe(&setup.path("restored")), describe(&setup.path("volume")));
    assert_eq!(setup.run(VERIFY).unwrap().backups, [second]);
}

#[test]
fn unreadable_file_fails_the_backup_and_leaves_no_snapshot() {
    let setup = Setup::new();
    xattr::set(setup.path("volume/table"), OsStr::from_bytes(b"user.\xff"), b"").unwrap();
    let error = setup.run(setup.backup_job("pgdata")).unwrap_err();
    assert!(error.message.starts_with("cannot read \"/volumes/pgdata/table\""), "{error:?}");
    assert!(setup.storage().list(Kind::Snapshot).unwrap().is_empty());
}

#[test]
fn file_with_too_many_holes_fails_the_backup() {
    let setup = Setup::new();
    File::create(setup.path("volume/sparse")).unwrap().set_len(5 << 40).unwrap();
    assert!(setup.run(setup.backup_job("pgdata")).unwrap_err().message.contains("4 TiB of holes"));
}

#[test]
fn server_only_accepts_the_snapshots_that_were_ordered() {
    let setup = Setup::new();
    let job = setup.backup_job("pgdata");
    let Job::BackUp { dirs, .. } = &job else { unreachable!() };
    let ordered = Backup { set: Some(OPERATION), ..dirs[0].1.clone() };
    let serve = |backup: Backup| {
        let expected = ExpectedBackups { master_key: setup.master_key.clone(), backups: vec![backup] };
        setup.serve(Access::Append, Some(expected))
    };
    for other in [
        Backup { volume: "uploads".into(), ..ordered.clone() },
        Backup { time: Timestamp::from_nanos(i64::MAX / 2), ..ordered.clone() },
        Backup { cluster: Some(skep_model::ClusterId::from_u128(1)), ..ordered.clone() },
    ] {
        assert!(setup.run_through(serve(other), job.clone()).unwrap_err().message.contains("not allowed"));
    }
    let mut postdated = job.clone();
    if let Job::BackUp { dirs, .. } = &mut postdated {
        dirs[0].1.time = ordered.time.plus(std::time::Duration::from_secs(24 * 3600));
    }
    assert!(setup.run_through(serve(ordered.clone()), postdated).unwrap_err().message.contains("not allowed"));
    let server = serve(ordered);
    setup.run_through(server.try_clone().unwrap(), job.clone()).unwrap();
    setup.run_through(server, job).unwrap_err();
    assert_eq!(setup.storage().list(Kind::Snapshot).unwrap().len(), 1);
}

#[test]
fn server_enforces_the_access_of_its_client() {
    let setup = Setup::new();
    let is_refused = |result: Result<WorkOutput>| result.unwrap_err().message.contains("not allowed");
    assert!(is_refused(setup.run_remotely(Access::Read, setup.backup_job("pgdata"))));
    let backup = setup.run_remotely(Access::Append, setup.backup_job("pgdata")).unwrap().backups.remove(0);
    assert!(is_refused(setup.run_remotely(Access::Append, Job::Prune(vec![backup.snapshot.clone()]))));
    let client = Remote::new("n1", setup.serve(Access::Append, None)).unwrap();
    for kind in [Kind::Config, Kind::Snapshot, Kind::Index, Kind::Pack] {
        client.write(client.list(kind).unwrap()[0].name, "other content".into()).unwrap_err();
    }
    setup.run_remotely(Access::Read, setup.restore_job(&backup.snapshot)).unwrap();
    assert_eq!(describe(&setup.path("restored")), describe(&setup.path("volume")));
    assert_eq!(setup.run_remotely(Access::Full, Job::Prune(vec![backup.snapshot])).unwrap().backups, []);
}

/// A snapshot's entries, each with its directory.
struct Forgery(Vec<(&'static str, Node)>);

impl ReadSource for Forgery {
    type Open = &'static [u8];
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<Self::Open>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entry = |(dir, node): &(&str, Node)| {
            Ok(ReadSourceEntry { path: Path::new(dir).join("name"), node: node.clone(), open: Some(&b"forged"[..]) })
        };
        Vec::from_iter(self.0.iter().map(entry)).into_iter()
    }
}

#[test]
fn forged_snapshot_writes_nothing_outside_of_the_copy() {
    let node = |name: &str, kind| Node::new_node(name.as_ref(), kind, Metadata::default());
    let link = |target: &str| ("/volumes/v", node("link", NodeType::from_link(target.as_ref())));
    let cases = [
        vec![("/volumes/v", node("../escaped", NodeType::File))],
        vec![link(".."), ("/volumes/v", node("link/escaped", NodeType::File))],
        vec![link(".."), ("/volumes/v/link", node("escaped", NodeType::File))],
        vec![link("../escaped"), ("/volumes/v", node("link", NodeType::File))],
    ];
    for entries in cases {
        let setup = Setup::new();
        let repository = Repository::new(Box::new(setup.storage()), Arc::default()).unwrap();
        let repository = repository.open_with_master_key(&setup.master_key).unwrap();
        let repository = repository.map("index", rustic_core::Repository::to_indexed_ids).unwrap();
        let snapshot = to_snapshot(&Backup { volume: "v".into(), ..Backup::default() }, OPERATION);
        let options = BackupOptions::default();
        let snapshot = repository.rustic.archive(&options, &Forgery(entries), snapshot, &["/".into()]).unwrap();
        repository.backend.commit().unwrap();
        let message = setup.run(setup.restore_job(snapshot.id.to_hex().as_str())).unwrap_err().message;
        assert!(message.contains("invalid file name") || message.contains("File exists"), "{message}");
        assert!(!setup.path("escaped").exists());
    }
}

#[test]
fn backup_is_not_older_than_the_data_in_it() {
    let setup = Setup::new();
    let job = setup.backup_job("pgdata");
    fs::write(setup.path("volume/late"), "written after the backup was ordered").unwrap();
    let written_at = Timestamp::from_system(std::time::SystemTime::now());
    assert!(setup.run(job).unwrap().backups[0].time >= written_at);
}
