//! The options of routes.

use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::Request;
use http_body_util::BodyExt as _;
use skep_model::SecretBytes;
use skep_model::route::{ForwardAuth, Route, RoutePause, RouteSecret};
use skep_model::units::{ByteSize, Nanos};
use tokio::io::AsyncWriteExt as _;

use super::fixture::{ManualTask, TASK_1, TASK_2, TestProxy, check, full, plain, read_to_end, soon, start_echo, write};

#[tokio::test]
async fn routes_redirect_and_change_paths_and_headers() {
    let port = start_echo((TASK_1, 0)).await;
    let changes = |set: &str, remove: &str| [(set.into(), "yes".into()), (remove.into(), String::new())].into();
    let (request_headers, response_headers) = (changes("X-In", "Accept"), changes("X-Out", "Task"));
    let proxy = TestProxy::start([
        Route { redirect: "a.test".into(), ..plain("www.a.test", 0) },
        Route { redirect: "https://b.test/new".into(), ..plain("a.test/old", 0) },
        Route { strip_prefix: true, request_headers, response_headers, ..plain("a.test/api", port) },
    ])
    .await;
    check(&proxy.get("www.a.test/x?y", "").await, &["308 ", "Location: http://a.test/x?y|"]);
    check(&proxy.get("a.test/old/x", "").await, &["308 ", "Location: https://b.test/new|"]);
    check(&proxy.get("a.test/api?y", "").await, &[">GET /?y HTTP", ">x-forwarded-prefix: /api|"]);
    let response = proxy.get("a.test/api/users", "Accept: */*|X_In: no|").await;
    check(&response, &[">GET /users HTTP", ">x-in: yes|", "|X-Out: yes|", "!accept", "!x_in", "!task:"]);
}

#[tokio::test]
async fn basic_authentication_fails_closed() {
    let port = start_echo((TASK_1, 0)).await;
    let locked = |address| Route { basic_auth: Some(RouteSecret::default()), ..plain(address, port) };
    let mut proxy = TestProxy::start([locked("a.test/admin"), locked("a.test/broken"), plain("a.test", port)]).await;
    let hash = bcrypt::hash_with_salt("hashed", 4, [0; 16]).unwrap();
    proxy.route(0).users = SecretBytes::new(format!("ann:plain\nbob:{hash}\n").into_bytes());
    proxy.apply().await;
    for (path, credentials, expected) in [
        ("admin", "ann:plain", "200 OK"),
        ("admin", "bob:hashed", "200 OK"),
        ("admin", "bob:hashed", "200 OK"),
        ("admin", "bob:plain", "401 "),
        ("admin", "ann:hashed", "401 "),
        ("admin", "eve:hashed", "401 "),
        ("x/../%61dmin", "", "Www-Authenticate: Basic realm=\"a.test/admin\""),
        ("ADMIN;x", "", "400 "),
        ("broken", "ann:plain", "503 "),
        ("open", "", "200 OK"),
    ] {
        let header = format!("Authorization: Basic {}|", BASE64_STANDARD.encode(credentials));
        check(&proxy.get(&format!("a.test/{path}"), &header).await, &[expected]);
    }

    // A preview does not get the password.
    let credentials = BASE64_STANDARD.encode("ann:plain");
    for preview_host in [None, Some("a.test".to_owned())] {
        proxy.route(0).preview_host.clone_from(&preview_host);
        proxy.apply().await;
        let echo = proxy.get("a.test/admin", &format!("Authorization: Basic {credentials}|")).await;
        assert!(echo.contains("200 OK") && echo.contains(&credentials) == preview_host.is_none(), "{echo}");
    }
}

#[tokio::test]
async fn authentication_service_decides_and_names_the_user() {
    let auth = ManualTask::new().await;
    let headers = vec!["Remote-User".into(), "Remote-Groups".into()];
    let forward_auth = Some(ForwardAuth { service: "auth".into(), port: auth.port, path: "/check".into(), headers });
    let mut proxy = TestProxy::start([Route { forward_auth, ..plain("a.test", start_echo((TASK_1, 0)).await) }]).await;
    proxy.backends.insert("auth".into(), [TASK_1].into());
    proxy.apply().await;
    for (verdict, expected) in [
        ("302 Found|Location: /login", &["302 ", "Location: /login|", "!>POST"][..]),
        ("200 OK|Remote-User: ann", &[">remote-user: ann|", ">data.", "!forged"]),
    ] {
        let head = "POST /a?b HTTP/1.1|Host: A.test.:99|X-Original-URL: /open|Connection: close|Cookie: c=d|Remote_Groups: forged|";
        let mut client = proxy.send(&format!("{head}Remote-User: forged|Content-Length: 4||data")).await;
        let (mut server, head) = auth.accept().await;
        check(&head, &["GET /check ", "-Method: POST|", "-Uri: /a?b|", "Cookie: c=d|", "!Content-Length"]);
        check(&head, &["X-Forwarded-Host: a.test|", "!:99", "!/open"]);
        write(&mut server, &format!("HTTP/1.1 {verdict}|Connection: close|Content-Length: 0||")).await;
        check(&read_to_end(&mut client).await, expected);
    }
}

