//! The messages between sender and receiver. Each has a length of four bytes in front of it.
//!
//! Nodes of different versions exchange these messages. A change needs a new ALPN protocol.

use std::io::{self, BufReader, Read};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use bincode::config::Config;
use bincode::{BorrowDecode, Decode, Encode};

use crate::attributes::Attributes;
use crate::blocks::BlockHash;
use crate::error::CopyError;

/// The highest length of a message. A longer one fails the copy.
const MESSAGE_LEN_MAX: usize = 1 << 20;
/// The memory that a decoded message may need.
const DECODED_LEN_MAX: usize = 4 * MESSAGE_LEN_MAX;
const BUFFER_LEN: usize = 64 << 10;
/// The time after which a side sends its buffer, even if it is not full.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// A byte stream that one thread can read while another one writes.
///
/// The implementation decides when a stall is an error. One direction can be idle for as long as the
/// other one is busy.
pub trait Channel: Sync {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize>;
    fn write_all(&self, bytes: &[u8]) -> io::Result<()>;
    /// Makes all current and later calls return.
    fn abort(&self);
}

impl Channel for UnixStream {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::read(&mut &*self, buffer)
    }

    fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        io::Write::write_all(&mut &*self, bytes)
    }

    fn abort(&self) {
        // This only fails if the stream is closed already.
        drop(self.shutdown(Shutdown::Both));
    }
}

/// A message of the sender.
#[derive(Debug, Encode, BorrowDecode)]
pub(crate) enum Update<'a> {
    /// The first message, with the disk usage of each tree. The receiver answers if it has the space.
    Begin {
        sizes: Vec<u64>,
    },
    /// Starts a pass. The entries of each tree follow, up to the `Leave` of its top directory. The
    /// receiver deletes all other entries.
    Pass,
    Enter {
        name: &'a [u8],
    },
    Leave {
        attributes: Attributes,
    },
    /// Starts a regular file. Unless it is new, the receiver changes the file that it has listed.
    File {
        name: &'a [u8],
        len: u64,
        is_new: bool,
    },
    /// Consecutive blocks. Only the last block of a file may be short.
    Data {
        first: u64,
        bytes: &'a [u8],
    },
    Hole {
        first: u64,
        end: u64,
    },
    /// Ends a regular file.
    Close {
        attributes: Attributes,
    },
    Special {
        name: &'a [u8],
        kind: Special,
        attributes: Attributes,
    },
    Link {
        name: &'a [u8],
        path: &'a [u8],
    },
    /// The number of bytes that the pass has read. Also shows that the sender is alive.
    Progress {
        done_bytes: u64,
    },
    /// Asks the receiver to write its files to disk, and to answer with [`Listed::Ready`].
    Sync,
    Finish {
        pause: Duration,
    },
    Failed {
        message: &'a str,
        is_temporary: bool,
    },
}

/// A file without data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Special {
    Symlink(Vec<u8>),
    Fifo,
    Socket,
    CharacterDevice(u64),
    BlockDevice(u64),
}

/// A message of the receiver. In each pass, it lists its directories and regular files.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Listed {
    Directory(Vec<u8>),
    File(Vec<u8>),
    /// The numbers and hashes of blocks, in ascending order. Holes are left out.
    Blocks(Vec<(u64, BlockHash)>),
    /// The end of a directory or a file.
    End,
    /// The answer to `Begin` and `Sync`.
    Ready,
}

fn config() -> impl Config {
    bincode::config::standard().with_limit::<DECODED_LEN_MAX>()
}

struct ChannelReader<'a>(&'a dyn Channel);

impl Read for ChannelReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

/// The receiving half of a channel.
pub(crate) struct Input<'a> {
    reader: BufReader<ChannelReader<'a>>,
    message: Vec<u8>,
}

impl<'a> Input<'a> {
    pub(crate) fn new(channel: &'a dyn Channel) -> Self {
        Self { reader: BufReader::with_capacity(BUFFER_LEN, ChannelReader(channel)), message: Vec::new() }
    }

    pub(crate) fn next<'m, M: BorrowDecode<'m, ()>>(&'m mut self) -> Result<M, CopyError> {
        let lost = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => CopyError::Stream(io::Error::other("the other side closed it")),
            _ => CopyError::Stream(error),
        };
        let mut len = [0; 4];
        self.reader.read_exact(&mut len).map_err(lost)?;
        let len = u32::from_be_bytes(len) as usize;
        if len > MESSAGE_LEN_MAX {
            return Err(CopyError::Protocol("a message is too long"));
        }
        self.message.resize(self.message.len().max(len), 0);
        self.reader.read_exact(&mut self.message[..len]).map_err(lost)?;
        let decoded = bincode::borrow_decode_from_slice(&self.message[..len], config());
        decoded.map(|(message, _)| message).map_err(|_| CopyError::Protocol("a message cannot be decoded"))
    }
}

/// The sending half of a channel.
pub(crate) struct Output<'a> {
    channel: &'a dyn Channel,
    buffer: Vec<u8>,
    flushed_at: Instant,
}

impl<'a> Output<'a> {
    pub(crate) fn new(channel: &'a dyn Channel) -> Self {
        Self { channel, buffer: Vec::new(), flushed_at: Instant::now() }
    }

    /// Adds a message to the buffer, and sends the buffer if it is full.
    pub(crate) fn push(&mut self, message: &impl Encode) -> Result<(), CopyError> {
        let start = self.buffer.len();
        self.buffer.extend([0; 4]);
        let len = bincode::encode_into_std_write(message, &mut self.buffer, config()).expect("all messages encode");
        self.buffer[start..start + 4].copy_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
        if self.buffer.len() >= BUFFER_LEN { self.flush() } else { Ok(()) }
    }

    /// Returns whether nothing has been sent for a while.
    pub(crate) fn is_due(&self) -> bool {
        self.flushed_at.elapsed() >= FLUSH_INTERVAL
    }

    pub(crate) fn flush(&mut self) -> Result<(), CopyError> {
        let written = if self.buffer.is_empty() { Ok(()) } else { self.channel.write_all(&self.buffer) };
        self.buffer.clear();
        self.flushed_at = Instant::now();
        written.map_err(CopyError::Stream)
    }
}
