//! Messages to and from the kernel's packet filter over netlink (`linux/netfilter/nfnetlink.h`).

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, getsockname, recv, sendto,
    setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike as _};

/// Length of the header of each message.
pub const HEADER_LEN: usize = 16;
/// Length of the first part of a message's body: family, version and resource id.
pub const GENERIC_LEN: usize = 4;
/// Flags in the type of an attribute: it contains other attributes, or its value is in network byte
/// order.
const TYPE_FLAGS: u16 = 1 << 15 | 1 << 14;

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Splits received data into messages, and returns the type and the body of each.
#[must_use]
pub fn messages(bytes: &[u8]) -> Vec<(u16, &[u8])> {
    messages_with_ports(bytes).into_iter().map(|(kind, _, body)| (kind, body)).collect()
}

/// Splits received data into messages. Returns the type of each, the port of the netlink socket
/// that caused it, and the body.
#[must_use]
pub fn messages_with_ports(mut bytes: &[u8]) -> Vec<(u16, u32, &[u8])> {
    let mut parsed = Vec::new();
    while let (Some(len), Some(kind), Some(port)) = (u32_at(bytes, 0), u16_at(bytes, 4), u32_at(bytes, PORT_OFFSET)) {
        let Ok(len) = usize::try_from(len) else { break };
        let Some(body) = bytes.get(HEADER_LEN..len) else { break };
        parsed.push((kind, port, body));
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    parsed
}

/// Splits `bytes` into attributes. Returns the type of each, the complete attribute, and its value.
#[must_use]
pub fn attributes(mut bytes: &[u8]) -> Vec<(u16, &[u8], &[u8])> {
    let mut parsed = Vec::new();
    while let (Some(len), Some(kind)) = (u16_at(bytes, 0), u16_at(bytes, 2)) {
        let len = usize::from(len);
        let (Some(whole), Some(value)) = (bytes.get(..len), bytes.get(4..len)) else { break };
        parsed.push((kind & !TYPE_FLAGS, whole, value));
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    parsed
}

/// Encodes an attribute.
#[must_use]
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let len = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [len.to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes an attribute with a string.
#[must_use]
pub fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

/// Encodes an attribute with a number.
#[must_use]
pub fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// Encodes an attribute that contains other attributes.
#[must_use]
pub fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 1 << 15, &parts.concat())
}

const REQUEST: u16 = 0x01;
/// Message flag that requests an answer even if there is no error.
pub const ACKNOWLEDGE: u16 = 0x04;
/// Message type of errors and acknowledgements (`NLMSG_ERROR`). The body starts with an error
/// number, which is zero on success.
pub const ERROR: u16 = 2;

/// Opens a connection to the packet filter in the calling thread's namespace.
pub fn open() -> io::Result<OwnedFd> {
    let protocol = SockProtocol::NetlinkNetFilter;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
    Ok(socket)
}

/// Sends messages to the kernel.
pub fn send(socket: &OwnedFd, messages: &[u8]) -> io::Result<()> {
    sendto(socket.as_raw_fd(), messages, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    Ok(())
}

/// Encodes a request: the netlink header, then `generic`, then `attributes`. `generic` is the
/// `nfgenmsg` header, which contains the address family, version and resource ID.
#[must_use]
pub fn request(kind: u16, flags: u16, sequence: u32, generic: [u8; GENERIC_LEN], attributes: &[u8]) -> Vec<u8> {
    let len = HEADER_LEN + GENERIC_LEN + attributes.len();
    let mut message = Vec::with_capacity(len);
    message.extend_from_slice(&u32::try_from(len).unwrap_or(0).to_ne_bytes());
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&(flags | REQUEST).to_ne_bytes());
    message.extend_from_slice(&sequence.to_ne_bytes());
    // The kernel fills in the port of the sender.
    message.extend_from_slice(&[0; 4]);
    message.extend_from_slice(&generic);
    message.extend_from_slice(attributes);
    message
}

/// Sends a netlink dump request of type `kind`, and returns the body of each reply. The request consists of
/// the four bytes `generic`, which start with the address family, and `rest`.
pub(crate) fn dump(socket: &OwnedFd, kind: u16, generic: [u8; GENERIC_LEN], rest: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    const DONE: u16 = 3;
    const DUMP: u16 = 0x300;
    send(socket, &request(kind, DUMP, 0, generic, rest))?;
    let mut buffer = vec![0; 64 << 10];
    let mut bodies = Vec::new();
    loop {
        let len = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(&buffer[..len]) {
            let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
            match kind {
                DONE if code >= 0 => return Ok(bodies),
                DONE | ERROR if code != 0 => return Err(io::Error::from_raw_os_error(-code)),
                ERROR => {}
                _ => bodies.push(body.to_vec()),
            }
        }
    }
}

const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// The nfnetlink subsystem ID of nftables (`NFNL_SUBSYS_NFTABLES`).
const NFTABLES: u16 = 10;
const BATCH_GENERIC: [u8; GENERIC_LEN] = [0, 0, NFTABLES.to_be_bytes()[0], NFTABLES.to_be_bytes()[1]];
/// Byte offset of the flags in a netlink message header.
const FLAGS_OFFSET: usize = 6;
const PORT_OFFSET: usize = 12;
const RESPONSE_TIMEOUT_SECS: i64 = 10;
/// Maximum length of a batch, in bytes. The kernel refuses longer ones.
const BATCH_LEN_MAX: usize = 16 << 20;

/// Changes of rules that the kernel applies in one transaction.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    /// Offset of the last message in `bytes`.
    last: usize,
    count: u32,
}

