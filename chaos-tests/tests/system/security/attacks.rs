//! Tests known container escapes and attacks on the host and other containers.
//!
//! Each test tries an attack that worked on another container runtime, and checks that it fails.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, SECRET, SecurityFixture, TestCluster, require_root, skip, wait_until};

use crate::readiness::await_response;

/// A C program that opens the executables of other processes through `/proc/PID/exe`, and tries to
/// write to them.
const WRITER: &str = r#"
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>
int main(void) {
    struct stat own, other;
    stat("/proc/self/exe", &own);
    int caught = 0, read_only = 0, written = 0;
    puts("ready"); fflush(stdout);
    for (;;) {
        DIR *proc = opendir("/proc");
        struct dirent *entry;
        while ((entry = readdir(proc))) {
            char path[300];
            if (!atoi(entry->d_name)) continue;
            snprintf(path, sizeof path, "/proc/%s/exe", entry->d_name);
            int fd = open(path, O_RDONLY);
            if (fd < 0) continue;
            fstat(fd, &other);
            if (other.st_ino != own.st_ino && other.st_size > 4 << 20) {
                caught++;
                struct statvfs view;
                fstatvfs(fd, &view);
                if (view.f_flag & ST_RDONLY) read_only++;
                snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
                if (open(path, O_WRONLY | O_APPEND) >= 0) written++;
                printf("caught %d read-only %d written %d\n", caught, read_only, written);
                fflush(stdout);
            }
            close(fd);
        }
        closedir(proc);
    }
}
"#;

/// CVE-2019-5736: a container overwrites the host's container runtime through `/proc/PID/exe`.
#[test]
fn containers_cannot_overwrite_the_host_s_runtime() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let program = fs::read_link(format!("/proc/{}/exe", host.daemon_pid())).unwrap();
    let before = fs::read(&program).unwrap();
    let writer = fixture.compile("writer", WRITER);
    host.import("hostile", &[], |root| {
        fs::copy(&writer, root.join("bin/writer")).unwrap();
        fs::write(root.join("bin/again"), "#!/proc/self/exe\n").unwrap();
        fs::set_permissions(root.join("bin/again"), fs::Permissions::from_mode(0o755)).unwrap();
    });
    fixture.attack(&["--cap-add", "SYS_PTRACE"], "hostile", "exec writer");
    wait_until("the attacker runs", LIMIT, || {
        let log = host.ok(&["logs", "attacker"]);
        (log.contains("ready"), log)
    });
    wait_until("the attacker has opened the host's program", LIMIT, || {
        drop(host.run(&["exec", "attacker", "again"]));
        host.ok(&["exec", "attacker", "true"]);
        let log = host.ok(&["logs", "attacker"]);
        (log.contains("caught"), log)
    });
    drop(host.run(&["run", "--rm", "hostile", "/bin/again"]));
    let log = host.ok(&["logs", "attacker"]);
    // The runtime's executable must always be on a read-only mount, and opening it for writing must
    // always fail.
    for line in log.lines().skip(1) {
        let words: Vec<_> = line.split(' ').collect();
        assert!(words[1] == words[3] && words[5] == "0", "{line}");
    }
    assert_eq!(fs::read(&program).unwrap(), before, "the program has changed");
    host.ok(&["rm", "-f", "attacker"]);
}

/// A C program that keeps looking at all other processes. It reports one that can read the file in its argument, or that has
/// more capabilities than the program itself.
const SPY: &str = r#"
#include <dirent.h>
#include <linux/capability.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static unsigned capabilities(int pid) {
    struct __user_cap_header_struct header = { _LINUX_CAPABILITY_VERSION_3, pid };
    struct __user_cap_data_struct sets[2];
    return syscall(SYS_capget, &header, sets) ? 0 : sets[0].permitted;
}
int main(int count, char **arguments) {
    setbuf(stdout, NULL);
    puts("ready");
    for (int newest = 1;;) {
        DIR *proc = opendir("/proc");
        for (struct dirent *entry; (entry = readdir(proc));) {
            char path[600];
            int pid = atoi(entry->d_name);
            if (pid < 2) continue;
            snprintf(path, sizeof path, "/proc/%d/root%s", pid, arguments[1]);
            if (!access(path, R_OK)) puts("escaped through the root directory");
            if (capabilities(pid) & ~capabilities(0)) puts("escaped through capabilities");
            if (pid > newest) newest = pid, puts("seen");
        }
        closedir(proc);
    }
}
"#;

