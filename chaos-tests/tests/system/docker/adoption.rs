//! Tests the steps of `docs/guide/move-from-docker.md`, with a real Docker Engine.
//!
//! `make soak` runs these tests with 1 GB of data, and with each fault in each phase.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use skep_chaos_tests::{Dockerd, Example, Host, LIMIT, TestCluster, program, require_root, wait_until};

/// Writes a file in the host's directory.
pub(crate) fn write(host: &Host, path: &str, text: &str) {
    let path = host.dir().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[track_caller]
pub(crate) fn assert_has(text: &str, parts: &[&str]) {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(words.contains(part), "{part:?} is missing in:\n{text}");
    }
}

fn get(host: &Host, url: &str) -> String {
    host.exec("curl", &["-fsm", "2", url]).stdout
}

#[track_caller]
fn await_page(host: &Host, url: &str, expected: &str) {
    wait_until(&format!("{url} has {expected:?}"), LIMIT, || (get(host, url) == expected, get(host, url)));
}

/// Places orders while `work` runs. Returns those that the shop has confirmed, and the longest time without one.
fn under_load(host: &Host, work: impl FnOnce()) -> (BTreeSet<String>, Duration) {
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let (mut confirmed, mut pause, mut last) = (BTreeSet::new(), Duration::ZERO, Instant::now());
            while !is_done.load(Ordering::Relaxed) {
                let item = format!("item-{}", rand::random::<u64>());
                // The limit on the rate leaves the CPU to the others.
                let url = "http://127.0.0.1:8080/orders";
                if host.exec("sh", &["-c", &format!("sleep 0.05; curl -fsm 1 -d {item} {url}")]).success {
                    confirmed.insert(item);
                    pause = pause.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                }
            }
            (confirmed, pause)
        });
        let guard = SetOnDrop(&is_done);
        work();
        drop(guard);
        load.join().unwrap()
    })
}

#[track_caller]
fn assert_orders(host: &Host, confirmed: &BTreeSet<String>) {
    let orders = host.curl("http://127.0.0.1:8080/orders");
    let lost: Vec<_> = confirmed.iter().filter(|item| !orders.contains(*item)).collect();
    assert!(!confirmed.is_empty() && lost.is_empty(), "{} of {} orders are lost", lost.len(), confirmed.len());
}

#[test]
fn shop_moves_in_under_load_goes_back_and_moves_in_again() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let Some(docker) = Dockerd::install(host) else { return };
    host.start_daemon();
    docker.import_debian();
    Example::new(host, "shop").write(".env", "");
    let in_shop = |commands: &str| docker.shell(&format!("cd shop; {commands}"));
    // The builder of Docker 20.10 lacks this option, and Compose before version 2.27 refuses a start interval for it.
    in_shop("sed -i 's/--chmod=755 //' */Dockerfile; chmod 755 db/start");
    in_shop("sed -i 's/, start_interval: 500ms//; s/interval: 10s/interval: 1s/' compose.yaml");
    in_shop("openssl rand -hex 16 >password.txt; docker compose build --quiet; docker compose up --detach");
    await_page(host, "http://127.0.0.1:8080/health", "{}\n");
    let megabytes: u32 = if skep_chaos_tests::is_soak() { 1024 } else { 5 };
    let fill =
        format!("CREATE TABLE archive AS SELECT repeat(md5(n::text), 32) FROM generate_series(1, {megabytes} * 900) n");
    in_shop(&format!("docker compose exec -T db psql -c '{fill}' -c 'VACUUM FREEZE' -c CHECKPOINT"));

    let guide = include_str!("../../../../docs/guide/move-from-docker.md");
    let blocks: Vec<&str> = guide.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let [init, list, plan, adopt, _all, undo] = blocks[..] else { panic!("the guide has other commands: {blocks:?}") };
    in_shop(init);
    assert_has(&in_shop(list), &["shop Compose project n1 5 of 6 running 6 services, 2 volumes"]);
    assert_has(&in_shop(plan), &["shop/compose.yaml.", "volume shop_db on n1"]);
    let (confirmed, pause) = under_load(host, || assert_has(&in_shop(adopt), &["Skep runs shop now", "run 'skep up'"]));
    println!("with {megabytes} MB, the shop was away for {pause:.1?}");
    assert_orders(host, &confirmed);
    assert_eq!(docker.shell("docker ps -q"), "");

    host.ok(&["exec", "shop_db", "psql", "-c", "INSERT INTO orders (item) VALUES ('only-in-skep')"]);
    assert_has(&in_shop(undo), &["stay behind in Skep's volumes: shop_db, shop_redis", "Docker runs shop again"]);
    cluster.await_no_container();
    await_page(host, "http://127.0.0.1:8080/health", "{}\n");
    assert!(!host.curl("http://127.0.0.1:8080/orders").contains("only-in-skep"));

    let (confirmed, _) = under_load(host, || assert_has(&in_shop(adopt), &["goes into the trash"]));
    assert_orders(host, &confirmed);
}

