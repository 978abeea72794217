//! The priority of the helper's threads. A thread inherits it from the one that starts it.

/// The nice value of the jobs in the background. Linux derives the I/O priority from it.
const NICENESS: i32 = 10;

/// Lowers the priority of this thread.
pub(crate) fn lower() {
    set_niceness(NICENESS);
}

/// A period in which this thread has the normal priority again.
pub(crate) struct NormalPriority(());

impl NormalPriority {
    pub(crate) fn begin() -> Self {
        set_niceness(0);
        Self(())
    }
}

impl Drop for NormalPriority {
    fn drop(&mut self) {
        lower();
    }
}

#[expect(unsafe_code, reason = "nix does not have this system call")]
fn set_niceness(niceness: i32) {
    // SAFETY: the call has no pointers. If it fails, the priority stays as it is.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) };
}