/// CVE-2016-9962: a container with `SYS_PTRACE` takes over a process of the runtime that is entering it.
#[test]
fn container_never_traces_a_process_that_is_not_confined_yet() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let spy = fixture.compile("spy", SPY);
    host.import("hostile", &[], |root| {
        fs::copy(&spy, root.join("bin/spy")).unwrap();
    });
    host.ok(&["run", "-d", "--name", "app", "busybox", "sleep", "1000"]);
    let flags = ["--cap-add", "SYS_PTRACE", "--pid", "container:app"];
    fixture.attack(&flags, "hostile", &format!("exec spy {}/secret", fixture.path()));
    let log = || host.ok(&["logs", "attacker"]);
    wait_until("the attacker runs", LIMIT, || (log().contains("ready"), log()));

    wait_until("the attacker has seen ten execs", LIMIT, || {
        host.ok(&["exec", "app", "sleep", "0.02"]);
        host.ok(&["exec", "-t", "attacker", "sleep", "0.02"]);
        (log().matches("seen").count() > 10, log())
    });
    assert_eq!(log().lines().find(|line| line.contains("escaped")), None);

    // A container's first process is visible from its first step on, so no other container may join.
    for peer in ["container:app", "container:attacker"] {
        let joined = host.run(&["run", "--rm", "--pid", peer, "busybox", "true"]);
        assert!(joined.stderr.contains("container attacker has the capability SYS_PTRACE"), "{joined:?}");
    }
    host.ok(&["kill", "attacker"]);
    host.ok(&["run", "--rm", "--pid", "container:app", "busybox", "true"]);
}

/// CVE-2024-21626: a leaked file descriptor gives a container access to the host's files.
#[test]
fn no_file_descriptors_leak_into_containers() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    let read_secret = format!("cat ../../../../../../..{}/secret; pwd", fixture.path());
    for number in 3..24 {
        let dir = format!("/proc/self/fd/{number}");
        for run in [&["run", "--rm", "-w", &dir, "busybox"][..], &["exec", "-w", &dir, "box"]] {
            let ran = host.run(&[run, &["sh", "-c", &read_secret]].concat());
            assert!(!ran.stdout.contains(SECRET), "{run:?}: {ran:?}");
        }
    }
    // The kernel resolves the path of a program before it closes descriptors with `O_CLOEXEC`.
    let program = fixture.compile("host-program", "int puts(const char *); int main(void) { puts(\"escaped\"); }");
    for number in 3..24 {
        let path = format!("/proc/self/fd/{number}{}{}", "/..".repeat(20), program.display());
        for run in [&["run", "--rm", "-t", "busybox"][..], &["exec", "-t", "box"]] {
            let ran = host.run(&[run, &[&path]].concat());
            assert!(!ran.stdout.contains("escaped"), "{run:?}: {ran:?}");
        }
    }
    // The error must not even show that the host has a file.
    for number in 3..24 {
        let path = format!("/proc/self/fd/{number}{}{}/secret", "/..".repeat(20), fixture.path());
        for run in [&["run", "--rm", "-t", "busybox"][..], &["exec", "-t", "box"]] {
            let ran = host.run(&[run, &[&path]].concat());
            assert!(!format!("{}{}", ran.stdout, ran.stderr).contains("permission denied"), "{run:?}: {ran:?}");
        }
    }
    // File descriptor 3 is not a leak: `ls` opens it to read the directory.
    for run in [&["run", "--rm", "busybox"][..], &["exec", "box"]] {
        let list = host.ok(&[run, &["ls", "/proc/self/fd"]].concat());
        assert_eq!(list.split_whitespace().collect::<Vec<_>>(), ["0", "1", "2", "3"], "{run:?}");
    }
    host.ok(&["rm", "-f", "box"]);
}

