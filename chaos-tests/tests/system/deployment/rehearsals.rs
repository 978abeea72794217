//! Tests the steps of `docs/guide/rehearsals.md`, with a PostgreSQL to which a client keeps writing.

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, Terminal, TestCluster, require_root, serve_git};

use crate::monitoring::why::{Inbox, read_request, read_until};
use crate::shop::terminal;

/// The migration runs `$SQL`, and sends a mail if it can. `web` is healthy while it can read `$COLUMN`.
const SHOP: &str = r#"
x-client: &client
  image: postgres
  init: true
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 200ms}}
services:
  db:
    image: ${DB:-postgres}
    volumes: ["pgdata:/data"]
    healthcheck: &check {test: [CMD, pg_isready], interval: 30s, start_period: 1m, start_interval: 200ms}
    deploy: {update_config: {monitor: 200ms}}
  migrate:
    image: postgres
    environment: {PGHOST: db, SQL: "${SQL:-CREATE TABLE IF NOT EXISTS users (name text, city text)}"}
    command: [sh, -ec, 'psql -c "$$SQL"; echo "$$SQL" | timeout 2 nc 10.77.0.3 2525 || true']
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *client
    environment: {PGHOST: db}
    command: [sh, -ec, 'psql -c "SELECT count(${COLUMN:-city}) FROM users"; touch /tmp/ready; exec sleep 9999']
    healthcheck: {<<: *check, test: [CMD, test, -e, /tmp/ready]}
    depends_on: {migrate: {condition: service_completed_successfully}}
  writer:
    <<: *client
    environment: {PGHOST: db}
    command: [sh, -c, "while sleep 0.2; do psql -c \"INSERT INTO users (name) VALUES ('ann')\"; done"]
    depends_on: {web: {condition: service_healthy}}
volumes: {pgdata: {}}
"#;
const COLUMNS: &str = "skep exec db psql -Atc '\\d users' | cut -d '|' -f 1 | xargs";
const STATUS: &str = "skep status | tr -s '[:space:]' ' '";

/// Deploys the application, sets up backups, and waits until the table has duplicate rows.
fn deploy_shop(host: &Host) -> Terminal<'_> {
    host.import_postgres();
    let shell = terminal(host);
    shell.write("compose.yaml", SHOP);
    shell.ok("skep up; skep backup init $PWD/../backups");
    shell.awaits("skep exec db psql -Atc 'SELECT count(*) > 1 FROM users' | sed s/t/duplicates/", "duplicates");
    shell
}

fn await_no_copy(shell: &Terminal<'_>) {
    let names =
        "echo $(skep service ls --format {{.Name}} | grep -vc ^shop_) $(skep volume ls --format {{.Name}} | sort -u) .";
    shell.awaits(names, "0 shop_pgdata .");
}

#[test]
fn migrations_are_rehearsed_on_real_data_while_a_client_writes() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let mails = Inbox::listen(cluster.host(3), 2525, |stream| read_until(stream, "\n"));
    let shell = deploy_shop(cluster.host(1));
    mails.await_text("CREATE TABLE");

    let unique = shell.run("SQL='ALTER TABLE users ADD UNIQUE (name)' skep up --rehearse");
    for expected in ["The present release works", "could not create unique index", "has changed nothing"] {
        assert!(!unique.success && unique.stdout.contains(expected), "{expected}: {}", unique.stdout);
    }
    shell.prints("skep exec db psql -Atc \"SELECT count(*) FROM pg_indexes WHERE tablename = 'users'\"", "0");
    shell.prints("skep releases", "not deployed");

    let drop = "export SQL='ALTER TABLE users DROP city' COLUMN=name";
    shell.fails(&format!("{drop}; skep up --rehearse"), "--accept no-way-back");
    assert_eq!(shell.ok(COLUMNS), "name city\n");
    assert_eq!(mails.with("DROP"), [""; 0], "the copy has reached the mail server");

    // Skep reuses the result of the last rehearsal.
    let output = shell.ok(&format!("{drop}; skep up --rehearse --accept no-way-back"));
    assert!(output.contains("has shop_pgdata as it was before this release"), "{output}");
    assert_eq!(shell.ok(COLUMNS), "name\n");
    mails.await_text("DROP");

    let writes = shell.ok("skep service logs --raw shop_writer");
    assert!(writes.lines().all(|line| line == "INSERT 0 1"), "{writes}");
    await_no_copy(&shell);
}

