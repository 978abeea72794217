//! The messages between sender and receiver. Each has a length of four bytes in front of it.
//!
//! Nodes of different versions exchange these messages. A change needs a new ALPN protocol.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use bincode::config::Config;
use bincode::{BorrowDecode, Decode, Encode};

use crate::attributes::Attributes;
use crate::blocks::BlockHash;
use crate::error::CopyError;
use crate::tree::Special;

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

/// A file as a channel in one direction.
pub(crate) struct FileChannel(pub(crate) File);

impl Channel for FileChannel {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::read(&mut &self.0, buffer)
    }

    fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        io::Write::write_all(&mut &self.0, bytes)
    }

    fn abort(&self) {}
}

/// A random name for the content of a tree after a pass. If both sides have the same one, the sender knows the
/// receiver's files.
pub(crate) type Token = u128;

/// A message of the sender.
#[derive(Debug, Encode, BorrowDecode)]
pub(crate) enum Update<'a> {
    /// The first message, with the token of each tree. The receiver answers with a [`Listed::Tree`] for each one.
    Begin {
        tokens: Vec<Option<Token>>,
        /// Whether there is time for a full comparison.
        may_compare: bool,
    },
    /// Starts a pass through one tree. The receiver answers if it has `growth` more bytes. The changed entries
    /// follow, up to the `Leave` of the top directory.
    Pass {
        tree: usize,
        growth: u64,
    },
    Enter {
        name: &'a [u8],
    },
    Leave {
        attributes: Attributes,
    },
    Remove {
        name: &'a [u8],
    },
    /// Renames a regular file in the current directory. A `File` with the new name follows in this pass.
    Rename {
        from: &'a [u8],
        to: &'a [u8],
    },
    /// Starts a regular file.
    File {
        name: &'a [u8],
        len: u64,
        /// The number of bytes to keep of the existing file. `None` for a new file.
        kept: Option<u64>,
    },
    Data {
        offset: u64,
        bytes: &'a [u8],
    },
    Hole(Range<u64>),
    /// Stands for `Data` in a journal. The bytes are in the same file of the other copy.
    Copy(Range<u64>),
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
    /// May come at any time after `Begin`. Also shows that the sender is alive.
    Progress {
        done_bytes: u64,
        total_bytes: u64,
    },
    /// Ends a pass. The receiver writes its files to disk, stores the token, and answers.
    Commit(Token),
    Finish(Report),
    Failed {
        message: &'a str,
        is_temporary: bool,
    },
}

/// The result of all passes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// The time for which the writers were paused.
    pub pause: Duration,
    /// Whether all directories are on a file system that clones files.
    pub can_clone: bool,
    /// For each directory, the first file in which a full comparison has found an unexpected difference. The
    /// passes have repaired it.
    pub differences: Vec<Option<String>>,
}

/// A message of the receiver.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Listed {
    /// Shows that the receiver is alive.
    Busy,
    /// The answer to `Pass` and `Commit`.
    Ready,
    Tree {
        /// Whether the receiver has the sender's token.
        is_known: bool,
        /// Whether the entries follow, up to the `End` of the top directory. They do for each unknown tree.
        is_listed: bool,
    },
    Directory(Vec<u8>),
    SmallFile {
        name: Vec<u8>,
        len: u32,
        hash: BlockHash,
    },
    /// A file whose `Blocks` follow, up to an `End`.
    LargeFile {
        name: Vec<u8>,
        len: u64,
    },
    /// The hashes of consecutive blocks. Holes are left out.
    Blocks {
        offset: u64,
        hashes: Vec<BlockHash>,
    },
    /// A special file, or a further name of a file.
    Other(Vec<u8>),
    End,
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

    pub(crate) fn flush_if_due(&mut self) -> Result<(), CopyError> {
        if self.is_due() { self.flush() } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self) -> Result<(), CopyError> {
        let written = if self.buffer.is_empty() { Ok(()) } else { self.channel.write_all(&self.buffer) };
        self.buffer.clear();
        self.flushed_at = Instant::now();
        written.map_err(CopyError::Stream)
    }
}
