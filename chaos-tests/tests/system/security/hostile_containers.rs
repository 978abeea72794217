//! Tests containers that try to escape the operator's control or to exhaust the daemon.

use skep_chaos_tests::{Host, LIMIT, SecurityFixture, require_root, wait_until};

use crate::security::attackers::daemon_memory;

/// A program whose child uses `ptrace` to keep the first process from exiting. With an argument,
/// the main thread exits first, and the child traces the remaining thread.
const TRACER: &str = r#"
#define _GNU_SOURCE
#include <pthread.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <unistd.h>

static void *get_traced(void *unused) {
    pid_t thread = gettid();
    prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
    if (fork() == 0 && ptrace(PTRACE_SEIZE, thread, 0, PTRACE_O_TRACEEXIT) == 0) {
        puts("ready");
        fflush(stdout);
    }
    for (;;) pause();
}

int main(int count, char **arguments) {
    pthread_t thread;
    if (count == 1) get_traced(NULL);
    pthread_create(&thread, NULL, get_traced, NULL);
    pthread_exit(NULL);
}
"#;

fn await_attacker(host: &Host) {
    wait_until("the attacker is ready", LIMIT, || {
        let logs = host.ok(&["logs", "attacker"]);
        (logs.contains("ready"), logs)
    });
}

#[test]
fn process_name_that_is_not_utf8_does_not_block_signals() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    fixture.attack(&[], "busybox", r"printf '\377' > /proc/self/comm; echo ready; sleep 1000 & wait");
    await_attacker(fixture.host());
    fixture.host().ok(&["rm", "--force", "attacker"]);
}

#[test]
fn container_that_traces_its_first_process_is_killed() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let (host, tracer) = (fixture.host(), fixture.compile("tracer", TRACER));
    host.import("hostile", &[], |root| {
        std::fs::copy(&tracer, root.join("bin/tracer")).unwrap();
    });
    for (script, request) in [
        ("exec tracer", &["kill", "attacker"][..]),
        ("exec tracer", &["stop", "-t", "0", "attacker"]),
        ("exec tracer thread", &["kill", "attacker"]),
    ] {
        fixture.attack(&[], "hostile", script);
        await_attacker(host);
        host.ok(request);
        // Without `--force`, the removal only succeeds if the container has stopped.
        host.ok(&["rm", "attacker"]);
    }
}

#[test]
fn huge_hosts_file_is_not_read_into_memory() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    host.ok(&["network", "create", "second"]);
    host.ok(&["run", "-d", "--name", "target", "busybox", "sleep", "1000"]);
    let script = "busybox truncate -s 500M /etc/hosts && echo ready; sleep 1000";
    fixture.attack(&["--link", "target"], "busybox", script);
    await_attacker(host);
    let before = daemon_memory(host, "VmHWM");
    // Both requests change the attacker's `/etc/hosts`.
    host.ok(&["restart", "-t", "0", "target"]);
    host.ok(&["network", "connect", "second", "attacker"]);
    let grown = daemon_memory(host, "VmHWM") - before;
    assert!(grown < 100 << 10, "the daemon grew by {grown} KiB");
}
