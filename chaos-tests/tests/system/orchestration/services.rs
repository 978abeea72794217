//! Tests services: creating, scaling, updating, rolling back and removing them, the settings of
//! their containers, and error messages.

use std::process::Command;

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_for, wait_until};

use crate::readiness::await_response;

#[test]
fn services_are_created_scaled_updated_rolled_back_and_removed() {
    require_root!();
    let cluster = TestCluster::swarm(5, 3);
    let first = cluster.host(1);
    let file = first.dir().join("payload");
    std::fs::write(&file, "open sesame").unwrap();
    let file = file.display().to_string();
    first.ok(&["secret", "create", "password", &file]);
    first.ok(&["config", "create", "motd", &file]);
    let reference = "source=password,target=/etc/pw,uid=1000,gid=1000,mode=0400";
    first.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "6",
        "--secret",
        reference,
        "--config",
        "motd",
        "--env",
        "COLOUR=blue",
        "--update-parallelism",
        "3",
        "--update-monitor",
        "500ms",
        "--rollback-monitor",
        "500ms",
        "skep/whoami",
    ]);
    first.await_replicas("web", "6/6");
    check_secret_and_config(&cluster);

    cluster.host(2).ok(&["service", "scale", "-d", "web=10"]);
    cluster.host(3).await_replicas("web", "10/10");
    let before = cluster.running();
    first.ok(&["service", "update", "-d", "--label", "team=a", "web"]);
    first.await_replicas("web", "10/10");
    assert_eq!(before, cluster.running(), "changing a label restarts no task");

    first.ok(&["service", "update", "-d", "--env", "COLOUR=green", "web"]);
    first.await_update("web", "completed");
    let env = first.ok(&["service", "inspect", "--format", "{{json .Spec.TaskTemplate.ContainerSpec.Env}}", "web"]);
    assert!(env.contains("COLOUR=green"), "{env}");
    assert!(cluster.tasks_per_slot().values().all(|&count| count == 1), "{:?}", cluster.tasks_per_slot());
    first.ok(&["service", "rollback", "-d", "web"]);
    first.await_update("web", "rollback_completed");
    first.await_replicas("web", "10/10");

    let refused = first.fails(&["secret", "rm", "password"]);
    assert!(refused.contains("in use") && refused.contains("web"), "{refused}");
    first.ok(&["service", "rm", "web"]);
    cluster.await_no_container();
    first.ok(&["secret", "rm", "password"]);
    first.ok(&["config", "rm", "motd"]);
}

/// Checks that each container has the secret with the requested owner and mode, and that no disk
/// contains it unencrypted.
fn check_secret_and_config(cluster: &TestCluster) {
    use std::os::unix::fs::MetadataExt as _;
    for (name, pid) in cluster.running() {
        let root = format!("/proc/{pid}/root");
        let secret = format!("{root}/etc/pw");
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "open sesame", "{name}");
        let meta = std::fs::metadata(&secret).unwrap();
        assert_eq!((meta.uid(), meta.gid(), meta.mode() & 0o777), (1000, 1000, 0o400), "{name}");
        assert_eq!(std::fs::read_to_string(format!("{root}/motd")).unwrap(), "open sesame", "{name}");
        let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
        let line = mounts.lines().find(|line| line.contains(" /etc/pw ")).unwrap();
        assert!(line.contains(" - tmpfs ") && line.contains(" ro,"), "{line}");
    }
    for host in cluster.hosts() {
        let found = Command::new("grep").args(["-rl", "open sesame"]).arg(host.data()).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&found.stdout), "", "{} stores the secret unencrypted", host.name());
    }
}

