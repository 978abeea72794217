//! Project quotas, which limit the size of a directory on file systems that support them
//! (`linux/fs.h`, `linux/dqblk_xfs.h`).

#![expect(unsafe_code, reason = "the crates that we use do not have these system calls")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`: get and set extended inode flags and the project.
const GET_ATTRIBUTES: libc::c_ulong = 0x801c_581f;
const SET_ATTRIBUTES: libc::c_ulong = 0x401c_5820;
/// `FS_XFLAG_PROJINHERIT`: new files in the directory belong to the same project.
const INHERITS_PROJECT: u32 = 0x200;
/// The command `Q_XSETQLIM` for project quotas.
const SET_LIMITS: libc::c_int = 0x5804 << 8 | 2;
const HARD_BLOCKS: u16 = 1 << 3;
/// The size in bytes of the blocks in which quota limits are given.
const BLOCK_LEN: u64 = 512;

#[repr(C)]
#[derive(Default)]
struct FsXattr {
    flags: u32,
    extent: u32,
    extents: u32,
    project: u32,
    copy_extent: u32,
    pad: [u8; 8],
}

#[repr(C)]
#[derive(Default)]
struct DiskQuota {
    version: i8,
    kind: i8,
    fields: u16,
    id: u32,
    hard_blocks: u64,
    others: [u64; 12],
}

/// Returns the quota project id of a directory, or 0 if it has none.
pub fn project_of(dir: &File) -> io::Result<u32> {
    attributes(dir).map(|attributes| attributes.project)
}

/// Limits the disk space of a directory, including all files that are created in it after this
/// call. `id` must be an unused project id.
pub fn limit(dir: &File, id: u32, bytes: u64) -> io::Result<()> {
    let limits = DiskQuota {
        version: 1,
        kind: 2,
        fields: HARD_BLOCKS,
        id,
        hard_blocks: bytes.div_ceil(BLOCK_LEN),
        others: [0; 12],
    };
    // SAFETY: the kernel only reads the limits, whose layout it defines.
    check_result(unsafe { libc::syscall(libc::SYS_quotactl_fd, dir.as_raw_fd(), SET_LIMITS, id, &raw const limits) })?;
    let before = attributes(dir)?;
    let attributes = FsXattr { flags: before.flags | INHERITS_PROJECT, project: id, ..before };
    // SAFETY: the kernel reads only `attributes`, whose size is encoded in the ioctl number.
    check_result(unsafe { libc::ioctl(dir.as_raw_fd(), SET_ATTRIBUTES, &raw const attributes) }.into())
}

fn attributes(dir: &File) -> io::Result<FsXattr> {
    let mut attributes = FsXattr::default();
    // SAFETY: the kernel writes only to `attributes`, whose size is encoded in the ioctl number.
    check_result(unsafe { libc::ioctl(dir.as_raw_fd(), GET_ATTRIBUTES, &raw mut attributes) }.into())?;
    Ok(attributes)
}

fn check_result(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
