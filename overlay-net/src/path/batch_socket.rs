//! A UDP socket that sends and receives many datagrams per system call.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use skep_host_net::has_ipv6;
use socket2::{Domain, Socket, Type};

const BUFFER_LEN: usize = 4 << 20;

pub(crate) struct BatchSocket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl BatchSocket {
    /// Opens `count` sockets on port `number`. The kernel distributes datagrams among the sockets
    /// by source address.
    pub(crate) fn shared(number: u16, count: u8) -> io::Result<Vec<Self>> {
        // Bind once without SO_REUSEPORT to check that the port is free. Otherwise, another process
        // could share the port and receive some of the datagrams.
        drop(bind(number, false)?);
        (0..count).map(|_| Self::new(bind(number, count > 1)?)).collect()
    }

    fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        for resized in [
            state.set_recv_buffer_size(UdpSockRef::from(&socket), BUFFER_LEN),
            state.set_send_buffer_size(UdpSockRef::from(&socket), BUFFER_LEN),
        ] {
            // Ignore a failure to enlarge a socket buffer: a smaller buffer only reduces
            // throughput.
            drop(resized);
        }
        Ok(Self { socket, state })
    }

    /// Sends `contents` as datagrams of `size` bytes each. The last datagram may be shorter.
    pub(crate) fn send(&self, to: SocketAddr, contents: &[u8], size: usize) {
        let transmit = Transmit {
            destination: to,
            ecn: None,
            contents,
            segment_size: (contents.len() > size).then_some(size),
            src_ip: None,
        };
        loop {
            match self.state.try_send(UdpSockRef::from(&self.socket), &transmit) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait(self, PollFlags::POLLOUT),
                // Datagrams that cannot be sent are lost, as in any network. Protocols like TCP
                // send them again.
                Ok(()) | Err(_) => return,
            }
        }
    }

    /// Receives the available datagrams without waiting.
    pub(crate) fn receive(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> io::Result<usize> {
        self.state.recv(UdpSockRef::from(&self.socket), buffers, metas)
    }
}

impl AsFd for BatchSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Waits until a file is ready, for at most a second.
pub(crate) fn wait(file: &impl AsFd, flags: PollFlags) {
    // Ignore the result: the caller retries its I/O operation in any case.
    let _ = poll(&mut [PollFd::new(file.as_fd(), flags)], PollTimeout::from(1000u16));
}

/// Opens a UDP socket for IPv4 and, if the host supports it, IPv6.
fn bind(port: u16, shared: bool) -> io::Result<UdpSocket> {
    let (domain, address) = match has_ipv6() {
        true => (Domain::IPV6, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))),
        false => (Domain::IPV4, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
    };
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    if domain == Domain::IPV6 {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_port(shared)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}