#[tokio::test]
async fn large_bodies_are_refused() {
    let route = Route { max_body: Some(ByteSize(4)), ..plain("a.test", start_echo((TASK_1, 0)).await) };
    let proxy = TestProxy::start([route]).await;
    for (rest, expected) in [
        ("Connection: close|Content-Length: 4||1234", ">1234."),
        ("Content-Length: 5||", "413 "),
        ("Transfer-Encoding: chunked||3|123|2|45|", "413 "),
    ] {
        check(&proxy.exchange(&format!("PUT / HTTP/1.1|Host: a.test|{rest}")).await, &[expected]);
    }
}

#[tokio::test]
async fn silent_clients_and_tasks_time_out() {
    let task = ManualTask::new().await;
    let short = Some(Nanos(100_000_000));
    let with_response_timeout = Route { response_timeout: short, ..plain("b.test", task.port) };
    let proxy =
        TestProxy::start([Route { idle_timeout: short, ..plain("a.test", task.port) }, with_response_timeout]).await;

    let mut client = proxy.send("GET / HTTP/1.1|Host: a.test||").await;
    let (mut server, _) = task.accept().await;
    write(&mut server, "HTTP/1.1 200 OK|Content-Length: 9||part").await;
    check(&read_to_end(&mut client).await, &["||part"]);

    let mut client = proxy.send("GET / HTTP/1.1|Host: a.test|Connection: upgrade|Upgrade: websocket||").await;
    let (mut server, _) = task.accept().await;
    write(&mut server, "HTTP/1.1 101 OK|Connection: upgrade|Upgrade: websocket||").await;
    check(&read_to_end(&mut client).await, &["101 "]);

    let _not_reading = proxy.send("GET / HTTP/1.1|Host: a.test||").await;
    let (mut server, _) = task.accept().await;
    write(&mut server, "HTTP/1.1 200 OK||").await;
    let data = vec![0; 1 << 16];
    while soon(server.write_all(&data)).await.is_ok() {}

    check(&proxy.exchange("PUT / HTTP/1.1|Host: a.test|Content-Length: 9||part").await, &["408 "]);
    check(&proxy.get("b.test/", "").await, &["504 "]);
}

#[tokio::test]
async fn sticky_cookie_keeps_a_client_with_its_task() {
    let port = start_echo((TASK_1, 0)).await;
    start_echo((TASK_2, port)).await;
    let mut proxy = TestProxy::start([Route { sticky_cookie: "at".into(), ..plain("a.test", port) }]).await;
    let first = proxy.get("a.test/", "Cookie: at=127.0.45.2|").await;
    let cookie = first.split_once("Set-Cookie: ").unwrap().1.split_once("; Path=/; HttpOnly").unwrap().0;
    let header = format!("Cookie: other=1; {cookie}|");
    proxy.set_tasks([TASK_1, TASK_2]).await;
    for _ in 0..3 {
        check(&proxy.get("a.test/", &header).await, &["task: 127.0.45.1|", "!Set-Cookie"]);
    }
    proxy.set_tasks([TASK_2]).await;
    check(&proxy.get("a.test/", &header).await, &["task: 127.0.45.2|", "Set-Cookie: at="]);
}

