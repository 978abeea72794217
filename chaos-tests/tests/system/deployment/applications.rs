//! Tests `skep up` and `skep down`, which deploy the application of a Compose file.

use std::path::{Path, PathBuf};
use std::process::Command;

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

/// A Compose file with a web server that depends on a database and a migration. The server serves
/// the file `page` from the directory of the Compose file.
const SHOP: &str = r#"
services:
  web:
    build: .
    command: httpd -f -p 80 -h /www
    ports: ["8080:80"]
    volumes: ["./page:/www/page"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    stop_grace_period: 0s
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 100ms}}
  migrate:
    build: .
    image: shop-web
    command: sh -c "echo migrated >> /data/log"
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role==manager]}}
    depends_on: {db: {condition: service_healthy}}
  db:
    image: busybox
    command: sh -c "sleep 1; touch /ready; exec sleep 1000"
    healthcheck: {test: test -e /ready, interval: 200ms, retries: 50}
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 100ms}}
  debug: {image: missing, profiles: [debug]}
volumes: {data: {}}
"#;

/// Writes the Compose file of an application called `shop`. Returns its path.
fn write(host: &Host, text: &str) -> PathBuf {
    let dir = host.dir().join("shop");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("compose.yaml"), text).unwrap();
    dir.join("compose.yaml")
}

fn up(host: &Host, file: &Path) -> String {
    let ran = host.run(&["up", "-f", file.to_str().unwrap()]);
    assert!(ran.success, "{}{}\n{}", ran.stdout, ran.stderr, host.run(&["stack", "ps", "--no-trunc", "shop"]).stdout);
    ran.stdout + &ran.stderr
}

#[test]
fn application_is_built_deployed_updated_and_removed() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let file = write(host, SHOP);
    let change = |name: &str, text: &str| std::fs::write(file.with_file_name(name), text).unwrap();
    change("Dockerfile", "FROM busybox\nRUN mkdir /www");
    change("page", "one");
    let output = up(host, &file);
    assert_eq!(output.matches("Building image shop-web").count(), 1, "{output}");
    assert!(output.contains(&format!("http://{}:8080", host.addr())) && !output.contains("debug"), "{output}");
    let page = |host: &Host| host.curl("http://127.0.0.1:8080/page");
    let pages = || cluster.hosts().map(page).collect::<Vec<_>>();
    assert_eq!(pages(), ["one"; 3]);

    // The migration runs again before the web servers are replaced.
    change("page", "two");
    up(host, &file);
    let log = host.ok(&["run", "--rm", "-v", "shop_data:/data", "busybox", "cat", "/data/log"]);
    assert_eq!((log.as_str(), pages()), ("migrated\nmigrated\n", vec!["two".to_owned(); 3]));

    let down = |flags: &[&str]| host.ok(&[&["down", "-f", file.to_str().unwrap()], flags].concat());
    down(&[]);
    assert!(cluster.running().is_empty());
    let volumes = || host.ok(&["volume", "ls", "-q"]);
    assert!(volumes().contains("shop_data"), "{}", volumes());
    assert!(down(&["--volumes", "--yes", "--discard-data"]).contains("Removing volume shop_data"));
    assert!(!volumes().contains("shop_data"), "{}", volumes());
    assert!(down(&[]).contains("is not deployed"));
}

/// A Compose file with a server that relies on two features of `docker compose`: the service name
/// resolves to the container's own address, and anonymous volumes survive updates.
const STORE: &str = r#"
services:
  store:
    build: .
    pull_policy: never
    ports: [":8081:80"]
    healthcheck: {test: "wget -q -O - http://$$(cat /own):81/version", interval: 200ms, retries: 50}
    stop_grace_period: 0s
    platform: ${NOT_SET_ANYWHERE:-}
  other: {image: busybox, command: sleep 1000, stop_grace_period: 0s}
"#;

const STORE_IMAGE: &str = "FROM busybox
VOLUME /data
RUN mkdir /www && echo VERSION > /www/version && ln -s /data/starts /www/starts
CMD echo VERSION >> /data/starts; awk '/store/ {print $1}' /etc/hosts > /own; httpd -p $(cat /own):81 -h /www; echo serving; exec httpd -f -p 80 -h /www";

