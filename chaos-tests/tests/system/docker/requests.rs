//! Tests rarely used requests and options that Docker users rely on.

use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde_json::json;
use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

use crate::readiness::await_listening;

#[test]
fn reload_applies_settings_and_emits_an_event() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let file = host.dir().join("daemon.json");
    std::fs::write(&file, "{}").unwrap();
    host.start_daemon_with(&["--config-file", &file.display().to_string(), "--tlsverify=false", "-l", "debug"]);
    let template = "{{.RegistryConfig.Mirrors}} {{.RegistryConfig.InsecureRegistryCIDRs}}";
    assert_eq!(host.docker(&["info", "-f", template]).trim(), "[] [127.0.0.0/8]");
    std::fs::write(&file, r#"{"registry-mirrors": ["http://mirror:5000"], "insecure-registries": ["10.9.0.0/16"]}"#)
        .unwrap();
    assert!(host.exec("kill", &["-HUP", &host.daemon_pid().to_string()]).success);
    wait_until("the new settings are applied", LIMIT, || {
        let now = host.docker(&["info", "-f", template]);
        (now.trim() == "[http://mirror:5000/] [10.9.0.0/16 127.0.0.0/8]", now)
    });
    wait_until("the daemon emits a reload event", LIMIT, || {
        let event = host.docker(&["events", "--since", "1m", "--until", "0s", "--filter", "type=daemon"]);
        let mirrors = "registry-mirrors=[\"http://mirror:5000\"]";
        (event.contains(" daemon reload ") && event.contains(mirrors), event)
    });
    assert!(host.log().contains("Calling GET "), "{}", host.log());
}

/// Tests socket activation: a service manager creates the socket, and is notified when the daemon
/// is ready.
#[test]
fn api_supports_socket_activation() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let startup_error = |flags: &[&str]| {
        host.spawn_daemon_with(flags);
        wait_until("the daemon logs why it cannot start", LIMIT, || (host.log().contains("fd://"), host.log()));
        host.kill_daemon();
        host.log()
    };
    assert!(startup_error(&["-H", "fd://"]).contains("no socket was passed for fd://"));
    let path = host.dir().join("held.sock");
    let listener = UnixListener::bind(&path).unwrap();
    fcntl(&listener, FcntlArg::F_SETFD(FdFlag::empty())).unwrap();
    let manager = UnixDatagram::bind(host.dir().join("manager")).unwrap();
    manager.set_read_timeout(Some(LIMIT)).unwrap();
    host.set_daemon_env("LISTEN_FDS", "1");
    host.set_daemon_env("LISTEN_FDS_FIRST_FD", &listener.as_raw_fd().to_string());
    host.set_daemon_env("NOTIFY_SOCKET", host.dir().join("manager").to_str().unwrap());
    host.start_daemon_with(&["-H", "fd://"]);
    let mut output = [0; 64];
    let len = manager.recv(&mut output).unwrap();
    assert_eq!(std::str::from_utf8(&output[..len]).unwrap().trim_end(), "READY=1");
    assert_eq!(ApiClient::connect(&path).unwrap().get("/_ping").unwrap().status, 200);
}

/// Tests that a network can be removed as soon as the processes of its containers have exited.
#[test]
fn network_can_be_removed_as_soon_as_its_containers_exit() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    let mut api = host.api();
    for _ in 0..10 {
        host.docker(&["network", "create", "front"]);
        host.docker(&["run", "-d", "--name", "box", "--net", "front", "busybox", "sleep", "0.2"]);
        let pid = host.docker(&["inspect", "-f", "{{.State.Pid}}", "box"]);
        let process = format!("/proc/{}/stat", pid.trim());
        // An exited process remains as a zombie for a moment.
        let has_ended = || std::fs::read_to_string(&process).map_or(true, |stat| stat.contains(") Z "));
        wait_until("the container's process has exited", LIMIT, || (has_ended(), String::new()));
        let removed = api.delete("/networks/front").unwrap();
        assert_eq!(removed.status, 204, "{}", removed.body);
        host.docker(&["rm", "-f", "box"]);
    }
    let duration = "{{.Actor.Attributes.execDuration}}";
    // Add one second, because the client rounds `--until` down to whole seconds.
    let until = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 1).to_string();
    let ends = ["events", "--since", "1h", "--until", &until, "--filter", "event=die", "--format", duration];
    let durations = host.docker(&ends);
    let seconds: Vec<u64> = durations.lines().filter_map(|line| line.parse().ok()).collect();
    assert_eq!(seconds.len(), 10, "{durations}");
}

