//! The project directory in which most tests write their Compose file.

use skep_chaos_tests::{Host, Terminal};

/// Returns a shell in the host's directory `shop`, which gives the application its name.
pub(crate) fn terminal(host: &Host) -> Terminal<'_> {
    Terminal::new(host, host.dir().join("shop"))
}
