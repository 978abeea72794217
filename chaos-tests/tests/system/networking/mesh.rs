//! Tests the routing mesh: every node must serve published ports, and tasks must see the client's
//! own address.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, skip, wait_until, within_network_of};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::readiness::{await_backends, await_response};

#[test]
fn every_node_serves_a_published_port_and_preserves_the_client_address() {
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
        "2",
        "--publish",
        "8080:8000",
        "--constraint",
        "node.hostname!=n1",
        "--replicas-max-per-node",
        "1",
        "skep/whoami",
    ]);
    manager.await_replicas("web", "2/2");
    // Send requests through nodes with and without a task.
    for (entry_node, from) in [(1, 2), (2, 3), (3, 1), (1, 3)] {
        let url = format!("http://{}:8080/", cluster.host(entry_node).addr());
        wait_until("the published port responds", LIMIT, || {
            let answer = cluster.host(from).curl(&url);
            (
                answer.contains(&format!("RemoteAddr: {}:", cluster.host(from).addr())),
                format!("{url} from n{from}: {answer}"),
            )
        });
    }
    // Requests are distributed between both replicas.
    await_backends(2, || cluster.host(2).curl(&format!("http://{}:8080/", manager.addr())));
    let answers: BTreeSet<String> = (0..8)
        .map(|_| cluster.host(2).curl(&format!("http://{}:8080/", manager.addr())))
        .filter_map(|answer| answer.lines().next().map(str::to_owned))
        .collect();
    assert_eq!(answers.len(), 2, "{answers:?}");
    // Processes on a node can reach the published port at any address of that node.
    for url in ["http://127.0.0.1:8080/".to_owned(), format!("http://{}:8080/", manager.addr())] {
        assert!(manager.curl(&url).contains("Hostname:"), "{url}");
    }
    // A client that has closed its sending side can wait for its answer as long as any other.
    let has_long_timeout = || {
        let read = |state| std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{state}"));
        read("close_wait").unwrap() == read("established").unwrap()
    };
    assert!(manager.within_network(has_long_timeout) && manager.within_overlay(has_long_timeout));
    manager.ok(&["service", "rm", "web"]);
    cluster.await_no_container();
    wait_until("the interface of the routing mesh is removed", LIMIT, || {
        let links = cluster.host(2).exec("ip", &["-br", "link"]).stdout;
        (!links.contains("skep-mesh"), links)
    });
}

#[test]
fn connections_from_one_client_port_through_different_nodes_stay_apart() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let client = cluster.host(1);
    client.ok(&["service", "create", "-q", "--constraint", "node.hostname==n3", "-p", "8080:8000", "skep/whoami"]);
    for node in cluster.hosts() {
        await_response("Hostname:", || client.curl(&format!("http://{}:8080/", node.addr())));
    }

    let connect = |node: &Host| {
        let address = |host: &Host, port| SockAddr::from(SocketAddr::new(host.addr().parse().unwrap(), port));
        let socket = client.within_network(|| Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
        socket.set_reuse_address(true).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket.bind(&address(client, 20_000)).unwrap();
        socket.connect_timeout(&address(node, 8080), LIMIT).unwrap();
        socket
    };
    // All three connections are open before the first one is used.
    let sockets: Vec<Socket> = cluster.hosts().map(connect).collect();
    for mut socket in sockets {
        socket.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        assert!(answer.contains(&format!("RemoteAddr: {}:", client.addr())), "{answer}");
    }
}