#[test]
fn waiting_commands_report_why_a_service_does_not_start() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let create = |name: &str, options: &[&str]| {
        let start = ["service", "create", "--name", name];
        host.run(&[&start, options].concat())
    };
    let ran = create("once", &["--restart-condition", "none", "skep/whoami", "nonsense"]);
    assert!(!ran.success && ran.stderr.contains("are not restarted: task: non-zero exit"), "{ran:?}");
    // The long restart delay ensures that no task is running when the client times out.
    let ran = create("again", &["--timeout", "8s", "--restart-delay", "1m", "skep/whoami", "nonsense"]);
    assert!(!ran.success && ran.stderr.contains("again.1: task: non-zero exit"), "{ran:?}");
    assert!(ran.stderr.contains("after 8s: 0 of 1 tasks are running"), "{ran:?}");

    let web = ["--update-monitor", "1s", "--restart-delay", "1s", "--update-failure-action", "rollback", "skep/whoami"];
    assert!(create("web", &web).stdout.contains("converged"));
    // On a busy machine, the new task can take more than a second to fail.
    let ran = host.run(&["service", "update", "--update-monitor", "10s", "--args", "nonsense", "web"]);
    assert!(!ran.success && ran.stderr.contains("was rolled back"), "{ran:?}");
    host.ok(&["service", "update", "--label-add", "a=b", "web"]);
    assert!(host.ok(&["service", "rollback", "web"]).contains("converged"));

    let ran = host.run(&["service", "rm", "once", "missing", "again"]);
    assert!(!ran.success && ran.stderr.contains("missing") && ran.stdout == "once\nagain\n", "{ran:?}");
}

#[test]
fn invalid_input_is_rejected_with_its_reason_and_changes_nothing() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let refused = host.fails(&["service", "ls"]);
    assert!(refused.contains("not a swarm manager"), "{refused}");
    host.ok(&["swarm", "init"]);
    fn create<'a>(more: &[&'a str]) -> Vec<&'a str> {
        [&["service", "create", "-d", "--name", "web"], more, &["skep/whoami"]].concat()
    }
    host.ok(&create(&[]));
    for (args, reason) in [
        (create(&[]), "already exists"),
        (create(&["--replicas", "99999999"]), "too many"),
        (create(&["--constraint", "zone==a"]), "not known"),
        (create(&["--limit-memory", "1k"]), "4 MiB"),
        (create(&["--publish", "80:80", "--endpoint-mode", "dnsrr"]), "dnsrr"),
        (create(&["--network", "nope"]), "not found"),
        (create(&["--network", "ingress"]), "ingress"),
        (vec!["network", "create", "-d", "weave", "n"], "weave"),
        (vec!["network", "create", "-d", "overlay", "--subnet", "10.0.0.0/30", "n"], "/8 to /29"),
        (vec!["network", "create", "-d", "overlay", "--subnet", "10.208.0.128/25", "n"], "overlaps"),
        (vec!["network", "create", "-d", "overlay", "--gateway", "10.9.0.1", "n"], "--subnet"),
        (vec!["network", "create", "-d", "overlay", "host"], "choose another name"),
        (vec!["network", "create", "--ingress", "n"], "already present"),
        (vec!["network", "rm", "nope"], "not found"),
        (vec!["network", "rm", "bridge"], "pre-defined"),
        (create(&["--mode", "replicated-jobs"]), "unknown mode"),
        (create(&["--mode", "replicated-job", "--update-delay", "1s"]), "not supported for jobs"),
        (create(&["--mode", "replicated-job", "--replicas", "2", "--max-concurrent", "0"]), "at least 1"),
        (create(&["--mode", "global-job", "--replicas", "2"]), "replicated-job mode"),
        (create(&["--max-concurrent", "2"]), "replicated-job mode"),
        (vec!["service", "update", "-d", "--mode", "global-job", "web"], "mode change is not allowed"),
        (create(&["--secret", "nope"]), "not found"),
        (create(&["--hostname", "{{.Node.Colour}}"]), "Colour"),
        (create(&["--mount", "type=bind,source=rel,target=/x"]), "absolute"),
        (vec!["service", "scale", "-d", "web=-1"], "invalid scale"),
        (vec!["service", "inspect", "nope"], "not found"),
        (vec!["service", "rollback", "-d", "web"], "never updated"),
        (vec!["node", "update", "--availability", "asleep", "n1"], "asleep"),
        (vec!["node", "rm", "n1"], "cannot remove the local node"),
        (vec!["swarm", "update", "--cert-expiry", "10m"], "1 hour"),
        (vec!["swarm", "leave"], "--force"),
    ] {
        let refused = host.fails(&args);
        assert!(refused.contains(reason), "{args:?}: {refused}");
    }
    let big = host.dir().join("big");
    std::fs::write(&big, vec![7; 512_000]).unwrap();
    let refused = host.fails(&["secret", "create", "big", &big.display().to_string()]);
    assert!(refused.contains("512000") && refused.contains("511999"), "{refused}");
    let list = host.ok(&["service", "ls", "-q"]);
    assert_eq!(list.lines().count(), 1, "{list}");
    // If an image does not exist, the service is created, and its tasks show the reason.
    host.ok(&["service", "create", "-d", "--name", "gone", "10.77.0.1:5000/nothing:1"]);
    wait_until("the task reports the missing image", LIMIT, || {
        let list = host.ok(&["service", "ps", "--no-trunc", "gone"]);
        (list.contains("Rejected") && list.contains("cannot pull image"), list)
    });
}