impl Batch {
    /// Adds a message of the nftables subsystem, for a table of `family`.
    pub fn push(&mut self, kind: u16, flags: u16, family: u8, attributes: &[Vec<u8>]) {
        if self.count == 0 {
            self.write(BATCH_BEGIN, 0, BATCH_GENERIC, &[]);
        }
        self.last = self.bytes.len();
        self.write(NFTABLES << 8 | kind, flags, [family, 0, 0, 0], &attributes.concat());
    }

    /// Returns a number that is unique in this batch until the next call of [`push`](Self::push).
    #[must_use]
    pub const fn next_id(&self) -> u32 {
        self.count + 1
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn write(&mut self, kind: u16, flags: u16, generic: [u8; GENERIC_LEN], attributes: &[u8]) {
        self.bytes.extend_from_slice(&request(kind, flags, self.count, generic, attributes));
        self.count += 1;
    }

    /// Returns the encoded batch. Only the last change requests an acknowledgement.
    fn finish(mut self) -> Vec<u8> {
        let flags = self.last + FLAGS_OFFSET;
        for (flag, wanted) in self.bytes.iter_mut().skip(flags).zip(ACKNOWLEDGE.to_ne_bytes()) {
            *flag |= wanted;
        }
        self.write(BATCH_END, 0, BATCH_GENERIC, &[]);
        self.bytes
    }
}

/// Closes a netfilter socket on a background thread, because closing blocks for tens of
/// milliseconds while the kernel frees replaced rules.
pub fn close_in_background(socket: OwnedFd) {
    // If no thread can be started, the socket is closed right here.
    drop(std::thread::Builder::new().name("nftables".into()).spawn(move || drop(socket)));
}

/// Applies changes in the calling thread's namespace, and waits until they are active.
pub fn commit(batch: Batch) -> io::Result<()> {
    PacketFilter::open()?.commit(batch)
}

/// A connection to the packet filter. It stays in the namespace where it was opened.
#[derive(Debug)]
pub struct PacketFilter(Option<OwnedFd>);

impl PacketFilter {
    pub fn open() -> io::Result<Self> {
        let socket = open()?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(RESPONSE_TIMEOUT_SECS))?;
        // The kernel only accepts a batch as a single message.
        setsockopt(&socket, sockopt::SndBufForce, &BATCH_LEN_MAX)?;
        Ok(Self(Some(socket)))
    }

    /// Returns the port of the netlink socket, which identifies changes that were made through it.
    pub fn port(&self) -> io::Result<u32> {
        let Some(socket) = &self.0 else { return Ok(0) };
        Ok(getsockname::<NetlinkAddr>(socket.as_raw_fd())?.pid())
    }

    /// Lists objects of the nftables subsystem. Returns the attributes of each message.
    pub fn list(&self, kind: u16, family: u8, attributes: &[Vec<u8>]) -> io::Result<Vec<Vec<u8>>> {
        Ok(self.list_with_family(kind, family, attributes)?.into_iter().map(|(_, body)| body).collect())
    }

