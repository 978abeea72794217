//! Tests users and their roles, the audit log, and join tokens that expire.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, require_root, wait_until};

/// The requests that pass for a viewer. `/skep/v1` is left out.
const FOR_VIEWERS: &str = "GET /_ping, HEAD /_ping, GET /version, GET /info, GET /nodes, GET /nodes/x, GET /services, \
    GET /services/x, GET /services/x/logs, GET /tasks, GET /tasks/x, GET /tasks/x/logs, GET /networks, GET /networks/x, \
    GET /volumes, GET /applications, GET /applications/shop, GET /applications/shop/diff, GET /backups, POST /connection, \
    POST /dashboard/links, GET /logs, GET /metrics, GET /operations, GET /volume-operations, GET /problems, GET /resolve, GET /routes, \
    GET /routes/ca, GET /routes/logs, GET /services/x/runs, GET /dns, GET /history, GET /logs/histogram, \
    GET /client, GET /git, GET /previews, GET /previews/x/settings";

/// The further requests that pass for a deployer of `shop`, as far as they do not name a task.
const FOR_DEPLOYERS: &str = "DELETE /applications/shop, POST /applications/shop/deploy, POST /applications/shop/plan, \
    POST /applications/shop/rehearse, \
    POST /applications/shop/images, POST /applications/shop/rollback, POST /routes/pause, POST /routes/resume, \
    POST /applications/shop/services/shop/plan, POST /applications/shop/services/shop/run, \
    POST /services/create, DELETE /services/x, POST /services/x/update, \
    POST /services/x/run, POST /services/x/runs, POST /services/x/start, POST /services/x/stop, POST /one-offs/x/start, \
    GET /secrets, GET /secrets/x, DELETE /secrets/x, POST /secrets/create, POST /secrets/x/rotate, GET /configs, \
    GET /configs/x, DELETE /configs/x, POST /configs/create, POST /configs/x/rotate, POST /images/load, POST /build, \
    POST /images/create, POST /build/agents, POST /applications/shop/seal, POST /git/x/check, POST /git/x/pause, \
    POST /git/x/resume, POST /git/x/retry, POST /previews/x/up, POST /previews/x/down";

/// Settings that would make a deployer root, or reach into another application, and the refusal of each.
const ESCAPES: [(&str, &str); 10] = [
    ("volumes: ['/:/host']", "mounts / of the host"),
    ("volumes: ['/var/run/docker.sock:/s']", "of the host"),
    ("volumes: ['root:/host']", "driver options"),
    ("volumes: ['theirs:/data']", "which is not part of"),
    ("secrets: [theirs]", "which is not part of"),
    ("networks: [theirs]", "which is not part of"),
    ("privileged: true", "privileged"),
    ("cap_add: [SYS_ADMIN]", "capabilities"),
    ("network_mode: host", "host"),
    ("security_opt: ['seccomp=unconfined']", "seccomp"),
];

const SHOP_OBJECTS: &str = "
volumes: {root: {driver_opts: {type: none, o: bind, device: /}}, theirs: {external: true, name: blog_data}}
secrets: {theirs: {external: true, name: blog_key}}
networks: {theirs: {external: true, name: blog_default}}";

const BLOG: &str = "
name: blog
services:
  web:
    image: busybox
    init: true
    command: [sh, -c, 'sleep 999 # hunter2']
    environment: {PASSWORD: hunter2}
    labels: {note: hunter2}
    secrets: [key]
    configs: [settings]
    volumes: ['data:/data']
    deploy: {update_config: {monitor: 100ms}, labels: {note: hunter2}}
secrets: {key: {file: key}}
configs: {settings: {file: key}}
volumes: {data: {labels: {note: hunter2}}}";

struct User<'a> {
    host: &'a Host,
    token: String,
}

impl<'a> User<'a> {
    fn add(host: &'a Host, options: &str) -> Self {
        let arguments: Vec<_> = ["user", "add"].into_iter().chain(options.split(' ')).collect();
        Self { host, token: host.ok(&arguments).trim().to_owned() }
    }

