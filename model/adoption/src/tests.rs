//! Tests plans for containers and services as Docker describes them.

use serde_json::{Value, json};
use skep_model::NodeId;

use crate::traefik::{ClusterSettings, Traefik};
use crate::*;

const ID: &str = "6be124cd31a01035aad4ad802b3c0512d9356ed5e35653aa863f9fa9c886cf9b";

/// Adds the members of `changes` to `base`.
fn merge(base: &mut Value, changes: Value) {
    match (base, changes) {
        (Value::Object(base), Value::Object(changes)) => {
            changes.into_iter().for_each(|(key, value)| merge(base.entry(key).or_insert(Value::Null), value));
        }
        (base, changes) => *base = changes,
    }
}

fn container(name: &str, changes: Value) -> Value {
    let mut container = json!({
        "Id": format!("{name:0>12}"), "Name": format!("/{name}"), "Image": "sha256:1", "State": {"Running": true},
        "Config": {"Image": "app:1", "Env": ["PATH=/bin"], "Cmd": ["serve"], "Labels": {"of": "image"}},
        "NetworkSettings": {"Networks": {"bridge": {}}},
    });
    merge(&mut container, changes);
    container
}

fn host(number: u128, mut inventory: Value) -> Host {
    let image = json!({"Env": ["PATH=/bin"], "Cmd": ["serve"], "Labels": {"of": "image"}, "Volumes": {"/var/app": {}}});
    merge(&mut inventory, json!({"Images": {"sha256:1": image}}));
    let docker = skep_api_types::json::from_value(inventory).unwrap();
    Host { node: NodeId::from_u128(number), name: format!("n{number}"), is_manager: true, docker }
}

/// Returns the words of the new file for a workload, and the remarks. With Traefik's dynamic file, it gets routes.
fn adopt(hosts: Vec<Host>, name: &str, traefik_file: Option<&str>) -> (String, String) {
    let fleet = Fleet { nodes: hosts.iter().map(|host| (host.node, host.name.clone())).collect(), hosts };
    let workloads = fleet.workloads();
    let workload = fleet.find(name).unwrap().unwrap();
    let traefik = traefik_file.map(|text| {
        let mut traefik = Traefik::find(&workloads).unwrap();
        traefik.add_dynamic("dynamic.yml", text.as_bytes()).unwrap();
        traefik
    });
    let switch = Switch { members: Vec::from_iter(&workload.members), replaced: traefik.as_ref().map(|it| it.member) };
    let mut plan = Plan::new(&fleet, name, &switch.members, &switch);
    let cluster = ClusterSettings { trusted_proxies: vec!["10.1.0.0/16".parse().unwrap()], has_dns_provider: false };
    traefik.map(|traefik| traefik.translate(std::slice::from_mut(&mut plan), &cluster));
    let text = compose_file(&plan, None).to_yaml().unwrap();
    (text.split_whitespace().collect::<Vec<_>>().join(" "), format!("{:?}", plan.remarks))
}

#[test]
fn file_has_only_what_the_user_has_asked_for() {
    let mounts = json!([
        {"Type": "volume", "Name": ID, "Destination": "/var/app", "RW": true},
        {"Type": "volume", "Name": "uploads", "Destination": "/uploads", "RW": true},
    ]);
    let changes = json!({"Config": {"Env": ["PATH=/bin", "A=b"], "Hostname": "000000000web"}, "Mounts": mounts});
    let (file, _) = adopt(vec![host(1, json!({"Containers": [container("web", changes)]}))], "web", None);
    let service = "image: app:1 environment: A: b volumes: - uploads:/uploads";
    assert_eq!(file.replace('"', ""), format!("name: web services: web: {service} volumes: uploads: name: uploads"));
}

#[test]
fn file_has_the_limits_and_namespaces_of_the_container() {
    let host_config = json!({
        "PidMode": "host", "CpuShares": 512, "CpusetCpus": "0", "Runtime": "runsc", "Umask": 0o027,
        "DeviceCgroupRules": ["c 1:3 r"], "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 1000}],
        "SecurityOpt": ["apparmor=own"], "Tmpfs": {"/run": "exec,size=1m"},
        // Docker fills these in.
        "CgroupnsMode": "host", "IpcMode": "private", "MaskedPaths": ["/proc/kcore"], "ReadonlyPaths": ["/proc/sys"],
    });
    let web = container("web", json!({"HostConfig": host_config}));
    let (file, remarks) = adopt(vec![host(1, json!({"Containers": [web]}))], "web", None);
    let file = file.replace('"', "");
    for want in [
        "pid: host",
        "cpu_shares: 512",
        "cpuset: 0",
        "runtime: runsc",
        "umask: 0027",
        "device_cgroup_rules: - c 1:3 r",
        "device_read_bps: - path: /dev/sda rate: 1000",
        "security_opt: - apparmor=own",
        "tmpfs: - /run:size=1m,exec",
    ] {
        assert!(file.contains(want), "{want}: {file}");
    }
    assert!(!file.contains("cgroup:") && !file.contains("ipc") && !file.contains("systempaths"), "{file}");
    assert!(!remarks.contains("loses"), "{remarks}");
}

