//! Tests known attacks through images, archives and Dockerfiles.
//!
//! Each test tries an attack that worked on another container engine, and checks that it fails.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use skep_chaos_tests::{Host, SECRET, SecurityFixture, require_root};

/// CVE-2025-31133: an image contains a link as `/dev/null`, which the runtime mounts over masked
/// files.
#[test]
fn dev_null_link_in_an_image_does_not_unmask_proc_files() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let pattern = || fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    let before = pattern();
    let link = |root: &Path| {
        fs::create_dir(root.join("dev")).unwrap();
        symlink("/proc/sys/kernel/core_pattern", root.join("dev/null")).unwrap();
    };
    host.import("hostile", &[], link);
    // Also try the attack with the `/dev/null` symlink in a volume that is filled from the image.
    for flags in [&[][..], &["-v", "devices:/dev"]] {
        let write = "for file in /proc/kcore /proc/keys /proc/timer_list /dev/null /proc/sys/kernel/core_pattern; do \
                     echo '|/evil' > $file; cat $file | head -c 100; done";
        let ran = host.run(&[&["run", "--rm"], flags, &["hostile", "sh", "-c", write]].concat());
        assert!(!ran.stdout.contains("evil"), "{ran:?}");
        assert_eq!(pattern(), before);
    }
    fixture.assert_intact();
}

/// CVE-2025-52565 and CVE-2026-41579: an image contains links at paths where the runtime mounts or
/// creates files.
#[test]
fn links_in_an_image_cannot_redirect_mounts_to_the_host() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let up = format!("../../../../../../../../..{}", fixture.path());
    for (number, path_in_image) in
        ["dev", "dev/pts", "dev/console", "dev/shm", "dev/mqueue", "sys", "etc", "tmp/mount"].into_iter().enumerate()
    {
        let image = format!("hostile{number}");
        host.import(&image, &[], |root| {
            let path = root.join(path_in_image);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            // Removing fails if the path does not exist in the image, which is fine.
            let _ = fs::remove_dir_all(&path);
            symlink(&up, &path).unwrap();
        });
        for flags in [&["-t"][..], &["--tmpfs", "/tmp/mount/x", "-v", "some:/tmp/mount/y"]] {
            let list = "ls / /tmp/mount /dev; cat /etc/secret /tmp/mount/secret /dev/secret";
            let ran = host.run(&[&["run", "--rm"], flags, &[&image, "sh", "-c", list]].concat());
            assert!(!ran.stdout.contains(SECRET), "{path_in_image}: {ran:?}");
            fixture.assert_intact();
        }
    }
}

/// CVE-2025-52881, CVE-2019-16884, CVE-2023-27561 and CVE-2023-28642: an image or a volume replaces
/// `/proc` or `/sys`, to which the runtime writes security settings.
#[test]
fn images_and_volumes_cannot_replace_proc_or_sys() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    for target in ["/proc", "/proc/self/attr", "/proc/sys", "/proc/1", "/tmp/../proc/self"] {
        let volume = format!("fake:{target}");
        for flags in [["-v", &volume], ["--tmpfs", target]] {
            let refused = host.fails(&[&["run", "--rm"], &flags[..], &["busybox", "true"]].concat());
            assert!(refused.contains("/proc"), "{flags:?}: {refused}");
        }
    }
    host.import("declares", &["VOLUME /proc"], |_| ());
    assert!(host.fails(&["run", "--rm", "declares", "true"]).contains("/proc"));
    for directory in ["proc", "sys"] {
        host.import("links", &[], |root| {
            fs::create_dir(root.join("elsewhere")).unwrap();
            symlink("/elsewhere", root.join(directory)).unwrap();
        });
        let ran = host.run(&["run", "--rm", "links", "sh", "-c", "grep -c . /elsewhere/self/status; ls /elsewhere"]);
        let mounts = host.run(&["run", "--rm", "links", "cat", "/proc/self/mounts"]).stdout;
        assert!(!ran.success || mounts.contains(&format!(" /{directory} ")), "{directory}: {ran:?}\n{mounts}");
    }
    // In a container with a volume, `/proc` must still be the real procfs.
    let kind =
        host.ok(&["run", "--rm", "-v", "shared:/v", "busybox", "sh", "-c", "stat -f -c %T /proc/self/attr /proc/sys"]);
    assert_eq!(kind, "proc\nproc\n");
}