    fn run(&self, line: &str) -> CommandOutput {
        let (dir, program) = (self.host.dir().display(), skep_chaos_tests::program());
        let client = format!("SKEP_TOKEN={} {} -H unix://{dir}/run/users.sock", self.token, program.display());
        self.host.exec("sh", &["-c", &format!("cd {dir} && {client} {line} 2>&1 </dev/null")])
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let ran = self.run(line);
        assert!(ran.success, "skep {line}: {}", ran.stdout);
        ran.stdout
    }

    #[track_caller]
    fn is_refused(&self, line: &str, reason: &str) {
        let ran = self.run(line);
        assert!(!ran.success && ran.stdout.contains(reason), "skep {line} should fail with {reason:?}: {}", ran.stdout);
    }

    /// Returns whether a request gets past the check of its role.
    fn passes(&self, request: &str) -> bool {
        let mut stream = UnixStream::connect(self.host.dir().join("run/users.sock")).unwrap();
        let (method, path) = request.split_once(' ').unwrap();
        let headers = format!("Host: skep\r\nAuthorization: Bearer {}\r\nContent-Length: 1\r\n", self.token);
        write!(stream, "{method} /v1.50{path} HTTP/1.1\r\n{headers}\r\n!").unwrap();
        let status = BufReader::new(stream).lines().next().unwrap().unwrap();
        !status.contains(" 401 ") && !status.contains(" 403 ")
    }
}

/// Returns each path in the source of the daemon's routers, with each method.
fn all_requests() -> BTreeSet<String> {
    let paths =
        |source: &'static str| source.split('"').filter(|text| text.starts_with('/') && !text.contains(['\n', ' ']));
    let docker =
        paths(include_str!("../../../../server/docker-api/src/lib.rs")).chain(["/unsupported-api-version/{version}"]);
    let own = paths(include_str!("../../../../server/skep-api/src/table.rs")).map(|path| format!("/skep/v1{path}"));
    let fill = |path: String| {
        let name = if path.contains("/applications/") { "shop" } else { "x" };
        path.split('/').map(|part| if part.starts_with('{') { name } else { part }).collect::<Vec<_>>().join("/")
    };
    let with_methods = |path| ["GET", "HEAD", "POST", "PUT", "DELETE"].map(|method| format!("{method} {path}"));
    docker.map(str::to_owned).chain(own).map(fill).flat_map(with_methods).collect()
}

#[test]
fn each_role_only_passes_on_its_own_routes() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let (host, requests) = (cluster.host(1), all_requests());
    assert!(requests.len() > 5 * 130, "{}", requests.len());
    let passed = |user: User<'_>| -> BTreeSet<String> {
        requests.iter().filter(|request| user.passes(request)).map(|request| request.replace("/skep/v1", "")).collect()
    };
    let assert_passed = |user, lists: &[&str]| {
        let expected: BTreeSet<String> = lists.iter().flat_map(|list| list.split(", ")).map(str::to_owned).collect();
        let passed = passed(user);
        assert_eq!(passed, expected, "these differ: {:?}", passed.symmetric_difference(&expected));
    };
    assert_passed(User { host, token: String::new() }, &[]);
    assert_passed(User { host, token: "skep_wrong".into() }, &[]);
    assert_passed(User::add(host, "support --role viewer"), &[FOR_VIEWERS]);
    assert_passed(User::add(host, "ci --role deployer -p shop"), &[FOR_VIEWERS, FOR_DEPLOYERS]);
    let admin = User::add(host, "ops --role admin");
    let refused: Vec<_> = requests.iter().filter(|request| !admin.passes(request)).collect();
    assert!(refused.is_empty(), "{refused:?}");
}

