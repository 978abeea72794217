//! Tests which image an application runs, and who gets the password of its registry.

use std::fs;

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

const IMAGE: &str = "10.77.0.1:5000/shop:1";
/// The user `bee` with the password `secret`, for the registry and for clients.
const HTPASSWD: &str = "bee:$2b$04$05iqjH/aCK0saIcDrkmzzus7sZM./O88/9D6bGbzEY24Xi.EWc1iu";
const CLIENT_CONFIG: &str = r#"{"auths": {"10.77.0.1:5000": {"auth": "YmVlOnNlY3JldA=="}}}"#;

/// Imports [`IMAGE`]. Its containers log `origin`.
fn import(host: &Host, origin: &str) {
    host.import(IMAGE, &[&format!("CMD echo from {origin}; exec sleep 999")], |_| ());
}

#[test]
fn private_image_runs_on_all_nodes_and_a_local_tag_does_not_silently_replace_it() {
    require_root!();
    let cluster = TestCluster::swarm(3, 2);
    let host = cluster.host(1);
    host.start_registry_with_users(HTPASSWD);
    let (config, file) = (host.dir().display().to_string(), host.dir().join("compose.yaml").display().to_string());
    fs::write(host.dir().join("config.json"), CLIENT_CONFIG).unwrap();
    let deploy = "{mode: global, placement: {constraints: [node.role==worker]}, update_config: {monitor: 100ms}}";
    fs::write(&file, format!("services: {{web: {{image: '{IMAGE}', stop_grace_period: 0s, deploy: {deploy}}}}}"))
        .unwrap();
    let skep = |args: &[&str]| {
        let ran = host.run(&[&["--config", &config], args].concat());
        assert!(ran.success, "{ran:?}");
        ran.stdout + &ran.stderr
    };
    let up = |flags: &[&str]| skep(&[&["up", "-p", "shop", "-f", &file], flags].concat());
    let image = || skep(&["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "shop_web"]);
    let has_password = || skep(&["service", "inspect", "shop_web"]).contains("HasRegistryAuth");
    import(host, "the registry");
    skep(&["push", IMAGE]);
    skep(&["rmi", IMAGE]);

    up(&[]);
    let published = image();
    host.await_replicas("shop_web", "1/1");
    assert!(!has_password());
    wait_until("the other manager has a copy of the image", LIMIT, || {
        (cluster.host(2).run(&["image", "inspect", published.trim()]).success, cluster.host(2).log())
    });
    up(&["--with-registry-auth"]);
    assert!(has_password());
    assert!(up(&[]).contains("loses the registry credentials") && !has_password());

    import(host, "this host");
    skep(&["service", "update", "--force", "shop_web"]);
    assert_eq!(image(), published);
    let use_local_image = || assert!(up(&[]).contains("using the local image") && image() != published);
    use_local_image();
    skep(&["stack", "deploy", "--resolve-image", "always", "-c", &file, "shop"]);
    assert_eq!(image(), published);
    assert!(skep(&["service", "update", "-d", "--image", IMAGE, "shop_web"]).contains("using the local image"));
    if has_docker() {
        let update = ["service", "update", "-d", "--image", IMAGE, "shop_web"];
        host.docker(&[&["--config", &config], &update[..], &["--with-registry-auth"]].concat());
        // In an update, docker 29 does not ask for the digest: https://github.com/docker/cli/issues/7302
        if !host.docker(&["--version"]).contains("version 29.") {
            assert_eq!(image(), published);
        }
        // Without a login, the registry refuses the request.
        assert!(host.docker(&update).contains("using the local image"));
    }
    let refused = host.fails(&["up", "-p", "shop", "-f", &file, "--pull", "always"]);
    assert!(refused.contains("nothing was deployed"), "{refused}");
    use_local_image();
    up(&["--pull", "always"]);
    assert_eq!(image(), published);
}

#[test]
fn workers_get_a_private_image_that_the_manager_has_built_and_pushed() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.start_registry_with_users(HTPASSWD);
    let (config, file) = (host.dir().display().to_string(), host.dir().join("compose.yaml").display().to_string());
    fs::write(host.dir().join("config.json"), CLIENT_CONFIG).unwrap();
    let write = |keys: &str| {
        let deploy = "{mode: global, placement: {constraints: [node.role==worker]}, restart_policy: {condition: none}}";
        fs::write(
            &file,
            format!("services: {{web: {{image: '{IMAGE}', stop_grace_period: 0s, deploy: {deploy}, {keys}}}}}"),
        )
        .unwrap();
    };
    let up = || host.run(&["--config", &config, "up", "-p", "shop", "-f", &file]);
    import(host, "the registry");
    host.ok(&["--config", &config, "push", IMAGE]);

    // A global service does not count as running on nodes where its task has failed.
    write("command: /missing");
    assert!(!up().success);
    host.await_replicas("shop_web", "0/1");
    host.ok(&["down", "-p", "shop"]);
    write("");
    let deployed = up();
    assert!(deployed.success, "{deployed:?}");
    host.await_replicas("shop_web", "1/1");
    host.ok(&["image", "prune", "--all", "--force"]);
    host.ok(&["image", "inspect", IMAGE]);
}

#[test]
fn login_of_the_cluster_serves_builds_and_tasks_and_a_missing_image_stops_nothing() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    cluster.host(1).start_registry_with_users(HTPASSWD);
    import(cluster.host(1), "the registry");
    let shop = skep_chaos_tests::Terminal::new(cluster.host(1), cluster.host(1).dir().join("shop"));
    let login = "skep registry login -u bee 10.77.0.1:5000";
    shop.fails(&format!("echo wrong | {login} --password-stdin"), "incorrect username or password");
    shop.ok(&format!("{login} --password-command 'echo secret'; skep push {IMAGE}; skep rmi {IMAGE}"));
    let checked = shop.run(&format!("skep check --online --image {IMAGE} | tr -s ' '")).stdout;
    for line in [format!("ok pull of {IMAGE} from n1"), format!("ok registry of {IMAGE} from n2")] {
        assert!(checked.contains(&line), "only managers have the login: {checked}");
    }
    for options in ["--name plain", "--name port -p mode=host,target=80,published=8080"] {
        shop.ok(&format!("skep service create -d --init --constraint node.role==worker {options} {IMAGE}"));
    }
    ["plain", "port"].into_iter().for_each(|service| cluster.host(1).await_replicas(service, "1/1"));

    let before = cluster.running();
    shop.ok(&format!("echo secret | {login} --password-stdin; ! skep service inspect plain | grep -i auth"));
    shop.fails(&format!("skep service update --image {IMAGE}x port"), "stays as it is");
    shop.fails(&format!("skep service update --image {IMAGE}x plain"), "paused");
    assert_eq!(cluster.running(), before);

    // The image on the nodes does not replace a login.
    shop.write("compose.yaml", "services: {web: {build: ., init: true, deploy: {update_config: {monitor: 100ms}}}}");
    shop.write("Dockerfile", &format!("FROM {IMAGE}\nRUN true\n"));
    shop.ok("skep registry logout 10.77.0.1:5000; skep settings --build-nodes n2");
    shop.ok("skep user add ci --role deployer -p shop >../token 2>/dev/null");
    let up = "SKEP_TOKEN=$(cat ../token) SKEP_HOST=unix://$PWD/../run/users.sock skep up";
    shop.fails(up, "an admin can run 'skep registry login'");
    shop.ok(&format!("echo secret | {login} --password-stdin -p shop; {up}"));

    // The password expires.
    shop.ok("skep settings --image-check-interval 1s; sed -i s/^bee/ant/ ../registry/users");
    shop.awaits("skep why", "10.77.0.1:5000 refuses the stored password");
    shop.ok("sed -i s/^ant/bee/ ../registry/users");
    shop.awaits("skep why | grep -c 'stored password'", "0");
}
