//! Tests the habits of common programs: where they listen, whom they call, and which devices they need.

use skep_chaos_tests::{Host, Terminal, TestCluster, require_root, serve_git};

use crate::shop::terminal;

const SERVER: &str = "image: busybox, init: true, stop_grace_period: 0s";
const QUICK_UPDATE: &str = "update_config: {monitor: 100ms}";

#[test]
fn server_on_its_host_name_is_reachable_and_a_single_replica_has_its_fixed_address() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let shell = terminal(cluster.host(1));
    cluster.host(1).spawn("busybox", &["nc", "-ll", "-p", "5432", "-e", "echo", "hello"]);
    let serve = "httpd -f -h /etc -p $$(hostname -i):3000";
    let compose = |node: &str, replicas: u32| {
        format!(
            "services:
  web: {{{SERVER}, command: [sh, -c, '{serve}'], ports: ['3000:3000'], extra_hosts: ['host.docker.internal:host-gateway'],
    x-routes: [{{host: shop.test, port: 3000, http_only: true}}],
    deploy: {{{QUICK_UPDATE}, placement: {{constraints: [node.hostname==n1]}}}}}}
  member: {{{SERVER}, command: [sh, -c, '{serve}'], networks: {{default: {{ipv4_address: 172.29.0.11}}}},
    deploy: {{{QUICK_UPDATE}, replicas: {replicas}, placement: {{constraints: [node.hostname=={node}]}}}}}}
  peer: {{image: skep/whoami, deploy: {{{QUICK_UPDATE}}}}}
networks: {{default: {{ipam: {{config: [{{subnet: 172.29.0.0/24}}]}}}}}}"
        )
    };
    shell.write("compose.yaml", &compose("n2", 1));
    shell.ok("skep up");

    for address in ["10.77.0.1:3000", "10.77.0.2:3000", "-H Host:shop.test 10.77.0.2"] {
        shell.prints(&format!("curl -sm 5 {address}/hosts"), "localhost");
    }
    shell.prints("skep exec web nc -w 2 host.docker.internal 5432", "hello");

    // The address follows the replica to another node, and stays when a second one comes.
    let member_is_seen = "skep exec member timeout 2 wget -qO- peer:8000";
    let member_answers = "skep exec web timeout 2 wget -qO- 172.29.0.11:3000/hosts";
    shell.prints(member_is_seen, "RemoteAddr: 172.29.0.11:");
    shell.write("compose.yaml", &compose("n1", 1));
    shell.ok("skep up");
    shell.prints(member_is_seen, "RemoteAddr: 172.29.0.11:");
    shell.awaits(member_answers, "localhost");
    shell.write("compose.yaml", &compose("n1", 2));
    shell.ok("skep up");
    shell.awaits("skep exec web nslookup -type=a member | grep -c 'Address: 172.29'", "2");
    shell.prints(member_answers, "localhost");
}

#[test]
fn tasks_get_the_least_used_gpus_of_the_node_that_has_some() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [manager, worker] = [1, 2].map(|number| terminal(cluster.host(number)));
    let devices = "resources: {reservations: {devices: [{driver: nvidia, count: 1, capabilities: [gpu]}]}}";
    let compose = format!(
        "services: {{model: {{{SERVER}, command: sleep 999, deploy: {{{QUICK_UPDATE}, replicas: 3, {devices}}}}}}}"
    );
    manager.write("compose.yaml", &compose);
    manager.ok("skep up -d");
    manager.awaits("skep why model", "it needs 1 × nvidia.com/gpu");

    let gpu = |number| format!("{{name: '{number}', containerEdits: {{env: [GPU={number}]}}}}");
    worker
        .write("gpu.yaml", &format!("{{cdiVersion: 0.5.0, kind: nvidia.com/gpu, devices: [{}, {}]}}", gpu(0), gpu(1)));
    cluster.host(2).stop_daemon();
    cluster.host(2).start_daemon_with(&["--cdi-spec-dir", &cluster.host(2).dir().join("shop").display().to_string()]);
    manager.ok("skep up");
    let used = "for id in $(skep ps -q); do skep exec $id env; done | grep GPU= | sort | xargs";
    worker.prints(used, "GPU=0 GPU=0 GPU=1");
    worker.prints("skep run --rm --gpus 1 busybox env", "GPU=1");
    worker.prints("skep run --rm --gpus device=0 busybox env", "GPU=0");
    // Compose creates all containers before it starts them.
    worker.ok("for name in first second; do skep create --name $name --gpus 1 busybox env; done");
    worker.prints("for name in first second; do skep start -a $name; done | grep GPU= | xargs", "GPU=1 GPU=0");
    worker.fails("skep run --rm --gpus 3 busybox true", "does not have 3 × nvidia.com/gpu");
}

