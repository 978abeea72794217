//! Tests undocumented behaviour of Docker that users and scripts rely on. The cases come from the
//! test suites of Docker's clients.

use std::process::Command;

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

pub(crate) fn run(host: &Host, args: &[&str]) -> String {
    host.docker(&[&["run", "--rm"], args].concat())
}

#[test]
fn links_make_containers_available_under_an_alias() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    // The default network has no DNS server. Links add hosts entries and environment variables.
    let database = ["run", "-d", "--name", "db", "--expose", "5432", "-e", "OWNER=bee", "busybox", "sleep", "600"];
    host.docker(&database);
    let output = run(host, &["--name", "web", "--link", "db:my-db", "busybox", "sh", "-c", "cat /etc/hosts; env"]);
    let address = host.docker(&["inspect", "-f", "{{.NetworkSettings.IPAddress}}", "db"]).trim().to_owned();
    for want in [
        format!("{address}\tmy-db "),
        format!("MY_DB_PORT_5432_TCP=tcp://{address}:5432"),
        "MY_DB_ENV_OWNER=bee".into(),
        "MY_DB_NAME=/web/my-db".into(),
    ] {
        assert!(output.contains(&want), "{want} is missing in {output}");
    }
    host.docker(&["run", "-d", "--name", "app", "--link", "db", "busybox", "sleep", "600"]);
    assert_eq!(host.docker(&["inspect", "-f", "{{.HostConfig.Links}}", "app"]).trim(), "[/db:/app/db]");
    assert!(host.docker(&["ps", "--format", "{{.Names}}", "--no-trunc"]).contains("app/db"));
    // A `--link` entry is updated when the address of the linked container changes.
    host.docker(&["stop", "-t", "0", "db"]);
    let first = ["run", "-d", "--name", "first", "busybox", "sleep", "600"];
    host.docker(&first);
    host.docker(&["start", "db"]);
    let moved = host.docker(&["inspect", "-f", "{{.NetworkSettings.IPAddress}}", "db"]).trim().to_owned();
    assert_ne!(moved, address, "the address changes because another container uses it");
    assert!(host.docker(&["exec", "app", "cat", "/etc/hosts"]).contains(&format!("{moved}\tdb")));
    host.docker(&["stop", "-t", "0", "db"]);
    assert!(
        host.docker_fails(&["run", "--rm", "--link", "db", "busybox", "true"]).contains("non running container: /db")
    );
    assert!(
        host.docker_fails(&["run", "--link", "nobody:n", "busybox", "true"])
            .contains("could not get container for nobody")
    );
    host.docker(&["rm", "--link", "/app/db"]);
    assert_eq!(host.docker(&["inspect", "-f", "{{json .HostConfig.Links}}", "app"]).trim(), "null");

    // In user-defined networks, a link is a DNS alias that only the linking container can resolve.
    // The target may be created later.
    host.docker(&["network", "create", "front"]);
    let linked = ["run", "-d", "--name", "reader", "--net", "front", "--link", "late:store", "busybox", "sleep", "600"];
    host.docker(&linked);
    host.docker(&["run", "-d", "--name", "late", "--net", "front", "busybox", "sleep", "600"]);
    let late = "{{(index .NetworkSettings.Networks \"front\").IPAddress}}";
    let late = host.docker(&["inspect", "-f", late, "late"]).trim().to_owned();
    assert!(host.look_up("reader", "store").contains(&late));
    assert!(host.look_up("late", "store").is_empty());
    // Names of the form `CONTAINER.NETWORK` resolve, too.
    assert!(host.look_up("reader", "late.front").contains(&late));
    host.docker(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.docker(&["network", "create", "-d", "overlay", "--attachable", "wide"]);
    let wide = ["run", "--rm", "--net", "wide", "--link", "late:store", "busybox", "true"];
    assert!(host.docker_fails(&wide).contains("links in networks of the cluster are not supported"));
    host.kill_daemon();
    host.start_daemon();
    wait_until("linked names resolve again", LIMIT, || {
        let found = host.look_up("reader", "store");
        (found.contains(&late), format!("{found:?}"))
    });
}