#[test]
fn rehearsal_outlives_its_client_and_its_leader_and_a_plan_deploys_nothing() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let shell = deploy_shop(cluster.host(2));
    let add = "export SQL='ALTER TABLE users ADD age int'";
    shell.prints(&format!("{add}; skep plan --rehearse"), "The rehearsal has passed");
    assert_eq!(shell.ok(COLUMNS), "name city\n");

    shell.write("compose.yaml", &format!("x-rehearse: true\n{SHOP}"));
    shell.ok(&format!("{add}; skep up --detach"));
    shell.awaits("skep service ls --format {{.Name}} | grep -v ^shop_", "_db");
    cluster.host(1).kill_daemon();
    cluster.host(1).start_daemon();
    shell.awaits("skep releases | grep -c deploying", "0");
    await_no_copy(&shell);

    // If the killed node ran a task of the copy, the result was "cannot rehearse". So deploy again.
    shell.ok(&format!("{add}; skep up"));
    assert_eq!(shell.ok(COLUMNS), "name city age\n");
}

#[test]
fn migration_waits_for_a_backup_and_its_failure_names_the_way_back() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = deploy_shop(cluster.host(1));

    let broken = shell.run("SQL='ALTER TABLE users DROP city' COLUMN=typo skep up");
    assert!(!broken.success && broken.stdout.contains("discard all writes since"), "{}", broken.stdout);
    assert_eq!(shell.ok(COLUMNS), "name\n");
    let restore = broken.stdout.split('\'').find(|text| text.starts_with("skep restore"));
    shell.ok(&format!("{} --yes", restore.unwrap_or_else(|| panic!("{}", broken.stdout))));
    assert_eq!(shell.ok(COLUMNS), "name city\n");

    let add = "export SQL='ALTER TABLE users ADD age int'; skep up";
    shell.fails(&format!("rm -r ../backups; touch ../backups; {add}"), "--accept no-backup");
    assert_eq!(shell.ok(COLUMNS), "name city\n");
    shell.ok(&format!("{add} --accept no-backup"));
    assert_eq!(shell.ok(COLUMNS), "name city age\n");
}

#[test]
fn release_that_needs_the_outside_cannot_be_rehearsed() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let _server = Inbox::listen(host, 9000, |stream| read_until(stream, "\n"));
    let shell = terminal(host);
    let command = "[sh, -ec, 'echo hello | timeout 2 nc 10.77.0.1 9000; touch /tmp/ready; exec sleep ${V}999']";
    let check = "{test: [CMD, test, -e, /tmp/ready], start_period: 1m, start_interval: 200ms}";
    let rest = "init: true, deploy: {update_config: {monitor: 200ms}}";
    shell.write(
        "compose.yaml",
        &format!("services: {{web: {{image: busybox, command: {command}, healthcheck: {check}, {rest}}}}}"),
    );
    shell.ok("V=1 skep up --rehearse");
    shell.fails("V=2 skep plan --rehearse", "cannot rehearse: the present release does not work in the isolated copy");
    shell.prints("V=2 skep up --rehearse --accept no-rehearsal; skep releases", "no-rehearsal");
}

#[test]
fn harmless_patch_is_deployed_once_and_the_next_major_version_is_not() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [host, worker, publisher] = [1, 2, 3].map(|number| cluster.host(number));
    host.start_registry();
    cluster.hosts().for_each(|host| host.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000"]));
    cluster.form_swarm_of(2, 1);
    [host, publisher].into_iter().for_each(Host::import_postgres);
    let hooks = Inbox::listen(worker, 9000, read_request);
    let publisher = terminal(publisher);
    let publish = |instruction: &str| {
        publisher.write("Dockerfile", &format!("FROM postgres\n{instruction}"));
        publisher.ok("skep build -q -t 10.77.0.1:5000/postgres .; skep push 10.77.0.1:5000/postgres");
    };
    publish("ENV BUILD=1");

    let shell = terminal(host);
    shell.write(".env", "DB=10.77.0.1:5000/postgres");
    shell.write("compose.yaml", &format!("x-patches: {{window: '* * * * *', min-age: 1s}}\n{SHOP}"));
    shell.ok("skep up; skep backup init $PWD/../backups; skep backup now; skep alert add http://10.77.0.2:9000/hook");
    shell.ok("skep settings --image-check-interval 1s");
    publish("ENV BUILD=2");
    hooks.await_text_for("shop was patched", 3 * LIMIT);
    shell.prints("skep up; skep exec db env", "BUILD=2");

    // Debian has one version of PostgreSQL, so the program gets the number of the next one.
    let program = "/usr/lib/postgresql/15/bin/postgres";
    publisher.ok(&format!(
        r"skep run --rm postgres cat {program} | LC_ALL=C sed -E 's/15(\.[0-9]+ \(Debian)/16\1/g' >postgres; chmod +x postgres"
    ));
    publish(&format!("COPY postgres {program}\nENV BUILD=3"));
    hooks.await_text_for("shop was not patched", 3 * LIMIT);
    shell.awaits(STATUS, "does not try it again");
    shell.prints("skep exec db env", "BUILD=2");
    await_no_copy(&shell);
    assert_eq!(shell.ok("skep releases | grep -c 'patch of'"), "2\n");
    assert_eq!(hooks.with("patched").len(), 2, "{:?}", hooks.with(""));
}

