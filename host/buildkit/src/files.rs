//! Transfer of files from the client's directories (BuildKit's `FileSync` protocol).
//!
//! The client sends metadata of all files, sorted by path. The position of a file in this list is
//! its number. The daemon then requests the content of those files that differ from its cached
//! copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use skep_buildkit_protocol::session::file_sync_client::FileSyncClient;
use skep_buildkit_protocol::session::packet::Type;
use skep_buildkit_protocol::session::{Packet, Stat};
use skep_model::with_causes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue, MetadataMap};

use super::session::Session;

/// The maximum number of files that are transferred at the same time.
const TRANSFERS_MAX: usize = 64;
/// The maximum number of received packets that wait to be written to disk. A packet has about 32
/// KiB.
const QUEUED_PACKETS_MAX: usize = 64;
/// The number of unreadable directories that a transfer skips. It fails at the next one.
const UNREADABLE_DIRS_MAX: usize = 32;

/// Bits of Go's `os.FileMode` for file types, and for permission bits that differ from POSIX.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;
const OTHER_KINDS: u32 = 1 << 26 | 1 << 25 | 1 << 24 | 1 << 21 | 1 << 19;
const SPECIAL: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];

/// Selects files of a client's directory.
#[derive(Default)]
pub(super) struct FileSelection<'a> {
    /// The client's name for the directory.
    pub(super) dir: &'a str,
    /// The paths to transfer, including the targets of their symbolic links. Empty selects all
    /// files.
    pub(super) paths: Vec<String>,
    /// Patterns of excluded files, as in `.dockerignore`.
    pub(super) excluded: Vec<String>,
}

/// Fetches files of a client's directory. Adds the number of received bytes to `bytes`.
///
/// If a path has a wildcard, the client opens all directories, and fails at one that it cannot read. Unless that
/// directory is selected, the transfer is repeated without it.
pub(super) async fn receive(
    session: &Session,
    mut selection: FileSelection<'_>,
    into: &Path,
    bytes: Arc<AtomicU64>,
) -> Result<(), Status> {
    let mut listed = BTreeSet::new();
    let mut result = transfer(session, &selection, into, &bytes, &mut listed).await;
    'directories: for _ in 0..UNREADABLE_DIRS_MAX {
        let Some(unreadable) = unreadable_dir(&result) else { break };

        // The path starts with that of the context, which only the client knows. Try its endings, longest first.
        let names = Vec::from_iter(unreadable.split('/').filter(|name| !["", ".", ".."].contains(name)));
        for ending in (0..names.len()).map(|start| names[start..].join("/")) {
            if listed.contains(Path::new(&ending)) {
                break;
            }
            selection.excluded.push(ending);
            result = transfer(session, &selection, into, &bytes, &mut listed).await;
            if unreadable_dir(&result).as_ref() != Some(&unreadable) {
                continue 'directories;
            }
            selection.excluded.pop();
        }
        break;
    }
    result
}

/// Returns the client's path that a transfer was not allowed to open. The protocol only has the text of Go's error.
fn unreadable_dir(result: &Result<(), Status>) -> Option<String> {
    let (_, rest) = result.as_ref().err()?.message().split_once("open ")?;
    let path = rest.strip_suffix(": permission denied")?;
    // As a pattern, such a path could exclude other files.
    (!path.contains(['*', '?', '[', '!', '\\'])).then(|| path.to_owned())
}

/// Runs one transfer. Sets `listed` to the paths that the client has selected, even if it fails.
async fn transfer(
    session: &Session,
    selection: &FileSelection<'_>,
    into: &Path,
    bytes: &AtomicU64,
    listed: &mut BTreeSet<PathBuf>,
) -> Result<(), Status> {
    let (requests, requested) = mpsc::channel(TRANSFERS_MAX * 2);
    let mut request = tonic::Request::new(ReceiverStream::new(requested));
    let header = request.metadata_mut();
    put(header, "dir-name", &[selection.dir.to_owned()])?;
    put(header, "followpaths", &selection.paths)?;
    put(header, "exclude-patterns", &selection.excluded)?;
    let (channel, origin) = session.channel();
    let mut client = FileSyncClient::with_origin(channel, origin).max_decoding_message_size(MESSAGE_LEN_MAX);
    let mut packets = client.diff_copy(request).await?.into_inner();
    let (incoming, mut arrived) = mpsc::channel::<Packet>(QUEUED_PACKETS_MAX);
    let mut receiver = FileReceiver::new(into.to_owned(), requests);
    let writing = tokio::task::spawn_blocking(move || {
        let taken = std::iter::from_fn(|| arrived.blocking_recv()).try_for_each(|packet| receiver.take(packet));
        (taken.and_then(|()| receiver.finish()), receiver.seen)
    });
    let receiving = async move {
        while let Some(packet) = packets.message().await? {
            bytes.fetch_add(packet.data.len() as u64, Ordering::Relaxed);
            // Sending fails if the task that writes the files has failed. Its error is returned below.
            if incoming.send(packet).await.is_err() {
                break;
            }
        }
        Ok::<_, Status>(())
    };
    let received = receiving.await;
    let (written, seen) = writing.await.map_err(|error| Status::internal(error.to_string()))?;
    *listed = seen;
    match written {
        // The stream's error says why the transfer is incomplete.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && received.is_err() => received,
        Err(error) => Err(Status::internal(format!("files of {}: {}", selection.dir, with_causes(&error)))),
        Ok(()) => received,
    }
}

