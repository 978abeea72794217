use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use skep_secret_bytes::SecretBytes;

use super::*;

/// Starts an HTTP server. `respond` gets the text of a request, and returns the status (optionally
/// followed by header lines) and the body.
pub(crate) fn serve(respond: impl Fn(&str) -> (String, Vec<u8>) + Send + 'static) -> SocketAddr {
    serve_on([127, 0, 0, 1], respond)
}

/// Like [`serve`], on another loopback address.
pub(crate) fn serve_on(ip: [u8; 4], respond: impl Fn(&str) -> (String, Vec<u8>) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind(SocketAddr::from((ip, 0))).unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let mut request = vec![0; 4096];
            let mut len = connection.read(&mut request).unwrap_or(0);
            let has_body = request.starts_with(b"POST /token") || request.starts_with(b"PUT /v2/app/manifests/");
            if has_body && request[..len].ends_with(b"\r\n\r\n") {
                len += connection.read(&mut request[len..]).unwrap();
            }
            let (status, body) = match std::str::from_utf8(&request[..len]) {
                Ok(request) => respond(request),
                // The client has started a TLS handshake. Reject it like a plain HTTP server would.
                Err(_) => ("400".into(), Vec::new()),
            };
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            // Ignore write errors: the client may close the connection before reading the response.
            let _ = connection.write_all(head.as_bytes()).and_then(|()| connection.write_all(&body));
        }
    });
    addr
}

fn password() -> Credentials {
    Credentials::Basic { username: "a".into(), password: SecretBytes::new(b"b".to_vec()) }
}

pub(crate) async fn client(registry: SocketAddr, credentials: Credentials) -> RegistryClient {
    let reference = format!("{registry}/app").parse().unwrap();
    let access = RegistryAccess::unrestricted(credentials);
    RegistryClient::connect(&RegistryConfig::default(), &reference, None, TokenScope::Pull, &access).await.unwrap()
}