#[test]
fn build_keeps_its_cache_for_unchanged_mounts_and_exports_hard_links() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let shell = terminal(cluster.host(1));
    let dockerfile = "FROM busybox AS files
COPY . /files
FROM busybox AS result
RUN --mount=from=files,src=/files/lock,target=/lock mkdir /out && cat /proc/sys/kernel/random/uuid >/out/a && ln /out/a /out/b
FROM scratch
COPY --from=result /out /";
    shell.write("Dockerfile", dockerfile);
    let build = |change: &str| shell.ok(&format!("{change}; skep build -q -o ../out . >/dev/null; cat ../out/a"));
    let first = build("mkdir lock; echo 1 >lock/file");
    assert_eq!(build("echo other >source"), first);
    assert_ne!(build("echo 2 >lock/file"), first);
    shell.ok("test ../out/a -ef ../out/b");
}

#[test]
fn status_names_outdated_images_and_one_command_deploys_the_new_ones() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [host, publisher] = [1, 2].map(|number| cluster.host(number));
    host.start_registry();
    cluster.hosts().for_each(|host| host.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000"]));
    cluster.hosts().for_each(Host::import_busybox);
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    let publish = |version: u32| {
        let build =
            format!("printf 'FROM busybox\\nENV VERSION={version}\\n' | skep build -q -t 10.77.0.1:5000/base:1 -");
        terminal(publisher).ok(&format!("{build}; skep push 10.77.0.1:5000/base:1"));
    };
    publish(1);

    let shell = terminal(host);
    let rest = format!("init: true, command: sleep 999, deploy: {{{QUICK_UPDATE}}}");
    shell.write("Dockerfile", "FROM 10.77.0.1:5000/base:1\nENV OWN=1");
    shell.write(
        "compose.yaml",
        &format!("services: {{db: {{image: '10.77.0.1:5000/base:1', {rest}}}, web: {{build: ., {rest}}}, own: {{image: busybox, {rest}}}}}"),
    );
    shell.ok("skep up; skep settings --image-check-interval 1s");

    // A second application comes from Git.
    let url = serve_git(publisher);
    let clone = Terminal::new(host, host.dir().join("blog"));
    clone.write("Dockerfile", "FROM 10.77.0.1:5000/base:1\nENV BLOG=1");
    clone.write(
        "compose.yaml",
        &format!("services: {{db: {{image: '10.77.0.1:5000/base:1', {rest}}}, web: {{build: ., {rest}}}}}"),
    );
    let git = publisher.dir().join("git").display().to_string();
    clone.ok(&format!(
        "git init -q -b main; git add .; git -c user.name=Test -c user.email=test@shop.test -c commit.gpgsign=false commit -qm one
        git push -q {git}/shop.git main; skep git add {url} -p blog | grep ^ssh-ed25519 >{git}/keys; skep git check -p blog"
    ));
    clone.awaits("skep releases -p blog", "current");

    publish(2);
    let status = "skep status | tr -s '[:space:]' ' '";
    shell.awaits(status, "shop is behind the registry with 10.77.0.1:5000/base:1 (since 20");
    shell.awaits(status, ". To update it, deploy it with 'skep up --refresh'");
    shell.prints("skep why", "No problems");

    let versions = "for service in db web; do skep exec $service env; done | grep VERSION= | xargs";
    shell.prints(&format!("skep up; {versions}"), "VERSION=1 VERSION=1");
    shell.prints(&format!("skep up --refresh; {versions}"), "VERSION=2 VERSION=2");
    shell.prints("skep up", "No changes");
    assert!(!shell.ok(status).contains("shop is behind"));

    shell.awaits(status, "run 'skep git retry --refresh -p blog'");
    clone.ok("skep git retry --refresh -p blog");
    clone.awaits(versions, "VERSION=2 VERSION=2");
}

