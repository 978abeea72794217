//! Tests edge cases on a single daemon, such as killed containers staying stopped, links in
//! `/etc/hosts`, the history of cached build steps, and prune filters.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, program, require_root};

/// Creates a build context that only contains a Dockerfile, and returns its path.
fn build_context(host: &Host, dockerfile: &str) -> String {
    let dir = host.dir().join("context");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    dir.display().to_string()
}

#[test]
fn containers_do_not_inherit_the_signals_that_the_daemon_ignores() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    // A host prefers the program in its own directory.
    let wrapper = format!("#!/bin/sh\ntrap '' HUP INT QUIT\nexec '{}' \"$@\"", program().display());
    let path = host.dir().join("skep").display().to_string();
    assert!(host.exec("sh", &["-ec", r#"echo "$1" >"$0"; chmod +x "$0""#, &path, &wrapper]).success);
    host.start_daemon();
    host.import_busybox();

    let ignored = |status: &str| {
        let set = status.lines().find_map(|line| line.strip_prefix("SigIgn:\t")).unwrap();
        u64::from_str_radix(set, 16).unwrap()
    };
    let daemon = fs::read_to_string(format!("/proc/{}/status", host.daemon_pid())).unwrap();
    assert_ne!(ignored(&daemon) & (1 << (nix::libc::SIGQUIT - 1)), 0);

    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    for status in ["/proc/1/status", "/proc/self/status"] {
        assert_eq!(ignored(&host.ok(&["exec", "box", "cat", status])), 0, "{status}");
    }
}

#[test]
fn killed_or_stopped_container_does_not_start_again() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    // The container exits immediately on its first start, and keeps running after the restart.
    let script = "[ -e /exited ] && exec sleep 1000; touch /exited";
    for request in [&["kill", "flaky"][..], &["stop", "-t", "0", "flaky"]] {
        for attempt in 0..10 {
            host.ok(&["run", "-d", "--name", "flaky", "--restart", "always", "busybox", "sh", "-c", script]);
            // Vary the delay, so that the request hits different phases of the automatic restart.
            std::thread::sleep(Duration::from_millis(70 + attempt * 15));
            host.ok(request);
            // `rm` waits for a start in progress, and fails if the container runs afterwards.
            std::thread::sleep(Duration::from_millis(100));
            host.ok(&["rm", "flaky"]);
        }
    }
}

#[test]
fn connecting_a_network_keeps_links_in_etc_hosts() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    host.ok(&["run", "-d", "--name", "db", "busybox", "sleep", "600"]);
    host.ok(&["run", "-d", "--name", "app", "--link", "db:my-db", "busybox", "sleep", "600"]);
    host.ok(&["network", "create", "second"]);
    for action in ["connect", "disconnect"] {
        host.ok(&["network", action, "second", "app"]);
        let hosts = host.ok(&["exec", "app", "cat", "/etc/hosts"]);
        assert_eq!(hosts.matches("\tmy-db ").count(), 1, "after {action}: {hosts}");
    }
}

#[test]
fn cached_workdir_has_the_same_history() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let context = build_context(host, "FROM busybox\nWORKDIR /new\nCOPY Dockerfile .\n");
    let layer_sizes = |name: &str| {
        // The label makes the builder store a new image even if all steps are cached.
        host.ok(&["build", "-t", name, "--label", &format!("name={name}"), &context]);
        let history = host.api().get(&format!("/images/{name}/history")).unwrap().body;
        history.as_array().unwrap().iter().map(|step| step["Size"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(layer_sizes("uncached"), layer_sizes("cached"));
}

#[test]
fn downloads_are_not_held_in_memory() {
    const SENT_KIB: usize = 128 << 10;
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let listener = host.within_network(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let url = format!("http://{}/large", listener.local_addr().unwrap());
    let pid = host.daemon_pid();
    let (sender, growth_kib) = mpsc::channel();
    // The server measures the daemon's memory in the middle of each response, and then disconnects.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(3).map(Result::unwrap) {
            BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
            let before = anonymous_memory_kib(pid);
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n").unwrap();
            stream.write_all(&vec![0; SENT_KIB << 10]).unwrap();
            sender.send(anonymous_memory_kib(pid).saturating_sub(before)).unwrap();
        }
    });
    let context = build_context(host, &format!("FROM scratch\nADD {url} /\n"));
    for args in [["build", &context], ["build", &url], ["import", &url]] {
        let error = host.fails(&args);
        let growth = growth_kib.recv_timeout(LIMIT).expect(&error);
        assert!(growth < SENT_KIB / 2, "{args:?}: the daemon grew by {growth} KiB");
    }
}