#[test]
fn patch_builds_the_deployed_commit_on_a_newer_base() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [host, publisher] = [1, 2].map(|number| cluster.host(number));
    host.start_registry();
    cluster.hosts().for_each(|host| host.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000"]));
    cluster.form_swarm_of(1, 1);
    publisher.import_busybox();
    let publish = |version: u32| {
        let build = format!("printf 'FROM busybox\\nENV BASE={version}\\n' | skep build -q -t 10.77.0.1:5000/base -");
        terminal(publisher).ok(&format!("{build}; skep push 10.77.0.1:5000/base"));
    };
    publish(1);

    let (url, git) = (serve_git(publisher), publisher.dir().join("git").display().to_string());
    let shell = terminal(host);
    shell.write("Dockerfile", "FROM 10.77.0.1:5000/base\nENV OWN=1");
    shell.write(
        "compose.yaml",
        "x-patches: {window: '* * * * *', min-age: 1s}
services: {web: {build: ., init: true, command: [sh, -ec, 'test $$BASE != 3; exec sleep 999'], deploy: {update_config: {monitor: 100ms}}}}",
    );
    let commit =
        "git add .; git -c user.name=Test -c user.email=test@shop.test -c commit.gpgsign=false commit -qm next";
    shell.ok(&format!(
        "git init -q -b main; {commit}
        git push -q {git}/shop.git main; skep git add {url} | grep ^ssh-ed25519 >{git}/keys; skep git check"
    ));
    shell.awaits("skep releases", "current");
    shell.ok("skep settings --image-check-interval 1s");

    publish(2);
    shell.awaits("skep releases | grep current", "patch of 10.77.0.1:5000/base");
    shell.prints("skep exec web env", "BASE=2");
    shell.awaits("skep why", "No problems");
    assert!(!shell.ok(STATUS).contains("is behind"));

    // A push takes neither a base that has failed, nor the one from before the patch.
    publish(3);
    shell.awaits("skep releases | grep 'not deployed'", "see 'skep logs -p shop-test-");
    shell.ok(&format!(
        "echo >>Dockerfile; echo ENV OWN=2 >>Dockerfile; {commit}; git push -q {git}/shop.git main; skep git check"
    ));
    shell.awaits("skep exec web sh -c 'echo $OWN on $BASE'", "2 on 2");
}

#[test]
fn rules_of_the_files_hold_for_a_client_that_does_not_know_them() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let shell = terminal(host);
    let services =
        "services: {web: {image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}}}";
    shell.write("compose.yaml", &format!("x-rehearse: true\n{services}"));
    shell.ok("skep up");

    let deploy_broken = |expected: &str| {
        let spec =
            json!({"Name": "shop_web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Args": ["false"]}}});
        let request = json!({"Services": [{"Spec": spec}], "FollowsCompose": true, "Force": true});
        let response = host.api().post("/skep/v1/applications/shop/deploy", &request).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        shell.awaits("skep releases --format {{.Status}} | head -n 1", expected);
    };
    deploy_broken("not deployed");

    shell.write("compose.yaml", services);
    shell.ok("skep up");
    deploy_broken("failed");
}

#[test]
fn copy_reads_the_files_of_the_project_but_reaches_no_socket_and_gives_way() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let shell = terminal(host);
    shell.write(
        "compose.yaml",
        "services:
  web:
    image: busybox
    init: true
    command: [sh, -ec, 'grep honey /conf/app.conf; exec sleep ${V}999']
    volumes: ['./conf:/conf:ro']
    secrets: [word]
    deploy: {update_config: {monitor: 100ms}}
secrets: {word: {file: word}}",
    );
    shell.ok("mkdir conf; echo honey >conf/app.conf; echo one >word; V=1 skep up");
    shell.prints("V=2 skep up --rehearse", "The rehearsal has passed");

    // The kernel kills the copy first, and a new value of a secret does not wait for it.
    shell.ok("V=3 skep up --rehearse --detach");
    shell.awaits("skep exec $(skep ps -q --filter name=shop-test) cat /proc/self/oom_score_adj", "900");
    // A pipe that appears while the copy runs does not lead to its reader on the host.
    shell.ok("mkfifo -m 666 conf/pipe; exec 3<>conf/pipe
        skep exec $(skep ps -q --filter name=shop-test) sh -ec 'exec 4<>/conf/pipe; echo copy >&4'
        skep exec web sh -c 'echo production >/conf/pipe'
        read -r first <&3; test $first = production");
    shell.ok("echo two | skep secret rotate shop_word -");
    shell.prints("skep releases", "replaced");
    shell.prints("skep exec web cat /run/secrets/word", "two");

    shell.ok("sed -i \"s|'./conf:/conf:ro'|&, './conf/pipe:/pipe:ro'|\" compose.yaml");
    shell.fails("V=4 skep up --rehearse", "it is a socket, a pipe or a device");
}