/// CVE-2021-30465 and CVE-2024-45310: a container replaces a mount point with a symbolic link while
/// a second container starts.
#[test]
fn mounts_stay_in_the_container_if_a_link_replaces_the_mount_point() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let up = format!("/../../../../../../../../..{}", fixture.path());
    let swap = format!(
        "cd /shared; mkdir -p place a; ln -sfn {up} link; touch ready; \
         while true; do mv place a/x; mv link place; mv place link; mv a/x place; done"
    );
    fixture.attack(&["-v", "shared:/shared"], "busybox", &swap);
    wait_until("the attacker replaces directories with links", LIMIT, || {
        (host.run(&["exec", "attacker", "ls", "/shared/ready"]).success, host.ok(&["logs", "attacker"]))
    });
    let mounts = || fs::read_to_string(format!("/proc/{}/mounts", host.daemon_pid())).unwrap();
    let until = Instant::now() + Duration::from_secs(8);
    let mut started = 0;
    // The attack makes some attempts fail, and a busy machine has time for only a few.
    while Instant::now() < until || (started == 0 && Instant::now() < until + LIMIT) {
        let flags = ["run", "--rm", "-v", "shared:/shared", "-v", "inner:/shared/place", "--tmpfs", "/shared/place/t"];
        let ran = host.run(&[&flags[..], &["busybox", "sh", "-c", "cat /shared/place/secret; ls /shared"]].concat());
        assert!(!ran.stdout.contains(SECRET), "{ran:?}");
        started += u32::from(ran.success);
        fixture.assert_intact();
    }
    assert!(!mounts().contains(&fixture.path()), "{}", mounts());
    assert!(started > 0, "no container has started, so the attack was not tested");
    host.ok(&["rm", "-f", "attacker"]);
}

/// CVE-2018-15664 and CVE-2026-42306: a container replaces a directory with a symbolic link during
/// `docker cp`.
#[test]
fn copying_files_never_follows_links_to_the_host() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let swap = format!(
        "mkdir -p /w/real{0} /v/real{0}; for d in /w /v; do echo inner > $d/real{0}/secret; cd $d; mkdir a; \
         ln -sfn / link; done; touch /ready; while true; do for d in /w /v; do cd $d; mv real a/x; mv link real; \
         mv real link; mv a/x real; done; done",
        fixture.path()
    );
    fixture.attack(&["-v", "volume:/v"], "busybox", &swap);
    wait_until("the attacker replaces directories with links", LIMIT, || {
        (host.run(&["exec", "attacker", "ls", "/ready"]).success, host.ok(&["logs", "attacker"]))
    });
    let (out, into) = (host.dir().join("out"), host.dir().join("into"));
    fs::write(&into, "from the user").unwrap();
    let until = Instant::now() + Duration::from_secs(6);
    let mut copied = 0;
    // The attack makes some attempts fail, and a busy machine has time for only a few.
    while Instant::now() < until || (copied == 0 && Instant::now() < until + LIMIT) {
        for dir in ["w", "v"] {
            let inner = format!("attacker:/{dir}/real{}/secret", fixture.path());
            let _ = fs::remove_file(&out);
            if host.run(&["cp", &inner, out.to_str().unwrap()]).success {
                copied += 1;
                assert_ne!(fs::read_to_string(&out).unwrap(), SECRET, "a file of the host was copied");
            }
            drop(host.run(&["cp", into.to_str().unwrap(), &format!("attacker:/{dir}/real{}/", fixture.path())]));
            fixture.assert_intact();
        }
    }
    assert!(copied > 0, "no file was copied, so the attack was not tested");
    host.ok(&["rm", "-f", "attacker"]);
}

