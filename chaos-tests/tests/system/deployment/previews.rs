//! Tests the steps of `docs/guide/previews.md` and `docs/guide/ci.md`, and builds that leave production alone.

use skep_chaos_tests::{Host, Terminal, TestCluster, require_root};

const SHOP: &str = r#"
x-environments:
  staging: {context: "unix:///other/cluster.sock"}
services:
  web:
    build: .
    init: true
    command: [sh, -c, 'cp /run/secrets/key /data/key; exec httpd -f -p 8000 -h /data']
    secrets: [key]
    volumes: ["data:/data"]
    ports: ["${PORT:-8080}:8000"]
    x-routes: [{host: "${DOMAIN:-shop.test}", port: 8000, http_only: true}]
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==n1]}}
secrets:
  key: {x-command: [echo, production-key]}
volumes:
  data: {name: customers}
"#;

const WITH_VALUES: &str = r#"
services:
  web:
    build: .
    init: true
    command: sleep 999
    env_file: [{path: .env, required: false}]
    environment: {SIGNING_KEY: "${KEY:-dev}"}
    secrets: [postgres_password]
    networks: [network_of_the_database]
    volumes: ["./conf:/conf:ro", "./conf/a:/a:ro"]
    deploy: {update_config: {monitor: 100ms}}
networks: {network_of_the_database: {}}
secrets: {postgres_password: {file: conf/password}}
"#;

fn shop(cluster: &TestCluster) -> Terminal<'_> {
    cluster.hosts().for_each(Host::import_busybox);
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", SHOP);
    shop.write("Dockerfile", "FROM busybox\nRUN echo built\n");
    shop.ok("skep up; skep exec web sh -c 'echo Ann >/data/names; echo 42 >/data/orders'");
    shop
}

#[test]
fn application_that_may_be_in_two_clusters_needs_a_choice() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shell.write(
        "compose.yaml",
        "x-environments: {default: {context: 'unix:///far'}, live: {context: 'unix:///live'}, staging: {}}",
    );
    let needs_choice = |command: &str| {
        let output = shell.run(&format!("export DOCKER_HOST=$SKEP_HOST; unset SKEP_HOST; {command}"));
        output.stdout.contains("is not your current one")
    };
    let commands = [
        "skep down -p demo",
        "cd ..; skep down -f shop/compose.yaml -p demo",
        "skep down -p other --env live",
        "skep backup now",
        "skep volume rm --yes shop_data",
        "skep releases -p shop-staging",
        "skep volume ls",
    ];
    assert_eq!(commands.map(needs_choice), [true, true, true, true, true, false, false]);
}

#[test]
fn name_of_an_environment_does_not_deploy_with_the_main_values() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shell = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shell.write("compose.yaml", "x-environments: {staging: {}}\nservices: {web: {image: skep/whoami}}");
    shell.fails("skep up -p Shop-staging", "use --env staging instead of -p");
    shell.fails("COMPOSE_PROJECT_NAME=shop-staging skep up", "use --env staging instead of COMPOSE_PROJECT_NAME");
    shell.prints("COMPOSE_PROJECT_NAME=store skep up --detach; skep service ls", "store_web");
}

