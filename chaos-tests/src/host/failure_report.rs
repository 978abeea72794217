//! Prints the log and the state of a host after a test has failed.

use std::path::Path;

use super::Host;

const PRINTED_LOG_LINES: usize = 60;
/// The time that the daemon gets for all of its answers, in seconds. It may be the cause of the failure.
const TIMEOUT_SECONDS: &str = "10";

/// Prints the end of the daemon's log, the host's containers, and the status and the tasks of its cluster.
pub(crate) fn print(host: &Host) {
    let log = host.log();
    let lines: Vec<&str> = log.lines().collect();
    let end = &lines[lines.len().saturating_sub(PRINTED_LOG_LINES)..];
    eprintln!("--- end of the log of {}:\n{}", host.name(), end.join("\n"));

    // "$@" is the client. Errors are part of the output, because a worker cannot answer the last two commands.
    let script = r#"exec 2>&1; "$@" ps -a; "$@" status; "$@" service ps --no-trunc $("$@" service ls -q)"#;
    let mut shell = host.command(Path::new("timeout"));
    shell.args([TIMEOUT_SECONDS, "sh", "-c", script, "sh"]).arg(&host.settings.program).args(["-H", &host.socket()]);
    if let Ok(output) = shell.output() {
        eprintln!("--- state of {}:\n{}", host.name(), String::from_utf8_lossy(&output.stdout));
    }
}