fn anonymous_memory_kib(pid: i32) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    value.trim_end_matches("kB").trim().parse().unwrap()
}

#[test]
fn manager_reports_its_id_and_applies_prune_filters() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    for name in ["precious", "disposable"] {
        host.ok(&["network", "create", "-d", "overlay", "--label", &format!("{name}=yes"), name]);
    }
    let prune = |filter: &str| host.ok(&["network", "prune", "-f", "--filter", filter]);
    assert!(!prune("until=1h").contains("disposable"));
    let refused = host.fails(&["system", "prune", "-f", "--volumes", "--filter", "until=1h"]);
    assert!(refused.contains("not supported with \"--volumes\""), "{refused}");
    let removed = prune("label!=precious");
    assert!(removed.contains("disposable") && !removed.contains("precious"), "{removed}");

    let info = host.api().get("/info").unwrap().body;
    assert_eq!(info["Swarm"]["RemoteManagers"][0]["NodeID"], info["Swarm"]["NodeID"]);
}

#[test]
fn copies_respect_the_root_directory_and_mounts() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let local = |name: &str| host.dir().join(name).display().to_string();
    host.ok(&["run", "-d", "--name", "box", "-v", "notes:/data", "busybox", "sleep", "1000"]);
    host.ok(&["exec", "box", "sh", "-c", "echo 1 >/first && ln /first /second"]);
    host.docker(&["cp", "box:/", &local("by-docker")]);
    host.ok(&["cp", "box:/", &local("by-skep")]);
    for copy in ["by-docker/second", "by-skep/second"] {
        assert_eq!(fs::read_to_string(local(copy)).unwrap(), "1\n");
    }
    let refused = host.docker_fails(&["cp", &local("by-docker/first"), "box:/etc/hosts"]);
    assert!(refused.contains("device or resource busy"), "{refused}");
    host.ok(&["exec", "box", "grep", "-q", "/etc/hosts", "/proc/mounts"]);
    fs::create_dir_all(local("tree/data")).unwrap();
    fs::write(local("tree/data/note"), "in the volume").unwrap();
    host.docker(&["cp", &local("tree/."), "box:/"]);
    assert_eq!(host.ok(&["run", "--rm", "-v", "notes:/data", "busybox", "cat", "/data/note"]), "in the volume");
}

#[test]
fn copy_of_a_directory_has_the_mounts_below_it() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let shell = crate::shop::terminal(cluster.host(1));
    shell.ok("mkdir share bound; echo shared >share/file; echo bound >bound/file; echo single >single
        skep volume create -o type=none -o o=bind -o device=$PWD/share share
        skep run -d --init --name app -v /app/data -v /app/data/inner -v share:/app/share -v $PWD/bound:/app/bound \\
            -v $PWD/single:/app/single busybox sleep 1000
        skep exec app sh -c 'cd /app; echo own >own; echo data >data/file; echo inner >data/inner/file'");
    let read = "cat own data/file data/inner/file share/file bound/file single | xargs";
    for _ in ["running", "stopped"] {
        for source in ["/app", "/app/.", "/"] {
            let dir = if source == "/" { "copy/app" } else { "copy" };
            let copied = shell.ok(&format!("rm -rf copy; skep cp app:{source} copy >/dev/null 2>&1; cd {dir}; {read}"));
            assert_eq!(copied.trim(), "own data inner shared bound single", "{source}");
        }
        assert_eq!(shell.ok("skep cp app:/app - | tar -t | sort | uniq -d"), "", "no name appears twice");
        shell.prints("skep cp app:/app/single - | tar -xO single", "single");
        // As in Docker, an export has no volumes.
        assert!(!shell.ok("skep export app | tar -t").contains("app/data/file"));
        shell.ok("skep stop app");
    }

    // A link at the destination is followed.
    shell.ok("skep start app; skep exec app sh -c 'ln -s /app/data /current; ln -s app/own /link'");
    shell.ok("skep cp single app:/current; skep cp bound app:/current/; skep cp single app:/link");
    shell.prints(
        "skep exec app cat /app/data/single /app/data/bound/file /app/own | xargs; skep stop app",
        "single bound single",
    );

    // More than the pipes between the two commands can hold.
    shell.ok("head -c 20M /dev/urandom >bound/large; skep cp app:/app/bound - | skep cp - app:/app/share");
    shell.ok("cmp bound/large share/bound/large; skep start app; skep exec app test -s /app/share/bound/large");
}
