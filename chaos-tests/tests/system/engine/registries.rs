//! Tests pulling and pushing images with a real registry.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

/// Tests that a service pulls its image by tag, and pins it to the digest.
#[test]
fn services_pull_from_a_registry_and_pin_the_digest() {
    require_root!();
    if !has_tools(&["docker-registry", "skopeo", "umoci", "busybox"]) {
        return;
    }
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    host.start_registry();
    push_busybox(host, "v1");
    let image = "10.77.0.1:5000/box:v1";
    host.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "box",
        "--mode",
        "global",
        "--init",
        image,
        "sh",
        "-c",
        "echo from $HOSTNAME; sleep 1000",
    ]);
    host.await_replicas("box", "2/2");
    let pinned = host.ok(&["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "box"]);
    assert!(pinned.contains("box:v1@sha256:"), "{pinned}");
    wait_until("the logs contain output from both tasks", LIMIT, || {
        let logs = host.ok(&["service", "logs", "box"]);
        (logs.matches("from ").count() == 2, logs)
    });
    for host in cluster.hosts() {
        assert!(host.ok(&["images"]).contains("10.77.0.1:5000/box") || host.ok(&["images"]).contains("<none>"));
    }
    if !has_docker() {
        return;
    }
    // Build a new image from the pulled one. Pushing it only uploads the new layers.
    let context = host.dir().join("context");
    std::fs::create_dir(&context).unwrap();
    std::fs::write(
        context.join("Dockerfile"),
        format!("FROM {image}\nRUN echo made here > /tmp/note\nCMD cat /tmp/note\n"),
    )
    .unwrap();
    host.docker(&["build", "-t", "10.77.0.1:5000/made/here:1", context.to_str().unwrap()]);
    let pushed = host.docker(&["push", "10.77.0.1:5000/made/here:1"]);
    assert!(pushed.contains("Mounted from box") && pushed.contains("Pushed"), "{pushed}");
    assert!(host.docker(&["push", "10.77.0.1:5000/made/here:1"]).contains("Layer already exists"));
    for tag in ["2", "3"] {
        host.ok(&["tag", "10.77.0.1:5000/made/here:1", &format!("10.77.0.1:5000/made/here:{tag}")]);
    }
    let all = host.docker(&["push", "--all-tags", "10.77.0.1:5000/made/here"]);
    assert!(["1", "2", "3"].iter().all(|tag| all.contains(&format!("{tag}: digest: sha256:"))), "{all}");
    let second = cluster.host(2);
    assert_eq!(second.docker(&["run", "--rm", "-q", "10.77.0.1:5000/made/here:1"]), "made here\n");
    // Both clients can pull all tags of a repository.
    for pull in [&["pull", "-a"][..], &["pull", "-q", "--all-tags"]] {
        for tag in second.ok(&["images", "--format", "{{.Tag}}", "10.77.0.1:5000/made/here"]).lines() {
            second.ok(&["rmi", "-f", &format!("10.77.0.1:5000/made/here:{tag}")]);
        }
        let pull = [pull, &["10.77.0.1:5000/made/here"]].concat();
        drop(if pull.contains(&"-a") { second.docker(&pull) } else { second.ok(&pull) });
        assert_eq!(second.ok(&["images", "-q", "10.77.0.1:5000/made/here"]).lines().count(), 3);
    }
    assert!(second.docker_fails(&["pull", "-a", "10.77.0.1:5000/never/made"]).contains("never/made"));
    assert!(second.fails(&["pull", "-a", "10.77.0.1:5000/made/here:1"]).contains("tag can't be used"));
}

/// Starts a registry with a self-signed certificate on all addresses of the host, and returns the
/// path of this certificate.
///
/// If `client_ca` is not empty, clients must have a certificate from this CA.
fn start_tls_registry(host: &Host, port: u16, client_ca: &str) -> String {
    let file = |name: &str| host.dir().join(name).display().to_string();
    let (cert, key, config) = (file("registry.crt"), file("registry.key"), file("registry.yml"));
    make_certificate(host, &cert, &key);
    let client_cas = if client_ca.is_empty() { String::new() } else { format!("    clientcas: [{client_ca}]\n") };
    let text = format!(
        "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: 0.0.0.0:{port}\n  tls:\n    \
         certificate: {cert}\n    key: {key}\n{client_cas}",
        file("registry-data")
    );
    std::fs::write(&config, text).unwrap();
    host.spawn("docker-registry", &["serve", &config]);
    wait_until("the registry accepts connections", LIMIT, || {
        (host.within_network(|| TcpStream::connect(("127.0.0.1", port)).is_ok()), host.log())
    });
    cert
}

fn make_certificate(host: &Host, cert: &str, key: &str) {
    let names = format!("subjectAltName=IP:{}", host.addr());
    let make = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=elsewhere", "-addext", &names];
    assert!(host.exec("openssl", &[&make[..], &["-keyout", key, "-out", cert]].concat()).success);
}

/// Tests that the daemon tries TLS first with an insecure registry, and accepts any certificate.
#[test]
fn insecure_registry_is_tried_with_tls_first() {
    require_root!();
    if !has_tools(&["docker-registry", "openssl"]) {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    start_tls_registry(host, 5443, "");
    for name in ["127.0.0.1:5443/box", "localhost:5443/box"] {
        host.ok(&["tag", "busybox", name]);
        host.ok(&["push", name]);
        host.ok(&["rmi", name]);
        host.ok(&["pull", name]);
        // The list of images can show the digest.
        let id = host.ok(&["images", "-q", name]);
        let listed = host.ok(&["images", "--digests", "--format", "{{.Digest}}", name]);
        assert!(!id.trim().is_empty() && listed.contains("sha256:"), "{id} {listed}");
    }
}

/// Tests private registries whose certificates are in `certs.d`. One of them also requires a client
/// certificate.
#[test]
fn certificates_in_certs_d_are_trusted() {
    require_root!();
    if !has_tools(&["docker-registry", "openssl"]) {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.isolate_etc();
    let file = |name: &str| host.dir().join(name).display().to_string();
    let (own_cert, own_key) = (file("own.cert"), file("own.key"));
    make_certificate(host, &own_cert, &own_key);
    for (port, client_ca, setup) in [
        (5443, "", "echo nonsense > other.crt".to_owned()),
        (5444, own_cert.as_str(), format!("cp {own_cert} {own_key} .")),
    ] {
        let cert = start_tls_registry(host, port, client_ca);
        let name = format!("{}:{port}/box", host.addr());
        host.ok(&["tag", "busybox", &name]);
        assert!(host.fails(&["push", &name]).contains("certificate"));
        let certs = format!("/etc/docker/certs.d/{}:{port}", host.addr());
        let trust = format!("mkdir -p {certs} && cd {certs} && cp {cert} ca.crt && {setup}");
        assert!(host.exec("sh", &["-c", &trust]).success);
        host.ok(&["push", &name]);
        host.ok(&["rmi", &name]);
        host.ok(&["pull", &name]);
    }
    assert!(host.log().contains("other.crt"), "{}", host.log());
}

/// Starts a proxy that closes each connection after `bytes` bytes of responses. Returns a counter
/// of all bytes that it forwards.
fn start_limited_proxy(at: &str, to: &'static str, bytes: u64) -> Arc<AtomicU64> {
    let transferred = Arc::new(AtomicU64::new(0));
    let (listener, counter) = (TcpListener::bind(at).unwrap(), transferred.clone());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(to).unwrap();
            let (mut client_reader, mut server_writer) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || drop(std::io::copy(&mut client_reader, &mut server_writer)));
            let counter = counter.clone();
            std::thread::spawn(move || {
                let (mut responses, mut part) = ((&server).take(bytes), [0; 16 << 10]);
                while let Ok(len @ 1..) = responses.read(&mut part)
                    && (&client).write_all(&part[..len]).is_ok()
                {
                    counter.fetch_add(len as u64, Ordering::Relaxed);
                }
                // Both connections may already be closed.
                let _ = (client.shutdown(Shutdown::Both), server.shutdown(Shutdown::Both));
            });
        }
    });
    transferred
}

