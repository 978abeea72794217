//! Upgrades a cluster that an earlier commit has set up, under load and with a power cut: `make soak PARTS=upgrade`.
//!
//! The binary `old` is that of the earlier commit, and `new` is the one under test. Much of an upgrade is the work of the
//! binary that it replaces, so a second upgrade goes from `new` to `next`, which only differs by an appended byte.

mod load;
mod node;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_chaos_tests::{
    Terminal, TestCluster, program, require_root, serve_git, skip, time_limit, wait_for, wait_until,
};
use skep_model::ClusterVersion;

use self::load::Load;
use self::node::{Node, Task};

const STEP_LIMIT: Duration = Duration::from_secs(300);
/// The promise for the time without a successful order, if a node loses its power.
const OUTAGE_MAX: Duration = Duration::from_secs(45);

/// The daemon of `broken` does not start, because it cannot create the file with its ID.
const DERIVE_BINARIES: &str = "
cp new next; echo >>next
LC_ALL=C sed s,daemon-id,daemon/id,g next >broken; echo >>broken; chmod +x broken";

const PREPARE_SHOP: &str = "
cd examples
openssl rand -hex 16 >postgresql-ha/password.txt
openssl rand -hex 16 >postgresql-ha/admin-password.txt
echo 'services: {web: {x-routes: [shop.test:80]}}' >shop/route.yaml";
const DEPLOY_SHOP: &str = "cd examples/shop; skep up -f compose.ha.yaml -f route.yaml";
const LIST_ORDERS: &str = "psql app -Atc 'SELECT item FROM orders'";

/// The application that is deployed from Git. A push only changes `web`.
const BLOG: &str = "
name: blog
services:
  web:
    build: .
    init: true
    command: httpd -f -p 8000 -h /www
    x-routes: [{host: blog.test, port: 8000, http_only: true}]
  idle: {image: busybox, init: true, command: sleep 86400}";

/// The node that loses its power while the second of the three managers installs the binary.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Primary,
    Installing,
}

#[test]
fn cluster_of_an_earlier_commit_is_upgraded_under_load_and_through_a_power_cut() {
    require_root!();
    let Ok(old_build) = std::env::var("SKEP_OLD_BUILD") else {
        return skip("it needs the earlier commit that 'make soak PARTS=upgrade' builds");
    };
    let cluster = TestCluster::new(5);
    let site = Site::install(&cluster, &old_build);
    let backup = site.deploy_and_back_up();
    site.add_worker();

    site.load.during(|| {
        for (from, to, victim) in [("old", "new", Victim::Primary), ("new", "next", Victim::Installing)] {
            site.goes_unnoticed("a broken binary", || site.refuses_broken_binary(from));
            site.upgrade(to, victim);
            site.goes_unnoticed("a push", || site.push(to));
        }
    });

    let orders = site.load.orders.assert_stored(&site.await_primary().in_database(LIST_ORDERS));
    for node in &site.managers {
        let configs = site.load.configs.assert_stored(&node.shell.ok("skep config ls --format '{{.Name}}'"));
        eprintln!("{} has all {configs} configs, and the database has all {orders} orders", node.host.name());

        let as_user = format!("SKEP_TOKEN=$(cat token) skep -H unix://{}/run/users.sock", node.host.dir().display());
        node.shell.prints(&format!("{as_user} service ls"), "shop_db");
        node.shell.fails(&format!("{as_user} service rm shop_db"), "viewer");
    }
    site.restore(&backup);
    eprintln!("restored the backup of the old version");

    // Today's example continues on the old data.
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/postgresql-ha");
    site.admin().ok(&format!("cp '{example}/compose.yaml' examples/postgresql-ha; {DEPLOY_SHOP}"));
    assert_eq!(site.await_primary().in_database(LIST_ORDERS), "first\n");
}

/// Three managers, a fourth host for the visitors and the Git server, and a worker.
struct Site<'a> {
    cluster: &'a TestCluster,
    managers: [Node<'a>; 3],
    worker: Node<'a>,
    blog: Terminal<'a>,
    load: Load<'a>,
}

impl<'a> Site<'a> {
    fn install(cluster: &'a TestCluster, old_build: &str) -> Self {
        let outside = cluster.host(4);
        let files = Terminal::new(outside, outside.dir().to_owned());
        files.ok(&format!("cp -R '{old_build}/examples' .; cp '{old_build}/skep' old"));
        files.ok(&format!("strip -o new '{}'; {DERIVE_BINARIES}", program().display()));

        let managers = [1, 2, 3].map(|number| Node::install(cluster.host(number), outside.dir(), "old"));
        let first = managers[0].host.addr();
        managers[0]
            .shell
            .ok(&format!("skep swarm init --advertise-addr {first}; skep swarm join-token -q manager >join"));
        for node in &managers[1..] {
            node.shell.ok(&format!("skep swarm join --token $(cat join) {first}:2377"));
        }
        let worker = Node::install(cluster.host(5), outside.dir(), "old");
        let blog = Terminal::new(outside, outside.dir().join("blog"));
        Self { cluster, managers, worker, blog, load: Load::new(cluster) }
    }