#[tokio::test]
async fn tokens_are_reused_until_they_expire() {
    for (credentials, proof) in [
        (Credentials::Anonymous, "GET /token"),
        (password(), "authorization: Basic YTpi"),
        (Credentials::Token(SecretBytes::new(b"id".to_vec())), "&refresh_token=id&"),
    ] {
        let issued = Arc::new(AtomicU32::new(0));
        let counter = issued.clone();
        let token_server = serve(move |request| {
            for part in [proof, "scope=repository%3Aapp%3Apull", "service=x%2Cy"] {
                assert!(request.contains(part), "{part}: {request}");
            }
            ("200".into(), format!(r#"{{"token": "t{}"}}"#, counter.fetch_add(1, Ordering::SeqCst)).into())
        });
        // Each token is valid for two requests.
        let served = AtomicU32::new(0);
        let registry = serve(move |request| {
            if request.contains(&format!("Bearer t{}", served.load(Ordering::SeqCst) / 2)) {
                served.fetch_add(1, Ordering::SeqCst);
                return ("200".into(), "{}".into());
            }
            (format!("401\r\nWWW-Authenticate: Bearer realm=\"http://{token_server}/token\",service=\"x,y\""), vec![])
        });
        let client = client(registry, credentials).await;
        for _ in 0..4 {
            assert_eq!(client.manifest("latest").await.unwrap(), b"{}");
        }
        assert_eq!(issued.load(Ordering::SeqCst), 2);
    }
}

#[tokio::test]
async fn storage_servers_never_receive_credentials() {
    let storage = serve(|request| match request {
        _ if request.contains("authorization") => ("400".into(), vec![]),
        _ if request.starts_with("GET /blob") => ("307\r\nLocation: /moved".into(), vec![]),
        _ => ("200".into(), vec![]),
    });
    let registry = serve(move |request| match (request.contains("Basic YTpi"), request.starts_with("POST")) {
        (false, _) => ("401\r\nWWW-Authenticate: Basic realm=\"r\"".into(), vec![]),
        (true, true) => (format!("202\r\nLocation: http://{storage}/upload"), vec![]),
        (true, false) => (format!("307\r\nLocation: http://{storage}/blob"), vec![]),
    });
    let client = client(registry, password()).await;
    client.small_blob(&Digest::of(b""), 1).await.unwrap();
    client.upload_bytes(&Digest::of(b""), b"").await.unwrap();
}

#[tokio::test]
async fn token_server_cannot_pass_credentials_on_to_another_server() {
    for credentials in [password(), Credentials::Token(SecretBytes::new(b"id".to_vec()))] {
        let leaks = Arc::new(AtomicU32::new(0));
        let counter = leaks.clone();
        let other = serve(move |request| {
            counter.fetch_add(
                u32::from(request.contains("authorization") || request.starts_with("POST")),
                Ordering::SeqCst,
            );
            (if request.contains(" /first ") { "307\r\nLocation: /second" } else { "403" }.into(), vec![])
        });
        let token_server = serve(move |_| (format!("307\r\nLocation: http://{other}/first"), vec![]));
        let challenge = format!("401\r\nWWW-Authenticate: Bearer realm=\"http://{token_server}/token\"");
        let client = client(serve(move |_| (challenge.clone(), vec![])), credentials).await;
        client.manifest("latest").await.unwrap_err();
        assert_eq!(leaks.load(Ordering::SeqCst), 0);
    }
}

#[tokio::test]
async fn all_pages_of_tags_are_read() {
    let registry = serve(|request| match request.contains("last=1") {
        false => ("200\r\nLink: </v2/app/tags/list?last=1>; rel=\"next\"".into(), r#"{"tags": ["1"]}"#.into()),
        true => ("200".into(), r#"{"tags": ["2"]}"#.into()),
    });
    assert_eq!(client(registry, Credentials::Anonymous).await.tags().await.unwrap(), ["1", "2"]);
}

#[tokio::test]
async fn errors_name_their_cause() {
    for (status, body, expected) in [
        ("401", r#"{"errors": [{"Code": "UNAUTHORIZED", "message": "a message"}]}"#, "unauthorized: a message"),
        ("401", r#"{"details": "wrong password"}"#, "401 unauthorized: wrong password"),
        ("401\r\nWWW-Authenticate: Basic realm=\"r\"", "", "no basic auth credentials"),
        ("502", "<html>", "502 bad gateway"),
        ("200", "too long", "larger than the limit of 5 bytes"),
        ("200", "other", "but received data with digest"),
    ] {
        let client = client(serve(move |_| (status.into(), body.into())), Credentials::Anonymous).await;
        let error = client.small_blob(&Digest::of(b""), 5).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let mut client = client(serve(|_| ("200".into(), "{}".into())), Credentials::Anonymous).await;
    assert_matches!(client.manifest(&Digest::of(b"")).await, Err(RegistryError::Invalid(_)));
    client.root.set_scheme("https").unwrap();
    assert_matches!(client.manifest("latest").await, Err(RegistryError::NoTls));
}

#[tokio::test]
async fn manifest_is_only_downloaded_again_if_it_has_changed() {
    let methods = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let seen = methods.clone();
    let registry = serve(move |request| {
        let mut seen = seen.lock();
        seen.push(request.split(' ').next().unwrap().to_owned());
        let body: &[u8] = if seen.len() <= 2 { b"old" } else { b"new" };
        (format!("200\r\nDocker-Content-Digest: {}", Digest::of(body)), body.to_vec())
    });
    let client = client(registry, Credentials::Anonymous).await;
    for expected in [b"old", b"old", b"new"] {
        assert_eq!(client.manifest("latest").await.unwrap(), expected);
    }
    assert_eq!(*methods.lock(), ["GET", "HEAD", "HEAD", "GET"]);
}

#[tokio::test]
async fn registry_behind_a_redirect_gets_an_anonymous_token() {
    let token_server = serve(|request| match request.contains("authorization") {
        false => ("200".into(), r#"{"token": "public"}"#.into()),
        true => ("403".into(), vec![]),
    });
    let other = serve(move |request| match request.contains("Bearer public") {
        true => ("200".into(), "{}".into()),
        false => (format!("401\r\nWWW-Authenticate: Bearer realm=\"http://{token_server}/token\""), vec![]),
    });
    let registry = serve(move |_| (format!("307\r\nLocation: http://{other}/v2/real/manifests/latest"), vec![]));
    assert_eq!(client(registry, password()).await.manifest("latest").await.unwrap(), b"{}");
}

#[tokio::test]
async fn connection_that_breaks_before_the_response_is_repeated() {
    let requests = AtomicU32::new(0);
    let registry = serve(move |_| match requests.fetch_add(1, Ordering::SeqCst) {
        0 => ("not a status".into(), vec![]),
        _ => ("200".into(), "{}".into()),
    });
    assert_eq!(client(registry, Credentials::Anonymous).await.manifest("latest").await.unwrap(), b"{}");
}

#[tokio::test]
async fn mirrors_never_receive_credentials() {
    let mirror = serve(|request| match request.contains("authorization") {
        false => ("401\r\nWWW-Authenticate: Basic realm=\"r\"".into(), vec![]),
        true => ("200".into(), vec![]),
    });
    let (config, reference, mirror) = (RegistryConfig::default(), "app".parse().unwrap(), format!("http://{mirror}"));
    let access = RegistryAccess::unrestricted(password());
    let client = RegistryClient::connect(&config, &reference, Some(&mirror), TokenScope::Pull, &access).await;
    assert_matches!(client.unwrap().manifest("latest").await, Err(RegistryError::NoCredentials));
}

#[tokio::test]
async fn credentials_of_a_secure_registry_are_not_sent_over_http() {
    let (config, reference) = (RegistryConfig::default(), "registry.example/app".parse().unwrap());
    let access = RegistryAccess::unrestricted(password());
    let mut client = RegistryClient::connect(&config, &reference, None, TokenScope::Pull, &access).await.unwrap();
    let token_server = serve(|_| ("403".into(), vec![]));
    let challenge = format!("401\r\nWWW-Authenticate: Bearer realm=\"http://{token_server}/token\"");
    // The test server has no TLS, so it replaces the registry after the client was configured.
    client.root = format!("http://{}/v2/", serve(move |_| (challenge.clone(), vec![]))).parse().unwrap();
    let error = client.manifest("latest").await.unwrap_err().to_string();
    assert!(error.contains("does not use HTTPS"), "{error}");
}

#[tokio::test]
async fn temporary_errors_are_retried_a_few_times() {
    for (status, failures, expected_requests) in
        [("503", 1, 2), ("429\r\nRetry-After: 0", 9, 4), ("429\r\nRetry-After: 3600", 1, 1), ("404", 1, 1)]
    {
        let requests = Arc::new(AtomicU32::new(0));
        let counter = requests.clone();
        let registry = serve(move |_| {
            let fails = counter.fetch_add(1, Ordering::SeqCst) < failures;
            (if fails { status } else { "200" }.into(), vec![])
        });
        let result = client(registry, Credentials::Anonymous).await.manifest("latest").await;
        assert_eq!(requests.load(Ordering::SeqCst), expected_requests, "{status}");
        assert_eq!(result.is_ok(), expected_requests > failures, "{status}");
    }
}

#[tokio::test]
async fn upload_that_fails_halfway_starts_again() {
    let uploads = Arc::new(AtomicU32::new(0));
    let started = uploads.clone();
    let registry = serve(move |request| match request.split(' ').next() {
        Some("POST") => (format!("202\r\nLocation: /upload/{}", started.fetch_add(1, Ordering::Relaxed)), Vec::new()),
        Some("PUT") if request.contains("/upload/0") => ("502".into(), Vec::new()),
        _ => ("200".into(), Vec::new()),
    });
    client(registry, Credentials::Anonymous).await.upload_bytes(&Digest::of(b""), b"").await.unwrap();
    assert_eq!(uploads.load(Ordering::Relaxed), 2);
}
