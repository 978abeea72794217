//! Writes log files and rotates them: `log` is the current file, and `log.1` the latest rotated
//! one. Rotated files may be compressed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use flate2::Compression;
use flate2::write::GzEncoder;
use skep_units::Timestamp;

use super::config::{FileFormat, LogConfig};
use super::{LogLine, Stream};

/// Writes lines to the current log file, and rotates it when it has reached its maximum size.
pub(super) struct LogFile {
    path: PathBuf,
    format: FileFormat,
    max_size_bytes: u64,
    max_files: u32,
    compress: bool,
    file: File,
    len: u64,
    /// The thread that compresses the latest rotated file.
    compression: Option<JoinHandle<()>>,
    /// The stream and the time of the last line, and the JSON after its text.
    json_end: (Option<(Stream, Timestamp)>, Vec<u8>),
}

impl LogFile {
    pub(super) fn open(path: &Path, format: FileFormat, config: &LogConfig) -> io::Result<Self> {
        let file = open_append(path)?;
        if format == FileFormat::Binary {
            // Remove an incomplete record at the end, which a crash of the host may have left. It
            // would make later records unreadable.
            file.set_len(complete_records_len(path)?)?;
        }
        let len = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            format,
            max_size_bytes: config.max_size_bytes,
            max_files: config.max_files,
            compress: config.compress,
            file,
            len,
            compression: None,
            json_end: (None, Vec::new()),
        })
    }

    /// Encodes a line and appends it to `batch`.
    pub(super) fn encode(&mut self, batch: &mut Vec<u8>, stream: Stream, line: &[u8], at: Timestamp, attrs: &[u8]) {
        match self.format {
            FileFormat::Json => {
                // Formatting the time takes longer than the rest, and the lines of one write share it.
                if self.json_end.0 != Some((stream, at)) {
                    let mut end = format!(r#","stream":"{}","time":"{at}""#, stream.as_str()).into_bytes();
                    if !attrs.is_empty() {
                        end.extend_from_slice(b",\"attrs\":");
                        end.extend_from_slice(attrs);
                    }
                    end.extend_from_slice(b"}\n");
                    self.json_end = (Some((stream, at)), end);
                }
                batch.extend_from_slice(b"{\"log\":");
                let text =
                    str::from_utf8(line).map_or_else(|_| String::from_utf8_lossy(line), std::borrow::Cow::Borrowed);
                serde_json::to_writer(&mut *batch, &text).expect("a text is always JSON");
                batch.extend_from_slice(&self.json_end.1);
            }
            FileFormat::Binary => {
                let len = u32::try_from(RECORD_HEAD_LEN + line.len()).expect("a line is short");
                batch.extend_from_slice(&len.to_be_bytes());
                batch.push(stream as u8);
                batch.extend_from_slice(&at.as_nanos().to_be_bytes());
                batch.extend_from_slice(line);
            }
        }
    }

    /// Writes a batch of lines created with [`Self::encode`]. If that fails, removes partially
    /// written lines.
    pub(super) fn append(&mut self, mut batch: &[u8]) -> io::Result<()> {
        while !batch.is_empty() {
            match self.fitting_len(batch) {
                0 => self.rotate()?,
                len => {
                    self.write(&batch[..len])?;
                    batch = &batch[len..];
                }
            }
        }
        Ok(())
    }

    /// Returns the length of the first lines of a batch that fit into the file. An empty file takes at least one line.
    fn fitting_len(&self, batch: &[u8]) -> usize {
        let fits = |len: usize| self.len + len as u64 <= self.max_size_bytes;
        if fits(batch.len()) {
            return batch.len();
        }
        let line_len = |rest: &[u8]| match self.format {
            FileFormat::Json => Some(rest.iter().position(|&byte| byte == b'\n')? + 1),
            FileFormat::Binary => Some(size_of::<u32>() + u32::from_be_bytes(*rest.first_chunk()?) as usize),
        };
        let mut len = 0;
        while let Some(next) = line_len(&batch[len..]).filter(|next| fits(len + next) || self.len == 0 && len == 0) {
            len += next;
        }
        len
    }

    fn write(&mut self, batch: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(batch) {
            // A failed write, for example on a full disk, may leave a partial line. Truncate the
            // file to its previous length.
            self.file.set_len(self.len)?;
            return Err(error);
        }
        self.len += batch.len() as u64;
        Ok(())
    }

    /// Waits until the latest rotated file is compressed.
    pub(super) fn finish(&mut self) {
        if let Some(compression) = self.compression.take() {
            // Ignore a failed compression: the rotated log file remains readable uncompressed.
            let _ = compression.join();
        }
    }

    /// Renames `log` to `log.1`, `log.1` to `log.2` and so on, and deletes the oldest file.
    fn rotate(&mut self) -> io::Result<()> {
        self.finish();
        for number in (1..self.max_files).rev() {
            let to = numbered(&self.path, number);
            if number == 1 {
                rename_if_exists(&self.path, &to)?;
            } else {
                let from = numbered(&self.path, number - 1);
                rename_if_exists(&from, &to)?;
                rename_if_exists(&compressed(&from), &compressed(&to))?;
            }
        }
        if self.max_files == 1 {
            fs::remove_file(&self.path)?;
        }
        self.file = open_append(&self.path)?;
        self.len = 0;
        if self.compress && self.max_files > 1 {
            let rotated = numbered(&self.path, 1);
            let work = move || drop(compress_file(&rotated));
            self.compression = std::thread::Builder::new().name("log-packer".into()).spawn(work).ok();
        }
        Ok(())
    }
}

