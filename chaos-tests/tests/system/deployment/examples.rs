//! Deploys the applications in `examples/` that are made of Debian's packages, and uses them as
//! their READMEs do. `life_cycles.rs` and `make try-examples` cover the others.

use skep_chaos_tests::{Example, Host, LIMIT, TestCluster, require_root, wait_until};

const CREATE_PASSWORD: &str = "openssl rand -hex 16 >password.txt";

/// All examples share one node, because importing and copying the base image is expensive.
#[test]
fn examples_are_deployed_and_work() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_debian();
    std::thread::scope(|scope| {
        scope.spawn(|| shop_ships_an_order(host));
        postgresql_answers_a_query(host);
        ssh_server_accepts_a_key(host);
        apt_cacher_ng_keeps_a_package(host);
        etcd_replicates_a_key(host);
    });
}

fn shop_ships_an_order(host: &Host) {
    let shop = Example::new(host, "shop");
    // Ignore the settings of someone who has followed the README in this checkout.
    shop.write(".env", "");
    shop.shell(&format!("{CREATE_PASSWORD}; skep up"));
    assert_eq!(host.curl("http://127.0.0.1:8080/"), "{\"shop\": \"Corner shop\", \"visits\": 1}\n");
    assert_eq!(shop.shell("curl -sS -m 60 -d tea http://127.0.0.1:8080/orders"), "{\"id\": 1}\n");
    wait_until("the worker ships the order", LIMIT, || {
        let orders = host.curl("http://127.0.0.1:8080/orders");
        (orders.contains(r#""item": "tea", "status": "shipped""#), orders)
    });
    let unchanged = shop.shell("skep up 2>&1");
    assert!(unchanged.contains("No changes since release 1"), "{unchanged}");
    shop.shell("skep down");
}

fn postgresql_answers_a_query(host: &Host) {
    let postgresql = Example::new(host, "postgresql");
    postgresql.shell(&format!("{CREATE_PASSWORD}; skep up"));
    postgresql.shell("skep exec db psql -c 'CREATE TABLE answers AS SELECT 42'");
    let query = |password: &str| format!("skep exec -e PGPASSWORD={password} db psql -h db -Atc 'TABLE answers'");
    assert_eq!(postgresql.shell(&query("$(cat password.txt)")), "42\n");
    let refused = postgresql.shell(&format!("! {} 2>&1", query("wrong")));
    assert!(refused.contains("password authentication failed"), "{refused}");
    postgresql.shell("skep down");
}

fn ssh_server_accepts_a_key(host: &Host) {
    let server = Example::new(host, "ssh-server");
    server.shell("ssh-keygen -q -t ed25519 -N '' -f key; cp key.pub authorized_keys; skep up");
    let options = "-F none -o BatchMode=yes -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=known_hosts";
    assert_eq!(server.shell(&format!("ssh {options} -i key -p 2222 guest@127.0.0.1 whoami")), "guest\n");
    server.shell("skep down");
}

fn apt_cacher_ng_keeps_a_package(host: &Host) {
    let cache = Example::new(host, "apt-cacher-ng");
    let package = "pool/main/h/hello/hello_1.0_all.deb";
    cache.shell(&format!("mkdir -p mirror/pool/main/h/hello; echo hello >mirror/{package}"));
    let mirror = host.dir().join("apt-cacher-ng/mirror").display().to_string();
    host.spawn("busybox", &["httpd", "-f", "-p", "80", "-h", &mirror]);
    cache.shell("skep up");
    let fetch = format!("curl -fsS -m 60 --noproxy '' --proxy 127.0.0.1:3142 http://{}/{package}", host.addr());
    assert_eq!(cache.shell(&fetch), "hello\n");
    assert_eq!(cache.shell(&format!("rm mirror/{package}; {fetch}")), "hello\n");
    cache.shell("skep down");
}

fn etcd_replicates_a_key(host: &Host) {
    let etcd = Example::new(host, "etcd");
    etcd.shell("skep up");
    // The members elect a leader after they have become healthy.
    etcd.shell("skep exec etcd1 etcdctl --command-timeout 60s put greeting hello");
    assert_eq!(etcd.shell("skep exec etcd3 etcdctl --command-timeout 60s get greeting"), "greeting\nhello\n");
    etcd.shell("skep down");
}