#[test]
fn containers_start_with_the_requested_directory_command_and_hosts() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    // A missing working directory is created, also in a volume.
    assert_eq!(run(host, &["-w", "/not/there/yet", "busybox", "pwd"]).trim(), "/not/there/yet");
    assert_eq!(run(host, &["-v", "workdirs:/data", "-w", "/data/below", "busybox", "pwd"]).trim(), "/data/below");
    // A missing working directory is not created in a read-only volume.
    host.docker_fails(&["run", "--rm", "-v", "workdirs:/data:ro", "-w", "/data/kept/out", "busybox", "true"]);
    assert!(!run(host, &["-v", "workdirs:/data", "busybox", "ls", "/data"]).contains("kept"));
    assert!(host.docker_fails(&["run", "--rm", "-w", "/bin/busybox", "busybox", "true"]).contains("/bin/busybox"));
    // An empty entrypoint replaces the image's. `-e NAME` without a value removes a variable.
    host.import("entered", &["ENTRYPOINT [\"echo\",\"entered\"]", "CMD [\"image\"]", "ENV COLOUR=red"], |_| {});
    assert_eq!(run(host, &["entered"]).trim(), "entered image");
    assert_eq!(run(host, &["--entrypoint", "", "entered", "echo", "plain"]).trim(), "plain");
    assert!(host.docker_fails(&["run", "--rm", "--entrypoint", "", "entered"]).contains("no command specified"));
    let request = serde_json::json!({"Image": "entered", "Entrypoint": [], "Cmd": ["echo", "plain"]});
    host.api().post("/containers/create?name=plain", &request).unwrap();
    assert_eq!(host.ok(&["start", "--attach", "plain"]), "plain\n");
    host.ok(&["rm", "plain"]);
    let env = run(host, &["-e", "COLOUR", "-e", "HOSTNAME", "--entrypoint", "env", "entered"]);
    assert!(!env.contains("COLOUR") && !env.contains("HOSTNAME"), "{env}");
    // `/etc/hosts` contains the container's host name. Containers that share a network namespace
    // also share this name.
    let hosts =
        run(host, &["-h", "bee.hive.example", "--add-host", "home:host-gateway", "busybox", "cat", "/etc/hosts"]);
    assert!(hosts.contains("bee.hive.example bee") && hosts.contains("\thome"), "{hosts}");
    let gateway = hosts.lines().find(|line| line.ends_with("\thome")).unwrap().split('\t').next().unwrap();
    assert!(gateway.parse::<std::net::Ipv4Addr>().is_ok(), "{gateway} is not an IPv4 address");
    host.docker(&["run", "-d", "--name", "other", "-h", "others", "busybox", "sleep", "600"]);
    let shared = run(host, &["--net", "container:other", "busybox", "sh", "-c", "cat /etc/hosts; hostname"]);
    assert!(shared.trim().ends_with("others") && shared.contains("\tothers"), "{shared}");
    // In its own network, a container can use ports below 1024 and send pings without privileges.
    let ports = ["-u", "1000", "busybox", "cat", "/proc/sys/net/ipv4/ip_unprivileged_port_start"];
    assert_eq!(run(host, &ports).trim(), "0");
    let range = ["busybox", "cat", "/proc/sys/net/ipv4/ping_group_range"];
    assert_eq!(run(host, &range).split_whitespace().collect::<Vec<_>>(), ["0", "2147483647"]);
    let own = ["--sysctl", "net.ipv4.ip_unprivileged_port_start=80"];
    assert_eq!(run(host, &[&own, &ports[..]].concat()).trim(), "80");
    // The exit code is 126 for a file that cannot be executed, and 127 for a missing one.
    assert!(host.docker_fails(&["run", "--rm", "busybox", "/etc"]).starts_with("126"));
    assert!(host.docker_fails(&["run", "--rm", "busybox", "nothing"]).starts_with("127"));
}

