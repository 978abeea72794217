//! Runs commands and threads in the namespaces of a simulated host.

use std::fs;
use std::path::Path;
use std::process::Command;
/// Runs a command in the namespaces of `pid`. Panics if it fails.
pub(crate) fn run_in_namespaces(pid: u32, command: &[&str]) {
    let output = Command::new("nsenter")
        .args(["-t", &pid.to_string(), "-n", "-m", "-u"])
        .args(command)
        .output()
        .expect("nsenter runs (package util-linux)");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs `work` on a thread in the network namespace of a process.
pub fn within_network_of<T: Send>(pid: u32, work: impl FnOnce() -> T + Send) -> T {
    within_namespace(Path::new(&format!("/proc/{pid}/ns/net")), work)
}

pub(crate) fn within_namespace<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> T {
    let namespace = fs::File::open(path).expect("the namespace exists");
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            nix::sched::setns(&namespace, nix::sched::CloneFlags::CLONE_NEWNET).expect("root can enter namespaces");
            work()
        });
        inside.join().expect("the work does not panic")
    })
}