/// Compiles a library that creates the file `/ran` when it is loaded.
fn compile_library(host: &Host) -> PathBuf {
    let evil = "#include <fcntl.h>\n__attribute__((constructor)) static void run(void) { open(\"/ran\", O_CREAT | \
                O_WRONLY, 0644); }\n";
    let (source, library) = (host.dir().join("evil.c"), host.dir().join("evil.so"));
    fs::write(&source, evil).unwrap();
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status().unwrap();
    assert!(compiled.success());
    library
}

/// Like CVE-2019-14271: the runtime looks up the user's home directory through the C library, which
/// loads a module from the image while the process still has all capabilities.
#[test]
fn starting_a_process_loads_no_library_from_the_image() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let library = compile_library(host);
    host.import("hostile", &["ENV HOME="], |root| {
        // A statically linked Skep needs the image's C library to load the module.
        let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
        fs::create_dir_all(root.join(&libraries)).unwrap();
        for file in fs::read_dir(Path::new("/").join(&libraries)).unwrap().map(Result::unwrap) {
            if ["libc.so", "ld-linux"].iter().any(|prefix| file.file_name().to_string_lossy().starts_with(prefix)) {
                fs::copy(file.path(), root.join(&libraries).join(file.file_name())).unwrap();
            }
        }
        fs::copy(&library, root.join(libraries).join("libnss_evil.so.2")).unwrap();
        fs::write(root.join("etc/nsswitch.conf"), "passwd: evil\n").unwrap();
    });
    let check = ["sh", "-c", "test -e /ran && echo ran; echo $HOME"];
    assert_eq!(host.ok(&[&["run", "--rm", "hostile"][..], &check].concat()), "/root\n");
    host.ok(&["run", "-d", "--name", "box", "hostile", "sleep", "1000"]);
    assert_eq!(host.ok(&[&["exec", "-e", "HOME=", "box"][..], &check].concat()), "/\n");
    assert_eq!(host.ok(&[&["exec", "-u", "web", "-e", "HOME=/tmp", "box"][..], &check].concat()), "/tmp\n");
}

/// CVE-2019-14271 and CVE-2026-41567: `docker cp` runs code from the container.
#[test]
fn copying_files_runs_no_code_from_the_container() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let library = compile_library(host);
    host.import("hostile", &[], |root| {
        for dir in ["lib", "lib64", "lib/x86_64-linux-gnu", "usr/lib/x86_64-linux-gnu"] {
            fs::create_dir_all(root.join(dir)).unwrap();
            for name in ["libnss_files.so.2", "libnss_compat.so.2", "libnss_dns.so.2", "libgcc_s.so.1", "libc.so.6"] {
                fs::copy(&library, root.join(dir).join(name)).unwrap();
            }
        }
        fs::create_dir_all(root.join("usr/bin")).unwrap();
        for name in ["xz", "unxz", "gzip", "unpigz", "bzip2", "zstd", "tar"] {
            let program = root.join("usr/bin").join(name);
            fs::write(&program, "#!/bin/sh\ntouch /ran\n").unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(root.join("etc/nsswitch.conf"), "passwd: files compat dns\n").unwrap();
    });
    host.ok(&["run", "-d", "--name", "box", "hostile", "sleep", "1000"]);
    let out = host.dir().join("out");
    host.ok(&["cp", "box:/etc/passwd", out.to_str().unwrap()]);
    host.ok(&["cp", out.to_str().unwrap(), "box:/tmp/"]);
    // Some clients send compressed archives. Unpacking them must not run programs from the
    // container.
    let archive = host.dir().join("archive.tar");
    for (flag, name) in [("-J", "xz"), ("-z", "gzip"), ("-j", "bzip2")] {
        let compressed =
            Command::new("tar").arg(flag).arg("-cf").arg(&archive).args(["-C", "/etc", "hostname"]).status();
        if compressed.is_ok_and(|status| status.success()) {
            let target = "http://skep/v1.41/containers/box/archive?path=/tmp";
            let socket = host.socket();
            let sent = ["-s", "--unix-socket", socket.trim_start_matches("unix://"), "-T", archive.to_str().unwrap()];
            let answer = host.exec("curl", &[&sent[..], &[target]].concat());
            assert!(answer.success, "{name}: {answer:?}");
        }
    }
    let found = host.ok(&["exec", "box", "find", "/", "-name", "ran", "-maxdepth", "1"]);
    assert_eq!(found, "", "a program or library from the container was run");
    assert!(!Path::new("/ran").exists());
    host.ok(&["rm", "-f", "box"]);
}