#[test]
fn shared_memory_is_only_available_in_the_same_ipc_namespace() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    host.docker(&["run", "-d", "--name", "open", "--ipc", "shareable", "--shm-size", "1m", "busybox", "sleep", "600"]);
    host.docker(&["run", "-d", "--name", "closed", "busybox", "sleep", "600"]);
    host.docker(&["exec", "open", "sh", "-c", "echo honey > /dev/shm/jar"]);
    assert_eq!(run(host, &["--ipc", "container:open", "busybox", "cat", "/dev/shm/jar"]).trim(), "honey");
    let joined = host.docker_fails(&["run", "--rm", "--ipc", "container:closed", "busybox", "true"]);
    assert!(joined.contains("non-shareable IPC"), "{joined}");
    let none = run(host, &["--ipc", "none", "busybox", "sh", "-c", "grep -c /dev/shm /proc/mounts || true"]);
    assert_eq!(none.trim(), "0");
    // `--ipc host` works even if the host has not mounted `/dev/mqueue`.
    run(host, &["--ipc", "host", "busybox", "ls", "/dev/mqueue", "/dev/shm"]);
    let count_shm_mounts = || {
        let mounts = std::fs::read_to_string(format!("/proc/{}/mounts", host.daemon_pid())).unwrap();
        mounts.lines().filter(|line| line.contains("/shm ") && line.contains("/containers/")).count()
    };
    assert_eq!(count_shm_mounts(), 1);
    host.docker(&["rm", "-f", "open"]);
    assert_eq!(count_shm_mounts(), 0, "the mount is removed with the container");
}

#[test]
fn mounts_have_the_requested_content_and_options() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    // Mount a subdirectory of a volume.
    run(
        host,
        &[
            "-v",
            "data:/data",
            "busybox",
            "sh",
            "-c",
            "mkdir -p /data/a/b; echo part > /data/a/b/f; ln -s /etc /data/out",
        ],
    );
    let part = ["--mount", "type=volume,src=data,dst=/p,volume-subpath=a/b", "busybox", "cat", "/p/f"];
    assert_eq!(run(host, &part).trim(), "part");
    // A volume subpath can be a file as well as a directory.
    let file =
        ["--mount", "type=volume,src=data,dst=/etc/passwd,volume-subpath=a/b/f", "busybox", "cat", "/etc/passwd"];
    assert_eq!(run(host, &file).trim(), "part");
    let missing = ["run", "--rm", "--mount", "type=volume,src=data,dst=/p,volume-subpath=a/c", "busybox", "true"];
    assert!(
        host.docker_fails(&missing).contains("cannot access path a/c of volume data"),
        "the error names the missing path"
    );
    let out = ["run", "--rm", "--mount", "type=volume,src=data,dst=/p,volume-subpath=out", "busybox", "true"];
    assert!(host.docker_fails(&out).contains("out"), "links out of the volume are not followed");
    // `--volumes-from` takes precedence over an anonymous volume at the same path.
    host.docker(&["create", "--name", "owner", "-v", "data:/data", "busybox", "true"]);
    assert!(run(host, &["--volumes-from", "owner", "-v", "/data", "busybox", "ls", "/data"]).contains('a'));
    assert!(host.docker_fails(&["run", "--rm", "--volumes-from", "owner:bar", "busybox", "true"]).contains("bar"));
    // A mounted file replaces the daemon's `/etc/resolv.conf`.
    let resolv = host.dir().join("resolv");
    std::fs::write(&resolv, "nameserver 10.1.1.1\n").unwrap();
    let own = format!("{}:/etc/resolv.conf", resolv.display());
    assert_eq!(run(host, &["-v", &own, "busybox", "cat", "/etc/resolv.conf"]).trim(), "nameserver 10.1.1.1");
    // A bind mount of the daemon's data directory needs `rslave` propagation. Otherwise the
    // container would keep the daemon's mounts busy.
    let root = format!("{}:/data", host.data().display());
    host.docker(&["create", "--name", "nosy", "-v", &root, "--tmpfs", "/t", "-v", "data:/d:ro", "busybox", "true"]);
    let mounts = "{{range .Mounts}}{{.Destination}} {{.Mode}} {{.Propagation}};{{end}}";
    let mounts = host.docker(&["inspect", "-f", mounts, "nosy"]);
    let mounts: std::collections::BTreeSet<_> = mounts.trim().split_terminator(';').collect();
    assert_eq!(mounts, ["/d ro ", "/data  rslave"].into(), "the tmpfs is not listed");
    let private = format!("{root}:private");
    assert!(host.docker_fails(&["create", "-v", &private, "busybox", "true"]).contains("rslave"));
    // A read-only bind mount includes submounts, and makes them read-only, too.
    let outer = host.dir().join("outer");
    std::fs::create_dir_all(outer.join("below")).unwrap();
    let below = outer.join("below").display().to_string();
    assert!(host.exec("mount", &["-t", "tmpfs", "tmpfs", &below]).success);
    let write = ["busybox", "touch", "/o/below/file"];
    let read_only = format!("{}:/o:ro", outer.display());
    assert!(host.docker_fails(&[&["run", "--rm", "-v", &read_only], &write[..]].concat()).contains("Read-only"));
    let bind = |options: &str| format!("type=bind,src={},dst=/o,readonly{options}", outer.display());
    run(host, &[&["--mount", &bind(",bind-recursive=writable")], &write[..]].concat());
    assert!(std::fs::metadata(outer.join("below/file")).is_err(), "the file is in the mounted tmpfs, not below it");
    let not_recursive = ["--mount", &bind(",bind-recursive=disabled"), "busybox", "ls", "/o/below"];
    assert_eq!(run(host, &not_recursive), "");
    assert!(host.exec("umount", &[&below]).success);
}

