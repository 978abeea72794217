//! Simulates time and randomness for all code that runs on one thread.
//!
//! The functions at the end of this file replace those of libc in the whole program. On a simulated
//! thread, time only passes when all tasks are waiting. Then tokio waits for the next timer with
//! `epoll_wait`, which advances the clock and returns immediately. On other threads, the functions
//! behave like those of libc.
#![allow(unsafe_code, reason = "this module replaces functions of libc")]

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::future::Future;
use std::time::{Duration, SystemTime};

/// The simulated clocks and random number generator of a thread.
#[derive(Clone, Copy)]
struct ThreadState {
    random: u64,
    /// Monotonic time in nanoseconds.
    nanos: u64,
    /// Number of reads of the monotonic clock since it last advanced.
    reads: u32,
    /// Difference between the wall clock of each host and the monotonic clock.
    wall_offsets_nanos: [i64; WALL_CLOCKS],
    /// Index of the wall clock that `clock_gettime` reads.
    selected_clock: usize,
}

impl ThreadState {
    const fn advance(&mut self, millis: u64) {
        self.nanos += millis * 1_000_000;
        self.reads = 0;
    }
}

thread_local! {
    static SIMULATED: Cell<Option<ThreadState>> = const { Cell::new(None) };
}

/// Initial time of the wall clock: 2026-01-01.
const START_NANOS: i64 = 1_767_225_600_000_000_000;
/// Number of reads after which the monotonic clock advances by 1 ms, so that busy loops with a
/// deadline end.
///
/// Single reads do not advance the clock, because enabling logging must not change a run.
const READS_MAX: u32 = 100_000;
const STACK_LEN: usize = 8 << 20;
/// Number of wall clocks. Host numbers must be lower than this.
const WALL_CLOCKS: usize = 8;

/// Runs a future on a new thread, on which time and randomness depend only on `seed`.
pub(crate) fn simulate<F: Future<Output = T>, T: Send>(seed: u64, work: impl FnOnce() -> F + Send) -> T {
    let simulated = move || {
        SIMULATED.set(Some(ThreadState {
            random: seed,
            nanos: 1_000_000_000,
            reads: 0,
            wall_offsets_nanos: [START_NANOS; WALL_CLOCKS],
            selected_clock: 0,
        }));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("the process has free file descriptors");
        let result = runtime.block_on(work());
        runtime.shutdown_background();
        result
    };
    std::thread::scope(|scope| {
        // A new thread has no random state from an earlier seed, such as the keys of hash maps.
        let thread = std::thread::Builder::new().stack_size(STACK_LEN).spawn_scoped(scope, simulated);
        match thread.expect("the process has memory for a thread").join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// The wall clock of the host with the given number.
#[derive(Clone, Copy)]
pub(crate) struct WallClock(pub(crate) usize);

impl WallClock {
    /// Sets the clock forward or back.
    pub(crate) fn jump(self, by: Duration, is_forward: bool) {
        let nanos = i64::try_from(by.as_nanos()).expect("a jump of less than 292 years");
        change(|simulated| simulated.wall_offsets_nanos[self.0] += if is_forward { nanos } else { -nanos });
    }

    pub(crate) fn now(self) -> SystemTime {
        let nanos = change(|simulated| simulated.nanos.saturating_add_signed(simulated.wall_offsets_nanos[self.0]));
        SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos.expect("hosts run on a simulated thread"))
    }

    /// Makes [`SystemTime::now`] read this clock, in all code on the thread.
    pub(crate) fn select(self) {
        change(|simulated| simulated.selected_clock = self.0);
    }
}

fn change<T>(change: impl FnOnce(&mut ThreadState) -> T) -> Option<T> {
    let mut simulated = SIMULATED.try_with(Cell::get).ok().flatten()?;
    let result = change(&mut simulated);
    SIMULATED.set(Some(simulated));
    Some(result)
}

/// Returns the next number of the generator `SplitMix64`.
const fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// # Safety
///
/// `buffer` must have space for `len` bytes, as for `getrandom(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    let filled = change(|simulated| {
        for at in 0..len {
            let [byte, ..] = next_random(&mut simulated.random).to_le_bytes();
            // SAFETY: the caller gives a buffer of `len` bytes.
            unsafe { buffer.cast::<u8>().add(at).write(byte) };
        }
        isize::try_from(len).unwrap_or(isize::MAX)
    });
    // SAFETY: the caller guarantees valid arguments.
    filled.unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize)
}

/// # Safety
///
/// `time` must be valid for a write, as for `clock_gettime(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let nanos = change(|simulated| {
        let nanos = i64::try_from(simulated.nanos).unwrap_or(i64::MAX);
        if clock == libc::CLOCK_REALTIME {
            // Wall clock reads never advance time, so that log timestamps cannot change a run.
            return nanos + simulated.wall_offsets_nanos[simulated.selected_clock];
        }
        simulated.reads += 1;
        if simulated.reads > READS_MAX {
            simulated.advance(1);
        }
        nanos
    });
    let Some(nanos) = nanos else {
        // SAFETY: the caller guarantees valid arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let now = libc::timespec { tv_sec: nanos / 1_000_000_000, tv_nsec: nanos % 1_000_000_000 };
    // SAFETY: the caller gives a pointer that is valid for a write.
    unsafe { time.write(now) };
    0
}

/// # Safety
///
/// `events` must have space for `max` events, as for `epoll_wait(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(epoll: c_int, events: *mut libc::epoll_event, max: c_int, timeout: c_int) -> c_int {
    let millis = u64::try_from(timeout).ok();
    // An infinite timeout means that tokio has no timers. Only another thread can wake this one, so
    // call the real `epoll_wait`.
    let advanced = millis.and_then(|millis| change(|simulated| simulated.advance(millis)));
    if advanced.is_some() {
        return 0;
    }
    // SAFETY: the caller guarantees valid arguments.
    unsafe { libc::syscall(libc::SYS_epoll_pwait, epoll, events, max, timeout, std::ptr::null::<c_void>(), 0) as c_int }
}