#[test]
fn published_port_uses_the_requested_address_and_belongs_to_one_service() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.ok(&["service", "create", "-d", "--name", "local", "--publish", "127.0.0.1:8080:8000", "skep/whoami"]);
    first.ok(&["service", "create", "-d", "--name", "any", "-p", "8000", "-p", "0.0.0.0:8081:8000", "skep/whoami"]);
    first.await_replicas("local", "1/1");
    first.await_replicas("any", "1/1");
    wait_until("the port responds on the loopback address", LIMIT, || {
        let answer = first.curl("http://127.0.0.1:8080/");
        (answer.contains("Hostname:"), answer)
    });
    let ran = second.exec("curl", &["-sS", "-m", "1", &format!("http://{}:8080/", first.addr())]);
    assert!(!ran.success && !ran.stdout.contains("Hostname"), "{ran:?}");
    let port = first.ok(&["service", "inspect", "--format", "{{json .Endpoint.Ports}}", "any"]);
    let port: serde_json::Value = serde_json::from_str(&port).unwrap();
    let number = port[0]["PublishedPort"].as_u64().unwrap();
    assert!((30_000..=32_767).contains(&number), "{port}");
    wait_until("the automatically assigned port responds", LIMIT, || {
        let answer = first.curl(&format!("http://{}:{number}/", second.addr()));
        (answer.contains("Hostname:"), answer)
    });
    wait_until("the port on 0.0.0.0 responds", LIMIT, || {
        let answer = first.curl(&format!("http://{}:8081/", second.addr()));
        (answer.contains("Hostname:"), answer)
    });
    let taken = format!("{number}:80");
    let refused = first.fails(&["service", "create", "-d", "--name", "late", "--publish", &taken, "skep/whoami"]);
    assert!(refused.contains("already in use by service 'any'"), "{refused}");
    for (flags, expected) in [(&["-p", &taken][..], "the service any publishes it"), (&["-p", "8080:80"], "local")] {
        let run = [&["run", "-d"], flags, &["skep/whoami"]].concat();
        assert!(first.fails(&run).contains(expected), "{flags:?}");
    }
    // A container can publish the same port as a service if it uses another host address.
    let address = format!("{}:8080:8000", first.addr());
    first.ok(&["run", "-d", "--name", "beside", "-p", &address, "skep/whoami"]);
    first.ok(&["rm", "-f", "beside"]);
    // An automatically assigned port stays the same after an update. Once it is unpublished,
    // another service can use it.
    first.ok(&["service", "update", "-d", "--label", "a=1", "any"]);
    let again = first.ok(&["service", "inspect", "--format", "{{json .Endpoint.Ports}}", "any"]);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&again).unwrap()[0]["PublishedPort"],
        port[0]["PublishedPort"]
    );
    first.ok(&["service", "update", "-d", "--publish-rm", "8000", "any"]);
    first.ok(&["service", "create", "-d", "--name", "late", "--publish", &taken, "skep/whoami"]);
    // A task in the host's network opens its ports on the host.
    first.ok(&["service", "create", "-d", "--name", "bare", "--mode", "global", "--network", "host", "skep/whoami"]);
    first.await_replicas("bare", "2/2");
    await_response("Hostname:", || second.curl(&format!("http://{}:8000/", first.addr())));
}

#[test]
fn service_reaches_its_host() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    // Skep does not need the program `nft`, which is missing on many hosts.
    assert!(host.exec("sh", &["-c", "mount --bind /bin/false $(which nft)"]).success);
    host.import_busybox();
    let served = host.dir().join("served");
    std::fs::create_dir(&served).unwrap();
    std::fs::write(served.join("page"), "from the host").unwrap();
    host.spawn("busybox", &["httpd", "-f", "-p", "7070", "-h", served.to_str().unwrap()]);
    host.ok(&["network", "create", "-d", "overlay", "back"]);
    let create = ["service", "create", "-d", "--name", "web", "--network", "back", "--host", "gate:host-gateway"];
    host.ok(&[&create[..], &["busybox", "sleep", "1000"]].concat());
    host.await_replicas("web", "1/1");
    // The address of the default bridge only exists once a container has used it.
    host.ok(&["run", "--rm", "busybox", "true"]);
    let running = host.running();
    let (_, pid) = running.iter().find(|(name, _)| name.starts_with("web.")).unwrap();
    let names = std::fs::read_to_string(format!("/proc/{pid}/root/etc/hosts")).unwrap();
    let gateway = names.lines().find(|line| line.ends_with("gate")).and_then(|line| line.split_whitespace().next());
    for address in [gateway.unwrap_or_else(|| panic!("{names}")), "172.17.0.1"] {
        let url = format!("http://{address}:7070/page");
        wait_until(&format!("{url} answers"), LIMIT, || {
            let answer = host.inside("web", &["curl", "-s", "-m", "2", &url]);
            (answer == "from the host", answer)
        });
    }
}

