//! Tests containers in user namespaces (`--userns-remap`), whose users have no privileges on the
//! host.

use std::os::unix::fs::MetadataExt as _;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

const REMAPPED: [&str; 2] = ["--userns-remap", "default"];

/// Creates a host on which another user already has subordinate ids.
fn one_host() -> TestCluster {
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    let others = "echo someone:100000:65536 > /etc/subuid && echo someone:300000:65536 > /etc/subgid";
    assert!(host.exec("sh", &["-c", others]).success);
    cluster
}

/// Imports an image with a file that does not belong to root.
fn import_box(host: &Host) {
    host.import("box", &[], |root| {
        std::fs::create_dir(root.join("data")).unwrap();
        std::fs::write(root.join("data/file"), "text").unwrap();
        std::os::unix::fs::chown(root.join("data/file"), Some(1000), Some(1000)).unwrap();
    });
}

/// Returns the user id that a container's first process has on the host.
fn owner_of(host: &Host, container: &str) -> u32 {
    let pid = host.ok(&["inspect", "-f", "{{.State.Pid}}", container]);
    std::fs::metadata(format!("/proc/{}", pid.trim())).unwrap().uid()
}

#[test]
fn container_root_has_no_privileges_on_the_host() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.start_daemon_with(&REMAPPED);
    import_box(host);
    // The daemon allocates its subordinate ids after the range of the existing user.
    assert_eq!(host.exec("grep", &["skepremap", "/etc/subuid"]).stdout, "skepremap:165536:65536\n");
    assert_eq!(host.exec("grep", &["skepremap", "/etc/subgid"]).stdout, "skepremap:365536:65536\n");
    let secret = host.dir().join("secret");
    std::fs::create_dir(&secret).unwrap();
    std::fs::write(secret.join("key"), "of root alone").unwrap();
    std::fs::set_permissions(secret.join("key"), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let bind = format!("{}:/host", secret.display());
    host.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "-v",
        &bind,
        "-p",
        "8080:80",
        "box",
        "sh",
        "-c",
        "while true; do echo hello | nc -l -p 80; done",
    ]);
    assert_eq!(owner_of(host, "web"), 165_536);
    let inside = |command: &str| host.run(&["exec", "web", "sh", "-c", command]);
    assert_eq!(inside("id -u; cat /proc/self/uid_map | tr -s ' '").stdout, "0\n 0 165536 65536\n");
    assert!(
        !inside("cat /host/key").success && !inside("touch /host/new").success,
        "the container's root cannot access files of the host's root"
    );
    assert!(!inside("mount -t tmpfs none /tmp").success && !inside("mknod /disk b 254 0").success);
    wait_until("the container responds on a port below 1024", LIMIT, || {
        let response = host.exec("busybox", &["nc", "-w", "1", "127.0.0.1", "8080"]).stdout;
        (response == "hello\n", response)
    });
    // The daemon only creates id-mapped mounts of directories that containers need, not of the
    // node's keys.
    let mounts = host.dir().join("mounts-run").display().to_string();
    let views = host.exec("sh", &["-c", &format!("ls {mounts}/id-maps/*/data")]).stdout;
    assert_eq!(views, "bin\ncontainers\nimage\nvolumes\n");
    for (flag, option) in [("--privileged", "privileged"), ("--network=host", "network"), ("--pid=host", "PID")] {
        let refused = host.fails(&["run", "--rm", flag, "box", "true"]);
        assert!(refused.contains(option) && refused.contains("--userns=host"), "{refused}");
    }
    assert_eq!(host.ok(&["run", "--rm", "--privileged", "--userns", "host", "box", "id", "-u"]), "0\n");
    let stranger = host.fails(&["run", "--rm", "--userns", "host", "--pid", "container:web", "box", "true"]);
    assert!(stranger.contains("different user namespace mapping"), "{stranger}");
    assert_eq!(host.ok(&["run", "--rm", "--network", "container:web", "box", "ls", "/sys/class/net"]), "eth0\nlo\n");
    host.kill_daemon();
    host.start_daemon_with(&REMAPPED);
    assert_eq!(inside("id -u").stdout, "0\n");
    assert_eq!(owner_of(host, "web"), 165_536);
    // After a restart without `--userns-remap`, only existing containers have a user namespace.
    host.kill_daemon();
    host.start_daemon();
    assert_eq!(inside("id -u").stdout, "0\n");
    host.ok(&["restart", "-t", "0", "web"]);
    assert_eq!(owner_of(host, "web"), 165_536);
    host.ok(&["run", "-d", "--name", "plain", "box", "sleep", "1000"]);
    assert_eq!(owner_of(host, "plain"), 0);
    host.ok(&["rm", "-f", "web", "plain"]);
}

