//! Tests containers with the OCI runtimes runc and crun instead of the built-in one.

use std::path::Path;

use serde_json::{Value, json};
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, skip, wait_until};

fn program_path(name: &str) -> String {
    let candidates = [format!("/usr/sbin/{name}"), format!("/usr/bin/{name}")];
    candidates.into_iter().find(|path| Path::new(path).exists()).unwrap()
}

fn check_runtime(host: &Host, runtime: &str, flags: &[&str]) {
    let runtime_flag = ["--runtime", runtime];
    assert_eq!(
        host.ok(&[&["run", "--rm"], &runtime_flag[..], &["busybox", "sh", "-c", "echo $((6*7))"]].concat()),
        "42\n"
    );
    assert_eq!(host.ok(&[&["run", "--rm", "-t"], &runtime_flag[..], &["busybox", "tty"]].concat()), "/dev/pts/0\r\n");
    let missing = host.fails(&[&["run", "--rm"], &runtime_flag[..], &["busybox", "nonsense"]].concat());
    assert!(missing.contains("nonsense") && missing.contains("not found"), "{runtime}: {missing}");
    let code = format!("skep -H {} run --rm --runtime {runtime} busybox sh -c 'exit 7'; echo $?", host.socket());
    let program = skep_chaos_tests::program();
    let code = host.exec("sh", &["-c", &code.replacen("skep", program.to_str().unwrap(), 1)]);
    assert_eq!(code.stdout, "7\n", "{code:?}");

    host.ok(&[
        &["run", "-d", "--name", "box", "-m", "64m", "-u", "web"],
        &runtime_flag[..],
        &["busybox", "sleep", "1000"],
    ]
    .concat());
    assert_eq!(host.ok(&["inspect", "-f", "{{.HostConfig.Runtime}}", "box"]).trim(), runtime);
    assert_eq!(host.ok(&["exec", "box", "id", "-u"]), "1000\n");
    assert_eq!(host.ok(&["exec", "-t", "-u", "0", "-w", "/tmp", "box", "sh", "-c", "pwd; id -u"]), "/tmp\r\n0\r\n");
    let status = host.ok(&["exec", "box", "grep", "-E", "^(Seccomp|NoNewPrivs):", "/proc/self/status"]);
    assert_eq!(status, "NoNewPrivs:\t0\nSeccomp:\t2\n", "{runtime}");
    let write =
        "for file in $(find /sys/fs/cgroup -name memory.limit_in_bytes -o -name memory.max); do echo 1 > $file; done";
    assert!(
        !host.run(&["exec", "-u", "0", "box", "sh", "-c", write]).success,
        "{runtime}: containers must not change their own limits"
    );
    host.ok(&["pause", "box"]);
    assert!(host.fails(&["exec", "box", "true"]).contains("paused"));
    host.ok(&["unpause", "box"]);
    host.ok(&["update", "--memory", "96m", "box"]);

    // The container survives a killed daemon, and the restarted daemon can control it.
    host.kill_daemon();
    host.start_daemon_with(flags);
    assert_eq!(host.ok(&["exec", "box", "id", "-u"]), "1000\n");
    host.ok(&["stop", "-t", "0", "box"]);
    assert_eq!(host.ok(&["wait", "box"]).trim(), "137");
    host.ok(&["start", "box"]);
    host.ok(&["rm", "-f", "box"]);
    let left = host.exec("ls", &[&host.dir().join("run").join("external").display().to_string()]);
    assert_eq!(left.stdout, "", "{runtime} must leave no files");
}

#[test]
fn containers_run_with_runc_and_crun() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let runtimes = ["runc", "crun"].map(|name| format!("{name}={}", program_path(name)));
    let flags = ["--add-runtime", &runtimes[0], "--add-runtime", &runtimes[1], "--default-runtime", "crun"];
    host.start_daemon_with(&flags);
    host.import_busybox();
    // crun fails on hosts with both cgroup v1 and v2 controllers, so unmount v2.
    let unified = "/sys/fs/cgroup/unified";
    if std::fs::read_to_string(format!("{unified}/cgroup.controllers")).is_ok_and(|text| !text.trim().is_empty()) {
        assert!(host.exec("umount", &[unified]).success);
    }
    for runtime in ["runc", "crun"] {
        check_runtime(host, runtime, &flags);
    }
    assert!(
        host.fails(&["run", "--runtime", "kata", "busybox", "true"]).contains("unknown or invalid runtime name: kata")
    );
    assert_eq!(host.ok(&["info", "-f", "{{.DefaultRuntime}}"]).trim(), "crun");

    // Tasks of services use the daemon's default runtime.
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.ok(&["service", "create", "-d", "--name", "web", "skep/whoami"]);
    host.await_replicas("web", "1/1");
    let id = host.ok(&["ps", "-q"]);
    assert_eq!(host.ok(&["inspect", "-f", "{{.HostConfig.Runtime}}", id.trim()]).trim(), "crun");
    host.ok(&["service", "rm", "web"]);
    wait_until("the task's container is removed", LIMIT, || {
        let list = host.ok(&["ps", "-a", "-q"]);
        (list.is_empty(), list)
    });
}