#[test]
fn what_would_lose_data_blocks_the_adoption() {
    let mounts = json!([{"Type": "volume", "Name": "data", "Source": "/d/data", "Destination": "/data", "RW": true}]);
    let volumes = json!([{"Name": "data", "Driver": "local", "Mountpoint": "/d/data"}]);
    let web = || container("web", json!({"Mounts": mounts}));
    for (inventory, expected) in [
        (json!({"Containers": [container("web", json!({"HostConfig": {"AutoRemove": true}}))]}), "has --rm"),
        (json!({"Containers": [web()], "ShiftsOwners": true}), "remaps users"),
        (json!({"Containers": [web()], "Volumes": [{"Name": "data", "Driver": "rexray"}]}), "rexray"),
        (
            json!({"Containers": [web(), container("cron", json!({"Mounts": mounts}))], "Volumes": volumes}),
            "cron writes",
        ),
    ] {
        let (_, remarks) = adopt(vec![host(1, inventory)], "web", None);
        assert!(remarks.split("warnings").next().unwrap().contains(expected), "{remarks}");
    }
}

#[test]
fn service_that_has_ended_earlier_is_left_out_and_a_device_keeps_its_node() {
    let of_compose = |key: &str, mut changes: Value| {
        let labels = [("project", "shop"), ("service", key), ("config-hash", "1")];
        labels
            .iter()
            .for_each(|(name, value)| changes["Config"]["Labels"][format!("com.docker.compose.{name}")] = json!(value));
        container(key, changes)
    };
    let db =
        of_compose("db", json!({"Mounts": [{"Type": "volume", "Name": "data", "Destination": "/data", "RW": true}]}));
    let reset = of_compose("reset", json!({"State": {"Running": false}}));
    let volumes = json!([{"Name": "data", "Driver": "local", "Options": {"o": "bind", "device": "/mnt/data"}}]);
    let (file, _) =
        adopt(vec![host(1, json!({})), host(2, json!({"Containers": [db, reset], "Volumes": volumes}))], "shop", None);
    assert!(!file.contains("reset") && file.contains("node.hostname==n2"), "{file}");
}

#[test]
fn constraints_select_the_same_hosts_as_in_docker() {
    let constraints = ["node.id == b", "node.role==worker", "engine.labels.gpu==1", "node.id!=gone"];
    let swarm = json!({
        "Nodes": [{"ID": "a", "IsManager": true}, {"ID": "b", "Hostname": "old"}],
        "Services": [{"ID": "s", "Spec": {"Name": "db", "TaskTemplate": {"Placement": {"Constraints": constraints}}}}],
        "Tasks": [{"ID": "t", "ServiceID": "s", "NodeID": "b"}],
    });
    let manager = || host(1, json!({"SwarmNode": "a", "Swarm": swarm}));
    let (file, remarks) = adopt(vec![manager(), host(2, json!({"SwarmNode": "b"}))], "db", None);
    let expected = "constraints: - node.hostname==n2 - node.labels.docker-role==worker - node.labels.gpu==1";
    assert!(file.ends_with(expected), "{file} {remarks}");
    assert!(adopt(vec![manager()], "db", None).1.contains("has a task on old"));
}

/// Returns the file and the remarks for the service `app` of a swarm, which runs on the second of two nodes.
fn adopt_service(spec: Value, mut worker: Value) -> (String, String) {
    let mut service =
        json!({"ID": "s", "Spec": {"Name": "app", "TaskTemplate": {"ContainerSpec": {"Image": "app:1"}}}});
    merge(&mut service["Spec"], spec);
    let tool = json!({"Image": "crazymax/swarm-cronjob", "Env": ["TZ=Europe/Paris"]});
    let swarm = json!({
        "Nodes": [{"ID": "a", "IsManager": true}, {"ID": "b"}],
        "Services": [service, {"ID": "c", "Spec": {"Name": "cron", "TaskTemplate": {"ContainerSpec": tool}}}],
        "Tasks": [{"ID": "t", "ServiceID": "s", "NodeID": "b"}],
    });
    merge(&mut worker, json!({"SwarmNode": "b"}));
    let (file, remarks) = adopt(vec![host(1, json!({"SwarmNode": "a", "Swarm": swarm})), host(2, worker)], "app", None);
    (file.replace('"', ""), remarks)
}

