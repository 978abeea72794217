//! Tests attacks in which an image, a Dockerfile or a container misuses mounts and the host's
//! resources that the runtime prepares for it.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use skep_chaos_tests::{CommandOutput, Host, SecurityFixture, require_root};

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