#[test]
fn team_shares_a_cluster_without_sharing_root() {
    require_root!();
    let cluster = TestCluster::swarm(2, 2);
    let host = cluster.host(2);
    host.import_busybox();
    let write = |name: &str, text: &str| fs::write(host.dir().join(name), text).unwrap();
    write("blog.yaml", BLOG);
    write("key", "hunter2");
    write("key2", "hunter2b");
    let (admin, viewer) = (User::add(host, "ops --role admin"), User::add(host, "support --role viewer --expires 90d"));
    let deployer = User::add(host, "ci --role deployer -p shop");
    admin.ok("up -f blog.yaml");

    fs::create_dir(host.dir().join("web")).unwrap();
    write("web/Dockerfile", "FROM busybox\nRUN echo built >/note");
    let shop = |settings: &str| {
        let base = "build: web, init: true, command: httpd -f, deploy: {update_config: {monitor: 100ms}}";
        write("compose.yaml", &format!("name: shop\nservices: {{web: {{{base}, {settings}}}}}{SHOP_OBJECTS}"));
    };
    shop("environment: {VERSION: '1'}");
    deployer.ok("up");
    assert_eq!(deployer.ok("exec web cat /note"), "built\n");
    refuse_metadata_service(&cluster, &deployer);
    for (settings, reason) in ESCAPES {
        shop(settings);
        deployer.is_refused("up", reason);
    }
    shop("ports: ['8080:80'], x-routes: ['shop.test:80'], volumes: ['/data']");
    deployer.is_refused("up", "skep app update -p shop --domain-add shop.test");
    admin.ok("app update -p shop --domain-add shop.test --domain-add *.shop.test --port-add 8080");
    [
        "up",
        "rollback --yes --accept lost-mount:shop_web_data",
        "service scale shop_web=2",
        "logs",
        "releases",
        "status",
    ]
    .iter()
    .for_each(|line| drop(deployer.ok(line)));
    for line in ["up -f blog.yaml", "service rm blog_web", "exec blog_web id", "run busybox id", "user ls"] {
        deployer.is_refused(line, "ci ");
    }
    deployer.is_refused("exec --privileged web id", "only admins");
    host.ok(&["tag", "busybox", "shop-tool"]);
    deployer.ok("build -t shop-tool web");
    assert_eq!(admin.ok("images -q shop-tool"), admin.ok("images -q busybox"));
    refuse_indirect_attacks(host, &deployer);
    assert_eq!(deployer.run("down").stderr, "");
    shop("environment: {VERSION: '2'}");
    deployer.ok("up");

    // An admin who adds a bind mount must confirm that. The deployer's image is not kept.
    shop("volumes: ['/etc:/host:ro']");
    admin.is_refused("up", "would become trusted, because service shop_web mounts /etc of the host");
    let trusted = admin.ok("up --trust");
    assert!(trusted.contains("Building image") && trusted.contains("becomes trusted"), "{trusted}");
    for line in ["up", "exec web id", "service scale shop_web=2", "down"] {
        deployer.is_refused(line, "trusted");
    }
    assert!(deployer.ok("app ls").contains("mounts /etc of the host"));
    grant_metadata_service(&admin);
    admin.ok("down");
    shop("environment: {VERSION: '3'}");
    deployer.ok("up");

    for line in [
        "status",
        "why",
        "service inspect blog_web",
        "service ps --no-trunc blog_web",
        "logs blog_web",
        "service logs blog_web",
        "releases -p blog",
    ] {
        assert!([&viewer, &deployer].iter().all(|user| !user.ok(line).contains("hunter2")), "{line}");
    }
    let rotated = admin.ok("secret rotate -d blog_key key2");
    assert!(admin.ok("operation ls --all").contains(&format!("{:.12}", rotated.lines().last().unwrap())), "{rotated}");
    assert!(viewer.ok("releases -p blog").lines().filter(|line| line.contains(" ops")).count() == 2);
    assert!(admin.ok("service inspect blog_web").contains("hunter2") && !deployer.ok("config ls").contains("blog"));
    for line in
        ["secret ls", "config ls", "exec blog_web id", "restart blog_web", "swarm join-token worker", "audit-log"]
    {
        viewer.is_refused(line, "support");
    }

    revoke_and_read_the_audit_log(&cluster, &admin, &deployer);
}