#[test]
fn refresh_keeps_own_bases_and_lasts_through_a_build_on_another_manager() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [first, second, publisher] = [1, 2, 3].map(|number| cluster.host(number));
    first.start_registry();
    cluster.hosts().for_each(|host| host.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000"]));
    cluster.hosts().for_each(Host::import_busybox);
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    second.ok(&["swarm", "join", "--token", first.ok(&["swarm", "join-token", "-q", "manager"]).trim(), first.addr()]);
    let build = |name: &str, version: &str| {
        format!("printf 'FROM busybox\\nENV VERSION={version}\\n' | skep build -q -t 10.77.0.1:5000/{name} -")
    };
    let publish =
        |name, version| terminal(publisher).ok(&format!("{}; skep push 10.77.0.1:5000/{name}", build(name, version)));
    let [shell, elsewhere] = [first, second].map(|host| Terminal::new(host, first.dir().join("shop")));
    let rest = format!("init: true, command: sleep 999, deploy: {{{QUICK_UPDATE}}}");
    shell.write("compose.yaml", &format!("services: {{web: {{build: ., {rest}}}}}"));
    shell.write(".env.staging", "");
    let version = "skep exec shop-staging_web env";

    publish("base:1", "1");
    shell.write("Dockerfile", "FROM 10.77.0.1:5000/base:1\nENV CODE=1");
    elsewhere.ok("skep up --env staging; skep settings --image-check-interval 1s");
    publish("base:1", "2");
    shell.awaits("skep status | tr -s '[:space:]' ' '", "'skep up --refresh --env=staging'");
    shell.prints(&format!("skep up --refresh --env=staging; {version}"), "VERSION=2");
    shell.write("Dockerfile", "FROM 10.77.0.1:5000/base:1\nENV CODE=2");
    elsewhere.prints(&format!("skep up --env staging; {version}"), "VERSION=2");

    publish("acme:1", "stranger");
    shell.write("Dockerfile", "FROM 10.77.0.1:5000/acme:1");
    shell.prints(&format!("{}; skep up --refresh --env staging; {version}", build("acme:1", "own")), "VERSION=own");
}

#[test]
fn port_that_is_bound_to_one_network_stays_closed_in_another() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shell = terminal(cluster.host(1));
    let serve = "back=$$(ip -o address | grep -o 172.30.0.[0-9]* | head -1); httpd -h /etc -p $$back:9999; httpd -f -h /etc -p $$back:80";
    shell.write(
        "compose.yaml",
        &format!(
            "services:
  app: {{{SERVER}, command: [sh, -c, '{serve}'], networks: [a_front, z_back], ports: [{{published: 8080, target: 80, mode: host}}]}}
  peer: {{{SERVER}, command: sleep 999, networks: [a_front]}}
networks: {{a_front: {{}}, z_back: {{internal: true, ipam: {{config: [{{subnet: 172.30.0.0/24}}]}}}}}}"
        ),
    );
    shell.ok("skep up");
    shell.awaits("curl -s 10.77.0.1:8080/hosts", "localhost");
    shell.fails("skep exec peer wget -qO- app:9999/hosts", "refused");
}
