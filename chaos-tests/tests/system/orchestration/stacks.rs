//! Tests stacks, which are groups of services from Compose files, with `skep` and `docker`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skep_chaos_tests::{Host, TestCluster, has_docker, require_root};

/// A Compose file with nearly all keys that swarm services support, in both short and long syntax.
const FULL_STACK: &str = r#"
version: "3.13"
x-usual: &usual
  image: skep/whoami
  labels: {of: container}
services:
  first:
    <<: *usual
    command: serve --name "a b"
    entrypoint: ["/bin/skep-whoami", "-x"]
    environment: {A: 1, B: "two $$", C: "${NOT_SET_ANYWHERE:-fallback}", D: "yes", E: 1.5, F: ""}
    env_file: [one.env]
    hostname: h1
    user: "1000:1000"
    working_dir: /tmp
    networks:
      back: {aliases: [other]}
      front:
    ports:
      - "18001-18002:81-82/udp"
      - "8000"
      - {target: 90, published: 19090, mode: host, protocol: tcp}
    secrets:
      - plain
      - {source: named, target: /run/pw, uid: "5", gid: "6", mode: 0400}
    configs:
      - {source: note, target: /etc/note}
    volumes:
      - data:/data:ro
      - ./below:/below:rw,rslave
      - /anonymous
      - {type: volume, source: driven, target: /driven, volume: {nocopy: true}}
      - {type: tmpfs, target: /scratch, tmpfs: {size: 1048576}}
      - {type: bind, source: ./below, target: /bound, read_only: true, bind: {propagation: rshared}}
    healthcheck: {test: "true", interval: 1m30s, timeout: 10s, retries: 5, start_period: 40s}
    logging: {driver: json-file, options: {max-size: 1m}}
    dns: 10.1.1.1
    dns_search: [a.example, b.example]
    extra_hosts: ["db:10.9.9.9", "v6:::1"]
    init: true
    read_only: true
    stdin_open: true
    tty: true
    stop_signal: SIGINT
    stop_grace_period: 1m20s
    sysctls: {net.core.somaxconn: 1024}
    cap_add: [NET_ADMIN]
    cap_drop: [ALL]
    ulimits: {nproc: 100, nofile: {soft: 200, hard: 400}}
    depends_on: [second]
    restart: always
    deploy:
      replicas: 2
      endpoint_mode: vip
      labels: [a=b, c]
      placement:
        constraints: [node.role == manager, "node.labels.none != x"]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 3
      resources:
        limits: {cpus: "0.50", memory: 50M, pids: 99}
        reservations: {cpus: "0.01", memory: 8m, generic_resources: [{discrete_resource_spec: {kind: card, value: 2}}]}
      restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3, window: 2m}
      update_config: {parallelism: 0, delay: 10s, failure_action: rollback, monitor: 3s, max_failure_ratio: 0.25, order: start-first}
      rollback_config: {order: stop-first}
  second:
    image: skep/whoami
    environment: [X=y, "Z=a=b"]
    labels: ["k=v"]
    command: ["--ready-after", "0"]
    healthcheck: {disable: true}
    sysctls: ["net.core.somaxconn=1024"]
    restart: on-failure:4
    networks: [default, front]
    deploy: {mode: global}
  third:
    image: skep/whoami
    deploy: {mode: replicated-job, replicas: 1}
    restart: unless-stopped
networks:
  back: {driver_opts: {encrypted: "false"}, internal: true, labels: {l: m}, ipam: {config: [{subnet: 10.77.99.0/24}]}}
  front: {name: named-STACK, attachable: true}
volumes:
  data: {labels: {v: w}}
  driven: {driver: local, driver_opts: {type: tmpfs, device: tmpfs, o: "size=1m"}}
secrets:
  plain: {file: note}
  named: {file: note, name: named-secret-STACK, labels: {s: t}}
configs:
  note: {file: ./note, template_driver: golang}
"#;

