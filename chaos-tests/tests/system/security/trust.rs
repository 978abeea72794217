//! Tests the rotation of the swarm's root CA while the swarm is running.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::readiness::await_response;

fn swarm_of(host: &Host) -> Value {
    serde_json::from_str(&host.ok(&["swarm", "inspect", "--format", "{{json .}}"])).unwrap()
}

fn token_of(host: &Host, role: &str) -> String {
    host.ok(&["swarm", "join-token", "-q", role]).trim().to_owned()
}

fn certificate(host: &Host, name: &str) -> PathBuf {
    host.data().join("swarm/certificates").join(name)
}

/// Returns the root certificates that the nodes trust, from the files on their disks.
fn roots<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> BTreeSet<String> {
    hosts.into_iter().map(|host| std::fs::read_to_string(certificate(host, "swarm-root-ca.crt")).unwrap()).collect()
}

fn openssl(args: &[&str]) -> bool {
    Command::new("openssl").args(args).output().unwrap().status.success()
}

/// Returns whether a node's certificate is signed directly by the root that the node trusts.
fn is_signed_by_its_root(host: &Host) -> bool {
    let [root, own] = ["swarm-root-ca.crt", "swarm-node.crt"].map(|name| certificate(host, name).display().to_string());
    openssl(&["verify", "-CAfile", &root, &own])
}

fn await_root(cluster: &TestCluster) {
    wait_until("every node trusts the current root and has a certificate from it", LIMIT, || {
        let swarm = swarm_of(cluster.host(1));
        let root = swarm["TLSInfo"]["TrustRoot"].as_str().unwrap().to_owned();
        let trusted = roots(cluster.hosts());
        let signed = cluster.hosts().all(is_signed_by_its_root);
        (swarm["RootRotationInProgress"] == false && trusted == [root].into() && signed, format!("{swarm} {trusted:?}"))
    });
}

#[test]
fn root_ca_rotation_completes_once_every_node_has_a_new_certificate() {
    require_root!();
    let cluster = TestCluster::new(5);
    cluster.hosts().for_each(Host::start_daemon);
    let (first, worker, late) = (cluster.host(1), cluster.host(4), cluster.host(5));
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    let target = format!("{}:2377", first.addr());
    let join = |host: &Host, token: &str| {
        host.run(&["swarm", "join", "--token", token, "--advertise-addr", host.addr(), &target])
    };
    for (number, role) in [(2, "manager"), (3, "manager"), (4, "worker")] {
        assert!(join(cluster.host(number), &token_of(first, role)).success);
    }
    await_worker_status(first, "Ready");
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "-p", "8080:8000", "skep/whoami"]);
    first.await_replicas("web", "4/4");
    let members = || (1..=4).map(|number| cluster.host(number)).collect::<Vec<_>>();
    let tasks: Vec<_> = (1..=3).flat_map(|number| cluster.host(number).running()).collect();
    let (before, token) = (roots(members()), token_of(first, "worker"));

    // The CA rotation waits for a node that is down, and `swarm ca` names that node. The other
    // nodes already get new certificates.
    worker.kill_daemon();
    await_worker_status(first, "Down");
    let operation = cluster.host(2).ok(&["swarm", "ca", "--rotate", "-d"]);
    assert!(first.ok(&["operation", "ls"]).contains(&operation[..12]), "{operation}");
    wait_until("the managers have certificates from the new root", LIMIT, || {
        let swarm = swarm_of(first);
        let issuer = swarm["TLSInfo"]["CertIssuerPublicKey"].as_str().unwrap().to_owned();
        let list = first.ok(&[
            "node",
            "inspect",
            "--format",
            "{{.Description.TLSInfo.CertIssuerPublicKey}}",
            "n1",
            "n2",
            "n3",
        ]);
        (swarm["RootRotationInProgress"] == true && list.lines().all(|key| key == issuer), list)
    });
    assert_eq!((roots(members()), token_of(first, "worker")), (before.clone(), token.clone()));
    check_rotation_names_the_worker_that_is_down(first);
    // During the rotation, nodes can join, and the leader can be replaced.
    assert!(join(late, &token).success);
    cluster.host(cluster.leader(1)).kill_daemon();
    let up = (1..=3).map(|number| cluster.host(number)).find(|host| host.run(&["version"]).success).unwrap();
    wait_until("another manager accepts writes during the rotation", LIMIT, || {
        let ran = up.run(&["service", "update", "-d", "--label", "a=1", "web"]);
        (ran.success, ran.stderr)
    });
    (1..=3)
        .map(|number| cluster.host(number))
        .filter(|host| !host.run(&["version"]).success)
        .for_each(Host::start_daemon);
    worker.start_daemon();
    await_root(&cluster);
    assert!(roots(cluster.hosts()).is_disjoint(&before));

    // Join tokens contain the root CA's fingerprint, so the rotation invalidates old tokens.
    late.ok(&["swarm", "leave"]);
    let refused = join(late, &token);
    assert!(refused.stderr.contains("does not match fingerprint"), "{refused:?}");
    assert!(join(late, &token_of(first, "worker")).success);
    // The new certificates are durable. No task was restarted, except on the node that was down.
    for host in cluster.hosts() {
        host.kill_daemon();
        host.start_daemon();
    }
    first.await_replicas("web", "4/4");
    let now = cluster.running();
    assert!(tasks.iter().all(|task| now.contains(task)), "{tasks:?} {now:?}");
    await_response("Hostname", || late.curl(&format!("http://{}:8080/", worker.addr())));
}