#[test]
fn tasks_have_the_limits_ports_and_privileges_of_their_service() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    let missing_source = host.dir().join("uploads");
    host.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--mode",
        "global",
        "--mount",
        &format!("type=bind,source={},target=/uploads,bind-create-src", missing_source.display()),
        "--publish",
        "mode=host,target=8000,published=8080",
        "--limit-memory",
        "64m",
        "--limit-pids",
        "50",
        "--cap-drop",
        "ALL",
        "--read-only",
        "--user",
        "1000",
        "--sysctl",
        "net.ipv4.ip_unprivileged_port_start=80",
        "--ulimit",
        "nofile=100:200",
        "skep/whoami",
    ]);
    host.await_replicas("web", "2/2");
    for (host, from) in [(cluster.host(1), cluster.host(2)), (cluster.host(2), cluster.host(1))] {
        // A task with a port in host mode counts as running before it listens.
        let answer = await_response("Hostname:", || from.curl(&format!("http://{}:8080/", host.addr())));
        assert!(answer.contains(from.addr()), "{answer}");
    }
    assert!(host.ok(&["service", "ps", "web"]).contains("*:8080->8000/tcp"));
    assert!(missing_source.is_dir());
    let (_, pid) = host.running().remove(0);
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("").trim().to_owned();
    assert_eq!(field("CapBnd:"), "0000000000000000");
    assert_eq!(field("Seccomp:"), "2", "the seccomp filter is active");
    assert!(field("Uid:").starts_with("1000"));
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let nofile = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    assert!(nofile.contains("100") && nofile.contains("200"), "{nofile}");
    let cgroup = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let path = cgroup.lines().find_map(|line| line.split_once(":memory:").map(|(_, path)| path.to_owned()));
    if let Some(path) = path {
        let limit = std::fs::read_to_string(format!("/sys/fs/cgroup/memory{path}/memory.limit_in_bytes")).unwrap();
        assert_eq!(limit.trim(), (64 << 20).to_string());
    }
    let logs = wait_for("the logs contain output from both nodes", LIMIT, || {
        let logs = host.ok(&["service", "logs", "web"]);
        if logs.matches("whoami listens on port 8000").count() == 2 { Ok(logs) } else { Err(logs) }
    });
    assert!(logs.contains("web."), "{logs}");
}