#[tokio::test]
async fn compressed_response_arrives_chunk_by_chunk() {
    let task = ManualTask::new().await;
    let mut proxy = TestProxy::start([Route { port: task.port, compress: true, ..Route::at("a.test") }]).await;
    proxy.issue("a.test").await;
    let request = Request::get("https://a.test/").header("accept-encoding", "gzip").body(full("")).unwrap();
    let response = proxy.connect_http2("a.test").await.send_request(request);
    let (mut server, _) = task.accept().await;
    write(&mut server, "HTTP/1.1 200 OK|Content-Type: text/html|ETag: \"1\"|Transfer-Encoding: chunked||3|one|").await;
    let mut response = soon(response).await.unwrap();
    let headers = ["content-encoding", "etag", "vary"].map(|name| response.headers()[name].clone());
    assert_eq!(headers, ["gzip", "\"1-skep-gzip\"", "Accept-Encoding"]);
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while decoder.get_ref() != b"one" {
        decoder.write_all(soon(response.frame()).await.unwrap().unwrap().data_ref().unwrap()).unwrap();
        decoder.flush().unwrap();
    }
    write(&mut server, "3|two|0||").await;
    decoder.write_all(&soon(response.collect()).await.unwrap().to_bytes()).unwrap();
    assert_eq!(decoder.finish().unwrap(), b"onetwo");
}

#[tokio::test]
async fn tag_of_a_compressed_response_works_in_conditions() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([Route { compress: true, ..plain("a.test", task.port) }]).await;
    // Returns the request that the task gets, and the response that the client gets.
    let exchange = async |method: &str, headers: &str, status: &str| {
        let mut client = proxy.send(&format!("{method} / HTTP/1.1|Host: a.test|Connection: close|{headers}||")).await;
        let (mut server, request) = task.accept().await;
        write(&mut server, &format!("HTTP/1.0 {status}|Content-Type: text/plain|ETag: \"1\"||")).await;
        drop(server);
        (request, read_to_end(&mut client).await)
    };
    let (_, response) = exchange("GET", "Accept-Encoding: gzip", "200 OK").await;
    check(&response, &["Content-Encoding: gzip|"]);
    let tag = response.split('|').find_map(|line| line.strip_prefix("ETag: ")).unwrap();

    for (method, sent, expected) in [
        ("PUT", "If-Match: TAG", r#"If-Match: "1"|"#),
        ("PUT", r#"If-Match: "a,b", TAG, TAG|If-Match: TAG"#, r#"If-Match: "a,b", "1", "1"|If-Match: "1"|"#),
        ("PUT", r#"If-Match: W/"1", "1-gzip""#, r#"If-Match: W/"1", "1-gzip"|"#),
        ("PUT", "If-None-Match: TAG", r#"If-None-Match: "1"|"#),
        ("MOVE", "If: </a> (<urn:lock> [TAG]) (Not [TAG])", r#"If: </a> (<urn:lock> ["1"]) (Not ["1"])|"#),
        ("GET", "If-None-Match: TAG", r#"!"1""#),
        ("GET", "Range: bytes=5-|If-Range: TAG", "!Range"),
        ("GET", r#"Range: bytes=5-|If-Range: "1""#, "|Range: bytes=5-|"),
    ] {
        let (request, _) = exchange(method, &sent.replace("TAG", tag), "200 OK").await;
        check(&request, &[expected]);
    }

    // Status 304 names the version that the client has stored.
    for (method, stored) in [("GET", tag), ("HEAD", tag), ("GET", "\"1\"")] {
        let headers = format!("Accept-Encoding: gzip|If-None-Match: {stored}");
        let (request, response) = exchange(method, &headers, "304 Not Modified").await;
        check(&request, &["If-None-Match: \"1\"|"]);
        check(&response, &["304 ", &format!("ETag: {stored}|")]);
    }
}

#[tokio::test]
async fn browsers_get_pages_for_errors_and_paused_routes() {
    const BROWSER: &str = "Accept: text/html,*/*|";
    let mut proxy = TestProxy::start([plain("a.test", start_echo((TASK_1, 0)).await)]).await;
    check(&proxy.get("b.test/", BROWSER).await, &["404 Not Found", "text/html", "Page not found", "!{{"]);
    check(&proxy.get("b.test/", "").await, &["404 Not Found", "text/plain", "!<html"]);

    proxy.config.settings.error_page = "<p>{{status}}: {{title}}".into();
    let own = RoutePause { page: "<p>Back at noon".into(), ..RoutePause::default() };
    let allowed = RoutePause { allow: vec!["127.0.0.0/8".parse().unwrap()], ..RoutePause::default() };
    for (pause, expected) in [
        (RoutePause::default(), ["503 Service Unavailable", "<p>503: Down for maintenance"]),
        (own, ["503 Service Unavailable", "<p>Back at noon"]),
        (allowed, ["200 OK", ">GET /"]),
    ] {
        proxy.route(0).pause = Some(pause);
        proxy.apply().await;
        check(&proxy.get("a.test/", BROWSER).await, &expected);
    }
}