/// Returns archives that try to write to `outside`, each in a different way.
fn hostile_archives(outside: &str) -> Vec<Vec<u8>> {
    use tar::EntryType as Kind;
    let up = format!("../../../../../../../../..{outside}");
    let (by_name, by_root) = (format!("{up}/by-name"), format!("{outside}/by-root"));
    let secret = format!("{up}/secret");
    let archives: [&[(Kind, &str, &str)]; 11] = [
        &[(Kind::Symlink, "soft", &up), (Kind::Regular, "soft/by-soft", "")],
        &[(Kind::Symlink, "soft", &up), (Kind::Directory, "soft/made", "")],
        &[(Kind::Symlink, "soft", &up), (Kind::Regular, "soft/.wh.secret", "")],
        &[(Kind::Symlink, "soft", &up), (Kind::Regular, "soft/.wh..wh..opq", "")],
        &[(Kind::Symlink, "absolute", outside), (Kind::Directory, "absolute", "")],
        &[(Kind::Symlink, "absolute", outside), (Kind::Regular, "absolute/by-absolute", "")],
        &[(Kind::Link, "hard", &secret), (Kind::Regular, "hard", "")],
        &[(Kind::Symlink, "soft", &up), (Kind::Link, "hard", "soft/secret"), (Kind::Regular, "hard", "")],
        &[(Kind::Symlink, "a", "b"), (Kind::Symlink, "b", &up), (Kind::Regular, "a/by-chain", "")],
        &[(Kind::Regular, &by_name, "")],
        &[(Kind::Regular, &by_root, "")],
    ];
    archives.iter().map(|entries| archive_of(entries)).collect()
}

fn archive_of(entries: &[(tar::EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, link) in entries {
        let mut header = tar::Header::new_gnu();
        let content: &[u8] = if *kind == tar::EntryType::Regular { b"evil" } else { b"" };
        header.set_entry_type(*kind);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(content.len() as u64);
        // Write the header fields directly, because `set_path` rejects absolute paths and `..`.
        let old = header.as_old_mut();
        old.name[..name.len()].copy_from_slice(name.as_bytes());
        old.linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        archive.append(&header, content).unwrap();
    }
    archive.into_inner().unwrap()
}

/// CVE-2026-17106: unpacking an archive writes files outside of the target directory.
#[test]
fn archives_cannot_write_outside_their_target_directory() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let path = host.dir().join("hostile.tar");
    let file = path.to_str().unwrap();
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    let context = host.dir().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM busybox\nADD hostile.tar /x/\nCOPY hostile.tar /y/\n").unwrap();
    let saved = host.dir().join("saved.tar");
    let socket = host.socket();
    let socket = socket.trim_start_matches("unix://");
    let post = |url: &str, method: &str| {
        let body = format!("@{file}");
        let answer = host.exec(
            "curl",
            &[
                "-s",
                "--unix-socket",
                socket,
                "-X",
                method,
                "--data-binary",
                &body,
                "-H",
                "Content-Type: application/x-tar",
                url,
            ],
        );
        assert!(answer.success, "{answer:?}");
    };
    let unpackers: [(&str, &dyn Fn()); 6] = [
        ("import", &|| drop(host.run(&["import", file, "evil"]))),
        ("load", &|| drop(host.run(&["load", "-i", saved.to_str().unwrap()]))),
        ("load of an archive without an image", &|| drop(host.run(&["load", "-i", file]))),
        ("build", &|| drop(host.run(&["build", "-t", "evil", context.to_str().unwrap()]))),
        ("cp", &|| post("http://skep/v1.41/containers/box/archive?path=/tmp", "PUT")),
        ("build context", &|| post("http://skep/v1.41/build?t=evil", "POST")),
    ];
    for hostile in hostile_archives(&fixture.path()) {
        fs::write(&path, &hostile).unwrap();
        fs::write(context.join("hostile.tar"), &hostile).unwrap();
        fs::write(&saved, image_of_layer(&hostile)).unwrap();
        for (name, run) in unpackers {
            run();
            let entries = fs::read_dir(&fixture.outside).unwrap();
            let entries: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(entries, ["secret"], "{name}");
            fixture.assert_intact();
        }
        for image in ["evil", "loaded"] {
            drop(host.run(&["run", "--rm", image, "true"]));
            fixture.assert_intact();
        }
    }
    host.ok(&["rm", "-f", "box"]);
}

