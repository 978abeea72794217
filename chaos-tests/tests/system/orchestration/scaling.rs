//! Tests a cluster that grows: tasks move to a new node, clients stay near their tasks, and services scale.

use std::collections::BTreeSet;
use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

fn skep(host: &Host, line: &str) -> String {
    host.ok(&line.split(' ').collect::<Vec<_>>())
}

/// Waits until twelve requests of `client` to `url` reach exactly the tasks on `nodes`.
#[track_caller]
fn await_answers(client: &Host, url: &str, nodes: &str) {
    wait_until(&format!("{url} is answered by {nodes}"), LIMIT, || {
        let answers = (0..12)
            .map(|_| client.exec("curl", &["-sk", "-m", "3", "--resolve", "web.test:443:10.77.0.1", url]).stdout);
        let names =
            answers.map(|text| text.lines().find_map(|line| line.strip_prefix("Hostname: ")).unwrap_or("?").to_owned());
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(" ");
        (names == nodes, names)
    });
}

#[test]
fn tasks_move_to_new_nodes_and_clients_prefer_the_nearest() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let first = cluster.host(1);
    let set_availability =
        |value: &str| ["n2", "n3"].map(|node| skep(first, &format!("node update --availability {value} {node}")));
    set_availability("pause");
    let options = "--replicas 3 -p 8080:8000 --route host=web.test,port=8000 --update-monitor 100ms";
    skep(first, &format!("service create --name web --hostname {{{{.Node.Hostname}}}} {options} skep/whoami"));
    skep(first, "service create --name db --mount source=data,target=/data skep/whoami");
    set_availability("active");
    let plan = skep(first, "rebalance --dry-run");
    assert!(plan.matches("web.").count() == 2 && !plan.contains("db.") && plan.contains("bind mounts): db"), "{plan}");
    assert_eq!(first.running().len(), 4);
    skep(first, "rebalance");
    let (port, route) = ("http://10.77.0.1:8080/", "https://web.test/");
    await_answers(first, port, "n1 n2 n3");
    assert!(skep(first, "rebalance").contains("Nothing to move"));

    skep(first, "service update -d --label-add skep.prefer=node web");
    await_answers(first, port, "n1");
    await_answers(first, route, "n1");
    await_answers(first, "http://10.77.0.3:8080/", "n3");
    for node in ["n1", "n2"] {
        skep(first, &format!("node update --label-add zone=east {node}"));
    }
    skep(first, "service update -d --label-add skep.prefer=zone web");
    await_answers(first, port, "n1 n2");
    await_answers(first, route, "n1 n2");
    await_answers(first, "http://10.77.0.3:8080/", "n1 n2 n3");
    skep(first, "service update -d --constraint-add node.hostname==n3 web");
    await_answers(first, port, "n3");
    assert!(first.fails(&["service", "update", "--label-add", "skep.prefer=rack", "web"]).contains("use node or zone"));
}

const SHOP: &str = r#"
name: shop
services:
  busy:
    image: busybox
    command: sh -c "while true; do :; done"
    init: true
    deploy: {resources: {limits: {cpus: "0.02"}}, update_config: {monitor: 100ms}}
    x-autoscale: {min: 1, max: 2, cpu: 20%}
  web:
    image: skep/whoami
    x-routes: [web.test:8000]
    x-autoscale: {min: 1, max: 2, requests: 0.05}
"#;

#[test]
fn services_grow_with_their_load_and_keep_their_size_in_a_deployment() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let (host, file) = (cluster.host(1), cluster.host(1).dir().join("compose.yaml"));
    host.import_busybox();
    fs::write(&file, SHOP).unwrap();
    let up = || host.ok(&["up", "-f", &file.display().to_string()]);
    up();
    let replicas = || host.ok(&["service", "ls", "--format", "{{.Replicas}}"]);
    wait_until("both services have grown", 4 * LIMIT, || {
        let _ = host.exec("curl", &["-sk", "--resolve", "web.test:443:10.77.0.1", "https://web.test/"]);
        std::thread::sleep(std::time::Duration::from_millis(500));
        (replicas() == "2/2\n2/2\n", skep(host, "why shop"))
    });
    let why = skep(host, "why shop");
    assert!(why.contains("from 1 to 2 replicas, because it used 0.0") && why.contains("because it got"), "{why}");
    up();
    assert_eq!(replicas(), "2/2\n2/2\n");
}
