//! Tests `x-ready` with a service of which one replica serves at a time.

use std::fs;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_for, wait_until, within_network_of};

use crate::readiness::{await_addresses, await_listening, await_response};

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

/// `api` answers a request of two lines. `db` notes its stop signals, and does not exit.
const SHUTDOWN: &str = r#"
services:
  db:
    command: [sh, -c, "trap 'echo stop >>/tmp/signals' TERM; while true; do sleep 0.1; done"]
    stop_grace_period: 2s
  api:
    image: busybox
    init: true
    command: [nc, -ll, -p, "80", -e, sh, -c, "read first; touch /tmp/begun; read second; echo answer"]
    deploy: {mode: global, placement: {constraints: [node.role==worker]}}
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

#[test]
fn primary_stops_first_while_its_host_waits_for_other_requests_before_a_shutdown() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let manager = cluster.host(1);
    cluster.hosts().for_each(Host::import_busybox);
    let [base, changes] = ["compose.yaml", "shutdown.yaml"].map(|name| manager.dir().join(name).display().to_string());
    fs::write(&base, COMPOSE).unwrap();
    fs::write(&changes, SHUTDOWN).unwrap();
    manager.ok(&["up", "--detach", "-f", &base, "-f", &changes]);
    let (host, primary) = find(&cluster, 1);
    find(&cluster, 2);
    host.ok(&["exec", &primary, "touch", "/tmp/primary", "/tmp/signals"]);
    await_response(&format!("replica 1 on {} serves", host.name()), || manager.ok(&["status"]));
    manager.await_replicas("shop_api", "2/2");
    manager.await_replicas("shop_client", "1/1");

    let api = host.running().into_iter().find(|(name, _)| name.starts_with("shop_api.")).unwrap().0;
    await_listening(host, &api, 80);
    await_addresses(host, &api, "tasks.api", 2);
    let address = await_addresses(manager, "shop_client", &api, 1).pop_first().unwrap();
    let client = u32::try_from(manager.running()[0].1).unwrap();
    let mut request = within_network_of(client, || TcpStream::connect((address.as_str(), 80))).unwrap();
    request.set_read_timeout(Some(LIMIT)).unwrap();
    request.write_all(b"first\n").unwrap();
    await_response("begun", || host.ok(&["exec", &api, "ls", "/tmp"]));

    let pid = host.running().into_iter().find(|(name, _)| *name == primary).unwrap().1;
    let signals = fs::File::open(format!("/proc/{pid}/root/tmp/signals")).unwrap();
    let [data, run] = [host.data(), host.dir().join("run")].map(|path| path.display().to_string());
    std::thread::scope(|scope| {
        scope.spawn(|| host.ok(&["shutdown", "--data-root", &data, "--exec-root", &run]));
        wait_until("the primary has its stop signal", LIMIT, || (signals.metadata().unwrap().len() > 0, host.log()));
        request.write_all(b"second\n").unwrap();
        let mut answer = String::new();
        request.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "answer\n");
    });
    assert_eq!(std::io::read_to_string(signals).unwrap(), "stop\n", "the primary gets only one signal");
}
