//! Tests volumes, bind mounts and image mounts.

use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, require_root, skip, wait_until};

/// Builds an image that is based on busybox.
fn build(host: &Host, name: &str, lines: &str) {
    let context = host.dir().join("context");
    std::fs::create_dir_all(&context).unwrap();
    std::fs::write(context.join("Dockerfile"), format!("FROM busybox\n{lines}")).unwrap();
    host.ok(&["build", "-t", name, context.to_str().unwrap()]);
}

/// Tests a volume that binds a directory of the host. Neither restarts nor the removal of the
/// volume may change the directory.
#[test]
fn bound_directory_survives_the_removal_of_its_volume() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    host.start_daemon();
    host.import_busybox();
    // The directory is on the same file system as the daemon's data.
    let bound = host.dir().join("bound");
    std::fs::create_dir(&bound).unwrap();
    std::fs::write(bound.join("mine"), "mine").unwrap();
    let device = format!("device={}", bound.display());
    for flags in [&[][..], &["--userns-remap", "default"]] {
        host.stop_daemon();
        host.start_daemon_with(flags);
        host.ok(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, "host-dir"]);
        for name in ["one", "two"] {
            host.ok(&["run", "-d", "--name", name, "-v", "host-dir:/bound", "busybox", "sleep", "1000"]);
        }
        assert_eq!(host.ok(&["run", "--rm", "-v", "host-dir:/bound", "busybox", "cat", "/bound/mine"]), "mine");
        host.kill_daemon();
        host.start_daemon_with(flags);
        host.ok(&["restart", "-t", "0", "one", "two"]);
        assert!(!host.run(&["run", "--rm", "-v", "host-dir:/bound", "busybox", "nonsense"]).success);
        assert_eq!(host.ok(&["exec", "two", "cat", "/bound/mine"]), "mine");
        let mounts = host.exec("cat", &["/proc/self/mountinfo"]).stdout;
        assert_eq!(mounts.matches("/volumes/host-dir ").count(), 1, "{mounts}");
        host.ok(&["rm", "-f", "one", "two"]);
        host.ok(&["volume", "rm", "host-dir"]);
        assert_eq!(std::fs::read_to_string(bound.join("mine")).unwrap(), "mine", "{flags:?}");
        let mounts = host.exec("cat", &["/proc/self/mountinfo"]).stdout;
        assert!(!mounts.contains("/bound "), "{mounts}");
    }
}

/// Tests `rm -rf` of the daemon's directories while containers are running. It must not delete host
/// directories that are bind-mounted as volumes.
#[test]
fn bound_directories_survive_the_deletion_of_the_daemon_s_directories() {
    require_root!();
    for flags in [
        &[][..],
        &["--userns-remap", "default"],
        &["--add-runtime", "runc=/usr/sbin/runc", "--default-runtime", "runc"],
        &["--add-runtime", "crun=/usr/bin/crun", "--default-runtime", "crun"],
    ] {
        let cluster = TestCluster::new(1);
        let host = cluster.host(1);
        host.isolate_etc();
        // crun fails on hosts with both cgroup v1 and v2 controllers, so unmount v2 if it is
        // mounted.
        let _ = host.exec("umount", &["/sys/fs/cgroup/unified"]);
        // Make all mounts shared, as systemd does.
        let bound = host.dir().join("bound");
        std::fs::create_dir_all(bound.join("part")).unwrap();
        std::fs::create_dir(bound.join("below")).unwrap();
        let mount = format!(
            "mount --make-rshared / && mount -t tmpfs none {0} && echo mine > {0}/mine",
            bound.join("below").display()
        );
        assert!(host.exec("sh", &["-c", &mount]).success);
        for file in ["mine", "part/mine"] {
            std::fs::write(bound.join(file), "mine\n").unwrap();
        }
        host.start_daemon_with(flags);
        host.import_busybox();
        let device = format!("device={}", bound.display());
        host.ok(&["volume", "create", "-o", "type=none", "-o", "o=rbind", "-o", &device, "host-dir"]);
        let mountpoint = host.ok(&["volume", "inspect", "-f", "{{.Mountpoint}}", "host-dir"]);
        let mounts = ["type=volume,src=host-dir,dst=/bound", "type=volume,src=host-dir,dst=/part,volume-subpath=part"];
        let shared = format!("type=bind,src={},dst=/shared,bind-propagation=rshared", bound.display());
        let run = ["run", "-d", "--mount", mounts[0], "--mount", mounts[1], "--mount", &shared, "--name"];
        host.ok(&[&run[..], &["ended", "busybox", "sleep", "1000"]].concat());
        host.ok(&["rm", "-f", "ended"]);
        host.ok(&[&run[..], &["box", "busybox", "sleep", "1000"]].concat());
        host.kill_daemon();
        host.start_daemon_with(flags);
        assert_eq!(
            host.ok(&["exec", "box", "cat", "/bound/mine", "/part/mine", "/bound/below/mine"]),
            "mine\n".repeat(3)
        );
        assert_eq!(
            host.exec("cat", &[&format!("{}/mine", mountpoint.trim())]).stdout,
            "mine\n",
            "the volume is mounted at the reported mountpoint"
        );
        host.stop_daemon();
        // `rm` reports errors for the mount points of running containers.
        let _ = host.exec("rm", &["-rf", host.data().to_str().unwrap(), host.dir().join("run").to_str().unwrap()]);
        assert!(!host.data().join("volumes").exists(), "the daemon's directories should be deleted");
        for file in ["mine", "part/mine", "below/mine"] {
            let left = host.exec("cat", &[bound.join(file).to_str().unwrap()]);
            assert_eq!(left.stdout, "mine\n", "{flags:?}: {left:?}");
        }
    }
}

