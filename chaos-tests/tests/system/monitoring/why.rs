//! Tests that `skep why` and the first page of the dashboard name the cause of each common failure, that
//! alerts report it, and that full disks are cleaned up.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_for, wait_until};

/// Each service, with the texts that must explain it.
const CAUSES: [(&str, &[&str]); 12] = [
    ("loopback", &["it listens on 127.0.0.1:80", "listen on 0.0.0.0:80"]),
    ("port", &["it listens on port 3000, but the published port leads to port 80"]),
    ("constraint", &["no node satisfies node.labels.disk==ssd", "n1: node.labels.disk is hdd", "is not set"]),
    ("reservation", &["it reserves 900 TiB of memory, but no node has more than", "n2 has "]),
    ("architecture", &["its image is for linux/s390x, but the nodes are linux/"]),
    ("memory", &["it ran out of memory at its limit of 16 MiB"]),
    ("crash", &["its program exited with code 3", " failures were within ", "no such table: orders"]),
    ("dependent", &["broken_constraint does not run: no node satisfies"]),
    ("taken", &["program busybox (process ", "on node n2 listens on port 8083/tcp"]),
    ("image", &["could not get its image"]),
    ("health", &["its health check failed"]),
    ("secret", &["lacked the secret db_password"]),
];

const BROKEN: &str = r#"
name: broken
x-base: &base {image: busybox, init: true, stop_grace_period: 1s}
x-first: &first {placement: {constraints: [node.hostname==n1]}, restart_policy: {delay: 1s}}
services:
  loopback: {<<: *base, command: httpd -f -p 127.0.0.1:80, ports: ["8081:80"], deploy: *first}
  port: {<<: *base, command: httpd -f -p 3000, ports: ["8082:80"], deploy: *first}
  constraint: {<<: *base, command: sleep 999, deploy: {placement: {constraints: [node.labels.disk==ssd]}}}
  reservation: {<<: *base, command: sleep 999, deploy: {resources: {reservations: {memory: 900T}}}}
  architecture: {image: mainframe, command: sleep 999}
  memory: {<<: *base, command: tail /dev/zero, deploy: {<<: *first, resources: {limits: {memory: 16M}}}}
  crash: {<<: *base, command: 'sh -c "echo no such table: orders; exit 3"', deploy: *first}
  dependent: {<<: *base, command: sleep 999, depends_on: [constraint]}
  taken: {<<: *base, command: httpd -f -p 80, ports: ["8083:80"], deploy: *first}
  image: {image: "localhost:1/typo", deploy: *first}
  health: {<<: *base, command: sleep 999, healthcheck: {test: "false", interval: 500ms, retries: 2}, deploy: *first}
  secret: {<<: *base, command: cat /run/secrets/db_password, deploy: *first}
"#;

