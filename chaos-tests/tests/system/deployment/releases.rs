//! Tests the week of a small team: releases through several managers, a bad one, and a rollback.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_chaos_tests::{Host, TestCluster, require_root, wait_until};

/// The API has one replica, no health check and no published port, and it takes a second to listen.
const SHOP: &str = r#"
name: shop
x-quick: &quick {stop_grace_period: 1s, init: true, deploy: {update_config: {monitor: 500ms}}}
services:
  web:
    <<: *quick
    image: busybox
    command: [nc, -ll, -p, "80", -e, nc, api, "8000"]
    ports: ["8080:80"]
  api:
    <<: *quick
    build: .
    command: sh -c "grep -q bad /www/version && echo no such table && exit 3; sleep 1; exec httpd -f -p 8000 -h /www"
    depends_on: {migrate: {condition: service_completed_successfully}}
    secrets: [key]
  worker: {<<: *quick, image: shop-api, command: sleep 999, depends_on: [api]}
  migrate:
    image: shop-api
    command: sh -c "cat /www/version >>/data/log"
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname==n1]}}
  db: {<<: *quick, image: busybox, command: sleep 999, volumes: ["db:/data"]}
secrets: {key: {file: key}}
volumes: {data: {}, db: {}}
"#;

/// A checkout of the application on one host.
struct Checkout<'a> {
    host: &'a Host,
    dir: PathBuf,
}

impl<'a> Checkout<'a> {
    fn new(host: &'a Host) -> Self {
        let checkout = Self { host, dir: host.dir().join("checkout") };
        fs::create_dir(&checkout.dir).unwrap();
        host.import_busybox();
        checkout.write("compose.yaml", SHOP);
        checkout.write("Dockerfile", "FROM busybox\nCOPY version /www/");
        checkout.set_version("one");
        checkout
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).unwrap();
    }

    fn set_version(&self, version: &str) {
        self.write("version", &format!("{version}\n"));
        self.write("key", &format!("password-{version}"));
    }

    /// Runs `skep` in the directory of the checkout, and returns all its output.
    #[track_caller]
    fn run(&self, line: &str, succeeds: bool) -> String {
        let (program, socket) = (skep_chaos_tests::program(), self.host.socket());
        let script = format!("cd {} && {} -H {socket} {line} 2>&1 </dev/null", self.dir.display(), program.display());
        let ran = self.host.exec("sh", &["-c", &script]);
        assert_eq!(ran.success, succeeds, "skep {line}:\n{}", ran.stdout);
        ran.stdout
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line, true)
    }

    /// Returns the version and the secret of the API, and the version of the worker.
    fn deployed(&self) -> String {
        self.ok("exec api cat /www/version /run/secrets/key") + " " + &self.ok("exec worker cat /www/version")
    }
}

/// Sends requests while `work` runs, and checks that all of them get a version.
fn without_downtime(host: &Host, work: impl FnOnce() + Send) {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            work();
            is_done.store(true, Ordering::Relaxed);
        });
        let mut pages = Vec::new();
        while !is_done.load(Ordering::Relaxed) && !worker.is_finished() {
            pages.push(host.curl("http://127.0.0.1:8080/version"));
            std::thread::sleep(Duration::from_millis(20));
        }
        let lost = pages.iter().filter(|page| !["one\n", "two\n"].contains(&page.as_str())).count();
        assert_eq!(lost, 0, "of {} requests", pages.len());
    });
}

#[test]
fn team_deploys_through_two_managers_survives_a_bad_release_and_rolls_back() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let [first, second] = [1, 2].map(|number| Checkout::new(cluster.host(number)));
    assert!(first.ok("plan").contains("+ api: starts 1 task"));
    first.ok("up");
    // The first `up` does not wait for the API, because Skep does not know its port yet.
    wait_until("the API listens", Duration::from_secs(10), || {
        (cluster.hosts().all(|host| host.curl("http://127.0.0.1:8080/version") == "one\n"), String::new())
    });
    let tasks = |service: &str| first.ok(&format!("service ps -q shop_{service}"));
    let (database, api) = (tasks("db"), tasks("api"));
    let unchanged = second.ok("up");
    assert!(unchanged.contains("No changes since release 1") && !unchanged.contains("Building"), "{unchanged}");
    assert_eq!(tasks("api"), api);

    [&first, &second].iter().for_each(|checkout| checkout.set_version("two"));
    let plan = second.ok("plan");
    assert!(plan.contains("~ api: restarts 1 task") && plan.contains("secrets.key"), "{plan}");
    // The ID of a secret may start with "db".
    let names_db = plan.split([' ', ':', '\n']).any(|word| word == "db");
    assert!(!plan.contains("password") && !names_db, "{plan}");
    without_downtime(cluster.host(3), || drop(second.ok("up")));
    // The first manager still has the first version under the image's tag.
    assert!(first.ok("up").contains("No changes since release 2"));
    assert_eq!(first.deployed(), "two\npassword-two two\n");

    first.set_version("bad");
    without_downtime(cluster.host(3), || {
        let failed = first.run("up", false);
        let cause = "release 3 of shop failed: service shop_api failed: its program exited with code";
        let parts = ["no such table", cause, "Release 4 has returned api to the code of release 2"];
        assert!(!failed.contains("unfinished update"), "the rollback has ended that state: {failed}");
        assert!(parts.iter().all(|part| failed.contains(part)), "{failed}");
    });
    // The migration has run, so only the service that does not work has its earlier code.
    assert_eq!(first.ok("exec api cat /www/version /run/secrets/key"), "two\npassword-bad");
    let releases = first.ok("releases --format '{{.Number}} {{.Status}}'");
    assert_eq!(releases, "4 current\n3 failed\n2 succeeded\n1 succeeded\n");
    assert!(first.ok("releases --diff 1 2").contains("image: shop-api"));

    // The cluster completes a rollback without its client and its leader.
    cluster.hosts().for_each(|host| drop(host.ok(&["system", "prune", "--all", "--force"])));
    assert!(second.ok("rollback --detach 1").contains("do not run again"));
    let leader = cluster.host(cluster.leader(1));
    leader.kill_daemon();
    leader.start_daemon();
    first.set_version("one");
    assert!(first.ok("up").contains("No changes since release 5"));
    assert_eq!(first.deployed(), "one\npassword-one one\n");
    assert_eq!(first.ok("service run migrate cat /data/log"), "one\ntwo\nbad\n");

    first.write("rotated", "password-new");
    first.ok("secret rotate key rotated");
    assert_eq!((first.deployed().as_str(), tasks("db")), ("one\npassword-new one\n", database));
    first.ok("down");
    assert!(first.run("releases", false).contains("has no releases") && first.ok("secret ls -q").is_empty());
}
