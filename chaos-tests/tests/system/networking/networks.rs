//! Tests overlay networks: names, virtual IPs, the routing mesh, and isolation.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::readiness::{await_addresses, await_backends, await_listening, await_response};

/// Creates two services in one network and one in another. Each has one task on `n1` and one on
/// `n2`.
pub(crate) fn three_services(cluster: &TestCluster) {
    let host = cluster.host(1);
    for network in ["green", "blue"] {
        host.ok(&["network", "create", "-d", "overlay", network]);
    }
    for (name, network) in [("a", "name=green,alias=first"), ("b", "green"), ("c", "blue")] {
        host.ok(&["service", "create", "-d", "--name", name, "--mode", "global", "--network", network, "skep/whoami"]);
    }
    for name in ["a", "b", "c"] {
        host.await_replicas(name, "2/2");
    }
}

#[test]
fn services_connect_by_name_and_networks_are_isolated() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    three_services(&cluster);
    let (first, second) = (cluster.host(1), cluster.host(2));
    let vip = first.look_up("a.", "b");
    assert_eq!(vip.len(), 1, "{vip:?}");
    assert_eq!(vip, second.look_up("a.", "b"), "the virtual IP is the same on every node");
    assert_eq!(first.look_up("b.", "first"), first.look_up("b.", "a"), "an alias resolves to the same address");
    let tasks = await_addresses(first, "a.", "tasks.b", 2);
    assert!(
        first.look_up("a.", "c").is_empty() && first.look_up("c.", "b").is_empty(),
        "names only resolve within their network"
    );
    let unknown = first.inside("a.", &["busybox", "nslookup", "nobody", "127.0.0.11"]);
    assert!(unknown.contains("NXDOMAIN"), "{unknown}");

    let links = first.inside("a.", &["ip", "-6", "addr", "show", "dev", "eth0"]);
    assert!(!links.contains("fe80"), "a network without IPv6 has no link-local address: {links}");

    // Both tasks behind the virtual IP of `b` respond. They see the client's own address.
    let vip = vip.first().unwrap();
    let own = await_addresses(first, "b.", "tasks.a", 2);
    let request = || first.inside("a.", &["curl", "-s", "-m", "3", &format!("http://{vip}:8000/")]);
    await_backends(2, request);
    let responses: Vec<_> = (0..6).map(|_| request()).collect();
    let hosts: BTreeSet<_> = responses.iter().filter_map(|answer| answer.lines().next()).collect();
    assert_eq!(hosts.len(), 2, "{responses:?}");
    for answer in &responses {
        assert!(own.iter().any(|address| answer.contains(&format!("RemoteAddr: {address}:"))), "{answer} {own:?}");
    }
    // A task can reach itself through the virtual IP of its service.
    let own_vip = first.look_up("b.", "b");
    for _ in 0..4 {
        let url = format!("http://{}:8000/", own_vip.first().unwrap());
        let answer = first.inside("b.", &["curl", "-s", "-m", "3", &url]);
        assert!(answer.contains("Hostname:"), "{answer}");
    }
    // From another network, neither tasks on any node nor virtual IPs can be reached.
    for address in tasks.iter().chain([vip]) {
        let url = format!("http://{address}:8000/");
        let answer = first.inside("c.", &["curl", "-sS", "-m", "1", &url]);
        assert!(!answer.contains("Hostname:"), "{address} is reached from another network: {answer}");
    }
    // A container cannot send packets from an address that does not belong to it.
    let spoofed = "10.208.1.77";
    let _ = first.inside("a.", &["ip", "addr", "add", &format!("{spoofed}/32"), "dev", "eth0"]);
    for address in &tasks {
        let url = format!("http://{address}:8000/");
        let answer = first.inside("a.", &["curl", "-sS", "-m", "1", "--interface", spoofed, &url]);
        assert!(!answer.contains("Hostname:"), "{address} responds to the spoofed address {spoofed}: {answer}");
    }
}

/// A `wrk` process that continuously sends HTTP requests to a port of the first host.
struct HttpLoadGenerator(std::process::Child);

