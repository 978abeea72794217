//! Tests that `skep uninstall` removes everything from a host except its data.

use std::path::Path;

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, require_root, wait_until};

fn uninstall(host: &Host, flags: &[&str]) -> CommandOutput {
    let (data, run) = (host.data().display().to_string(), host.dir().join("run").display().to_string());
    host.run(&[&["uninstall", "--yes", "--data-root", &data, "--exec-root", &run], flags].concat())
}

/// Starts containers that create all kinds of objects on the host.
fn create_objects(host: &Host, bound: &Path) {
    let device = format!("device={}", bound.display());
    host.ok(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &device, "host-dir"]);
    host.ok(&["network", "create", "-d", "bridge", "near"]);
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.ok(&["network", "create", "-d", "overlay", "--attachable", "wide"]);
    let run = ["run", "-d", "--restart", "always", "-v", "host-dir:/bound", "-v", "kept:/kept", "-p"];
    let command = [
        "busybox",
        "sh",
        "-c",
        "trap 'echo ended > /bound/ended; exit' TERM; echo kept > /kept/file; sleep 1000 & wait",
    ];
    host.ok(&[&run[..], &["8080:80", "--network", "near"], &command].concat());
    host.ok(&[&run[..], &["8081:80", "--network", "wide"], &command].concat());
    host.ok(&["run", "-d", "--name", "paused", "--pid", "host", "busybox", "sh", "-c", "sleep 1000 & wait"]);
    host.ok(&["pause", "paused"]);
}

/// Lists everything on a host that a daemon could leave behind: interfaces, firewall tables,
/// mounts, processes and cgroups. The table that keeps the host from routing stays, as IP forwarding does.
fn list_objects(host: &Host) -> String {
    let dir = host.dir().display();
    let script = format!(
        "ip -o link | cut -d: -f2 | cut -d@ -f1; nft list tables | grep -v skep_uplinks; grep -o ' {dir}/[^ ]*' /proc/self/mountinfo; \
         ls -d {dir}/run {dir}/mounts-run 2>/dev/null; \
         pgrep -af {dir}/ | grep -v -e sleep -e pgrep -e 'sh -c' | cut -d' ' -f2-; \
         find /sys/fs/cgroup -type d -path '*{}/*'",
        host.cgroup()
    );
    host.exec("sh", &["-c", &script]).stdout
}

#[test]
fn uninstall_removes_everything_but_the_data() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let bound = host.dir().join("bound");
    std::fs::create_dir(&bound).unwrap();
    std::fs::write(bound.join("mine"), "mine").unwrap();
    let before = list_objects(host);
    for daemon_runs in [true, false] {
        host.start_daemon();
        host.import_busybox();
        create_objects(host, &bound);
        wait_until("the containers have written", LIMIT, || {
            let file = host.data().join("volumes/kept/_data/file");
            (file.exists(), host.log())
        });
        if !daemon_runs {
            host.kill_daemon();
        }
        let ran = uninstall(host, &[]);
        assert!(ran.success && ran.stdout.contains("Stopped 3 containers."), "{ran:?}");
        assert!(ran.stdout.contains(&format!("Kept {}", host.data().display())), "{ran:?}");
        wait_until("the kernel has removed the containers' interfaces", LIMIT, || {
            let now = list_objects(host);
            (now == before, format!("before:\n{before}\nnow:\n{now}"))
        });
        assert!(bound.join("ended").exists(), "the container should be stopped with SIGTERM");
        assert_eq!(std::fs::read_to_string(host.data().join("volumes/kept/_data/file")).unwrap(), "kept\n");
        // A second `skep uninstall` also succeeds.
        assert!(uninstall(host, &[]).success);

        // The data directory is not deleted while it contains a mount, such as a volume's disk.
        let disk = host.data().join("volumes/kept").display().to_string();
        assert!(host.exec("mount", &["--bind", bound.to_str().unwrap(), &disk]).success);
        let refused = uninstall(host, &["--discard-data"]);
        assert!(!refused.success && refused.stderr.contains(&format!("unmount {disk} first")), "{refused:?}");
        assert!(host.data().join("volumes/host-dir").exists(), "a rejected command must not delete any volume");
        assert!(host.exec("umount", &[&disk]).success);
        let ran = uninstall(host, &["--discard-data"]);
        assert!(ran.success && !host.data().exists(), "{ran:?}");
        assert_eq!(std::fs::read_to_string(bound.join("mine")).unwrap(), "mine");
        std::fs::remove_file(bound.join("ended")).unwrap();
    }
}

#[test]
fn uninstall_refuses_to_delete_an_exec_root_that_contains_the_data() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let (exec, data) = (host.dir().join("outer"), host.dir().join("outer/data"));
    std::fs::create_dir_all(&data).unwrap();
    let roots = ["--data-root", data.to_str().unwrap(), "--exec-root", exec.to_str().unwrap()];
    let error = host.fails(&[&["uninstall", "--yes"], &roots[..]].concat());
    assert!(error.contains("contains the data") && data.exists(), "{error}");
}