#[test]
fn rebuilt_image_is_deployed_and_keeps_the_data_of_its_volumes() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let file = write(host, STORE);
    let up = |version: &str| {
        std::fs::write(file.with_file_name("Dockerfile"), STORE_IMAGE.replace("VERSION", version)).unwrap();
        host.ok(&["up", "-f", file.to_str().unwrap(), "--build", "store"])
    };
    up("one");
    assert_eq!(host.ok(&["service", "ls", "--format", "{{.Name}}"]), "shop_store\n");
    let output = up("two");
    assert_eq!(host.curl("http://127.0.0.1:8081/version"), "two\n", "{output}");
    assert_eq!(host.curl("http://127.0.0.1:8081/starts"), "one\ntwo\n", "the volume is still the same");
    assert!(host.ok(&["logs", "store"]).contains("shop_store.1"), "the log of a service has the names of its tasks");
    let up = ["up", "-f", file.to_str().unwrap(), "--scale", "other=2"];
    // Nobody reads the output, but the deployment is completed.
    let line = format!("set -o pipefail; {} -H {} {} 2>&1 | true", program().display(), host.socket(), up.join(" "));
    assert!(host.exec("bash", &["-c", &line]).success);
    let again = host.ok(&up);
    assert!(again.contains("No changes since release 3"), "{again}");
    assert!(host.ok(&["service", "ls"]).contains("2/2"));
    host.ok(&["down", "-f", file.to_str().unwrap(), "--volumes", "--yes"]);
    assert_eq!(host.ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn failures_are_explained_and_waiting_can_be_interrupted() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let file = write(host, "services: {web: {image: busybox, colour: red}}");
    let refused = host.fails(&["up", "-f", file.to_str().unwrap()]);
    assert!(refused.contains("compose.yaml:1: services.web.colour: unknown key"), "{refused}");
    write(host, "services: {web: {image: busybox, volumes: ['data:/data']}}\nvolumes: {data: {external: true}}");
    let refused = host.fails(&["up", "-f", file.to_str().unwrap()]);
    assert!(refused.contains("volume data is declared as external, but does not exist"), "{refused}");

    write(host, r#"services: {web: {image: busybox, restart: "no", command: sh -c "echo no database; exit 3"}}"#);
    let failed = host.fails(&["up", "-f", file.to_str().unwrap()]);
    assert!(failed.contains("web failed: task: non-zero exit (3)\n    no database\n"), "{failed}");
    assert!(failed.contains("skep: release 1 of shop failed: service shop_web failed"), "{failed}");

    let skep = format!("{} -H {}", program().display(), host.socket());
    let line = format!("stty rows 24 cols 60; TERM=xterm env -u NO_COLOR {skep} releases -p shop");
    let shown = host.exec("script", &["-qec", &line, "/dev/null"]).stdout;
    assert!(shown.contains("\x1b[31m") && shown.contains("\n[1] service shop_web failed"), "{shown}");

    write(
        host,
        "services: {web: {image: busybox, command: sleep 1000, stop_grace_period: 0s, healthcheck: {test: test -e /ready}}}",
    );
    let output = interrupt_up(host, &file);
    assert!(output.contains("The cluster continues with release 2"), "{output}");
    assert!(host.ok(&["service", "ls"]).contains("shop_web"));
}

/// Runs `skep up`, and interrupts it once it waits for the service `web`. Returns its output.
fn interrupt_up(host: &Host, file: &Path) -> String {
    let output = host.dir().join("output");
    let mut command = Command::new(program());
    command.arg("-H").arg(host.socket()).args(["up", "-f"]).arg(file);
    let log = std::fs::File::create(&output).unwrap();
    let mut client = command.stderr(log.try_clone().unwrap()).stdout(log).spawn().unwrap();
    wait_until("the client shows the state of the service", LIMIT, || {
        let text = std::fs::read_to_string(&output).unwrap();
        (text.lines().any(|line| line.starts_with("web  ")), text)
    });
    assert!(host.exec("kill", &["-INT", &client.id().to_string()]).success);
    assert_eq!(client.wait().unwrap().code(), Some(130));
    std::fs::read_to_string(&output).unwrap()
}

/// A Compose file whose web server lives in the network namespace of `vpn`, and serves files from
/// its build, from a directory of the project, and from a volume of `vpn`.
const SIDECAR: &str = r#"
services:
  base:
    profiles: [never]
    build: {dockerfile_inline: "FROM busybox\nRUN mkdir /www\nENTRYPOINT [\"false\"]"}
  vpn:
    image: busybox
    command: sh -c 'echo "$$TITLE {{x}}" > /state/title; exec sleep 1000'
    environment: {TITLE: "{{ .Title }} {{.Task.Slot}}"}
    volumes: [/state]
    ports: ["8080:80"]
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 100ms}}
  web:
    build:
      context: empty
      dockerfile: ../Dockerfile
      additional_contexts: {base: "service:base", extra: extra}
      secrets: [token]
    entrypoint: []
    command: httpd -f -p 80 -h /www
    network_mode: service:vpn
    volumes_from: ["vpn:ro"]
    volumes: ["./static:/www/static:ro"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.role==worker]}, update_config: {monitor: 100ms}}