impl HttpLoadGenerator {
    fn start(cluster: &TestCluster, from: usize, port: u16, keep_alive: bool) -> Self {
        let url = format!("http://{}:{port}/", cluster.host(1).addr());
        let pid = cluster.host(from).holder_pid().to_string();
        let close: &[&str] = if keep_alive { &[] } else { &["-H", "Connection: close"] };
        let child = std::process::Command::new("nsenter")
            .args(["-t", &pid, "-n", "wrk", "-t1", "-c8", "-d60s", "--timeout", "5s"])
            .args(close)
            .arg(url)
            .stdout(std::process::Stdio::piped())
            .spawn();
        Self(child.expect("wrk is installed (make test-all provides it)"))
    }

    /// Stops the requests. Panics if any of them failed.
    fn end(mut self, name: &str) {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.0.id()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
        let mut output = String::new();
        std::io::Read::read_to_string(&mut self.0.stdout.take().unwrap(), &mut output).unwrap();
        self.0.wait().unwrap();
        eprintln!("{name}: {}", output.lines().find(|line| line.contains("requests in")).unwrap_or(&output));
        assert!(output.contains("requests in"), "{output}");
        assert!(!output.contains("Socket errors") && !output.contains("Non-2xx"), "{name}: {output}");
    }
}

#[test]
fn requests_succeed_during_updates_scaling_and_drains() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "4",
        "--publish",
        "8080:8000",
        "--update-parallelism",
        "2",
        "--update-monitor",
        "500ms",
        "skep/whoami",
    ]);
    manager.await_replicas("web", "4/4");
    await_backends(4, || cluster.host(3).curl(&format!("http://{}:8080/", manager.addr())));
    for keep_alive in [false, true] {
        let load = HttpLoadGenerator::start(&cluster, 3, 8080, keep_alive);
        for (order, value) in [("stop-first", "1"), ("start-first", "2")] {
            let env = format!("ROUND={keep_alive}{value}");
            manager.ok(&["service", "update", "-d", "--update-order", order, "--env", &env, "web"]);
            manager.await_update("web", "completed");
        }
        manager.ok(&["service", "scale", "-d", "web=10"]);
        manager.await_replicas("web", "10/10");
        manager.ok(&["service", "scale", "-d", "web=2"]);
        manager.await_replicas("web", "2/2");
        manager.ok(&["service", "scale", "-d", "web=4"]);
        manager.await_replicas("web", "4/4");
        manager.ok(&["node", "update", "--availability", "drain", "n2"]);
        wait_until("n2 has no running tasks", LIMIT, || {
            (cluster.host(2).running().is_empty(), format!("{:?}", cluster.host(2).running()))
        });
        manager.await_replicas("web", "4/4");
        load.end(if keep_alive { "persistent connections" } else { "new connections" });
        manager.ok(&["node", "update", "--availability", "active", "n2"]);
    }
    assert_nothing_repaired(&cluster);

    // The host n3 has tasks, because n2 was drained.
    let (load, third) = (HttpLoadGenerator::start(&cluster, 2, 8080, false), cluster.host(3));
    assert!(!third.running().is_empty());
    let [data, run] = [third.data(), third.dir().join("run")].map(|dir| dir.display().to_string());
    third.ok(&["shutdown", "--data-root", &data, "--exec-root", &run]);
    third.stop_daemon();
    third.power().off();
    wait_until("the cluster knows why n3 is down", LIMIT, || {
        let message = manager.ok(&["node", "inspect", "--format", "{{json .Status}}", "n3"]);
        (message.contains("shut down"), message)
    });
    third.start_daemon();
    wait_until("the tasks of n3 are replaced", LIMIT, || (cluster.running().len() == 4, third.log()));
    load.end("reboot of a host");
}

