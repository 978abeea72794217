//! The `bpf` system call (`linux/bpf.h`).

#![expect(unsafe_code, reason = "all unsafe code of this crate is here, with one operation per block")]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd};

/// Commands of the system call.
const MAP_CREATE: libc::c_int = 0;
const MAP_UPDATE_ELEM: libc::c_int = 2;
const MAP_DELETE_ELEM: libc::c_int = 3;
const PROG_LOAD: libc::c_int = 5;
const PROG_ATTACH: libc::c_int = 8;
const LINK_CREATE: libc::c_int = 28;

/// `BPF_CGROUP_DEVICE`: the attach point for programs that control access to devices.
const CGROUP_DEVICE: u32 = 6;
/// `BPF_F_ALLOW_MULTI`: further programs can be attached. Access requires the permission of all of
/// them.
const ALLOW_MULTI: u32 = 2;
/// Maximum size of the verifier's log in bytes.
const LOG_LEN_MAX: usize = 64 << 10;

/// The type of a program. Determines its input and the available helper functions.
#[derive(Clone, Copy, Debug)]
pub enum ProgramKind {
    /// Processes the packets of a network interface (`BPF_PROG_TYPE_SCHED_CLS`).
    Packets = 3,
    /// Controls the access of a cgroup's processes to devices (`BPF_PROG_TYPE_CGROUP_DEVICE`).
    Devices = 15,
}

/// The direction of the packets that a program processes. Requires Linux 6.6.
#[derive(Clone, Copy, Debug)]
pub enum LinkDirection {
    /// Received packets, before the rest of the network stack processes them (`BPF_TCX_INGRESS`).
    Ingress = 46,
    /// Sent packets, after the rest of the network stack has processed them (`BPF_TCX_EGRESS`).
    Egress = 47,
}

/// The type of a map.
#[derive(Clone, Copy, Debug)]
pub enum MapKind {
    /// A hash table.
    Hash,
    /// An array.
    Array,
    /// A hash table that evicts the least recently used entries when it is full.
    LruHash,
}

impl MapKind {
    /// Returns the kernel's `BPF_MAP_TYPE_*` number and the flags for creating the map. Only `Hash`
    /// sets `BPF_F_NO_PREALLOC`, which allocates entries on demand. The kernel preallocates all
    /// entries of `Array` and `LruHash`.
    const fn number(self) -> (u32, u32) {
        match self {
            Self::Hash => (1, 1),
            Self::Array => (2, 0),
            Self::LruHash => (9, 0),
        }
    }
}

/// A map with keys of `K` bytes and values of `V` bytes.
#[derive(Debug)]
pub struct Map<const K: usize, const V: usize>(OwnedFd);

#[repr(C)]
#[derive(Default)]
struct MapCreateAttr {
    kind: u32,
    key_len: u32,
    value_len: u32,
    entries_max: u32,
    flags: u32,
}

#[repr(C)]
struct MapElementAttr {
    map: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

impl<const K: usize, const V: usize> Map<K, V> {
    pub fn new(kind: MapKind, entries_max: u32) -> io::Result<Self> {
        let len = |bytes: usize| u32::try_from(bytes).map_err(io::Error::other);
        let (kind, flags) = kind.number();
        let attributes = MapCreateAttr { kind, key_len: len(K)?, value_len: len(V)?, entries_max, flags };
        descriptor(call(MAP_CREATE, &attributes)?).map(Self)
    }

    pub fn set(&self, key: &[u8; K], value: &[u8; V]) -> io::Result<()> {
        call(MAP_UPDATE_ELEM, &self.entry(key, value.as_ptr())).map(drop)
    }