#[track_caller]
fn await_worker_status(manager: &Host, status: &str) {
    wait_until(&format!("the worker has the status {status}"), LIMIT, || {
        let list = manager.ok(&["node", "ls", "--format", "{{.Hostname}} {{.Status}}"]);
        (list.contains(&format!("n4 {status}")), list)
    });
}

fn check_rotation_names_the_worker_that_is_down(manager: &Host) {
    let errors = manager.dir().join("errors");
    let mut command = Command::new(skep_chaos_tests::program());
    command.arg("-H").arg(manager.socket()).args(["swarm", "ca", "--rotate"]);
    let mut client = command.stderr(std::fs::File::create(&errors).unwrap()).spawn().unwrap();
    wait_until("the client names the node that is down", LIMIT, || {
        let text = std::fs::read_to_string(&errors).unwrap();
        (text.contains("waiting for nodes that are down: n4"), text)
    });
    client.kill().unwrap();
    client.wait().unwrap();
    let status = manager.ok(&["status"]);
    assert!(status.contains("the rotation of the root CA is waiting for nodes that are down: n4"), "{status}");
}

#[test]
fn valid_custom_root_certificates_are_accepted() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let first = cluster.host(1);
    let file = |name: &str| first.dir().join(name).display().to_string();
    let make = |name: &str, subject: &str, extra: &[&str]| {
        let (key, cert) = (file(&format!("{name}.key")), file(&format!("{name}.crt")));
        let flags = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "730"];
        assert!(openssl(&[&flags[..], &["-keyout", &key, "-out", &cert, "-subj", subject], extra].concat()));
        (cert, key)
    };
    let (good, key) = make("good", "/C=CH/O=Example/CN=Our root", &[]);
    let (leaf, leaf_key) = make("leaf", "/CN=no CA", &["-addext", "basicConstraints=critical,CA:FALSE"]);
    let (twice, twice_key) = make("twice", "/OU=a/OU=b/CN=twice", &[]);
    std::fs::write(file("both.crt"), [std::fs::read(&good).unwrap(), std::fs::read(&leaf).unwrap()].concat()).unwrap();
    std::fs::write(file("junk"), "junk").unwrap();
    let before = swarm_of(first)["TLSInfo"].clone();
    for (cert, key, reason) in [
        (&leaf, &leaf_key, "it does not belong to a CA"),
        (&good, &leaf_key, "does not match the certificate"),
        (&twice, &twice_key, "duplicate attribute"),
        (&file("both.crt"), &key, "exactly one certificate"),
        (&file("junk"), &key, "exactly one certificate"),
        (&good, &file("junk"), "the key is not a private key"),
        (&file("nothing"), &key, "cannot read"),
    ] {
        let stderr = first.fails(&["swarm", "ca", "--rotate", "--ca-cert", cert, "--ca-key", key]);
        assert!(stderr.contains(reason), "{cert}: {stderr}");
    }
    assert!(first.fails(&["swarm", "ca", "--rotate", "--ca-cert", &good]).contains("--ca-key"));
    assert_eq!(swarm_of(first)["TLSInfo"], before);

    let output = first.ok(&["swarm", "ca", "--rotate", "--ca-cert", &good, "--ca-key", &key]);
    assert_eq!(output.trim(), std::fs::read_to_string(&good).unwrap().trim());
    await_root(&cluster);
    let renamed = file("renamed.crt");
    assert!(openssl(&["req", "-x509", "-days", "730", "-key", &key, "-out", &renamed, "-subj", "/CN=renamed"]));
    let stderr = first.fails(&["swarm", "ca", "--rotate", "--detach", "--ca-cert", &renamed, "--ca-key", &key]);
    assert!(stderr.contains("another subject"), "{stderr}");
    // `swarm inspect` omits the CA's private key. An update that sends this spec back must not
    // change the root CA.
    let swarm = swarm_of(first);
    assert!(swarm["Spec"]["CAConfig"].get("SigningCAKey").is_none(), "{swarm}");
    first.ok(&["swarm", "update", "--task-history-limit", "3"]);
    assert_eq!(swarm_of(first)["TLSInfo"], swarm["TLSInfo"]);
    if first.exec("docker", &["--version"]).success {
        let output = first.docker(&["swarm", "ca", "--rotate"]);
        assert!(
            output.contains("BEGIN CERTIFICATE") && output.trim() != std::fs::read_to_string(&good).unwrap().trim()
        );
        await_root(&cluster);
    }
    // Keys in older formats than PKCS #8 are accepted. The last rotation returns to the first root.
    let (rsa, rsa_key, subject) = (file("rsa.crt"), file("rsa.key"), "/CN=rsa/emailAddress=a@example.com");
    let new = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "730", "-subj", subject];
    assert!(openssl(&[&new[..], &["-keyout", &rsa_key, "-out", &rsa]].concat()));
    for (kind, cert, key) in [("rsa", &rsa, &rsa_key), ("ec", &good, &key)] {
        let old = file(&format!("{kind}.old"));
        let form: &[&str] = if kind == "rsa" { &["-traditional"] } else { &[] };
        assert!(openssl(&[&[kind, "-in", key, "-out", &old][..], form].concat()));
        assert!(std::fs::read_to_string(&old).unwrap().contains(&format!("BEGIN {} PRIVATE KEY", kind.to_uppercase())));
        first.ok(&["swarm", "ca", "--rotate", "--ca-cert", cert, "--ca-key", &old, "-q"]);
        await_root(&cluster);
    }
    assert_eq!(
        swarm_of(first)["TLSInfo"]["TrustRoot"].as_str().unwrap().trim(),
        std::fs::read_to_string(&good).unwrap().trim()
    );
}