#[test]
fn copied_files_are_those_that_the_container_sees() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    // Copy a mounted file, the target of a link, and the content of a directory.
    let copied = host.dir().join("copied");
    std::fs::create_dir(&copied).unwrap();
    let into = |name: &str| copied.join(name).display().to_string();
    host.docker(&[
        "run",
        "-d",
        "--name",
        "source",
        "-h",
        "sources",
        "busybox",
        "sh",
        "-c",
        "mkdir /d; echo 1 > /d/f; ln -s d /l; sleep 600",
    ]);
    wait_until("the container has created its files", LIMIT, || {
        let ran = host.run(&["exec", "source", "ls", "/l"]);
        (ran.success, ran.stderr)
    });
    host.docker(&["cp", "source:/etc/hostname", &into("hostname")]);
    assert_eq!(std::fs::read_to_string(copied.join("hostname")).unwrap(), "sources\n");
    host.docker(&["cp", "source:/l/", &into("l")]);
    assert_eq!(std::fs::read_to_string(copied.join("l/f")).unwrap(), "1\n");
    host.docker(&["cp", "source:/d/.", &into("new")]);
    assert_eq!(std::fs::read_to_string(copied.join("new/f")).unwrap(), "1\n");
    // The archive API reports symlink targets as paths in the container. An uploaded file may
    // replace a directory unless the client forbids replacing.
    let socket = host.dir().join("skep.sock").display().to_string();
    let script = format!(
        "curl -sI --unix-socket {socket} 'http://d/containers/source/archive?path=/l' | tr -d '\\r' |
         sed -n 's/^x-docker-container-path-stat: //p' | base64 -d"
    );
    let stat = host.exec("sh", &["-c", &script]).stdout;
    assert!(stat.contains("\"linkTarget\":\"/d\""), "{stat}");
    let archive = copied.join("d.tar");
    std::fs::write(copied.join("d"), "a file").unwrap();
    assert!(host.exec("tar", &["-cf", archive.to_str().unwrap(), "-C", copied.to_str().unwrap(), "d"]).success);
    let put = |query: &str| {
        let url = format!("http://d/containers/source/archive?path=/{query}");
        let body = format!("@{}", archive.display());
        host.exec("curl", &["-s", "-X", "PUT", "--data-binary", &body, "--unix-socket", &socket, &url]).stdout
    };
    assert!(put("&noOverwriteDirNonDir=true").contains("cannot copy files"));
    assert_eq!(host.docker(&["exec", "source", "cat", "/d/f"]), "1\n");
    assert_eq!(put(""), "");
    assert_eq!(host.docker(&["exec", "source", "cat", "/d"]), "a file");
    // Clients may pad an archive with more zeros than fit into a pipe.
    let file = std::fs::File::options().write(true).open(&archive).unwrap();
    file.set_len(8 << 20).unwrap();
    for _ in 0..5 {
        assert_eq!(put(""), "");
    }
    // With `-a`, the copied files belong to the container's user.
    host.docker(&["create", "--name", "owned", "-u", "33:44", "busybox", "ls", "-ln", "/tmp/hostname"]);
    host.docker(&["cp", "-a", &into("hostname"), "owned:/tmp/hostname"]);
    assert!(host.docker(&["start", "-a", "owned"]).contains(" 33 "));
    host.docker(&["run", "-d", "--name", "guarded", "-v", "guarded:/data:ro", "busybox", "sleep", "600"]);
    assert!(host.docker_fails(&["cp", &into("hostname"), "guarded:/data"]).contains("marked read-only"));
}

