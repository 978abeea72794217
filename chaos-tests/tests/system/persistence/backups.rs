//! Tests that backups can be relied on: tests of backups, drills, and a target that loses data.

use std::fs;

use skep_chaos_tests::{CommandOutput, Host, LIMIT, Terminal, TestCluster, program, require_root, wait_until};

const SHOP: &str = r#"
name: shop
services:
  db:
    image: busybox
    command: [httpd, -f, -h, /data]
    volumes: ["data:/data"]
    secrets: [word]
    ports: ["8080:80"]
    healthcheck: {test: [CMD, test, -e, /run/secrets/word], interval: 30s, start_period: 1m, start_interval: 100ms}
    stop_grace_period: 0s
    deploy: {placement: {constraints: ["CONSTRAINT"]}, update_config: {monitor: 100ms}}
secrets: {word: {file: word}}
volumes: {data: {}}
"#;

/// Runs a command with the credentials of the S3 server.
fn skep(host: &Host, arguments: &[&str]) -> CommandOutput {
    let variables = ["AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret"];
    let program = program();
    host.exec(
        "env",
        &[&variables[..], &["timeout", "100", program.to_str().unwrap(), "-H", &host.socket()], arguments].concat(),
    )
}

fn deploy(host: &Host, constraint: &str) {
    let file = host.dir().join("compose.yaml");
    fs::write(host.dir().join("word"), "honey").unwrap();
    fs::write(&file, SHOP.replace("CONSTRAINT", constraint)).unwrap();
    host.import_busybox();
    host.ok(&["up", "-f", file.to_str().unwrap()]);
}

fn write(host: &Host, orders: &str) {
    host.ok(&["exec", "shop_db", "sh", "-c", &format!("echo {orders} >/data/orders")]);
}

/// Returns the output of `skep status` without its line breaks.
fn status(host: &Host) -> String {
    host.run(&["status"]).stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn backup_of_a_worker_is_tested_in_a_copy_without_a_way_out() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let manager = cluster.host(1);
    deploy(manager, "node.role==worker");
    let created = skep(manager, &["backup", "init", &format!("s3:{}/backups/shop", manager.start_s3_server())]);
    assert!(created.success, "{created:?}");
    write(manager, "saved");
    manager.ok(&["backup", "now"]);
    write(manager, "later");

    let script = format!(
        "wget -qO- http://db/orders | grep saved && grep honey /run/secrets/word && echo test >/data/orders && \
         ! timeout 2 wget -qO- http://{}:8080/orders",
        manager.addr()
    );
    manager.ok(&["backup", "test", "-p", "shop", "--", "sh", "-c", &script]);
    assert!(status(manager).contains("the backups of shop last passed a test"), "{}", status(manager));

    let error = manager.fails(&["backup", "test", "-p", "shop", "--", "sh", "-c", "echo no rows; exit 3"]);
    assert!(error.contains("exited with code 3: no rows"), "{error}");
    assert!(status(manager).contains("the last test of the backups of shop has failed"), "{}", status(manager));
    assert_eq!(manager.ok(&["exec", "shop_db", "cat", "/data/orders"]), "later\n");
    for kind in ["service", "volume", "network", "secret", "app"] {
        let list = manager.ok(&[kind, "ls"]);
        assert!(!list.contains("-test-"), "{list}");
    }
}

