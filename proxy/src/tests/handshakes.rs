//! The details of TLS towards clients, load balancers and tasks.

use std::sync::Arc;

use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SupportedKxGroup};
use rustls::pki_types::PrivateKeyDer;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, NamedGroup, ServerConfig, SupportedProtocolVersion};
use skep_model::SecretBytes;
use skep_model::route::{HEALTH_PATH, Route};
use skep_tls::AcceptAnyServerCert;
use tokio_rustls::TlsAcceptor;

use super::fixture::{ManualTask, TASK_1, TestProxy, check, plain, read_to_end, read_until, soon, start_echo, write};
use crate::tls::provider;

/// Returns a client that accepts any certificate, and sends a key share for the first of `groups`.
fn client(version: &'static SupportedProtocolVersion, groups: &[&'static dyn SupportedKxGroup]) -> Arc<ClientConfig> {
    let provider = Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..provider() });
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[version]).unwrap();
    builder
        .dangerous()
        .with_custom_certificate_verifier(AcceptAnyServerCert::new(provider))
        .with_no_client_auth()
        .into()
}

async fn start_secure() -> TestProxy {
    let port = start_echo((TASK_1, 0)).await;
    let mut proxy = TestProxy::start(["a.test", "b.test"].map(|host| Route { port, ..Route::at(host) })).await;
    proxy.issue("a.test").await;
    proxy.issue("b.test").await;
    proxy
}

/// Sends a request for `host` on a connection to `name`. Returns the kind of handshake and the response.
async fn get(proxy: &TestProxy, client: &Arc<ClientConfig>, name: &str, host: &str) -> (HandshakeKind, String) {
    let mut stream = proxy.connect_tls_with(name, client.clone()).await.unwrap();
    write(&mut stream, &format!("GET / HTTP/1.1|Host: {host}|Connection: close||")).await;
    (stream.get_ref().1.handshake_kind().unwrap(), read_to_end(&mut stream).await)
}

#[tokio::test]
async fn key_share_of_the_client_is_accepted() {
    let proxy = start_secure().await;
    for groups in [[X25519, SECP256R1, SECP384R1], [SECP256R1, SECP384R1, X25519], [SECP384R1, X25519, SECP256R1]] {
        for version in [&TLS13, &TLS12] {
            let stream = proxy.connect_tls_with("a.test", client(version, &groups)).await.unwrap();
            let connection = stream.get_ref().1;
            assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full), "{groups:?}");
            assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), groups[0].name());
        }
    }
}

/// A group that a client lists, but that rustls does not implement.
#[derive(Debug)]
struct ListedGroup(NamedGroup);

impl SupportedKxGroup for ListedGroup {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        Err(rustls::Error::General("the group is not implemented".into()))
    }

    fn name(&self) -> NamedGroup {
        self.0
    }
}

#[tokio::test]
async fn git_of_debian_gets_http1_and_other_clients_get_http2() {
    let proxy = start_secure().await;
    // The first case was recorded from git on Debian 12.
    let gnutls = [SECP256R1, SECP384R1, &ListedGroup(NamedGroup::secp521r1), X25519, &ListedGroup(NamedGroup::X448)];
    for (groups, offered, expected) in [
        (&gnutls[..], "h2 http/1.1", "http/1.1"),
        (&gnutls, "h2", "h2"),
        (&gnutls, "h2 http/1.1 http/1.0", "h2"),
        (&gnutls[..3], "h2 http/1.1", "h2"),
        (&[X25519, SECP256R1, SECP384R1], "h2 http/1.1", "h2"),
    ] {
        let mut config = client(&TLS13, groups);
        Arc::make_mut(&mut config).alpn_protocols = offered.split(' ').map(Vec::from).collect();
        let stream = proxy.connect_tls_with("a.test", config).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(expected.as_bytes()), "{groups:?} {offered}");
    }
}