    /// Deletes an entry. Succeeds if there is none.
    pub fn remove(&self, key: &[u8; K]) -> io::Result<()> {
        match call(MAP_DELETE_ELEM, &self.entry(key, std::ptr::null())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the file descriptor, by which programs refer to the map.
    pub fn raw_fd(&self) -> i32 {
        self.0.as_raw_fd()
    }

    fn entry(&self, key: &[u8; K], value: *const u8) -> MapElementAttr {
        let map = self.0.as_raw_fd().cast_unsigned();
        MapElementAttr { map, pad: 0, key: address(key.as_ptr()), value: address(value), flags: 0 }
    }
}

#[repr(C)]
struct ProgramLoadAttr {
    kind: u32,
    instructions_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_len: u32,
    log: u64,
}

/// A program that is loaded into the kernel.
#[derive(Debug)]
pub struct Program(OwnedFd);

impl Program {
    /// Loads a program into the kernel. If the verifier rejects it, the error contains the end of
    /// the verifier's log.
    pub fn load(kind: ProgramKind, instructions: &[u64]) -> io::Result<Self> {
        let loaded = Self::load_with_log(kind, instructions, &mut []).or_else(|error| {
            if error.kind() != io::ErrorKind::PermissionDenied {
                return Err(error);
            }
            // Before Linux 5.11, programs count towards the limit for locked memory.
            remove_memlock_limit()?;
            Self::load_with_log(kind, instructions, &mut [])
        });
        loaded.or_else(|_| {
            // Writing the log is slow, so it is only requested after a failure.
            let mut log = vec![0_u8; LOG_LEN_MAX];
            Self::load_with_log(kind, instructions, &mut log).map_err(|error| {
                let verifier_log = String::from_utf8_lossy(&log);
                let last = verifier_log.trim_end_matches('\0').lines().rev().take(3).collect::<Vec<_>>().join("; ");
                if last.is_empty() { error } else { io::Error::new(error.kind(), format!("{error}: {last}")) }
            })
        })
    }

    fn load_with_log(kind: ProgramKind, instructions: &[u64], log: &mut [u8]) -> io::Result<Self> {
        /// The license determines which helper functions are available. The programs need none that
        /// are reserved for GPL programs.
        const LICENSE: &CStr = c"Apache-2.0";
        let attributes = ProgramLoadAttr {
            kind: kind as u32,
            instructions_count: u32::try_from(instructions.len()).map_err(io::Error::other)?,
            instructions: address(instructions.as_ptr()),
            license: address(LICENSE.as_ptr()),
            log_level: (!log.is_empty()).into(),
            log_len: u32::try_from(log.len()).map_err(io::Error::other)?,
            log: if log.is_empty() { 0 } else { address(log.as_mut_ptr()) },
        };
        descriptor(call(PROG_LOAD, &attributes)?).map(Self)
    }

    /// Attaches the program to a network interface in the network namespace of the calling thread.
    /// It is detached when the returned file descriptor is closed.
    pub fn attach_to_link(&self, link: u32, side: LinkDirection) -> io::Result<OwnedFd> {
        #[repr(C)]
        struct AttachAttr {
            program: u32,
            link: u32,
            side: u32,
            flags: u32,
            relative_to: [u64; 2],
        }
        let program = self.0.as_raw_fd().cast_unsigned();
        let attached =
            call(LINK_CREATE, &AttachAttr { program, link, side: side as u32, flags: 0, relative_to: [0; 2] })?;
        descriptor(attached)
    }

    /// Attaches the program to a cgroup and its descendants, until the cgroup is deleted. `cgroup`
    /// is its directory in the cgroup v2 file system.
    pub fn attach_to_cgroup(&self, cgroup: impl AsFd) -> io::Result<()> {
        #[repr(C)]
        struct AttachAttr {
            cgroup: u32,
            program: u32,
            attach_type: u32,
            flags: u32,
        }
        let [cgroup, program] = [cgroup.as_fd(), self.0.as_fd()].map(|fd| fd.as_raw_fd().cast_unsigned());
        call(PROG_ATTACH, &AttachAttr { cgroup, program, attach_type: CGROUP_DEVICE, flags: ALLOW_MULTI }).map(drop)
    }
}

fn remove_memlock_limit() -> io::Result<()> {
    let unlimited = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: the kernel only reads the struct, which is valid during the call.
    let result = unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const unlimited) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn address<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

fn call<T>(command: libc::c_int, attributes: &T) -> io::Result<i64> {
    let len = size_of::<T>();
    // SAFETY: the kernel accesses `len` bytes of `attributes` and the buffers that it points to.
    // All are valid during the call. Keys and values have the lengths with which their map was
    // created, and the lengths of the program and its log are in `attributes`.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), len) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn descriptor(number: i64) -> io::Result<OwnedFd> {
    let number = i32::try_from(number).map_err(io::Error::other)?;
    // SAFETY: the kernel has just created this file descriptor, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}
