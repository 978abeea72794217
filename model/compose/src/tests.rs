//! Tests the conversion of whole Compose files.

mod extra_settings;

use serde_json::{Value, json};

use crate::files::ComposeSources;
use crate::host::{ComposeHost, MemoryFiles};
use crate::project::ComposeProject;
use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};
use crate::small_files::BindMountContext;

/// Reads a project from the files in a directory.
fn read_in(host: &ComposeHost, profiles: &[&str]) -> Result<ComposeProject, String> {
    let settings = ComposeConversionSettings {
        default_restart: DefaultRestartCondition::OnFailure,
        profiles: profiles.iter().map(|&name| name.to_owned()).collect(),
    };
    let read = || {
        let sources = ComposeSources::open(host.clone(), &[], &[])?;
        ComposeProject::read("shop", &sources, &settings, &sources.load(true)?)
    };
    read().map_err(|error: anyhow::Error| format!("{error:#}"))
}

fn read(text: &str, profiles: &[&str]) -> Result<ComposeProject, String> {
    read_in(&ComposeHost::with_files(&[("compose.yaml", text)]), profiles)
}

/// Returns the spec of a service as JSON.
fn spec(project: &ComposeProject, key: &str) -> Value {
    let service = project.services.iter().find(|service| service.key == key).unwrap();
    serde_json::to_value(&service.spec).unwrap()
}

/// Adds a Compose key to a minimal service, and checks a part of the resulting task template.
#[track_caller]
fn check(key: &str, pointer: &str, want: &Value) {
    let project = read(&format!("services: {{web: {{image: a, {key}}}}}"), &[]).unwrap();
    let spec = spec(&project, "web");
    assert_eq!(spec["TaskTemplate"].pointer(pointer), Some(want), "{key}: {spec:#}");
    assert!(project.warnings.is_empty(), "{:?}", project.warnings);
}

#[test]
fn invalid_names_and_port_conflicts_are_rejected_before_deployment() {
    for (services, want) in [
        ("{web_: {image: a}}", "compose.yaml:1: services.web_: "),
        ("{a: {image: a, ports: ['80:80']}, b: {image: a, ports: ['80:81']}}", "port 80 is also published by service"),
    ] {
        let refused = read(&format!("services: {services}"), &[]).unwrap_err();
        assert!(refused.contains(want), "{refused}");
    }
}

#[test]
fn schedule_turns_a_service_into_a_job_that_is_not_restarted() {
    let with = |schedule: &str| read(&format!("services: {{web: {{image: a, x-schedule: {schedule}}}}}"), &[]);
    let spec = spec(&with("{cron: '0 3 * * *', timezone: Asia/Tokyo, overlap: true}").unwrap(), "web");
    assert_eq!(spec["Schedule"], json!({"Cron": "0 3 * * *", "TimeZone": "Asia/Tokyo", "Overlap": true}));
    assert!(spec["Mode"]["ReplicatedJob"].is_object());
    check("x-schedule: '@daily'", "/RestartPolicy/Condition", &json!("none"));
    assert!(with("nightly").unwrap_err().contains("x-schedule: invalid schedule"));
}

#[test]
fn routes_refer_to_secrets_and_services_of_the_project() {
    let text = "
services:
  app:
    image: a
    x-routes:
      - Shop.test/api/:8000
      - {host: admin.test, port: 80, basic_auth: users, certificate: cdn, sticky: true, max_body: 1k,
         container_https: true, rate_limit: 100/m, concurrency_limit: 20,
         allow: [10.0.0.0/8], forward_auth: {service: login, port: 9091}}
  login: {image: a, x-routes: [login.test:9091]}
secrets: {users: {content: 'ann:sesame'}, cdn: {external: true}}";
    let project = read(text, &[]).unwrap();
    let expected = json!([
        {"Host": "shop.test", "Path": "/api", "Port": 8000},
        {"Host": "admin.test", "Port": 80, "BasicAuth": {"Name": "shop_users"}, "Certificate": {"Name": "cdn"},
            "ContainerHttps": true, "RateLimit": "100/m", "ConcurrencyLimit": 20,
            "StickyCookie": "skep_task", "MaxBody": 1024, "Allow": ["10.0.0.0/8"],
            "ForwardAuth": {"Service": "shop_login", "Port": 9091, "Path": "", "Headers": []}},
    ]);
    assert_eq!(spec(&project, "app")["Routes"], expected);
    assert_eq!(Vec::from_iter(project.services.iter().map(|service| service.name())), ["shop_login", "shop_app"]);
    assert!(project.secrets.len() == 2 && project.services[1].secrets.is_empty());
}