#[test]
fn service_is_only_pinned_if_it_writes_to_a_local_disk() {
    let labels = json!({"com.docker.swarm.service.id": "s", "com.docker.swarm.task.id": "t"});
    for (is_read_only, shared, is_pinned) in
        [(false, "/other", true), (false, "/srv/files", false), (true, "/other", false)]
    {
        let mount = json!({"Type": "bind", "Source": "/srv/files", "Target": "/files", "ReadOnly": is_read_only});
        let task = container("app.1", json!({"Config": {"Labels": labels}}));
        let (file, _) = adopt_service(
            json!({"TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}}),
            json!({"Containers": [task], "SharedPaths": [shared]}),
        );
        let expected = if is_pinned { "node.hostname==n2" } else { "node.platform.os==linux" };
        assert!(file.ends_with(&format!("constraints: - {expected}")), "{file}");
    }
}

#[test]
fn replicas_with_local_files_on_all_nodes_stay_there() {
    let task = |id: &str| {
        container(
            id,
            json!({"Config": {"Labels": {"com.docker.swarm.service.id": "s", "com.docker.swarm.task.id": id}}}),
        )
    };
    let mounts = json!([{"Type": "bind", "Source": "/srv/files", "Target": "/files"}]);
    let swarm = json!({
        "Nodes": [{"ID": "a", "IsManager": true}, {"ID": "b"}],
        "Services": [{"ID": "s", "Spec": {"Name": "app", "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}],
        "Tasks": [{"ID": "t1", "ServiceID": "s", "NodeID": "a"}, {"ID": "t2", "ServiceID": "s", "NodeID": "b"}],
    });
    let first = host(1, json!({"SwarmNode": "a", "Swarm": swarm, "Containers": [task("t1")]}));
    let (file, _) = adopt(vec![first, host(2, json!({"SwarmNode": "b", "Containers": [task("t2")]}))], "app", None);
    assert!(file.ends_with("node.platform.os==linux"), "{file}");
}

#[test]
fn container_keeps_a_generated_name_that_another_one_uses() {
    let labels = json!({
        "com.docker.compose.project": "pg", "com.docker.compose.service": "db", "com.docker.compose.config-hash": "1",
        "com.docker.compose.container-number": "1",
    });
    for (variable, is_kept) in [("DB_HOST=pg-db-1", true), ("DB_HOST=db", false)] {
        let db = container("pg-db-1", json!({"Config": {"Labels": labels}}));
        let api = container("api", json!({"Config": {"Env": [variable]}}));
        let (file, _) = adopt(vec![host(1, json!({"Containers": [db, api]}))], "pg", None);
        assert_eq!(file.contains("aliases: - pg-db-1"), is_kept, "{file}");
    }
}

#[test]
fn labels_of_swarm_cronjob_become_a_schedule() {
    let translate = |schedule: &str| {
        let labels = json!({"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": schedule});
        adopt_service(json!({"Labels": labels, "Mode": {"Replicated": {"Replicas": 0}}}), json!({}))
    };
    let (file, _) = translate("0 30 3 * * *");
    assert!(file.contains("cron: 0 30 3 * * * timezone: Europe/Paris") && !file.contains("swarm.cronjob"), "{file}");
    assert!(translate("CRON_TZ=Asia/Tokyo @daily").0.contains("timezone: Asia/Tokyo"));
    assert!(translate("@every 90s").1.contains("cannot translate the labels of swarm-cronjob"));
}

#[test]
fn route_is_never_easier_to_reach_than_through_traefik() {
    let translate = |labels: &[(&str, &str)], extra_arg: &str| {
        let mut all = json!({"traefik.http.routers.web.rule": "Host(`a.com`)", "traefik.http.routers.web.tls": "true"});
        // Only Traefik 1 reads this label.
        all["traefik.frontend.rule"] = json!("Host:old.com");
        labels.iter().for_each(|(key, value)| all[format!("traefik.http.{key}")] = json!(value));
        let web = container("web", json!({"Config": {"Labels": all, "ExposedPorts": {"80/tcp": {}}}}));
        let args = ["--entrypoints.https.address=:443", "--entryPoints.vpn.address", ":8443", extra_arg];
        let ports = json!({"443/tcp": [{"HostPort": "443"}], "8443/tcp": [{"HostPort": "8443"}]});
        let traefik = container(
            "proxy",
            json!({"Args": args, "Config": {"Image": "traefik:v3"}, "HostConfig": {"PortBindings": ports}}),
        );
        let (file, remarks) = adopt(
            vec![host(1, json!({"Containers": [web, traefik]}))],
            "web",
            Some(if extra_arg.starts_with('{') { extra_arg } else { "{}" }),
        );
        format!("{} {remarks}", file.replace('"', ""))
    };
    let uses = ("routers.web.middlewares", "m@docker");
    let www = [
        uses,
        ("routers.web.rule", "Host(`a.com`) || Host(`www.a.com`)"),
        ("middlewares.m.redirectregex.regex", r"^https?://www\.(.+)"),
        ("middlewares.m.redirectregex.replacement", "https://${1}"),
    ];
    let admin =
        [uses, ("routers.web.rule", "Host(`a.com`) && PathPrefix(`/admin`)"), ("middlewares.m.basicauth.users", "a:b")];
    let forward_auth = [
        uses,
        ("middlewares.m.forwardauth.address", "http://web:9091/check?to=a"),
        ("middlewares.m.forwardauth.authResponseHeaders", "Remote-User"),
    ];
    let unknown = [uses, ("middlewares.m.ratelimit.average", "1"), ("middlewares.m.retry.attempts", "1")];
    // The second value is an argument of Traefik, or its dynamic file.
    let cases: [(&[_], _, _); 24] = [
        (&admin, "", "plain_prefix: true"),
        (
            &[("routers.web.middlewares", "m@file")],
            "{http: {middlewares: {m: {basicAuth: {users: ['a:b']}}}}}",
            "basic_auth: m-file-users",
        ),
        (&[], "{http: {routers: {r: {rule: 'Host(`a.com`) && Path(`/x`)'}}}}", "router r in Traefik's files"),
        (&[], "{tls: {options: {default: {clientAuth: {caFiles: [a]}}}}}", "clientauth.cafiles has no equivalent"),
        (&[], "--providers.redis.endpoints=db", "providers.redis.endpoints has no equivalent"),
        (&[], "", "x-routes: - a.com:80 Remarks { blockers: []"),
        (&[("services.s.loadbalancer.server.port", "81")], "", "- a.com:81"),
        (&[uses, ("middlewares.m.basicauth.users", "ann:$apr1$a$b")], "", "basic_auth: m-users"),
        (&[uses, ("middlewares.m.ipallowlist.sourcerange", "10.0.0.0/8")], "", "allow: - 10.0.0.0/8"),
        (&www, "", "- a.com:80 - host: www.a.com redirect: a.com"),
        (&[uses, ("middlewares.m.forwardauth.address", "http://sso")], "", "not that of an adopted service"),
        (&forward_auth, "", "forward_auth: service: web port: 9091 path: /check?to=a headers: - Remote-User"),
        (&unknown, "", "ratelimit.average has no equivalent; middleware m: retry.attempts has no equivalent"),
        (&[], "--entrypoints.https.proxyProtocol.trustedIPs=10.1.0.9", "blockers: []"),
        (
            &[],
            "--entrypoints.https.forwardedHeaders.trustedIPs=10.0.0.0/8",
            "--trusted-proxy 10.0.0.0/8 --trusted-proxy 10.1.",
        ),
        (&[], "--certificatesResolvers.le.acme.dnsChallenge.provider=ovh", "skep dns connect"),
        (&[], "--experimental.plugins.a.version=1", "experimental.plugins.a.version has no equivalent"),
        (&[], "--providers.docker.constraints=Label(`zone`, `public`)", "none of its services has a router"),
        (&[], "{tls: {certificates: [{certFile: a}]}}", "tls.certificates has no equivalent"),
        (&[("routers.web.middlewares", "sso@file")], "", "cannot find the middleware sso@file"),
        (&[], "--entrypoints.https.http.middlewares=sso@file", "cannot find the middleware sso@file"),
        (&[("routers.web.tls.options", "mtls@file")], "", "tls.options has no equivalent"),
        (&[("routers.web.entrypoints", "vpn")], "", "the entry point vpn is not public"),
        (&[], "--providers.docker.exposedByDefault=false", "none of its services has a router"),
    ];
    for (labels, arg, expected) in cases {
        let result = translate(labels, arg);
        assert!(result.contains(expected), "{labels:?} {arg}: {result}");
    }
}
