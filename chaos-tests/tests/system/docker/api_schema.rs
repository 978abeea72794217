//! Validates the daemon's responses against the schema of the Engine API.
//! [`ApiClient`](skep_chaos_tests::Api) checks each response.

use std::assert_matches;

use serde_json::{Value, json};
use skep_chaos_tests::{ApiClient, LIMIT, SecurityFixture, TestCluster, require_root, wait_until};

/// Sends a GET request that must succeed. Returns the body of the response.
#[track_caller]
fn get(api: &mut ApiClient, path: &str) -> Value {
    let answer = api.get(path).unwrap();
    assert_eq!(answer.status, 200, "{path}: {answer:?}");
    answer.body
}

/// Sends a POST request that must succeed. Returns the id of the created object, if there is one.
#[track_caller]
fn post(api: &mut ApiClient, path: &str, body: &Value) -> String {
    let answer = api.post(path, body).unwrap();
    assert_matches!(answer.status, 200..=204, "{path}: {answer:?}");
    let id = ["Id", "ID", "Name"].iter().find_map(|key| answer.body[key].as_str());
    id.unwrap_or_default().to_owned()
}

#[test]
fn engine_responses_match_the_schema() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let api = &mut fixture.host().api();
    for path in
        ["/info", "/version", "/system/df", "/plugins", "/containers/json", "/volumes", "/networks", "/images/json"]
    {
        get(api, path);
    }
    let volume = post(api, "/volumes/create", &json!({ "Name": "data", "Labels": { "a": "b" } }));
    get(api, "/volumes");
    get(api, &format!("/volumes/{volume}"));
    let network =
        post(api, "/networks/create", &json!({ "Name": "lan", "IPAM": { "Config": [{ "Subnet": "10.9.0.0/24" }] } }));
    let container = post(
        api,
        "/containers/create?name=web",
        &json!({
            "Image": "busybox", "Cmd": ["sh", "-c", "echo one; sleep 1000"], "ExposedPorts": { "80/tcp": {} },
            "Healthcheck": { "Test": ["CMD", "true"], "Interval": 1_000_000_000 },
            "HostConfig": { "NetworkMode": "lan", "PortBindings": { "80/tcp": [{ "HostPort": "8080" }] },
                "Binds": ["data:/data"], "Memory": 64 << 20, "Tmpfs": { "/t": "size=1m" } },
        }),
    );
    get(api, &format!("/containers/{container}/json"));
    post(api, &format!("/containers/{container}/start"), &json!({}));
    wait_until("the container is healthy", LIMIT, || {
        let state = get(api, "/containers/web/json")["State"].clone();
        (state["Health"]["Status"] == "healthy", state.to_string())
    });
    for path in ["json?size=1", "top", "stats?stream=0", "stats?stream=0&one-shot=1", "changes"] {
        get(api, &format!("/containers/web/{path}"));
    }
    let exec = post(api, "/containers/web/exec", &json!({ "Cmd": ["true"], "AttachStdout": true }));
    get(api, &format!("/exec/{exec}/json"));
    for path in ["/containers/json?all=1&size=1", "/networks", "/volumes", "/system/df", "/info"] {
        get(api, path);
    }
    // Four addresses are in use: the first and last one of the subnet, the gateway's and the
    // container's.
    let subnets = get(api, "/networks/lan")["Status"]["IPAM"]["Subnets"].clone();
    assert_eq!(subnets, json!({ "10.9.0.0/24": { "IPsInUse": 4, "DynamicIPsAvailable": 252 } }));
    let used = get(api, "/system/df?verbose=1&type=container");
    assert_eq!(used.as_object().unwrap().len(), 1, "{used}");
    let used = &used["ContainerUsage"];
    assert_eq!(
        (&used["ActiveCount"], &used["TotalCount"], &used["Items"][0]["Id"]),
        (&1.into(), &1.into(), &container.into())
    );
    // By default, a container can use as much swap as memory. `MemorySwap` is the sum of both.
    let swap = |api: &mut ApiClient| get(api, "/containers/web/json")["HostConfig"]["MemorySwap"].as_i64().unwrap();
    assert_eq!(swap(api), 128 << 20);
    post(api, "/containers/web/update", &json!({ "Memory": 32 << 20 }));
    assert_eq!(swap(api), 64 << 20);
    post(api, "/containers/web/update", &json!({ "MemorySwap": 32 << 20 }));
    assert_eq!(swap(api), 32 << 20);
    post(api, "/containers/web/stop?t=0", &json!({}));
    post(api, "/containers/web/wait", &json!({}));
    get(api, "/containers/web/json");
    post(api, "/commit?container=web&repo=committed", &json!({}));
    for path in ["/images/json?manifests=1", "/images/committed/json", "/images/committed/history", "/system/df"] {
        get(api, path);
    }
    assert_eq!(api.delete("/containers/web?v=1").unwrap().status, 204);
    assert_eq!(api.delete("/images/committed").unwrap().status, 200);
    for kind in ["containers", "images", "volumes", "networks", "build"] {
        post(api, &format!("/{kind}/prune"), &json!({}));
    }
    assert_eq!(api.get(&format!("/networks/{network}")).unwrap().status, 404);
    for path in
        ["/containers/none/json", "/images/none/json", "/volumes/none", "/exec/none/json", "/services", "/nowhere"]
    {
        assert!(api.get(path).unwrap().status >= 400, "{path}");
    }
}

