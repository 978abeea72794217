//! Tests Compose files as people write them: shared volumes, no health checks, and programs that start slowly.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

const QUICK: &str =
    "x-quick: &quick {image: busybox, init: true, command: sleep 999, deploy: {update_config: {monitor: 100ms}}}\n";

/// Returns a shell in the project `shop` on the first host. The file can use the settings `*quick`.
fn project<'a>(cluster: &'a TestCluster, compose: &str) -> Terminal<'a> {
    let host = cluster.host(1);
    host.import_busybox();
    let shell = Terminal::new(host, host.dir().join("shop"));
    shell.write("compose.yaml", &format!("{QUICK}{compose}"));
    shell
}

const UPLOADS: &str = r#"
services:
  web: {<<: *quick, volumes: ["media:/m"]}
  worker: {<<: *quick, volumes: ["media:/m"]}
  db: {<<: *quick, volumes: ["db:/db"]}
volumes: {media: {}, db: {}}
"#;

#[test]
fn services_share_a_volume_through_a_backup_and_a_restore() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let shell = project(&cluster, UPLOADS);
    shell.ok("skep up; skep exec web touch /m/web; skep exec worker touch /m/worker");
    shell.prints("skep exec worker ls /m | xargs", "web worker");
    shell.ok("mkdir ../backups; skep backup init n1:$(realpath ../backups); skep backup now shop_media");
    shell.ok("skep exec web rm /m/web /m/worker; skep restore --yes shop_media --from backup");
    shell.prints("skep exec web ls /m | xargs", "web worker");

    shell.fails("skep up --scale db=2 </dev/null", "destroys a database");
    shell.fails("skep service scale db=2", "destroys a database");
    shell.ok("skep exec db touch /db/rows; sed -i 's/db: {}/db: {x-per-replica: true}/' compose.yaml");
    shell.ok("skep up --scale db=2; skep exec db.1 test -e /db/rows; skep exec db.2 test ! -e /db/rows");
}

#[test]
fn pruning_keeps_the_data_of_a_node_that_has_left() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, UPLOADS);
    shell.ok("skep up db; skep swarm leave --force; skep volume create scratch");
    shell.awaits("skep ps -aq | wc -l", "0");
    assert_eq!(shell.ok("skep volume prune -af >/dev/null; skep volume ls -q"), "shop_db\n");
}

#[test]
fn replica_keeps_its_host_name() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, UPLOADS);
    shell.ok("skep up");
    let name = shell.ok("skep exec db hostname");
    shell.prints("skep restart db >/dev/null; skep exec db hostname", &name);
    shell.prints("skep down >/dev/null; skep up >/dev/null; skep exec db hostname", &name);
    shell.awaits(&format!("skep exec web ping -c 1 {name}"), "1 packets received");
}

#[test]
fn uploaded_files_have_the_time_of_their_release() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let shell = project(&cluster, "services: {web: {<<: *quick, volumes: ['./html:/html:ro']}}");
    shell.ok("mkdir html; echo one >html/page; touch -d 2020-01-01 html/page");
    shell.ok("start=$(date +%s); skep up; test $(skep exec web stat -c %Y /html/page) -ge $start");
    shell.prints("touch html/page; skep up", "No changes");
}

#[test]
fn time_zone_of_the_host_needs_no_trust() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let mounts = "['/etc/localtime:/etc/localtime:ro', '/etc/timezone:/etc/timezone:ro']";
    let shell = project(&cluster, &format!("services: {{web: {{<<: *quick, volumes: {mounts}}}}}"));
    shell.prints("skep up >/dev/null; skep app ls", "confined");
    shell.ok("skep exec web cat /etc/localtime | cmp - /etc/localtime");
    shell.ok("skep preview settings --domain shop.test; skep preview up review");
}

/// The program opens one port at once, and its web port after all fixed waits of a node have ended.
const FORGE: &str = r#"
services:
  forge:
    <<: *quick
    command: [sh, -c, 'echo hi >/d/index.html; httpd -p 22; sleep 20; exec httpd -f -p 3000 -h /d']
    ports: ["222:22"]
    x-routes: [{host: forge.test, port: "${PORT:-3000}", http_only: true}]
    volumes: ["data:/d"]
volumes: {data: {}}
"#;

#[test]
fn slow_program_is_awaited_and_a_wrong_port_is_rolled_back() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, FORGE);
    shell.ok("skep up; curl -fsS -H Host:forge.test 127.0.0.1");
    shell.ok("mkdir ../backups; skep backup init n1:$(realpath ../backups); skep backup now");
    shell.ok("skep backup test -p shop -- wget -qO- 127.0.0.1:3000");
    shell.fails("export PORT=3001; skep up", "runs release 1 again");
    shell.ok("curl -fsS -H Host:forge.test 127.0.0.1");
}

#[test]
fn first_release_waits_for_the_port_that_its_image_exposes() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell =
        project(&cluster, "services: {queue: {build: ., init: true, deploy: {update_config: {monitor: 100ms}}}}");
    shell.write("Dockerfile", "FROM busybox\nEXPOSE 5672\nCMD httpd -p 4369; sleep 8; exec httpd -f -p 5672 -h /etc");
    shell.ok("skep up; skep exec queue wget -qO- 127.0.0.1:5672/hostname");
}

const SITE: &str = r##"
services:
  web:
    <<: *quick
    command: httpd -f -p 8000 -h /www
    configs: [{source: page, target: /www/cgi-bin/index.cgi, mode: 0755}]
    x-routes: [{host: shop.test, port: 8000, http_only: true}]
configs:
  page: {content: "#!/bin/sh\nprintf 'Status: ${STATUS:-200 OK}\\r\\n\\r\\n'"}
"##;

#[test]
fn release_that_fails_its_requests_is_rolled_back() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = project(&cluster, SITE);
    let visit = "curl -s -w '%{http_code} ' --rate 2/s -H Host:shop.test 127.0.0.1 127.0.0.1 127.0.0.1";
    shell.prints(&format!("skep up; {visit}"), "200 200 200");
    shell.ok("export STATUS='500 Error'; skep up");
    shell.awaits(visit, "500 500 500");
    shell.awaits(visit, "200 200 200");
    shell.prints("skep status | xargs -0 | tr -s '\n ' ' '", "have failed or hung (100 %)");
}
