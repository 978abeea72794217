//! Tests that services stay away from nodes that cannot run their image. `make try-arm64` has a real node of another kind.

use std::fs;

use skep_chaos_tests::{Host, TestCluster, require_root};

const OWN: &str = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };

fn platforms(host: &Host, service: &str) -> String {
    let format = "{{range .Spec.TaskTemplate.Placement.Platforms}}{{.Architecture}} {{end}}";
    host.ok(&["service", "inspect", "--format", format, service]).trim().to_owned()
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
    assert_eq!(platforms(host, "shop_web"), OWN);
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
    assert_eq!(platforms(host, "shop_web"), format!("{OWN} riscv64"));

    // The platforms follow the image.
    host.ok(&["build", "--platform", &format!("linux/{OWN},linux/s390x"), "-t", "both", dir.to_str().unwrap()]);
    host.ok(&["service", "update", "-d", "--image", "both", "shop_web"]);
    assert_eq!(platforms(host, "shop_web"), format!("{OWN} s390x"));
}
