//! Reads a container's log files, the oldest first, and follows them across rotations.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flate2::read::GzDecoder;
use skep_errors::with_causes;
use skep_units::Timestamp;
use tokio::sync::mpsc;

use super::config::FileFormat;
use super::file::{self, compressed, numbered};
use super::{LogLine, Stream};

/// Options for reading a log.
#[derive(Clone, Debug)]
pub struct LogReadOptions {
    pub stdout: bool,
    pub stderr: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The number of lines to return from the end. `None` returns all lines.
    pub tail: Option<usize>,
    /// Whether to wait for new lines until the container exits.
    pub follow: bool,
}

/// Receives the lines of a log.
pub type LogStream = mpsc::Receiver<LogLine>;

/// The interval at which a file is checked for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const QUEUED_LINES_MAX: usize = 256;

/// Reads a container's log in a new thread. While following the log, `ended` returns whether the
/// container has exited.
pub fn read(
    path: PathBuf,
    format: FileFormat,
    options: LogReadOptions,
    ended: impl Fn() -> bool + Send + 'static,
) -> LogStream {
    let (lines, stream) = mpsc::channel(QUEUED_LINES_MAX);
    // Open the file before returning, so that it can be read completely even if the container is
    // removed immediately.
    let current = File::open(&path).ok();
    let reader = LogReader { path, format, options, ended: Box::new(ended), lines };
    std::thread::Builder::new()
        .name("log-reader".into())
        .spawn(move || {
            if let Err(error) = reader.run(current) {
                tracing::warn!(path = %reader.path.display(), error = with_causes(&error), "cannot read a container's log");
            }
        })
        .expect("a thread can be started");
    stream
}

struct LogReader {
    path: PathBuf,
    format: FileFormat,
    options: LogReadOptions,
    ended: Box<dyn Fn() -> bool + Send>,
    lines: mpsc::Sender<LogLine>,
}

impl LogReader {
    fn run(&self, current: Option<File>) -> io::Result<()> {
        let mut last: VecDeque<LogLine> = VecDeque::new();
        let mut deliver = |line: LogLine| match self.options.tail {
            _ if !self.is_selected(&line) => true,
            None => self.lines.blocking_send(line).is_ok(),
            Some(tail) => {
                last.push_back(line);
                if last.len() > tail {
                    last.pop_front();
                }
                true
            }
        };
        let current = current.or_else(|| self.wait_for_file());
        for rotated in self.files_between(None, current.as_ref())? {
            self.drain_rotated(&rotated, &mut deliver);
        }
        let Some(file) = current else { return Ok(()) };
        let mut reader = BufReader::new(file);
        self.drain_open(&mut reader, &mut deliver)?;
        for line in last {
            if self.lines.blocking_send(line).is_err() {
                return Ok(());
            }
        }
        if self.options.follow { self.follow(reader) } else { Ok(()) }
    }