/// Starts a UDP server in a container's network that replies with the sender's address. The server
/// stops after 5 idle seconds.
fn echo(pid: u32, port: u16) -> std::thread::JoinHandle<()> {
    let socket = within_network_of(pid, || UdpSocket::bind(("0.0.0.0", port)).unwrap());
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(from.to_string().as_bytes(), from).unwrap();
        }
    })
}

#[test]
fn automatic_rollback_restores_the_published_port() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let create = ["service", "create", "-d", "--name", "web", "--publish", "8081:8000", "--update-monitor", "2s"];
    host.ok(&[&create[..], &["--update-failure-action", "rollback", "skep/whoami"]].concat());
    host.await_replicas("web", "1/1");
    let change = ["--publish-rm", "8000", "--publish-add", "8082:8000", "--entrypoint", "/not-there"];
    host.ok(&[&["service", "update", "-d"], &change[..], &["web"]].concat());
    host.await_update("web", "rollback_completed");
    let answers = |port: u16| host.curl(&format!("http://{}:{port}/", host.addr())).contains("Hostname:");
    wait_until("only the original port is published", LIMIT, || {
        ((answers(8081), answers(8082)) == (true, false), host.log())
    });
}

/// Waits until every node forwards a published TCP port to both tasks of its service.
fn await_mesh(cluster: &TestCluster, port: u16) {
    for host in cluster.hosts() {
        await_backends(2, || host.curl(&format!("http://{}:{port}/", host.addr())));
    }
}

#[test]
fn datagrams_reach_a_published_port_through_any_node() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    let create = ["service", "create", "-d", "--name", "echo", "--constraint", "node.hostname!=n1", "--mode", "global"];
    manager.ok(&[&create[..], &["--publish", "9000:9000/udp", "--publish", "8080:8000", "skep/whoami"]].concat());
    manager.await_replicas("echo", "2/2");
    await_mesh(&cluster, 8080);
    let pid = |number: usize| u32::try_from(cluster.host(number).running()[0].1).unwrap();
    let servers = [echo(pid(2), 9000), echo(pid(3), 9000)];
    // Keep all sockets open, so that each one gets a different port.
    let mut sockets = Vec::new();
    for entry_node in 1..=3 {
        let client = cluster.host(if entry_node == 3 { 2 } else { 3 });
        let answers: BTreeSet<String> = (0..4)
            .map(|_| {
                let socket = client.within_network(|| UdpSocket::bind((client.addr(), 0)).unwrap());
                socket.set_read_timeout(Some(LIMIT)).unwrap();
                socket.send_to(b"who am I?", (cluster.host(entry_node).addr(), 9000)).unwrap();
                let mut buffer = [0; 64];
                let (len, from) = socket.recv_from(&mut buffer).expect("the server replies");
                assert_eq!(from.ip().to_string(), cluster.host(entry_node).addr());
                let seen = String::from_utf8_lossy(&buffer[..len]).into_owned();
                assert_eq!(seen, socket.local_addr().unwrap().to_string(), "the task sees the client's address");
                sockets.push(socket);
                seen
            })
            .collect();
        assert_eq!(answers.len(), 4);
    }
    drop(servers.map(std::thread::JoinHandle::join));
}