#[test]
fn traffic_flows_without_daemons_and_damaged_networks_are_repaired() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--publish",
        "8080:8000",
        "--constraint",
        "node.hostname==n2",
        "skep/whoami",
    ]);
    first.await_replicas("web", "1/1");
    let url = format!("http://{}:8080/", first.addr());
    let responds = || cluster.host(3).curl(&url).contains("RemoteAddr: 10.77.0.3:");
    wait_until("the published port responds", LIMIT, || (responds(), String::new()));

    // Kill the daemons under load. The restarted daemons must keep the existing nftables rules.
    let table = |host: &Host| {
        let overlay = format!("--net={}", host.dir().join("run/overlay/netns").display());
        let rules = host.exec("nsenter", &[&overlay, "nft", "-a", "-t", "list", "table", "ip", "skep"]).stdout;
        rules.lines().next().unwrap_or_default().to_owned()
    };
    for host in cluster.hosts() {
        wait_until("the node has its rules", LIMIT, || (!table(host).is_empty(), host.log()));
    }
    let tables: Vec<_> = cluster.hosts().map(table).collect();
    let load = HttpLoadGenerator::start(&cluster, 3, 8080, true);
    wait_until("requests succeed under load", LIMIT, || (responds(), String::new()));
    cluster.hosts().for_each(Host::kill_daemon);
    for _ in 0..20 {
        assert!(responds(), "the service responds while no daemon runs");
    }
    cluster.hosts().for_each(Host::start_daemon);
    wait_until("every node is ready again", LIMIT, || {
        let list = first.run(&["node", "ls", "--format", "{{.Status}}"]).stdout;
        (list.lines().filter(|line| *line == "Ready").count() == 3, list)
    });
    assert!(responds());
    load.end("after all daemons were killed and restarted");
    assert_eq!(cluster.hosts().map(table).collect::<Vec<_>>(), tables, "restarted daemons keep the existing rules");
    assert!(tables[0].contains("# handle"), "{tables:?}");

    assert_nothing_repaired(&cluster);

    // Change an nftables rule while the daemon is not running.
    let overlay = format!("--net={}", second.dir().join("run/overlay/netns").display());
    second.kill_daemon();
    let ran = second.exec("nsenter", &[&overlay, "nft", "insert", "rule", "ip", "skep", "isolation", "drop"]);
    assert!(ran.success && !responds(), "the changed rule blocks all packets: {ran:?}");
    second.start_daemon();
    wait_until("the restarted daemon repairs its rules", LIMIT, || (responds(), second.log()));

    // Damage the nftables rules and the data path process while the daemon is running.
    let data_path = format!("datapath {}/", second.dir().display());
    for (case, command) in [
        ("repair after deleting the rules", vec!["nsenter", &overlay, "nft", "delete", "table", "ip", "skep"]),
        (
            "repair after adding a rule",
            vec!["nsenter", &overlay, "nft", "add", "rule", "ip", "skep", "isolation", "drop"],
        ),
        ("repair after killing the data path", vec!["pkill", "-9", "-f", &data_path]),
        ("repair after deleting the data path's device", vec!["nsenter", &overlay, "ip", "link", "del", "wire0"]),
    ] {
        let repairs = || second.log().matches("repairing the overlay networks").count();
        let before = repairs();
        let ran = second.exec(command[0], &command[1..]);
        assert!(ran.success, "{case}: {ran:?}");
        let start = std::time::Instant::now();
        wait_until(case, LIMIT, || (responds() && repairs() > before, second.log()));
        eprintln!("{case}: responded after {:?}", start.elapsed());
        // The daemon checks every 2 s, a failed request takes 3 s, and a busy machine adds more.
        assert!(
            start.elapsed() < skep_chaos_tests::time_limit(Duration::from_secs(10)),
            "{case}: {:?}",
            start.elapsed()
        );
    }
}

/// Checks that no daemon has repaired its network configuration. A repair would mean that a daemon
/// mistook its own changes for those of another program.
fn assert_nothing_repaired(cluster: &TestCluster) {
    for host in cluster.hosts() {
        assert!(!host.log().contains("repairing the overlay networks"), "{}", host.log());
    }
}

