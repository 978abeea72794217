//! Tests a cluster whose network carries smaller packets than the hosts' interfaces.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_for, wait_until, within_network_of};

use crate::networking::data_path::{addresses_of, assert_data_arrives, create_global_service, pid_of};

/// Sends a stream and a datagram from `entry` to its published port 7000, and back from `task`.
fn assert_published_port_echoes(entry: &Host, task: u32) {
    let listener = within_network_of(task, || TcpListener::bind("0.0.0.0:7000").unwrap());
    let connect = || TcpStream::connect((entry.addr(), 7000)).map_err(|error| error.to_string());
    let client = wait_for("the port is published", LIMIT, || entry.within_network(connect));
    let (server, _) = listener.accept().unwrap();
    for (mut from, mut to) in [(&client, &server), (&server, &client)] {
        from.set_write_timeout(Some(LIMIT)).unwrap();
        to.set_read_timeout(Some(LIMIT)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || from.write_all(&vec![7; 1 << 20]).unwrap());
            to.read_exact(&mut vec![0; 1 << 20]).expect("the stream arrives");
        });
    }
    let server = within_network_of(task, || UdpSocket::bind("0.0.0.0:7000").unwrap());
    let client = entry.within_network(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    [&server, &client].iter().for_each(|socket| socket.set_read_timeout(Some(LIMIT)).unwrap());
    // The largest datagram that a container sends in one packet.
    let mut datagram = [7; 1392];
    client.send_to(&datagram, (entry.addr(), 7000)).unwrap();
    let (len, sender) = server.recv_from(&mut datagram).expect("the datagram arrives");
    server.send_to(&datagram[..len], sender).unwrap();
    assert_eq!(client.recv(&mut datagram).expect("the reply arrives"), datagram.len());
}

#[test]
fn large_transfers_follow_a_path_that_shrinks_and_drops_icmp() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [first, far, near] = [1, 2, 3].map(|number| cluster.host(number));
    let unrelated = "ip tuntap add tailscale0 mode tun && ip link set tailscale0 mtu 1280 up";
    assert!(first.exec("sh", &["-c", unrelated]).success);
    cluster.limit_path_mtu(2, 1400);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    let ingress = "network create -d overlay --ingress --opt encrypted=false ingress";
    first.ok(&["network", "rm", "ingress"]);
    first.ok(&ingress.split(' ').collect::<Vec<_>>());
    for (name, encrypted) in [("hidden", true), ("open", false)] {
        create_global_service(first, name, name, &["--ipv6", "--opt", &format!("encrypted={encrypted}")]);
    }
    let create =
        "service create -d --name web --constraint node.hostname==n2 -p 7000:7000 -p 7000:7000/udp skep/whoami";
    first.ok(&create.split(' ').collect::<Vec<_>>());
    first.await_replicas("web", "1/1");
    assert!(first.inside("hidden", &["ip", "link", "show", "eth0"]).contains("mtu 1420"));

    for bytes in [1400, 1280] {
        cluster.limit_path_mtu(2, bytes);
        for (host, peer, bytes) in [(first, far, bytes), (far, first, bytes), (first, near, 1500)] {
            wait_until("the diagnosis shows the path MTU", LIMIT, || {
                let diagnosis = host.run(&["network", "diagnose"]).stdout;
                let is_shown = |bytes| diagnosis.contains(&format!("({}:4789), path MTU {bytes}", peer.addr()));
                (is_shown(bytes) || is_shown(bytes + 4), diagnosis)
            });
        }
        // Only the node behind the small link is not reached through VXLAN.
        for (host, peer, device) in [(first, far, "wire0"), (far, first, "wire0"), (first, near, "vxlan0")] {
            let netns = format!("--net={}", host.dir().join("run/overlay/netns").display());
            let address = addresses_of(peer, "open")[0].to_string();
            wait_until("the route follows the path", LIMIT, || {
                let route = host.exec("nsenter", &[&netns, "ip", "route", "get", &address]).stdout;
                (route.contains(device), route)
            });
        }
        for name in ["hidden", "open"] {
            for address in addresses_of(far, name) {
                assert_data_arrives(pid_of(first, name), pid_of(far, name), address);
            }
        }
        assert_published_port_echoes(first, pid_of(far, "web"));
    }
}