/// Tests that containers can reach a published port through the host's address.
///
/// This must also work if the kernel applies firewall rules to bridged packets. Other container
/// engines enable this setting.
#[test]
fn container_reaches_its_published_port_through_the_host_address() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    for filters in ["0", "1"] {
        let set = host.exec("sysctl", &["-w", &format!("net.bridge.bridge-nf-call-iptables={filters}")]);
        if !set.success {
            skep_chaos_tests::skip("this kernel has no br_netfilter");
            continue;
        }
        let serve = "nc -ll -p 80 -e echo it works";
        host.docker(&["run", "-d", "--name", "web", "-p", "8080:80", "busybox", "sh", "-c", serve]);
        await_listening(host, "web", 80);
        let connect = ["sh", "-c", &format!("nc -w 5 {} 8080 < /dev/null", host.addr())].map(str::to_owned);
        let connect: Vec<&str> = connect.iter().map(String::as_str).collect();
        assert_eq!(
            host.docker(&[&["run", "--rm", "busybox"], &connect[..]].concat()),
            "it works\n",
            "filters: {filters}"
        );
        assert_eq!(host.docker(&[&["exec", "web"], &connect[..]].concat()), "it works\n", "filters: {filters}");
        host.docker(&["rm", "-f", "web"]);
    }
}

