//! Replays the requests of tools written for Docker, and checks the responses that they rely on.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, Host, LIMIT, TestCluster, program, require_root, wait_until};

use crate::readiness::await_response;

/// Sends a GET request that must succeed. Returns the body of the response.
#[track_caller]
fn get(host: &Host, path: &str) -> Value {
    let answer = host.api().get(path).unwrap();
    assert_eq!(answer.status, 200, "{path}: {answer:?}");
    answer.body
}

/// Returns filters in the form that Docker's Go client sends: `{"scope":{"swarm":true}}`.
fn filters(pairs: &[(&str, &str)]) -> String {
    let members: Vec<_> =
        pairs.iter().map(|(key, value)| format!("%22{key}%22%3A%7B%22{value}%22%3Atrue%7D")).collect();
    format!("filters=%7B{}%7D", members.join("%2C"))
}

/// Waits until the host's task reaches the web server at an address with a prefix length, such as
/// `10.0.1.2/24`.
#[track_caller]
fn await_web_server(host: &Host, address: &Value) {
    let (address, _) = address.as_str().unwrap().split_once('/').unwrap();
    wait_until(&format!("the web server at {address} responds"), LIMIT, || {
        let response = host.inside("web", &["curl", "-s", "-m", "3", &format!("http://{address}:8000/")]);
        (response.contains("Hostname:"), response)
    });
}

#[test]
fn traefik_finds_the_addresses_of_services_and_tasks() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.ok(&["network", "create", "--driver", "overlay", "front"]);
    let create = ["service", "create", "-d", "--name", "web", "--mode", "global"];
    host.ok(&[&create[..], &["--label", "traefik.enable=true", "--network", "front", "skep/whoami"]].concat());
    host.await_replicas("web", "2/2");

    let networks = get(host, &format!("/networks?{}", filters(&[("scope", "swarm")])));
    let front = networks.as_array().unwrap().iter().find(|network| network["Name"] == "front").unwrap();
    let service = &get(host, "/services")[0];
    assert_eq!(service["Spec"]["Labels"]["traefik.enable"], "true");
    // Traefik only uses a service's virtual IPs if the endpoint mode is `vip`.
    assert_eq!(service["Spec"]["EndpointSpec"]["Mode"], "vip");
    let virtual_ip = &service["Endpoint"]["VirtualIPs"][0];
    assert_eq!(virtual_ip["NetworkID"], front["Id"]);
    await_web_server(host, &virtual_ip["Addr"]);

    let wanted = filters(&[("service", service["ID"].as_str().unwrap()), ("desired-state", "running")]);
    let tasks = get(host, &format!("/tasks?{wanted}"));
    assert_eq!(tasks.as_array().unwrap().len(), 2);
    for task in tasks.as_array().unwrap() {
        assert_eq!(task["Status"]["State"], "running");
        let node = get(host, &format!("/nodes/{}", task["NodeID"].as_str().unwrap()));
        assert!(cluster.hosts().any(|host| node["Status"]["Addr"] == host.addr()), "{node}");
        let attachment = &task["NetworksAttachments"][0];
        assert_eq!(attachment["Network"]["ID"], front["Id"]);
        await_web_server(host, &attachment["Addresses"][0]);
    }
    check_read_only_socket(host);
}