#[test]
fn application_on_one_host_stays_with_its_deployer_and_down_keeps_what_its_file_does_not_declare() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let (admin, deployer) = (User::add(host, "ops --role admin"), User::add(host, "ci --role deployer -p shop"));
    fs::write(host.dir().join("site.conf"), "listen 80").unwrap();
    let shop = |volume: &str| {
        let base = "image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}";
        let mounts = format!("secrets: [shop_key], volumes: ['./site.conf:/site.conf:ro', '{volume}:/data', /cache]");
        let objects = format!("volumes: {{{volume}: {{}}}}\nsecrets: {{shop_key: {{external: true}}}}");
        let text = format!("name: shop\nservices: {{web: {{{base}, {mounts}}}}}\n{objects}");
        fs::write(host.dir().join("compose.yaml"), text).unwrap();
    };
    admin.ok("secret create -p shop shop_key site.conf");
    shop("old");
    admin.ok("up");
    shop("new");
    deployer.is_refused("up --keep-data", "only admins may rename volumes");
    deployer.ok("up --new-volumes");
    assert_eq!(deployer.ok("exec web cat /site.conf"), "listen 80");

    deployer.is_refused("down --volumes --yes", "only admins may delete volumes");
    let removed = admin.ok("down --volumes --yes");
    assert!(removed.contains("do not declare: shop_old."), "{removed}");
    assert_eq!(host.ok(&["volume", "ls", "-q"]), "shop_old\n");
    assert!(host.ok(&["secret", "ls"]).contains("shop_key"));
}

/// Checks that a confined task reaches an address of its host, unless it is link-local.
fn refuse_metadata_service(cluster: &TestCluster, deployer: &User<'_>) {
    for (address, is_reachable) in [("198.51.100.99", true), ("169.254.169.254", false)] {
        for host in cluster.hosts() {
            assert!(host.exec("ip", &["addr", "add", &format!("{address}/32"), "dev", "lo"]).success);
        }
        let ping = deployer.run(&format!("exec web ping -c 1 -W 5 {address}"));
        assert_eq!(ping.success, is_reachable, "{}", ping.stdout);
    }
}

/// Checks that a trusted task only reaches the address from [`refuse_metadata_service`] with a grant.
fn grant_metadata_service(admin: &User<'_>) {
    let ping = "exec web ping -c 1 -W 2 169.254.169.254";
    assert!(!admin.run(ping).success);
    admin.ok("app update -p shop --allow-metadata");
    admin.ok("restart web");
    admin.ok(ping);
    admin.ok("app update -p shop --deny-metadata");
}

fn refuse_indirect_attacks(host: &Host, deployer: &User<'_>) {
    // The answer must not tell whether a guess of another application's secret is right.
    let guess =
        "name: shop\nservices: {web: {image: busybox, secrets: [s]}}\nsecrets: {s: {name: blog_key, file: guess}}";
    fs::write(host.dir().join("guess.yaml"), guess).unwrap();
    for content in ["hunter2", "wrong"] {
        fs::write(host.dir().join("guess"), content).unwrap();
        deployer.is_refused("plan -f guess.yaml", "secret blog_key is reserved for blog");
    }
    deployer.is_refused("releases -p shop --diff 1 1 --show-values", "only admins may use --show-values");
    host.ok(&["app", "update", "-p", "shop", "--domain-add", "skep.test"]);
    deployer.ok("service update -d --route skep.test/login:80 shop_web");
    assert!(host.fails(&["dashboard", "--route", "skep.test"]).contains("its own domain"));
}

fn revoke_and_read_the_audit_log(cluster: &TestCluster, admin: &User<'_>, deployer: &User<'_>) {
    let start = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| deployer.run("exec web sleep 100"));
        wait_until("the shell runs", LIMIT, || (admin.ok("audit-log").contains("sleep 100"), String::new()));
        cluster.host(1).ok(&["user", "rm", "ci"]);
    });
    assert!(start.elapsed() < Duration::from_secs(90));
    deployer.is_refused("status", "revoked");
    let log = cluster.host(1).ok(&["audit-log", "--format", "{{.User}} {{.Node}} {{.Result}} {{.Action}}"]);
    for entry in [
        "ci n2 done application deploy shop",
        "ci n2 refused application deploy shop",
        "cat /note",
        "user create support",
        "n1 done user remove ci",
    ] {
        assert!(log.contains(entry), "{entry}:\n{log}");
    }
    assert!(!log.contains("hunter2") && !log.contains("skep_"), "{log}");
}