#[test]
fn operations_complete_although_the_container_or_client_exits() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let archive = host.dir().join("archive").display().to_string();
    for number in 0..10 {
        let name = format!("short-{number}");
        host.docker(&["run", "-d", "--name", &name, "busybox", "true"]);
        host.docker(&["export", "-o", &archive, &name]);
        let listed = Command::new("tar").args(["-tf", &archive]).output().unwrap().stdout;
        assert!(String::from_utf8_lossy(&listed).contains("bin/busybox"), "export {number} is empty");
    }
    // An operation is completed even if its client disconnects.
    host.docker(&["run", "-d", "--name", "stubborn", "busybox", "sh", "-c", "trap : TERM; while :; do sleep 1; done"]);
    let mut client =
        Command::new("docker").arg("-H").arg(host.socket()).args(["stop", "-t", "2", "stubborn"]).spawn().unwrap();
    wait_until("the container is being stopped", LIMIT, || {
        let events = host.docker(&["events", "--since", "0", "--until", "0s", "--filter", "event=kill"]);
        (events.contains("name=stubborn"), events)
    });
    client.kill().unwrap();
    client.wait().unwrap();
    wait_until("the container is stopped after its client has exited", LIMIT, || {
        let state = host.docker(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}}", "stubborn"]);
        (state.trim() == "exited 137", state)
    });
    // A container in a restart loop can be removed. Restarting a container with `--rm` does not
    // remove it.
    host.docker(&["run", "-d", "--name", "busy", "--restart", "always", "busybox", "false"]);
    host.docker(&["rm", "-f", "busy"]);
    host.docker(&["run", "-d", "--name", "passing", "--rm", "busybox", "sleep", "600"]);
    host.docker(&["restart", "-t", "0", "passing"]);
    assert_eq!(host.docker(&["inspect", "-f", "{{.State.Running}}", "passing"]).trim(), "true");
    host.docker(&["kill", "passing"]);
    wait_until("the killed container is removed", LIMIT, || {
        let left = host.docker(&["ps", "-a", "--format", "{{.Names}}"]);
        (!left.contains("passing"), left)
    });
}

#[test]
fn ipv6_subnet_enables_ipv6_and_can_reserve_addresses() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let subnet = ["--subnet", "fd00:5::/64", "--ip-range", "fd00:5::100/120"];
    host.docker(&[&["network", "create"], &subnet[..], &["--aux-address", "router=fd00:5::100", "green"]].concat());
    let address = "{{(index .NetworkSettings.Networks \"green\").GlobalIPv6Address}}";
    host.docker(&["run", "-d", "--name", "leaf", "--net", "green", "busybox", "sleep", "600"]);
    assert_eq!(host.docker(&["inspect", "-f", address, "leaf"]).trim(), "fd00:5::101");
    let outside = ["--subnet", "fd00:6::/64", "--ip-range", "fd00:7::/96"];
    assert!(
        host.docker_fails(&[&["network", "create"], &outside[..], &["grey"]].concat()).contains("no matching subnet")
    );
    let off = ["network", "create", "--ipv6=false", "--subnet", "fd00:6::/64", "grey"];
    assert!(host.docker_fails(&off).contains("turned off"));
}

