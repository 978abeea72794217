//! Tests storage drivers. Containers must see the same files with each of them, and images must
//! survive a power cut.

use skep_chaos_tests::{Host, TestCluster, require_root};

/// A Dockerfile with difficult cases for storage drivers: links, special files, and deleted or
/// replaced directories.
const DOCKERFILE: &str = "\
FROM busybox
RUN mkdir /d /gone /kept && echo one > /d/one && echo two > /d/two && echo x > /gone/x && echo y > /kept/y
RUN ln /d/one /d/again && ln -s one /d/link && mkfifo /d/pipe && chown 5:6 /d/two && chmod 4711 /d/two
RUN rm /d/one && rm -r /gone && rm -r /kept && mkdir /kept && echo z > /kept/z && chmod 700 /d
RUN rm -r /root && ln -s /tmp /root && touch -d '2001-02-03 04:05:06' /kept
";

const LIST: &str = "cd /; for dir in d gone kept root; do find $dir 2>/dev/null; done | sort | \
                    while read file; do if [ -d $file ] && [ ! -L $file ]; then stat -c '%n %F %a %u:%g' $file; \
                    else stat -c '%n %F %a %u:%g %s' $file; fi; done; ls -d gone; cat d/again d/link kept/z 2>&1; true";

fn build(host: &Host) {
    let context = host.dir().join("context");
    std::fs::create_dir_all(&context).unwrap();
    std::fs::write(context.join("Dockerfile"), DOCKERFILE).unwrap();
    host.ok(&["build", "--no-cache", "-t", "layered", context.to_str().unwrap()]);
}

/// Builds and changes an image. Returns what a container sees, which must not depend on the storage
/// driver.
fn list_files_after_changes(host: &Host) -> Vec<String> {
    host.import_busybox();
    build(host);
    let listed = host.ok(&["run", "--rm", "layered", "sh", "-c", LIST]);
    assert_eq!(host.ok(&["run", "--rm", "layered", "stat", "-c", "%Y", "/kept"]), "981173106\n");
    host.ok(&["run", "-d", "--name", "box", "layered", "sleep", "1000"]);
    let unchanged = host.ok(&["diff", "box"]);
    let change = "cd /d && echo more >> /etc/group && chmod 4755 two && rm again && mkdir new && echo new > new/file && ln new/file other && \
                  rm -r /kept && mkdir /kept && echo again > /kept/w && chmod 600 /etc/passwd && rm /bin/yes && \
                  mv /tmp /moved && cd / && mkdir tmp";
    host.ok(&["exec", "box", "sh", "-c", change]);
    let changed = host.ok(&["diff", "box"]);
    // Drivers may report a replaced directory with or without its deleted files.
    let changed = changed.replace("D /kept/z\n", "");
    // Changes are kept after a restart, and in a committed image.
    host.ok(&["stop", "-t", "0", "box"]);
    let own = host.dir().join("own");
    std::fs::write(&own, "own").unwrap();
    host.ok(&["cp", own.to_str().unwrap(), "box:/d/own"]);
    host.ok(&["start", "box"]);
    let list = format!(
        "{LIST}; stat -c '%n %a %u:%g %h' d/new/file d/other etc/passwd; tail -n 1 etc/group; ls -d /bin/yes /moved /tmp 2>&1; true"
    );
    let after = host.ok(&["exec", "box", "sh", "-c", &list]);
    host.ok(&["commit", "box", "committed"]);
    let committed = host.ok(&["run", "--rm", "committed", "sh", "-c", &list]);
    assert_eq!(committed, after);
    host.ok(&["rm", "-f", "box"]);
    vec![listed, unchanged, changed, after]
}

/// Returns the number of entries in a directory below the daemon's data directory.
fn entries(host: &Host, dir: &str) -> usize {
    let dir = host.data().join(dir);
    let path = format!("/proc/{}/root{}", host.holder_pid(), dir.display());
    std::fs::read_dir(path).map_or(0, Iterator::count)
}

fn driver_of(host: &Host, container: &str) -> String {
    host.ok(&["inspect", "-f", "{{.GraphDriver.Name}}", container]).trim().to_owned()
}

/// Checks that containers of the same image see the same files with `driver` as with overlay2.
fn compare(host: &Host, driver: &str) {
    let by_driver = ["--storage-driver", driver];
    host.start_daemon_with(&by_driver);
    assert_eq!(host.ok(&["info", "--format", "{{.Driver}}"]).trim(), driver);
    let files = list_files_after_changes(host);
    assert_eq!(entries(host, "containers"), 0, "no container is left");
    host.ok(&["run", "-d", "--name", "before", "committed", "sleep", "1000"]);
    assert_eq!(driver_of(host, "before"), driver);
    // Storage drivers can use each other's layers. A container keeps its original driver.
    host.stop_daemon();
    host.start_daemon_with(&["--storage-driver", "overlay2"]);
    let list = |image: &str| host.ok(&["run", "--rm", image, "sh", "-c", LIST]);
    assert_eq!(list("layered"), files[0]);
    host.ok(&["exec", "before", "touch", "/mark"]);
    host.ok(&["restart", "-t", "0", "before"]);
    assert_eq!(host.ok(&["exec", "before", "ls", "/mark"]), "/mark\n");
    assert_eq!(driver_of(host, "before"), driver);
    host.ok(&["rm", "-f", "before"]);
    host.ok(&["rmi", "layered", "committed"]);
    let overlay_files = list_files_after_changes(host);
    assert_eq!(files, overlay_files, "{driver} and overlay2");
    host.ok(&["rmi", "layered", "committed"]);
    host.stop_daemon();
    // Use the driver with user namespaces.
    host.start_daemon_with(&[&by_driver[..], &["--userns-remap", "default"]].concat());
    assert_eq!(list_files_after_changes(host), files, "{driver} with mapped users");
    host.ok(&["rmi", "layered", "committed"]);
    host.stop_daemon();
}