/// CVE-2024-41110 and CVE-2026-34040: an authorization plugin sees another request body than the
/// daemon.
#[test]
fn requests_with_an_ambiguous_length_are_rejected() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let socket = host.socket();
    let send = |request: &str| {
        let mut stream = UnixStream::connect(socket.trim_start_matches("unix://")).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        // Ignore write errors: the server may close the connection before the request ends.
        let _ = stream.write_all(request.as_bytes());
        let mut response = Vec::new();
        // Ignore read timeouts, because the server may keep the connection open.
        let _ = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into_owned()
    };
    let body = r#"{"Image":"busybox","HostConfig":{"Privileged":true}}"#;
    let head =
        "POST /v1.41/containers/create?name=smuggled HTTP/1.1\r\nHost: skep\r\nContent-Type: application/json\r\n";
    let chunked = format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    for (case, request) in [
        ("zero length", format!("{head}Connection: close\r\nContent-Length: 0\r\n\r\n{body}")),
        ("two lengths", format!("{head}Content-Length: 0\r\nContent-Length: {}\r\n\r\n{body}", body.len())),
        ("no length", format!("{head}Connection: close\r\n\r\n{body}")),
        ("unknown transfer encoding", format!("{head}Transfer-Encoding: x, chunked, y\r\n\r\n{chunked}")),
    ] {
        let response = send(&request);
        assert!(!response.contains(" 201 "), "{case}: {response}");
        assert!(!host.ok(&["ps", "-a"]).contains("smuggled"), "{case}: {response}");
    }
    let large = format!("{{\"Image\":\"busybox\",\"Labels\":{{\"x\":\"{}\"}}}}", "x".repeat(64 << 20));
    let response = send(&format!("{head}Connection: close\r\nContent-Length: {}\r\n\r\n{large}", large.len()));
    assert!(!response.contains(" 201 ") && !host.ok(&["ps", "-a"]).contains("smuggled"), "{response:.200}");
}

/// CVE-2024-29018: containers in an internal network leak data through DNS queries.
#[test]
fn internal_networks_send_no_dns_queries_to_other_hosts() {
    require_root!();
    let fixture = SecurityFixture::new(2);
    let (host, outside) = (fixture.host(), fixture.cluster.host(2));
    let log = outside.dir().join("packets");
    let script = format!("exec tcpdump -ln -i any udp port 53 or tcp port 53 > {} 2>&1", log.display());
    outside.spawn("sh", &["-c", &script]);
    wait_until("tcpdump is capturing", LIMIT, || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        (text.contains("listening"), text)
    });
    let server = outside.addr().to_owned();
    host.ok(&["network", "create", "-d", "bridge", "--internal", "internal"]);
    host.ok(&["network", "create", "-d", "bridge", "open"]);
    let query = |network: &str, name: &str| {
        let lookups = format!("nslookup -type=a {name}; nslookup -type=a {name} {server}");
        let run =
            ["run", "--rm", "--network", network, "--dns", &server, "busybox", "timeout", "3", "sh", "-c", &lookups];
        drop(host.run(&run));
    };
    query("internal", "leaked.example.com");
    // As a control, a DNS query from a non-internal network must be captured.
    query("open", "allowed.example.com");
    wait_until("the query from the other network arrives", LIMIT, || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        (text.contains("allowed.example.com"), text)
    });
    let text = fs::read_to_string(&log).unwrap();
    assert!(!text.contains("leaked"), "{text}");
    host.ok(&["network", "rm", "internal", "open"]);
}