#[test]
fn swarm_is_created_and_recovered_with_the_requested_settings() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let file = |name: &str| host.dir().join(name).display().to_string();
    let flags = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "730"];
    let (cert, key) = (file("own.crt"), file("own.key"));
    assert!(openssl(&[&flags[..], &["-keyout", &key, "-out", &cert, "-subj", "/CN=own"]].concat()));
    let [cert, key] = [cert, key].map(|path| std::fs::read_to_string(path).unwrap());
    let init = |force: bool, spec: Value| {
        let body =
            json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": host.addr(), "ForceNewCluster": force, "Spec": spec});
        host.api().post("/swarm/init", &body).unwrap()
    };
    // An invalid root certificate must not leave a partly created swarm.
    let refused = init(false, json!({"CAConfig": {"SigningCACert": "junk", "SigningCAKey": key}}));
    assert!(refused.status == 400 && refused.body.to_string().contains("certificate"), "{refused:?}");
    assert!(host.fails(&["node", "ls"]).contains("not a swarm manager"));

    let spec = json!({"CAConfig": {"SigningCACert": cert, "SigningCAKey": key},
        "TaskDefaults": {"LogDriver": {"Name": "none"}}, "Labels": {"a": "b"}});
    assert_eq!(init(false, spec).status, 200);
    let swarm = swarm_of(host);
    assert_eq!(swarm["TLSInfo"]["TrustRoot"].as_str().unwrap().trim(), cert.trim());
    await_root(&cluster);
    // Tasks without a log driver use the swarm's default.
    host.ok(&["service", "create", "-d", "--name", "quiet", "skep/whoami"]);
    host.ok(&["service", "create", "-d", "--name", "loud", "--log-driver", "local", "skep/whoami"]);
    for (service, driver) in [("quiet", "none"), ("loud", "local")] {
        host.await_replicas(service, "1/1");
        let id = host.ok(&["ps", "-q", "--filter", &format!("name={service}.")]);
        assert_eq!(host.ok(&["inspect", "-f", "{{.HostConfig.LogConfig.Type}}", id.trim()]).trim(), driver);
    }

    // Recovery with `ForceNewCluster` applies the given settings and keeps all other settings.
    assert_eq!(init(true, json!({"EncryptionConfig": {"AutoLockManagers": true}})).status, 200);
    assert!(host.ok(&["swarm", "unlock-key", "-q"]).starts_with("SWMKEY-1-"));
    let spec = &swarm_of(host)["Spec"];
    assert_eq!(spec["TaskDefaults"]["LogDriver"]["Name"], "none");
    assert_eq!(spec["Labels"], json!({"a": "b"}));
    host.await_replicas("quiet", "1/1");
}