#[test]
fn unfinished_logins_only_use_up_the_budget_of_their_address() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let user = User::add(host, "ann --role viewer");
    host.ok(&["dashboard", "--no-open", "--route", "skep.test"]);
    // Plays the proxy, which opens a connection for each request of an HTTP/2 client.
    let start_login = |address: &str| {
        let mut stream = UnixStream::connect(host.dir().join("run/users.sock")).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let site = format!("Host: skep.test\r\nOrigin: https://skep.test\r\nX-Real-IP: {address}\r\n");
        let form = "Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 7\r\n";
        write!(stream, "POST /login HTTP/1.1\r\n{site}{form}\r\ntoken=").unwrap();
        stream
    };
    let response = |stream: UnixStream| std::io::read_to_string(stream).unwrap();

    let mut other = start_login("192.0.2.2");
    let silent = UnixStream::connect(host.dir().join("run/users.sock")).unwrap();
    silent.set_read_timeout(Some(LIMIT)).unwrap();
    let flood: Vec<_> = (0..600).map(|_| start_login("192.0.2.1")).collect();
    write!(other, "x").unwrap();
    assert!(response(other).starts_with("HTTP/1.1 401 "));
    assert!(user.passes("GET /services"));

    let responses: Vec<_> = flood.into_iter().map(response).collect();
    let count = |status: &str| responses.iter().filter(|response| response.starts_with(status)).count();
    assert_eq!((count("HTTP/1.1 429 "), count("HTTP/1.1 408 ")), (600 - 64, 64));
    assert_eq!(response(silent), "");
}

#[test]
fn route_of_the_dashboard_works_on_a_worker_while_any_manager_is_down() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let (first, worker) = (cluster.host(1), cluster.host(4));
    let user = User::add(first, "ann --role viewer");
    first.ok(&["dashboard", "--no-open", "--route", "skep.test"]);
    assert!(first.ok(&["route", "ls"]).contains("(dashboard)"));
    let squatter = ["service", "create", "-d", "--route", "skep.test/login:8000", "skep/whoami"];
    assert!(first.fails(&squatter).contains("its own domain"));

    let await_status = |token: &str, path: &str, expected: &str| {
        let request = format!(
            "curl -sk -m 10 --noproxy '*' --connect-to ::127.0.0.1: -o /dev/null -w '%{{http_code}}' \
             -H 'Authorization: Bearer {token}' https://skep.test{path}"
        );
        wait_until("the route answers as expected", LIMIT, || {
            let ran = worker.exec("sh", &["-c", &request]);
            (ran.stdout == expected, format!("{path}: {ran:?}"))
        });
    };
    await_status(&user.token, "/v1.47/services", "200");
    await_status("none", "/v1.47/services", "401");
    for number in 1..=3 {
        cluster.host(number).stop_daemon();
        await_status("none", "/login", "200");
        cluster.host(number).start_daemon();
    }

    wait_until("the route is removed", LIMIT, || {
        let ran = first.run(&["dashboard", "--no-route"]);
        (ran.success, format!("{ran:?}"))
    });
    await_status("none", "/login", "000");
}

#[test]
fn tokens_end_after_their_time_or_their_single_use() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon);
    let first = cluster.host(1);
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    let token = |option: &str| first.ok(&["swarm", "join-token", "-q", option, "worker"]).trim().to_owned();
    let (short, single, user) =
        (token("--expires=1s"), token("--single-use"), User::add(first, "guest --role viewer --expires 1s"));
    let join = |number: usize, token: &str| cluster.host(number).run(&["join", token, first.addr()]);
    std::thread::sleep(Duration::from_secs(1));
    user.is_refused("status", "expired");
    assert!(!join(2, &short).success && join(2, &single).success);
    let second_use = join(3, &single);
    assert!(!second_use.success && second_use.stderr.contains("token"), "{second_use:?}");
}