#[test]
fn disconnected_node_gets_no_requests_until_it_returns() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.ok(&["network", "create", "-d", "overlay", "green"]);
    for name in ["web", "ask"] {
        manager.ok(&[
            "service",
            "create",
            "-d",
            "--name",
            name,
            "--mode",
            "global",
            "--network",
            "green",
            "skep/whoami",
        ]);
        manager.await_replicas(name, "3/3");
    }
    await_addresses(manager, "ask.", "tasks.web", 3);
    cluster.hosts().for_each(|host| await_listening(host, "web.", 8000));
    wait_until("the diagnosis reports no problem", LIMIT, || {
        let diagnosis = manager.run(&["network", "diagnose", "web"]);
        let is_healthy =
            diagnosis.stdout.contains("ok       tunnel to n3") && diagnosis.stdout.contains("3 tasks of web");
        (diagnosis.success && is_healthy, format!("{diagnosis:?}"))
    });
    wait_until("a worker describes the services and peers of the network", LIMIT, || {
        let format = "{{len .Peers}} {{len .Services.web.Tasks}}";
        let counts = cluster.host(2).run(&["network", "inspect", "-v", "-f", format, "green"]);
        (counts.stdout == "3 3\n", format!("{counts:?}"))
    });
    cluster.host(3).disconnect();
    wait_until("DNS does not return the disconnected node's task", LIMIT, || {
        let now = manager.look_up("ask.", "tasks.web");
        (now.len() == 2, format!("{now:?}"))
    });
    // A node updates its load balancer after its DNS records. The diagnosis waits for this update.
    drop(manager.run(&["network", "diagnose"]));
    let vip = manager.look_up("ask.", "web");
    let url = format!("http://{}:8000/", vip.first().unwrap());
    for _ in 0..10 {
        let answer = manager.inside("ask.", &["curl", "-s", "-m", "2", &url]);
        assert!(answer.contains("Hostname:"), "{answer}");
    }
    cluster.host(3).reconnect();
    for name in ["web", "ask"] {
        manager.await_replicas(name, "3/3");
    }
    wait_until("n3 only runs its two current tasks", LIMIT, || {
        let running = cluster.host(3).running();
        (running.len() == 2, format!("{running:?}"))
    });
    wait_until("every node resolves all three tasks again", LIMIT, || {
        let found: Vec<_> = cluster.hosts().map(|host| host.look_up("ask.", "tasks.web").len()).collect();
        (found == [3, 3, 3], format!("{found:?}"))
    });
    for host in cluster.hosts() {
        for address in host.look_up("ask.", "tasks.web") {
            await_response("Hostname:", || {
                host.inside("ask.", &["curl", "-sS", "-m", "2", &format!("http://{address}:8000/")])
            });
        }
    }
}

