//! Tests what clients see when a node is drained, and when it dies.

use std::assert_matches;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use skep_chaos_tests::{Host, LIMIT, Terminal, TestCluster, require_root, wait_for, wait_until, within_network_of};

/// `web` needs two seconds to start, and fails on the third node.
const SLOW_START: &str = r#"
services:
  web:
    image: busybox
    init: true
    hostname: "{{.Node.Hostname}}"
    command: sh -c 'test $$(hostname) != n3 && sleep 2 && exec httpd -f -p 80 -h /etc'
    ports: ["8200:80"]
    healthcheck: {test: "nc 127.0.0.1 80 </dev/null"}
    deploy: {replicas: 2, update_config: {monitor: 200ms}}
"#;

/// `chat` accepts any request as a WebSocket, names its node, and then returns what it receives.
const CHAT: &str = r#"
services:
  chat:
    image: busybox
    init: true
    hostname: "{{.Node.Hostname}}"
    command:
      - nc
      - -ll
      - -p
      - "80"
      - -e
      - sh
      - -c
      - |
        while read -r line && test $${#line} -gt 1; do :; done
        printf 'HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nnode %s\n' $$(hostname)
        exec cat
    ports: ["8200:80"]
    x-routes: [{host: chat.test, port: 80, http_only: true}]
    deploy: {replicas: 2, placement: {constraints: [node.role==worker]}}
  db:
    image: busybox
    init: true
    command: nc -ll -p 5432 -e cat
    deploy: {placement: {constraints: [node.role==manager]}}
"#;

fn project<'a>(cluster: &'a TestCluster, compose: &str) -> Terminal<'a> {
    cluster.hosts().for_each(Host::import_busybox);
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", compose);
    shop
}

/// Runs `work`, and checks that no request to `web` fails in the meantime.
fn without_failed_requests(host: &Host, work: impl FnOnce() + Send) {
    let url = format!("http://{}:8200/passwd", host.addr());
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            let ran = host.exec("curl", &["-fsS", "-m", "20", "--noproxy", "*", &url]);
            assert!(ran.success, "{ran:?}");
        }
    });
}

#[test]
fn drain_loses_no_request_and_keeps_the_tasks_whose_replacements_fail() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let shop = project(&cluster, SLOW_START);
    shop.ok("skep node update --availability pause n1; skep node update --availability pause n3; skep up");
    shop.ok("skep service create -d --name pinned --init --constraint node.hostname==n2 busybox sleep 999");
    cluster.host(1).await_replicas("pinned", "1/1");

    without_failed_requests(cluster.host(1), || {
        shop.ok("skep node activate n3");
        shop.fails("skep node drain n2", "node n2 was not drained");
        shop.prints("skep node inspect n2 --format '{{.Spec.Availability}}'", "active");
        shop.prints("skep why || true", "Node n2 was not drained");

        shop.ok("skep node update --availability pause n3; skep node activate n1");
        let output = shop.ok("skep node drain n2");
        assert!(output.contains("pinned cannot move, and stops") && !output.contains("shop_web"), "{output}");
        assert_eq!((cluster.host(1).running().len(), cluster.host(2).running().len()), (2, 0));

        // Docker's clients drain a node in this way.
        shop.ok("skep node activate n2; skep node update --availability drain n1");
        wait_until("the node is empty", LIMIT, || (cluster.host(1).running().is_empty(), shop.ok("skep ps")));
    });
}

/// Returns the process ID of a host's task of a service.
fn pid_of(host: &Host, service: &str) -> u32 {
    let task = host.running().into_iter().find(|(name, _)| name.starts_with(service)).unwrap();
    u32::try_from(task.1).unwrap()
}

fn connect(pid: u32, address: &str) -> TcpStream {
    let stream = wait_for(&format!("{address} accepts a connection"), LIMIT, || {
        let connected = within_network_of(pid, || TcpStream::connect_timeout(&address.parse().unwrap(), LIMIT / 60));
        connected.map_err(|error| error.to_string())
    });
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream
}

/// Opens WebSockets to `addresses` until one reaches the task on the second node.
fn open_chat(pid: u32, addresses: &[String]) -> TcpStream {
    let mut addresses = addresses.iter().cycle();
    wait_for("the task on n2 answers", LIMIT, || {
        let mut stream = connect(pid, addresses.next().unwrap());
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: chat.test\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            .unwrap();
        let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
        match lines.find(|line| line.starts_with("node ") || line.starts_with("HTTP/1.1 5")) {
            Some(line) if line == "node n2" => Ok(stream),
            other => Err(format!("{other:?}")),
        }
    })
}

#[track_caller]
fn assert_echoes(mut stream: &TcpStream) {
    let mut answer = [0];
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut answer)).unwrap();
    assert_eq!(&answer, b"x");
}

#[test]
fn connections_of_a_replaced_task_are_reset_once_its_node_is_silent() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    let shop = project(&cluster, CHAT);
    shop.ok("skep up");

    let db = pid_of(manager, "shop_db");
    let addresses_of = |name| Vec::from_iter(manager.look_up("shop_db", name).iter().map(|ip| format!("{ip}:80")));
    let streams = [
        ("the service's name", open_chat(db, &addresses_of("chat"))),
        ("the task's address", open_chat(db, &addresses_of("tasks.chat"))),
        ("the published port", open_chat(manager.holder_pid(), &[format!("{}:8200", manager.addr())])),
        ("the route", open_chat(manager.holder_pid(), &[format!("{}:80", manager.addr())])),
    ];
    let db_address = worker.look_up("shop_chat", "db").pop_first().unwrap();
    let session = connect(pid_of(worker, "shop_chat"), &format!("{db_address}:5432"));
    let sessions = || shop.ok("skep exec db netstat -tn | grep -c ':5432 .*ESTABLISHED' || true");

    // While only the daemon is away, the connections work.
    worker.kill_daemon();
    wait_until("the task is replaced", LIMIT, || (cluster.host(3).running().len() == 2, shop.ok("skep ps")));
    streams.iter().for_each(|(_, stream)| assert_echoes(stream));
    assert_echoes(&session);
    assert_eq!(sessions().trim(), "1");

    worker.disconnect();
    worker.power().off();
    for (path, mut stream) in streams {
        let end = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset), "through {path}: {end:?}");
    }
    wait_until("the database ends the task's session", LIMIT, || (sessions().trim() == "0", sessions()));
}