#[test]
fn tasks_have_the_security_options_of_their_service() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let mut api = host.api();
    // The profile is the Base64 encoding of `{"defaultAction": "SCMP_ACT_ALLOW"}`.
    let all_allowed = json!({"Mode": "custom", "Profile": "eyJkZWZhdWx0QWN0aW9uIjogIlNDTVBfQUNUX0FMTE9XIn0="});
    let off = json!({"NoNewPrivileges": true, "Seccomp": {"Mode": "unconfined"}, "AppArmor": {"Mode": "disabled"},
        "SELinuxContext": {"Disable": true}});
    for (name, privileges, want, filters) in
        [("plain", json!({}), "0", "1"), ("own", json!({"Seccomp": all_allowed}), "0", "1"), ("off", off, "1", "0")]
    {
        let container = json!({"Image": "skep/whoami", "Privileges": privileges});
        let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}});
        let created = api.post("/services/create", &spec).unwrap();
        assert_eq!(created.status, 201, "{created:?}");
        host.await_replicas(name, "1/1");
        let (_, pid) = host.running().into_iter().find(|(task, _)| task.starts_with(name)).unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let field =
            |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("").trim().to_owned();
        assert_eq!(field("NoNewPrivs:"), want, "{name}");
        assert_eq!(field("Seccomp_filters:"), filters, "{name}");
        assert_eq!(field("CapBnd:"), "00000000a80425fb", "{name}: Docker's default capabilities");
        let service = api.get(&format!("/services/{name}")).unwrap().body;
        let reported = &service["Spec"]["TaskTemplate"]["ContainerSpec"]["Privileges"];
        for kind in ["Seccomp", "SELinuxContext"] {
            assert_eq!(reported[kind], privileges[kind], "{name}");
        }
    }
    for (seccomp, want) in [
        (json!({"Mode": "custom"}), "needs a profile"),
        (json!({"Mode": "custom", "Profile": "e30="}), "cannot use the seccomp profile"),
        (json!({"Mode": "default", "Profile": "e30="}), "requires seccomp mode custom"),
        (json!({"Mode": "other"}), "other"),
    ] {
        let container = json!({"Image": "skep/whoami", "Privileges": {"Seccomp": seccomp}});
        let spec = json!({"Name": "bad", "TaskTemplate": {"ContainerSpec": container}});
        let refused = api.post("/services/create", &spec).unwrap();
        let message = refused.body["message"].as_str().unwrap_or_default();
        assert!(refused.status == 400 && message.contains(want), "{refused:?}");
    }
}

#[test]
fn health_checks_decide_whether_tasks_run() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    check_task_reaches_its_own_service_before_it_is_healthy(host);
    check_unhealthy_task_is_replaced(host);
}

fn check_task_reaches_its_own_service_before_it_is_healthy(host: &Host) {
    host.import_busybox();
    host.ok(&["network", "create", "-d", "overlay", "front"]);
    let check = ["--health-cmd", "wget -q -O - http://web/ | grep hello", "--health-interval", "200ms"];
    let run = ["busybox", "sh", "-c", "echo hello > /index.html; exec httpd -f -p 80 -h /"];
    // Without --detach, the command waits until the task is healthy.
    let create = ["service", "create", "--name", "web", "--network", "front", "--health-retries", "20"];
    host.ok(&[&create[..], &check, &run].concat());
}

fn check_unhealthy_task_is_replaced(host: &Host) {
    host.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "unhealthy",
        "--health-cmd",
        "true",
        "--health-interval",
        "200ms",
        "--health-retries",
        "2",
        "skep/whoami",
    ]);
    wait_until("the unhealthy task is replaced", LIMIT, || {
        let list = host.ok(&["service", "ps", "--no-trunc", "unhealthy"]);
        (list.contains("unhealthy container"), list)
    });
}