fn write(host: &Host, name: &str, text: &str) -> String {
    let path = host.dir().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Returns the specs of a stack's services, networks, secrets and configs. Ids are replaced by
/// names, and the stack's name by `STACK`.
fn specs_of(host: &Host, stack: &str) -> BTreeMap<String, Value> {
    let get = |path: &str| {
        let text =
            host.exec("curl", &["-sf", "--unix-socket", host.socket().trim_start_matches("unix://"), path]).stdout;
        serde_json::from_str::<Value>(&text).unwrap()
    };
    let filters = format!("filters=%7B%22label%22%3A%5B%22com.docker.stack.namespace%3D{stack}%22%5D%7D");
    let mut names = BTreeMap::new();
    let mut all = BTreeMap::new();
    for kind in ["networks", "secrets", "configs", "services"] {
        for mut object in get(&format!("http://d/{kind}?{filters}")).as_array().unwrap().clone() {
            let (id, mut spec) = match kind {
                "networks" => {
                    let id = object["Id"].take();
                    for unique_field in ["Created", "Peers"] {
                        object[unique_field].take();
                    }
                    if object["IPAM"]["Config"][0]["Subnet"].as_str().is_some_and(|subnet| !FULL_STACK.contains(subnet))
                    {
                        // Ignore automatically allocated subnets, which differ between deployments.
                        object["IPAM"]["Config"].take();
                    }
                    (id, object)
                }
                _ => (object["ID"].take(), object["Spec"].take()),
            };
            if let Some(spec) = spec.as_object_mut() {
                // Leave `DependsOn` out of the comparison, because Docker ignores `depends_on`.
                spec.remove("DependsOn");
            }
            if let Some(container) = spec["TaskTemplate"]["ContainerSpec"].as_object_mut() {
                // The `docker` client sends this field with default values.
                assert!(
                    container
                        .remove("Privileges")
                        .is_none_or(|privileges| privileges == json!({"NoNewPrivileges": false}))
                );
            }
            names.insert(id.as_str().unwrap().to_owned(), spec["Name"].as_str().unwrap().to_owned());
            let mut text = spec.to_string();
            for (id, name) in &names {
                text = text.replace(id, name);
            }
            let spec: Value = serde_json::from_str(&text.replace(stack, "STACK")).unwrap();
            all.insert(format!("{kind} {}", spec["Name"].as_str().unwrap()), spec);
        }
    }
    all
}

#[test]
fn skep_and_docker_create_the_same_objects_from_a_compose_file() {
    require_root!();
    if !has_docker() {
        return;
    }
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    write(host, "note", "noted");
    write(host, "one.env", "# a comment\nA=overridden\nFROM_FILE=yes\n");
    std::fs::create_dir_all(host.dir().join("below")).unwrap();
    let mut results = Vec::new();
    for stack in ["stackone", "stacktwo"] {
        let file = write(host, &format!("{stack}.yml"), &FULL_STACK.replace("STACK", stack));
        let deploy = ["stack", "deploy", "--detach=true", "--resolve-image", "never", "-c", &file, stack];
        if stack == "stackone" {
            host.docker(&deploy);
        } else {
            host.ok(&deploy);
        }
        results.push(specs_of(host, stack));
        // `docker` removes objects without waiting for tasks to stop, whereas `skep` waits.
        let remove = ["stack", "rm", stack];
        drop(if stack == "stackone" { host.docker(&remove) } else { host.ok(&remove) });
        for kind in ["network", "secret", "config", "service"] {
            let left = host.ok(&[kind, "ls", "--filter", &format!("label=com.docker.stack.namespace={stack}")]);
            assert!(!left.contains(stack), "{left}");
        }
    }
    let docker = &results[0];
    assert_eq!(docker.len(), 3 + 2 + 1 + 3, "{:?}", docker.keys());
    for (name, spec) in docker {
        let skep = results[1].get(name).unwrap_or(&Value::Null);
        assert!(skep == spec, "{name}:\n{skep:#}\n{spec:#}");
    }
    assert_eq!(docker.len(), results[1].len());
}

const SHOP: &str = r#"
services:
  web:
    image: skep/whoami
    environment: {COLOUR: "${COLOUR}"}
    env_file: [{path: nowhere.env, required: false}]
    secrets: [key, path]
    configs: [motd]
    networks: [back]
    deploy: {replicas: 2, update_config: {monitor: 500ms}}
  worker:
    image: skep/whoami
    build: .
    restart: "no"
networks: {back: {}, unused: {}}
secrets: {key: {file: note}, path: {environment: PATH}}
configs: {motd: {content: "hello"}}
"#;

#[test]
fn stacks_are_deployed_updated_and_removed() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    write(host, "note", "noted");
    let shop = write(host, "shop.yml", SHOP);
    let over = write(host, "over.yml", "services: {web: {environment: [SIZE=xl], deploy: {replicas: 3}}}");
    let deployed = host.run(&["stack", "deploy", "--resolve-image", "never", "-c", &shop, "shop"]);
    assert!(deployed.success, "{}", deployed.stderr);
    assert!(deployed.stderr.contains("services.worker.build: not built"), "{}", deployed.stderr);
    assert!(deployed.stderr.contains("variable COLOUR is not set"), "{}", deployed.stderr);
    assert!(deployed.stdout.contains("Deploying release 1 of shop"), "{}", deployed.stdout);
    let networks = host.ok(&["network", "ls"]);
    assert!(networks.contains("shop_back") && !networks.contains("unused"), "{networks}");
    // `stack deploy` only returns once the tasks are running.
    assert_eq!(
        host.ok(&["stack", "services", "--format", "{{.Name}} {{.Replicas}}", "shop"]),
        "shop_web 2/2\nshop_worker 1/1\n"
    );
    // Check the keys that only `skep` supports: `content` of configs, `environment` of secrets, and
    // `restart`.
    let data = host.ok(&["config", "inspect", "-f", "{{.Spec.Data}}", "shop_motd"]);
    assert_eq!(data.trim(), "aGVsbG8=");
    let (_, pid) = host.running().into_iter().find(|(name, _)| name.starts_with("shop_web.")).unwrap();
    let secret = std::fs::read_to_string(format!("/proc/{pid}/root/run/secrets/path")).unwrap();
    assert!(secret.contains("/bin"), "{secret}");
    let restart = ["service", "inspect", "-f", "{{.Spec.TaskTemplate.RestartPolicy.Condition}}", "shop_worker"];
    assert_eq!(host.ok(&restart).trim(), "none");
    assert_eq!(host.ok(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"]), "shop 2\n");
    assert_eq!(host.ok(&["stack", "ps", "-q", "shop"]).lines().count(), 3);
    let running = |host: &Host| host.ok(&["stack", "ps", "-q", "--filter", "desired-state=running", "shop"]);
    let before = running(host);

    // Deploying the same file again changes nothing. A second file is merged with the first.
    let deploy = ["stack", "up", "--resolve-image", "never", "-c", &shop, "shop"];
    host.ok(&deploy);
    assert_eq!(running(host), before);
    host.ok(&["stack", "up", "--resolve-image", "never", "-c", &shop, "-c", &over, "shop"]);
    let env = host.ok(&["service", "inspect", "-f", "{{json .Spec.TaskTemplate.ContainerSpec.Env}}", "shop_web"]);
    assert_eq!(env.trim(), r#"["COLOUR=","SIZE=xl"]"#);
    assert!(host.ok(&["stack", "services", "shop"]).contains("3/3"));
    let config = host.ok(&["stack", "config", "-c", &shop, "-c", &over]);
    assert!(config.contains("SIZE: xl") && config.contains("COLOUR: \"\""), "{config}");
    let config = host.ok(&["stack", "config", "--skip-interpolation", "-c", &shop]);
    assert!(config.contains("${COLOUR}"), "{config}");

    // Secrets are immutable, so changed content creates a new version. The one before it gets a number.
    write(host, "note", "another");
    host.ok(&deploy);
    let secrets = host.ok(&["secret", "ls", "--format", "{{.Name}}", "--filter", "name=shop_key"]);
    assert_eq!(secrets, "shop_key\nshop_key.1\n", "a rollback needs the first one");
    write(host, "shop.yml", &SHOP.replace("  worker:", "  late:"));
    host.ok(&["stack", "deploy", "--prune", "--resolve-image", "never", "-c", &shop, "shop"]);
    assert_eq!(host.ok(&["stack", "services", "--format", "{{.Name}}", "shop"]), "shop_late\nshop_web\n");
    host.ok(&["stack", "rm", "shop"]);
    assert!(!host.ok(&["network", "ls"]).contains("shop_") && !host.ok(&["secret", "ls"]).contains("shop_"));
    assert!(host.fails(&["stack", "rm", "shop"]).contains("nothing found in stack shop"));
    assert!(host.fails(&["stack", "ps", "shop"]).contains("nothing found in stack shop"));
}

#[test]
fn stack_takes_env_files_literally_and_changes_no_running_value_for_that() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let web = "services: {web: {image: skep/whoami, env_file: app.env, environment: {MODE: '${MODE:-live}'}}}";
    let file = write(host, "stack.yml", web);
    let dotenv = write(host, ".env", "MODE=development\n");
    write(host, "app.env", "PASSWORD=k9$Tz7w\n");
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", &file];
    let variables = |service: &str| {
        host.ok(&["service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Env}}", service]).trim().to_owned()
    };
    host.ok(&[&deploy[..], &["shop"]].concat());
    assert_eq!(variables("shop_web"), "[MODE=live PASSWORD=k9$Tz7w]");

    // The same files mean other values to Compose.
    host.ok(&["up", "-f", &file, "-p", "blog"]);
    assert_eq!(variables("blog_web"), "[MODE=development PASSWORD=k9]");
    let refusal = host.fails(&[&deploy[..], &["blog"]].concat());
    assert!(refusal.contains("web: environment.PASSWORD") && refusal.contains("variable MODE"), "{refusal}");
    assert!(!refusal.contains("k9") && !refusal.contains("development"), "{refusal}");

    write(host, "app.env", "PASSWORD=k9\n");
    host.ok(&[&deploy[..], &["--env-file", &dotenv, "blog"]].concat());
    assert_eq!(variables("blog_web"), "[MODE=development PASSWORD=k9]");
    host.ok(&[&deploy[..], &["--accept-new-values", "blog"]].concat());
    assert_eq!(variables("blog_web"), "[MODE=live PASSWORD=k9]");
}

#[test]
fn removal_waits_for_tasks_that_stop_slowly() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let slow = "services: {slow: {image: busybox, command: [sh, -c, \"trap '' TERM; sleep 100\"], stop_grace_period: 3s, networks: [host],
        memswap_limit: 96m, mem_swappiness: 20, deploy: {resources: {limits: {memory: 64m}}}}}";
    let slow = write(host, "slow.yml", slow);
    host.ok(&["stack", "deploy", "--resolve-image", "never", "-c", &slow, "slow"]);
    let resources = host.ok(&["service", "inspect", "-f", "{{json .Spec.TaskTemplate.Resources}}", "slow_slow"]);
    assert!(resources.contains(r#""SwapBytes":33554432,"MemorySwappiness":20"#), "{resources}");
    host.ok(&["stack", "rm", "slow"]);
    assert!(cluster.running().is_empty(), "{:?}", cluster.running());
}

#[test]
fn invalid_compose_files_are_rejected_with_the_line_and_create_nothing() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let check = |text: &str, want: &str| {
        let file = write(host, "wrong.yml", text);
        let stderr = host.fails(&["stack", "deploy", "-c", &file, "wrong"]);
        assert!(stderr.contains(want), "{text}: {want} is missing: {stderr}");
    };
    let web = "services:\n  web:\n    image: skep/whoami\n    ";
    check(&format!("{web}colour: red\n"), "wrong.yml:4: services.web.colour: unknown key \"colour\"");
    check(
        &format!("{web}deploy:\n      replicas: many\n"),
        "wrong.yml:5: services.web.deploy.replicas: invalid number \"many\"",
    );
    check(&format!("{web}secrets: [key]\n"), "wrong.yml:4: services.web.secrets[0]: undefined secret \"key\"");
    check(&format!("{web}networks: [back]\n"), "undefined network \"back\"");
    check(&format!("{web}volumes: [\"data:/data\"]\n"), "undefined volume \"data\"");
    check(&format!("{web}ports: [\"80:x\"]\n"), "wrong.yml:4: services.web.ports[0]: invalid port \"80:x\"");
    check(
        &format!("{web}hostname: ${{NOT_SET_ANYWHERE:?name it}}\n"),
        "required variable NOT_SET_ANYWHERE is missing a value: name it",
    );
    check(&format!("{web}env_file: nowhere.env\n"), "nowhere.env");
    check(&format!("{web}memswap_limit: 1g\n"), "requires mem_limit or deploy.resources.limits.memory");
    check("services: {web: {build: .}}\n", "image is missing");
    check(
        "services: {web: {image: a, networks: [out]}}\nnetworks: {out: {external: true}}\n",
        "network out is declared as external",
    );
    check("secrets: {key: {}}\n", "specify exactly one of file");
    check("services: [web]\n", "wrong.yml:1: services: must be a mapping");
    check("services:\n  web: {image: a}\n  web: {image: b}\n", "duplicate");
    check("services: {web: {image: a\n", "cannot parse");
    assert!(host.fails(&["stack", "deploy", "-c", "/nowhere.yml", "x"]).contains("cannot read /nowhere.yml"));
    assert!(host.fails(&["stack", "deploy", "-c", "/dev/null", "a b"]).contains("invalid stack name"));
    assert_eq!(host.ok(&["service", "ls", "-q"]) + &host.ok(&["secret", "ls", "-q"]), "");
    assert!(!host.ok(&["network", "ls"]).contains("wrong"));
}