    /// Lists objects like [`list`](Self::list), and returns the address family of each.
    pub fn list_with_family(&self, kind: u16, family: u8, attributes: &[Vec<u8>]) -> io::Result<Vec<(u8, Vec<u8>)>> {
        let Some(socket) = &self.0 else { return Ok(Vec::new()) };
        let bodies = match dump(socket, NFTABLES << 8 | kind, [family, 0, 0, 0], &attributes.concat()) {
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Vec::new(),
            bodies => bodies?,
        };
        let split = |body: Vec<u8>| body.split_at_checked(GENERIC_LEN).map(|(head, rest)| (head[0], rest.to_vec()));
        Ok(bodies.into_iter().filter_map(split).collect())
    }

    /// Applies `batch` in one nftables transaction, and waits for the kernel's acknowledgement.
    pub fn commit(&self, batch: Batch) -> io::Result<()> {
        let Some(socket) = &self.0 else { return Ok(()) };
        if batch.is_empty() {
            return Ok(());
        }
        send(socket, &batch.finish())?;
        receive_acknowledgement(socket).inspect_err(|_| discard_replies(socket))
    }
}

/// Waits for the first acknowledgement or error in reply to a batch.
fn receive_acknowledgement(socket: &OwnedFd) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let len = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(&buffer[..len]) {
            let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
            match (kind, code) {
                (ERROR, 0) => return Ok(()),
                (ERROR, code) => return Err(io::Error::from_raw_os_error(-code)),
                _ => {}
            }
        }
    }
}

/// Discards the remaining replies to a failed batch, so that the next request does not read them.
/// The kernel queues one reply per failed change, all before `send` returns.
fn discard_replies(socket: &OwnedFd) {
    while let Ok(1..) | Err(Errno::ENOBUFS | Errno::EINTR) =
        recv(socket.as_raw_fd(), &mut [0; HEADER_LEN], MsgFlags::MSG_DONTWAIT)
    {}
}

impl Drop for PacketFilter {
    fn drop(&mut self) {
        if let Some(socket) = self.0.take() {
            close_in_background(socket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_batch_can_be_parsed() {
        let mut batch = Batch::default();
        assert!(batch.is_empty());
        batch.push(6, 0x400, 2, &[text(1, "skep"), nested(4, &[number(1, 7)])]);
        batch.push(8, 0, 10, &[]);
        let bytes = batch.finish();
        let written: Vec<u16> = messages(&bytes).iter().map(|(kind, _)| *kind).collect();
        assert_eq!(written, [BATCH_BEGIN, NFTABLES << 8 | 6, NFTABLES << 8 | 8, BATCH_END]);
        let (_, body) = messages(&bytes)[1];
        assert_eq!(body[..GENERIC_LEN], [2, 0, 0, 0]);
        let parts = attributes(&body[GENERIC_LEN..]);
        assert_eq!((parts[0].0, parts[0].2), (1, &b"skep\0"[..]));
        assert_eq!(attributes(parts[1].2)[0].2, 7u32.to_be_bytes());
        let flags: Vec<u16> =
            [20, 20 + 20 + 12 + 12].iter().map(|at| u16_at(&bytes, at + FLAGS_OFFSET).unwrap()).collect();
        assert_eq!(flags, [REQUEST | 0x400, REQUEST | ACKNOWLEDGE], "only the last change requests an acknowledgement");
    }

    #[test]
    fn failed_batch_does_not_affect_the_next_commit() {
        const NEW_TABLE: u16 = 0;
        const DELETE_TABLE: u16 = 2;
        let batch = |kind| {
            let mut batch = Batch::default();
            for name in ["first", "second"] {
                batch.push(kind, 0, 2, &[text(1, name)]);
            }
            batch
        };
        let in_new_namespace = move || {
            // Only root can create a network namespace.
            if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
                return;
            }
            let filter = PacketFilter::open().unwrap();
            filter.commit(batch(DELETE_TABLE)).unwrap_err();
            filter.commit(batch(NEW_TABLE)).unwrap();
        };
        std::thread::spawn(in_new_namespace).join().unwrap();
    }
}