/// Tests that the mount options of a volume apply to all containers.
#[test]
fn read_only_volume_cannot_be_written() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let bound = host.dir().join("bound");
    std::fs::create_dir(&bound).unwrap();
    let device = format!("device={}", bound.display());
    host.ok(&["volume", "create", "-o", "type=none", "-o", "o=bind,ro", "-o", &device, "host-dir"]);
    let refused = host.run(&["run", "--rm", "-v", "host-dir:/bound", "busybox", "touch", "/bound/new"]);
    assert!(refused.stderr.contains("Read-only file system"), "{refused:?}");
    assert!(!bound.join("new").exists());
}

/// Tests containers that are only created for their volumes, and never started.
#[test]
fn volumes_are_filled_when_their_container_is_created() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    for flags in [&[][..], &["--userns-remap", "default"], &["--storage-driver", "vfs"]] {
        host.start_daemon_with(flags);
        host.import_busybox();
        let run = "mkdir /data /other && echo kept | tee /data/kept > /other/kept && ln -s other /link";
        build(host, "data", &format!("RUN {run}\nVOLUME /data\n"));
        host.ok(&["create", "--name", "owner", "-v", "named:/data", "data", "true"]);
        assert_eq!(host.ok(&["run", "--rm", "--volumes-from", "owner", "busybox", "cat", "/data/kept"]), "kept\n");
        // Files copied into a volume before the first start are merged with the image's files.
        let file = host.dir().join("mine");
        std::fs::write(&file, "mine").unwrap();
        host.ok(&["create", "--name", "copied", "-v", "more:/link", "data", "cat", "/link/kept", "/link/mine"]);
        host.ok(&["cp", file.to_str().unwrap(), "copied:/link/mine"]);
        assert_eq!(host.ok(&["start", "-a", "copied"]), "kept\nmine", "{flags:?}");
        host.ok(&[
            "create",
            "--name",
            "bare",
            "--mount",
            "type=volume,src=bare,dst=/data,volume-nocopy",
            "data",
            "true",
        ]);
        assert_eq!(host.ok(&["run", "--rm", "-v", "bare:/bare", "busybox", "ls", "/bare"]), "");
        let mounts = host.exec("cat", &["/proc/self/mountinfo"]).stdout;
        let own = host.data().join("containers").display().to_string();
        assert!(!mounts.lines().any(|line| line.contains(&own) && line.contains("/rootfs")), "{mounts}");
        host.ok(&["rm", "-v", "owner", "copied", "bare"]);
        host.ok(&["volume", "rm", "named", "more", "bare"]);
        host.stop_daemon();
    }
}