/// Returns the spec of a service that uses many features.
fn web(secret: &str, config: &str, network: &str) -> Value {
    json!({
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "skep/whoami",
                "Env": ["A=b"],
                "Secrets": [{ "SecretID": secret, "SecretName": "key", "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 292 } }],
                "Configs": [{ "ConfigID": config, "ConfigName": "conf", "File": { "Name": "/conf", "UID": "0", "GID": "0", "Mode": 292 } }],
            },
            "Networks": [{ "Target": network, "Aliases": ["w"] }],
            "Resources": { "Limits": { "MemoryBytes": 64 << 20 }, "SwapBytes": 32 << 20, "MemorySwappiness": 10 },
            "RestartPolicy": { "Condition": "any" },
            "Placement": { "Constraints": ["node.role==manager"] },
        },
        "Mode": { "Replicated": { "Replicas": 2 } },
        "UpdateConfig": { "Parallelism": 1, "FailureAction": "rollback", "Order": "start-first" },
        "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080 }] },
    })
}

#[test]
fn swarm_responses_match_the_schema() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let api = &mut host.api();
    assert_eq!(
        api.post("/swarm/init", &json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "10.77.0.1" })).unwrap().status,
        200
    );
    let secret = post(api, "/secrets/create", &json!({ "Name": "key", "Data": "aGVsbG8=" }));
    let config = post(api, "/configs/create", &json!({ "Name": "conf", "Data": "aGVsbG8=", "Labels": { "a": "b" } }));
    let network = post(api, "/networks/create", &json!({ "Name": "web-net", "Driver": "overlay", "Attachable": true }));
    let service = post(api, "/services/create", &web(&secret, &config, &network));
    wait_until("both tasks are running", LIMIT, || {
        let tasks = get(api, "/tasks?filters=%7B%22desired-state%22%3A%5B%22running%22%5D%7D");
        let running = tasks.as_array().unwrap().iter().filter(|task| task["Status"]["State"] == "running").count();
        (running == 2, tasks.to_string())
    });
    for path in [
        "/swarm",
        "/nodes",
        "/services?status=1",
        "/tasks",
        "/secrets",
        "/configs",
        "/networks",
        "/info",
        "/containers/json",
        "/system/df",
    ] {
        get(api, path);
    }
    for (kind, id) in [("services", &service), ("secrets", &secret), ("configs", &config)] {
        get(api, &format!("/{kind}/{id}"));
    }
    // The service has a virtual IP in addition to the addresses of its tasks.
    let inspected = get(api, "/networks/web-net?verbose=1");
    let subnet = inspected["IPAM"]["Config"][0]["Subnet"].as_str().unwrap();
    let usage = &inspected["Status"]["IPAM"]["Subnets"][subnet];
    assert_eq!(usage, &json!({ "IPsInUse": 6, "DynamicIPsAvailable": 250 }), "{inspected}");
    let container = get(api, "/containers/json")[0]["Id"].as_str().unwrap().to_owned();
    let limits = &get(api, &format!("/containers/{container}/json"))["HostConfig"];
    assert_eq!((&limits["MemorySwap"], &limits["MemorySwappiness"]), (&(96 << 20).into(), &10.into()), "{limits}");
    let task = get(api, "/tasks")[0]["ID"].as_str().unwrap().to_owned();
    get(api, &format!("/tasks/{task}"));
    assert!(get(api, "/nodes")[0]["Description"]["Engine"]["Plugins"].is_array());
    let in_use = api.delete("/networks/web-net").unwrap();
    assert_eq!(in_use.status, 400, "{in_use:?}");
    let mut spec = get(api, "/services/web");
    assert_eq!(spec["Spec"]["TaskTemplate"]["Runtime"], "container");
    spec["Spec"]["TaskTemplate"]["ForceUpdate"] = json!(1);
    let version = spec["Version"]["Index"].clone();
    let roll_back = format!("/services/web/update?version={version}&rollback=previous");
    assert_eq!(api.post(&roll_back, &json!({})).unwrap().status, 400, "there is no previous version");
    post(api, &format!("/services/web/update?version={version}"), &spec["Spec"]);
    assert!(api.post(&format!("/services/web/update?version={version}"), &spec["Spec"]).unwrap().status >= 400);
    get(api, "/services/web");
    for path in ["/services/none", "/tasks/none", "/nodes/none", "/secrets/none", "/configs/none"] {
        assert_eq!(api.get(path).unwrap().status, 404, "{path}");
    }
    assert_eq!(api.delete("/services/web").unwrap().status, 200);
}

