//! Tests attacks in which an image, a Dockerfile or a container misuses mounts and the host's
//! resources that the runtime prepares for it.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use skep_chaos_tests::{CommandOutput, Host, SecurityFixture, TestCluster, require_root};

fn build(host: &Host, dockerfile: &str) -> CommandOutput {
    let context = tempfile::tempdir_in(host.dir()).unwrap();
    fs::write(context.path().join("Dockerfile"), dockerfile).unwrap();
    host.run(&["build", context.path().to_str().unwrap()])
}

/// The runtime mounts `/dev/pts/ptmx` at `/dev/ptmx` while `/proc/sys` is still writable.
#[test]
fn image_cannot_get_a_writable_proc_sys_through_its_own_dev() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    host.import("hostile", &["VOLUME /dev /dev/pts"], |root| {
        fs::create_dir_all(root.join("dev/pts")).unwrap();
        fs::create_dir(root.join("dev/ptmx")).unwrap();
        symlink("/proc/sys", root.join("dev/pts/ptmx")).unwrap();
        mknod(&root.join("null"), SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), makedev(1, 3)).unwrap();
        symlink("/null", root.join("dev/null")).unwrap();
    });
    let check = ["hostile", "sh", "-c", "test -w /dev/ptmx/kernel/core_pattern && echo writable; echo started"];
    assert_eq!(host.ok(&[&["run", "--rm"][..], &check].concat()), "started\n");
    // Volumes of the user are filled with the image's files, too.
    let refused = host.fails(&[&["run", "--rm", "-v", "dev:/dev", "-v", "pts:/dev/pts"][..], &check].concat());
    assert!(refused.contains("is not the standard device"), "{refused}");
}

/// The runtime creates symlinks in `ROOT/dev` before it enters the root. A mount over the root
/// could turn `dev` into a symlink to the host.
#[test]
fn build_cannot_replace_the_root_to_create_files_on_the_host() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let (host, outside) = (fixture.host(), fixture.path());
    let stages = format!(
        "FROM busybox AS other\nRUN mkdir /out /up && ln -s {outside} /out/dev && ln -s / /up/root\n\
         FROM busybox\nRUN ln -s / /root-link\n"
    );
    for flags in [
        "--mount=from=other,source=/out,target=/root-link",
        "--mount=from=other,source=/up,target=/a --mount=from=other,source=/out,target=/a/root",
    ] {
        let built = build(host, &format!("{stages}RUN {flags} true\n"));
        fixture.assert_intact();
        assert!(built.stderr.contains("destination can't be '/'"), "{built:?}");
    }
}

/// Like the previous test, but the target of the mount becomes a symlink to `/` after the daemon has
/// checked it. Any container that shares the outer directory could do this.
#[test]
fn nested_mount_cannot_be_redirected_while_the_container_starts() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let [outer, inner] = ["outer", "inner"].map(|name| host.dir().join(name));
    let (target, link) = (outer.join("target"), outer.join("link"));
    fs::create_dir_all(&target).unwrap();
    fs::create_dir(&inner).unwrap();
    symlink("/", &link).unwrap();
    symlink(fixture.path(), inner.join("dev")).unwrap();
    let mounts = [format!("{}:/shared", outer.display()), format!("{}:/shared/target", inner.display())];
    host.ok(&[
        "create",
        "--name",
        "victim",
        "--network",
        "none",
        "-v",
        &mounts[0],
        "-v",
        &mounts[1],
        "busybox",
        "true",
    ]);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                renameat2(AT_FDCWD, &target, AT_FDCWD, &link, RenameFlags::RENAME_EXCHANGE).unwrap();
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        // Each start may succeed or be refused, depending on the moment.
        (0..30).for_each(|_| drop(host.run(&["restart", "--timeout", "0", "victim"])));
        is_done.store(true, Ordering::Relaxed);
    });
    fixture.assert_intact();
}