#[test]
fn adoption_keeps_the_host_name_and_waits_for_a_slow_database() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let Some(docker) = Dockerd::install(host) else { return };
    docker.import_busybox("busybox", "-c 'ENV PATH=/bin'");
    host.start_daemon();
    let command = "sh -c 'hostname >/d/name; test ! -e /d/slow || sleep 15; exec httpd -f -p 3306 -h /d'";
    let service = format!("image: busybox, init: true, volumes: ['db:/d'], command: \"{command}\"");
    write(host, "blog/compose.yaml", &format!("services: {{db: {{{service}}}}}\nvolumes: {{db: }}"));
    docker.shell("cd blog; docker compose up -d");
    let read = "wget -qO- 127.0.0.1:3306/name";
    let name =
        docker.shell(&format!("docker exec blog-db-1 sh -c 'until {read} 2>/dev/null; do :; done; touch /d/slow'"));

    docker.shell("skep adopt --yes blog");
    assert_eq!(docker.shell(&format!("skep exec blog_db {read}")), name);
}

#[test]
fn up_does_not_start_without_the_data_of_docker() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let Some(docker) = Dockerd::install(host) else { return };
    docker.import_busybox("busybox", "-c 'VOLUME /unnamed' -c 'ENV PATH=/bin'");
    host.start_daemon();
    host.import_busybox();
    let service =
        "image: busybox, init: true, command: httpd -f, restart: always, environment: {KEY: $KEY}, ports: ['8080:80']";
    let volumes = "volumes: ['db:/named', './data:/data']";
    write(host, "wiki/compose.yaml", &format!("services: {{db: {{{service}, {volumes}}}}}\nvolumes: {{db: }}"));
    let fill = "for dir in named unnamed data; do echo $dir >/$dir/file; done; echo lost >/notes";
    docker.shell(&format!("cd wiki; KEY=hush docker compose up -d; docker compose exec -T db sh -c '{fill}'"));
    assert_has(&docker.fails("cd wiki; skep up"), &["nothing was deployed: Docker runs wiki", "'skep adopt wiki'"]);
    assert_has(&docker.fails("cd wiki; docker compose stop; skep up"), &["nothing was deployed", "'skep adopt wiki'"]);

    // For later: a project that only has a directory.
    write(host, "notes/compose.yaml", "services: {db: {image: plain, command: sleep 999, volumes: ['./data:/data']}}");
    docker.import_busybox("plain", "-c 'ENV PATH=/bin'");
    docker.shell("cd notes; docker compose create");

    // The variable came from a shell, so the file does not describe the container.
    let plan = docker.shell("skep adopt --yes wiki");
    assert_has(&plan, &["db: variable KEY differs", "wiki-db-1: /notes", "-f compose.adopted.yaml"]);
    assert!(!plan.contains("hush"), "{plan}");
    let read = "skep exec wiki_db sh -c 'cat /named/file /unnamed/file /data/file; echo $KEY; echo new >/data/file'";
    assert_eq!(docker.shell(read), "named\nunnamed\ndata\nhush\n");
    assert_eq!(docker.shell("cat wiki/data/file"), "data\n");
    assert_has(&docker.shell("cd wiki; skep up -f compose.adopted.yaml"), &["No changes"]);
    assert_has(&docker.shell("skep app export -p wiki"), &["KEY: hush", "- db:/named"]);
    docker.stop(Signal::SIGTERM);
    docker.start();
    assert_eq!(docker.shell("docker ps -q"), "", "Docker starts the containers again");

    // Only a volume is left, and Docker is stopped.
    write(
        host,
        "blog/compose.yaml",
        "services: {db: {image: busybox, init: true, command: sleep 999, volumes: ['db:/v']}}\nvolumes: {db: }",
    );
    docker.shell("cd blog; docker compose run --rm -T db sh -c 'echo posts >/v/file'; docker compose down");
    docker.stop(Signal::SIGTERM);
    assert_has(&docker.fails("cd blog; skep up"), &["volume blog_db would start empty", "'skep adopt blog'"]);
    assert_has(&docker.fails("cd notes; skep up"), &["keeps data in", "'skep adopt notes'"]);
    docker.start();
    docker.shell("cd blog; skep adopt --yes blog");
    assert_eq!(docker.shell("skep exec blog_db cat /v/file"), "posts\n");

    // Docker's volume is a new one now.
    docker.shell("docker volume rm blog_db; docker volume create blog_db");
    assert_has(&docker.fails("skep adopt --undo --yes -p blog"), &["nothing was changed", "was deleted or replaced"]);
}

