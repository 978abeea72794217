//! RFC 2136 and the example script, against a real Knot. `make test-all` provides `knotd` and `kdig`.

use std::process::Stdio;
use std::time::Duration;

use hickory_proto::op::Message;
use skep_dns_provider::RecordType::{A, Cname, Txt};
use skep_dns_provider::{Config, Error, Provider};
use skep_test_support::has_program;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};

use crate::contract::{self, assert_fails, example_zone, secret, values};

const SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZXN0cywgMzIgYnl0ZXMgISE=";
const ZONE_FILE: &str = "@ 60 SOA ns admin 1 60 60 60 60\n@ 60 NS ns\nns 60 A 127.0.0.1\naway 60 NS ns.example.net.\n";

struct Knot {
    port: u16,
    _process: Child,
    _directory: TempDir,
}

impl Knot {
    /// Starts a server. If `clock_offset` is not 0, its clock is wrong by so many seconds.
    async fn start(clock_offset: u32) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display();
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let config = format!(
            "server:\n  listen: 127.0.0.1@{port}\n  rundir: {path}\n  udp-workers: 1\n  tcp-workers: 1\n\
             log:\n  - target: stdout\n    server: info\n\
             database:\n  storage: {path}\n\
             key:\n  - id: skep\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
             \x20 - id: reader\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
             acl:\n  - id: skep\n    key: skep\n    action: [update, transfer]\n\
             \x20 - id: reader\n    key: reader\n    action: transfer\n\
             template:\n  - id: default\n    file: {path}/zone\n    zonefile-sync: -1\n    acl: [skep, reader]\n\
             zone:\n  - domain: example.com\n  - domain: sub.example.com\n"
        );
        std::fs::write(directory.path().join("knot.conf"), config).unwrap();
        std::fs::write(directory.path().join("zone"), ZONE_FILE).unwrap();

        let mut command = Command::new("knotd");
        if clock_offset != 0 {
            command
                .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
                .env("FAKETIME", format!("+{clock_offset}"));
        }
        command.arg("--config").arg(directory.path().join("knot.conf")).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().unwrap();
        let mut log = BufReader::new(process.stdout.as_mut().unwrap()).lines();
        while !log.next_line().await.unwrap().expect("Knot has stopped").contains("server started") {}
        Self { port, _process: process, _directory: directory }
    }

    fn provider(&self, key_name: &str, key: &str) -> Provider {
        rfc2136(&format!("127.0.0.1:{}", self.port), key_name, key).unwrap()
    }

    fn script(&self, key: &str) -> Provider {
        let script = include_str!("../../../../examples/dns-scripts/knot.sh")
            .replace("192.0.2.53", "127.0.0.1")
            .replace("port=53", &format!("port={}", self.port))
            .replace("SECRET", key)
            .replace("\"example.com\"", "\"example.com sub.example.com\"");
        Provider::new(Config::Script { script: secret(&script) }).unwrap()
    }
}

fn rfc2136(server: &str, key_name: &str, key: &str) -> Result<Provider, Error> {
    let algorithm = "hmac-sha256".to_owned();
    Provider::new(Config::Rfc2136 { server: server.into(), key_name: key_name.into(), algorithm, secret: secret(key) })
}

#[tokio::test]
async fn dynamic_updates_change_records() {
    if !has_program("knotd") {
        return;
    }
    let knot = Knot::start(0).await;
    let provider = knot.provider("Skep.", &format!("{SECRET}\n"));
    assert!(provider.check().await.unwrap().is_empty());
    contract::check(&provider).await;

    let zone = example_zone(&provider).await;
    let long = values(&[&"x".repeat(600)]);
    provider.set(&zone, "long.example.com", Txt, &long, 30).await.unwrap();
    assert_eq!(provider.get(&zone, "long.example.com", Txt).await.unwrap(), long);

    // Neither a CNAME into another zone nor a delegation leads to the wrong zone.
    provider.set(&zone, "alias.example.com", Cname, &values(&["sub.example.com"]), 30).await.unwrap();
    assert_eq!(provider.zone_of("alias.example.com").await.unwrap().as_ref(), Some(&zone));
    assert_eq!(provider.zone_of("www.away.example.com").await.unwrap(), None);
    assert_fails(provider.set(&zone, "alias.example.com", A, &values(&["192.0.2.1"]), 30).await, "both a CNAME and");
}

#[tokio::test]
async fn waiting_ends_when_the_value_is_served() {
    if !has_program("knotd") {
        return;
    }
    let knot = Knot::start(0).await;
    let provider = knot.provider("skep", SECRET);
    let zone = example_zone(&provider).await;
    let name = "_acme-challenge.example.com";
    provider.set(&zone, name, Txt, &values(&["old"]), 30).await.unwrap();
    assert!(!provider.wait_until_served(&zone, name, "new", Duration::from_millis(300)).await);
    provider.set(&zone, name, Txt, &values(&["old", "new"]), 30).await.unwrap();
    assert!(provider.wait_until_served(&zone, name, "new", Duration::from_secs(30)).await);
}

#[tokio::test]
async fn errors_say_what_to_fix() {
    if !has_program("knotd") {
        return;
    }
    let knot = Knot::start(0).await;
    assert_fails(knot.provider("skep", "d3Jvbmc=").zone_of("example.com").await, "the secret is wrong");
    assert_fails(knot.provider("other", SECRET).zone_of("example.com").await, "check the key's name");
    let reader = knot.provider("reader", SECRET);
    let zone = example_zone(&reader).await;
    assert_fails(reader.set(&zone, "example.com", A, &values(&["192.0.2.1"]), 30).await, "ACL");

    let fast = Knot::start(3600).await;
    assert_fails(fast.provider("skep", SECRET).zone_of("example.com").await, "NTP");

    assert_fails(rfc2136("127.0.0.1:1", "skep", SECRET).unwrap().check().await, "Connection refused");
    assert_fails(rfc2136("ns.example.com", "skep", "secret \"abc\";"), "invalid secret");
    for server in ["", "a b", "ns.example.com:x", "https://ns.example.com"] {
        assert_fails(rfc2136(server, "skep", SECRET), "invalid DNS server");
    }
    for server in ["ns.example.com", "2001:db8::1", "[2001:db8::1]:5353"] {
        rfc2136(server, "skep", SECRET).unwrap();
    }
}

#[tokio::test]
async fn forged_responses_are_rejected() {
    for keeps_signature in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let provider = rfc2136(&listener.local_addr().unwrap().to_string(), "skep", SECRET).unwrap();
        let forge = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut bytes).await.unwrap();
            let request = Message::from_vec(&bytes).unwrap();
            let mut response = request.clone().into_response();
            response.signature = request.signature.filter(|_| keeps_signature);
            let bytes = response.to_vec().unwrap();
            stream.write_u16(bytes.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        };
        assert_fails(tokio::join!(provider.zone_of("example.com"), forge).0, "has no valid signature");
    }
}

#[tokio::test]
async fn example_script_changes_records() {
    if !has_program("knotd") {
        return;
    }
    let knot = Knot::start(0).await;
    let provider = knot.script(SECRET);
    assert_eq!(provider.check().await.unwrap(), ["example.com", "sub.example.com"]);
    contract::check(&provider).await;

    let zone = example_zone(&provider).await;
    let wrong = knot.script("d3Jvbmc=");
    assert_fails(wrong.get(&zone, "example.com", A).await, "BADSIG");
    assert_fails(wrong.set(&zone, "example.com", A, &values(&[]), 30).await, "the script failed");
}