#[test]
fn created_containers_behave_as_in_docker_for_each_api_version() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    let mut api = host.api();
    // `create` already creates the working directory, before the container starts.
    host.docker(&["create", "--name", "waiting", "-w", "/home/of/it", "busybox", "sleep", "600"]);
    host.docker(&["cp", "waiting:/home/of/it", &host.dir().join("it").display().to_string()]);
    assert!(host.dir().join("it").is_dir());
    // An exec that was not started is deleted when its container restarts.
    host.docker(&["start", "waiting"]);
    let exec = api.post("/containers/waiting/exec", &json!({"Cmd": ["true"]})).unwrap();
    let path = format!("/exec/{}/start", exec.body["Id"].as_str().unwrap());
    host.docker(&["restart", "-t", "0", "waiting"]);
    assert_eq!(api.post(&path, &json!({"Detach": true})).unwrap().status, 404);
    // Up to API version 1.43, a container can only be created with one network.
    for name in ["front", "back"] {
        host.docker(&["network", "create", name]);
    }
    let several = json!({"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "front"},
        "NetworkingConfig": {"EndpointsConfig": {"front": {}, "back": {}}}});
    let old = api.post("/v1.43/containers/create", &several).unwrap();
    assert_eq!(old.status, 400, "{}", old.body);
    assert!(old.body["message"].as_str().unwrap().contains("network endpoints: back, front"), "{}", old.body);
    let new = api.post("/v1.44/containers/create", &several).unwrap();
    assert_eq!(new.status, 201, "{}", new.body);
    // The default network does not support aliases. This does not affect aliases in other networks.
    let named = |name: &str| {
        json!({"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "bridge"},
            "NetworkingConfig": {"EndpointsConfig": {"bridge": {}, name: {"Aliases": ["other"]}}}})
    };
    assert_eq!(api.post("/v1.44/containers/create", &named("front")).unwrap().status, 201);
    assert_eq!(api.post("/v1.44/containers/create", &named("bridge")).unwrap().status, 400);
    // Old API versions show the short id as an alias, and create containers with shareable IPC.
    let at = |version: &str, name: &str| host.api().get(&format!("/v1.{version}/containers/{name}/json")).unwrap().body;
    let create = |version: &str, name: &str| {
        let body = json!({"Image": "busybox", "Cmd": ["true"], "WorkingDir": "/tmp//x/", "HostConfig": {"NetworkMode": "front"}});
        assert_eq!(
            host.api().post(&format!("/v1.{version}/containers/create?name={name}"), &body).unwrap().status,
            201
        );
        at("44", name)
    };
    let (old, new) = (create("39", "old"), create("44", "new"));
    assert_eq!([&old, &new].map(|create| create["HostConfig"]["IpcMode"].as_str().unwrap()), ["shareable", "private"]);
    assert_eq!(new["Config"]["WorkingDir"], "/tmp/x");
    let short = &new["Id"].as_str().unwrap()[..12];
    let aliases = |version: &str| at(version, "new")["NetworkSettings"]["Networks"]["front"]["Aliases"].clone();
    assert_eq!([aliases("43"), aliases("44")], [json!([short]), json!(null)]);
    // Until a container has started, it can be connected to the same network again with other
    // settings.
    host.docker(&["create", "--name", "joining", "--net", "front", "busybox", "sleep", "600"]);
    host.docker(&["network", "connect", "--alias", "late", "front", "joining"]);
    host.docker(&["start", "joining"]);
    assert!(host.docker(&["inspect", "joining"]).contains("\"late\""));
    let twice = host.docker_fails(&["network", "connect", "front", "joining"]);
    assert!(
        twice.contains("already exists in network front") && twice.contains("already attached to network"),
        "{twice}"
    );
    // Disk usage can be limited to some types of objects.
    let usage = api.get("/system/df?type=volume&type=container").unwrap().body;
    assert!(usage["Volumes"].is_array() && usage["Containers"].is_array(), "{usage}");
    assert!(usage["Images"].is_null() && usage["BuildCache"].is_null() && usage["LayersSize"] == 0, "{usage}");
    assert!(api.get("/system/df").unwrap().body["Images"].is_array());
    assert_eq!(api.get("/system/df?type=everything").unwrap().status, 400);
}

#[test]
fn cgroup_and_network_options_behave_as_in_docker() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    check_cgroup_parent_cannot_escape(host);
    check_shared_network_namespaces(host);
    check_network_inspect(host);
}

fn check_cgroup_parent_cannot_escape(host: &Host) {
    let climbing = "../../../../../../skep-climbed";
    host.docker(&["run", "-d", "--name", "climber", "--cgroup-parent", climbing, "busybox", "sleep", "600"]);
    let pid = host.docker(&["inspect", "-f", "{{.State.Pid}}", "climber"]);
    let cgroups = std::fs::read_to_string(format!("/proc/{}/cgroup", pid.trim())).unwrap();
    assert!(cgroups.contains(":/skep-climbed/") && !cgroups.contains(".."), "{cgroups}");
    assert!(!std::path::Path::new("/skep-climbed").exists());
    host.docker(&["rm", "-f", "climber"]);
    for entry in std::fs::read_dir("/sys/fs/cgroup").unwrap().flatten() {
        // Clean up. Not every cgroup hierarchy contains the directory.
        let _ = std::fs::remove_dir(entry.path().join("skep-climbed"));
    }
    let _ = std::fs::remove_dir("/sys/fs/cgroup/skep-climbed");
}

