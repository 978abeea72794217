//! The messages between sender and receiver. Each message is encoded with bincode, and preceded by its length.
//!
//! ```text
//! sender (Update)                          receiver (Listed)
//! Begin ─────────────────────────────────▶
//!       ◀───────────────────────────────── Tree, and maybe a listing    for each tree
//! Pass ──────────────────────────────────▶                            ┐
//!       ◀───────────────────────────────── Ready                      │ for each pass
//! Enter, File, Data, Close, … Leave ─────▶                            │ through a tree
//! Commit ────────────────────────────────▶                            │
//!       ◀───────────────────────────────── Ready                      ┘
//! Finish ────────────────────────────────▶
//! ```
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

/// The length of the big-endian `u32` that precedes each message.
const PREFIX_LEN: usize = size_of::<u32>();
/// The maximum length of a message. A longer message fails the copy.
const MESSAGE_LEN_MAX: usize = 1 << 20;
/// The maximum memory for a decoded message. This keeps a hostile peer from causing a huge allocation.
const DECODED_LEN_MAX: usize = 4 * MESSAGE_LEN_MAX;
const BUFFER_LEN: usize = 64 << 10;
/// The time after which a side sends its buffer, even if it is not full.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// A byte stream that one thread can read while another one writes.
///
/// The implementation is responsible for timeouts. It must not time out while either direction is busy: one direction
/// is often idle for a long time.
pub trait Channel: Sync {
    /// Waits for bytes, and returns how many it has stored in `buffer`. Zero means the end of the stream.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost or has stalled.
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize>;
    /// Sends all of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost, has stalled, or was aborted.
    fn write_all(&self, bytes: &[u8]) -> io::Result<()>;
    /// Interrupts the calls that are blocked, and makes later calls return immediately.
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

/// A channel that reads or writes a file. Journals use it.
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

/// A random ID for the content of a tree. Each pass creates a new token, and both sides store it. If their tokens are
/// equal, the sender knows exactly what the receiver has, and needs no listing.
pub(crate) type Token = u128;

/// A message of the sender.
#[derive(Debug, Encode, BorrowDecode)]
pub(crate) enum Update<'a> {
    /// The first message, with the token of each tree. The receiver answers with a [`Listed::Tree`] for each one.
    Begin {
        tokens: Vec<Option<Token>>,
        /// Whether the receiver may start a full comparison. False while the writers are stopped.
        may_compare: bool,
    },
    /// Starts a pass through the tree with the index `tree`. The receiver answers `Ready` if it has room for `growth`
    /// more bytes. The changed entries follow, up to the `Leave` of the top directory.
    Pass {
        tree: usize,
        growth: u64,
    },
    /// Enters a subdirectory, and creates it if it is missing. The following names are relative to it.
    Enter {
        name: &'a [u8],
    },
    /// Sets the attributes of the current directory, and returns to its parent.
    Leave {
        attributes: Attributes,
    },
    /// Deletes a file, or a directory with its content.
    Remove {
        name: &'a [u8],
    },
    /// Renames a regular file in the current directory. A `File` with the new name follows in this pass.
    Rename {
        from: &'a [u8],
        to: &'a [u8],
    },
    /// Opens a regular file. The `Data` and `Hole` messages up to the next `Close` change its content.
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
    /// Frees a range of the open file, which then reads as zeros.
    Hole(Range<u64>),
    /// Replaces `Data` in a journal, and is never sent. The bytes are in the copy that the journal belongs to.
    Copy(Range<u64>),
    /// Sets the length and the attributes of the open file, and closes it.
    Close {
        attributes: Attributes,
    },
    /// Creates a symlink, FIFO, socket or device.
    Special {
        name: &'a [u8],
        kind: Special,
        attributes: Attributes,
    },
    /// Creates a hard link to the file at `path`, which is relative to the top directory.
    Link {
        name: &'a [u8],
        path: &'a [u8],
    },
    /// Reports the progress, and shows that the sender is alive. May come at any time after `Begin`.
    Progress {
        done_bytes: u64,
        total_bytes: u64,
    },
    /// Ends a pass. The receiver writes its files to disk, stores the token, and answers.
    Commit(Token),
    /// Ends a successful transfer.
    Finish(Report),
    /// Ends the transfer with the sender's error. May come at any time.
    Failed {
        message: &'a str,
        is_temporary: bool,
    },
    /// Says that the next `File` has `chattr +C`. A file only takes that flag while it is empty.
    NoCopyOnWrite,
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
    /// Confirms a `Pass` or a `Commit`.
    Ready,
    /// The answer to `Begin` for one tree.
    Tree {
        /// Whether the receiver has the sender's token.
        is_known: bool,
        /// Whether a listing follows, up to the `End` of the top directory. Always true if `is_known` is false.
        is_listed: bool,
    },
    /// A directory. Its entries follow, up to an `End`.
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
    /// A special file, or a hard link to a file that was already listed.
    Other(Vec<u8>),
    /// Ends a directory or a large file.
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
    /// The buffer for the last message. Decoded messages borrow from it.
    message: Vec<u8>,
}

impl<'a> Input<'a> {
    pub(crate) fn new(channel: &'a dyn Channel) -> Self {
        Self { reader: BufReader::with_capacity(BUFFER_LEN, ChannelReader(channel)), message: Vec::new() }
    }

    /// Waits for the next message, and decodes it.
    pub(crate) fn next<'m, M: BorrowDecode<'m, ()>>(&'m mut self) -> Result<M, CopyError> {
        let lost = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => CopyError::Stream(io::Error::other("the other side closed it")),
            _ => CopyError::Stream(error),
        };
        let mut len = [0; PREFIX_LEN];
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
        self.buffer.extend([0; PREFIX_LEN]);
        let len = bincode::encode_into_std_write(message, &mut self.buffer, config()).expect("all messages encode");
        let prefix = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
        self.buffer[start..start + PREFIX_LEN].copy_from_slice(&prefix);
        if self.buffer.len() >= BUFFER_LEN { self.flush() } else { Ok(()) }
    }

    /// Returns whether nothing has been sent for [`FLUSH_INTERVAL`].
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