/// Tests a UDP client that never pauses, so that its entry in the kernel's connection tracking
/// table does not expire.
#[test]
fn udp_client_reaches_a_service_again_after_scaling_to_zero_and_back() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let [manager, client] = [1, 2].map(|number| cluster.host(number));
    let create = ["service", "create", "-d", "--name", "echo", "--constraint", "node.hostname==n1"];
    manager.ok(&[&create[..], &["--publish", "9000:9000/udp", "skep/whoami"]].concat());
    let socket = client.within_network(|| UdpSocket::bind((client.addr(), 0)).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let is_answered = || {
        socket.send_to(b"hello", (manager.addr(), 9000)).unwrap();
        socket.recv_from(&mut [0; 64]).is_ok()
    };
    for replicas in ["1", "0", "1"] {
        manager.ok(&["service", "scale", "-d", &format!("echo={replicas}")]);
        manager.await_replicas("echo", &format!("{replicas}/{replicas}"));
        let tasks = manager.running();
        if replicas == "0" {
            wait_until("the task has stopped", LIMIT, || {
                let running = manager.running();
                (!is_answered() && running.is_empty(), format!("{running:?}"))
            });
            (0..10).for_each(|_| assert!(!is_answered()));
        } else {
            drop(echo(u32::try_from(tasks[0].1).unwrap(), 9000));
            wait_until("the service answers", Duration::from_secs(20), || (is_answered(), replicas.to_owned()));
        }
    }
}

/// Opens an SCTP socket. Fails if the kernel does not support SCTP.
fn sctp() -> std::io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::from(nix::libc::IPPROTO_SCTP)))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    Ok(socket)
}

#[test]
fn sctp_reaches_a_published_port_through_any_node() {
    require_root!();
    if let Err(error) = sctp() {
        return skip(&format!("this kernel has no SCTP: {error}"));
    }
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    let create = ["service", "create", "-d", "--name", "web", "--constraint", "node.hostname!=n1", "--mode", "global"];
    manager.ok(&[&create[..], &["--publish", "9000:9000/sctp", "--publish", "9000:8000", "skep/whoami"]].concat());
    manager.await_replicas("web", "2/2");
    await_mesh(&cluster, 9000);
    let address = |text: &str, port: u16| SockAddr::from(SocketAddr::new(text.parse().unwrap(), port));
    for number in [2, 3] {
        let pid = u32::try_from(cluster.host(number).running()[0].1).unwrap();
        let listener = within_network_of(pid, || sctp().unwrap());
        listener.bind(&address("0.0.0.0", 9000)).unwrap();
        listener.listen(8).unwrap();
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = listener.accept() {
                stream.write_all(from.as_socket().unwrap().to_string().as_bytes()).unwrap();
            }
        });
    }
    for entry_node in 1..=3 {
        let client = cluster.host(if entry_node == 3 { 2 } else { 3 });
        for _ in 0..4 {
            let mut stream = client.within_network(|| sctp().unwrap());
            stream.connect(&address(cluster.host(entry_node).addr(), 9000)).unwrap();
            let mut seen = [0; 64];
            let len = stream.read(&mut seen).expect("the server replies");
            let own = stream.local_addr().unwrap().as_socket().unwrap();
            assert_eq!(own.ip().to_string(), client.addr());
            assert_eq!(String::from_utf8_lossy(&seen[..len]), own.to_string(), "the task sees the client's address");
        }
    }
}

/// Returns the firewall rules in a host's overlay namespace.
fn rules(host: &Host) -> String {
    let netns = host.dir().join("run/overlay/netns").display().to_string();
    let list =
        |family| host.exec("nsenter", &[&format!("--net={netns}"), "nft", "-n", "list", "table", family, "skep"]);
    list("ip").stdout + &list("ip6").stdout
}