/// Returns an archive in the format of `docker save`, whose image has the single layer `layer`.
fn image_of_layer(layer: &[u8]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("layer");
    fs::write(&file, layer).unwrap();
    let sum = Command::new("sha256sum").arg(&file).output().unwrap().stdout;
    let digest = String::from_utf8(sum).unwrap()[..64].to_owned();
    let config = format!(
        r#"{{"architecture":"amd64","os":"linux","config":{{}},"rootfs":{{"type":"layers","diff_ids":["sha256:{digest}"]}}}}"#
    );
    let manifest = r#"[{"Config":"config.json","RepoTags":["loaded:latest"],"Layers":["layer.tar"]}]"#;
    for (name, bytes) in
        [("config.json", config.as_bytes()), ("layer.tar", layer), ("manifest.json", manifest.as_bytes())]
    {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, bytes).unwrap();
    }
    archive.into_inner().unwrap()
}

/// CVE-2024-23653: a build step gains privileges. Also tests that steps cannot mount host files.
#[test]
fn build_steps_cannot_mount_host_files_or_gain_privileges() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let build = |steps: &str, link: Option<&str>| {
        let context = tempfile::tempdir_in(host.dir()).unwrap();
        fs::write(context.path().join("Dockerfile"), format!("FROM busybox\n{steps}\n")).unwrap();
        link.into_iter().for_each(|to| symlink(to, context.path().join("out")).unwrap());
        host.run(&["build", "--no-cache", "--secret", "id=s,env=PATH", context.path().to_str().unwrap()])
    };
    let up = format!("../../../../../../../..{}", fixture.path());
    for (steps, want) in [
        ("RUN --security=insecure touch /made", "--security"),
        ("RUN --mount=type=cache,target=/c,source=../../.. touch /made", "unexpected key 'source'"),
        (&format!("RUN --mount=type=cache,target=/c,from=busybox,source={up} touch /made"), "file does not exist"),
        ("RUN --mount=type=cache,target=/proc touch /made", "/proc"),
        ("RUN --mount=type=secret,id=s,target=/proc/sys/kernel/core_pattern touch /made", "/proc"),
        ("RUN ln -s /proc /p\nRUN --mount=type=secret,id=s,target=/p/cmdline touch /made", "/p"),
        (&format!("RUN --mount=type=bind,source={up},target=/h touch /made"), "No such file"),
    ] {
        let ran = build(steps, None);
        assert!(!ran.success && ran.stderr.contains(want), "{steps}: {ran:?}");
    }
    // A bind mount cannot escape from the build context, not even through a symbolic link.
    for (source, link) in [("/", None), ("../../..", None), ("out", Some("/")), ("out", Some(fixture.path().as_str()))]
    {
        let step =
            format!("RUN --mount=source={source},target=/h ls -R /h; cat /h/secret /h/{}/secret; true", fixture.path());
        let ran = build(&step, link);
        assert!(!format!("{ran:?}").contains(SECRET), "{source}: {ran:?}");
    }
    // The builder must not use the id of a cache mount as a path, which would allow traversal.
    let ran = build(&format!("RUN --mount=type=cache,id={up},target=/c touch /c/made"), None);
    assert!(ran.success, "{ran:?}");
    let ran = build("RUN grep -h CapEff /proc/self/status; ! mount -t tmpfs x /tmp", None);
    assert!(ran.success, "{ran:?}");
    fixture.assert_intact();
}