/// Tests directories that are nested more deeply than the longest path that the kernel accepts.
#[test]
fn daemon_survives_very_deep_directories() {
    use nix::fcntl::{OFlag, open, openat};
    use nix::sys::stat::{Mode, mkdirat};
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "--name", "deep", "-v", "deep:/data", "busybox", "touch", "/file"]);
    let volume = host.data().join("volumes/deep/_data");
    let changed = host.ok(&["inspect", "-f", "{{.GraphDriver.Data.UpperDir}}", "deep"]);
    for top in [volume.to_str().unwrap(), changed.trim()] {
        let mut at = open(top, OFlag::O_DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..3_000 {
            mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            at = openat(&at, "d", OFlag::O_DIRECTORY, Mode::empty()).unwrap();
        }
    }
    for command in [
        &["system", "df"][..],
        &["ps", "-as"],
        &["diff", "deep"],
        &["commit", "deep"],
        &["rm", "deep"],
        &["volume", "rm", "deep"],
    ] {
        // Some commands fail because the path is too long. The daemon must survive all of them.
        let _ = host.run(command);
        host.ok(&["version"]);
    }
    assert!(!volume.exists() && !std::path::Path::new(changed.trim()).exists());
}

#[test]
fn mount_targets_can_be_dangling_links() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    std::fs::write(host.dir().join("file"), "content").unwrap();
    let file = format!("{}:/link-to-file", host.dir().join("file").display());
    for flags in [&[][..], &["--userns-remap", "default"]] {
        host.start_daemon_with(flags);
        host.import_busybox();
        build(host, "links", "RUN ln -s /mnt/new/data /data && ln -s new-file /link-to-file\nVOLUME /data\n");
        let run = |options: &[&str], script: &str| {
            host.ok(&[&["run", "--rm"], options, &["links", "sh", "-c", script]].concat())
        };
        assert_eq!(run(&[], "echo kept > /data/kept && cat /mnt/new/data/kept"), "kept\n");
        assert_eq!(run(&["-v", &file], "cat /new-file"), "content");
        assert_eq!(run(&["-v", "jar:/data/deep"], "ls /mnt/new/data"), "deep\n");
        host.stop_daemon();
    }
}

/// Tests mounting an image, or a subdirectory of it, into a container. Writes to the mount are
/// private to the container and last until the container is removed.
#[test]
fn containers_can_mount_files_of_other_images() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    for flags in [&[][..], &["--userns-remap", "default"], &["--storage-driver", "vfs"]] {
        host.start_daemon_with(flags);
        host.import_busybox();
        build(host, "tools", "RUN mkdir -p /opt/deep && echo tool > /opt/deep/tool && ln -s /etc /opt/out\n");
        let mount = |options: &str| format!("type=image,source=tools,target=/tools{options}");
        let run = |options: &str, script: &str| {
            host.run(&["run", "--rm", "--mount", &mount(options), "busybox", "sh", "-c", script])
        };
        assert_eq!(run("", "cat /tools/opt/deep/tool && ls / | grep -c opt").stdout, "tool\n0\n");
        assert_eq!(run(",image-subpath=opt/deep", "ls /tools").stdout, "tool\n");
        assert!(run(",image-subpath=nowhere", "true").stderr.contains("cannot access path nowhere of image tools"));
        // A symbolic link in the subpath is resolved within the image, not on the host.
        assert!(run(",image-subpath=opt/out", "ls /tools").stdout.contains("passwd"));
        assert!(run(",image-subpath=../..", "true").stderr.contains("relative path"));
        assert!(run(",readonly", "touch /tools/new").stderr.contains("Read-only"));

        let all_files = mount("");
        host.ok(&["run", "-d", "--name", "user", "--mount", &all_files, "busybox", "sleep", "1000"]);
        host.ok(&["exec", "user", "sh", "-c", "echo mine > /tools/mine; rm /tools/opt/deep/tool"]);
        assert!(host.fails(&["rmi", "tools"]).contains("using"), "{flags:?}");
        let id = host.ok(&["image", "inspect", "-f", "{{.Id}}", "tools"]);
        assert!(host.fails(&["rmi", "-f", id.trim()]).contains("running container"), "{flags:?}");
        host.kill_daemon();
        host.start_daemon_with(flags);
        host.ok(&["restart", "-t", "0", "user"]);
        assert_eq!(host.ok(&["exec", "user", "sh", "-c", "cat /tools/mine; ls /tools/opt/deep"]), "mine\n");
        let mounts =
            host.ok(&["inspect", "-f", "{{range .Mounts}}{{.Type}} {{.Source}} {{.Destination}}{{end}}", "user"]);
        assert_eq!(mounts.trim(), "image tools /tools");
        host.ok(&["stop", "-t", "0", "user"]);
        host.ok(&["rmi", "-f", "tools"]);
        host.ok(&["start", "user"]);
        assert_eq!(
            host.ok(&["exec", "user", "sh", "-c", "cat /tools/mine; ls /tools/bin/sh"]),
            "mine\n/tools/bin/sh\n"
        );
        host.ok(&["stop", "-t", "0", "user"]);
        assert!(host.exec("sh", &["-c", "grep -c /mounts/ /proc/self/mountinfo"]).stdout.starts_with('0'));
        let copied = host.dir().join("copied");
        host.ok(&["cp", "user:/tools/mine", copied.to_str().unwrap()]);
        assert_eq!(std::fs::read_to_string(copied).unwrap(), "mine\n");
        host.ok(&["rm", "user"]);
        assert!(host.fails(&["create", "--mount", &all_files, "busybox", "true"]).contains("tools"));
        assert!(host.exec("sh", &["-c", "grep -c /mounts/ /proc/self/mountinfo"]).stdout.starts_with('0'));
        host.stop_daemon();
    }
}