#[tokio::test]
async fn session_resumes_on_each_node_that_has_its_key() {
    let (mut first, mut second) = (start_secure().await, start_secure().await);
    let key = |byte| SecretBytes::new(vec![byte; 32]);
    first.config.settings.ticket_keys = vec![key(1)];
    first.apply().await;
    for (keys, expected) in
        [(&[1][..], HandshakeKind::Resumed), (&[2, 1], HandshakeKind::Resumed), (&[3, 2], HandshakeKind::Full)]
    {
        second.config.settings.ticket_keys = keys.iter().copied().map(key).collect();
        second.apply().await;
        for version in [&TLS13, &TLS12] {
            let client = client(version, &[X25519]);
            assert_eq!(get(&first, &client, "a.test", "a.test").await.0, HandshakeKind::Full);
            assert_eq!(get(&second, &client, "a.test", "a.test").await.0, expected, "{keys:?} {version:?}");
        }
    }
}

#[tokio::test]
async fn name_that_waits_for_its_certificate_can_be_reached_by_a_cdn() {
    let port = start_echo((TASK_1, 0)).await;
    let proxy = TestProxy::start([Route { port, ..Route::at("new.test") }]).await;
    let cdn = client(&TLS13, &[X25519]);
    assert!(get(&proxy, &cdn, "new.test", "new.test").await.1.starts_with("HTTP/1.1 200"));
    assert!(proxy.connect_tls_with("unknown.test", cdn).await.is_err());
}

#[tokio::test]
async fn load_balancer_needs_no_name() {
    let (mut proxy, client) = (start_secure().await, client(&TLS13, &[X25519]));
    // A client sends no name if it connects to an address.
    check(&get(&proxy, &client, "127.0.0.1", "b.test").await.1, &["200 OK", "-proto: https|"]);
    check(&get(&proxy, &client, "127.0.0.1", "other.test").await.1, &["404 "]);
    let mut stream = proxy.connect_tls_with("127.0.0.1", client.clone()).await.unwrap();
    let certificate = String::from_utf8_lossy(&stream.get_ref().1.peer_certificates().unwrap()[0]).into_owned();
    check(&certificate, &["!.test"]);
    write(&mut stream, &format!("GET {HEALTH_PATH} HTTP/1.0||")).await;
    check(&read_to_end(&mut stream).await, &["200 OK"]);
    for host in ["a.test", "10.0.0.1:80"] {
        check(&proxy.get(&format!("{host}{HEALTH_PATH}"), "").await, &["200 OK", "||ok\n"]);
    }

    check(&get(&proxy, &client, "a.test", "b.test").await.1, &["421 "]);
    proxy.config.settings.trusted_proxies.push("127.0.0.1".parse().unwrap());
    proxy.apply().await;
    check(&get(&proxy, &client, "a.test", "b.test").await.1, &["200 OK"]);
}

#[tokio::test]
async fn container_that_only_speaks_https_is_reached_under_each_name() {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(provider().into()).with_safe_default_protocol_versions().unwrap();
    let config = builder.with_no_client_auth().with_single_cert(vec![issued.cert.der().clone()], key).unwrap();
    let (acceptor, task) = (TlsAcceptor::from(Arc::new(config)), ManualTask::new().await);
    let proxy = TestProxy::start([Route { container_https: true, ..plain("*.test", task.port) }]).await;
    let request = async |host: &str| {
        let client = proxy.send(&format!("GET / HTTP/1.1|Host: {host}|Connection: close||")).await;
        let mut server = soon(acceptor.accept(soon(task.listener.accept()).await.unwrap().0)).await.unwrap();
        assert_eq!(server.get_ref().1.server_name(), Some(host));
        read_until(&mut server, "||").await;
        (client, server)
    };

    let (mut client, mut kept_alive) = request("a.test").await;
    write(&mut kept_alive, "HTTP/1.1 200 OK|Content-Length: 2||ok").await;
    check(&read_to_end(&mut client).await, &["200 OK", "||ok"]);

    // This response ends with the connection, and without the closing message of TLS.
    let (mut client, mut server) = request("b.test").await;
    write(&mut server, "HTTP/1.0 200 OK||ok").await;
    drop(server);
    check(&read_to_end(&mut client).await, &["200 OK", "|ok|0||"]);
}

#[tokio::test]
async fn task_that_does_not_speak_tls_gets_status_502_at_once() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([Route { container_https: true, ..plain("a.test", task.port) }]).await;
    let mut client = proxy.send("GET / HTTP/1.1|Host: a.test|Connection: close||").await;
    let (mut server, _) = soon(task.listener.accept()).await.unwrap();
    write(&mut server, "HTTP/1.1 400 Bad Request||").await;
    check(&read_to_end(&mut client).await, &["502 Bad Gateway"]);
}
