//! Tests that services stay away from nodes that cannot run their image. `make try-arm64` has a real node of another kind.

use std::fs;

use serde_json::{Value, json};
use skep_chaos_tests::{Host, TestCluster, require_root};

const OWN: &str = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };

fn spec(host: &Host, service: &str) -> String {
    host.ok(&["service", "inspect", "--format", "{{json .Spec}}", service])
}

#[test]
fn service_has_the_platforms_of_its_image_before_a_different_node_joins() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let dir = host.dir().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("Dockerfile"), "FROM scratch\nCOPY Dockerfile /\nCMD [\"/none\"]\n").unwrap();
    let file = dir.join("compose.yaml");
    let run = |command: &[&str], settings: &str| {
        fs::write(&file, format!("services: {{web: {{scale: 0, {settings}}}}}")).unwrap();
        let ran = host.run(&[command, &["-f", file.to_str().unwrap()]].concat());
        ran.stdout + &ran.stderr
    };

    run(&["up"], "build: .");
    assert!(!spec(host, "shop_web").contains("Platforms"), "a spec comes back as it was sent");
    assert!(run(&["up"], "build: .").contains("No changes"));
    let planned = run(&["plan"], "build: {context: ., labels: {a: b}}");
    assert!(planned.contains("image") && !planned.contains("platform"), "{planned}");

    // The plan knows where an image cannot run before it is built.
    let planned = run(&["plan"], "build: {context: ., platforms: [linux/s390x]}");
    assert!(planned.contains("Service shop_web cannot run on n1"), "{planned}");
    let planned = run(&["plan"], "build: {context: ., platforms: [linux/386, linux/arm/v7]}");
    assert!(planned.contains("image") && !planned.contains("cannot run"), "{planned}");
    let refused = run(&["up"], "image: shop-web, platform: linux/s390x");
    assert!(refused.contains(&format!("its image is for linux/{OWN}")), "{refused}");

    // Another platform is added, although the image for this node stays the same.
    run(&["up"], &format!("build: {{context: ., platforms: [linux/{OWN}, linux/riscv64]}}"));
    let planned = run(&["plan"], "build: {context: ., labels: {a: b}}");
    assert!(planned.contains("linux/riscv64"), "{planned}");

    // The platforms follow the image.
    host.ok(&["build", "--platform", &format!("linux/{OWN},linux/s390x"), "-t", "both", dir.to_str().unwrap()]);
    host.ok(&["service", "update", "-d", "--image", "both", "shop_web"]);
    host.ok(&["service", "update", "-d", "--label-add", "a=b", "shop_web"]);
    assert!(!spec(host, "shop_web").contains("Platforms"));
    let planned = run(&["plan"], "build: {context: ., labels: {a: b}}");
    assert!(planned.contains("linux/s390x"), "{planned}");
}

/// Appends the path of each value that differs. A value that was not sent counts unless it is empty or zero.
fn find_changes(path: &str, sent: &Value, returned: &Value, changes: &mut Vec<String>) {
    match (sent, returned) {
        (Value::Object(_) | Value::Null, Value::Object(fields)) => {
            let names = fields.keys().chain(sent.as_object().into_iter().flat_map(|sent| sent.keys()));
            for name in std::collections::BTreeSet::from_iter(names) {
                find_changes(&format!("{path}.{name}"), &sent[name], &returned[name], changes);
            }
        }
        (Value::Null, zero) if zero.as_f64() == Some(0.0) => {}
        _ if sent == returned => {}
        _ => changes.push(path.to_owned()),
    }
}

#[test]
fn spec_comes_back_as_it_was_sent() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    // The leader completes the name of a local image with its digest.
    host.ok(&["service", "create", "-d", "--name", "pinned", "--replicas", "0", "busybox"]);
    let image =
        serde_json::from_str::<Value>(&spec(host, "pinned")).unwrap()["TaskTemplate"]["ContainerSpec"]["Image"].take();

    let mut full: Value = serde_json::from_str(include_str!(
        "../../../../manager/core/src/control/__fuzz__/control__fuzz__commands/corpus/service"
    ))
    .unwrap();
    let task = full["TaskTemplate"].as_object_mut().unwrap();
    task.remove("Networks");
    task["ContainerSpec"]
        .as_object_mut()
        .unwrap()
        .retain(|key, _| !["Secrets", "Configs", "Privileges"].contains(&key.as_str()));
    task["ContainerSpec"]["Image"] = image.clone();
    let small = json!({"Name": "small", "Mode": {"Global": {}}, "TaskTemplate": {"ContainerSpec": {"Image": image}}});

    for mut sent in [full, small] {
        // Docker adds this field, too.
        sent["TaskTemplate"]["Runtime"] = "container".into();
        let path = format!("/services/{}", sent["Name"].as_str().unwrap());
        host.api().post("/services/create", &sent).unwrap();
        let mut changes = Vec::new();
        find_changes("", &sent, &host.api().get(&path).unwrap().body["Spec"], &mut changes);
        assert_eq!(changes, [""; 0], "{path}");
    }
}