#[test]
fn traffic_between_nodes_is_encrypted_unless_disabled() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.ok(&["network", "create", "-d", "overlay", "secret"]);
    first.ok(&["network", "create", "-d", "overlay", "--opt", "encrypted=false", "open"]);
    for (name, network) in [("hidden", "secret"), ("visible", "open")] {
        let word = format!("WORD=the-word-of-{name}");
        first.ok(&[
            "service",
            "create",
            "-d",
            "--name",
            name,
            "--mode",
            "global",
            "--network",
            network,
            "--env",
            &word,
            "skep/whoami",
        ]);
        first.await_replicas(name, "2/2");
    }
    let capture = first.dir().join("capture");
    let file = capture.display().to_string();
    let started = first.dir().join("started").display().to_string();
    first.spawn("sh", &["-c", &format!("tcpdump -i eth0 -s 0 -U -w {file} 2> {started}")]);
    wait_until("tcpdump is capturing", LIMIT, || {
        let log = std::fs::read_to_string(&started).unwrap_or_default();
        (log.contains("listening on"), log)
    });
    // The manager sends the text to the worker, too.
    first.ok(&[
        "service",
        "create",
        "-d",
        "--name=late",
        "--mode=global",
        "--env=WORD=the-word-of-hidden",
        "skep/whoami",
    ]);
    first.await_replicas("late", "2/2");
    for name in ["hidden", "visible"] {
        let own = second.inside(name, &["hostname", "-I"]);
        let remote = await_addresses(first, name, &format!("tasks.{name}"), 2);
        let remote = remote.iter().find(|address| own.contains(*address)).unwrap_or_else(|| panic!("{remote:?} {own}"));
        let answer = await_response("Hostname:", || {
            first.inside(name, &["curl", "-s", "-m", "3", &format!("http://{remote}:8000/")])
        });
        assert!(answer.contains(&format!("the-word-of-{name}")), "{name}: {answer}");
        // Large datagrams arrive in fragments.
        let ran = first.inside(name, &["busybox", "ping", "-c", "2", "-W", "2", "-s", "60000", remote]);
        assert!(ran.contains("2 packets received"), "{name}: {ran}");
    }
    wait_until("the capture contains the unencrypted text", LIMIT, || {
        let bytes = std::fs::read(&capture).unwrap();
        let contains = |word: &[u8]| bytes.windows(word.len()).any(|window| window == word);
        assert!(!contains(b"the-word-of-hidden"), "the capture contains text from the encrypted network");
        (contains(b"the-word-of-visible"), format!("{} bytes", bytes.len()))
    });
}

#[test]
fn addresses_are_reused_but_never_assigned_twice() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let host = cluster.host(1);
    // The subnet has room for the gateway, one virtual IP and four tasks.
    host.ok(&["network", "create", "-d", "overlay", "--subnet", "10.50.0.0/29", "small"]);
    host.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "--network", "small", "skep/whoami"]);
    host.await_replicas("web", "4/4");
    let refused = host.fails(&["service", "scale", "-d", "web=5"]);
    assert!(refused.contains("network small (10.50.0.0/29) has 5 addresses, but"), "{refused}");
    let global = ["--name", "agent", "--mode", "global", "--endpoint-mode", "dnsrr", "--network", "small"];
    host.ok(&[&["service", "create", "-d"], &global[..], &["skep/whoami"]].concat());
    wait_until("tasks without an address report the full network", LIMIT, || {
        let list = host.ok(&["service", "ps", "--no-trunc", "agent"]);
        (list.matches("no free address in network small").count() == 3, list)
    });
    host.ok(&["service", "rm", "agent"]);
    let refused = host.fails(&["network", "rm", "small"]);
    assert!(refused.contains("in use by service web"), "{refused}");
    host.await_replicas("web", "4/4");
    // Update the service several times, and kill the leader during one update.
    for round in 0..3 {
        let leader = cluster.host(cluster.leader(1));
        let follower = cluster.hosts().find(|host| host.name() != leader.name()).unwrap();
        if round == 1 {
            leader.kill_daemon();
        }
        let env = format!("ROUND={round}");
        follower.ok(&[
            "service",
            "update",
            "-d",
            "--update-parallelism",
            "2",
            "--update-monitor",
            "100ms",
            "--env",
            &env,
            "web",
        ]);
        if round == 1 {
            leader.start_daemon();
        }
        follower.await_update("web", "completed");
        follower.await_replicas("web", "4/4");
        let tasks = follower.api().get("/tasks").unwrap().body;
        let running = tasks.as_array().unwrap().iter().filter(|task| task["Status"]["State"] == "running");
        let addresses: Vec<String> =
            running.map(|task| task["NetworksAttachments"][0]["Addresses"][0].as_str().unwrap().to_owned()).collect();
        let different: BTreeSet<_> = addresses.iter().collect();
        assert_eq!((addresses.len(), different.len()), (4, 4), "{addresses:?}");
    }
    host.ok(&["service", "rm", "web"]);
    cluster.await_no_container();
    wait_until("the network can be removed", LIMIT, || {
        let ran = host.run(&["network", "rm", "small"]);
        (ran.success, ran.stderr)
    });
    let list = host.ok(&["network", "ls"]);
    assert!(!list.contains("small") && list.contains("ingress"), "{list}");
}