/// Replaces a file with a compressed version. If that fails, the file stays unchanged.
fn compress_file(path: &Path) -> io::Result<()> {
    let target = compressed(path);
    let mut part = target.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    let write_compressed = || {
        let out = OpenOptions::new().create(true).write(true).truncate(true).mode(0o640).open(&part)?;
        let mut encoder = GzEncoder::new(out, Compression::fast());
        io::copy(&mut File::open(path)?, &mut encoder)?;
        // Sync before the original is removed, so that a power cut cannot lose both.
        encoder.finish()?.sync_all()?;
        fs::rename(&part, &target)
    };
    match write_compressed() {
        Ok(()) => fs::remove_file(path),
        Err(error) => fs::remove_file(&part).and(Err(error)),
    }
}

/// Creates the log file, so that it can be read before there is any output.
pub fn ensure(path: &Path) -> io::Result<()> {
    open_append(path).map(drop)
}

fn open_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

pub(super) fn numbered(path: &Path, number: u32) -> PathBuf {
    with_suffix(path, &format!(".{number}"))
}

pub(super) fn compressed(path: &Path) -> PathBuf {
    with_suffix(path, ".gz")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn rename_if_exists(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The length of a binary record's header. A record consists of its length (32 bits, big-endian),
/// the header with the stream (0 or 1) and the time in nanoseconds (64 bits, big-endian), and the
/// text.
const RECORD_HEAD_LEN: usize = 9;
const RECORD_LEN_MAX: usize = RECORD_HEAD_LEN + super::LINE_LEN_MAX * 2;

/// Reads one record. Returns `None` at the end of the file or if the record is incomplete. `bytes`
/// then contains the part that was read.
pub(super) fn read_record(reader: &mut impl BufRead, bytes: &mut Vec<u8>) -> io::Result<Option<LogLine>> {
    bytes.clear();
    reader.by_ref().take(4).read_to_end(bytes)?;
    let Some(len) = bytes.first_chunk::<4>().map(|len| u32::from_be_bytes(*len) as usize) else { return Ok(None) };
    if !(RECORD_HEAD_LEN..=RECORD_LEN_MAX).contains(&len) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("invalid record length {len}")));
    }
    reader.by_ref().take(len as u64).read_to_end(bytes)?;
    if bytes.len() < 4 + len {
        return Ok(None);
    }
    let (head, text) = bytes[4..].split_at(RECORD_HEAD_LEN);
    let stream = if head[0] == 0 { Stream::Stdout } else { Stream::Stderr };
    let nanos = i64::from_be_bytes(*head[1..].first_chunk().expect("the head is that long"));
    let text = String::from_utf8_lossy(text).into_owned();
    Ok(Some(LogLine { text, stream, time: Timestamp::from_nanos(nanos) }))
}

fn complete_records_len(path: &Path) -> io::Result<u64> {
    let mut reader = BufReader::new(File::open(path)?);
    let mut bytes = Vec::new();
    let mut len = 0;
    while let Ok(Some(_)) = read_record(&mut reader, &mut bytes) {
        len += bytes.len() as u64;
    }
    Ok(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_filled_up_to_their_limit_whatever_the_size_of_a_batch() {
        for (format, lines) in
            [(FileFormat::Json, 7), (FileFormat::Json, 100), (FileFormat::Binary, 30), (FileFormat::Binary, 100)]
        {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("log");
            let config = LogConfig { max_size_bytes: 1000, max_files: 3, compress: false, ..LogConfig::default() };
            let mut file = LogFile::open(&path, format, &config).unwrap();
            let mut line = Vec::new();
            file.encode(&mut line, Stream::Stdout, b"a line\n", Timestamp::NEVER, b"");
            for _ in 0..10 {
                file.append(&line.repeat(lines)).unwrap();
            }
            assert_eq!(fs::read(numbered(&path, 1)).unwrap().len(), 1000 - 1000 % line.len(), "{lines} lines");
        }
    }
}