#[test]
fn vfs_driver_gives_the_same_files_as_overlay2() {
    require_root!();
    let cluster = TestCluster::new(1);
    cluster.host(1).isolate_etc();
    compare(cluster.host(1), "vfs");
    let refused = cluster.host(1).exec(
        skep_chaos_tests::program().to_str().unwrap(),
        &["daemon", "--data-root", cluster.host(1).data().to_str().unwrap(), "--storage-driver", "btrfs"],
    );
    assert!(!refused.success && refused.stderr.contains("not on btrfs"), "{refused:?}");
}

#[test]
fn btrfs_driver_gives_the_same_files_as_overlay2() {
    require_root!();
    let cluster = TestCluster::new(1);
    cluster.host(1).isolate_etc();
    let host = cluster.host(1);
    let (data, disk) = (host.data().display().to_string(), host.dir().join("disk").display().to_string());
    let mount =
        format!("mkdir -p {data} && truncate -s 600M {disk} && mkfs.btrfs -q {disk} && mount -o loop {disk} {data}");
    let ran = host.exec("sh", &["-c", &mount]);
    if !ran.success {
        return skep_chaos_tests::skip(&format!("this machine cannot mount btrfs from a file: {}", ran.stderr));
    }
    compare(host, "btrfs");
    // Removing the last image also removes the btrfs snapshots of its layers.
    host.start_daemon_with(&["--storage-driver", "btrfs"]);
    host.ok(&["run", "--rm", "busybox", "true"]);
    assert!(entries(host, "image/trees") > 0);
    host.ok(&["image", "prune", "-a", "-f"]);
    assert_eq!(entries(host, "image/trees"), 0);
}

/// Tests the fallback to copying files on file systems that overlayfs cannot use, such as another
/// overlay.
#[test]
fn vfs_driver_is_used_where_overlay2_fails() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let (data, below) = (host.data().display().to_string(), host.dir().join("below").display().to_string());
    let mount = format!(
        "mkdir -p {data} {below}/l {below}/u {below}/w && \
         mount -t overlay overlay -o lowerdir={below}/l,upperdir={below}/u,workdir={below}/w {data}"
    );
    assert!(host.exec("sh", &["-c", &mount]).success);
    host.start_daemon();
    assert_eq!(host.ok(&["info", "--format", "{{.Driver}}"]).trim(), "vfs");
    assert!(host.log().contains("the storage driver overlay2 does not work here"));
    host.import_busybox();
    assert_eq!(host.ok(&["run", "--rm", "busybox", "echo", "works"]), "works\n");
    host.stop_daemon();
}

/// Tests that an image is durable when its import has finished. A copy of the disk shows what a
/// power cut at this moment would leave.
#[test]
fn imported_image_survives_an_immediate_power_cut() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let path = |path: std::path::PathBuf| path.display().to_string();
    let (data, disk, copy) = (path(host.data()), path(host.dir().join("disk")), path(host.dir().join("copy")));
    let run = |program: &str, args: &[&str]| {
        let ran = host.exec(program, args);
        assert!(ran.success, "{program} {args:?}: {ran:?}");
    };
    std::fs::create_dir_all(&data).unwrap();
    std::fs::File::create(&disk).unwrap().set_len(512 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-E", "lazy_itable_init=0", &disk]);
    // With a long commit interval, the file system does not write while its disk is
    // copied.
    run("mount", &["-o", "loop,commit=600", &disk, &data]);
    host.start_daemon();
    host.import_busybox();
    run("cp", &["--sparse=always", &disk, &copy]);
    host.kill_daemon();
    run("umount", &["-l", &data]);
    run("mount", &["-o", "loop", &copy, &data]);
    host.start_daemon();
    assert_eq!(host.ok(&["run", "--rm", "busybox", "echo", "durable"]), "durable\n");
}

/// Tests that layers in the formats of other tools are unpacked like umoci does. The script
/// `layers.py` creates the layers and lists the files.
#[test]
fn layers_of_other_tools_are_unpacked_like_umoci_does() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let python = |args: &[&str]| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/engine/layers.py");
        let ran = host.exec("python3", &[&[script], args].concat());
        assert!(ran.success, "{ran:?}");
        ran.stdout
    };
    let path = |name: &str| host.dir().join(name).display().to_string();
    let [layout, archive, bundle] = ["layout", "layout.tar", "bundle"].map(path);
    python(&["make", &layout, "/bin/busybox"]);
    for (program, args) in
        [("umoci", ["unpack", "--image", &format!("{layout}:odd"), &bundle]), ("tar", ["-C", &layout, "-cf", &archive])]
    {
        let args = if program == "tar" { [&args[..], &["."]].concat() } else { args.to_vec() };
        let ran = host.exec(program, &args);
        assert!(ran.success, "{ran:?}");
    }
    let expected = python(&["list", &format!("{bundle}/rootfs")]);
    host.ok(&["load", "-i", &archive]);
    host.ok(&["run", "-d", "--name", "odd", "odd"]);
    let pid = host.ok(&["inspect", "-f", "{{.State.Pid}}", "odd"]);
    let found = python(&["list", &format!("/proc/{}/root", pid.trim())]);
    let difference = |left: &str, right: &str| {
        left.lines().filter(|line| !right.lines().any(|other| other == *line)).collect::<Vec<_>>().join("\n")
    };
    assert_eq!(
        difference(&found, &expected),
        difference(&expected, &found),
        "lines that only one of skep and umoci has"
    );
}
