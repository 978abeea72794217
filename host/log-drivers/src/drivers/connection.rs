//! Addresses of log servers, and connections to them.

use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};
use serde::{Deserialize, Serialize};

use super::tls::{self, Tls};

/// The maximum time to wait for a log server.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The address of a log server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogServerAddress {
    Unix(PathBuf),
    Udp(String),
    Tcp(String),
    Tls(String, Box<Tls>),
}

impl fmt::Display for LogServerAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(out, "unix://{}", path.display()),
            Self::Udp(address) => write!(out, "udp://{address}"),
            Self::Tcp(address) => write!(out, "tcp://{address}"),
            Self::Tls(address, tls) => write!(out, "tls://{} ({address})", tls.server),
        }
    }
}

/// Adds the default port to `HOST` unless the text contains a port. Returns `None` if the text is
/// invalid.
pub(crate) fn with_port(text: &str, port: u16) -> Option<String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Some(text.to_owned()),
        None if !text.is_empty() => Some(format!("{text}:{port}")),
        _ => None,
    }
}

impl LogServerAddress {
    /// Returns the address with the host name resolved to an IP address. This avoids DNS queries in
    /// the shim, which would block the container.
    pub(crate) fn resolved(&self) -> io::Result<Self> {
        let resolve = |address: &String| {
            let found = address.to_socket_addrs().and_then(|mut all| {
                all.next().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host name has no address"))
            });
            found.map(|found| found.to_string())
        };
        Ok(match self {
            Self::Unix(path) => Self::Unix(path.clone()),
            Self::Udp(address) => Self::Udp(resolve(address)?),
            Self::Tcp(address) => Self::Tcp(resolve(address)?),
            Self::Tls(address, tls) => Self::Tls(resolve(address)?, tls.clone()),
        })
    }
}

/// An open connection to a log server.
pub(crate) enum LogConnection {
    Datagrams(UnixDatagram),
    Stream(UnixStream),
    Udp(UdpSocket),
    Tcp(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl LogConnection {
    pub(crate) fn to(address: &LogServerAddress) -> io::Result<Self> {
        match address {
            LogServerAddress::Unix(path) => Self::to_socket(path),
            LogServerAddress::Udp(address) => {
                let socket = UdpSocket::bind("[::]:0").or_else(|_| UdpSocket::bind("0.0.0.0:0"))?;
                socket.connect(address)?;
                Ok(Self::Udp(socket))
            }
            LogServerAddress::Tcp(address) => Ok(Self::Tcp(to_tcp(address)?)),
            LogServerAddress::Tls(address, tls) => Ok(Self::Tls(Box::new(tls::handshake(to_tcp(address)?, tls)?))),
        }
    }

    /// Connects to a Unix datagram or stream socket.
    fn to_socket(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        if let Err(error) = socket.connect(path) {
            if error.raw_os_error() != Some(libc::EPROTOTYPE) {
                return Err(error);
            }
            let stream = UnixStream::connect(path)?;
            stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            return Ok(Self::Stream(stream));
        }
        socket.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self::Datagrams(socket))
    }

    /// Sends a message. First checks whether the server has closed the connection, because the
    /// first write to a closed stream would be lost without an error.
    pub(crate) fn send(&mut self, message: &[u8]) -> io::Result<()> {
        match self {
            Self::Datagrams(socket) => return socket.send(message).map(drop),
            Self::Udp(socket) => return socket.send(message).map(drop),
            Self::Stream(_) | Self::Tcp(_) | Self::Tls(_) => {}
        }
        if self.is_closed()? {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        match self {
            Self::Datagrams(_) | Self::Udp(_) => Ok(()),
            Self::Stream(socket) => socket.write_all(message),
            Self::Tcp(socket) => socket.write_all(message),
            Self::Tls(stream) => stream.write_all(message).and_then(|()| stream.flush()),
        }
    }

    /// Returns whether the server has closed the stream. Ignores unsolicited data from the server.
    fn is_closed(&mut self) -> io::Result<bool> {
        self.set_nonblocking(true)?;
        let read = self.read(&mut [0; 256]);
        self.set_nonblocking(false)?;
        match read {
            Ok(len) => Ok(len == 0),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(_) => Ok(true),
        }
    }

    fn set_nonblocking(&self, on: bool) -> io::Result<()> {
        match self {
            Self::Datagrams(_) | Self::Udp(_) => Ok(()),
            Self::Stream(socket) => socket.set_nonblocking(on),
            Self::Tcp(socket) => socket.set_nonblocking(on),
            Self::Tls(stream) => stream.sock.set_nonblocking(on),
        }
    }

    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Datagrams(_) | Self::Udp(_) => Ok(0),
            Self::Stream(socket) => socket.read(buffer),
            Self::Tcp(socket) => socket.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }

    /// Reads a response, and returns an error if it differs from `expected`.
    pub(crate) fn expect_response(&mut self, expected: &[u8]) -> io::Result<()> {
        let mut response = vec![0; expected.len()];
        let mut len = 0;
        while len < response.len() {
            match self.read(&mut response[len..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => len += read,
            }
        }
        if response == expected { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }
}

fn to_tcp(address: &str) -> io::Result<TcpStream> {
    let target = address.to_socket_addrs()?.next();
    let target = target.ok_or_else(|| io::Error::other("the host name has no address"))?;
    let stream = TcpStream::connect_timeout(&target, RESPONSE_TIMEOUT)?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}