/// Tests services with the `docker` client, if it is installed.
#[test]
fn docker_client_manages_services() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    let docker = |args: &[&str]| {
        let mut client = Command::new("docker");
        client.env("DOCKER_BUILDKIT", "0").arg("-H").arg(host.socket()).args(args);
        let output = client.output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.success(), text(&output.stdout), text(&output.stderr))
    };
    let ok = |args: &[&str]| {
        let (success, stdout, stderr) = docker(args);
        assert!(success, "docker {args:?}: {stderr}");
        stdout
    };
    assert!(ok(&["node", "ls"]).contains("Leader"));
    let out = ok(&["service", "create", "--name", "web", "--replicas", "3", "--update-monitor", "1s", "skep/whoami"]);
    assert!(out.contains("converged"), "{out}");
    assert!(ok(&["service", "ls"]).contains("3/3"));
    assert!(ok(&["service", "scale", "web=1"]).contains("converged"));
    assert!(ok(&["service", "ps", "web"]).contains("Running"));
    assert!(ok(&["service", "update", "--env-add", "A=1", "web"]).contains("converged"));
    assert!(ok(&["service", "logs", "web"]).contains("whoami listens"));
    // Recent clients crash with `--replicas-max-per-node` if the spec has no `Placement`.
    assert!(host.api().get("/services/web").unwrap().body["Spec"]["TaskTemplate"]["Placement"].is_object());
    ok(&["service", "update", "-d", "--replicas-max-per-node", "1", "web"]);
    assert!(ok(&["info", "-f", "{{.Swarm.LocalNodeState}}"]).contains("active"));
    let (success, _, stderr) = docker(&["service", "create", "--name", "web", "skep/whoami"]);
    assert!(!success && stderr.contains("already exists"), "{stderr}");
    ok(&["service", "rm", "web"]);
    let id = ok(&["network", "create", "-d", "overlay", "--subnet", "10.44.0.0/24", "--label", "team=a", "shop"]);
    assert_eq!(ok(&["network", "ls", "-q", "--no-trunc", "--filter", "name=shop"]), id);
    ok(&[
        "service",
        "create",
        "--name",
        "shop",
        "--replicas",
        "2",
        "--network",
        "name=shop,alias=store",
        "-p",
        "8080:8000",
        "--update-monitor",
        "1s",
        "skep/whoami",
    ]);
    assert!(ok(&["service", "ls"]).contains("*:8080->8000/tcp"));
    let vips = ok(&["service", "inspect", "-f", "{{json .Endpoint.VirtualIPs}}", "shop"]);
    assert!(vips.contains("10.44.0."), "{vips}");
    let verbose = ok(&["network", "inspect", "-v", "-f", "{{json .Services}}", "shop"]);
    assert!(verbose.contains("\"shop\"") && verbose.contains("10.44.0."), "{verbose}");
    let (success, _, stderr) = docker(&["network", "rm", "shop"]);
    assert!(!success && stderr.contains("in use"), "{stderr}");
    ok(&["service", "update", "--network-rm", "shop", "--publish-rm", "8000", "--update-monitor", "1s", "shop"]);
    wait_until("the network can be removed", LIMIT, || {
        let (success, _, stderr) = docker(&["network", "rm", "shop"]);
        (success, stderr)
    });
    ok(&["service", "create", "-d", "--name", "bare", "--network", "host", "skep/whoami"]);
    host.await_replicas("bare", "1/1");
    ok(&["service", "rm", "bare", "shop"]);
}

#[test]
fn task_is_replaced_after_its_container_was_removed_manually() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["service", "create", "-d", "--name", "web", "--restart-delay", "0s", "skep/whoami"]);
    host.await_replicas("web", "1/1");
    let first = host.ok(&["ps", "-q", "--no-trunc"]);
    host.ok(&["rm", "-f", first.trim()]);
    wait_until("a new task runs in the slot", LIMIT, || {
        let tasks = host.ok(&["service", "ps", "--no-trunc", "web"]);
        let now = host.ok(&["ps", "-q", "--no-trunc"]);
        (!now.is_empty() && now != first, tasks)
    });
    // An idle daemon uses almost no CPU time, and stops on SIGTERM.
    host.ok(&["swarm", "leave", "--force"]);
    let ticks = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", host.daemon_pid())).unwrap();
        let fields: Vec<_> = stat.rsplit(") ").next().unwrap().split(' ').collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    };
    let before = ticks();
    std::thread::sleep(std::time::Duration::from_secs(2));
    let used = ticks() - before;
    assert!(used < 50, "an idle daemon used {used} ticks of 10 ms in 2 s");
    host.stop_daemon();
}