#[test]
fn restore_next_to_a_living_cluster_is_a_drill_and_two_histories_need_a_choice() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(Host::start_daemon);
    let [first, drill, spare] = [1, 2, 3].map(|number| cluster.host(number));
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    deploy(first, "node.role==manager");
    let target = first.dir().join("backups").display().to_string();
    let key = first.dir().join("key").display().to_string();
    first.ok(&["backup", "init", &target]);
    fs::write(&key, first.ok(&["backup", "key"])).unwrap();
    write(first, "old");
    let project = |host| Terminal::new(host, first.dir().to_owned());
    // A sealed value of an unknown kind is never taken for the secret itself.
    project(first).ok("echo 'SEALED[box9.0ajmLzGz.c2VjcmV0]' >word");
    project(first).fails("skep up", "Seal the original value again with 'skep secret seal -p shop'");
    project(first).fails("skep secret seal word", "Seal the original value");
    project(first).ok("rm word; echo clover | skep secret seal -o word");
    project(first).fails("skep secret rotate shop_word word", "only a deployment opens");
    project(first).fails("skep service update --env-add A=$(cat word) shop_db", "only a deployment opens");
    first.ok(&["settings", "--build-parallel", "3"]);
    first.ok(&["backup", "now"]);
    let restore = |host: &Host, options: &[&str]| {
        let restore = ["recover", &target, "--key-file", &key, "--advertise-addr", host.addr()];
        skep(host, &[&restore[..], options].concat())
    };

    let restored = restore(drill, &[]);
    assert!(restored.success && restored.stderr.contains("The original cluster still runs"), "{restored:?}");
    assert_eq!(
        drill.api().get("/skep/v1/builder/settings").unwrap().body,
        first.api().get("/skep/v1/builder/settings").unwrap().body
    );
    assert!(drill.fails(&["backup", "now"]).contains("drill") && status(drill).contains("this cluster is a drill"));

    // The user makes a mistake: the drill takes over, while the first cluster goes on.
    write(first, "real");
    first.ok(&["backup", "now"]);
    let refusal = drill.fails(&["recover", "--take-over"]);
    assert!(refusal.contains("whose data is not here") && refusal.contains("cluster still runs"), "{refusal}");
    drill.ok(&["recover", "--take-over", "--yes"]);
    drill.ok(&["backup", "now"]);
    assert!(status(drill).contains("another cluster writes"), "{}", status(drill));

    let id = first.ok(&["backup", "ls", "--format", "{{.Cluster}}"]).lines().next().unwrap().to_owned();
    first.kill_daemon();
    first.power().off();
    let refused = restore(spare, &["--take-over"]);
    assert!(!refused.success && refused.stderr.contains("--cluster") && refused.stderr.contains(&id), "{refused:?}");
    let restored = restore(spare, &["--take-over", "--cluster", &id]);
    assert!(restored.success, "{restored:?}");
    spare.await_replicas("shop_db", "1/1");
    assert_eq!(spare.ok(&["exec", "shop_db", "cat", "/data/orders"]), "real\n");
    spare.ok(&["backup", "now"]);

    // The values that were sealed for the first cluster still work.
    project(spare).prints("skep up && skep exec db cat /run/secrets/word", "clover");
}

#[test]
fn backup_that_a_wrong_clock_has_dated_ahead_does_not_count_as_the_latest() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [first, spare] = [1, 2].map(|number| cluster.host(number));
    first.set_clock_offset_hours(0);
    cluster.hosts().for_each(Host::start_daemon);
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    deploy(first, "node.role==manager");
    let shell = |host| Terminal::new(host, first.dir().to_owned());
    shell(first).ok("skep backup init $PWD/backups; skep backup key >key");

    for (hours, orders) in [(30 * 24, "old"), (0, "new")] {
        first.set_clock_offset_hours(hours);
        write(first, orders);
        first.ok(&["backup", "now"]);
    }
    first.kill_daemon();
    first.power().off();

    let restore = format!("skep recover $PWD/backups --key-file key --take-over --advertise-addr {}", spare.addr());
    let refusal = shell(spare).run(&restore);
    assert!(!refusal.success && refusal.stdout.contains("in the future"), "{refusal:?}");
    let mut words =
        refusal.stdout.split(|letter: char| letter.is_whitespace() || letter == '\'').filter(|word| !word.is_empty());
    let id = words.find(|&word| word == "--backup").and_then(|_| words.next()).unwrap();
    spare.ok(&["volume", "create", "shop_data"]);
    shell(spare).fails(&format!("{restore} --backup {id}"), "may have data that is in no backup");
    spare.ok(&["volume", "rm", "shop_data"]);
    shell(spare).ok(&format!("{restore} --backup {id}"));
    spare.await_replicas("shop_db", "1/1");
    assert_eq!(spare.ok(&["exec", "shop_db", "cat", "/data/orders"]), "new\n");
}

#[test]
fn backup_after_the_loss_of_a_pack_can_be_restored() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    deploy(host, "node.role==manager");
    let target = host.dir().join("backups").display().to_string();
    host.ok(&["backup", "init", &target]);
    host.ok(&["exec", "shop_db", "sh", "-c", "head -c 500000 /dev/urandom >/data/table"]);
    write(host, "first");
    host.ok(&["backup", "now"]);
    assert!(host.exec("find", &[&format!("{target}/data"), "-size", "+450k", "-size", "-550k", "-delete"]).success);

    write(host, "second");
    host.ok(&["backup", "now"]);
    host.ok(&["restore", "shop_data", "--from", "backup", "--as", "copy"]);
    host.ok(&[
        "run",
        "--rm",
        "-v",
        "copy:/copy",
        "-v",
        "shop_data:/data:ro",
        "busybox",
        "cmp",
        "/copy/table",
        "/data/table",
    ]);
    wait_until("the first backup is reported", LIMIT, || (status(host).contains("are damaged"), status(host)));
    assert_eq!(host.ok(&["backup", "ls", "--format", "{{.State}}", "shop_data"]), "damaged\nok\n");
    host.ok(&["backup", "prune", "--damaged", "--yes"]);
    host.ok(&["backup", "verify"]);
}