    /// Lets the worker join, and gives it a task. It gets no others, so that the shop stays on the managers.
    fn add_worker(&self) {
        let token = self.admin().ok("skep swarm join-token -q worker");
        self.worker.shell.ok(&format!(
            "skep swarm join --token {} {}:2377",
            token.trim(),
            self.managers[0].host.addr()
        ));
        self.admin().ok("skep service create --name on-worker --constraint node.role==worker skep/whoami");
        self.admin().ok(&format!("skep node update --availability pause {}", self.worker.host.name()));
        assert_eq!(self.worker.tasks().len(), 1);
    }

    fn nodes(&self) -> impl Iterator<Item = &Node<'a>> {
        self.managers.iter().chain([&self.worker])
    }

    const fn admin(&self) -> &Terminal<'a> {
        &self.managers[0].shell
    }

    fn leader(&self) -> &Node<'a> {
        &self.managers[self.cluster.leader(1) - 1]
    }

    fn version(&self) -> ClusterVersion {
        serde_json::from_value(self.managers[0].host.api().get("/swarm").unwrap().body["ClusterVersion"].take())
            .unwrap()
    }

    /// Fills the cluster, with commands that every version has. Returns the ID of a backup of `db.1` with one order.
    fn deploy_and_back_up(&self) -> String {
        let admin = self.admin();
        self.managers[0].host.import_debian();
        admin.ok(PREPARE_SHOP);
        admin.ok(DEPLOY_SHOP);
        admin.ok("skep route ca >root.pem; skep user add ann --role viewer >token");

        self.managers.iter().for_each(|node| node.host.import_busybox());
        let url = serve_git(self.cluster.host(4));
        self.blog.write("compose.yaml", BLOG);
        self.blog.write("Dockerfile", "FROM busybox\nCOPY index.html /www/");
        self.blog.ok("git init -q -b main");
        admin.ok(&format!("cd blog; skep git add -p blog --domain blog.test {url} | grep ^ssh-ed25519 >../git/keys"));
        self.push("old");

        self.await_primary();
        admin.ok("curl -fsS -d first 127.0.0.1:8080/orders");
        admin.awaits(&format!("skep exec shop_db.1 {LIST_ORDERS}"), "first");
        admin.ok("skep backup init n1:$PWD/backups; skep backup now shop_db-data");
        admin
            .ok("skep backup ls shop_db-data 2>/dev/null | awk '$3 == 1 { print $1; exit }' | grep .")
            .trim()
            .to_owned()
    }

    /// Pushes a new page to the blog, and waits until all nodes serve it.
    fn push(&self, version: &str) {
        let page = format!("page of {version}");
        self.blog.write("index.html", &page);
        self.blog.ok("git add -A; git -c user.name=Ann -c user.email=ann@shop.test commit --no-gpg-sign -qm change");
        self.blog.ok("git push -q ../git/shop.git main");
        self.admin().prints("skep git check -p blog; skep git logs -p blog -f", "runs as release");
        for node in &self.managers {
            node.shell.awaits("curl -s -m 5 -H Host:blog.test 127.0.0.1", &page);
        }
    }

    /// Waits until the database can lose a node, and returns the node of its primary.
    fn await_primary(&self) -> &Node<'a> {
        let standbys = "psql -Atc \"SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'\"";
        wait_for("two standbys follow the primary", STEP_LIMIT, || {
            let primary = self.managers.iter().find(|node| node.in_database(standbys) == "sync\nsync\n");
            primary.ok_or_else(|| self.admin().run("skep status; skep exec shop_db patronictl list").stdout)
        })
    }

    /// Checks that `step` restarts no task but the one that a push replaces, and lets no order fail.
    fn goes_unnoticed(&self, name: &str, step: impl FnOnce()) {
        let mut before = self.tasks();
        before.retain(|task| !task.name_and_pid.contains("blog_web."));
        let start = Instant::now();
        step();
        self.load.await_calm();

        let pause = self.load.orders.longest_pause_since(start);
        eprintln!("{name}: took {:.0?}, and the orders paused for {pause:.1?}", start.elapsed());
        self.assert_running(&before);
        let failures = self.load.orders.failures_since(start);
        assert!(failures.is_empty(), "orders have failed: {failures:#?}");
    }

    fn tasks(&self) -> BTreeSet<Task> {
        self.nodes().flat_map(Node::tasks).collect()
    }

    #[track_caller]
    fn assert_running(&self, expected: &BTreeSet<Task>) {
        assert!(expected.len() >= 4, "each node has a replica of the database and of etcd: {expected:?}");
        let ended = expected - &self.tasks();
        assert!(ended.is_empty(), "tasks have ended: {ended:?}\n{}", self.admin().run("skep history").stdout);
    }

    fn refuses_broken_binary(&self, current: &str) {
        let daemons = || BTreeSet::from_iter(self.nodes().map(|node| node.host.daemon_pid()));
        let before = daemons();
        self.admin().fails("./broken upgrade", "The node runs its previous binary again.");
        self.nodes().for_each(|node| node.assert_runs(current));
        assert_eq!((&daemons() - &before).len(), 1, "the upgrade must stop at its first node");
    }

    fn upgrade(&self, binary: &str, victim: Victim) {
        self.cut_power_during_upgrade(binary, victim);
        self.goes_unnoticed("the rest of the upgrade", || {
            // Without arguments, `node reboot` only waits for the leader's series.
            self.admin().ok(&format!("./{binary} node reboot"));
        });
        self.nodes().for_each(|node| node.assert_runs(binary));
        assert_eq!(self.version(), ClusterVersion::LATEST);

        // The worker still reaches the tasks on the other nodes.
        self.worker.shell.awaits("curl -sS -m 5 -d probe 127.0.0.1:8080/orders", "\"id\"");
    }

    /// Starts an upgrade, and cuts the power halfway. Returns when the victim works again.
    fn cut_power_during_upgrade(&self, binary: &str, victim: Victim) {
        let primary = self.await_primary();
        let mut before = self.tasks();
        let start = Instant::now();

        // The upgrade begins with the worker, and continues with the managers.
        self.leader().shell.ok(&format!("./{binary} upgrade --detach"));
        let changed = || Vec::from_iter(self.managers.iter().filter(|node| node.has(binary)));
        let progress = || format!("{} of the managers have it", changed().len());
        let first = wait_for("a manager gets the binary", STEP_LIMIT, || changed().pop().ok_or_else(progress));
        let second = wait_for("a second manager gets the binary", STEP_LIMIT, || {
            changed().into_iter().find(|node| node.host.name() != first.host.name()).ok_or_else(progress)
        });

        let lost = match victim {
            Victim::Primary => primary,
            Victim::Installing => second,
        };
        let failures = self.load.orders.failures_since(start);
        lost.host.power().cut();
        let order = [first, second].map(|node| node.host.name());
        eprintln!("upgrade to {binary}: {order:?} have it, and {} has lost its power ({victim:?})", lost.host.name());
        assert!(failures.is_empty(), "orders have failed before the power cut: {failures:#?}");
        assert!(self.worker.has(binary));

        // The other two managers take over, and the upgrade does not risk their quorum.
        let name = lost.host.name();
        let survivor = self.managers.iter().find(|node| node.host.name() != name).unwrap();
        survivor.shell.awaits(&format!("skep node inspect -f 'is {{{{.Status.State}}}}' {name}"), "is down");
        survivor.shell.awaits("curl -sS -m 5 -d probe 127.0.0.1:8080/orders", "\"id\"");
        assert_eq!(changed().len(), 2);

        lost.boot();
        self.await_primary();
        wait_until("all replicas run again", STEP_LIMIT, || {
            let replicas = survivor.shell.run("skep service ls --format '{{.Name}} {{.Replicas}}'").stdout;
            (replicas.matches(" 3/3").count() == 2 && replicas.matches(" 2/2").count() == 2, replicas)
        });
        self.load.await_calm();

        let pause = self.load.orders.longest_pause_since(start);
        eprintln!("the power cut has paused the orders for {pause:.1?}");
        before.retain(|task| task.node != name);
        self.assert_running(&before);
        assert!(pause < time_limit(OUTAGE_MAX));
    }

    /// Returns the database to a backup of the old version, as `docs/guide/postgresql.md` describes.
    fn restore(&self, backup: &str) {
        self.admin().ok(&format!(
            "skep stop shop_db
            skep restore --yes shop_db-data --from {backup}
            skep service run shop_db.1 recover backup
            skep start shop_db"
        ));
        assert_eq!(self.await_primary().in_database(LIST_ORDERS), "first\n");
        self.admin().ok("skep backup now shop_db-data; skep backup verify");
    }
}
