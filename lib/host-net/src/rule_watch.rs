//! Watches the rules of the packet filter for changes.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, setsockopt, socket, sockopt,
};
use tokio::io::unix::AsyncFd;

use crate::nfnetlink::{GENERIC_LEN, attributes, messages_with_ports};

/// `NFT_MSG_NEWGEN` of the subsystem `NFNL_SUBSYS_NFTABLES`, from `linux/netfilter/nf_tables.h`.
/// The kernel sends it after each transaction.
const NEW_GENERATION: u16 = 10 << 8 | 15;
/// Size of a watch's receive buffer, in bytes.
const RECEIVE_BUFFER_LEN: usize = 16 << 20;
/// The netlink multicast group for nftables changes (`NFNLGRP_NFTABLES`).
const CHANGES_GROUP: u32 = 7;

/// Opens a socket that becomes readable when any program changes nftables rules in the calling
/// thread's namespace.
pub fn changes() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let protocol = SockProtocol::NetlinkNetFilter;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1 << (CHANGES_GROUP - 1)))?;
    Ok(socket)
}

/// Opens a socket for nftables change notifications like [`changes`], and registers it with tokio.
#[expect(unsafe_code, reason = "tokio has no safe function to watch a file descriptor")]
pub fn watch_changes() -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, so the descriptor stays open while it is
    // registered.
    unsafe { AsyncFd::register(changes()?) }.map_err(Into::into)
}

/// Discards all notifications of a socket from [`watch_changes`]. Returns whether there were any.
pub fn drain_changes(socket: &OwnedFd) -> bool {
    let mut buffer = [0; 8192];
    let mut any = false;
    // Keep reading after `ENOBUFS`, which the kernel returns once when notifications were lost.
    while matches!(recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()), Ok(_) | Err(Errno::ENOBUFS)) {
        any = true;
    }
    any
}

/// Detects changes of a table by other programs.
#[derive(Debug)]
pub struct RuleWatch {
    socket: OwnedFd,
    table: &'static str,
    /// Netlink port of our own connection, whose changes are ignored.
    own: u32,
}

impl RuleWatch {
    /// Watches all tables with this name in the calling thread's namespace, for all address
    /// families. Changes from the netlink port `own` are ignored.
    pub fn open(table: &'static str, own: u32) -> io::Result<Self> {
        let socket = changes()?;
        // Enlarge the receive buffer, because the kernel sends one notification per changed set
        // element.
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_LEN)?;
        Ok(Self { socket, table, own })
    }

    /// Returns whether another program has changed the table since the last call.
    pub fn changed_externally(&mut self) -> bool {
        let mut buffer = vec![0; 64 << 10];
        let mut is_changed = false;
        loop {
            match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(len) => {
                    is_changed |=
                        messages_with_ports(&buffer[..len]).iter().any(|&message| self.is_foreign_change(message))
                }
                Err(Errno::EINTR) => {}
                // Notifications were lost. They may have been about changes by other programs.
                Err(Errno::ENOBUFS) => is_changed = true,
                Err(_) => break,
            }
        }
        is_changed
    }

    fn is_foreign_change(&self, (kind, port, body): (u16, u32, &[u8])) -> bool {
        if kind == NEW_GENERATION || port == self.own {
            return false;
        }
        // In notifications about nftables objects, attribute 1 is the name of the table.
        let attributes = attributes(body.get(GENERIC_LEN..).unwrap_or_default());
        let table = attributes.iter().find(|(kind, ..)| *kind == 1);
        table.is_some_and(|(_, _, name)| name.strip_suffix(&[0]) == Some(self.table.as_bytes()))
    }
}