#[test]
fn nested_mounts_get_their_options_with_and_without_a_user_namespace() {
    require_root!();
    for flags in [&[][..], &["--userns-remap", "default"]] {
        let cluster = TestCluster::new(1);
        let host = cluster.host(1);
        host.isolate_etc();
        host.start_daemon_with(flags);
        host.import_busybox();
        let command = "run --rm -v outer:/v -v inner:/v/new/volume:ro -v /etc/passwd:/v/new/file \
                       --tmpfs /v/tmp:exec,noatime,size=1m --tmpfs /v/tmp/below busybox mount";
        let listed = host.ok(&Vec::from_iter(command.split_whitespace()));
        for (target, options) in [
            ("/v/new/volume", "(ro,"),
            ("/v/new/file", "(rw,"),
            ("/v/tmp", "(rw,nosuid,nodev,noatime,size=1024k"),
            ("/v/tmp/below", "(rw,nosuid,nodev,noexec,"),
        ] {
            let is_listed =
                listed.lines().any(|line| line.contains(&format!(" on {target} ")) && line.contains(options));
            assert!(is_listed, "{target} {options} is missing in {listed}");
        }
        let limited =
            ["run", "--rm", "--rm", "--tmpfs", "/t:size=1%", "-w", "/t/new", "busybox", "grep", " /t ", "/proc/mounts"];
        assert!(host.ok(&limited).contains("size="));
        host.ok(&["run", "--rm", "--tmpfs", "/t:size=0", "busybox", "true"]);
        assert!(host.fails(&["run", "--tmpfs", "/t:size=1o24", "busybox"]).contains("invalid size"));
        // Only the host's root can write to this directory.
        let bound = tempfile::tempdir().unwrap();
        let bind = format!("{}:/bound", bound.path().display());
        let ran = host.run(&["run", "--rm", "-v", &bind, "-w", "/bound/new", "busybox", "true"]);
        assert_eq!(bound.path().join("new").exists(), flags.is_empty(), "{ran:?}");
        let error = host.fails(&["run", "--rm", "-v", "outer:/v:ro", "--tmpfs", "/v/missing", "busybox", "true"]);
        assert!(error.contains("at /v/missing: Read-only file system"), "{error}");
    }
}

/// A host mount that propagates into a read-only bind mount would be writable in the container.
#[test]
fn later_mounts_of_the_host_only_appear_in_bind_mounts_that_ask_for_them() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let dir = host.dir().join("shared").display().to_string();
    let on_host = |script: String| assert!(host.exec("sh", &["-ec", &script]).success, "{script}");
    on_host(format!("mkdir {dir}; mount -t tmpfs none {dir}; mount --make-shared {dir}; mkdir {dir}/disk"));
    let (private, slave) = (format!("{dir}:/private:ro"), format!("{dir}:/slave:rslave"));
    host.ok(&["run", "-d", "--name", "plain", "-v", &private, "busybox", "sleep", "1000"]);
    host.ok(&["run", "-d", "--name", "mixed", "-v", &private, "-v", &slave, "busybox", "sleep", "1000"]);
    on_host(format!("mount -t tmpfs none {dir}/disk"));
    let [plain, mixed] = ["plain", "mixed"].map(|name| host.ok(&["exec", name, "mount"]));
    assert!(!plain.contains("/private/disk"), "{plain}");
    assert!(!mixed.contains("/private/disk") && mixed.contains("/slave/disk"), "{mixed}");
}

/// One `rshared` bind mount must not share the container's other mounts with the host.
#[test]
fn mounts_of_a_container_only_reach_the_host_through_shared_bind_mounts() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let dir = host.dir().join("shared").display().to_string();
    // As on a host with systemd, all mounts are shared.
    let script = format!("mount --make-rshared /; mkdir -p {dir}/a/disk {dir}/b/disk {dir}/b/nested");
    assert!(host.exec("sh", &["-ec", &script]).success, "{script}");
    let (shared, slave) = (format!("{dir}/a:/shared:rshared"), format!("{dir}/b:/slave:rslave"));
    let mounts = ["-v", &shared, "-v", &slave, "--tmpfs", "/slave/nested", "-v", "data:/data"];
    let inside =
        "for path in /shared /slave /data; do mkdir -p $path/disk; mount -t tmpfs made-in-container $path/disk; done";
    host.ok(&[&["run", "--rm", "--privileged"], &mounts[..], &["busybox", "sh", "-ec", inside]].concat());
    let on_host = host.exec("cat", &["/proc/self/mounts"]).stdout;
    let leaked = on_host.lines().filter(|line| line.starts_with("made-in-container") || line.contains("/b/nested"));
    let targets: Vec<_> = leaked.filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(targets, [format!("{dir}/a/disk")]);

    host.ok(&["run", "--rm", "-v", &shared, "-v", "/:/host:ro", "-v", "/proc:/host/proc:ro", "busybox", "true"]);
    assert!(host.exec("test", &["-w", "/proc/sys/net/ipv4/ip_forward"]).success, "the host's /proc is read-only");
    host.ok(&["run", "--rm", "busybox", "true"]);
}