/// Returns a stack whose service serves its volume, its secret and its config on a port of its node.
fn stack(port: u16, constraint: &str) -> String {
    format!(
        r#"
version: "3.8"
services:
  web:
    image: busybox
    init: true
    command: [sh, -c, "cp /run/secrets/key /conf /www; ln -sf /unnamed/file /www/unnamed; exec httpd -f -h /www"]
    volumes: ["www:/www", /unnamed]
    secrets: [key]
    configs: [conf]
    ports: [{{target: 80, published: {port}, mode: host}}]
    deploy: {{placement: {{constraints: ["{constraint}"]}}, endpoint_mode: dnsrr}}
  agent: {{image: busybox, init: true, command: sleep 999, deploy: {{mode: global}}}}
volumes: {{www: }}
secrets: {{key: {{external: true}}}}
configs: {{conf: {{file: conf}}}}
"#
    )
}

#[test]
fn swarm_moves_and_docker_is_uninstalled() {
    require_root!();
    let cluster = TestCluster::new(3);
    let Some(dockers) = cluster.hosts().map(Dockerd::install).collect::<Option<Vec<_>>>() else { return };
    let (host, manager) = (cluster.host(1), &dockers[0]);
    dockers.iter().for_each(|docker| docker.import_busybox("busybox", "-c 'ENV PATH=/bin'"));
    let token =
        manager.shell("docker swarm init --advertise-addr 10.77.0.1 >/dev/null; docker swarm join-token -q worker");
    dockers[1..]
        .iter()
        .for_each(|docker| drop(docker.shell(&format!("docker swarm join --token {} 10.77.0.1", token.trim()))));
    write(host, "shop.yaml", &stack(8081, "node.labels.disk==ssd"));
    write(host, "blog.yaml", &stack(8082, "node.role==worker\", \"node.hostname!=n2"));
    manager.shell(
        "echo hush | docker secret create key -; echo setting >conf; docker node update --label-add disk=ssd n2
         for name in shop blog; do docker stack deploy --resolve-image never -c $name.yaml $name; done",
    );
    let sites = [("shop", 1, "http://10.77.0.2:8081"), ("blog", 2, "http://10.77.0.3:8082")];
    let check = |(name, _, url): (&str, usize, &str)| {
        for (page, text) in [("file", name), ("unnamed", name), ("key", "hush"), ("conf", "setting")] {
            await_page(host, &format!("{url}/{page}"), &format!("{text}\n"));
        }
    };
    for (name, index, url) in sites {
        await_page(host, &format!("{url}/key"), "hush\n");
        dockers[index].shell(&format!(
            "docker exec $(docker ps -qf name=_web) sh -c 'echo {name} | tee /www/file /unnamed/file'"
        ));
    }

    // Skep's roles differ from Docker's.
    cluster.hosts().for_each(Host::start_daemon);
    assert_has(&manager.shell("skep init"), &["so Skep uses 2477/tcp, 8046/udp"]);
    assert_has(&manager.fails("skep adopt --yes shop"), &["has a task on n2", "skep node add"]);
    let token = host.ok(&["swarm", "join-token", "-q", "manager"]);
    for (other, address) in cluster.hosts().skip(1).zip(["10.77.0.1:2477", "10.77.0.1"]) {
        assert_has(&other.ok(&["join", token.trim(), address]), &["so Skep uses 2477/tcp"]);
    }
    wait_until("all nodes are ready", LIMIT, || {
        let nodes = host.ok(&["node", "ls"]);
        (nodes.matches("Ready").count() == 3, nodes)
    });

    let plan = manager.shell("skep adopt --yes shop");
    assert_has(&plan, &["volume shop_www on n2", "secret key", "config shop_conf", "node label disk"]);
    assert!(!manager.shell("cat shop/compose.yaml").contains("hush") && !plan.contains("hush"));
    sites.into_iter().for_each(check);
    assert_has(&manager.shell("docker service ls"), &["blog_web replicated 1/1", "shop_web replicated 0/0"]);
    manager.shell("skep adopt --undo --yes -p shop");
    check(sites[0]);
    assert!(!manager.shell("docker service inspect -f '{{json .Spec}}' shop_web shop_agent").contains("moved-to-skep"));
    assert_has(&manager.shell("skep adopt --yes --all"), &["Skep runs blog, shop now"]);
    assert_has(&manager.shell("cd blog; skep up"), &["No changes"]);
    sites.into_iter().for_each(check);

    // A script that scales an old service up starts nothing. A deployment to Docker does, and that is a problem.
    manager.shell("docker service scale --detach shop_web=1");
    wait_until("Docker finds no node", LIMIT, || {
        let tasks = manager.shell("docker service ps --no-trunc shop_web");
        (tasks.contains("no suitable node"), tasks)
    });
    manager.shell("docker service update --detach --constraint-rm node.id==moved-to-skep shop_agent");
    let why = || manager.run("skep why").stdout;
    wait_until("the old copy is a problem", LIMIT, || (why().contains("Docker runs shop_agent again"), why()));
    manager.shell("docker service update --detach --constraint-add node.id==moved-to-skep shop_agent");
    wait_until("the problem has ended", LIMIT, || (!why().contains("Docker runs"), why()));

    // Docker writes its firewall rules after Skep this time.
    dockers[1].stop(Signal::SIGTERM);
    dockers[1].start();
    check(sites[0]);

    dockers.iter().for_each(Dockerd::uninstall);
    for host in cluster.hosts() {
        host.stop_daemon();
        host.power().off();
    }
    cluster.hosts().for_each(Host::spawn_daemon);
    sites.into_iter().for_each(check);
}

