//! Opens the listening sockets, and hands them over to a successor.
//!
//! Any version must be able to replace any other, so this exchange must never change:
//!
//! 1. The successor connects to the proxy's socket and sends [`HANDOVER`].
//! 2. The proxy sends one byte with its three listeners. It keeps accepting connections.
//! 3. Once the successor has its configuration and accepts connections, it sends one byte.
//! 4. The proxy stops accepting, closes the connection, and drains.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::message::HANDOVER;

/// The number of connections that wait to be accepted. The kernel may lower it.
pub(crate) const BACKLOG: i32 = 4096;
/// Time-out for a predecessor's answer.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The listening sockets of a proxy. They are non-blocking.
pub(crate) struct Listeners {
    pub(crate) http: Socket,
    pub(crate) https: Socket,
    pub(crate) control: Socket,
}

impl Listeners {
    /// Listens on the ports for HTTP and HTTPS, and on the Unix socket at `path`.
    pub(crate) fn bind([http, https]: [u16; 2], path: &Path) -> io::Result<Self> {
        let (http, https) = (bind_port(http)?, bind_port(https)?);
        // The file is missing unless an earlier proxy has left it.
        drop(fs::remove_file(path));
        let control = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        control.bind(&SockAddr::unix(path)?)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        control.listen(BACKLOG)?;
        Ok(Self { http, https, control })
    }

    /// Asks a running proxy for its listeners. Checks them, because that proxy may be compromised.
    pub(crate) fn take_over(mut predecessor: &UnixStream, ports: [u16; 2], path: &Path) -> io::Result<Self> {
        predecessor.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        predecessor.write_all(&[HANDOVER])?;
        let unexpected = || io::Error::other("it sent other sockets than expected");
        let [http, https, control] = receive_sockets(predecessor)?.try_into().map_err(|_| unexpected())?;
        let port = |socket: &Socket| Some(socket.local_addr().ok()?.as_socket()?.port());
        if [port(&http), port(&https)] != ports.map(Some) || control.local_addr()?.as_pathname() != Some(path) {
            return Err(unexpected());
        }
        for socket in [&http, &https, &control] {
            socket.is_listener()?.ok_or_else(unexpected)?;
            socket.set_nonblocking(true)?;
        }
        Ok(Self { http, https, control })
    }

    /// Sends the listeners to a successor. The connection is new, so its buffer has room for that.
    pub(crate) fn hand_over(&self, successor: RawFd) -> io::Result<()> {
        let sockets = [&self.http, &self.https, &self.control].map(Socket::as_raw_fd);
        let rights = [ControlMessage::ScmRights(&sockets)];
        sendmsg::<()>(successor, &[IoSlice::new(&[HANDOVER])], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }
}

#[allow(unsafe_code, reason = "nix returns received file descriptors as numbers")]
fn receive_sockets(stream: &UnixStream) -> io::Result<Vec<Socket>> {
    let mut byte = [0];
    let mut data = [IoSliceMut::new(&mut byte)];
    // There is room for as many as Linux allows, so that none stays open without an owner.
    let mut space = nix::cmsg_space!([RawFd; 253]);
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut sockets = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            // SAFETY: the kernel has just created these descriptors, and nothing else owns them.
            sockets.extend(numbers.into_iter().map(|number| unsafe { Socket::from_raw_fd(number) }));
        }
    }
    Ok(sockets)
}

/// Listens on all addresses of the host: IPv4 and, if the kernel has it, IPv6.
fn bind_port(port: u16) -> io::Result<Socket> {
    let result = match listen((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => listen((Ipv4Addr::UNSPECIFIED, port).into()),
        result => result,
    };
    result.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => io::Error::other(format!(
            "port {port} is in use by another program or a published port: stop it, or serve routes on other nodes"
        )),
        _ => io::Error::other(format!("cannot listen on port {port}: {error}")),
    })
}

fn listen(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    // Accepted connections inherit this.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}
