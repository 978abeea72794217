//! Tests that the binary needs no library of its host, and loads none.

use std::fs;
use std::path::Path;

use skep_chaos_tests::{Host, Terminal, TestCluster, program, repository, require_root};

/// The modules that systemd adds on Debian, Ubuntu and Fedora.
const NSSWITCH: &str =
    "hosts: files myhostname resolve [!UNAVAIL=return] dns\npasswd: files systemd\ngroup: files systemd\n";

#[test]
fn names_are_looked_up_without_any_library() {
    require_root!();
    let cluster = TestCluster::new(1);
    check_lookups(cluster.host(1), None);
}

#[test]
fn names_are_looked_up_among_the_libraries_of_other_distributions() {
    require_root!();
    // At least one of them has another glibc than this machine.
    for release in ["bookworm", "trixie"] {
        let cluster = TestCluster::new(1);
        check_lookups(cluster.host(1), Some(&repository().join("target/libraries").join(release)));
    }
}

/// Looks up hosts, users and groups in a root directory that only has the binary, and a copy of `libraries`.
fn check_lookups(host: &Host, libraries: Option<&Path>) {
    let root = host.dir().join("root");
    let terminal = Terminal::new(host, root.clone());
    terminal.ok(&format!("mkdir etc proc; mount -t proc proc proc; cp '{}' skep", program().display()));
    if let Some(libraries) = libraries {
        terminal.ok(&format!("cp -a '{}/.' .; ls lib/*/libnss_myhostname.so.2", libraries.display()));
    }
    terminal.write("etc/nsswitch.conf", NSSWITCH);
    terminal.write("etc/hosts", "127.0.0.1 known.test\n");
    terminal.write("etc/passwd", "known:x:1000:1000::/:/bin/sh\n");

    for (arguments, error) in [
        ("-H tcp://known.test:2375 ps", "refused"),
        ("-H tcp://unknown.test:2375 ps", "failed to lookup address"),
        ("daemon --userns-remap stranger", "stranger"),
        ("daemon --userns-remap known:strangers", "strangers"),
    ] {
        let traced = format!("strace -f -o trace -e trace=chroot,openat chroot . /skep {arguments} || echo status $?");
        let output = terminal.ok(&traced);
        assert!(output.contains(error) && output.ends_with("status 1\n"), "{arguments}: {output}");

        let trace = fs::read_to_string(root.join("trace")).unwrap();
        let (_, inside) = trace.split_once("chroot(").unwrap();
        assert!(!inside.contains(".so"), "{arguments} looks for a library:\n{inside}");
    }
}