#[test]
fn routes_replace_traefik_with_its_passwords_and_certificates() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let Some(docker) = Dockerd::install(host) else { return };
    host.start_daemon();
    docker.import_busybox("busybox", "-c 'ENV PATH=/bin'");
    // Only Traefik's settings and files are read, so another program stands in for it.
    docker.import_busybox("traefik:v3", r#"-c 'ENTRYPOINT ["/bin/sh", "-c", "sleep 999", "--"]'"#);
    docker.shell(
        r#"mkdir acme; cd acme
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=shop.example.com \
            -addext subjectAltName=DNS:shop.example.com -keyout key.pem -out chain.pem
        printf '{"le": {"Certificates": [{"domain": {"main": "shop.example.com"}, "certificate": "%s", "key": "%s"}]}}' \
            $(base64 -w0 chain.pem) $(base64 -w0 key.pem) >acme.json
        docker run -d --init --name proxy -p 80:80 -p 443:443 -v $PWD:/acme traefik:v3 --entrypoints.secure.address=:443 \
            --certificatesresolvers.le.acme.storage=/acme/acme.json"#,
    );
    let run = |middleware: &str| {
        docker.shell(&format!(
            r#"docker rm -f shop; docker run -d --init --name shop --expose 80 -l "traefik.http.middlewares.guard.{middleware}" \
            -l 'traefik.http.routers.shop.rule=Host(`shop.example.com`) && PathPrefix(`/gr`)' -l traefik.http.routers.shop.tls.certresolver=le \
            -l traefik.http.routers.shop.middlewares=guard busybox httpd -f -h /etc"#
        ))
    };
    run("forwardauth.address=http://sso");
    assert_has(
        &docker.fails("skep adopt --routes --yes shop"),
        &["middleware guard: its address is not that of an adopted service"],
    );
    run("basicauth.users=ann:$(openssl passwd -apr1 hush)");
    assert_has(
        &docker.shell("skep adopt --routes --yes shop"),
        &["https://shop.example.com/gr with Traefik's certificate"],
    );

    let curl =
        "curl -sm 5 -o /dev/null -w '%{http_code}' --cacert acme/chain.pem --resolve shop.example.com:443:127.0.0.1";
    let status = |user: &str| docker.run(&format!("{curl} -u {user} https://shop.example.com/group")).stdout;
    wait_until("the route answers", LIMIT, || (status("ann:hush") == "200", status("ann:hush")));
    assert_eq!(status("ann:wrong"), "401");
    docker.shell("skep adopt --undo --yes -p shop");
    assert_eq!(docker.shell("docker ps --format '{{.Names}}' | sort"), "proxy\nshop\n");
}