const MESSAGE_LEN_MAX: usize = 16 << 20;

/// Adds values to the request's metadata. If any value is not printable ASCII, all are URL-encoded.
fn put(header: &mut MetadataMap, key: &'static str, values: &[String]) -> Result<(), Status> {
    let is_plain = |value: &String| value.bytes().all(|byte| (b' '..=b'~').contains(&byte));
    let plain = values.iter().all(is_plain);
    for value in values {
        let text = if plain { value.clone() } else { skep_model::escape(value) };
        let value = AsciiMetadataValue::try_from(text).map_err(|error| Status::internal(error.to_string()))?;
        header.append(AsciiMetadataKey::from_static(key), value);
    }
    if !plain {
        let key = AsciiMetadataKey::from_bytes(format!("{key}-encoded").as_bytes());
        header.insert(key.map_err(|error| Status::internal(error.to_string()))?, AsciiMetadataValue::from_static("1"));
    }
    Ok(())
}

/// Writes the received files to disk.
struct FileReceiver {
    root: PathBuf,
    requests: mpsc::Sender<Packet>,
    /// The number of files whose metadata the client has sent so far.
    listed: u32,
    is_list_complete: bool,
    /// Directories created by this transfer. Files are only written into these, so that no symbolic
    /// link can redirect them to other places.
    dirs: BTreeSet<PathBuf>,
    files: BTreeSet<PathBuf>,
    /// All paths that the client has listed in this transfer.
    seen: BTreeSet<PathBuf>,
    /// Files whose content must still be requested.
    waiting: VecDeque<(u32, PathBuf, Stat)>,
    /// Files whose content was requested and is being received.
    open: BTreeMap<u32, (fs::File, Stat)>,
    is_done: bool,
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

impl FileReceiver {
    fn new(root: PathBuf, requests: mpsc::Sender<Packet>) -> Self {
        Self {
            root,
            requests,
            listed: 0,
            is_list_complete: false,
            dirs: BTreeSet::from([PathBuf::new()]),
            files: BTreeSet::new(),
            seen: BTreeSet::new(),
            waiting: VecDeque::new(),
            open: BTreeMap::new(),
            is_done: false,
        }
    }

    fn take(&mut self, packet: Packet) -> io::Result<()> {
        match packet.r#type() {
            Type::Stat => match packet.stat {
                Some(stat) => self.list(stat)?,
                None => self.is_list_complete = true,
            },
            Type::Data => self.write(packet.id, &packet.data)?,
            Type::Fin => return Ok(()),
            Type::Err => return Err(invalid(String::from_utf8_lossy(&packet.data).into_owned())),
            Type::Req => return Err(invalid("unexpected request for a file from the client")),
        }
        self.request_files()
    }

    fn list(&mut self, stat: Stat) -> io::Result<()> {
        let number = self.listed;
        self.listed += 1;
        let path = PathBuf::from(&stat.path);
        let plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let parent = path.parent().unwrap_or_else(|| Path::new(""));
        if !plain || path.is_empty() || !self.dirs.contains(parent) {
            return Err(invalid(format!("{:?} is not in a directory that was listed before", stat.path)));
        }
        if !self.seen.insert(path.clone()) {
            return Err(invalid(format!("{:?} is listed twice", stat.path)));
        }
        let target = self.root.join(&path);
        let before = fs::symlink_metadata(&target).ok();
        if stat.mode & DIRECTORY != 0 {
            if !before.is_some_and(|meta| meta.is_dir()) {
                remove(&target)?;
                fs::create_dir(&target)?;
            }
            fs::set_permissions(&target, fs::Permissions::from_mode(posix_mode(stat.mode)))?;
            self.dirs.insert(path);
        } else if stat.mode & SYMLINK != 0 {
            remove(&target)?;
            symlink(&stat.link, &target)?;
        } else if stat.mode & OTHER_KINDS != 0 {
            // Sockets, pipes and devices cannot be copied by a build.
            remove(&target)?;
        } else if stat.link.is_empty() {
            if !before.is_some_and(|meta| is_same(&meta, &stat)) {
                remove(&target)?;
                fs::File::create_new(&target)?;
                self.waiting.push_back((number, target, stat));
            }
            self.files.insert(path);
        } else {
            let linked = PathBuf::from(&stat.link);
            if !self.files.contains(&linked) {
                return Err(invalid(format!(
                    "{:?} is a hard link to {:?}, which was not listed before",
                    stat.path, stat.link
                )));
            }
            remove(&target)?;
            fs::hard_link(self.root.join(linked), &target)?;
            self.files.insert(path);
        }
        Ok(())
    }