#[test]
fn service_gets_the_virtual_ip_it_requests() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["network", "create", "-d", "overlay", "--subnet", "10.50.0.0/24", "wide"]);
    let create = |name, network: &str, mode: &[&str]| {
        host.run(&[&["service", "create", "-d", "--name", name, "--network", network], mode, &["skep/whoami"]].concat())
    };
    assert!(create("a", "name=wide,ip=10.50.0.77", &[]).success);
    for (network, mode, reason) in [
        ("name=wide,ip=10.50.0.77", "vip", "10.50.0.77 of network wide is in use"),
        ("name=wide,ip=10.51.0.1", "vip", "not a host address in subnet 10.50.0.0/24 of network wide"),
        ("name=wide,ip=x", "vip", "invalid IPv4 address"),
        ("name=wide,ip=10.50.0.78", "dnsrr", "dnsrr has no virtual address"),
    ] {
        let refused = create("b", network, &["--endpoint-mode", mode]);
        assert!(!refused.success && refused.stderr.contains(reason), "{network}: {refused:?}");
    }
    // The `docker` client has no `ip` key, and passes the address as `driver-opt`.
    assert!(create("b", "name=wide,driver-opt=ip=10.50.0.78", &[]).success);
    host.await_replicas("a", "1/1");
    host.await_replicas("b", "1/1");
    for (name, address) in [("a", "10.50.0.77"), ("b", "10.50.0.78")] {
        assert_eq!(host.look_up("b", name), [address.to_owned()].into());
        await_response("Hostname:", || {
            host.inside("b", &["curl", "-s", "-m", "3", &format!("http://{address}:8000/")])
        });
    }
    // A service keeps its fixed VIP unless an update sets a different address.
    host.ok(&["service", "update", "--force", "a"]);
    assert_eq!(host.look_up("b", "a"), ["10.50.0.77".to_owned()].into());
    host.ok(&["service", "update", "--network-rm", "wide", "--network-add", "name=wide,ip=10.50.0.79", "a"]);
    assert_eq!(host.look_up("b", "a"), ["10.50.0.79".to_owned()].into());
}

/// Tests a node whose addresses have changed from IPv4 to IPv6, or the other way round, while its
/// daemon was not running.
#[test]
fn vxlan_device_is_recreated_if_the_address_family_changes() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.ok(&["network", "create", "-d", "overlay", "--opt", "encrypted=false", "open"]);
    let create = ["service", "create", "-d", "--name", "web", "--mode", "global", "--network", "open", "skep/whoami"];
    first.ok(&create);
    first.await_replicas("web", "2/2");
    let own = second.inside("web", &["hostname", "-I"]);
    let response = || first.inside("web", &["curl", "-s", "-m", "1", &format!("http://{}:8000/", own.trim())]);
    wait_until("the other node's task responds", LIMIT, || (response().contains("Hostname:"), response()));
    second.kill_daemon();
    let overlay = format!("--net={}", second.dir().join("run/overlay/netns").display());
    let swap = "ip link del vxlan0; ip link add vxlan0 type vxlan id 7 dstport 4790 local ::1 nolearning";
    let ran = second.exec("nsenter", &[&overlay, "sh", "-c", swap]);
    assert!(ran.success && !response().contains("Hostname:"), "{ran:?}");
    second.start_daemon();
    wait_until("the other node's task responds again", LIMIT, || (response().contains("Hostname:"), second.log()));
}

#[test]
fn network_can_be_recreated_right_after_its_removal() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    for _ in 0..4 {
        host.ok(&["network", "create", "-d", "overlay", "--opt", "encrypted=false", "open"]);
        let create =
            ["service", "create", "-d", "--name", "web", "--replicas", "8", "--network", "open", "skep/whoami"];
        host.ok(&create);
        host.await_replicas("web", "8/8");
        // The kernel frees the removed tasks' network namespaces asynchronously.
        host.ok(&["service", "rm", "web"]);
        wait_until("the network can be removed", LIMIT, || {
            let ran = host.run(&["network", "rm", "open"]);
            (ran.success, ran.stderr)
        });
    }
    assert!(!host.log().contains("cannot configure the overlay networks"), "{}", host.log());
}