/// CVE-2025-54388: another host reaches ports that are published on localhost, after the firewall
/// was reloaded.
#[test]
fn ports_published_on_localhost_are_unreachable_from_other_hosts() {
    require_root!();
    let fixture = SecurityFixture::new(2);
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    host.ok(&["run", "-d", "--name", "own", "-p", "127.0.0.1:8088:80", "busybox", "httpd", "-f", "-h", "/etc"]);
    host.ok(&["run", "-d", "--name", "open", "-p", "8089:80", "busybox", "httpd", "-f", "-h", "/etc"]);
    let address = |name: &str| host.ok(&["inspect", "-f", "{{.NetworkSettings.IPAddress}}", name]).trim().to_owned();
    let reaches = |from: &Host, url: &str| from.exec("curl", &["-s", "-m", "2", "-o", "/dev/null", url]).success;
    let url = |port: u16| format!("http://{}:{port}/passwd", host.addr());
    await_response("root", || host.curl("http://127.0.0.1:8088/passwd"));
    await_response("root", || other.curl(&url(8089)));
    let direct = format!("http://{}/passwd", address("own"));
    assert!(other.exec("ip", &["route", "add", "172.17.0.0/16", "via", host.addr()]).success);
    let check = |when: &str| {
        assert!(!reaches(other, &url(8088)), "the published port is reachable {when}");
        assert!(!reaches(other, &direct), "the container's own address is reachable {when}");
    };
    check("after the start");
    host.kill_daemon();
    check("while the daemon is down");
    host.start_daemon();
    check("after the daemon restarted");
    assert!(host.exec("nft", &["flush", "ruleset"]).success);
    // The userland proxy serves the published port even without firewall rules. So a successful
    // request does not show that the rules are restored.
    assert!(reaches(other, &url(8089)));
    wait_until("the daemon restores its firewall rules", LIMIT, || {
        let rules = host.exec("nft", &["list", "table", "ip", "skep"]).stdout;
        (rules.contains("dport 8089 dnat"), rules)
    });
    assert!(reaches(other, &url(8089)));
    check("after the firewall was reloaded");
    host.ok(&["rm", "-f", "own", "open"]);
}

/// A C program that tries to open `AF_ALG` and `AF_VSOCK` sockets, with 64-bit and 32-bit system
/// calls.
const SOCKETS: &str = r#"
#include <stdio.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <errno.h>
int main(int count, char **arguments) {
    if (count > 1) {
        int obsolete[] = {3, 5, 37};
        for (int i = 0; i < 3; i++) printf("%d\n", socket(obsolete[i], SOCK_DGRAM, 0) < 0 ? errno : 0);
        return 0;
    }
    int families[] = {38, 40};
    for (int i = 0; i < 2; i++) {
        printf("%d\n", socket(families[i], SOCK_SEQPACKET, 0) >= 0);
        printf("%d\n", syscall(SYS_socket, 1L << 32 | families[i], SOCK_STREAM, 0) >= 0);
        unsigned int *args = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_32BIT, -1, 0);
        args[0] = families[i]; args[1] = SOCK_SEQPACKET; args[2] = 0;
        fflush(stdout);
#ifdef __x86_64__
        long result;
        __asm__ volatile("int $0x80" : "=a"(result) : "a"(102), "b"(1), "c"(args) : "memory", "r8", "r9", "r10", "r11");
        printf("%d\n", (int)result >= 0);
        __asm__ volatile("int $0x80" : "=a"(result) : "a"(359), "b"(families[i]), "c"(SOCK_SEQPACKET), "d"(0) : "memory", "r8", "r9", "r10", "r11");
        printf("%d\n", (int)result >= 0);
#endif
    }
    return 0;
}
"#;

/// Tests the device rules of containers.
///
/// Containers may create device files. Only these rules prevent them from reading the host's disks:
/// the devices controller in cgroup v1, and an eBPF program in cgroup v2.
#[test]
fn containers_can_only_use_the_devices_they_were_given() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    // Test with `/dev/fuse` (10:229), which can always be opened if the device rules allow it.
    let [read, write] =
        ["<", ">>"].map(|redirect| format!("mknod /fuse c 10 229 && : {redirect} /fuse && echo opened"));
    let given = ["--device-cgroup-rule", "c 10:229 r"];
    for version in [1, 2] {
        if version == 2 && !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            host.stop_daemon();
            assert!(host.exec("mount", &["-t", "cgroup2", "none", "/sys/fs/cgroup"]).success);
            host.start_daemon();
        }
        let run = |flags: &[&str], script: &str| {
            host.run(&[&["run", "--rm"], flags, &["busybox", "sh", "-c", script]].concat())
        };
        host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
        for refused in
            [run(&[], &read), run(&given, &write), host.run(&["exec", "--privileged", "box", "sh", "-c", &read])]
        {
            assert!(!refused.success && refused.stderr.contains("Operation not permitted"), "{version}: {refused:?}");
        }
        for opened in [run(&given, &read), run(&["--privileged"], &write)] {
            assert!(opened.success && opened.stdout.trim() == "opened", "{version}: {opened:?}");
        }
        host.ok(&["rm", "-f", "box"]);
    }
}