fn skep(host: &Host, line: &str) -> String {
    host.ok(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn why_and_the_first_page_name_the_cause_of_common_failures() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    let disk = second.data().display().to_string();
    fs::create_dir_all(&disk).unwrap();
    assert!(second.exec("mount", &["-t", "tmpfs", "-o", "size=64m", "small", &disk]).success);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    assert!(skep(first, "why").starts_with("No problems"));
    first.import_busybox();
    let archive = first.dir().join("files.tar").display().to_string();
    assert!(first.exec("tar", &["-cf", &archive, "/etc/hostname"]).success);
    first.ok(&["import", "--platform", "linux/s390x", &archive, "mainframe"]);
    skep(first, "node update --label-add disk=hdd n1");
    second.spawn("busybox", &["httpd", "-f", "-p", "8083", "-h", &second.dir().display().to_string()]);
    let file = first.dir().join("compose.yaml");
    fs::write(&file, BROKEN).unwrap();
    first.ok(&["up", "-d", "-f", &file.display().to_string()]);

    let (site, cookies) = skep_chaos_tests::open_dashboard(first);
    let first_page = || first.exec("curl", &["-s", "-b", &cookies, &site]).stdout;
    let await_cause = |subject: &str, texts: &[&str]| {
        let explains = |text: String| (texts.iter().all(|expected| text.contains(expected)), text);
        wait_until(&format!("'skep why {subject}' says {texts:?}"), LIMIT, || explains(first.ok(&["why", subject])));
        wait_until(&format!("the first page says {texts:?}"), LIMIT, || explains(first_page()));
    };
    CAUSES.iter().for_each(|(service, texts)| await_cause(&format!("broken_{service}"), texts));
    assert!(
        skep(first, "status").contains("- service broken_constraint runs 0 of 1 tasks\n  Cause: no node satisfies")
    );
    assert!(first.fails(&["why", "broken_prot"]).contains("broken_port"));

    assert!(!second.exec("dd", &["if=/dev/zero", &format!("of={disk}/junk"), "bs=1M"]).success);
    await_cause("n2", &["disk of node n2 is full", "100 % of 64 MiB"]);
}

const CARELESS: &str = r#"
name: shop
x-base: &base {image: busybox, command: sleep 999, init: true, env_file: .env}
services:
  db:
    <<: *base
    restart: "no"
    volumes: ["data:/data", "/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {placement: {constraints: [node.labels.disk==ssd]}, update_config: {monitor: 100ms}}
volumes: {data: {}}
"#;

#[test]
fn mistakes_and_outages_get_true_causes_and_remedies_that_work() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.import_busybox();
    let (file, variables) = (manager.dir().join("compose.yaml"), manager.dir().join(".env"));
    fs::write(&file, CARELESS).unwrap();
    fs::write(&variables, "STRIPE_SK=sk_live_1").unwrap();
    let file = file.display();
    let up = manager.run(&["up", "-d", "-f", &file.to_string()]);
    assert!(up.success && up.stderr.contains("only shows the containers of its own node"), "{}", up.stderr);

    // Waits for a cause, and runs the last command that comes with it.
    let follow = |subject: &str, cause: &str| {
        let text = wait_for(&format!("'skep why' says {cause:?}"), LIMIT, || {
            let text = skep(manager, &format!("why {subject}"));
            let mut problems = text.split("Notes:").next().unwrap().split("\n\n");
            problems.find(|problem| problem.contains(cause)).map(str::to_owned).ok_or_else(|| text.clone())
        });
        let command = text.rsplit("'skep ").next().and_then(|rest| rest.split('\'').next()).unwrap();
        skep(manager, &command.replace("NODE", "n2"));
    };
    follow("shop_db", "no node satisfies");
    skep(manager, &format!("up -f {file}"));
    fs::write(&variables, "STRIPE_SK=sk_live_2").unwrap();
    let plan = skep(manager, &format!("plan -f {file}"));
    assert!(plan.contains("environment.STRIPE_SK: changed") && !plan.contains("sk_live"), "{plan}");
    assert!(skep(manager, &format!("plan -f {file} --show-values")).contains("sk_live_1 → sk_live_2"));

    worker.kill_daemon();
    worker.power().off();
    worker.start_daemon();
    follow("shop_db", "was interrupted: the host lost power");
    manager.await_replicas("shop_db", "1/1");

    worker.kill_daemon();
    follow("n2", "volume shop_data (of shop_db) has no backup");
    assert_eq!(skep(manager, "node ls --format {{.Hostname}}").trim(), "n1");
}

/// A server for webhooks and e-mails that records what it receives.
#[derive(Clone, Default)]
pub(crate) struct Inbox(Arc<Mutex<Vec<String>>>);

impl Inbox {
    pub(crate) fn listen(
        host: &Host,
        port: u16,
        read: fn(&mut BufReader<TcpStream>) -> std::io::Result<String>,
    ) -> Self {
        let (inbox, listener) =
            (Self::default(), host.within_network(|| TcpListener::bind(("0.0.0.0", port)).unwrap()));
        let received = inbox.0.clone();
        std::thread::spawn(move || {
            for text in listener.incoming().filter_map(|stream| read(&mut BufReader::new(stream.ok()?)).ok()) {
                received.lock().push(text);
            }
        });
        inbox
    }

    pub(crate) fn with(&self, text: &str) -> Vec<String> {
        self.0.lock().iter().filter(|message| message.contains(text)).cloned().collect()
    }

    #[track_caller]
    pub(crate) fn await_text(&self, text: &str) -> String {
        self.await_text_for(text, LIMIT)
    }

    #[track_caller]
    pub(crate) fn await_text_for(&self, text: &str, limit: Duration) -> String {
        wait_for(&format!("a message says {text:?}"), limit, || {
            self.with(text).pop().ok_or_else(|| self.with("").join("\n"))
        })
    }
}

pub(crate) fn read_until(stream: &mut BufReader<TcpStream>, end: &str) -> std::io::Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) && stream.read_line(&mut text)? > 0 {}
    Ok(text)
}

pub(crate) fn read_request(stream: &mut BufReader<TcpStream>) -> std::io::Result<String> {
    let mut text = read_until(stream, "\r\n\r\n")?;
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.take(length.unwrap_or(0)).read_to_string(&mut text)?;
    stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").map(|()| text)
}