/// Tests that nodes learn a peer's new address from the managers, without any packet from the peer.
#[test]
fn node_is_reachable_after_its_address_changed() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (manager, moved) = (cluster.host(1), cluster.host(2));
    cluster.hosts().for_each(Host::start_daemon);
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    let token = manager.ok(&["swarm", "join-token", "-q", "worker"]);
    // Without `--advertise-addr`, the node's address may change.
    moved.ok(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", manager.addr())]);
    let constraint = format!("node.hostname=={}", moved.name());
    for (network, flags) in [("green", &[][..]), ("plain", &["--opt", "encrypted=false"])] {
        manager.ok(&[&["network", "create", "-d", "overlay", "--attachable"], flags, &[network]].concat());
        let create = ["service", "create", "-d", "--name", network, "--network", network, "--constraint", &constraint];
        manager.ok(&[&create[..], &["skep/whoami"]].concat());
        manager.await_replicas(network, "1/1");
    }
    // Deleting the primary address may also delete the secondary one, so add the new address twice.
    let add = "ip addr replace 10.77.0.77/24 dev eth0";
    let changed = moved.exec("sh", &["-c", &format!("{add} && ip addr del 10.77.0.2/24 dev eth0 && {add}")]);
    assert!(changed.success, "{changed:?}");
    wait_until("the manager knows the node's new address", LIMIT, || {
        let node = manager.ok(&["node", "inspect", moved.name()]);
        (node.contains("\"Addr\": \"10.77.0.77\"") && node.contains("\"State\": \"ready\""), node)
    });
    for network in ["green", "plain"] {
        manager.await_replicas(network, "1/1");
        let name = format!("ask-{network}");
        manager.ok(&["run", "-d", "--name", &name, "--network", network, "skep/whoami"]);
        let address = manager.look_up(&name, network).into_iter().next().unwrap();
        let answer = manager.inside(&name, &["curl", "-s", "-m", "10", &format!("http://{address}:8000/")]);
        assert!(answer.contains("Hostname:"), "{network}: {answer}\n{}", moved.log());
        manager.ok(&["rm", "-f", &name]);
    }
    let own = |host: &Host| host.docker(&["info", "--format", "{{.Swarm.NodeAddr}}"]);
    assert_eq!(own(moved).trim(), "10.77.0.77");
    // The leader must report its advertised address, not a loopback address.
    let leader = manager.ok(&["node", "inspect", "self"]);
    assert!(leader.contains("\"Addr\": \"10.77.0.1\""), "{leader}");
}

#[test]
fn tasks_resolve_by_host_name_and_short_id() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.ok(&["network", "create", "-d", "overlay", "green"]);
    let options = ["--name", "kv", "--mode", "global", "--network", "green", "-p", "8080:8000"];
    host.ok(
        &[&["service", "create", "-d", "--hostname", "kv-{{.Node.Hostname}}"], &options[..], &["skep/whoami"]].concat()
    );
    host.await_replicas("kv", "2/2");
    let id = cluster.host(2).ok(&["ps", "-q"]).trim()[..12].to_owned();
    wait_until("the other node's task resolves by both names", LIMIT, || {
        let [by_host, by_id] = ["kv-n2", &id].map(|name| host.look_up("kv.", name));
        (by_host.len() == 1 && by_host == by_id, format!("{by_host:?} {by_id:?}"))
    });
    // A container's own host name must not resolve to its address in the ingress network.
    let container = host.data().join("containers").join(host.ok(&["ps", "-q", "--no-trunc"]).trim());
    let own = std::fs::read_to_string(container.join("hosts")).unwrap();
    let address = await_addresses(host, "kv.", "kv-n1", 1).into_iter().next().unwrap();
    assert!(own.contains(&format!("{address}\tkv-n1")), "{address}: {own}");
}
