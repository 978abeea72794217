//! The logs of containers: splits output into lines, writes them to rotated files, forwards them to
//! the server of a log driver, and reads them again.

#![cfg_attr(not(feature = "cloud"), allow(dead_code, reason = "some helpers only serve the cloud drivers"))]

pub mod config;
mod drivers;
pub mod file;
pub mod forward;
mod options;
pub mod reader;

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_log_archive::{Destination, Writer};
use skep_units::Timestamp;

use self::config::LogConfig;
use self::file::LogFile;
use self::forward::{ContainerMetadata, Line, LinePart, LogForwarder};

/// The output stream of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// A line of output including its line break, or a part of a very long line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    #[serde(rename = "log")]
    pub text: String,
    pub stream: Stream,
    pub time: Timestamp,
}

/// The maximum length of a line in bytes. Longer lines are split.
const LINE_LEN_MAX: usize = 16 << 10;

/// Writes the log of one container. Runs in the container's shim.
pub struct LogWriter {
    file: Option<LogFile>,
    forwarder: Option<LogForwarder>,
    archive: Option<Writer>,
    /// The attributes to add to each line, as JSON. Empty if there are none.
    attributes: Vec<u8>,
    partial: [Vec<u8>; 2],
    /// For each stream, the line ID and part number last forwarded for a line that was split
    /// because of its length. Used to number the next part; `None` once the line has ended. Text
    /// that has not been written yet is in `partial`.
    last_part: [Option<LinePart>; 2],
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").finish_non_exhaustive()
    }
}

impl LogWriter {
    /// Opens a container's log. Returns `None` if output is neither stored nor forwarded.
    pub fn open(path: &Path, config: &LogConfig, container: &ContainerMetadata) -> io::Result<Option<Self>> {
        let file = config.file_format().map(|format| LogFile::open(path, format, config)).transpose()?;
        let forwarder = LogForwarder::new(config, container);
        if file.is_none() && forwarder.is_none() {
            return Ok(None);
        }
        let attributes = match container.attributes.is_empty() {
            true => Vec::new(),
            false => serde_json::to_vec(&container.attributes)?,
        };
        Ok(Some(Self {
            file,
            forwarder,
            archive: None,
            attributes,
            partial: Default::default(),
            last_part: [None, None],
        }))
    }

    /// Also writes the output to the node's archive, unless the log driver keeps no lines on this host.
    #[must_use]
    pub fn with_archive(mut self, destination: Option<Destination>) -> Self {
        self.archive = destination.filter(|_| self.file.is_some()).map(Writer::new);
        self
    }

    /// Processes a chunk of output. Complete lines are written immediately.
    pub fn write(&mut self, stream: Stream, bytes: &[u8], at: Timestamp) -> io::Result<()> {
        if let Some(archive) = &mut self.archive {
            archive.add(stream == Stream::Stderr, bytes, at.into());
            archive.flush();
        }
        let mut batch = Vec::new();
        for chunk in bytes.split_inclusive(|&byte| byte == b'\n') {
            let partial = &mut self.partial[stream as usize];
            partial.extend_from_slice(chunk);
            if partial.ends_with(b"\n") || partial.len() >= LINE_LEN_MAX {
                let mut line = std::mem::take(partial);
                self.take(&mut batch, stream, &line, at);
                line.clear();
                self.partial[stream as usize] = line;
            }
        }
        let written = self.append(&batch);
        self.flush();
        written
    }

    /// Writes incomplete lines at the end of the output.
    pub fn finish(&mut self, at: Timestamp) -> io::Result<()> {
        if let Some(archive) = &mut self.archive {
            archive.finish(at.into());
        }
        let mut batch = Vec::new();
        for stream in [Stream::Stdout, Stream::Stderr] {
            let line = std::mem::take(&mut self.partial[stream as usize]);
            if !line.is_empty() {
                self.take(&mut batch, stream, &line, at);
            }
        }
        let written = self.append(&batch);
        self.flush();
        if let Some(file) = &mut self.file {
            file.finish();
        }
        written
    }

    fn take(&mut self, batch: &mut Vec<u8>, stream: Stream, line: &[u8], at: Timestamp) {
        if let Some(file) = &mut self.file {
            file.encode(batch, stream, line, at, &self.attributes);
        }
        if let Some(forwarder) = &mut self.forwarder {
            let text = line.trim_suffix(b"\n");
            let part = next_part(&mut self.last_part[stream as usize], line);
            forwarder.send(&Line { stream, text, at, part });
        }
    }

