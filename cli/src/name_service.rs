//! Keeps glibc from loading libraries of the host.
//!
//! To look up a host or a user, glibc loads the modules that `/etc/nsswitch.conf` names, such as `myhostname` or
//! `systemd`. They need the host's own shared glibc, and crash a static program. The sources `files` and `dns` are built
//! into glibc since version 2.34, so Skep only uses these, as a static Go program does.
#![allow(unsafe_code, reason = "no crate wraps this function of glibc")]

use std::ffi::{CStr, c_char, c_int};

/// The databases that lookups of hosts, users and groups read, with their sources (nsswitch.conf(5)).
const SOURCES: [(&CStr, &CStr); 7] = [
    (c"hosts", c"files dns"),
    (c"services", c"files"),
    (c"protocols", c"files"),
    (c"passwd", c"files"),
    (c"shadow", c"files"),
    (c"group", c"files"),
    (c"initgroups", c"files"),
];

unsafe extern "C" {
    /// Declared in `<nss.h>`. Returns 0 on success.
    fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
}

/// Overrides `/etc/nsswitch.conf` for this process. Call it before the first thread starts.
pub(crate) fn use_built_in_sources() {
    for (database, sources) in SOURCES {
        // SAFETY: both strings end with a null byte, and no other thread looks up a name yet.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        assert_eq!(status, 0, "glibc knows the database {database:?}");
    }
}
