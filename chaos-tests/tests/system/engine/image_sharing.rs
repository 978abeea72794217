//! Tests that nodes fetch an image from other nodes if the image is in no registry.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

/// The number of layers of the test image, besides busybox.
const LAYERS: usize = 20;

const CREATE: [&str; 7] = ["service", "create", "-d", "--name", "shop", "--stop-grace-period", "1s"];

/// Builds the image `shop` on a host. Its containers print `version` when they start.
fn build(host: &Host, version: &str) {
    let context = tempfile::tempdir().unwrap();
    let mut text = "FROM busybox\n".to_owned();
    for layer in 0..LAYERS {
        let file = format!("file{layer}");
        std::fs::write(context.path().join(&file), file.repeat(100_000)).unwrap();
        writeln!(text, "COPY {file} /").unwrap();
    }
    writeln!(text, "CMD echo version {version}; exec sleep 1000").unwrap();
    std::fs::write(context.path().join("Dockerfile"), text).unwrap();
    host.ok(&["build", "-q", "-t", "shop", context.path().to_str().unwrap()]);
}

fn await_logs(host: &Host, text: &str, count: usize) {
    wait_until(&format!("{count} tasks print {text:?}"), LIMIT, || {
        let logs = host.ok(&["service", "logs", "shop"]);
        (logs.matches(text).count() == count, logs)
    });
}

#[test]
fn image_of_one_node_runs_on_all_nodes() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import_busybox();
    build(host, "1");

    let start = Instant::now();
    let create = [
        &CREATE[..],
        &[
            "--mode",
            "global",
            "--update-parallelism",
            "0",
            "--update-monitor",
            "1s",
            "--rollback-monitor",
            "1s",
            "shop",
        ],
    ]
    .concat();
    let output = if has_docker() { host.docker(&create) } else { host.ok(&create) };
    assert!(!output.contains("could not be accessed") && !output.contains("cannot resolve"), "{output}");
    assert!(
        start.elapsed() < skep_chaos_tests::time_limit(Duration::from_secs(5)),
        "the command must not wait for a registry: {:?}",
        start.elapsed()
    );
    host.await_replicas("shop", "3/3");
    await_logs(host, "version 1", 3);
    let image = || host.ok(&["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "shop"]);
    let tasks = || host.ok(&["service", "ps", "-q", "--filter", "desired-state=running", "shop"]);
    let (first_image, first_tasks) = (image(), tasks());
    assert!(first_image.starts_with("shop:latest@sha256:"), "{first_image}");

    // An update to the same image restarts no task, whether or not the client resolves the digest.
    for flags in [&["--image", "shop"][..], &["--no-resolve-image", "--image", "shop"]] {
        host.ok(&[&["service", "update", "-d"], flags, &["shop"]].concat());
        assert_eq!((image(), tasks()), (first_image.clone(), first_tasks.clone()));
    }

    build(host, "2");
    host.ok(&["service", "update", "-d", "--image", "shop", "shop"]);
    host.await_update("shop", "completed");
    await_logs(host, "version 2", 3);
    let second_image = image();
    assert_ne!(second_image, first_image);

    // As in Docker, a forced update takes the new build. A restart does not.
    build(host, "3");
    host.ok(&["restart", "shop"]);
    assert_eq!(image(), second_image);
    let force = ["service", "update", "-d", "--force", "shop"];
    let _ = if has_docker() { host.docker(&force) } else { host.ok(&force) };
    await_logs(host, "version 3", 3);

    // It does not undo a rollback.
    host.await_update("shop", "completed");
    host.ok(&["service", "rollback", "-d", "shop"]);
    host.await_update("shop", "rollback_completed");
    host.ok(&force);
    assert_eq!(image(), second_image);
}

#[test]
fn image_outlives_the_node_that_built_it() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let (builder, other) = (cluster.host(1), cluster.host(2));
    builder.import_busybox();
    build(builder, "1");
    builder.ok(&[&CREATE[..], &["--constraint", "node.hostname==n2", "shop"]].concat());
    builder.await_replicas("shop", "1/1");

    builder.disconnect();
    wait_until("a remaining manager leads", LIMIT, || {
        let list = other.run(&["node", "ls"]);
        (list.success && list.stdout.contains("Leader") && list.stdout.contains("Down"), format!("{list:?}"))
    });
    // Move the task to a node that has never had the image.
    let constraints = ["--constraint-rm", "node.hostname==n2", "--constraint-add", "node.hostname==n4"];
    other.ok(&[&["service", "update", "-d"], &constraints[..], &["shop"]].concat());
    wait_until("the task runs on the last node", LIMIT, || {
        let running = cluster.host(4).running();
        (running.len() == 1, other.run(&["service", "ps", "--no-trunc", "shop"]).stdout)
    });
}

#[test]
fn image_is_distributed_in_advance() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let host = cluster.host(1);
    host.import_busybox();
    build(host, "1");
    let output = host.ok(&["image", "distribute", "shop"]);
    assert!(output.contains("n2: Complete") && output.contains("n3: Complete"), "{output}");
    let id = |host: &Host| host.ok(&["image", "inspect", "--format", "{{.Id}}", "shop"]);
    assert_eq!([id(cluster.host(2)), id(cluster.host(3))], [id(host), id(host)]);

    build(host, "2");
    cluster.host(3).stop_daemon();
    let refused = host.fails(&["image", "distribute", "shop"]);
    assert!(refused.contains("1 of 2 nodes did not get the image: n3"), "{refused}");
    assert_eq!(id(cluster.host(2)), id(host));
    assert!(host.fails(&["image", "distribute", "missing"]).contains("No such image"));
}

#[test]
fn registry_replaces_a_node_that_sends_slowly() {
    const IMAGE: &str = "10.77.0.1:5000/shop";
    require_root!();
    let cluster = TestCluster::new(2);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.start_registry();
    // At this rate, the manager sends one chunk every two minutes.
    manager.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000", "--image-upload-rate", "8k"]);
    worker.start_daemon_with(&["--insecure-registry", "10.77.0.1:5000"]);
    cluster.form_swarm(1);
    // Random data cannot be compressed.
    manager.import(IMAGE, &["CMD sleep 1000"], |root| {
        let mut random = File::open("/dev/urandom").unwrap().take(8 << 20);
        std::io::copy(&mut random, &mut File::create(root.join("random")).unwrap()).unwrap();
    });
    manager.ok(&["push", IMAGE]);
    manager.ok(&[&CREATE[..], &["--constraint", "node.hostname==n2", IMAGE]].concat());
    manager.await_replicas("shop", "1/1");
}
