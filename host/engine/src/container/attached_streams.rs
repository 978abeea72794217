//! The daemon's connection to the shim through which a client reads the output of a process and
//! sends input.

use std::io;
use std::path::Path;

use skep_log_drivers::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::container::streams::{FrameKind, INPUT_LEN_MAX, frame};
use crate::sys;

/// The maximum length of an output frame. A longer one means that the stream is corrupt.
const OUTPUT_LEN_MAX: usize = 1 << 20;

/// A connection to a process's standard streams.
#[derive(Debug)]
pub struct AttachedStreams {
    pub output: OutputReader,
    pub input: InputWriter,
}

impl AttachedStreams {
    fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let (read, write) = UnixStream::from_std(socket)?.into_split();
        Ok(Self { output: OutputReader(read), input: InputWriter(write) })
    }
}

/// Reads the output of a process.
#[derive(Debug)]
pub struct OutputReader(OwnedReadHalf);

impl OutputReader {
    /// Returns the next chunk of output, or `None` at its end. This is not cancel-safe: a cancelled
    /// call may lose output.
    pub async fn next(&mut self) -> Option<(Stream, Vec<u8>)> {
        let mut header = [0; 8];
        self.0.read_exact(&mut header).await.ok()?;
        let [stream, _, _, _, length @ ..] = header;
        let len = u32::from_be_bytes(length) as usize;
        if len > OUTPUT_LEN_MAX {
            return None;
        }
        let mut bytes = vec![0; len];
        self.0.read_exact(&mut bytes).await.ok()?;
        Some((if stream == 2 { Stream::Stderr } else { Stream::Stdout }, bytes))
    }
}

/// Sends input to a process.
#[derive(Debug)]
pub struct InputWriter(OwnedWriteHalf);

impl InputWriter {
    /// Writes to the process's standard input. Waits if the input buffer is full.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        for chunk in bytes.chunks(INPUT_LEN_MAX) {
            self.0.write_all(&frame(FrameKind::Input, chunk)).await?;
        }
        Ok(())
    }

    /// Closes the process's standard input.
    pub async fn end(&mut self) -> io::Result<()> {
        self.0.write_all(&frame(FrameKind::EndOfInput, &[])).await
    }

    /// Changes the size of the process's terminal.
    pub async fn resize(&mut self, rows: u16, columns: u16) -> io::Result<()> {
        let size = [rows.to_be_bytes(), columns.to_be_bytes()].concat();
        self.0.write_all(&frame(FrameKind::Resize, &size)).await
    }
}

pub(crate) fn attach_at(path: &Path) -> io::Result<AttachedStreams> {
    AttachedStreams::new(sys::connect(path)?)
}
