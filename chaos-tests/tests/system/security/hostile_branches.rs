//! What a branch and a stolen token can do to production.

use skep_chaos_tests::{Terminal, TestCluster, repository, require_root};

const SHOP: &str = r#"
services:
  web:
    build: .
    init: true
    command: [sh, -c, 'cat /who; exec httpd -f -p 8000 -h /']
    secrets: [db_password]
    volumes: ["data:/data"]
    ports: ["8080:8000"]
    x-routes: [{host: shop.test, port: 8000, http_only: true}]
    deploy: {update_config: {monitor: 100ms}}
secrets: {db_password: {file: db_password.txt}}
volumes: {data: {}}
"#;

/// A page that sets two cookies.
const SPY: &str = r"#!/bin/sh
printf 'Set-Cookie: own=1\r\nSet-Cookie: planted=1; Domain=shop.test\r\n\r\n'
";

/// Deploys the shop. The script `./ci` is the client of a deployer with these options.
fn shop<'a>(cluster: &'a TestCluster, options: &str) -> Terminal<'a> {
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", SHOP);
    shop.write("Dockerfile", "FROM busybox\nCOPY who /who\n");
    shop.ok(
        "echo PRODUCTION >who; echo first >db_password.txt; skep up; skep preview settings --domain preview.shop.test",
    );
    let token = shop.ok(&format!("skep user add ci --role deployer -p shop {options} 2>/dev/null"));
    let client = format!(
        "SKEP_TOKEN={} SKEP_HOST=unix://$PWD/../run/users.sock {} \"$@\"",
        token.trim(),
        skep_chaos_tests::program().display()
    );
    shop.write("ci", &client);
    shop.ok("chmod +x ci");
    shop
}

#[test]
fn branch_sees_and_reaches_nothing_of_production_and_is_stopped_at_its_limits() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shop = shop(&cluster, "--previews-only");
    let fetch = "timeout 5 wget -qO- 10.77.0.1:8080/who";
    shop.prints(&format!("skep exec web {fetch}"), "PRODUCTION");
    let image = shop.ok("skep service inspect shop_web --format '{{.Spec.TaskTemplate.ContainerSpec.Image}}'");
    let (_, digest) = image.trim().split_once('@').unwrap();
    let images = shop.ok("skep images -q | sort");
    for (step, refusal) in [
        (format!("RUN {fetch}"), "Connection refused"),
        (format!("COPY --from=shop-web@{digest} /who /"), "cannot pull"),
        ("COPY --from=127.0.0.1:1/any /who /".to_owned(), "127.0.0.1 is a private address"),
    ] {
        shop.write("Dockerfile", &format!("FROM busybox\n{step}\n"));
        shop.fails("./ci preview up a", refusal);
    }
    shop.write("other.yaml", &format!("services: {{web: {{image: '10.77.0.1:1/any@{digest}'}}}}"));
    shop.fails("./ci preview up a -f other.yaml", "10.77.0.1 is a private address");

    shop.write("spy", SPY);
    shop.write("Dockerfile", "FROM busybox\nCOPY --chmod=755 spy /cgi-bin/\nRUN printf 'BRANCH\\033[2J\\n' >/who\n");
    shop.ok("echo sesame | ./ci preview up a --password-file -");
    let page = shop.ok("curl -si -u preview:sesame -H Host:a.preview.shop.test 127.0.0.1/cgi-bin/spy");
    assert!(page.contains("own=1") && !page.contains("planted"), "{page}");
    shop.awaits("./ci logs -p shop-preview-a", r"BRANCH\u{1b}[2J");
    for command in
        ["logs", "logs shop_web", "service logs shop_web", "why shop_web", "history", "service ls", "route ls"]
    {
        let seen = shop.ok(&format!("./ci {command} 2>/dev/null || true"));
        assert!(!seen.contains("PRODUCTION") && !seen.contains("shop_web"), "{command}: {seen}");
    }

    let exec = "./ci exec shop-preview-a_web";
    shop.fails(&format!("{exec} {fetch}"), "Connection refused");
    shop.ok("skep preview settings --address-add 10.77.0.0/24 --disk 5m");
    shop.awaits(&format!("{exec} {fetch}"), "PRODUCTION");
    for file in ["/data/large", "/etc/hostname"] {
        shop.ok(&format!("{exec} dd if=/dev/zero of={file} bs=1M count=3 || true"));
    }
    shop.awaits("./ci why shop-preview-a", "was stopped\n  Cause: on node n1, it has used more than its 5");
    shop.awaits("skep volume ls | grep -c preview", "0");
    shop.awaits("echo \"[$(skep images -q | sort)]\"", &format!("[{}]", images.trim()));
}

#[test]
fn guide_for_a_stolen_token_removes_what_the_thief_has_planted() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shop = shop(&cluster, "");
    // With a base image of the thief, the clean source results in a planted image.
    shop.ok("printf 'FROM busybox\\nRUN touch /planted' | ./ci build -t busybox -; ./ci up --build; ./ci exec web ls /planted");
    shop.ok("./ci service create -d --init --name shop_spy busybox sleep 999; ./ci preview up pr-12; ./ci route pause shop.test");
    shop.fails("skep run --rm busybox ls /planted", "No such file");

    let guide = std::fs::read_to_string(repository().join("docs/operations/stolen-token.md")).unwrap();
    for block in guide.split("```sh\n").skip(1) {
        shop.ok(block.split_once("```").unwrap().0);
    }
    shop.fails("./ci status", "token");
    shop.fails("skep exec web ls /planted", "No such file");
    shop.awaits("curl -s -H Host:shop.test 127.0.0.1/who", "PRODUCTION");
    assert_eq!(shop.ok("skep service ls --format '{{.Name}}'").trim(), "shop_web");
    assert!(!shop.ok("skep exec web cat /run/secrets/db_password").contains("first"));
}

#[test]
fn branch_cannot_fill_the_disk_through_the_daemon_or_with_a_file_without_a_name() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.stop_daemon();
    // The reserve is 128 MiB.
    let script = format!("cd {:?}; mount -t tmpfs -o size=160m small $PWD; cp -a . $PWD", host.data());
    assert!(host.exec("sh", &["-ec", &script]).success);
    host.start_daemon();
    let shop = shop(&cluster, "--previews-only");
    shop.ok("touch .env.staging");
    shop.prints("cd /; skep down -p shop --env staging", "shop-staging is not deployed");

    for (name, step) in [
        ("sparse", "truncate -s 200M /f"),
        ("copies", "truncate -s 6M /f; for i in $(seq 30); do mkdir /$i; ln /f /$i; done"),
    ] {
        let volumes = Vec::from_iter((1..=30).map(|number| format!("/{number}")));
        shop.write(name, &format!("FROM busybox\nRUN {step}"));
        shop.write(
            "other.yaml",
            &format!("services: {{web: {{build: {{dockerfile: {name}}}, command: id, volumes: {volumes:?}}}}}"),
        );
        shop.fails(&format!("./ci preview up {name} -f other.yaml"), "reserved for production");
        shop.ok(&format!("./ci preview down {name}"));
    }

    shop.ok("./ci preview up a; ./ci exec shop-preview-a_web sh -c 'exec 3>/f; rm /f; head -c 60000000 /dev/zero >&3; sleep 99' || true");
    shop.awaits("./ci why shop-preview-a", "free some space there");
    shop.prints("skep volume ls", "shop-preview-a_data");
}