#[test]
fn invalid_routes_are_refused_with_their_line() {
    for (routes, want) in [
        ("a.test", "x-routes[0]: invalid route"),
        ("{host: a.test, port: 80, basic_aut: users}", "unknown key \"basic_aut\""),
        ("{host: a.test, port: 80, basic_auth: ''}", "undefined secret"),
        ("{host: a.test, port: 80, allow: [office]}", "invalid address"),
        ("{host: a.test, port: 80, allow: []}", "lists no address"),
        ("{host: a.test, port: 80, allow: }", "allow: has no value"),
        ("{host: a.test, path: api, port: 80}", "must start with /"),
        ("{host: a.test, port: 80, forward_auth: {service: web}}", "port is missing"),
        ("a.test:80, a.test:81", "listed twice"),
    ] {
        let refused = read(&format!("services: {{web: {{image: a, x-routes: [{routes}]}}}}"), &[]).unwrap_err();
        assert!(refused.contains("compose.yaml:1: ") && refused.contains(want), "{refused}");
    }
}

#[test]
fn override_file_keeps_the_options_of_a_route() {
    let host = ComposeHost::with_files(&[
        ("compose.yaml", "services: {web: {image: a, x-routes: [{host: a.test, port: 80, allow: [10.0.0.1]}]}}"),
        ("compose.override.yaml", "services: {web: {x-routes: [a.test:81, a.test/b:82]}}"),
    ]);
    let expected =
        json!([{"Host": "a.test", "Port": 81, "Allow": ["10.0.0.1/32"]}, {"Host": "a.test", "Path": "/b", "Port": 82}]);
    assert_eq!(spec(&read_in(&host, &[]).unwrap(), "web")["Routes"], expected);
}