/// Waits until `nft monitor` has subscribed to the changes of a host's rules.
fn await_monitor(host: &Host) {
    wait_until("nft monitors the rules", LIMIT, || {
        let found = host.exec("pgrep", &["-f", &format!("^nft -I {} monitor", host.dir().display())]).stdout;
        let pid = found.trim();
        let sockets = std::fs::read_to_string(format!("/proc/{pid}/net/netlink")).unwrap_or_default();
        // The third and fourth columns contain the PID and the multicast groups of a socket.
        let is_subscribed = |line: &str| {
            let mut columns = line.split_whitespace().skip(2);
            columns.next() == Some(pid) && columns.next() != Some("00000000")
        };
        (sockets.lines().any(is_subscribed), sockets)
    });
}

/// Removes a service, and waits until the host's rules no longer contain its virtual IPs. They stay
/// until the managers have deleted all tasks of the service.
fn remove_service(host: &Host, name: &str) {
    let service = host.api().get(&format!("/services/{name}")).unwrap().body;
    let vips = service["Endpoint"]["VirtualIPs"].as_array().unwrap();
    let vips: Vec<&str> = vips.iter().filter_map(|vip| vip["Addr"].as_str()?.split('/').next()).collect();
    host.ok(&["service", "rm", name]);
    wait_until("the virtual IPs are removed from the rules", LIMIT, || {
        let ruleset = rules(host);
        let has_vip = ruleset.split([' ', ',', '\t', '\n']).any(|word| vips.contains(&word));
        (!has_vip, format!("{vips:?}: {ruleset}"))
    });
}

#[test]
fn incrementally_updated_rules_equal_rebuilt_rules() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.ok(&["network", "create", "-d", "overlay", "--ipv6", "green"]);
    let create = ["service", "create", "-d", "--name", "a", "--network", "green", "--replicas", "4"];
    host.ok(&[&create[..], &["--publish", "8080:8000", "--publish", "9000:9000/udp", "skep/whoami"]].concat());
    host.await_replicas("a", "4/4");
    // Record which programs change the rules. The daemon should make all changes itself, without
    // running `nft`.
    //
    // `-I` only puts the host's directory into the monitor's command line, so that the cluster's
    // cleanup finds and kills the process.
    let (dir, monitor) = (host.dir().display(), host.dir().join("generations"));
    let line = format!("exec nsenter --net={dir}/run/overlay/netns nft -I {dir} monitor > {}", monitor.display());
    host.spawn("sh", &["-c", &line]);
    await_monitor(host);
    // Create services, scale them to zero and back, and remove them.
    let other = ["service", "create", "-d", "--name", "b", "--network", "green", "--replicas", "1"];
    host.ok(&[&other[..], &["--publish", "8081:8000", "skep/whoami"]].concat());
    host.await_replicas("b", "1/1");
    for (replicas, replicas_b) in [(4, 0), (7, 2), (2, 0), (5, 1), (3, 3)] {
        host.ok(&["service", "scale", "-d", &format!("a={replicas}"), &format!("b={replicas_b}")]);
        host.await_replicas("a", &format!("{replicas}/{replicas}"));
        host.await_replicas("b", &format!("{replicas_b}/{replicas_b}"));
    }
    remove_service(host, "b");
    // Wait until the rules only contain the remaining tasks. Each task has two interfaces, each
    // with an IPv4 and an IPv6 address.
    let settled = |host: &Host| {
        let (ruleset, links) = (rules(host), host.running().len() * 2);
        let own = ruleset.matches("\"skv").count() - ruleset.matches("\"skv*").count();
        (ruleset.contains("mod 3 map") && own == links * 2, format!("{links} links: {ruleset}"))
    };
    let task_count = || cluster.hosts().map(|host| host.running().len()).sum::<usize>();
    wait_until("three tasks are left", LIMIT, || (task_count() == 3, task_count().to_string()));
    wait_until("the rules only contain the remaining tasks", LIMIT, || settled(host));
    let generations = std::fs::read_to_string(&monitor).unwrap_or_default();
    let by_daemon = generations.lines().filter(|line| line.contains("new generation") && !line.contains("(nft)"));
    assert!(by_daemon.count() > 10, "the daemon changes rules itself:\n{generations}");
    assert!(!generations.contains("(nft)"), "the daemon must not run nft:\n{generations}");
    for host in cluster.hosts() {
        assert!(!host.log().contains("cannot configure the overlay networks"), "{}", host.log());
    }
    let before = rules(host);
    for _ in 0..6 {
        assert!(host.curl(&format!("http://{}:8080/", host.addr())).contains("Hostname:"));
    }
    host.kill_daemon();
    host.start_daemon();
    wait_until("the daemon has restored its networks", LIMIT, || {
        let log = host.log();
        (log.matches("overlay packet forwarding is ready").count() > 1, log)
    });
    let sorted = |text: &str| {
        let mut words: Vec<String> = text.split([',', '{', '}', '\n']).map(|word| word.trim().to_owned()).collect();
        words.sort();
        words
    };
    wait_until("the rebuilt rules equal the previous ones", LIMIT, || {
        let after = rules(host);
        (sorted(&before) == sorted(&after), format!("before: {before}\nafter: {after}"))
    });
}