/// Tests the size limits of volumes. They need a file system with project quotas, such as that of
/// `scripts/stock-kernel`.
#[test]
fn volumes_cannot_exceed_their_size_limit() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let refused = host.fails(&["volume", "create", "-o", "size=10m", "small"]);
    assert!(refused.contains("quota size requested but no quota support"), "{refused}");
    assert!(host.ok(&["volume", "ls", "-q"]).is_empty(), "no volume is created if its limit is unsupported");
    host.stop_daemon();
    let (disk, data) = (host.dir().join("disk").display().to_string(), host.data().display().to_string());
    let script = format!(
        "rm -rf {data}/* && truncate -s 600M {disk} && mkfs.ext4 -q -O quota,project -E quotatype=prjquota {disk} && \
         mount -o loop,prjquota {disk} {data}"
    );
    let ran = host.exec("sh", &["-c", &script]);
    if !ran.success {
        return skip(&format!("this kernel does not support project quotas: {}", ran.stderr));
    }
    host.start_daemon();
    host.import_busybox();
    let write = |volume: &str, megabytes: u32| {
        let script = format!("head -c {megabytes}m /dev/zero > /v/file; du -m /v/file | cut -f1; rm /v/file");
        let ran = host.run(&["run", "--rm", "-v", &format!("{volume}:/v"), "busybox", "sh", "-c", &script]);
        ran.stdout.trim().parse::<u32>().unwrap_or_else(|_| panic!("{ran:?}"))
    };
    for (name, size) in [("small", "size=10m"), ("larger", "size=30m")] {
        host.ok(&["volume", "create", "-o", size, name]);
    }
    for _ in 0..2 {
        assert_eq!((write("small", 5), write("larger", 25), write("unlimited", 50)), (5, 25, 50));
        assert!((9..=10).contains(&write("small", 20)) && (29..=30).contains(&write("larger", 50)));
        host.stop_daemon();
        host.start_daemon();
    }
    host.stop_daemon();
    assert!(host.exec("umount", &["-l", &data]).success);
}

/// Disconnects the node `home`, which has the volume of the service `db`. Checks that the task is
/// neither moved nor restarted.
fn check_outage(cluster: &TestCluster, home: &str) {
    let (lost, others): (Vec<&Host>, Vec<&Host>) = cluster.hosts().partition(|host| host.name() == home);
    let refused = others[0].fails(&["node", "rm", home]);
    assert!(refused.contains("data (of db)"), "{refused}");
    others[0].ok(&["settings", "--node-down-delay", "1s"]);
    let running = lost[0].running();
    lost[0].disconnect();
    wait_until("the task reports that its node is down", LIMIT, || {
        let tasks = others[0].run(&["service", "ps", "--no-trunc", "db"]).stdout;
        (tasks.contains(&format!("volume \"data\" is on node {home}, which is down")), tasks)
    });
    lost[0].reconnect();
    others[0].await_replicas("db", "1/1");
    // The node's manager may find the leader later than its worker.
    lost[0].await_replicas("db", "1/1");
    assert_eq!(lost[0].running(), running, "the container was not restarted");
}