/// Checks that the read-only socket has the addresses of the service `web`, but nothing confidential.
fn check_read_only_socket(host: &Host) {
    const PLANTED: &str = "planted-password";
    let socket = host.dir().join("run/read-only.sock");
    let (variable, script) = (format!("TOKEN={PLANTED}"), format!("sleep 600 # {PLANTED}"));
    let mount = format!("type=bind,source={},target=/{PLANTED}", socket.display());
    let check = format!("echo {PLANTED}");
    let settings = ["-e", &variable, "--mount", &mount, "--health-cmd", &check, "busybox", "sh", "-c", &script];
    host.import_busybox();
    host.ok(&[&["run", "-d", "--name", "single", "--label", "shown=yes"][..], &settings].concat());
    host.ok(&["exec", "single", "echo", PLANTED]);
    host.ok(&[&["service", "create", "-d", "--name", "vault", "--constraint", "node.role==manager"][..], &settings]
        .concat());
    host.ok(&["service", "update", "-d", "--label-add", "shown=yes", "vault"]);
    let vault_tasks = format!("/tasks?{}", filters(&[("service", "vault")]));
    wait_until("the service has a task", LIMIT, || (get(host, &vault_tasks)[0].is_object(), String::new()));

    let address = format!("unix://{}", socket.display());
    let docker = |args: &str| {
        let ran = host.exec("docker", &["-H", &address].into_iter().chain(args.split(' ')).collect::<Vec<_>>());
        (ran.success, ran.stdout + &ran.stderr)
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let events = format!("events --until {}.{:09}", now.as_secs(), now.subsec_nanos());
    for (args, expected) in [
        ("service ls", "vault"),
        ("service inspect vault", "shown"),
        ("service ps --no-trunc vault", "vault.1"),
        ("ps --no-trunc", "single"),
        ("container inspect single", "shown"),
        ("network ls", "front"),
        (&events, "container start"),
    ] {
        let (success, text) = docker(args);
        assert!(success && text.contains(expected) && !text.contains(PLANTED), "docker {args}: {text}");
    }
    for args in ["service rm vault", "kill single", "logs single", "cp single:/etc -", "secret ls"] {
        let (success, text) = docker(args);
        assert!(!success && text.contains("not allowed on the read-only socket"), "docker {args}: {text}");
    }
    let mut api = ApiClient::connect(&socket).unwrap();
    for path in ["/info", "/services", "/tasks", "/nodes", "/containers/json?all=1"] {
        let answer = api.get(path).unwrap();
        assert!(answer.status == 200 && !answer.body.to_string().contains(PLANTED), "{path}: {answer:?}");
    }
    for path in ["/swarm", "/skep/v1/nodes/n1/proxy/swarm", "/containers/json?size=1"] {
        assert_eq!(api.get(path).unwrap().status, 403, "{path}");
    }
    let web_tasks = format!("/tasks?{}", filters(&[("service", "web")]));
    for (path, pointer) in [
        ("/services/web", "/Spec/Labels"),
        ("/services/web", "/Spec/EndpointSpec/Mode"),
        ("/services/web", "/Endpoint/VirtualIPs"),
        (&web_tasks, "/0/NetworksAttachments/0/Addresses"),
        ("/containers/single/json", "/NetworkSettings/Networks/bridge/IPAddress"),
    ] {
        let (restricted, complete) = (api.get(path).unwrap().body, get(host, path));
        assert_eq!(restricted.pointer(pointer).unwrap(), complete.pointer(pointer).unwrap(), "{path} {pointer}");
    }
}

/// The commands of Dokploy's installation script, with small programs instead of its images.
const INSTALLATION: &str = r#"
set -ex
export PATH="$1:$PATH" DOCKER_HOST="$2"
docker swarm leave --force || true
docker swarm init --advertise-addr "$3"
docker info | grep 'Swarm: active'
docker network rm -f dokploy-network
docker network create --driver overlay --attachable dokploy-network
docker network ls | grep dokploy-network
mkdir -p /etc/dokploy/traefik
echo installed | tee /etc/dokploy/index.html >/etc/dokploy/traefik/traefik.yml
echo sesame | docker secret create dokploy_postgres_password -
docker service create --name dokploy --replicas 1 --network dokploy-network \
  --mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock \
  --mount type=bind,source=/etc/dokploy,target=/etc/dokploy \
  --mount type=volume,source=dokploy,target=/root/.docker \
  --secret source=dokploy_postgres_password,target=/run/secrets/postgres_password \
  --publish published=3000,target=3000,mode=host --update-parallelism 1 --update-order stop-first \
  --constraint 'node.role == manager' -e ADVERTISE_ADDR="$3" busybox \
  sh -c 'test -S /var/run/docker.sock && grep sesame /run/secrets/* && exec httpd -f -p 3000 -h /etc/dokploy'
docker run -d --name dokploy-traefik --restart always -p 80:80/tcp -p 443:443/tcp -p 443:443/udp \
  -v /etc/dokploy/traefik/traefik.yml:/etc/traefik/traefik.yml \
  -v /var/run/docker.sock:/var/run/docker.sock:ro busybox httpd -f -p 80 -h /etc/traefik
docker network connect dokploy-network dokploy-traefik
docker exec dokploy-traefik wget -q -O - http://dokploy:3000/
"#;

#[test]
fn dokploy_can_be_installed_and_updates_its_services() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.isolate_etc();
    assert!(host.exec("mount", &["-t", "tmpfs", "tmpfs", "/run"]).success);
    host.start_daemon_with(&["-H", "unix:///var/run/docker.sock"]);
    host.import_busybox();
    std::os::unix::fs::symlink(program(), host.dir().join("docker")).unwrap();
    let dir = host.dir().display().to_string();
    let ran = host.exec("sh", &["-c", INSTALLATION, "install.sh", &dir, &host.socket(), host.addr()]);
    assert!(ran.success && ran.stdout.ends_with("installed\n"), "{}\n{}\n{}", ran.stdout, ran.stderr, host.log());
    assert_eq!(host.curl("http://127.0.0.1:3000/"), "installed\n");
    assert_eq!(await_response("installed", || host.curl("http://127.0.0.1/traefik.yml")), "installed\n");

    // Dokploy repeats the version in the body, increments `ForceUpdate`, and writes `HealthCheck`.
    let service = get(host, "/services/dokploy");
    let (version, task) = (&service["Version"]["Index"], &service["Spec"]["TaskTemplate"]);
    let check = json!({ "Test": ["CMD", "true"], "Interval": 1_000_000_000 });
    let container = json!({ "Image": "busybox", "Args": ["sleep", "1000"], "HealthCheck": check });
    let task = json!({ "ContainerSpec": container, "ForceUpdate": task["ForceUpdate"].as_u64().unwrap() + 1 });
    let update = json!({ "Order": "start-first", "Monitor": 1_000_000 });
    let mode = json!({ "Replicated": { "Replicas": 1 } });
    let body =
        json!({ "version": version, "Name": "dokploy", "TaskTemplate": task, "Mode": mode, "UpdateConfig": update });
    let answer = host.api().post(&format!("/services/dokploy/update?version={version}"), &body).unwrap();
    assert_eq!(answer.status, 200, "{answer:?}");
    host.await_update("dokploy", "completed");
    let container = &get(host, "/services/dokploy")["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Healthcheck"]["Test"], check["Test"]);
}