/// Returns a forged VXLAN packet that contains a UDP datagram with the given addresses.
fn forged_packet(macs: [[u8; 6]; 2], from: Ipv4Addr, to: Ipv4Addr, port: u16) -> Vec<u8> {
    const VNI: [u8; 8] = [0x08, 0, 0, 0, 0, 0x10, 0, 0];
    let word = b"forged";
    let mut ip = [0x45, 0, 0, 0, 0, 1, 0, 0, 64, 17, 0, 0].to_vec();
    ip.extend(from.octets().into_iter().chain(to.octets()));
    ip[3] = u8::try_from(20 + 8 + word.len()).unwrap();
    let sum: u32 = ip.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let udp = [4000_u16, port, u16::try_from(8 + word.len()).unwrap(), 0].map(u16::to_be_bytes);
    let [to, from] = macs;
    [&VNI[..], &to, &from, &[0x08, 0], &ip, udp.as_flattened(), word].concat()
}

#[test]
fn unencrypted_ingress_network_only_accepts_client_traffic() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    manager.ok(&["network", "rm", "--force", "ingress"]);
    manager.ok(&["network", "create", "--ingress", "--opt", "encrypted=false", "entry"]);
    manager.ok(&["network", "create", "-d", "overlay", "secret"]);
    let create = ["service", "create", "-d", "--name", "web", "--mode", "global", "--constraint", "node.hostname!=n1"];
    manager.ok(&[&create[..], &["--publish", "8080:8000", "--network", "secret", "skep/whoami"]].concat());
    manager.await_replicas("web", "2/2");
    for (entry_node, from) in [(1, 2), (2, 3), (3, 1), (1, 3)] {
        let (url, from) = (format!("http://{}:8080/", cluster.host(entry_node).addr()), cluster.host(from));
        let seen = format!("RemoteAddr: {}:", from.addr());
        wait_until("the published port responds", LIMIT, || {
            let answer = from.curl(&url);
            (answer.contains(&seen), format!("{url} from {}: {answer}", from.name()))
        });
    }
    // The third host acts as a compromised node and sends forged VXLAN packets.
    let mac = |host: &Host| {
        let netns = format!("--net={}", host.dir().join("run/overlay/netns").display());
        let link = host.exec("nsenter", &[&netns, "ip", "-o", "link", "show", "vxlan0"]).stdout;
        let mac = link.split("link/ether ").nth(1).unwrap_or_else(|| panic!("{link}"));
        let bytes: Vec<u8> = mac[..17].split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
        <[u8; 6]>::try_from(bytes).unwrap()
    };
    let (attacker, victim) = (cluster.host(3), cluster.host(2));
    let macs = [mac(victim), mac(attacker)];
    let tasks = manager.api().get("/tasks").unwrap().body;
    let pid = u32::try_from(victim.running()[0].1).unwrap();
    let task = tasks.as_array().unwrap().iter().find(|task| task["Status"]["ContainerStatus"]["PID"] == pid).unwrap();
    let address = |network: &str| -> Ipv4Addr {
        let attachments = task["NetworksAttachments"].as_array().unwrap();
        let attachment =
            attachments.iter().find(|attachment| attachment["Network"]["Spec"]["Name"] == network).unwrap();
        attachment["Addresses"][0].as_str().unwrap().split('/').next().unwrap().parse().unwrap()
    };
    let listen = || {
        let socket = UdpSocket::bind(("0.0.0.0", 7000)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        socket
    };
    let receivers = [within_network_of(pid, listen), manager.within_network(listen)];
    let sender = attacker.within_network(|| UdpSocket::bind((attacker.addr(), 0)).unwrap());
    let (client, other): (Ipv4Addr, Ipv4Addr) = (attacker.addr().parse().unwrap(), manager.addr().parse().unwrap());
    for (case, from, to, taken) in [
        ("client to ingress network", client, address("entry"), true),
        ("task to external host", address("entry"), other, false),
        ("client to external host", client, other, false),
        ("client to encrypted network", client, address("secret"), false),
        ("within the encrypted network", address("secret"), address("secret"), false),
        ("task to encrypted network", address("entry"), address("secret"), false),
    ] {
        sender.send_to(&forged_packet(macs, from, to, 7000), (victim.addr(), 4790)).unwrap();
        let has_arrived = receivers.iter().any(|receiver| receiver.recv(&mut [0; 64]).is_ok());
        assert_eq!(has_arrived, taken, "{case}: from {from} to {to}");
    }
}

