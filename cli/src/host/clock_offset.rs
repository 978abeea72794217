//! Lets tests change the wall clock of one daemon, for example to let its certificate expire.
//!
//! Linux has no namespace for the wall clock, and libfaketime cannot be loaded into a static program. So the linker
//! sends all calls of `clock_gettime` here (see `build.rs`), including those of dependencies.
#![allow(unsafe_code, reason = "this module wraps a function of libc")]

use std::ffi::c_int;
use std::fs::File;
use std::num::NonZeroUsize;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

use nix::libc::{CLOCK_REALTIME, clockid_t, timespec};
use nix::sys::mman::{MapFlags, ProtFlags, mmap};

/// The variable that names a file with the offset in seconds: an `i64` in the machine's byte order.
const FILE_VARIABLE: &str = "SKEP_TEST_CLOCK_FILE";
const FILE_LEN: NonZeroUsize = NonZeroUsize::new(size_of::<i64>()).expect("a number has bytes");

static OFFSET_SECONDS: OnceLock<&AtomicI64> = OnceLock::new();

/// Maps the file into memory, if there is one. The process then follows its changes, even when it is confined.
pub(crate) fn follow_file() {
    let Some(file) = std::env::var_os(FILE_VARIABLE).and_then(|path| File::open(path).ok()) else { return };
    if !file.metadata().is_ok_and(|metadata| metadata.len() == FILE_LEN.get() as u64) {
        return;
    }
    // SAFETY: the kernel chooses an unused address.
    let mapped = unsafe { mmap(None, FILE_LEN, ProtFlags::PROT_READ, MapFlags::MAP_SHARED, file, 0) };
    if let Ok(address) = mapped {
        // SAFETY: the page is aligned and stays mapped. A relaxed load may read memory that is not writable.
        OFFSET_SECONDS.get_or_init(|| unsafe { address.cast().as_ref() });
    }
}

unsafe extern "C" {
    fn __real_clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int;
}

/// # Safety
///
/// `time` must be valid for a write, as for clock_gettime(2).
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the caller guarantees valid arguments.
    let status = unsafe { __real_clock_gettime(clock, time) };
    if let Some(offset) = OFFSET_SECONDS.get()
        && clock == CLOCK_REALTIME
        && status == 0
    {
        // SAFETY: the call above has initialized `time`.
        unsafe { (*time).tv_sec += offset.load(Ordering::Relaxed) };
    }
    status
}