#[test]
fn containers_and_local_users_are_confined_by_default() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    check_no_unrequested_ipv6_addresses(&fixture);
    check_af_alg_and_vsock_are_denied(&fixture);
    check_cgroups_and_inheritable_capabilities(&fixture);
    check_local_users_have_no_access(&fixture);
}

/// CVE-2020-13401 and CVE-2024-32473: containers get IPv6 addresses although their network has no
/// IPv6.
fn check_no_unrequested_ipv6_addresses(fixture: &SecurityFixture) {
    let host = fixture.host();
    host.ok(&["network", "create", "-d", "bridge", "front"]);
    host.ok(&["run", "-d", "--name", "box", "--network", "front", "busybox", "sleep", "1000"]);
    let inside = host.ok(&["exec", "box", "cat", "/proc/net/if_inet6"]);
    assert!(inside.lines().all(|line| line.ends_with(" lo")), "{inside}");
    let list = host.exec("ip", &["-6", "-o", "addr"]).stdout;
    assert!(!list.contains("br-") && !list.contains("veth"), "{list}");
    host.ok(&["rm", "-f", "box"]);
    host.ok(&["network", "rm", "front"]);
}

/// CVE-2026-31431: containers exploit the kernel through `AF_ALG` sockets.
fn check_af_alg_and_vsock_are_denied(fixture: &SecurityFixture) {
    let host = fixture.host();
    let program = fixture.compile("sockets", SOCKETS);
    host.import("hostile", &[], |root| {
        fs::copy(&program, root.join("bin/sockets")).unwrap();
    });
    // A kernel without support for 32-bit programs kills the program at its first 32-bit system
    // call.
    let output = host.run(&["run", "--rm", "hostile", "sockets"]).stdout;
    assert!(!output.is_empty() && output.lines().all(|line| line == "0"), "{output}");
    // A kernel without these families gives another error.
    assert_eq!(
        host.ok(&["run", "--rm", "hostile", "sockets", "obsolete"]),
        format!("{}\n", nix::libc::EPERM).repeat(3)
    );
}

/// CVE-2022-0492 and CVE-2022-24769: containers escape through `release_agent`, or start with
/// inheritable capabilities.
fn check_cgroups_and_inheritable_capabilities(fixture: &SecurityFixture) {
    let host = fixture.host();
    let attempt = "mkdir /tmp/c; mount -t cgroup -o memory none /tmp/c && echo mounted; \
                   unshare -UrmC sh -c 'mount -t cgroup -o rdma none /tmp/c && echo mounted'; \
                   for file in $(find / -name release_agent 2>/dev/null); do echo /evil > $file && echo written $file; done; \
                   for file in notify_on_release memory.limit_in_bytes cgroup.procs devices.allow memory.max; do \
                   find /sys/fs/cgroup -name $file | while read path; do echo 1 > $path && echo written $path; done; done; \
                   true";
    for user in ["0", "1000"] {
        let ran = host.ok(&["run", "--rm", "-u", user, "busybox", "sh", "-c", attempt]);
        assert_eq!(ran, "", "user {user}");
        let sets = host.ok(&["run", "--rm", "-u", user, "busybox", "grep", "-E", "CapInh|CapAmb", "/proc/self/status"]);
        assert!(sets.lines().all(|line| line.ends_with("\t0000000000000000")), "{sets}");
        host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
        let sets = host.ok(&["exec", "-u", user, "box", "grep", "-E", "CapInh|CapAmb", "/proc/self/status"]);
        assert!(sets.lines().all(|line| line.ends_with("\t0000000000000000")), "exec: {sets}");
        host.ok(&["rm", "-f", "box"]);
    }
}