/// Tests that file owners on disk are not remapped, so that images, volumes, copies and commits are
/// the same with and without user namespaces.
#[test]
fn file_owners_are_the_same_in_all_containers() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.start_daemon_with(&REMAPPED);
    import_box(host);
    let owners = |image: &str, flags: &[&str]| {
        let list = ["sh", "-c", "cd /data && stat -c '%n %u:%g' *"];
        host.ok(&[&["run", "--rm"], flags, &[image], &list].concat())
    };
    assert_eq!(owners("box", &[]), "file 1000:1000\n");
    // Files in a volume have the same owners in all containers.
    assert_eq!(owners("box", &["-v", "kept:/data"]), "file 1000:1000\n");
    host.ok(&["run", "--rm", "-v", "kept:/data", "box", "touch", "/data/made"]);
    assert_eq!(owners("box", &["-v", "kept:/data", "--userns", "host"]), "file 1000:1000\nmade 0:0\n");
    // User namespaces also work with a volume that is a separate file system.
    host.ok(&["volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "-o", "o=uid=165536", "light"]);
    host.ok(&["run", "--rm", "-v", "light:/light", "box", "touch", "/light/made"]);

    host.ok(&["run", "-d", "--name", "web", "box", "sleep", "1000"]);
    let change = "cd /data && touch made && chown 5:6 made && rm file && mkdir dir && rm -r /tmp && mkdir /tmp";
    host.ok(&["exec", "web", "sh", "-c", change]);
    let own = host.dir().join("own");
    std::fs::write(&own, "mine").unwrap();
    std::os::unix::fs::chown(&own, Some(7), Some(7)).unwrap();
    host.ok(&["cp", "-a", own.to_str().unwrap(), "web:/data/"]);
    assert_eq!(host.ok(&["diff", "web"]), "C /data\nA /data/dir\nD /data/file\nA /data/made\nA /data/own\nC /tmp\n");
    let archive = host.dir().join("out.tar").display().to_string();
    host.ok(&["export", "-o", &archive, "web"]);
    let list = host.exec("tar", &["tvf", &archive, "--numeric-owner"]).stdout;
    for (name, owner) in [("data/made", " 5/6 "), ("data/own", " 7/7 "), ("data/dir/", " 0/0 ")] {
        assert!(list.lines().any(|line| line.ends_with(name) && line.contains(owner)), "{name}: {list}");
    }
    host.ok(&["commit", "web", "kept:1"]);
    for flags in [&[][..], &["--userns", "host"]] {
        assert_eq!(owners("kept:1", flags), "dir 0:0\nmade 5:6\nown 7:7\n");
    }
    host.ok(&["rm", "-f", "web"]);
    let context = host.dir().join("context");
    std::fs::create_dir(&context).unwrap();
    std::fs::write(context.join("note"), "note").unwrap();
    let file = "FROM box\nRUN touch /data/made && chown 5:6 /data/made\nCOPY --chown=8:9 note /data/\nRUN grep 165536 /proc/self/uid_map\n";
    std::fs::write(context.join("Dockerfile"), file).unwrap();
    host.ok(&["build", "-t", "built", context.to_str().unwrap()]);
    assert_eq!(owners("built", &[]), "file 1000:1000\nmade 5:6\nnote 8:9\n");
}

/// Tests that execs have the same restrictions as the first process, with each runtime.
#[test]
fn processes_have_the_same_restrictions_as_without_user_namespaces() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.start_daemon_with(&[&REMAPPED[..], &["--add-runtime", "runc=/usr/sbin/runc"]].concat());
    host.import_busybox();
    let status = "grep -E '^(Uid|Cap...|NoNewPrivs|Seccomp):' /proc/self/status; cat /proc/self/uid_map | tr -s ' '";
    let status_of = |flags: &[&str], user: &str| {
        host.ok(&[&["run", "-d", "--name", "web"], flags, &["busybox", "sleep", "1000"]].concat());
        let first = host.ok(&["exec", "-u", user, "web", "sh", "-c", status]);
        host.ok(&["rm", "-f", "web"]);
        let run = host.ok(&[&["run", "--rm", "-u", user], flags, &["busybox", "sh", "-c", status]].concat());
        assert_eq!(run, first, "{flags:?}");
        run
    };
    let status = status_of(&[], "0");
    for line in
        ["CapEff:\t00000000a80425fb\n", "CapBnd:\t00000000a80425fb\n", "NoNewPrivs:\t0\n", "Seccomp:\t2\n", "165536"]
    {
        assert!(status.contains(line), "{line}: {status}");
    }
    let web = status_of(&[], "web");
    assert!(web.contains("Uid:\t1000") && web.contains("CapEff:\t0000000000000000\n"), "{web}");
    let confined = status_of(&["--security-opt", "no-new-privileges"], "0");
    assert!(confined.contains("NoNewPrivs:\t1\n") && confined.contains("Seccomp:\t2\n"), "{confined}");
    let profile = host.dir().join("profile.json");
    let text = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["chroot"],"action":"SCMP_ACT_ERRNO"}]}"#;
    std::fs::write(&profile, text).unwrap();
    let own = format!("seccomp={}", profile.display());
    assert!(status_of(&["--security-opt", &own], "0").contains("Seccomp:\t2\n"));
    assert!(status_of(&["--security-opt", "seccomp=unconfined"], "0").contains("Seccomp:\t0\n"));
    let none = status_of(&["--cap-drop", "ALL", "--cap-add", "CHOWN"], "0");
    assert!(none.contains("CapEff:\t0000000000000001\n") && none.contains("CapBnd:\t0000000000000001\n"), "{none}");
    assert!(status_of(&["--runtime", "runc"], "0").contains("165536"));
    // A terminal belongs to the user of the process.
    let terminal = host.ok(&["run", "--rm", "-t", "busybox", "sh", "-c", "stat -c %u $(tty); echo x > $(tty)"]);
    assert_eq!(terminal, "0\r\nx\r\n");
    host.ok(&["run", "-d", "--name", "web", "busybox", "sleep", "1000"]);
    let terminal = host.ok(&["exec", "-t", "web", "sh", "-c", "stat -c %u $(tty); echo x > $(tty)"]);
    assert_eq!(terminal, "0\r\nx\r\n");
    host.ok(&["rm", "-f", "web"]);
}