/// Tests filters and status codes that the API specification leaves open. Scripts and SDKs rely on
/// dockerd's behaviour in these cases.
#[test]
fn unusual_requests_get_the_same_status_as_from_dockerd() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let api = &mut host.api();
    post(api, "/networks/create", &json!({ "Name": "proxy" }));
    post(api, "/volumes/create", &json!({ "Name": "proxy" }));
    // Name filters are regular expressions. The URL-encoded filter here is `^pr.xy$`.
    let filter = "filters=%7B%22name%22%3A%5B%22%5Epr.xy%24%22%5D%7D";
    assert_eq!(get(api, &format!("/networks?{filter}"))[0]["Name"], "proxy");
    assert_eq!(get(api, &format!("/volumes?{filter}"))["Volumes"][0]["Name"], "proxy");
    for (path, status) in [
        ("/containers/json?limit=&all=1&all=0", 200),
        ("/containers/json?limit=x", 400),
        // The URL-encoded filters `health=x`, `is-task=x` and `type=x` have invalid values.
        ("/containers/json?filters=%7B%22health%22%3A%5B%22x%22%5D%7D", 400),
        ("/containers/json?filters=%7B%22is-task%22%3A%5B%22x%22%5D%7D", 400),
        ("/networks?filters=%7B%22type%22%3A%5B%22x%22%5D%7D", 400),
        ("/networks/proxy?verbose=x", 400),
        ("/plugins?filters=x", 400),
        ("/auth", 404),
    ] {
        let answer = api.get(path).unwrap();
        assert_eq!(answer.status, status, "{path}: {answer:?}");
    }
    let second_host = api.post("/networks/create", &json!({ "Name": "lan", "Driver": "host" })).unwrap();
    assert_eq!(second_host.status, 403, "{second_host:?}");
    assert_eq!(api.delete("/info").unwrap().body["message"], "page not found");
}

/// Sends values of query parameters that dockerd accepts, but that its API specification does not list.
#[test]
fn query_parameters_take_the_values_that_dockerd_accepts() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["run", "-d", "-t", "--name", "box", "skep/whoami"]);
    host.ok(&["service", "create", "-d", "--replicas", "0", "--name", "web", "skep/whoami"]);
    let service = get(&mut host.api(), "/services/web");
    let spec = service["Spec"].to_string();
    let update = format!("/services/web/update?version={}", service["Version"]["Index"]);
    let context = host.dir().join("context.tar").display().to_string();
    std::fs::write(host.dir().join("Dockerfile"), "FROM skep/whoami").unwrap();
    assert!(host.exec("tar", &["-cf", &context, "-C", host.dir().to_str().unwrap(), "Dockerfile"]).success);

    let read: &[&str] = &[];
    let post = &["-X", "POST"];
    let build = &["-H", "Content-Type: application/x-tar", "--data-binary", &format!("@{context}")];
    // The header has credentials, so `registryAuthFrom` does not count.
    let credentials = "X-Registry-Auth: eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ==";
    let with_spec = &["-H", "Content-Type: application/json", "-H", credentials, "-d", &spec];
    let requests: &[(&[&str], &str)] = &[
        (with_spec, &format!("{update}&rollback=none&registryAuthFrom=previous-spec")),
        (read, "/containers/json?filters=null"),
        (read, r#"/containers/json?filters={"name":null}"#),
        (read, r#"/tasks?filters={"desired-state":["Running","ready"]}"#),
        (read, r#"/images/json?filters={"until":["2017-01-04T13:10:00"]}"#),
        (read, r#"/events?until=1&filters={"colour":["red"]}"#),
        (read, "/containers/box/logs?stdout=1&tail=latest"),
        (read, "/containers/box/logs?stdout=1&since=-62135596800.000000000&until=253402300799"),
        (post, "/containers/box/resize?h=70000&w=80"),
        (post, r#"/containers/prune?filters={"until":["2017-01-04"]}"#),
        (build, "/build?memory=&shmsize=&memswap=None&cpushares=1.5"),
        (build, "/build?outputs=[]&isolation=Default"),
        (post, "/build/prune?keep-storage=&reserved-space=-1"),
        (post, r#"/build/prune?filters={"label":["a"],"unused-for":["24h"]}"#),
    ];
    let socket = host.socket().replace("unix://", "");
    let mut refused = Vec::new();
    for (options, path) in requests {
        let url = format!("http://localhost{}", path.replace('"', "%22").replace('{', "%7B").replace('}', "%7D"));
        let common = ["--silent", "--globoff", "--fail-with-body", "--noproxy", "*", "--unix-socket", &socket, &url];
        let ran = host.exec("curl", &[&common, *options].concat());
        if !ran.success {
            refused.push(format!("{path}: {}", ran.stdout));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}