#[test]
fn events_include_all_actions_on_containers_and_services() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    host.docker(&["network", "create", "front"]);
    host.docker(&["run", "-d", "--name", "busy", "--net", "front", "-v", "data:/data", "busybox", "sleep", "600"]);
    host.docker(&["cp", "busy:/etc/hostname", "-"]);
    host.docker(&["top", "busy"]);
    host.docker(&["commit", "busy", "kept"]);
    host.docker(&["rename", "busy", "calm"]);
    host.docker(&["rm", "-f", "calm"]);
    let now = host.docker(&["info", "-f", "{{.SystemTime}}"]).trim().to_owned();
    let events = |filters: &[&str]| {
        let all = [&["events", "--until", &now, "--format", "{{.Type}} {{.Action}}"], filters].concat();
        host.docker(&all)
    };
    let all = events(&[]);
    for want in [
        "container create",
        "network connect",
        "volume mount",
        "container start",
        "container archive-path",
        "container top",
        "container commit",
        "container rename",
        "network disconnect",
        "volume unmount",
        "container destroy",
    ] {
        assert!(all.lines().any(|line| line == want), "event {want} is missing: {all}");
    }
    assert!(
        events(&["--filter", "image=busybox"]).contains("container start"),
        "filtering by image includes events of its containers"
    );
    // The event stream also includes swarm events, in chronological order.
    host.docker(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.docker(&["network", "create", "-d", "overlay", "tide"]);
    host.docker(&["run", "--rm", "--name", "late", "busybox", "true"]);
    host.docker(&["service", "create", "-d", "--name", "ebb", "--replicas", "0", "--no-resolve-image", "busybox"]);
    host.docker(&["service", "scale", "-d", "ebb=0", "ebb=1"]);
    host.docker(&["node", "update", "--availability", "drain", host.name()]);
    let now = host.docker(&["info", "-f", "{{.SystemTime}}"]).trim().to_owned();
    let updates =
        host.docker(&["events", "--until", &now, "--filter", "event=update", "--format", "{{json .Actor.Attributes}}"]);
    for want in [
        r#""name":"ebb","replicas.new":"1","replicas.old":"0""#,
        r#""availability.new":"drain","availability.old":"active""#,
    ] {
        assert!(updates.contains(want), "event {want} is missing: {updates}");
    }
    let all = host.docker(&["events", "--until", &now, "--format", "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}"]);
    let at = |want: &str| {
        all.lines().position(|line| line == want).unwrap_or_else(|| panic!("event {want} is missing: {all}"))
    };
    assert!(at("container create busy") < at("network create tide"));
    assert!(at("network create tide") < at("container create late"), "{all}");
    assert!(!all.contains("container stop"), "a forced removal does not stop the container first: {all}");
    let backwards = ["events", "--since", "2020-01-02T00:00:00Z", "--until", "2020-01-01T00:00:00Z"];
    assert!(host.docker_fails(&backwards).contains("`since` time cannot be after `until`"));
}

#[test]
fn service_logs_have_the_format_of_container_logs() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    host.docker(&["swarm", "init", "--advertise-addr", host.addr()]);
    let create = ["service", "create", "-d", "--no-resolve-image"];
    let both = "echo out; echo err >&2; sleep 600";
    host.docker(&[&create[..], &["--name", "terminal", "-t", "busybox", "sh", "-c", both]].concat());
    let options = [
        "--log-driver",
        "json-file",
        "--log-opt",
        "env=HIVE",
        "-e",
        "HIVE=one",
        "--mount",
        "type=tmpfs,dst=/t",
        "--host",
        "db:10.9.9.9",
    ];
    host.docker(
        &[&create[..], &["--name", "detailed"], &options, &["busybox", "sh", "-c", "cat /etc/hosts; sleep 600"]]
            .concat(),
    );
    // A container with a terminal has a single output stream, which is returned unchanged.
    wait_until("the terminal's output is logged", LIMIT, || {
        let output = host.docker(&["service", "logs", "--raw", "terminal"]);
        (output == "out\r\nerr\r\n", format!("{output:?}"))
    });
    assert!(host.ok(&["service", "logs", "terminal"]).lines().all(|line| line.starts_with("terminal.1.")));
    wait_until("each line starts with the requested attributes", LIMIT, || {
        let output = host.docker(&["service", "logs", "--raw", "--details", "detailed"]);
        let has_details = output.contains("HIVE=one,com.docker.swarm.node.id=") && output.contains(" 10.9.9.9\tdb");
        (has_details, output)
    });
    let container = host.docker(&["ps", "-q", "--filter", "label=com.docker.swarm.service.name=detailed"]);
    let mounts = host.docker(&["inspect", "-f", "{{json .HostConfig.Mounts}}", container.trim()]);
    assert!(
        mounts.contains(r#""Target":"/t","Type":"tmpfs""#) || mounts.contains(r#""Type":"tmpfs","Target":"/t""#),
        "{mounts}"
    );
}