#[test]
fn tasks_run_in_user_namespaces_and_can_read_their_secrets() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    host.start_daemon_with(&REMAPPED);
    cluster.form_swarm(1);
    host.import_busybox();
    let file = host.dir().join("password");
    std::fs::write(&file, "open sesame").unwrap();
    host.ok(&["secret", "create", "password", file.to_str().unwrap()]);
    let secret = ["--secret", "source=password,target=/etc/pw,uid=1000,mode=0400"];
    let create =
        ["service", "create", "-d", "--name", "web", "--no-resolve-image", "-u", "web", "--publish", "8080:80"];
    host.ok(&[&create[..], &secret, &["busybox", "sleep", "1000"]].concat());
    host.await_replicas("web", "1/1");
    let task = host.ok(&["ps", "-q"]);
    assert_eq!(owner_of(host, task.trim()), 165_536 + 1000);
    assert_eq!(host.ok(&["exec", task.trim(), "cat", "/etc/pw"]), "open sesame");
    host.ok(&["service", "rm", "web"]);
    cluster.await_no_container();
}

#[test]
fn invalid_remap_user_is_named_in_the_error() {
    require_root!();
    let cluster = one_host();
    let host = cluster.host(1);
    for (user, want) in [("nobody", "nobody:100000:65536"), ("nosuch", "nosuch"), ("0:nogroup-", "nogroup-")] {
        let ran = host.exec(skep_chaos_tests::program().to_str().unwrap(), &["daemon", "--userns-remap", user]);
        assert!(!ran.success && ran.stderr.contains(want), "{ran:?}");
    }
}