secrets: {token: {file: token}}
"#;

const SIDECAR_IMAGE: &str = "FROM base
COPY --from=extra page /www/page
RUN --mount=type=secret,id=token cp /run/secrets/token /www/token && ln -s /state/title /www/title";

#[test]
fn sidecar_shares_a_node_and_gets_the_files_of_the_project() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let file = write(host, SIDECAR);
    for dir in ["empty", "extra", "static"] {
        std::fs::create_dir(file.with_file_name(dir)).unwrap();
    }
    let change = |name: &str, text: &str| std::fs::write(file.with_file_name(name), text).unwrap();
    change("token", "t");
    change("Dockerfile", "FROM base\nRUN echo no compiler; false");
    let failed = host.run(&["up", "-f", file.to_str().unwrap()]);
    assert!(!failed.success && failed.stdout.contains("\n    no compiler"), "{}{}", failed.stdout, failed.stderr);

    let large = "x".repeat(1_500_000);
    for (name, text) in [("Dockerfile", SIDECAR_IMAGE), ("extra/page", "p"), ("static/large", &large)] {
        change(name, text);
    }
    let output = up(host, &file);
    assert!(output.contains("Uploading") && !output.contains("Step 1/"), "{output}");
    let await_page = |path: &str, want: &str| {
        wait_until(path, LIMIT, || {
            let text = host.curl(&format!("http://127.0.0.1:8080/{path}"));
            (text.trim() == want, text.chars().take(100).collect())
        });
    };
    for (path, want) in [("page", "p"), ("token", "t"), ("title", "{{ .Title }} 1 {{x}}"), ("static/large", &large)] {
        await_page(path, want);
    }
    assert_eq!(host.ok(&["secret", "ls", "-q"]), "");
    assert!(!up(host, &file).contains("Uploading"));

    // The web server moves into the network namespace of the new task.
    host.ok(&["service", "update", "--force", "shop_vpn"]);
    await_page("page", "p");
}

#[test]
fn services_with_the_same_tag_all_get_the_image_that_one_of_them_pulls() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    host.start_registry();
    let shell = skep_chaos_tests::Terminal::new(host, host.dir().join("shop"));
    let tag = "10.77.0.1:5000/app";
    let service = |policy| format!("{{image: {tag}, pull_policy: {policy}, command: sleep 999}}");
    let [old, new] = ["missing", "always"].map(service);
    shell.write("compose.yaml", &format!("services: {{a: {old}, b: {new}, c: {old}}}"));
    shell.write("Dockerfile", "FROM busybox\nENV VERSION=2");
    shell.ok(&format!("skep build -t {tag} .; skep push {tag}; skep tag busybox {tag}; skep up -d"));
    let images = shell.ok("skep service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_a shop_b shop_c");
    assert_eq!(std::collections::BTreeSet::from_iter(images.lines()).len(), 1, "{images}");
}
