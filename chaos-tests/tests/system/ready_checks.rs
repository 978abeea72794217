//! Tests `x-ready` with a service of which one replica serves at a time.

use std::fs;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _};
use std::net::TcpStream;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_for, within_network_of};

use crate::readiness::await_response;

/// Each replica greets with its name, and then keeps the connection open without a word.
const COMPOSE: &str = r#"
name: shop
services:
  db:
    image: busybox
    init: true
    hostname: db-{{.Task.Slot}}
    command: [nc, -ll, -p, "5432", -e, sh, -c, "hostname; cat"]
    ports: ["5432:5432"]
    x-ready: {test: test -e /tmp/primary, interval: 200ms}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1, constraints: [node.role==worker]}}
  client:
    image: busybox
    init: true
    command: [sleep, "9999"]
    deploy: {placement: {constraints: [node.role==manager]}}
"#;

/// Returns the host and the container of a replica.
fn find(cluster: &TestCluster, slot: u32) -> (&Host, String) {
    wait_for("the replica runs", LIMIT, || {
        let own =
            |host: &Host| host.running().into_iter().find(|(name, _)| name.starts_with(&format!("shop_db.{slot}.")));
        cluster.hosts().find_map(|host| Some((host, own(host)?.0))).ok_or_else(String::new)
    })
}

/// Opens connections to the service's address and to its published port, until `replica` answers on both.
fn connect(manager: &Host, replica: &str) -> [TcpStream; 2] {
    let client = u32::try_from(manager.running()[0].1).unwrap();
    let virtual_ip = manager.look_up("shop_client", "db").pop_first().unwrap();
    [(client, virtual_ip.as_str()), (manager.holder_pid(), manager.addr())].map(|(pid, address)| {
        wait_for(&format!("{replica} answers at {address}"), LIMIT, || {
            let target = format!("{address}:5432").parse().unwrap();
            let connected = within_network_of(pid, || TcpStream::connect_timeout(&target, LIMIT / 60));
            let stream = connected.map_err(|error| error.to_string())?;
            stream.set_read_timeout(Some(LIMIT)).unwrap();
            let mut greeting = String::new();
            BufReader::new(&stream).read_line(&mut greeting).map_err(|error| error.to_string())?;
            if greeting.trim() == replica { Ok(stream) } else { Err(greeting) }
        })
    })
}

/// Checks that the connections end, although their clients only wait.
#[track_caller]
fn assert_cut(streams: [TcpStream; 2]) {
    for mut stream in streams {
        assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
}

#[test]
fn only_the_ready_replica_serves_and_loses_its_connections_when_it_no_longer_is() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    cluster.hosts().for_each(Host::import_busybox);
    let file = manager.dir().join("compose.yaml").display().to_string();
    fs::write(&file, COMPOSE).unwrap();
    manager.ok(&["up", "--detach", "-f", &file]);
    let replicas = [1, 2].map(|slot| find(&cluster, slot));
    let set_primary = |index: usize, command: &str| {
        let (host, container) = &replicas[index];
        host.ok(&["exec", container, command, "/tmp/primary"]);
    };
    await_response("has no task that is ready", || manager.run(&["why", "shop_db"]).stdout);

    set_primary(0, "touch");
    await_response(&format!("replica 1 on {} serves", replicas[0].0.name()), || manager.ok(&["status"]));
    manager.await_replicas("shop_client", "1/1");
    let streams = connect(manager, "db-1");
    assert_eq!(manager.look_up("shop_client", "db-2").len(), 1, "a standby keeps its own name");

    set_primary(0, "rm");
    set_primary(1, "touch");
    assert_cut(streams);
    let streams = connect(manager, "db-2");
    assert_eq!([1, 2].map(|slot| find(&cluster, slot).1), replicas.clone().map(|(_, name)| name), "none has restarted");

    replicas[1].0.power().cut();
    set_primary(0, "touch");
    assert_cut(streams);
    connect(manager, "db-1");
}