#[test]
fn swarm_gets_its_data_back_and_runs_no_finished_service_again() {
    require_root!();
    let cluster = TestCluster::new(2);
    let Some(dockers) = cluster.hosts().map(Dockerd::install).collect::<Option<Vec<_>>>() else { return };
    let (host, manager) = (cluster.host(1), &dockers[0]);
    dockers.iter().for_each(|docker| docker.import_busybox("busybox", "-c 'ENV PATH=/bin'"));
    let token =
        manager.shell("docker swarm init --advertise-addr 10.77.0.1 >/dev/null; docker swarm join-token -q worker");
    dockers[1].shell(&format!("docker swarm join --token {} 10.77.0.1", token.trim()));
    write(
        host,
        "queue.yaml",
        r#"
version: "3.8"
services:
  broker: {image: busybox, init: true, command: sleep 999, volumes: ["data:/data"], deploy: {replicas: 2, endpoint_mode: dnsrr}}
  seed:
    image: busybox
    command: sh -c "echo run >>/runs/log"
    volumes: [./runs:/runs]
    deploy: {restart_policy: {condition: none}, endpoint_mode: dnsrr}
volumes: {data: {name: "broker{{.Task.Slot}}"}}
"#,
    );
    manager.shell("mkdir runs; docker stack deploy --resolve-image never -c queue.yaml queue");
    let places = || {
        manager.shell("docker service ps -f desired-state=running --format '{{.Name}} {{.Node}} {{.CurrentState}}' queue_broker | cut -d' ' -f-3")
    };
    let await_brokers =
        || wait_until("both brokers run", LIMIT, || (places().matches("Running").count() == 2, places()));
    await_brokers();
    let seed = || manager.shell("docker service ps --format '{{.DesiredState}} {{.CurrentState}}' queue_seed");
    wait_until("the seed has ended", LIMIT, || (seed().contains("Shutdown Complete"), seed()));
    let before = places();
    // The same name on each host.
    dockers.iter().for_each(|docker| drop(docker.shell("docker run -d --init --name node.exporter busybox sleep 999")));

    cluster.hosts().for_each(Host::start_daemon);
    manager.shell("skep init");
    cluster.host(2).ok(&["join", host.ok(&["swarm", "join-token", "-q", "worker"]).trim(), "10.77.0.1"]);
    wait_until("both nodes are ready", LIMIT, || {
        (host.ok(&["node", "ls"]).matches("Ready").count() == 2, String::new())
    });
    let expected =
        ["seed has ended earlier, and is left out", "Skep runs node-exporter-n1, node-exporter-n2, queue now"];
    assert_has(&manager.shell("skep adopt --yes --all"), &expected);
    manager.shell("skep adopt --undo --yes -p queue");
    await_brokers();
    assert_eq!(places(), before);
    assert_eq!(manager.shell("cat runs/log"), "run\n");
    assert!(!manager.shell("docker service inspect -f '{{json .Spec}}' queue_broker").contains("node.id"));

    // Traefik's file is a config of the swarm, and protects a part of a site.
    manager.import_busybox("traefik:v3", r#"-c 'ENTRYPOINT ["/bin/sh", "-c", "sleep 999", "--"]'"#);
    write(host, "routers.yml", "http: {routers: {admin: {rule: 'Host(`a.test`) && PathPrefix(`/admin`)'}}}");
    manager.shell(
        "docker config create routers routers.yml
        docker service create -q --no-resolve-image --name proxy --init --constraint node.role==manager --endpoint-mode dnsrr \
            --config source=routers,target=/routers.yml traefik:v3 --providers.file.filename=/routers.yml",
    );
    assert_has(&manager.fails("skep adopt --dry-run --routes --all"), &["router admin in Traefik's files"]);
}

/// A Compose project whose service appends rising numbers to a file. It takes some seconds to stop, and to get healthy.
struct Counter<'a> {
    host: &'a Host,
    docker: Dockerd<'a>,
}