    fn write(&mut self, number: u32, data: &[u8]) -> io::Result<()> {
        let (file, stat) =
            self.open.get_mut(&number).ok_or_else(|| invalid("received content that was not requested"))?;
        if !data.is_empty() {
            return file.write_all(data);
        }
        file.set_permissions(fs::Permissions::from_mode(posix_mode(stat.mode)))?;
        file.set_modified(modified(stat))?;
        self.open.remove(&number);
        Ok(())
    }

    /// Requests the content of the next files, or tells the client that the transfer is complete.
    fn request_files(&mut self) -> io::Result<()> {
        while self.open.len() < TRANSFERS_MAX
            && let Some((number, path, stat)) = self.waiting.pop_front()
        {
            self.open.insert(number, (fs::File::options().write(true).open(path)?, stat));
            self.send(Packet { r#type: Type::Req.into(), id: number, ..Packet::default() });
        }
        if self.is_list_complete && self.open.is_empty() && !self.is_done {
            self.is_done = true;
            self.send(Packet { r#type: Type::Fin.into(), ..Packet::default() });
        }
        Ok(())
    }

    fn send(&self, packet: Packet) {
        // If the client has stopped reading, its remaining packets say why.
        drop(self.requests.blocking_send(packet));
    }

    /// Removes files from earlier builds that the client did not list in this transfer.
    fn finish(&self) -> io::Result<()> {
        if !self.is_done {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the client closed the connection before the transfer was complete",
            ));
        }
        for dir in &self.dirs {
            for entry in fs::read_dir(self.root.join(dir))? {
                let name = entry?.file_name();
                if !self.seen.contains(&dir.join(&name)) {
                    remove(&self.root.join(dir).join(name))?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a file on disk has the size, mode and modification time that the client sent.
fn is_same(meta: &fs::Metadata, stat: &Stat) -> bool {
    // A time in whole seconds comes from an archive or a reproducible build, where other content may have the same time.
    meta.is_file()
        && stat.modified % 1_000_000_000 != 0
        && i64::try_from(meta.len()) == Ok(stat.size)
        && meta.permissions().mode() & 0o7777 == posix_mode(stat.mode)
        && meta.modified().is_ok_and(|time| time == modified(stat))
}

fn modified(stat: &Stat) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(u64::try_from(stat.modified).unwrap_or(0))
}

/// Removes a file or directory if it exists.
fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => skep_host_files::removal::remove_tree(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn posix_mode(mode: u32) -> u32 {
    let special = SPECIAL.iter().filter(|(go, _)| mode & go != 0).map(|(_, posix)| posix);
    special.fold(mode & 0o777, |mode, bit| mode | bit)
}

/// Returns a file's mode in the format of Go, or `None` for sockets, pipes and devices.
pub(super) fn go_mode(meta: &fs::Metadata) -> Option<u32> {
    let mode = meta.permissions().mode();
    let kind = match (meta.is_file(), meta.is_dir(), meta.is_symlink()) {
        (true, ..) => 0,
        (_, true, _) => DIRECTORY,
        (.., true) => SYMLINK,
        _ => return None,
    };
    let special = SPECIAL.iter().filter(|(_, posix)| mode & posix != 0).map(|(go, _)| go);
    Some(special.fold(kind | mode & 0o777, |mode, bit| mode | bit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(path: &str, mode: u32, link: &str) -> Packet {
        let stat = Stat { path: path.into(), mode, link: link.into(), modified: 1_500_000_000, ..Stat::default() };
        Packet { stat: Some(stat), ..Packet::default() }
    }

    fn data(id: u32, text: &str) -> Packet {
        Packet { r#type: Type::Data.into(), id, data: text.into(), ..Packet::default() }
    }

    fn received(packets: Vec<Packet>, into: &Path) -> (io::Result<()>, Vec<(Type, u32)>) {
        let (requests, mut requested) = mpsc::channel(100);
        let mut receiver = FileReceiver::new(into.to_owned(), requests);
        let responses =
            packets.into_iter().try_for_each(|packet| receiver.take(packet)).and_then(|()| receiver.finish());
        drop(receiver);
        let mut sent = Vec::new();
        while let Ok(packet) = requested.try_recv() {
            sent.push((packet.r#type(), packet.id));
        }
        (responses, sent)
    }

    #[test]
    fn listed_files_are_received_with_content_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let packets = vec![
            stat("d", DIRECTORY | 0o750, ""),
            stat("d/f", 0o640 | 1 << 23, ""),
            stat("d/g", 0o640, "d/f"),
            stat("l", SYMLINK | 0o777, "/etc/passwd"),
            stat("p", 1 << 25 | 0o600, ""),
            Packet::default(),
            data(1, "hal"),
            data(1, "lo"),
            data(1, ""),
        ];
        let (responses, sent) = received(packets, dir.path());
        responses.unwrap();
        assert_eq!(sent, [(Type::Req, 1), (Type::Fin, 0)]);
        assert_eq!(fs::read_to_string(dir.path().join("d/g")).unwrap(), "hallo");
        let meta = fs::metadata(dir.path().join("d/f")).unwrap();
        assert_eq!(meta.permissions().mode() & 0o7777, 0o4640);
        assert_eq!(meta.modified().unwrap(), SystemTime::UNIX_EPOCH + Duration::from_millis(1500));
        assert_eq!(fs::read_link(dir.path().join("l")).unwrap(), Path::new("/etc/passwd"));
        assert!(!dir.path().join("p").exists());
    }

    #[test]
    fn unchanged_files_are_not_transferred_again() {
        let dir = tempfile::tempdir().unwrap();
        let sized = |path: &str, size: i64| {
            let mut packet = stat(path, 0o644, "");
            packet.stat.as_mut().unwrap().size = size;
            packet
        };
        let first = vec![
            stat("d", DIRECTORY | 0o755, ""),
            sized("d/f", 3),
            stat("e", DIRECTORY | 0o755, ""),
            stat("g", SYMLINK | 0o777, "/etc"),
            sized("h", 3),
            sized("i", 3),
            Packet::default(),
            data(1, "one"),
            data(1, ""),
            data(4, "two"),
            data(4, ""),
            data(5, "six"),
            data(5, ""),
        ];
        received(first, dir.path()).0.unwrap();
        // "d/f" is unchanged, "e" became a file, "g" became a directory, "h" has grown, and "i" is
        // gone.
        let second = vec![
            stat("d", DIRECTORY | 0o755, ""),
            sized("d/f", 3),
            sized("e", 0),
            stat("g", DIRECTORY | 0o755, ""),
            sized("g/x", 1),
            sized("h", 4),
            Packet::default(),
            data(2, ""),
            data(4, "x"),
            data(4, ""),
            data(5, "four"),
            data(5, ""),
        ];
        let (responses, sent) = received(second, dir.path());
        responses.unwrap();
        assert_eq!(sent, [(Type::Req, 2), (Type::Req, 4), (Type::Req, 5), (Type::Fin, 0)]);
        for (path, want) in [("d/f", "one"), ("e", ""), ("g/x", "x"), ("h", "four")] {
            assert_eq!(fs::read_to_string(dir.path().join(path)).unwrap(), want, "{path}");
        }
        assert!(!dir.path().join("i").exists());
        assert!(!Path::new("/etc/x").exists());
    }

    #[test]
    fn file_with_a_fixed_date_is_always_transferred() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["one", "two"] {
            let stat = Stat { path: "f".into(), mode: 0o644, size: 3, modified: 1_000_000_000, ..Stat::default() };
            let listed = Packet { stat: Some(stat), ..Packet::default() };
            received(vec![listed, Packet::default(), data(0, text), data(0, "")], dir.path()).0.unwrap();
        }
    }

    #[test]
    fn files_cannot_be_written_outside_the_directory() {
        for packets in [
            vec![stat("../f", 0o600, "")],
            vec![stat("/f", 0o600, "")],
            vec![stat("", 0o600, "")],
            vec![stat("d/f", 0o600, "")],
            vec![stat("l", SYMLINK, "/"), stat("l/f", 0o600, "")],
            vec![stat("l", SYMLINK, "/etc/passwd"), stat("l", 0o600, "")],
            vec![stat("h", 0o600, "../outside")],
            vec![stat("h", 0o600, "/etc/passwd")],
            vec![stat("f", 0o600, ""), stat("f", DIRECTORY, "")],
            vec![data(7, "x")],
            vec![Packet { r#type: Type::Err.into(), data: "no".into(), ..Packet::default() }],
            // The packet that ends the file list is missing.
            vec![stat("f", 0o600, ""), data(0, "")],
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("in")).unwrap();
            fs::write(dir.path().join("outside"), "").unwrap();
            let what = format!("{packets:?}");
            let (responses, _) = received(packets, &dir.path().join("in"));
            assert!(responses.is_err(), "{what}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "{what}");
        }
    }
}