/// The runtime mounts terminals, masks and read-only paths inside these directories.
#[test]
fn shared_system_directories_add_no_mounts_to_the_host() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    assert!(host.exec("mount", &["--make-rshared", "/"]).success);
    let system_mounts = || host.exec("grep", &["-E", "^[^ ]* /(dev|proc|sys)", "/proc/self/mounts"]).stdout;
    let before = system_mounts();
    for path in ["/dev", "/proc", "/sys", "/sys/fs/cgroup"] {
        host.ok(&["run", "--rm", "-t", "-v", &format!("{path}:{path}:rshared"), "busybox", "true"]);
        assert_eq!(system_mounts(), before, "{path}");
    }
    for (access, is_writable) in [("rw", true), ("ro", false)] {
        let cgroups = format!("/sys/fs/cgroup:/sys/fs/cgroup:{access}");
        // With cgroups v1, each controller has its own directory.
        let script = "cd /sys/fs/cgroup; test -e cgroup.procs || cd pids; true >> cgroup.procs";
        let ran = host.run(&["run", "--rm", "-v", &cgroups, "busybox", "sh", "-c", script]);
        assert_eq!(ran.success, is_writable, "{access}: {ran:?}");
    }
}

/// Opening a FIFO as a cache would block a thread of the daemon forever, and a symlink would be
/// resolved on the host.
#[test]
fn build_cannot_use_special_files_as_mount_sources() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let outside = fixture.path();
    let stages =
        format!("FROM busybox AS other\nRUN mkfifo /fifo && mkdir /d && ln -s {outside} /d/link\nFROM busybox\n");
    let built =
        build(fixture.host(), &format!("{stages}RUN --mount=type=cache,from=other,source=/fifo,target=/m true\n"));
    assert!(built.stderr.contains("/fifo is not a directory"), "{built:?}");
    for mount in ["cache,source=/d/link", "cache,source=/d/l*", "bind,rw,source=/d/link", "bind,rw,source=/d/l*"] {
        build(fixture.host(), &format!("{stages}RUN --mount=type={mount},from=other,target=/m touch /m/new\n"));
        fixture.assert_intact();
    }
}

#[test]
fn containers_and_builds_cannot_reach_other_files_of_the_host() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    check_standard_input(fixture.host());
    check_copy_from_subpath(fixture.host());
    check_git_credentials(fixture.host());
    check_diff_pauses_without_overlay(fixture.host());
}

fn check_standard_input(host: &Host) {
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    // This is the mode that the host's `/dev/null` has anyway.
    let refused = host.fails(&["exec", "box", "chmod", "666", "/proc/self/fd/0"]);
    assert!(refused.contains("Read-only file system"), "{refused}");
    assert_eq!(host.ok(&["exec", "box", "sh", "-c", "test -c /proc/self/fd/0 && cat"]), "");
    host.ok(&["rm", "-f", "box"]);
}

fn check_copy_from_subpath(host: &Host) {
    let fill = "cd /v && mkdir a b && echo mine > a/own && echo theirs > b/secret && ln -s /b a/out";
    host.ok(&["run", "--rm", "-v", "shared:/v", "busybox", "sh", "-c", fill]);
    let mount = "type=volume,src=shared,dst=/data,volume-subpath=a";
    host.ok(&["create", "--name", "tenant", "--mount", mount, "busybox", "true"]);
    assert!(host.ok(&["cp", "tenant:/data/own", "-"]).contains("mine"));
    let ran = host.run(&["cp", "tenant:/data/out/secret", "-"]);
    assert!(!ran.success && !ran.stdout.contains("theirs"), "{ran:?}");
    host.ok(&["rm", "tenant"]);
}

/// Checks that git uses the daemon's configuration for a build context, but not for `ADD`.
fn check_git_credentials(host: &Host) {
    let (home, marker) = (host.dir().join("home"), host.dir().join("used-configuration"));
    let ssh = home.join("ssh");
    fs::create_dir(&home).unwrap();
    fs::write(&ssh, format!("#!/bin/sh\ntouch {}\n", marker.display())).unwrap();
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(home.join(".gitconfig"), format!("[core]\nsshCommand = {}\n", ssh.display())).unwrap();
    host.stop_daemon();
    host.set_daemon_env("HOME", home.to_str().unwrap());
    host.start_daemon();
    let url = "git@127.0.0.1:private.git";
    let built = build(host, &format!("FROM busybox\nADD {url} /x\n"));
    assert!(built.stderr.contains("git fetch failed") && !marker.exists(), "{built:?}");
    host.fails(&["build", url]);
    assert!(marker.exists());
}

/// Without overlayfs, `diff` copies files, which a running container could replace with symlinks.
fn check_diff_pauses_without_overlay(host: &Host) {
    host.stop_daemon();
    host.start_daemon_with(&["--storage-driver", "vfs"]);
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "copied", "busybox", "sleep", "1000"]);
    host.ok(&["diff", "copied"]);
    let events = host.ok(&["events", "--since", "1h", "--until", "0s", "--format", "{{.Action}}"]);
    assert!(events.ends_with("pause\nunpause\n"), "{events}");
}