impl<'a> Counter<'a> {
    fn start(host: &'a Host) -> Option<Self> {
        let docker = Dockerd::install(host)?;
        docker.import_busybox("busybox", "-c 'ENV PATH=/bin'");
        let count = "touch /v/log; n=$$(wc -l </v/log); while :; do n=$$((n+1)); echo $$n | tee -a /v/log >>/v/big; sleep 0.1; done";
        let check =
            "healthcheck: {test: 'test -z $$FAIL', interval: 1s, retries: 2}, stop_grace_period: 2s, restart: always";
        let service = format!("image: busybox, command: [sh, -c, '{count}'], volumes: ['data:/v'], {check}");
        write(host, "counter/compose.yaml", &format!("services: {{app: {{{service}}}}}\nvolumes: {{data: }}"));
        docker.shell("cd counter; docker compose up -d; docker compose exec -T app sh -c 'head -c 60000000 /dev/urandom >>/v/big'");
        Some(Self { host, docker })
    }

    fn phase(&self) -> String {
        let socket = self.host.dir().join("skep.sock").display().to_string();
        let list =
            self.host.exec("curl", &["-sm", "2", "--unix-socket", &socket, "http://skep/skep/v1/adoptions"]).stdout;
        let list: serde_json::Value = serde_json::from_str(&list).unwrap_or_default();
        list[0]["Phase"].as_str().unwrap_or_default().to_owned()
    }

    #[track_caller]
    fn await_end(&self) {
        wait_until("the move has ended", 2 * LIMIT, || {
            (["adopted", "returned"].contains(&&*self.phase()), self.phase())
        });
    }

    /// If containerd dies while it creates a container's task, Docker can refuse to start that container again.
    /// Skep can only report that. If it does, checks that the report is true, and replaces the container as the user would.
    #[track_caller]
    fn replace_stuck_container(&self) {
        self.await_end();
        if self.docker.shell("skep adopt").contains("Docker could not start everything again") {
            assert_has(&self.docker.fails("docker start counter-app-1"), &["exists"]);
            self.docker.shell("cd counter; docker compose up -d --force-recreate");
        }
    }