    fn flush(&mut self) {
        if let Some(forwarder) = &mut self.forwarder {
            forwarder.flush();
        }
    }

    fn append(&mut self, batch: &[u8]) -> io::Result<()> {
        self.file.as_mut().map_or(Ok(()), |file| file.append(batch))
    }
}

/// Returns the position of a part in a split line, or `None` if the line is complete. `last_part` is the
/// position of the previous part.
fn next_part(last_part: &mut Option<LinePart>, chunk: &[u8]) -> Option<LinePart> {
    let continues = !chunk.ends_with(b"\n") && chunk.len() >= LINE_LEN_MAX;
    let part = match *last_part {
        Some(before) => Some(LinePart { ordinal: before.ordinal + 1, is_last: !continues, ..before }),
        None => continues.then(|| LinePart { id: rand::random(), ordinal: 1, is_last: false }),
    };
    *last_part = part.filter(|part| !part.is_last);
    part
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixDatagram;
    use std::time::Duration;

    use super::config::{FileFormat, LogDriver};
    use super::drivers::connection::LogServerAddress;
    use super::drivers::syslog::{SyslogConfig, SyslogFormat};
    use super::file::{compressed, numbered};
    use super::reader::{LogReadOptions, LogStream, read};
    use super::*;

    fn options(tail: Option<usize>) -> LogReadOptions {
        LogReadOptions { stdout: true, stderr: true, since: None, until: None, tail, follow: false }
    }

    fn text(mut stream: LogStream) -> String {
        std::iter::from_fn(|| stream.blocking_recv()).map(|line| line.text).collect()
    }

    fn writer(path: &Path, config: &LogConfig) -> LogWriter {
        LogWriter::open(path, config, &ContainerMetadata::default()).unwrap().unwrap()
    }

    fn check_rotation(driver: LogDriver, max_size_bytes: u64, compress: bool) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = LogConfig { driver, max_size_bytes, max_files: 3, compress, ..LogConfig::default() };
        let format = config.file_format().unwrap();
        let mut writer = writer(&path, &config);
        for number in 0..12 {
            writer.write(Stream::Stdout, format!("line {number}\n").as_bytes(), Timestamp::from_nanos(number)).unwrap();
        }
        writer.write(Stream::Stderr, b"half", Timestamp::from_nanos(99)).unwrap();
        writer.finish(Timestamp::from_nanos(100)).unwrap();
        let closed = |number| numbered(&path, number);
        assert_eq!((closed(2).exists(), compressed(&closed(2)).exists()), (!compress, compress));
        assert!(!closed(3).exists() && !compressed(&closed(3)).exists());
        assert_eq!(text(read(path.clone(), format, options(Some(3)), || true)), "line 10\nline 11\nhalf");
        let all = text(read(path.clone(), format, options(None), || true));
        assert!(all.ends_with("line 11\nhalf") && !all.contains("line 0\n"), "{all}");
        let mut since = options(None);
        since.since = Some(Timestamp::from_nanos(11));
        since.stderr = false;
        assert_eq!(text(read(path, format, since, || true)), "line 11\n");
    }

    #[test]
    fn output_is_rotated_and_read_in_order() {
        check_rotation(LogDriver::JsonFile, 250, false);
        check_rotation(LogDriver::JsonFile, 250, true);
        check_rotation(LogDriver::Local, 70, true);
    }

    #[test]
    fn incomplete_record_does_not_hide_later_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = LogConfig { driver: LogDriver::Local, ..LogConfig::default() };
        let line = |text: &str| writer(&path, &config).write(Stream::Stdout, text.as_bytes(), Timestamp::from_nanos(1));
        line("one\n").unwrap();
        line("two\n").unwrap();
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        file.set_len(file.metadata().unwrap().len() - 2).unwrap();
        line("three\n").unwrap();
        assert_eq!(text(read(path, FileFormat::Binary, options(None), || true)), "one\nthree\n");
    }

    #[test]
    fn lines_reach_a_restarted_syslog_server() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("syslog");
        let syslog = SyslogConfig {
            address: LogServerAddress::Unix(socket.clone()),
            facility: 1,
            format: SyslogFormat::Rfc5424,
        };
        let config = LogConfig { driver: LogDriver::Syslog(syslog), ..LogConfig::default() };
        let mut writer = writer(&dir.path().join("log"), &config);
        let mut write_line =
            |text: &str| writer.write(Stream::Stdout, text.as_bytes(), Timestamp::from_nanos(1)).unwrap();
        let receive = |server: &UnixDatagram| {
            let mut buffer = [0; 256];
            server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            let len = server.recv(&mut buffer).unwrap();
            String::from_utf8_lossy(&buffer[..len]).into_owned()
        };
        let server = UnixDatagram::bind(&socket).unwrap();
        write_line("one\n");
        assert!(receive(&server).ends_with("- one\n"));
        drop(server);
        std::fs::remove_file(&socket).unwrap();
        let server = UnixDatagram::bind(&socket).unwrap();
        write_line("two\n");
        assert!(receive(&server).ends_with("- two\n"));
        let cache_options = text(read(dir.path().join("log"), FileFormat::Binary, options(None), || true));
        assert_eq!(cache_options, "one\ntwo\n");
    }

    #[test]
    fn messages_in_a_tcp_stream_are_separated() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("tcp://{}", server.local_addr().unwrap());
        let options = [("gelf-address".to_owned(), address)].into();
        let config = LogConfig::parse("gelf", &options, &LogConfig::default()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut writer = writer(&dir.path().join("log"), &config);
        writer.write(Stream::Stdout, b"one\ntwo\n", Timestamp::from_nanos(1)).unwrap();
        drop(writer);
        let mut received = Vec::new();
        server.accept().unwrap().0.read_to_end(&mut received).unwrap();
        let messages = received.split(|&byte| byte == 0).filter(|message| !message.is_empty());
        let message = |bytes| serde_json::from_slice::<serde_json::Value>(bytes).unwrap()["short_message"].clone();
        assert_eq!(messages.map(message).collect::<Vec<_>>(), ["one", "two"]);
    }

    #[test]
    fn parts_of_a_long_line_are_numbered() {
        let (mut last_part, long) = (None, vec![b'x'; LINE_LEN_MAX]);
        let mut next = |chunk: &[u8]| next_part(&mut last_part, chunk).map(|part| (part.ordinal, part.is_last));
        assert_eq!(next(b"short\n"), None);
        assert_eq!([next(&long), next(&long), next(b"end\n")], [Some((1, false)), Some((2, false)), Some((3, true))]);
        assert_eq!(next(b"short\n"), None);
    }

    #[test]
    fn unresponsive_server_delays_output_only_once() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap().to_string();
        let syslog =
            SyslogConfig { address: LogServerAddress::Tcp(address), facility: 1, format: SyslogFormat::Rfc5424 };
        let config = LogConfig { driver: LogDriver::Syslog(syslog), max_size_bytes: u64::MAX, ..LogConfig::default() };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut writer = writer(&path, &config);
        let line = "x".repeat(16 << 10) + "\n";
        let partial_lines = std::time::Instant::now();
        // Write far more data than the socket buffers can hold.
        for _ in 0..2000 {
            writer.write(Stream::Stdout, line.as_bytes(), Timestamp::from_nanos(1)).unwrap();
        }
        assert!(partial_lines.elapsed() < Duration::from_secs(10), "{:?}", partial_lines.elapsed());
        assert_eq!(text(read(path, FileFormat::Binary, options(None), || true)).len(), 2000 * line.len());
    }

    #[test]
    fn following_a_log_loses_no_lines_across_rotations() {
        for (driver, compress) in [(LogDriver::JsonFile, false), (LogDriver::Local, true)] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("log");
            let config = LogConfig { driver, max_size_bytes: 40, max_files: 20, compress, ..LogConfig::default() };
            let (writer, once) = (std::cell::RefCell::new(writer(&path, &config)), std::sync::Once::new());
            let write = move |number: i64| {
                let line = format!("{number}\n");
                writer.borrow_mut().write(Stream::Stdout, line.as_bytes(), Timestamp::from_nanos(number)).unwrap();
            };
            (1..4).for_each(&write);
            // The log is rotated several times between two reads, and then the container exits.
            let has_exited = move || {
                once.call_once(|| (4..10).for_each(&write));
                true
            };
            let lines =
                read(path, config.file_format().unwrap(), LogReadOptions { follow: true, ..options(None) }, has_exited);
            assert_eq!(text(lines).replace('\n', ""), "123456789");
        }
    }
}
