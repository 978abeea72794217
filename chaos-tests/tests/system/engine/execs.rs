//! Tests `exec`, which starts additional processes in running containers.

use std::time::Duration;

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// Tests that execs and health checks have the same restrictions as the first process of a
/// container.
#[test]
fn execs_have_the_same_restrictions_as_the_first_process() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    // crun fails on hosts with both cgroup v1 and v2 controllers, so unmount v2 if it is mounted.
    let _ = host.exec("umount", &["/sys/fs/cgroup/unified"]);
    let profile = host.dir().join("profile.json");
    let text = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["chroot"],"action":"SCMP_ACT_ERRNO"}]}"#;
    std::fs::write(&profile, text).unwrap();
    let profile = format!("seccomp={}", profile.display());
    let confined = ["--security-opt", "no-new-privileges"];
    let runtimes = ["--add-runtime", "runc=/usr/sbin/runc", "--add-runtime", "crun=/usr/bin/crun"];
    let remapped = [&runtimes[..], &["--userns-remap", "default"]].concat();
    for flags in [&runtimes[..], &remapped] {
        host.start_daemon_with(flags);
        host.import_busybox();
        for options in [
            &[][..],
            &confined,
            &["--security-opt", &profile],
            &["--security-opt", &profile, confined[0], confined[1]],
            &["--security-opt", "seccomp=unconfined"],
            &["--cap-drop", "ALL", "--cap-add", "CHOWN", confined[0], confined[1]],
            &["--cap-add", "SYS_ADMIN", "--oom-score-adj", "500"],
            &["--user", "1000:1000", "--group-add", "7", confined[0], confined[1]],
            &["--ulimit", "nofile=100:200", "--ulimit", "core=0", "--memory", "64m", "--pids-limit", "50"],
            &["--privileged", "--userns", "host"],
            // runc 1.1.5 sometimes raises the soft limit of open files to the hard limit, so all
            // cases with runc must set both to the same value.
            &["--runtime", "runc", "--ulimit", "nofile=200:200", confined[0], confined[1]],
            &["--runtime", "runc", "--ulimit", "nofile=200:200", "--security-opt", &profile],
            &["--runtime", "crun", confined[0], confined[1]],
        ] {
            check_confinement(host, options);
        }
        host.stop_daemon();
    }
}

/// A script that prints the restrictions of a process from `/proc`. It omits the fields of `status`
/// that always differ between processes.
const PRINT_RESTRICTIONS: &str = "cd /proc/$1 && grep -E '^(Umask|Uid|Gid|Groups|Cap...|NoNewPrivs|Seccomp.*|Cpus_allowed|Mems_allowed):' status \
                    && cat limits cgroup oom_score_adj && for ns in ns/*; do readlink $ns; done";

#[track_caller]
fn check_confinement(host: &Host, options: &[&str]) {
    let check = format!("set -- self; ({PRINT_RESTRICTIONS}) > /dev/shm/check 2>&1; chmod 666 /dev/shm/check");
    let first =
        format!("set -- self; ({PRINT_RESTRICTIONS}) > /dev/shm/first 2>&1; touch /dev/shm/ready; exec sleep 1000");
    let health = ["--health-cmd", &check, "--health-interval", "1s"];
    host.ok(&[&["run", "-d", "--name", "box"], &health[..], options, &["busybox", "sh", "-c", &first]].concat());
    // Change the daemon's own soft limits, which execs must not inherit. The hard limits stay,
    // because not every machine allows raising them.
    let own = host.daemon_pid().to_string();
    assert!(host.exec("prlimit", &["--pid", &own, "--nofile=4000:", "--core=1:"]).success);
    let exec = || host.run(&["exec", "box", "sh", "-c", &format!("set -- self; {PRINT_RESTRICTIONS}")]);
    wait_until("the first process has printed its restrictions", LIMIT, || {
        let ran = host.run(&["exec", "box", "ls", "/dev/shm/ready"]);
        (ran.success, format!("{ran:?}"))
    });
    let expected = host.ok(&["exec", "box", "cat", "/dev/shm/first"]);
    assert!(expected.contains("Seccomp:") && expected.contains("Max open files"), "{expected}");
    let ran = exec();
    assert!(ran.success, "exec with {options:?}: {ran:?}");
    for (actual, expected) in ran.stdout.lines().zip(expected.lines()) {
        assert_eq!(actual, expected, "exec with {options:?}");
    }
    assert_eq!(ran.stdout.lines().count(), expected.lines().count(), "exec with {options:?}: {ran:?}");
    wait_until("a health check has printed the same restrictions", LIMIT, || {
        let checked = host.run(&["exec", "box", "cat", "/dev/shm/check"]);
        (checked.stdout == expected, format!("{options:?}: {checked:?}\nbut the first process has\n{expected}"))
    });
    host.ok(&["rm", "-f", "box"]);
}

/// Tests that execs survive a killed daemon, and that the restarted daemon reports their exit
/// codes.
#[test]
fn execs_survive_the_daemon_and_their_exit_codes_are_reported() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]);
    let start = |command: &str| {
        let api = &mut host.api();
        let body = json!({ "Cmd": ["sh", "-c", command], "AttachStdout": true });
        let exec = api.post("/containers/box/exec", &body).unwrap().body;
        let id = exec["Id"].as_str().unwrap().to_owned();
        assert_eq!(api.post(&format!("/exec/{id}/start"), &json!({ "Detach": true })).unwrap().status, 200);
        id
    };
    let (early, late) = (start("sleep 1; exit 7"), start("while [ ! -e /go ]; do sleep 0.1; done; exit 8"));
    host.kill_daemon();
    std::thread::sleep(Duration::from_secs(2));
    host.start_daemon();
    let inspect = |id: &str| host.api().get(&format!("/exec/{id}/json")).unwrap().body;
    wait_until("the exit during the daemon's downtime is reported", LIMIT, || {
        let exec = inspect(&early);
        (exec["Running"] == false && exec["ExitCode"] == 7, exec.to_string())
    });
    let running = inspect(&late);
    assert!(running["Running"] == true && running["ProcessConfig"]["entrypoint"] == "sh", "{running}");
    host.ok(&["exec", "box", "touch", "/go"]);
    wait_until("the exit after the restart is reported", LIMIT, || {
        let exec = inspect(&late);
        (exec["Running"] == false && exec["ExitCode"] == 8, exec.to_string())
    });
    host.ok(&["rm", "-f", "box"]);
}

#[test]
fn exec_waits_for_the_container_of_a_task_that_is_starting() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    // The container of a replacement is created at once, and starts after the delay.
    host.ok(&["service", "create", "-d", "--name", "app", "--restart-delay", "3s", "busybox", "sleep", "999"]);
    host.await_replicas("app", "1/1");
    host.ok(&["kill", &host.running()[0].0]);
    let id = skep_chaos_tests::wait_for("the next container is created", LIMIT, || {
        let ids = host.ok(&["ps", "-aq", "--filter", "status=created"]);
        if ids.is_empty() { Err(host.ok(&["service", "ps", "app"])) } else { Ok(ids) }
    });
    assert_eq!(host.ok(&["exec", id.trim(), "echo", "ready"]), "ready\n");
}