    /// Delivers new lines until the container has exited or the receiver is dropped.
    fn follow(&self, mut reader: BufReader<File>) -> io::Result<()> {
        let mut deliver = |line: LogLine| !self.is_selected(&line) || self.lines.blocking_send(line).is_ok();
        while !self.lines.is_closed() {
            // Check for an exit or a rotation before reading. After either event, the open file is
            // complete, so the read cannot miss its last lines.
            let has_exited = (self.ended)();
            let is_rotated = is_replaced(&self.path, reader.get_ref())?;
            self.drain_open(&mut reader, &mut deliver)?;
            if is_rotated {
                let Some(current) = self.wait_for_file() else { break };
                // The log may have been rotated several times since the last read, so read all
                // files between the open file and the current file.
                for rotated in self.files_between(Some(reader.get_ref()), Some(&current))? {
                    self.drain_rotated(&rotated, &mut deliver);
                }
                reader = BufReader::new(current);
            } else if has_exited {
                break;
            } else {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Returns the rotated files that were written after `older` and before `newer`, the oldest
    /// first. Rewinds both files.
    ///
    /// Files are identified by the time of their first line, because rotation changes their names
    /// and compression changes their inodes.
    fn files_between(&self, older: Option<&File>, newer: Option<&File>) -> io::Result<Vec<RotatedFile>> {
        let candidates = RotatedFile::open_all(&self.path);
        let start_time = |file: Option<&File>| {
            let Some(mut file) = file else { return Ok(None) };
            file.rewind()?;
            let time = self.start_time(BufReader::new(file))?;
            file.rewind().map(|()| time)
        };
        let (older, newer) = (start_time(older)?, start_time(newer)?);
        let mut files = Vec::new();
        let mut seen = BTreeSet::new();
        for file in candidates {
            let Ok(Some(time)) = self.start_time(file.reader()?) else { continue };
            if Some(time) == older {
                break;
            }
            if Some(time) == newer {
                // `newer` has been rotated too. The files collected so far were written after
                // `newer`, so discard them.
                files.clear();
            } else if seen.insert(time) {
                files.push(file);
            }
        }
        files.reverse();
        Ok(files)
    }

    /// Returns the time of a file's first line, or `None` if the file has no lines.
    fn start_time(&self, mut reader: impl BufRead) -> io::Result<Option<Timestamp>> {
        let mut time = None;
        self.drain(&mut reader, &mut |line| {
            time = Some(line.time);
            false
        })?;
        Ok(time)
    }

    fn is_selected(&self, line: &LogLine) -> bool {
        let options = &self.options;
        (match line.stream {
            Stream::Stdout => options.stdout,
            Stream::Stderr => options.stderr,
        }) && options.since.is_none_or(|since| line.time >= since)
            && options.until.is_none_or(|until| line.time <= until)
    }

    /// Opens the current file. While following a log, waits until the file exists.
    fn wait_for_file(&self) -> Option<File> {
        loop {
            let has_exited = (self.ended)();
            match File::open(&self.path) {
                Ok(file) => return Some(file),
                Err(_) if self.options.follow && !has_exited && !self.lines.is_closed() => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(_) => return None,
            }
        }
    }

    /// Delivers the lines of a rotated file. If it is damaged, the later files can still be read.
    fn drain_rotated(&self, file: &RotatedFile, deliver: &mut dyn FnMut(LogLine) -> bool) {
        if let Err(error) = file.reader().and_then(|mut reader| self.drain(&mut reader, deliver)) {
            tracing::warn!(path = %self.path.display(), error = with_causes(&error), "skipped a damaged part of a container's log");
        }
    }

    /// Delivers all complete lines of the current file. An incomplete line will be read again by
    /// the next call.
    fn drain_open(&self, reader: &mut BufReader<File>, deliver: &mut dyn FnMut(LogLine) -> bool) -> io::Result<()> {
        let incomplete_len = self.drain(reader, deliver)?;
        if incomplete_len > 0 {
            reader.seek(SeekFrom::Current(-i64::try_from(incomplete_len).map_err(io::Error::other)?))?;
        }
        Ok(())
    }

    /// Delivers all complete lines. Returns the number of bytes read from an incomplete last line.
    fn drain(&self, reader: &mut impl BufRead, deliver: &mut dyn FnMut(LogLine) -> bool) -> io::Result<usize> {
        let mut bytes = Vec::new();
        loop {
            bytes.clear();
            let line = match self.format {
                FileFormat::Json => {
                    let len = reader.read_until(b'\n', &mut bytes)?;
                    if !bytes.ends_with(b"\n") {
                        return Ok(len);
                    }
                    // Skip damaged lines, which a full disk may cause.
                    serde_json::from_slice(&bytes).ok()
                }
                FileFormat::Binary => match file::read_record(reader, &mut bytes)? {
                    Some(line) => Some(line),
                    None => return Ok(bytes.len()),
                },
            };
            if let Some(line) = line
                && !deliver(line)
            {
                return Ok(0);
            }
        }
    }
}

/// An open log file that is no longer written to.
struct RotatedFile {
    file: File,
    is_compressed: bool,
}

impl RotatedFile {
    /// Opens all rotated files of a log, the newest first. A concurrent rotation can cause duplicates.
    fn open_all(path: &Path) -> Vec<Self> {
        let open = |number| {
            let path = numbered(path, number);
            let plain = File::open(&path).map(|file| Self { file, is_compressed: false });
            plain.or_else(|_| File::open(compressed(&path)).map(|file| Self { file, is_compressed: true })).ok()
        };
        // Skip a single missing file number, because a concurrent rotation leaves a gap while it
        // renames the files.
        (1..).map_while(|number| open(number).or_else(|| open(number + 1))).collect()
    }

    /// Returns the uncompressed content from its beginning.
    fn reader(&self) -> io::Result<Box<dyn BufRead + '_>> {
        let mut file = &self.file;
        file.rewind()?;
        Ok(if self.is_compressed {
            Box::new(BufReader::new(GzDecoder::new(file)))
        } else {
            Box::new(BufReader::new(file))
        })
    }
}

/// Returns whether another file has replaced `open` at `path`.
fn is_replaced(path: &Path, open: &File) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(now) => Ok(now.ino() != open.metadata()?.ino()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn damaged_rotated_files_do_not_hide_the_rest_of_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let line = |text: &str, nanos| {
            let line = LogLine { text: text.into(), stream: Stream::Stdout, time: Timestamp::from_nanos(nanos) };
            serde_json::to_string(&line).unwrap() + "\n"
        };
        fs::write(&path, line("new", 2)).unwrap();
        fs::write(compressed(&numbered(&path, 1)), "").unwrap();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
        encoder.write_all(line("old", 1).repeat(10_000).as_bytes()).unwrap();
        let whole = encoder.finish().unwrap();
        fs::write(compressed(&numbered(&path, 2)), &whole[..whole.len() / 2]).unwrap();

        let options =
            LogReadOptions { stdout: true, stderr: true, since: None, until: None, tail: None, follow: false };
        let mut lines = read(path, FileFormat::Json, options, || true);
        let mut texts = Vec::from_iter(std::iter::from_fn(|| Some(lines.blocking_recv()?.text)));
        texts.dedup();
        assert_eq!(texts, ["old", "new"]);
    }
}