/// Tests the systemd cgroup driver. This needs a machine that runs systemd, such as that of
/// `scripts/stock-kernel`.
#[test]
fn systemd_creates_the_cgroups_if_configured() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    if !Path::new("/run/systemd/system").exists() || !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        host.spawn_daemon_with(&["--exec-opt", "native.cgroupdriver=systemd", "--cgroup-parent", "skep-test.slice"]);
        host.wait_daemon_failed();
        assert!(host.log().contains("cannot use exec-opts native.cgroupdriver=systemd"), "{}", host.log());
        return skip("this host does not use systemd with cgroup version 2");
    }
    let runtimes = ["runc", "crun"].map(|name| format!("{name}={}", program_path(name)));
    let flags = [
        &["--exec-opt", "native.cgroupdriver=systemd", "--cgroup-parent", "skep-test.slice"],
        &["--add-runtime", &runtimes[0], "--add-runtime", &runtimes[1]][..],
    ]
    .concat();
    host.start_daemon_with(&flags);
    host.import_busybox();
    assert_eq!(host.ok(&["info", "-f", "{{.CgroupDriver}} {{.CgroupVersion}}"]).trim(), "systemd 2");
    let misnamed = host.fails(&["run", "--rm", "--cgroup-parent", "/elsewhere", "busybox", "true"]);
    assert!(misnamed.contains("valid slice named as \"xxx.slice\""), "{misnamed}");
    for runtime in ["skep", "runc", "crun"] {
        check_runtime(host, runtime, &flags);
        let limits = ["-m", "64m", "--cpus", "0.5", "--pids-limit", "77", "--cpuset-cpus", "0"];
        let command = ["--name", "box", "busybox", "sleep", "1000"];
        let id = host.ok(&[&["run", "-d", "--runtime", runtime], &limits[..], &command].concat());
        let scope = format!("skep-{}.scope", id.trim());
        let property_of =
            |property: &str| host.exec("systemctl", &["show", "-P", property, &scope]).stdout.trim().to_owned();
        assert_eq!(property_of("ControlGroup"), format!("/skep.slice/skep-test.slice/{scope}"), "{runtime}");
        let read = "cd /sys/fs/cgroup; cat memory.max cpu.max pids.max cpuset.cpus";
        let read = || host.ok(&["exec", "box", "sh", "-c", read]).replace('\n', " ");
        assert_eq!(read(), "67108864 50000 100000 77 0 ", "{runtime}");
        host.ok(&["update", "-m", "96m", "box"]);
        // A reload of systemd must not reset the limits.
        assert!(host.exec("systemctl", &["daemon-reload"]).success);
        assert_eq!(read(), "100663296 50000 100000 77 0 ", "{runtime}");
        // crun sets the limits in a child cgroup, so the systemd unit does not show them.
        let has_limit = |limit: &str| runtime == "crun" || property_of("MemoryMax") == limit;
        assert!(has_limit("100663296"), "{runtime}: {}", property_of("MemoryMax"));
        assert!(
            host.run(&["exec", "box", "sh", "-c", "mknod /fuse c 10 229 && : < /fuse"])
                .stderr
                .contains("not permitted")
        );
        let used = host.ok(&["stats", "--no-stream", "box"]);
        assert!(used.contains("/ 96.0MiB"), "{used}");
        assert!(host.ok(&["top", "box"]).contains("sleep"));
        // A restart gets the scope's name again.
        host.ok(&["restart", "-t", "0", "box"]);
        assert_eq!(read(), "100663296 50000 100000 77 0 ", "{runtime}");
        // Containers keep working if the daemon changes to another cgroup driver.
        host.stop_daemon();
        host.start_daemon_with(&["--add-runtime", &runtimes[0], "--add-runtime", &runtimes[1]]);
        assert!(host.ok(&["top", "box"]).contains("sleep"), "{runtime}");
        host.ok(&["update", "-m", "64m", "box"]);
        assert!(has_limit("67108864"), "{runtime}: {}", property_of("MemoryMax"));
        host.stop_daemon();
        host.start_daemon_with(&flags);
        host.ok(&["rm", "-f", "box"]);
        wait_until("systemd has removed the container's scope", LIMIT, || {
            (property_of("LoadState") == "not-found", property_of("LoadState"))
        });
        // The daemon reports that a container ran out of memory, although systemd has already
        // removed its cgroup.
        let greedy = ["run", "--runtime", runtime, "--name", "greedy", "-m", "16m", "--memory-swap", "16m", "busybox"];
        assert!(!host.run(&[&greedy[..], &["sh", "-c", "x=1234; while true; do x=$x$x; done"]].concat()).success);
        assert_eq!(host.ok(&["inspect", "-f", "{{.State.OOMKilled}}", "greedy"]).trim(), "true", "{runtime}");
        host.ok(&["rm", "greedy"]);
    }
}