#[test]
fn single_host_compose_keys_are_converted() {
    check("platform: linux/arm64/v8", "/Placement/Platforms", &json!([{"OS": "linux", "Architecture": "arm64"}]));
    check(
        "mem_limit: 64m, cpus: 0.5, pids_limit: 9",
        "/Resources/Limits",
        &json!({"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 9}),
    );
    check("mem_limit: 64m, memswap_limit: 96m", "/Resources/SwapBytes", &json!(32 << 20));
    check("mem_reservation: 8m", "/Resources/Reservations/MemoryBytes", &json!(8 << 20));
    check(
        "shm_size: 128m",
        "/ContainerSpec/Mounts/0",
        &json!({"Type": "tmpfs", "Target": "/dev/shm", "TmpfsOptions": {"SizeBytes": 128 << 20, "Mode": 0o1777}}),
    );
    check("privileged: true", "/ContainerSpec/Privileged", &json!(true));
    check(
        "devices: ['/dev/a:/dev/b:r', /dev/c]",
        "/ContainerSpec/Devices",
        &json!([
        {"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}, {"PathOnHost": "/dev/c"}]),
    );
    check("gpus: all", "/ContainerSpec/Devices", &json!([{"PathOnHost": "nvidia.com/gpu=all"}]));
    check("gpus: [{driver: nvidia, count: 1}]", "/ContainerSpec/Devices", &json!([{"PathOnHost": "nvidia.com/gpu=*"}]));
    let devices = "deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 2, capabilities: [gpu]}]}}}";
    check(devices, "/ContainerSpec/Devices/1/PathOnHost", &json!("nvidia.com/gpu=*"));
    check(
        "security_opt: ['no-new-privileges:true', seccomp=unconfined]",
        "/ContainerSpec/Privileges",
        &json!({"NoNewPrivileges": true, "Seccomp": {"Mode": "unconfined"}}),
    );
    check("network_mode: host", "/Networks", &json!([{"Target": "host"}]));
    check("group_add: [7], dns: 1.1.1.1", "/ContainerSpec/DNSConfig/Nameservers", &json!(["1.1.1.1"]));
    check("group_add: [7]", "/ContainerSpec/Groups", &json!(["7"]));
    check("expose: [80], attach: false", "/RestartPolicy/Condition", &json!("on-failure"));
    check("command: serve", "/ContainerSpec/Args", &json!(["serve"]));
    assert_eq!(
        spec(&read("services: {web: {image: a, scale: 3}}", &[]).unwrap(), "web")["Mode"]["Replicated"]["Replicas"],
        3
    );
}

#[test]
fn differences_that_need_no_action_are_remarks_of_their_service() {
    let project = read("services: {db: {image: a, container_name: pg}, web: {image: a}}", &[]).unwrap();
    let [db, web] = &project.services[..] else { panic!("{project:?}") };
    assert!(db.remarks[0].contains("services.db.container_name: only used as a DNS alias"), "{db:?}");
    assert!(web.remarks.is_empty() && project.warnings.is_empty());
}

#[test]
fn owners_and_modes_that_differ_from_compose_have_a_remark() {
    for (key, want) in [
        ("secrets: [a, {source: a, target: b}]", Some("secrets[0]: the copy of the file belongs to root")),
        ("secrets: [{source: a, mode: 0400}]", None),
        ("configs: [a, b]", Some("configs[1]: the copy of the file belongs to root")),
        ("configs: [a]", None),
        ("tmpfs: [/run, /cache]", Some("tmpfs: has mode 1777")),
        ("tmpfs: [/tmp, '/run:mode=755']", None),
    ] {
        let objects = "secrets: {a: {file: file}}\nconfigs: {a: {content: text}, b: {file: file}}";
        let text = format!("services: {{web: {{image: a, {key}}}}}\n{objects}");
        let project = read_in(&ComposeHost::with_files(&[("compose.yaml", &text), ("file", "text")]), &[]).unwrap();
        match (&project.services[0].remarks[..], want) {
            ([], None) => {}
            ([remark], Some(want)) if remark.contains(want) => {}
            (remarks, _) => panic!("{key}: {remarks:?}"),
        }
    }
}

#[test]
fn keys_without_effect_are_reported_with_the_reason() {
    for (key, want) in [
        ("cpu_count: 1", "compose.yaml:1: services.web.cpu_count: has no effect: it only applies to Windows"),
        ("network_mode: host, ports: [80]", "services.web.ports: has no effect: with network_mode"),
        ("security_opt: [writable-cgroups=true]", "services.web.security_opt[0]: has no effect"),
    ] {
        let project = read(&format!("services: {{web: {{image: a, {key}}}}}"), &[]).unwrap();
        assert!(project.warnings.iter().any(|warning| warning.contains(want)), "{key}: {:?}", project.warnings);
    }
    for (key, want) in [
        ("network_mode: 'service:vpn'", "there is no service \"vpn\""),
        ("volumes_from: ['container:db']", "no service has the container_name \"db\""),
        ("platform: amd46", "unknown operating system or architecture"),
        ("colour: red", "unknown key \"colour\": correct or remove it"),
        ("replicas: 2", "(did you mean deploy.replicas?)"),
        ("port: [80]", "(did you mean ports?)"),
        ("pull_policy: often", "invalid policy \"often\""),
        ("build: {additional_contexts: {a: 'service:web'}}", "builds wait for each other: web -> web"),
    ] {
        let error = read(&format!("services: {{web: {{image: a, {key}}}}}"), &[]).unwrap_err();
        assert!(error.contains(want), "{key}: {error}");
    }
}

#[test]
fn links_and_container_names_become_aliases() {
    let text = "services:
  web: {image: a, links: ['db:database', cache]}
  db: {image: a, container_name: shop-db}
  cache: {image: a}";
    let project = read(text, &[]).unwrap();
    assert_eq!(spec(&project, "db")["TaskTemplate"]["Networks"][0]["Aliases"], json!(["shop-db", "database", "db"]));
    assert_eq!(spec(&project, "web")["DependsOn"].as_array().unwrap().len(), 2);
}

#[test]
fn service_with_a_dot_keeps_its_dns_names() {
    let text = "services: {app.test: {image: a, hostname: box}, web: {image: a, depends_on: [app.test]}}";
    let project = read(text, &[]).unwrap();
    let app = spec(&project, "app.test");
    assert_eq!(app["Name"], "shop_app-test");
    assert_eq!(app["TaskTemplate"]["Networks"][0]["Aliases"], json!(["box", "app.test"]));
    assert_eq!(spec(&project, "web")["DependsOn"][0]["Service"], "shop_app-test");
}

#[test]
fn one_anchor_can_serve_hundreds_of_services() {
    let services = String::from_iter((0..200).map(|number| format!("  s{number}: *base\n")));
    let project = read(&format!("x-base: &base {{image: a}}\nservices:\n{services}"), &[]).unwrap();
    assert_eq!(project.services.len(), 200);
}

#[test]
fn container_name_refers_to_its_service() {
    let text = "services:
  app: {image: a, network_mode: 'container:tunnel', volumes_from: ['container:tunnel:ro']}
  vpn: {image: a, container_name: tunnel, volumes: ['/etc/vpn:/keys']}";
    let project = read(text, &[]).unwrap();
    let app = &project.services[1].spec.task_template;
    assert_eq!(Vec::from_iter(app.providers()), ["shop_vpn", "shop_vpn"]);
    assert!(app.container.mounts[0].read_only);
}

#[test]
fn port_ranges_and_ipv6_addresses_become_one_port() {
    for (ports, want) in [
        ("'8000-8010:80'", (None, 8000)),
        ("{target: 80, published: 8000-8010}", (None, 8000)),
        ("'0.0.0.0:81:80', '[::]:81:80'", (None, 81)),
        ("'127.0.0.1:81:80', '[::1]:81:80'", (Some([127, 0, 0, 1].into()), 81)),
    ] {
        let project = read(&format!("services: {{web: {{image: a, ports: [{ports}]}}}}"), &[]).unwrap();
        let got = project.services[0].spec.ingress_ports().map(|port| (port.host_ip, port.published_port));
        assert_eq!(Vec::from_iter(got), [want], "{ports}");
    }
}

#[test]
fn naming_a_service_enables_its_profiles() {
    let text =
        "services: {web: {image: a}, debug: {image: a, profiles: [dev, test]}, job: {image: a, profiles: [ops]}}";
    let sources = ComposeSources::open(ComposeHost::with_files(&[("compose.yaml", text)]), &[], &[]).unwrap();
    for (name, given, want) in [("web", "x", "x"), ("debug", "x", "x dev test"), ("debug", "dev", "dev")] {
        let mut profiles = vec![given.to_owned()];
        sources.load(true).unwrap().enable_services(&[name.to_owned()], &mut profiles).unwrap();
        assert_eq!(profiles.join(" "), want);
    }
}

#[test]
fn services_wait_for_their_dependencies() {
    let text = "services:
  api:
    image: a
    depends_on:
      db: {condition: service_healthy}
      migrate: {condition: service_completed_successfully}
      debug: {condition: service_started, required: false}
  migrate: {image: a, depends_on: [db]}
  db: {image: a}
  debug: {image: a, profiles: [debug]}";
    let project = read(text, &[]).unwrap();
    let keys: Vec<&str> = project.services.iter().map(|service| service.key.as_str()).collect();
    assert_eq!(keys, ["db", "migrate", "api"]);
    let (api, migrate) = (spec(&project, "api"), spec(&project, "migrate"));
    let want = json!([{"Service": "shop_db", "Condition": "service_healthy"},
        {"Service": "shop_migrate", "Condition": "service_completed_successfully"}]);
    assert_eq!(api["DependsOn"], want);
    assert_eq!(migrate["DependsOn"], json!([{"Service": "shop_db", "Condition": "service_started"}]));
    assert_eq!(migrate["Mode"]["ReplicatedJob"]["TotalCompletions"], 1, "a job completes");
    assert_eq!(migrate["TaskTemplate"]["RestartPolicy"]["Condition"], "none");
    assert_eq!(spec(&read(text, &["debug"]).unwrap(), "api")["DependsOn"][1]["Optional"], true);
}

#[test]
fn impossible_dependencies_are_rejected_with_the_line() {
    let check = |text: &str, want: &str| {
        let error = read(text, &[]).unwrap_err();
        assert!(error.contains(want), "{error}");
    };
    check(
        "services:\n  a: {image: x, depends_on: [b]}",
        "compose.yaml:2: services.a.depends_on[0]: there is no service \"b\"",
    );
    let cycle = "services:
  a: {image: x, depends_on: [b]}
  b: {image: x, depends_on: {c: {condition: service_healthy}}}
  c: {image: x, depends_on: [b]}";
    check(cycle, "compose.yaml:4: services.c.depends_on[0]: services wait for each other: b -> c -> b");
    let disabled = "services: {a: {image: x, depends_on: [b]}, b: {image: x, profiles: [dev]}}";
    check(disabled, "service \"b\" belongs to the profile dev, which is not enabled: add --profile dev");
    check("services: {a: {image: x, depends_on: {a: {condition: ready}}}}", "invalid condition \"ready\"");
}

#[test]
fn empty_entrypoint_and_foreign_templates_keep_their_meaning() {
    check("entrypoint: []", "/ContainerSpec/Command", &json!([""]));
    check("entrypoint: ''", "/ContainerSpec/Command", &json!([""]));
    check("hostname: '{{.Task.Slot}}'", "/ContainerSpec/Hostname", &json!("{{.Task.Slot}}"));
    check("environment: {F: '{{ .Title }}'}", "/ContainerSpec/Env", &json!([r#"F={{"{{"}} .Title }}"#]));
}

#[test]
fn services_share_volumes_networks_and_constraints() {
    let text = "services:
  app:
    image: a
    network_mode: service:vpn
    volumes_from: ['vpn:ro']
    deploy: {placement: {constraints: [node.role==worker]}}
  vpn: {image: a, volumes: ['keys:/keys', /state], tmpfs: /tmp}
volumes: {keys: {}}";
    let mut project = read(text, &[]).unwrap();
    project.services[0].spec.name_anonymous_volumes(&[]).unwrap();
    project.inherit_volumes(1);
    let [vpn, app] = [0, 1].map(|index| &project.services[index].spec.task_template);
    let mounts = app.container.mounts.iter().map(|mount| (mount.source.as_str(), mount.read_only));
    assert_eq!(Vec::from_iter(mounts), [("shop_keys", true), ("shop_vpn_state", true)]);
    assert_eq!(Vec::from_iter(app.providers()), ["shop_vpn", "shop_vpn"]);
    assert_eq!(vpn.placement.constraints, ["node.role==worker"]);
}

#[test]
fn builds_use_other_services_and_secrets_that_the_cluster_never_gets() {
    let text = "services:
  base: {build: {dockerfile_inline: FROM a, secrets: [{source: key, target: id}]}, profiles: [never]}
  web: {build: {additional_contexts: [base=service:base], ssh: [default]}}
secrets: {key: {file: key}}";
    let project = read_in(&ComposeHost::with_files(&[("compose.yaml", text), ("key", "x")]), &[]).unwrap();
    let build = project.services[0].build.as_ref().unwrap();
    assert_eq!(build.options, ["--build-context", "base=docker-image://shop-base", "--ssh", "default"]);
    let (image, base) = &build.bases[0];
    assert_eq!((image.as_str(), base.dockerfile_inline.as_deref()), ("shop-base", Some("FROM a")));
    assert_eq!((base.secrets[0].id.as_str(), project.secrets.len()), ("id", 0));
}

const SITE: &str = "services:
  web:
    image: a
    volumes: ['./site.conf:/etc/site.conf', './conf.d:/etc/conf.d:ro', './data:/data', './empty:/e', '/srv/x:/x']";

#[test]
fn small_files_become_configs_if_other_nodes_need_them() {
    let site = [
        ("site.conf", "a"),
        ("compose.yaml", SITE),
        ("conf.d/b", "b"),
        ("conf.d/more/c", ""),
        ("data/d", "d"),
        ("empty", ""),
    ];
    let host = ComposeHost::with_files(&site);
    let mut project = read_in(&host, &[]).unwrap();
    let sources = Vec::from_iter(project.read_only_sources(&*host.files));
    assert!(sources.len() == 1 && sources[0].ends_with("conf.d"), "{sources:?}");
    project.mount_image(&sources[0], "uploaded", "files");
    assert!(project.services[0].remarks.concat().contains("is a copy, whose world-readable files belong to root"));
    let distribution = project
        .distribute_files(
            &*host.files,
            &BindMountContext { is_only_node: false, is_on_node: true, ..BindMountContext::default() },
        )
        .unwrap();
    let web = &project.services[0];
    let files: Vec<&str> = web.configs.iter().map(|config| config.target.name.as_str()).collect();
    assert_eq!(files, ["/etc/site.conf"]);
    assert_eq!((project.configs.len(), web.configs[0].name.len()), (1, "shop_".len() + 16));
    let mounts: Vec<_> =
        web.mounts().iter().map(|mount| (mount.target.as_str(), format!("{:?}", mount.kind))).collect();
    let mounts: Vec<_> = mounts.iter().map(|(target, kind)| (*target, kind.as_str())).collect();
    assert_eq!(mounts, [("/etc/conf.d", "Image"), ("/data", "Bind"), ("/e", "Bind"), ("/x", "Bind")]);
    assert!(web.needs_host_files);
    let warnings = format!("{:?}", distribution.warnings);
    assert!(warnings.contains("volumes[2]: service web can only run on this node, as "), "{warnings}");
    assert!(warnings.contains("as other nodes may not have /srv/x"), "{warnings}");

    let mut project = read_in(&host, &[]).unwrap();
    project
        .distribute_files(
            &*host.files,
            &BindMountContext { is_only_node: true, is_on_node: true, ..BindMountContext::default() },
        )
        .unwrap();
    assert_eq!((project.services[0].mounts().len(), project.configs.len()), (5, 0), "one node has all files");
    let labels = spec(&project, "web")["TaskTemplate"]["ContainerSpec"]["Labels"].clone();
    assert!(labels.get("skep.file:/etc/site.conf").is_some(), "a change of the file restarts the service: {labels}");
    let host = ComposeHost::with_files(&site[1..]);
    let mut project = read_in(&host, &[]).unwrap();
    let missing = project.distribute_files(&*host.files, &BindMountContext::default()).unwrap_err().to_string();
    assert!(missing.contains("compose.yaml:4: services.web.volumes[0]: ") && missing.contains("does not exist"));
}

#[test]
fn writable_directories_in_the_project_are_volumes() {
    let check = |mounts: &str, existing: &[&str], volumes: &[&str], other_binds: &[&str]| {
        let text = format!("services: {{web: {{image: a, env_file: conf/env, volumes: [{mounts}]}}}}");
        let host = ComposeHost::with_files(&[("compose.yaml", &text), ("conf/env", ""), ("data/f", ""), ("file", "")]);
        let mut project = read_in(&host, &[]).unwrap();
        let existing: Vec<String> = existing.iter().map(|&path| path.to_owned()).collect();
        assert_eq!(project.take_directories(&*host.files, existing.iter()).unwrap(), volumes, "{mounts}");
        let targets: Vec<&str> = project.services[0].local_binds.iter().map(|bind| bind.target.as_str()).collect();
        assert_eq!(targets, other_binds, "{mounts}");
    };
    check("'./data:/a', './new:/b'", &[], &["data", "new"], &[]);
    check("'./data:/a', './data/sub:/b', './data/f:/c:ro'", &[], &["data"], &[]);
    check("'./data:/a:ro'", &["data"], &[], &["/a"]);
    check("'./data/sub:/a'", &["data", "old"], &["data"], &[]);
    check("'./data:/a'", &["data/sub"], &["data", "data/sub"], &[]);
    let others = "'.:/a', '../shared:/b', './file:/c', './conf:/d', './data:/e:rshared'";
    check(others, &[], &[], &["/a", "/b", "/c", "/d", "/e"]);
}

#[test]
fn mount_of_a_directory_has_the_keys_of_a_volume() {
    let with = |source: &str| {
        let mount = format!("{{type: bind, source: {source}, target: /d, x-standby: {{every: 1m}}}}");
        read(&format!("services: {{web: {{image: a, volumes: [{mount}]}}}}"), &[])
    };
    assert_eq!(spec(&with("./data").unwrap(), "web")["VolumePolicies"][0]["Volume"], "/srv/shop/data");
    assert!(with("/srv/other").unwrap_err().contains("need a volume"));
}

#[test]
fn bind_mounts_pin_only_services_without_placement() {
    let destination = BindMountContext { is_only_node: false, is_on_node: true, ..BindMountContext::default() };
    let check = |keys: &str, is_pinned: bool, warning: &str| {
        let mut project =
            read(&format!("services: {{web: {{image: a, volumes: ['/srv/x:/x'], {keys}}}}}"), &[]).unwrap();
        let distribution = project.distribute_files(&MemoryFiles::default(), &destination).unwrap();
        assert_eq!(project.services[0].needs_host_files, is_pinned, "{keys}");
        assert!(distribution.warnings[0].1.contains(warning), "{distribution:?}");
    };
    check("init: true", true, "can only run on this node");
    let placed = "deploy: {placement: {constraints: [node.labels.nfs==1]}}";
    check(placed, false, "every node that runs service web must have /srv/x");
    check("deploy: {mode: global}", false, "every node that runs service web must have /srv/x");
}

#[test]
fn missing_source_of_a_bind_mount_is_only_created_on_request() {
    let to = BindMountContext { is_only_node: true, is_on_node: true, ..BindMountContext::default() };
    for (mount, is_created) in [
        ("'/missing:/x'", true),
        ("{type: bind, source: /missing, target: /x}", false),
        ("{type: bind, source: /missing, target: /x, bind: {create_host_path: true}}", true),
        ("{type: bind, source: /missing, target: /x, bind: {create_host_path: false}}", false),
    ] {
        let mut project = read(&format!("services: {{web: {{image: a, volumes: [{mount}]}}}}"), &[]).unwrap();
        let created = project.distribute_files(&MemoryFiles::default(), &to).ok().map(|it| it.missing);
        assert_eq!(created, is_created.then(|| vec![("shop_web".into(), "/missing".into())]), "{mount}");
    }
}

#[test]
fn image_is_built_for_the_platform_of_its_service() {
    for (build, want) in [(".", "linux/arm64"), ("{platforms: [linux/arm64, linux/amd64]}", "linux/arm64,linux/amd64")]
    {
        let project = read(&format!("services: {{web: {{platform: linux/arm64/v8, build: {build}}}}}"), &[]).unwrap();
        assert_eq!(project.services[0].build.as_ref().unwrap().options, ["--platform", want]);
    }
}

#[test]
fn images_are_built_with_the_options_in_the_file() {
    let text = "services:
  web: {build: .}
  api: {image: 'api:2', build: {context: api, dockerfile: D, args: {A: 1}, target: t, no_cache: true}}";
    let mut project = read(text, &[]).unwrap();
    let find = |key: &str| project.services.iter().find(|service| service.key == key).unwrap();
    let (web, api) = (find("web"), find("api"));
    assert_eq!((web.image.as_str(), api.image.as_str()), ("shop-web", "api:2"));
    let build = api.build.as_ref().unwrap();
    assert!(build.context.ends_with("api") && build.context.is_absolute());
    assert_eq!(build.options, ["--file", "D", "--target", "t", "--build-arg", "A=1", "--no-cache"]);
    let error = project.use_existing_images().unwrap_err().to_string();
    assert!(
        error.contains("services.web.build: image is missing: 'skep stack deploy' does not build images"),
        "{error}"
    );
}

#[test]
fn merged_ports_with_different_protocols_are_both_published() {
    let text = "services:
  base: {image: a, profiles: [never], ports: [{published: 53, target: 53}]}
  dns: {extends: {service: base}, profiles: [dns], ports: [{published: 53, target: 53, protocol: udp}]}";
    assert_eq!(spec(&read(text, &["dns"]).unwrap(), "dns")["EndpointSpec"]["Ports"].as_array().unwrap().len(), 2);
}

#[test]
fn volume_policies_go_to_replicated_services_and_hooks_to_the_writer() {
    let text = "services:
  db: {image: a, x-exclusive: true, volumes: ['data:/data']}
  reader: {image: a, volumes: ['data:/data:ro']}
  job: {image: a, x-schedule: '@daily', volumes: ['data:/data']}
volumes:
  data:
    x-backup: {keep: {daily: 7}, max_pause: 2s, before: dump >/data/dump, after: [rm, /data/dump]}
    x-standby: {every: 1m, failover: {max-loss: 5m}}";
    let project = read(text, &[]).unwrap();
    let policy = |key| spec(&project, key)["VolumePolicies"][0].clone();
    let (db, reader) = (policy("db"), policy("reader"));
    assert_eq!(spec(&project, "db")["TaskTemplate"]["Exclusive"], true);
    assert_eq!(db["Volume"], "shop_data");
    assert_eq!(db["Backup"]["Before"], json!(["/bin/sh", "-c", "dump >/data/dump"]));
    assert_eq!(db["Backup"]["After"], json!(["rm", "/data/dump"]));
    assert_eq!(db["Standby"], json!({"Every": 60_000_000_000_u64, "FailoverMaxLoss": 300_000_000_000_u64}));
    assert_eq!(reader["Backup"], json!({"Keep": db["Backup"]["Keep"], "MaxPause": 2_000_000_000}));
    assert_eq!(policy("job"), Value::Null);
}

#[test]
fn invalid_volume_policies_are_refused() {
    let services = "services: {a: {image: a, volumes: ['data:/d']}, b: {image: a, volumes: ['data:/d']}}";
    for (keys, want) in [
        ("x-backup: {shedule: '@daily'}", "did you mean"),
        ("x-backup: {before: sync}", "set x-backup.service"),
        ("x-backup: {before: sync, service: c}", "no such service: c"),
        ("x-backup: {}, driver_opts: {device: /mnt}", "need a named local volume"),
        ("x-standby: {}", "every is missing"),
        ("x-standby: {every: 1m, failover: {max-loss: 5m}}", "x-exclusive: true"),
    ] {
        let error = read(&format!("{services}\nvolumes: {{data: {{{keys}}}}}"), &[]).unwrap_err();
        assert!(error.contains(want), "{keys}: {error}");
    }
}

#[test]
fn readiness_checks_are_read_and_checked() {
    let with = |keys: &str| read(&format!("services: {{web: {{image: a, {keys}}}}}"), &[]);
    for (keys, probe) in [
        ("ports: ['80:8000'], x-ready: {path: /up}", json!({"Http": {"Port": 8000, "Path": "/up"}})),
        ("x-ready: {test: [CMD, is-up, now]}", json!({"Command": ["is-up", "now"]})),
        ("x-ready: {test: is-up now}", json!({"Command": ["/bin/sh", "-c", "is-up now"]})),
    ] {
        assert_eq!(spec(&with(keys).unwrap(), "web")["TaskTemplate"]["Ready"]["Probe"], probe);
    }
    for (keys, reason) in [
        ("x-ready: {path: /up}", "set the port"),
        ("x-ready: {path: up, port: 80}", "must start with /"),
        ("x-ready: {path: /up, test: is-up}", "either path or test"),
        ("x-ready: {test: is-up, interval: 1ms}", "at least 100ms"),
    ] {
        let refused = with(keys).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
}

#[test]
fn autoscaling_is_read_and_checked() {
    let project = read("services: {web: {image: a, x-autoscale: {min: 2, max: 10, cpu: 70%}}}", &[]).unwrap();
    assert_eq!(spec(&project, "web")["Autoscale"], json!({"Min": 2, "Max": 10, "CpuPercent": 70.0}));
    for (settings, reason) in [("{cpu: 70}", "max is missing"), ("{max: 2, requests: 9}", "the service has none")] {
        let refused = read(&format!("services: {{web: {{image: a, x-autoscale: {settings}}}}}"), &[]).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
}