#[test]
fn service_stays_on_the_node_of_its_local_volume() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let host = cluster.host(1);
    let create = ["service", "create", "-d", "--name", "db", "--mount", "type=volume,src=data,dst=/data"];
    host.ok(&[&create[..], &["skep/whoami"]].concat());
    host.await_replicas("db", "1/1");
    let node = |service: &str| {
        let tasks = ["service", "ps", "-f", "desired-state=running", "--format", "{{.Node}}", service];
        host.ok(&tasks).trim().to_owned()
    };
    let home = node("db");
    for version in 0..4 {
        host.ok(&["service", "update", "--env-add", &format!("V={version}"), "db"]);
        assert_eq!(node("db"), home);
    }
    wait_until("the volume is listed with its node and service", LIMIT, || {
        let list = host.ok(&["volume", "ls"]);
        let line = list.lines().find(|line| line.contains("data")).unwrap_or_default();
        (line.split_whitespace().collect::<Vec<_>>() == ["local", "data", &home, "db"], list)
    });
    let other = ["n1", "n2", "n3"].into_iter().find(|name| *name != home).unwrap();
    let refused = host.fails(&["service", "update", "--constraint-add", &format!("node.hostname=={other}"), "db"]);
    assert!(refused.contains(&format!("volume \"data\" is on node {home}")), "{refused}");

    check_outage(&cluster, &home);

    // A service that is removed and recreated is placed on the node that has its volume.
    host.ok(&["service", "rm", "db"]);
    cluster.await_no_container();
    host.ok(&[&create[..], &["skep/whoami"]].concat());
    host.await_replicas("db", "1/1");
    assert_eq!(node("db"), home);

    host.ok(&["node", "update", "--availability", "drain", &home]);
    let reason = format!("volume \"data\" is on node {home}, which is drained");
    wait_until("the pending task reports the drained node", LIMIT, || {
        let tasks = host.ok(&["service", "ps", "--no-trunc", "db"]);
        (tasks.contains(&reason), tasks)
    });
    host.ok(&["node", "activate", &home]);
    host.await_replicas("db", "1/1");
    assert_eq!(node("db"), home);
}

/// Tests containers that use the API, such as Traefik and Portainer. They mount the path of Docker's
/// socket, which does not exist on a host without Docker.
#[test]
fn containers_can_use_the_api_also_after_a_restart_of_the_daemon() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    assert!(host.exec("mount", &["-t", "tmpfs", "tmpfs", "/run"]).success);
    // Simulate the empty directory that Docker creates when a container mounts a missing socket.
    assert!(host.exec("mkdir", &["/run/docker.sock"]).success);
    host.start_daemon();
    host.import_busybox();
    let own = format!("{}:/own.sock", host.socket().trim_start_matches("unix://"));
    let docker = "/var/run/docker.sock:/run/docker.sock:ro";
    let read_only = format!("{}/run/read-only.sock:/list.sock", host.dir().display());
    host.ok(&["run", "-d", "--name", "user", "-v", docker, "-v", &own, "-v", &read_only, "busybox", "sleep", "1000"]);
    assert!(
        !host.exec("test", &["-e", "/run/docker.sock"]).success,
        "nothing is created at the path of Docker's socket"
    );
    let pid = host.running()[0].1;
    let check = || {
        for path in ["run/docker.sock", "own.sock", "list.sock"] {
            let path = format!("/proc/{pid}/root/{path}");
            wait_until("the container can use the API", LIMIT, || {
                let answer = ApiClient::connect(path.as_ref()).and_then(|mut api| api.get("/version"));
                (
                    answer.as_ref().is_ok_and(|answer| answer.status == 200),
                    format!("{path}: {answer:?}\n{}", host.log()),
                )
            });
        }
        let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
        let options = |target: &str| {
            let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
            fields.filter(|fields| fields[4] == target).map(|fields| fields[5][..2].to_owned()).collect::<Vec<_>>()
        };
        assert_eq!((options("/run/docker.sock"), options("/own.sock")), (vec!["ro".into()], vec!["rw".into()]));
    };
    check();
    host.kill_daemon();
    host.start_daemon();
    check();
    host.stop_daemon();
    host.start_daemon();
    check();
}
