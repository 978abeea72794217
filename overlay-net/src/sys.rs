//! System calls that need `unsafe`, or that our dependencies do not wrap.

#![expect(unsafe_code, reason = "all unsafe code of this crate is here, with one operation per block")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

/// The ioctl that creates a TUN or TAP device (`linux/if_tun.h`).
const TUNSETIFF: libc::c_ulong = 0x4004_54ca;
const TUNSETOFFLOAD: libc::c_ulong = 0x4004_54d0;
const TUN_F_CSUM: libc::c_ulong = 0x01;
const TUN_F_TSO4: libc::c_ulong = 0x02;
const TUN_F_TSO6: libc::c_ulong = 0x04;
const TUN_F_USO4: libc::c_ulong = 0x20;
const TUN_F_USO6: libc::c_ulong = 0x40;

/// Creates the TAP device `name` in the calling thread's namespace, and returns a non-blocking file
/// for each queue. The device is deleted when all files are closed.
///
/// Each frame starts with a virtio header. The kernel may pass large packets without segmenting
/// them, and with incomplete checksums.
pub(crate) fn open_tap(name: &str, queues: u8) -> io::Result<Vec<File>> {
    let multi_queue_flag = if queues > 1 { libc::IFF_MULTI_QUEUE } else { 0 };
    (0..queues).map(|_| open_queue(name, multi_queue_flag)).collect()
}

fn open_queue(name: &str, multi_queue_flag: libc::c_int) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_CLOEXEC | libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    // SAFETY: `ifreq` is a plain C struct, for which all-zero bytes are a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let room = request.ifr_name.len() - 1;
    for (to, from) in request.ifr_name.iter_mut().take(room).zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_flags =
        i16::try_from(libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | multi_queue_flag)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    // SAFETY: `request` outlives the call, and the kernel only accesses memory within `request`.
    if unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let without_udp = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6;
    // Retry without UDP segmentation offload, which kernels before 6.2 do not support.
    for offload in [without_udp | TUN_F_USO4 | TUN_F_USO6, without_udp] {
        // SAFETY: `TUNSETOFFLOAD` takes an integer argument, so the kernel dereferences no pointer.
        if unsafe { libc::ioctl(file.as_raw_fd(), TUNSETOFFLOAD, offload) } == 0 {
            return Ok(file);
        }
    }
    Err(io::Error::last_os_error())
}