#[test]
fn error_texts_match_those_that_clients_expect() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    host.docker(&["create", "--name", "has", "-v", "jar:/jar", "busybox", "true"]);
    for (args, want) in [
        (&["tag", "busybox", "sha256:some"][..], "refusing to create an ambiguous tag using digest algorithm as name"),
        (&["create", "--health-interval", "1us", "busybox"], "Interval in Healthcheck cannot be less than 1ms"),
        (&["create", "--health-cmd", "x", "--health-timeout", "10us", "busybox"], "Timeout in Healthcheck"),
        (&["create", "--annotation", "=x", "busybox"], "invalid"),
        (
            &["create", "--mount", "type=volume,src=jar,dst=/j,volume-subpath=../x", "busybox"],
            "subpath must be a relative path within the volume",
        ),
        (&["run", "--mount", "type=volume,src=jar,dst=/j,volume-subpath=x", "busybox", "true"], "cannot access path x"),
        (&["cp", "has:/etc/passwd/", "-"], "not a directory"),
        (&["cp", "has:/none", "-"], "Could not find the file /none in container"),
        (&["volume", "rm", "jar"], "volume is in use"),
        (&["pull", "127.0.0.1:1/absent"], "127.0.0.1:1/absent"),
    ] {
        let reason = host.docker_fails(args);
        assert!(reason.contains(want), "docker {args:?} should print {want:?}: {reason}");
    }
    let socket = host.socket();
    let socket = socket.trim_start_matches("unix://");
    let post = |kind: &str, body: &str, path: &str| {
        let (kind, url) = (format!("Content-Type: {kind}"), format!("http://daemon{path}"));
        let args = ["-s", "--unix-socket", socket, "-H", &kind, "-d", body, "-w", " %{http_code}", &url];
        host.exec("curl", &args).stdout
    };
    for (kind, body, path, want) in [
        (
            "text/plain",
            "{}",
            "/volumes/create",
            "unsupported Content-Type header (text/plain): must be 'application/json'",
        ),
        ("text/plain", "{}", "/commit", "unsupported Content-Type header"),
        ("text/plain", "{}", "/exec/none/start", "unsupported Content-Type header"),
        ("application/json", "{} {}", "/volumes/create", "unexpected content after JSON"),
        ("application/json", "{a", "/networks/create", "invalid JSON"),
        ("application/json", r#"{"Name":"a\u0000b"}"#, "/networks/create", "NUL character"),
        ("application/json", r#"{"Cmd":["a\u0000b"]}"#, "/containers/has/exec", "NUL character"),
        ("application/json", "{}", "/containers/has/stop?signal=%00", "NUL character"),
        ("application/json", "{}", "/containers/has/stop?t=-99999999999999999999", "too small"),
    ] {
        let response = post(kind, body, path);
        assert!(response.starts_with(r#"{"message":"#), "{path} should return JSON: {response}");
        assert!(response.contains(want) && response.ends_with(" 400"), "{path} should return {want:?}: {response}");
    }
    let response = post("application/json", "{}", "/volumes/create");
    assert!(response.ends_with(" 201"), "{response}");
    // Up to API version 1.41, pruning also removes named volumes. Later versions keep them.
    host.docker(&["container", "prune", "-f"]);
    let pruned = |version: &str| post("application/json", "", &format!("/{version}/volumes/prune"));
    assert!(!pruned("v1.42").contains("\"jar\""));
    let old = pruned("v1.41");
    assert!(old.contains("\"jar\""), "{old}");
    // A failed pull must not return a success status.
    let response = post("application/json", "", "/images/create?fromImage=127.0.0.1:1/absent&tag=latest");
    assert!(response.contains("message") && !response.ends_with(" 200"), "{response}");
}

#[test]
fn details_that_dockers_own_tests_expect() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let shell = crate::shop::terminal(host);
    let docker = |line: &str, expected: &str| shell.prints(&format!("export DOCKER_HOST=$SKEP_HOST; {line}"), expected);
    shell.ok("skep network create --ipv6 --subnet fd11::/64 one; skep network create --subnet 192.0.2.0/24 two");
    let id = shell.ok("skep run -d --init --name first -e FOO=bar -v data busybox sleep 99");

    docker("docker exec -e FOO first sh -c 'echo ${FOO-unset}; ls -d /data'", "unset\n/data");
    docker("docker inspect --format '{{.ImageManifestDescriptor.digest}}' first", "sha256:");
    let modes = "docker inspect --format '{{.HostConfig.NetworkMode}} {{.HostConfig.PidMode}}'";
    let joined = format!("container:{0} container:{0}", id.trim());
    docker(&format!("{modes} $(docker create --network container:first --pid container:first busybox true)"), &joined);
    for client in ["docker", "skep"] {
        docker(
            &format!("{client} run --rm --mount src=empty,dst=/p,volume-subpath=no busybox true || echo code $?"),
            "code 127",
        );
    }
    docker("docker run --rm --network one --add-host gate:host-gateway busybox cat /etc/hosts", "fd11::1\tgate");
    docker("docker run --rm --network one --dns 127.0.0.11 busybox nslookup example.test || true", "SERVFAIL");

    let named = |name| format!("--network name=two,driver-opt=com.docker.network.endpoint.ifname={name}");
    docker(&format!("docker run --rm --network one {} busybox ip address show eth0", named("eth0")), "192.0.2.2");
    docker(
        &format!(
            "docker run -d --init --name named {} busybox sleep 99; docker exec named ip -o address",
            named("back")
        ),
        "back    inet 192.0.2.",
    );
    docker("docker network disconnect two named; docker exec named ls /sys/class/net | grep -v back | xargs", "lo\n");
    docker("docker exec named ls /sys/class/net | grep -c back || true", "0");

    // A client that follows a log gets one run.
    docker("timeout 60 docker logs -f $(docker create busybox true); echo ended", "ended");
    docker(
        "timeout 60 docker logs -f $(docker run -d --name again --restart always busybox sleep 1); docker rm -f again",
        "again",
    );

    shell.write(
        "Dockerfile",
        "FROM busybox\nRUN --mount=type=cache,target=/c echo >>/c/n\nRUN --mount=type=cache,target=/c cp /c/n /n\n",
    );
    shell.prints("skep build -q .; skep build -q --no-cache -t counted .; skep run --rm counted wc -l /n", "1 /n");

    host.stop_daemon();
    host.start_daemon_with(&["--bridge", "none"]);
    docker("docker network ls --format '{{.Name}}' | sort | xargs echo all:", "all: host none one two");
    docker("docker run --rm --network bridge busybox ip -o address | grep -c eth0 || true", "0");
}

#[test]
fn container_starts_in_unusual_surroundings() {
    require_root!();
    let Some(cluster) = TestCluster::with_docker_and_busybox() else { return };
    let host = cluster.host(1);
    check_bind_of_an_unbindable_disk(host);
    check_join_of_processes_with_high_ids(host);
    check_start_after_a_crashed_start(host);
}

fn check_bind_of_an_unbindable_disk(host: &Host) {
    let dir = host.dir().join("disks").display().to_string();
    let script =
        format!("mkdir -p {dir}/a && mount -t tmpfs --make-unbindable none {dir}/a && echo disk >{dir}/a/name");
    assert!(host.exec("sh", &["-c", &script]).success);
    assert_eq!(host.ok(&["run", "--rm", "-v", &format!("{dir}:/all"), "busybox", "cat", "/all/a/name"]), "disk\n");
    assert!(host.exec("umount", &[&format!("{dir}/a")]).success);
}

fn check_join_of_processes_with_high_ids(host: &Host) {
    host.ok(&["run", "-d", "--name", "peer", "--privileged", "busybox", "sleep", "1000"]);
    let unused = (1000..30_000).rev().find(|id| !std::path::Path::new(&format!("/proc/{id}")).exists()).unwrap();
    host.ok(&["exec", "peer", "sh", "-c", &format!("echo {} >/proc/sys/kernel/ns_last_pid", unused - 1)]);
    let read_limit = "cd /sys/fs/cgroup; cat pids.max || cat pids/pids.max";
    let limit =
        host.ok(&["run", "--rm", "--pid", "container:peer", "--pids-limit", "77", "busybox", "sh", "-c", read_limit]);
    assert_eq!(limit, "77\n");
    host.ok(&["rm", "-f", "peer"]);
}

fn check_start_after_a_crashed_start(host: &Host) {
    // The daemon had only created the network namespace.
    let id = host.ok(&["create", "busybox", "true"]);
    let pin = host.dir().join("run/netns").join(id.trim()).display().to_string();
    assert!(host.exec("sh", &["-c", &format!("touch {pin} && unshare --net={pin} true")]).success);
    host.ok(&["start", "--attach", id.trim()]);

    // The daemon had started the process, but not recorded that.
    let id = host.ok(&["create", "--name", "lost", "busybox", "sleep", "1000"]);
    let path = host.data().join("containers").join(id.trim()).join("container.json");
    let record = std::fs::read(&path).unwrap();
    host.ok(&["start", "lost"]);
    host.kill_daemon();
    std::fs::write(&path, record).unwrap();
    host.start_daemon();
    assert_eq!(host.ok(&["inspect", "-f", "{{.State.Status}}", "lost"]), "created\n");
    host.ok(&["start", "lost"]);
    host.ok(&["exec", "lost", "true"]);
}