/// Checks `--network container:NAME`. The named container may be created later, and may itself
/// share the network of a third container.
fn check_shared_network_namespaces(host: &Host) {
    host.docker(&["create", "--name", "third", "--net", "container:second", "busybox", "cat", "/etc/hosts"]);
    assert!(host.docker_fails(&["start", "-a", "third"]).contains("No such container: second"));
    host.docker(&["run", "-d", "--name", "first", "-h", "first-host", "busybox", "sleep", "600"]);
    host.docker(&["run", "-d", "--name", "second", "--net", "container:first", "busybox", "sleep", "600"]);
    assert!(host.docker(&["start", "-a", "third"]).contains("first-host"));
    let myself = host.docker_fails(&["run", "--name", "me", "--net", "container:me", "busybox", "true"]);
    assert!(myself.contains("cannot join own network"), "{myself}");
    host.docker(&["stop", "-t", "0", "second"]);
    assert!(host.docker_fails(&["start", "-a", "third"]).contains("cannot join network of a non running container"));
}

/// Checks that `network inspect` returns the options that were passed to `network create`.
fn check_network_inspect(host: &Host) {
    let create =
        ["network", "create", "--attachable", "--ipam-opt", "a=b", "--ipv6", "--subnet", "fd71:0:0a::/64", "net"];
    host.docker(&create);
    let output =
        host.docker(&["network", "inspect", "-f", "{{.Attachable}} {{.IPAM.Options}} {{json .IPAM.Config}}", "net"]);
    // docker 29 converts the subnet to its canonical form.
    let has_subnet = ["fd71:0:0a::/64", "fd71:0:a::/64"].iter().any(|subnet| output.contains(subnet));
    assert!(output.starts_with("true map[a:b] ") && has_subnet, "{output}");
    // The container's IPv6 address is shown in canonical form, even for a non-canonical subnet.
    host.docker(&["run", "-d", "--name", "in", "--network", "net", "busybox", "sleep", "600"]);
    let address = host.docker(&["inspect", "-f", "{{.NetworkSettings.Networks.net.GlobalIPv6Address}}", "in"]);
    assert_eq!(address.trim(), "fd71:0:a::2");
    // SELinux labels are accepted on hosts without SELinux.
    host.docker(&["run", "--rm", "--security-opt", "label=level:s0:c100", "busybox", "true"]);
    assert!(host.docker_fails(&["run", "--security-opt", "label=colour:red", "busybox", "true"]).contains("colour"));
}

/// Tests that images in use cannot be removed, with the error messages that clients look for.
///
/// The built-in image `skep/whoami` is only listed after its first use.
#[test]
fn images_in_use_cannot_be_removed() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    assert_eq!(host.docker(&["images", "--format", "{{.Repository}}"]), "busybox\n");
    host.docker(&["tag", "busybox", "other/name:1"]);
    let id = host.docker(&["inspect", "-f", "{{.Id}}", "busybox"]);
    let id = id.trim();
    assert!(
        host.docker_fails(&["rmi", id]).contains("(must be forced) - image is referenced in multiple repositories")
    );
    host.docker(&["rmi", "other/name:1"]);
    host.docker(&["run", "-d", "--name", "user", "busybox", "sleep", "600"]);
    assert!(
        host.docker_fails(&["rmi", "-f", id]).contains("(cannot be forced) - image is being used by running container")
    );
    // Removing an image by name only removes the tag.
    assert_eq!(host.docker(&["rmi", "-f", "busybox"]), "Untagged: busybox:latest\n");
    host.docker(&["exec", "user", "true"]);
    host.docker(&["tag", id, "busybox"]);
    host.docker(&["stop", "-t", "0", "user"]);
    assert!(host.docker_fails(&["rmi", id]).contains("(must be forced) - image is being used by stopped container"));
    assert!(
        host.docker_fails(&["rmi", "busybox"])
            .contains("unable to remove repository reference \"busybox\" (must force)")
    );
    host.docker(&["rmi", "-f", "busybox"]);
    host.docker(&["run", "-d", "--name", "carried", "skep/whoami"]);
    assert_eq!(host.docker(&["images", "--format", "{{.Repository}}"]), "skep/whoami\n");
}