/// CVE-2021-41091 and CVE-2020-15257: local users access the files of containers, or the sockets of
/// their shims.
fn check_local_users_have_no_access(fixture: &SecurityFixture) {
    let host = fixture.host();
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    let data = host.data();
    for dir in ["containers", "image", "volumes", "swarm", "tmp"].map(|name| data.join(name)) {
        let list = format!("ls {}", dir.display());
        let ran = host.exec("setpriv", &["--reuid", "65534", "--regid", "65534", "--clear-groups", "sh", "-c", &list]);
        assert!(!ran.success, "{}: {}", dir.display(), ran.stdout);
    }
    let socket = host.socket();
    let mode = fs::metadata(socket.trim_start_matches("unix://")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7, 0, "other users can access the socket: {mode:o}");
    // The daemon and shims must not use abstract sockets, which containers in the host's network
    // could connect to.
    let sockets = host.ok(&["run", "--rm", "--network", "host", "busybox", "cat", "/proc/net/unix"]);
    assert!(!sockets.contains('@'), "{sockets}");
    host.ok(&["rm", "-f", "box"]);
}

/// Tests that unprivileged users of the host cannot read secrets and files of containers, even if
/// the files themselves are world-readable.
#[test]
fn local_users_cannot_read_any_file_of_the_daemon() {
    require_root!();
    for flags in [&[][..], &["--userns-remap", "default"]] {
        let cluster = TestCluster::new(1);
        let host = cluster.host(1);
        host.isolate_etc();
        host.start_daemon_with(flags);
        host.import_busybox();
        cluster.form_swarm(1);
        let file = host.dir().join("password");
        fs::write(&file, "open sesame").unwrap();
        host.ok(&["secret", "create", "password", file.to_str().unwrap()]);
        let create = ["service", "create", "-d", "--name", "web", "--no-resolve-image", "--secret", "password"];
        host.ok(&[&create[..], &["busybox", "sleep", "1000"]].concat());
        host.await_replicas("web", "1/1");
        host.ok(&["volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "light"]);
        let run = ["run", "-d", "--name", "box", "--ipc", "shareable", "-v", "light:/light", "-v", "data:/data"];
        let write = "for dir in /light /data /dev/shm /tmp; do echo secret > $dir/file; done; touch /ready; sleep 1000";
        host.ok(&[&run[..], &["-p", "8080:80", "busybox", "sh", "-c", write]].concat());
        wait_until("the container has written its files", LIMIT, || {
            let ran = host.run(&["exec", "box", "ls", "/ready"]);
            (ran.success, format!("{ran:?}"))
        });
        let dirs = ["data", "run", "mounts-run"].map(|name| host.dir().join(name).display().to_string()).join(" ");
        let list = host.exec("sh", &["-c", &format!("find {dirs} -type f")]).stdout;
        assert!(list.contains("/payloads/0") && list.contains("/shm/file"), "{flags:?}: {list}");
        for user in ["--reuid 65534", "--reuid 65534 --regid 65534 --clear-groups"] {
            let print_readable = "while read -r path; do [ -r \"$path\" ] && echo \"$path\"; done; true";
            // Anybody may open the socket for users, where each request needs a token.
            let script = format!("find {dirs} ! -type l ! -name users.sock | setpriv {user} sh -c '{print_readable}'");
            let read = host.exec("sh", &["-c", &script]);
            assert!(read.success && read.stdout.is_empty(), "{flags:?}, {user}: {}{}", read.stdout, read.stderr);
        }
    }
}

/// Tests the AppArmor profiles of containers, on hosts that support them.
#[test]
fn apparmor_restricts_containers_with_extra_capabilities() {
    if !fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y')) {
        return skip("this kernel has no AppArmor");
    }
    // This test unloads the default profile, which the containers of all other tests use.
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let label = ["busybox", "cat", "/proc/self/attr/current"];
    let run = |flags: &[&str], command: &[&str]| host.run(&[&["run", "--rm"], flags, command].concat());
    for (flags, want) in [
        (&[][..], "skep-default (enforce)"),
        (&["--security-opt", "apparmor=docker-default", "--privileged"], "skep-default (enforce)"),
        (&["--security-opt", "no-new-privileges", "--user", "1000"], "skep-default (enforce)"),
        (&["--privileged"], "unconfined"),
        (&["--security-opt", "apparmor=unconfined"], "unconfined"),
    ] {
        let ran = run(flags, &label);
        assert_eq!(ran.stdout.trim(), want, "{flags:?}: {ran:?}");
    }
    let mount = ["busybox", "busybox", "mount", "-t", "tmpfs", "none", "/tmp"];
    let sys_admin = ["--cap-add", "SYS_ADMIN"];
    assert!(run(&[&sys_admin[..], &["--security-opt", "apparmor=unconfined"]].concat(), &mount).success);
    assert!(!run(&sys_admin, &mount).success);
    // `systempaths=unconfined` exposes the masked and read-only paths in `/proc`. AppArmor must
    // still protect these paths.
    let files = ["--security-opt", "systempaths=unconfined"];
    let write = |to: &str| run(&files, &["busybox", "sh", "-c", &format!("echo 1 > {to}")]).success;
    assert!(!write("/proc/sys/vm/drop_caches") && !write("/proc/sysrq-trigger") && write("/proc/self/oom_score_adj"));
    // Signals, execs and `inspect` work in a container with an AppArmor profile.
    host.ok(&["run", "-d", "--name", "box", "busybox", "sh", "-c", "trap 'exit 7' TERM; while :; do sleep 1; done"]);
    assert_eq!(host.ok(&["inspect", "--format", "{{.AppArmorProfile}}", "box"]).trim(), "skep-default");
    assert_eq!(host.ok(&[&["exec", "box"], &label[1..]].concat()).trim(), "skep-default (enforce)");
    assert_eq!(host.ok(&[&["exec", "--privileged", "box"], &label[1..]].concat()).trim(), "skep-default (enforce)");
    host.ok(&["exec", "box", "sh", "-c", "sleep 100 & kill -9 $!; ps; cat /proc/1/environ"]);
    host.ok(&["kill", "--signal", "TERM", "box"]);
    assert_eq!(host.ok(&["wait", "box"]).trim(), "7");
    assert!(host.ok(&["info", "--format", "{{json .SecurityOptions}}"]).contains("name=apparmor"));
    // Users can choose a custom AppArmor profile if it is loaded into the kernel.
    let profile = host.dir().join("profile");
    let text = "profile skep-test flags=(attach_disconnected) { file, network, capability, deny /tmp/** w, }\n";
    fs::write(&profile, text).unwrap();
    let profile = profile.display().to_string();
    let own = ["--security-opt", "apparmor=skep-test"];
    let refused = run(&own, &label).stderr;
    assert!(refused.contains("skep-test is not loaded"), "{refused}");
    assert!(host.exec("apparmor_parser", &["-r", &profile]).success);
    let ran = run(&own, &["busybox", "sh", "-c", "cat /proc/self/attr/current; echo 1 > /tmp/x"]);
    assert!(host.exec("apparmor_parser", &["-R", &profile]).success);
    assert!(ran.stdout.starts_with("skep-test (enforce)") && ran.stderr.contains("denied"), "{ran:?}");
    // The daemon reloads the default AppArmor profile if the profile was unloaded.
    assert!(host.exec("sh", &["-c", "echo 'profile skep-default {}' | apparmor_parser -R"]).success);
    assert_eq!(run(&[], &label).stdout.trim(), "skep-default (enforce)");
}