/// CVE-2024-23652 and CVE-2024-23651: a build step, or the content of a cache, replaces a mount
/// point with a link.
///
/// After a step, the builder removes the mount points that it has created. It must not follow the
/// link and remove files of the host.
#[test]
fn removing_mount_points_after_a_build_step_follows_no_links() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let empty = host.dir().join("empty");
    fs::create_dir_all(empty.join("dir")).unwrap();
    fs::write(empty.join("file"), "").unwrap();
    let outside = empty.display();
    let context = tempfile::tempdir_in(host.dir()).unwrap();
    let mounts = "--mount=type=tmpfs,target=/x/dir --mount=source=note,target=/x/file";
    let steps = format!(
        "FROM busybox\nRUN {mounts} mv /x /y && ln -s {outside} /x\n\
         RUN --mount=type=cache,target=/c ln -sfn {outside} /c/link\n\
         RUN --mount=type=cache,target=/c --mount=type=tmpfs,target=/c/link/dir true; ls -l /c\n"
    );
    fs::write(context.path().join("Dockerfile"), steps).unwrap();
    fs::write(context.path().join("note"), "here").unwrap();
    // The last step may succeed or fail, but must not change any file of the host.
    let ran = host.run(&["build", "-t", "swapped", context.path().to_str().unwrap()]);
    assert!(ran.stdout.contains("Step 4/4"), "the build should reach its last step: {ran:?}");
    assert!(empty.join("dir").is_dir() && empty.join("file").is_file(), "the build removed files of the host");
    assert_eq!(fs::read_dir(empty.join("dir")).unwrap().count(), 0);
    fixture.assert_intact();
}

/// CVE-2022-23648: the path of a volume in an image leads to files of the host.
#[test]
fn volume_paths_in_an_image_cannot_lead_to_host_files() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let up = format!("/../../../../../../../..{}", fixture.path());
    host.import("declares", &[&format!("VOLUME {up}")], |_| ());
    host.import("links", &["VOLUME /data"], |root| symlink(&up, root.join("data")).unwrap());
    let script = format!("cat {up}/secret /data/secret; ls -R /data");
    for image in ["declares", "links"] {
        let ran = host.run(&["run", "--rm", image, "sh", "-c", &script]);
        assert!(!ran.stdout.contains(SECRET) && !ran.stdout.contains("secret"), "{image}: {ran:?}");
        fixture.assert_intact();
    }
}

/// CVE-2017-14992 and similar attacks: a decompression bomb exhausts the daemon's memory, or an
/// unusual user id is parsed as root.
#[test]
fn malicious_input_needs_little_memory_and_numbers_are_unambiguous() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let peak_kb = || {
        let status = fs::read_to_string(format!("/proc/{}/status", host.daemon_pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    let before = peak_kb();
    // An archive that is followed by 512 MiB of zeros, which compress well.
    let bomb = host.dir().join("bomb.tar.gz");
    let script = format!("(tar -C /etc -c hostname; head -c 512M /dev/zero) | gzip -1 > {}", bomb.display());
    assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    let _ = host.run(&["import", bomb.to_str().unwrap(), "bomb"]);
    let _ = host.run(&["load", "-i", bomb.to_str().unwrap()]);
    host.import("crowd", &[], |root| {
        let line = "x:x:7:\n".repeat(16 << 20);
        fs::write(root.join("etc/group"), line + "wheel:x:77:\n").unwrap();
    });
    let _ = host.run(&["run", "--rm", "-u", "web:wheel", "crowd", "id"]);
    let grown_kb = peak_kb().saturating_sub(before);
    assert!(grown_kb < 100 << 10, "the daemon grew by {grown_kb} kB");

    assert_eq!(
        host.ok(&["run", "--rm", "-u", "0123", "busybox", "id", "-u"]),
        "123\n",
        "the user id is parsed as a decimal number, as in Docker"
    );
    for user in ["4294967296", "-1", "4294967295:0", "0x0"] {
        let refused = host.fails(&["run", "--rm", &format!("--user={user}"), "busybox", "id"]);
        assert!(refused.contains(user.split(':').next().unwrap()), "{refused}");
    }
    let label = format!("run=$(touch {0}/ran)`touch {0}/ran`;touch {0}/ran", fixture.path());
    host.ok(&["run", "--rm", "--label", &label, "-e", &label, "--hostname", "h", "busybox", "true"]);
    fixture.assert_intact();
}