#[test]
fn interrupted_pull_resumes_its_downloads() {
    const LEN: u64 = 10 << 20;
    require_root!();
    if !has_tools(&["docker-registry"]) {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.start_registry();
    import_big(host, LEN);
    let sum = |image: &str| host.ok(&["run", "--rm", image, "sha256sum", "/big"]);
    let expected = sum("10.77.0.1:5000/big:1");
    host.ok(&["push", "10.77.0.1:5000/big:1"]);
    host.ok(&["rmi", "10.77.0.1:5000/big:1"]);
    let transferred = host.within_network(|| start_limited_proxy("127.0.0.1:5001", "10.77.0.1:5000", LEN / 4));
    host.ok(&["pull", "127.0.0.1:5001/big:1"]);
    assert_eq!(sum("127.0.0.1:5001/big:1"), expected);
    let transferred = transferred.load(Ordering::Relaxed);
    assert!((LEN..2 * LEN).contains(&transferred), "{transferred} bytes were transferred for {LEN}");
    // A pull that makes no progress fails, and leaves no files. No manifest fits into a connection.
    host.ok(&["rmi", "127.0.0.1:5001/big:1"]);
    host.within_network(|| start_limited_proxy("127.0.0.1:5002", "10.77.0.1:5000", 400));
    let refused = host.fails(&["pull", "127.0.0.1:5002/big:1"]);
    assert!(refused.contains("127.0.0.1:5002/big"), "{refused}");
    assert_eq!(std::fs::read_dir(host.data().join("image/incoming")).map_or(0, Iterator::count), 0);
}

/// Tests that twelve tasks on one node download their image only once. A missing image must not
/// block the node.
#[test]
fn tasks_with_the_same_image_share_one_pull() {
    const LEN: u64 = 4 << 20;
    require_root!();
    if !has_tools(&["docker-registry"]) {
        return;
    }
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.start_registry();
    import_big(host, LEN);
    host.ok(&["push", "10.77.0.1:5000/big:1"]);
    host.ok(&["rmi", "10.77.0.1:5000/big:1"]);
    let transferred = host.within_network(|| start_limited_proxy("127.0.0.1:5001", "10.77.0.1:5000", u64::MAX));
    let create = ["service", "create", "-d", "--no-resolve-image", "--replicas", "12", "--name"];
    host.ok(&[&create[..], &["web", "127.0.0.1:5001/big:1", "sleep", "1000"]].concat());
    host.await_replicas("web", "12/12");
    let transferred = transferred.load(Ordering::Relaxed);
    assert!((LEN..LEN * 3 / 2).contains(&transferred), "{transferred} bytes were transferred for {LEN}");
    let pull = || host.run(&["pull", "127.0.0.1:5001/big:1"]);
    std::thread::scope(|scope| {
        let pulls = [scope.spawn(pull), scope.spawn(pull)];
        assert!(pulls.into_iter().all(|pull| pull.join().unwrap().success));
    });
    let none = ["--restart-condition", "none", "127.0.0.1:5001/none:1"];
    host.ok(&[&create[..], &["none"], &none].concat());
    wait_until("all tasks are rejected because of the missing image", LIMIT, || {
        let tasks = host.ok(&["service", "ps", "--no-trunc", "none"]);
        (
            tasks.matches("Rejected").count() == 12 && tasks.matches("image \"127.0.0.1:5001/none:1\"").count() >= 12,
            tasks,
        )
    });
}

/// A typical Dockerfile for several platforms, whose first stage runs on the build platform.
const MULTI_PLATFORM_DOCKERFILE: &str = r#"
FROM --platform=$BUILDPLATFORM busybox AS made
ARG TARGETARCH
RUN uname -m > /on; echo $TARGETARCH > /for

FROM scratch
ARG TARGETPLATFORM
LABEL for=$TARGETPLATFORM
COPY --from=made /on /for /
CMD ["/for"]
"#;

#[test]
fn images_for_other_platforms_are_built_stored_and_selected() {
    require_root!();
    if !has_tools(&["docker-registry", "docker"]) {
        return;
    }
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.start_registry();
    let context = tempfile::tempdir().unwrap();
    std::fs::write(context.path().join("Dockerfile"), MULTI_PLATFORM_DOCKERFILE).unwrap();
    let dir = context.path().display().to_string();
    let name = |tag: &str| format!("10.77.0.1:5000/any:{tag}");
    let platform_of = |image: &str| {
        let format = "{{.Os}}/{{.Architecture}}{{.Variant}} {{index .Config.Labels \"for\"}}";
        host.docker(&["image", "inspect", "-f", format, image]).trim().to_owned()
    };
    for (platform, tag, reported) in [
        ("linux/arm64", "arm64", "linux/arm64"),
        ("linux/arm/v7", "arm", "linux/armv7"),
        ("linux/s390x", "z", "linux/s390x"),
    ] {
        host.docker(&["build", "--platform", platform, "-t", &name(tag), &dir]);
        assert_eq!(platform_of(&name(tag)), format!("{reported} {platform}"));
        host.docker(&["push", &name(tag)]);
    }
    // Containers can be created from an image for another platform. Its first stage ran on the
    // build platform.
    host.docker(&["create", "--name", "foreign", &name("arm64")]);
    host.docker(&["cp", "foreign:/on", &dir]);
    host.docker(&["cp", "foreign:/for", &dir]);
    let read = |name: &str| std::fs::read_to_string(context.path().join(name)).unwrap();
    assert_eq!((read("on").trim(), read("for").trim()), (std::env::consts::ARCH, "arm64"));
    let created = host.docker(&["create", &name("z")]);
    assert!(created.contains("The requested image's platform (linux/s390x) does not match"), "{created}");
    // Pulling an index downloads the variant for the requested platform, or a compatible one.
    let config = context.path().join("config").display().to_string();
    let manifest = |args: &[&str]| {
        let ran = host.exec("docker", &[&["--config", &config, "manifest"], args].concat());
        assert!(ran.success, "{ran:?}");
    };
    manifest(&["create", "--insecure", &name("1"), &name("arm64"), &name("arm")]);
    manifest(&["push", "--insecure", &name("1")]);
    host.docker(&["rm", "-f", "foreign"]);
    host.docker(&["pull", "--platform", "linux/arm64", &name("1")]);
    assert_eq!(platform_of(&name("1")), "linux/arm64 linux/arm64");
    host.docker(&["create", "--platform", "linux/arm/v8", &name("1")]);
    let variant = |platform: &str, image: &str| {
        host.docker(&["image", "inspect", "--platform", platform, "-f", "{{.Architecture}}", image]).trim().to_owned()
    };
    assert_eq!(variant("linux/arm/v7", &name("1")), "arm", "the client pulls the requested variant");
    for (platform, want) in [
        ("linux/s390x", "has no variant for linux/s390x; it has linux/arm/v7, linux/arm64"),
        ("linux/abacus", "has no variant for linux/abacus; it has linux/arm/v7, linux/arm64"),
        ("abacus", "unknown operating system or architecture"),
    ] {
        let refused = host.fails(&["pull", "--platform", platform, &name("1")]);
        assert!(refused.contains(want), "{refused}");
    }
    let missing = host.fails(&["pull", &name("missing")]);
    assert!(missing.contains("not found: manifest unknown"), "{missing}");
    // A saved image can only be loaded for its own platform.
    let saved = context.path().join("saved").display().to_string();
    host.docker(&["save", "-o", &saved, "--platform", "linux/arm64", &name("arm64")]);
    host.docker(&["load", "-i", &saved, "--platform", "linux/arm64"]);
    let other = host.exec("docker", &["-H", &host.socket(), "load", "-i", &saved, "--platform", "linux/s390x"]);
    assert!(
        other.stdout.contains("no image for linux/s390x") || other.stderr.contains("no image for linux/s390x"),
        "{other:?}"
    );
    check_multi_platform_image(host, &name, context.path());
}

/// Tests that all commands treat an image with variants for `arm64` and `arm` as one image.
fn check_multi_platform_image(host: &Host, name: &dyn Fn(&str) -> String, dir: &Path) {
    let platforms = |image: &str| {
        let path = format!("/images/{image}/json?manifests=1");
        let image_info = host.api().get(&path).unwrap().body;
        let variants = image_info["Manifests"].as_array().cloned().unwrap_or_default();
        let mut names: Vec<_> = variants
            .iter()
            .map(|variant| variant["ImageData"]["Platform"]["architecture"].as_str().unwrap().to_owned())
            .collect();
        names.sort();
        names.join(" ")
    };
    host.docker(&["tag", &name("1"), &name("2")]);
    let listed = host.docker(&["image", "ls", "--format", "{{.Tag}}", &name("2")]);
    assert_eq!((listed.as_str(), platforms(&name("2")).as_str()), ("2\n", "arm arm64"));
    let tree = host.docker(&["image", "ls", "--tree", &name("2")]);
    assert!(tree.contains("linux/arm64") && tree.contains("linux/arm/v7"), "{tree}");
    // Pushing and saving an image include all its platform variants.
    host.docker(&["push", &name("2")]);
    let saved = dir.join("both").display().to_string();
    host.docker(&["save", "-o", &saved, &name("2")]);
    let containers = host.docker(&["ps", "-aq"]);
    host.docker(&[&["rm", "-f"], &containers.split_whitespace().collect::<Vec<_>>()[..]].concat());
    for from in ["the registry", "the archive"] {
        for tag in ["1", "2", "arm64", "arm"] {
            // Ignore errors: some tags were already removed in the first round.
            drop(host.run(&["image", "rm", &name(tag)]));
        }
        assert!(host.fails(&["image", "inspect", &name("2")]).contains("No such image"));
        if from == "the archive" {
            assert_eq!(host.docker(&["load", "-i", &saved]), format!("Loaded image: {}\n", name("2")));
        } else {
            host.docker(&["pull", "--platform", "linux/arm64", &name("2")]);
            assert_eq!(platforms(&name("2")), "arm64");
            host.docker(&["pull", "--platform", "linux/arm/v7", &name("2")]);
        }
        assert_eq!(platforms(&name("2")), "arm arm64", "from {from}");
    }
    // Removing one platform variant keeps the other variant. Retagging replaces both variants.
    host.docker(&["image", "rm", "--platform", "linux/arm64", &name("2")]);
    assert_eq!(platforms(&name("2")), "arm");
    host.docker(&["tag", &name("z"), &name("2")]);
    assert_eq!(platforms(&name("2")), "s390x");
}

/// Returns whether the tools are installed. Prints a message if one is missing.
fn has_tools(tools: &[&str]) -> bool {
    tools.iter().all(|tool| skep_chaos_tests::has_program(tool))
}

/// Imports an image with `len` bytes of random data, which cannot be compressed.
fn import_big(host: &Host, len: u64) {
    host.import("10.77.0.1:5000/big:1", &[], |root| {
        let mut random = std::fs::File::open("/dev/urandom").unwrap().take(len);
        std::io::copy(&mut random, &mut std::fs::File::create(root.join("big")).unwrap()).unwrap();
    });
}

fn push_busybox(host: &Host, tag: &str) {
    let layout = host.dir().join("layout").display().to_string();
    let bundle = host.dir().join("bundle").display().to_string();
    let image = format!("{layout}:{tag}");
    let script = format!(
        "set -e; umoci init --layout {layout}; umoci new --image {image}; umoci unpack --image {image} {bundle}; \
         mkdir -p {bundle}/rootfs/bin {bundle}/rootfs/tmp; cp $(which busybox) {bundle}/rootfs/bin/busybox; \
         for a in sh sleep echo cat ls true; do ln -s busybox {bundle}/rootfs/bin/$a; done; \
         umoci repack --image {image} {bundle}; umoci config --image {image} --config.cmd sh; \
         skopeo --insecure-policy copy --dest-tls-verify=false oci:{image} docker://10.77.0.1:5000/box:{tag}"
    );
    let ran = host.exec("sh", &["-c", &script]);
    assert!(ran.success, "{ran:?}");
}