#[test]
fn tasks_reserve_named_and_counted_generic_resources() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.start_daemon_with(&["--node-generic-resource", "card=a", "--node-generic-resource", "card=b"]);
    second.start_daemon_with(&["--node-generic-resource", "card=c", "--node-generic-resource", "slot=5"]);
    cluster.form_swarm(1);
    let resources = first.ok(&["node", "inspect", "-f", "{{json .Description.Resources.GenericResources}}", "n1"]);
    assert!(resources.contains(r#"{"NamedResourceSpec":{"Kind":"card","Value":"a"}}"#), "{resources}");
    let create = |name: &str, replicas: &str, resources: &[&str]| {
        let mut flags = vec!["service", "create", "-d", "--name", name, "--replicas", replicas];
        resources.iter().for_each(|resource| flags.extend(["--generic-resource", resource]));
        first.ok(&[&flags[..], &["--restart-delay", "0s", "skep/whoami"]].concat());
    };
    create("one", "3", &["card=1"]);
    first.await_replicas("one", "3/3");
    let cards = |service: &str| {
        let tasks = first.ok(&["service", "ps", "-q", "--no-trunc", "--filter", "desired-state=running", service]);
        let assigned = tasks.lines().map(|id| first.ok(&["inspect", "-f", "{{json .AssignedGenericResources}}", id]));
        let mut cards: Vec<_> = assigned.map(|all| all.trim().to_owned()).collect();
        cards.sort();
        cards.concat()
    };
    let named = |name: &str| format!(r#"[{{"NamedResourceSpec":{{"Kind":"card","Value":"{name}"}}}}]"#);
    assert_eq!(cards("one"), ["a", "b", "c"].map(named).concat());
    let env_of = |host: &Host, service: &str| {
        let id = host.ok(&["ps", "-q", "--filter", &format!("name={service}.")]);
        host.run(&["inspect", "-f", "{{json .Config.Env}}", id.trim()]).stdout
    };
    assert!(env_of(second, "one").contains(r#""DOCKER_RESOURCE_CARD=c""#), "{}", env_of(second, "one"));
    // Once all generic resources are reserved, a new task waits until resources are released.
    create("two", "1", &["card=1", "slot=5"]);
    wait_until("the task waits for resources", LIMIT, || {
        let tasks = first.ok(&["service", "ps", "--no-trunc", "two"]);
        (tasks.contains("insufficient resources on 2 nodes"), tasks)
    });
    first.ok(&["service", "scale", "-d", "one=0"]);
    first.await_replicas("two", "1/1");
    let env = env_of(second, "two");
    assert!(env.contains(r#""DOCKER_RESOURCE_CARD=c","DOCKER_RESOURCE_SLOT=5""#), "{env}");
    first.ok(&["service", "update", "-d", "--generic-resource-rm", "slot", "--generic-resource-add", "card=2", "two"]);
    wait_until("the task has moved to the node with two cards", LIMIT, || {
        let env = env_of(first, "two");
        (env.contains(r#""DOCKER_RESOURCE_CARD=a,b""#) && !env.contains("SLOT"), env)
    });
    for (wrong, reason) in [("card", "use KIND=NUMBER"), ("card=0", "invalid count 0")] {
        let refused = first.fails(&["service", "create", "-d", "--generic-resource", wrong, "skep/whoami"]);
        assert!(refused.contains(reason), "{wrong}: {refused}");
    }
}