#[test]
fn ci_deploys_a_preview_on_cleaned_data_and_staging_stays_apart() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let shop = shop(&cluster);
    shop.prints("curl -s -H Host:shop.test 127.0.0.1/key", "production-key");

    shop.write(".env.staging", "DOMAIN=staging.test\nPORT=8081");
    shop.fails("skep up --env staging", "names the cluster unix:///other/cluster.sock");
    shop.fails("skep up -p shop-staging", "use --env staging");
    shop.ok("sed -i \"s|unix:///other/cluster.sock|$SKEP_HOST|\" compose.yaml; unset SKEP_HOST; skep up --env staging --accept shared-value:secrets.key.x-command");
    shop.prints("curl -s -H Host:staging.test 127.0.0.1/names", "404");
    shop.prints("skep plan --env staging --format json 2>/dev/null", r#""HasChanges": false"#);
    shop.fails("skep --env staging exec web cat /data/names", "No such file");
    shop.fails("skep exec --env stagign web true", "put the option first");
    shop.ok("skep service create -d --name shop_other --replicas 0 busybox; echo a | skep secret create shop_other -");
    shop.fails("skep -p shop stop other", "application shop has no service other");
    shop.fails("skep -p shop logs other", "application shop has no service other");
    shop.fails("skep settings --acme-email ann", "must be one e-mail address");
    shop.fails("echo b | skep -p shop secret rotate other -", "application shop has no secret");
    shop.ok("echo a | skep secret create -p shop own -; echo b | skep secret rotate -p shop own -");
    shop.ok("skep service rm shop_other; skep secret rm shop_other own");
    shop.ok("skep --env staging stop web; skep --env staging start web");
    shop.ok("mkdir ../far; printf 'name: shop\\nx-environments: {default: {context: \"unix:///far\"}}' >../far/compose.yaml");
    shop.fails("cd ..; skep down -f far/compose.yaml -p shop", "names the cluster unix:///far");
    shop.fails("cd ../far; export DOCKER_HOST=$SKEP_HOST; unset SKEP_HOST; skep stop web", "is not your current one");
    shop.write("../far/compose.yaml", "x-environments: {live: {name: store, context: 'unix:///far'}}");
    shop.fails("cd ../far; skep down -p store", "names the cluster unix:///far");
    shop.fails("skep --env staging logs shop_web", "has no service shop_web");
    shop.ok("skep --env staging exec web sh -c 'echo of-staging >/proc/1/fd/1'");
    shop.awaits("cd /; skep logs -p shop --env staging --format json", r#""Text":"of-staging"#);
    shop.fails("skep run --pull never web", "skep service run web");
    for report in
        ["status", "settings", "releases", "history -p shop", "plan --lose n1", "preview settings", "backup plan"]
    {
        let output = shop.ok(&format!("skep {report} --format json"));
        let is_json = |line: &str| serde_json::from_str::<serde_json::Value>(line).is_ok();
        assert!(!output.is_empty() && output.lines().all(is_json), "{report}: {output}");
    }

    // The job has only a token, and gets its client from the cluster.
    shop.ok(
        "skep backup init n1:$PWD/../backups; skep backup now; skep dashboard --route host=skep.test,http-only=true",
    );
    shop.ok("skep user add pr --role deployer -p shop --previews-only >../token 2>/dev/null");
    let download = "curl -fsS -H Host:skep.test -o ../client \"127.0.0.1/skep/v1/client?arch=$(uname -m)\"";
    for (list, want) in [
        ("route ls", r#""HealthyTasks":1"#),
        ("user ls", r#""Applications":["shop"]"#),
        ("app ls", r#""Domains":["shop.test"]"#),
        ("backup ls", r#""IsDamaged":false"#),
    ] {
        shop.prints(&format!("skep {list} --format json"), want);
    }
    shop.awaits(download, "401");
    shop.ok(&format!("{download} -H \"Authorization: Bearer $(cat ../token)\"; chmod +x ../client"));
    let ci = "SKEP_TOKEN=$(cat ../token) SKEP_HOST=unix://$PWD/../run/users.sock ../client";
    let preview = format!("echo sesame | {ci} preview up Fix/Cart --data-from shop --password-file -");
    shop.fails(&format!("{ci} up"), "may only change the previews of shop");
    shop.fails(&preview, "no domain for previews");
    shop.ok("skep preview settings --domain preview.test");
    shop.fails(&preview, "may not get the data of shop");
    shop.ok("skep preview settings --allow-data-from shop -- sh -c 'tee /proc/1/fd/1 </data/names; false'");
    shop.fails(&preview, "has not received its data");
    shop.prints(&format!("{{ {preview} || true; {ci} logs -p shop-preview-fix-cart || true; }} >../seen 2>&1; grep Ann ../seen || echo hidden"), "hidden");
    shop.ok(&format!(
        "skep preview settings --allow-data-from shop -- sleep 999; {preview} --detach; skep preview settings --no-data"
    ));
    shop.awaits("skep operation ls --all", "taken the permission back");
    shop.ok("skep preview settings --allow-data-from shop -- sh -c 'echo anonymous >/data/names; cp /run/preview-secrets/key /data/new'");

    let summary = shop.ok(&format!("{preview} --format markdown 2>../progress || cat ../progress"));
    assert!(
        summary.starts_with("### Preview `fix-cart` of `shop` is running\n\n- <http://fix-cart.preview.test>"),
        "{summary}"
    );
    let visit = "curl -s -H Host:fix-cart.preview.test";
    shop.prints(&format!("{visit} -I 127.0.0.1/names"), "401");
    shop.prints(&format!("{visit} -I -u preview:sesame 127.0.0.1/names"), "noindex");
    let pages = shop.ok(&format!("{visit} -u preview:sesame -w '\\n' '127.0.0.1/{{names,orders,key,new}}'"));
    let [names, orders, key, new] = pages.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{pages}") };
    assert_eq!([names, orders, key], ["anonymous", "42", new]);
    assert_ne!(key, "production-key");
    shop.prints("curl -s -H Host:shop.test 127.0.0.1/names", "Ann");

    // The job may watch its own operations, and sees no others.
    let operations = shop.ok(&format!("{ci} operation ls --all"));
    assert!(operations.contains("deployment of shop-preview-fix-cart"), "{operations}");
    assert!(!operations.contains("shop-staging"), "{operations}");
    shop.ok(&format!("{ci} status -p shop-preview-fix-cart; {ci} status -p shop-preview-fix-cart --format json"));

    shop.ok(&format!("{ci} preview up fix-cart --expires 15s"));
    shop.awaits("skep preview ls --format '{{.Name}}' | wc -l", "0");
    shop.ok("! { skep volume ls; skep secret ls; skep network ls; skep service ls; } | grep preview");
}

#[test]
fn values_of_production_stay_in_production() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shop = Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    shop.write("compose.yaml", WITH_VALUES);
    shop.write("Dockerfile", "FROM busybox\nCOPY . /app\n");
    shop.ok("mkdir conf; echo LIVE >conf/password; ln conf/password link; echo a >conf/a; printf 'URL=LIVE\\nKEY=LIVE' >.env");
    shop.write("compose.override.yaml", "services: {web: {environment: {MODE: strict}}}");
    shop.ok("skep up; skep preview settings --domain preview.test");
    shop.fails("mv compose.override.yaml ..; skep up", "lost-value:compose.override.yaml");
    shop.ok("mv ../compose.override.yaml .");

    // A colleague has a fresh clone.
    shop.fails(
        "mv .env ..; skep up",
        "skep up --accept lost-value:.env --accept lost-value:KEY --accept lost-value:URL",
    );
    shop.ok("mv ../.env .");

    shop.fails("echo URL=staging >.env.staging; skep up --env staging", "shared-value:KEY");
    shop.fails("COMPOSE_PROJECT_NAME=shop-staging skep up --env staging", "shared-value:KEY");
    shop.prints(
        "eval $(skep up --env staging 2>&1 | sed -n 's/.*run: //p'); skep exec shop-staging_web env",
        "\nURL=staging",
    );

    let preview = "skep preview up feature/123-add-the-new-checkout-flow";
    shop.fails(&format!("ln -s password conf/password.preview; {preview}"), "is a link to a file with values");
    shop.ok(&format!(
        "rm conf/password.preview; echo URL=harmless >.env.preview; echo sesame | {preview} --password-file -"
    ));
    let exec = "skep exec $(skep service ls --format '{{.Name}}' | grep preview)";
    let seen = shop.ok(&format!("{exec} sh -c 'env; grep -r . /app /conf /run/secrets'"));
    assert!(seen.contains("/app/.env:URL=harmless") && !seen.contains("LIVE") && !seen.contains("=staging"), "{seen}");
}

#[test]
fn builds_take_turns_on_their_node_and_are_killed_first() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let shop = shop(&cluster);
    let before = cluster.running();
    shop.ok("skep settings --build-nodes n2 --build-memory 64m");
    shop.ok("skep user add ci --role deployer -p shop >../token 2>/dev/null");
    let ci = "SKEP_TOKEN=$(cat ../token) SKEP_HOST=unix://$PWD/../run/users.sock skep";

    shop.write("Dockerfile", "FROM busybox\nRUN grep -x 1000 /proc/self/oom_score_adj && tail /dev/zero\n");
    shop.fails("skep up", "killed for lack of memory. To protect the services on node n2, this build could use 64 MiB");
    assert_eq!(cluster.running(), before);

    // On another node, a deployer's build still cannot read the images of other applications.
    let blog = Terminal::new(cluster.host(1), cluster.host(1).dir().join("blog"));
    blog.write("compose.yaml", "services: {web: {build: ., init: true, command: sleep 999}}");
    blog.write("Dockerfile", "FROM busybox\nRUN true\n");
    blog.prints("skep up", "Building on node n2");
    shop.write("Dockerfile", "FROM blog-web\n");
    shop.fails(&format!("{ci} up"), "cannot pull image \"blog-web\"");

    blog.write("Dockerfile", "FROM busybox\nRUN sleep 999\n");
    blog.ok(&format!("{} up >log 2>&1 </dev/null & echo $! >../pid", skep_chaos_tests::program().display()));
    blog.awaits("cat log", "RUN sleep");
    shop.write("Dockerfile", "FROM busybox\nRUN echo built\nRUN echo two >/version\n");
    shop.ok(&format!("({ci} up >../log 2>&1; echo \"exit $?\" >>../log) </dev/null >/dev/null 2>&1 &"));
    shop.awaits("cat ../log", "Waiting for the build of blog");
    shop.ok("kill $(cat ../pid)");
    shop.awaits("cat ../log", "exit 0");
    shop.prints("skep exec web cat /version", "two");

    shop.ok("skep node update --availability drain n2");
    shop.fails("skep up --build", "no node can build (n2 is drained)");
}