fn read_mail(stream: &mut BufReader<TcpStream>) -> std::io::Result<String> {
    stream.get_mut().write_all(b"220 ready\r\n")?;
    while !["DATA\r\n", ""].contains(&read_until(stream, "\n")?.as_str()) {
        stream.get_mut().write_all(b"250 ok\r\n")?;
    }
    stream.get_mut().write_all(b"354 go on\r\n")?;
    let mail = read_until(stream, "\r\n.\r\n")?;
    stream.get_mut().write_all(b"250 ok\r\n221 bye\r\n").map(|()| mail)
}

#[test]
fn alerts_report_each_problem_once_also_across_a_change_of_leader() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let (first, worker) = (cluster.host(1), cluster.host(4));
    let (hooks, mails) = (Inbox::listen(worker, 9000, read_request), Inbox::listen(worker, 2525, read_mail));
    let address = worker.addr();
    skep(first, &format!("alert add --delay 8s http://{address}:9000/hook-password"));
    skep(first, &format!("alert add --delay 8s --to ops@example.com smtp://{address}:2525?tls=off"));
    skep(first, &format!("alert add --heartbeat=1s http://{address}:9000/alive"));
    skep(first, "alert test");
    mails.await_text("To: ops@example.com");
    assert!(!skep(first, "alert ls").contains("hook-password"));

    for name in ["web", "db"] {
        skep(
            first,
            &format!("service create --name {name} --update-monitor 100ms --constraint node.hostname==n4 skep/whoami"),
        );
    }
    let rolled_back = "Problem: the update of service web has failed, and was rolled back";
    skep(
        first,
        "service update -d --update-order start-first --update-failure-action rollback --entrypoint /missing web",
    );
    hooks.await_text(rolled_back);
    first.await_update("web", "rollback_completed");
    worker.kill_daemon();
    let (begun, ended) = ("Problem: node n4 is down", "Resolved: node n4 is down");
    assert!(hooks.await_text(begun).contains("affected services: db, web"));
    mails.await_text(begun);
    wait_until("the leader has stored the alerts", LIMIT, || {
        let open = skep(first, "alert ls --format {{.Open}}");
        (open.matches('3').count() == 2, open)
    });

    let leader = cluster.host(cluster.leader(1));
    leader.kill_daemon();
    let heartbeats = hooks.with("GET /alive").len();
    wait_until("the new leader has run for longer than the delay", LIMIT, || {
        (hooks.with("GET /alive").len() > heartbeats + 10, String::new())
    });
    leader.start_daemon();
    worker.start_daemon();
    hooks.await_text(ended);
    assert_eq!(
        [begun, ended, "Problem: service web", rolled_back].map(|text| hooks.with(text).len()),
        [1, 1, 0, 1],
        "{:#?}",
        hooks.with("POST")
    );

    [2, 3].into_iter().for_each(|number| cluster.host(number).kill_daemon());
    hooks.await_text("Problem: manager n1 has no quorum");
    let heartbeats = hooks.with("GET /alive").len();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(hooks.with("GET /alive").len(), heartbeats);
}

#[test]
fn cleanup_removes_unused_images_and_keeps_releases_and_volumes() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    // Only images that are older than ten minutes are removed.
    host.set_clock_offset_hours(-1);
    host.start_daemon();
    cluster.form_swarm(1);
    let file = host.dir().join("compose.yaml");
    let service = "{image: shop, command: sleep 999, init: true, deploy: {update_config: {monitor: 100ms}}}";
    fs::write(&file, format!("name: shop\nservices: {{web: {service}}}")).unwrap();
    let mut ids = Vec::new();
    for (name, version) in [("shop", "1"), ("shop", "2"), ("local", "3"), ("local", "4")] {
        host.import(name, &[], |root| fs::write(root.join("version"), version).unwrap());
        ids.push(skep(host, &format!("image inspect -f {{{{.Id}}}} {name}")).trim().to_owned());
        host.ok(&["up", "-f", &file.display().to_string()]);
    }
    skep(host, "container prune -f");
    skep(host, "volume create data");
    host.set_clock_offset_hours(0);

    skep(host, "settings --cleanup-threshold 1");
    wait_until("the node is cleaned up", LIMIT, || {
        let log = skep(host, "audit-log");
        (log.contains("cleanup of "), log)
    });
    let exists: Vec<_> = ids.iter().map(|id| host.run(&["image", "inspect", id]).success).collect();
    assert_eq!(exists, [true, true, false, true]);
    skep(host, "rollback -p shop");
    assert_eq!(skep(host, "exec shop_web cat /version") + &skep(host, "volume ls -q"), "1data\n");
}