/// Tests failures that managers cannot handle: a firewall that only blocks the data path, and a
/// lost node in a cluster without a leader.
#[test]
fn requests_avoid_unreachable_nodes() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    first.ok(&["service", "create", "-d", "--name", "web", "--mode", "global", "-p", "8080:8000", "skep/whoami"]);
    first.await_replicas("web", "3/3");
    let answers = |from: &Host, at: &Host| {
        let url = format!("http://{}:8080/", at.addr());
        let failed = (0..12).filter(|_| !from.curl(&url).contains("Hostname:")).count();
        (failed == 0, format!("{failed} of 12 requests failed"))
    };
    wait_until("all requests succeed", LIMIT, || answers(third, first));
    let rule = "nft add table inet block; nft 'add chain inet block in { type filter hook input priority 0; }';
                nft add rule inet block in udp dport 4789 drop";
    assert!(second.exec("sh", &["-c", rule]).success);
    wait_until("requests avoid the node behind a firewall", LIMIT, || answers(third, first));
    wait_until("node ls reports the blocked port", LIMIT, || {
        let nodes = first.ok(&["node", "ls"]);
        (nodes.contains("no answer on UDP port 4789 from n2: check the firewalls"), nodes)
    });
    // Wait for the log line, because `node ls` may have shown the report of another node.
    wait_until("the node logs the problem", LIMIT, || {
        let log = first.log();
        (log.contains("requests go to other nodes"), log)
    });
    assert!(second.exec("nft", &["delete", "table", "inet", "block"]).success);
    wait_until("node ls reports no problem", LIMIT, || {
        let nodes = first.ok(&["node", "ls"]);
        (!nodes.contains("PROBLEM"), nodes)
    });
    // With only one of two managers, there is no leader.
    second.disconnect();
    wait_until("requests avoid the lost node without a leader", LIMIT, || answers(first, third));
    wait_until("the manager reports that there is no leader", LIMIT, || {
        let stderr = first.fails(&["service", "ls"]);
        (stderr.contains("does not have a leader"), stderr)
    });
    second.reconnect();
}