#[test]
fn disk_bandwidth_of_containers_is_limited() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    // Use any disk of this machine. Its device file may be missing in `/dev`.
    let partitions = std::fs::read_to_string("/proc/partitions").unwrap();
    let Some(line) = partitions.lines().nth(2) else { return };
    let fields: Vec<&str> = line.split_whitespace().collect();
    let disk = host.dir().join("disk").display().to_string();
    assert!(host.exec("mknod", &[&disk, "b", fields[0], fields[1]]).success);
    let limit = format!("--device-write-bps={disk}:1mb");
    host.ok(&["run", "-d", "--name", "slow", &limit, "busybox", "sleep", "1000"]);
    let limits = "cat /sys/fs/cgroup/blkio/blkio.throttle.write_bps_device || cat /sys/fs/cgroup/io.max";
    let limits = || host.ok(&["exec", "slow", "sh", "-c", limits]);
    let device = format!("{}:{} ", fields[0], fields[1]);
    let initial = limits();
    assert!(initial.contains(&device) && initial.contains("1048576"), "{initial}");
    // Raise and then remove the disk I/O limit while the container is running.
    let update = |devices: Value| {
        let changed = host.api().post("/containers/slow/update", &json!({ "BlkioDeviceWriteBps": devices })).unwrap();
        assert_eq!(changed.status, 200, "{changed:?}");
        host.ok(&["inspect", "-f", "{{json .HostConfig.BlkioDeviceWriteBps}}", "slow"])
    };
    assert!(update(json!([{ "Path": disk, "Rate": 2 << 20 }])).contains("2097152"));
    assert!(limits().contains("2097152"), "{}", limits());
    assert_eq!(update(json!([])), "[]\n");
    assert!(!limits().contains(&device), "{}", limits());
    for (flag, reason) in
        [("/not/there:1mb", "/not/there"), ("/dev/null:1mb", "not a block device"), ("disk", "PATH:AMOUNT")]
    {
        let refused = host.fails(&["run", "--rm", "--device-read-bps", flag, "busybox", "true"]);
        assert!(refused.contains(reason), "{refused}");
    }
    host.ok(&["rm", "-f", "slow"]);
}

#[test]
fn mounting_the_host_s_dev_directory_changes_no_device() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon_with(&["--add-runtime", &format!("runc={}", program_path("runc"))]);
    host.import_busybox();
    let list_devices = || host.exec("sh", &["-c", "cd /dev; stat -c '%n %f %t %T %i' * | sort"]).stdout;
    let before = list_devices();
    assert!(
        before.contains("loop0 ") || before.contains("kmsg "),
        "the host should have devices that containers do not have"
    );
    for runtime in ["skep", "runc"] {
        let run = |flags: &[&str], script: &str| {
            let flags = [&["run", "--rm", "--runtime", runtime, "-v", "/dev:/dev"], flags].concat();
            host.ok(&[&flags[..], &["busybox", "sh", "-c", script]].concat())
        };
        let inside = run(&[], "cd /dev; stat -c '%n %f %t %T %i' * | sort");
        let is_shared = |line: &&str| !line.starts_with("ptmx ") && !line.starts_with("pts ");
        assert!(
            before.lines().filter(is_shared).eq(inside.lines().filter(is_shared)),
            "{runtime}: expected {before}, found {inside}"
        );
        assert_eq!(run(&["--privileged"], "echo x > /dev/null; cat /dev/null"), "", "{runtime}");
        let refused =
            host.fails(&["run", "--rm", "--runtime", runtime, "-v", "/dev:/dev:ro", "busybox", "touch", "/dev/new"]);
        assert!(refused.contains("Read-only file system"), "{runtime}: {refused}");
    }
    // Containers have their own terminals, which users other than root can use, too.
    let run = |flags: &[&str]| {
        host.ok(
            &[&["run", "--rm", "-t", "-v", "/dev:/dev"], flags, &["busybox", "sh", "-c", "tty; ls /dev/pts"]].concat()
        )
    };
    for user in ["0", "1000"] {
        assert_eq!(run(&["-u", user]), "/dev/pts/0\r\n0     ptmx\r\n");
    }
    std::fs::write(host.dir().join("note"), "here\n").unwrap();
    let shm = format!("{}:/dev/shm", host.dir().display());
    let below = ["run", "--rm", "-v", "/dev:/dev", "-v", &shm, "busybox", "cat", "/dev/shm/note"];
    assert_eq!(host.ok(&below), "here\n");
    let nowhere = host.fails(&["run", "--rm", "-v", "/dev:/dev", "-v", "/tmp:/dev/no/place", "busybox", "true"]);
    assert!(nowhere.contains("cannot mount /tmp at /dev/no/place: No such file"), "{nowhere}");
    assert_eq!(list_devices(), before);
}