    /// Waits for the end, and checks that exactly one side runs, with all numbers. Returns whether that is Skep.
    #[track_caller]
    fn check(&self) -> bool {
        self.await_end();
        let is_adopted = self.phase() == "adopted";
        let running = (self.host.running().len(), self.docker.shell("docker ps -q").lines().count());
        let expected = if is_adopted { (1, 0) } else { (0, 1) };
        assert_eq!(running, expected, "{}", self.docker.shell("skep adopt; docker ps -a"));
        let of_docker = self.docker.shell("cat docker/data/volumes/counter_data/_data/log");
        let log = if is_adopted { self.host.ok(&["exec", "counter_app", "cat", "/v/log"]) } else { of_docker.clone() };
        assert!(
            log.starts_with(&of_docker) && (1..).zip(log.lines()).all(|(number, line)| line == format!("{number}")),
            "{log}"
        );
        is_adopted
    }
}

#[test]
fn exactly_one_side_runs_after_a_crash_in_any_phase() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let Some(counter) = Counter::start(host) else { return };
    let docker = &counter.docker;
    host.start_daemon();
    host.ok(&["init"]);
    let phases = ["copying", "stopping", "finishing", "starting", "removing", "returning"];
    let mut cases = vec![("stopping", "skep"), ("stopping", "docker")];
    if skep_chaos_tests::is_soak() {
        cases = phases.iter().flat_map(|&phase| [(phase, "skep"), (phase, "docker")]).collect();
    }

    for (phase, victim) in cases {
        let is_undo = phases[4..].contains(&phase);
        if is_undo {
            docker.shell("skep adopt --yes counter");
        }
        // The client is killed as soon as the phase has begun.
        let mut client = std::process::Command::new(program());
        client.args(["-H", &host.socket(), "adopt", "--yes"]).args(if is_undo {
            &["--undo", "-p", "counter"][..]
        } else {
            &["counter"]
        });
        let mut client = client.stdout(std::process::Stdio::null()).spawn().unwrap();
        while counter.phase() != phase && client.try_wait().unwrap().is_none() {}
        let was_hit = client.try_wait().unwrap().is_none();
        client.kill().and_then(|()| client.wait()).unwrap();
        if victim == "skep" {
            host.kill_daemon();
            host.start_daemon();
        } else {
            docker.stop(Signal::SIGKILL);
            docker.start();
            counter.replace_stuck_container();
        }
        let is_adopted = counter.check();
        println!("{victim} killed while {phase} (hit: {was_hit}): adopted: {is_adopted}");
        assert_eq!(is_adopted, !is_undo, "{}", docker.shell("skep adopt"));
        docker.shell("skep adopt --undo --yes -p counter");
        assert!(!counter.check());
    }

    // The port of a healthy service stays closed while another one fails.
    let web = "web: {image: busybox, init: true, command: httpd -f -h /etc, ports: ['8080:80']}";
    write(
        host,
        "counter/failing.yaml",
        &format!("services: {{app: {{environment: {{FAIL: '1'}}, restart: 'no'}}, {web}}}"),
    );
    let probe = format!(
        "while :; do curl -sm 1 -o {}/reached http://127.0.0.1:8080/group; sleep 0.1; done",
        host.dir().display()
    );
    host.spawn("sh", &["-c", &probe]);
    let failed = docker.fails("cd counter; skep adopt --yes -f compose.yaml -f failing.yaml counter");
    assert_has(&failed, &["counter has not moved: service counter_app failed", "Docker has it again"]);
    assert!(!counter.check() && !host.dir().join("reached").exists());
}

#[test]
fn docker_keeps_running_if_the_disk_is_full_or_the_node_is_down() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (manager, host) = (cluster.host(1), cluster.host(2));
    let Some(counter) = Counter::start(host) else { return };
    counter.docker.shell("mkdir data; mount -t tmpfs -o size=50m tmpfs data");
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    let started = counter.docker.shell("docker inspect -f '{{.State.StartedAt}}' counter-app-1");
    let file = manager.dir().join("compose.yaml").display().to_string();
    let adopt = || manager.fails(&["adopt", "--yes", "--output", &file, "counter"]);

    assert_has(&adopt(), &["counter has not moved: node n2: cannot copy Docker's data", "space"]);
    host.kill_daemon();
    assert_has(&adopt(), &["cannot ask Docker on node n2"]);
    assert_eq!(counter.docker.shell("docker inspect -f '{{.State.StartedAt}}' counter-app-1"), started);
}