#[test]
fn monitoring_tools_find_a_docker_with_its_files() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let shell = crate::shop::terminal(host);
    let version = get(host, "/v1.57/version");
    assert_eq!((&version["Version"], &get(host, "/info")["ServerVersion"]), (&json!("29.10.0"), &json!("29.10.0")));
    assert_eq!(version["Components"][1]["Name"], "Skep");
    shell.prints(
        "skep version | tail -n 2",
        &format!("Version: {}", version["Components"][1]["Version"].as_str().unwrap()),
    );

    // cAdvisor finds the writable layer in this way.
    let id = shell.ok("skep run -d --init --name app busybox sh -c 'echo hello | tee /written; sleep 999'");
    let id = id.trim();
    let info = get(host, "/info");
    let [root, driver] = ["DockerRootDir", "Driver"].map(|key| info[key].as_str().unwrap().to_owned());
    let mount_id = shell.ok(&format!("cat {root}/image/{driver}/layerdb/mounts/{id}/mount-id"));
    shell.awaits(&format!("cat $(realpath -ms {root}/{driver}/{mount_id}/diff)/written"), "hello");

    let read_logs =
        format!("skep run --rm -v /var/lib/docker/containers:/logs:ro busybox cat /logs/{id}/{id}-json.log");
    shell.awaits(&read_logs, r#""log":"hello\n""#);

    let mounts = shell.ok("skep run --rm -v /var/lib/docker/containers:/logs:ro busybox cat /proc/mounts");
    assert!(mounts.contains(" /logs ") && !mounts.contains(" /logs/"), "{mounts}");

    shell.ok("skep restart app; skep stop app");
    let events =
        shell.ok("skep events --since 1h --until $(($(date +%s) + 1)) --filter event=die --filter container=app");
    assert_eq!(Vec::from_iter(events.lines().map(|line| line.contains("restarting=true"))), [true, false], "{events}");
}