#[test]
fn cdi_devices_are_injected_by_name() {
    const VENDOR: &str = "cdiVersion: 0.7.0
kind: vendor.com/device
containerEdits:
  env: [ALL=every device]
devices:
- name: one
  containerEdits:
    env: [ONE=injected]
    deviceNodes:
    - {path: /dev/vendor1, hostPath: /dev/zero, permissions: r, fileMode: 292}
    mounts:
    - {hostPath: NOTE, containerPath: /lib/vendor/note, options: [ro, nosuid, nodev]}
    additionalGids: [44]
    hooks:
    - {hookName: createContainer, path: /bin/sh, args: [sh, -c, 'cat > STATE']}
";
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let [dir, note, state] = ["cdi", "note", "state"].map(|name| host.dir().join(name));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&note, "noted\n").unwrap();
    let text = VENDOR.replace("NOTE", note.to_str().unwrap()).replace("STATE", state.to_str().unwrap());
    std::fs::write(dir.join("vendor.yaml"), text).unwrap();
    let runc = format!("runc={}", program_path("runc"));
    host.start_daemon_with(&["--cdi-spec-dir", dir.to_str().unwrap(), "--add-runtime", &runc]);
    host.import_busybox();
    let script = "echo $ALL, $ONE; stat -c '%t:%T %a' /dev/vendor1; cat /lib/vendor/note; id -G; echo > /dev/vendor1";
    for runtime in ["skep", "runc"] {
        let run = ["run", "--rm", "--runtime", runtime, "--device", "vendor.com/device=one", "-u", "web"];
        let ran = host.run(&[&run[..], &["busybox", "sh", "-c", script]].concat());
        assert_eq!(ran.stdout, "every device, injected\n1:5 444\nnoted\n1000 44\n", "{runtime}: {ran:?}");
        assert!(ran.stderr.contains("ermission denied"), "{runtime}: {ran:?}");
        let state_json = std::fs::read_to_string(&state).unwrap();
        assert!(
            state_json.contains("\"bundle\""),
            "{runtime}: the hook should receive the container's state: {state_json}"
        );
        std::fs::remove_file(&state).unwrap();
    }
    // The targets of a device's mounts are checked like all others.
    host.ok(&["run", "--rm", "-v", "lib:/lib", "busybox", "ln", "-s", "/proc/sys", "/lib/vendor"]);
    let redirected =
        host.fails(&["run", "--rm", "-v", "lib:/lib", "--device", "vendor.com/device=one", "busybox", "true"]);
    assert!(redirected.contains("because it is inside /proc"), "{redirected}");
    let missing = host.fails(&["run", "--rm", "--device", "vendor.com/device=two", "busybox", "true"]);
    assert!(missing.contains("unresolvable CDI devices vendor.com/device=two"), "{missing}");
    assert!(missing.contains(": vendor.com/device=one"), "{missing}");
    assert!(host.fails(&["run", "--rm", "--device", "a=b", "busybox", "true"]).contains("invalid CDI device name"));
    let info = host.api().get("/info").unwrap().body;
    assert_eq!(info["CDISpecDirs"][0], dir.to_str().unwrap());
    assert_eq!(info["DiscoveredDevices"][0]["ID"], "vendor.com/device=one");
    if host.exec("docker", &["--version"]).success {
        host.docker(&["run", "-d", "--name", "box", "--device", "vendor.com/device=one", "busybox", "sleep", "1000"]);
        let requests = host.docker(&["inspect", "-f", "{{json .HostConfig.DeviceRequests}}", "box"]);
        assert!(requests.contains("\"cdi\"") && requests.contains("vendor.com/device=one"), "{requests}");
        assert_eq!(host.docker(&["exec", "box", "sh", "-c", "echo $ONE"]), "injected\n");
    }
}
