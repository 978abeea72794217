//! TLS, the versions of HTTP, streams, and hostile clients.

use std::time::Duration;

use http::Request;
use http_body_util::BodyExt as _;
use rustls::version::{TLS12, TLS13};
use skep_model::certificate::Challenge;
use skep_model::proxy::ServedCertificate;
use skep_model::route::{Route, RouteSecret};
use skep_model::units::Nanos;
use skep_model::{CertificateId, SecretBytes};
use tokio::time::{self, Instant};

use super::fixture::{
    ManualTask, SHORT, TASK_1, TestProxy, check, full, plain, read_to_end, read_until, soon, start_echo, write,
};
use crate::timeout::ServerTimeouts;

#[tokio::test]
async fn https_serves_only_names_with_a_route_and_a_certificate() {
    let port = start_echo((TASK_1, 0)).await;
    let own = |address| Route { port, certificate: Some(RouteSecret::default()), ..Route::at(address) };
    let issued = |address| Route { port, ..Route::at(address) };
    let routes = [own("*.own.test"), own("a.test/broken"), issued("a.test"), issued("b.test"), issued("new.test")];
    let mut proxy = TestProxy::start(routes).await;
    proxy.route(0).certificate_pem = proxy.new_pem("*.own.test");
    for host in ["a.test", "b.test", "gone.test"] {
        proxy.issue(host).await;
    }
    for name in ["new.test", "gone.test"] {
        assert!(proxy.connect_tls(name, &TLS13).await.is_err(), "{name}");
    }
    assert_eq!(proxy.connect_tls("a.test", &TLS12).await.unwrap().get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    for (name, url, status) in [
        ("a.test", "https://a.test/", 200),
        ("a.test", "https://b.test/", 421),
        ("a.test", "https://a.test/broken", 503),
        ("x.own.test", "https://y.own.test/", 200),
    ] {
        let response = proxy.connect_http2(name).await.send_request(Request::get(url).body(full("")).unwrap());
        assert_eq!(soon(response).await.unwrap().status(), status, "{name} {url}");
    }
}

#[tokio::test]
async fn http2_reaches_the_task_as_http1_unless_it_is_grpc() {
    let mut proxy = TestProxy::start([Route { port: start_echo((TASK_1, 0)).await, ..Route::at("a.test") }]).await;
    proxy.issue("a.test").await;
    let mut sender = proxy.connect_http2("a.test").await;
    let request = Request::post("https://a.test/x?y").header("cookie", "a=1").header("cookie", "b=2");
    let response = soon(sender.send_request(request.body(full("data")).unwrap())).await.unwrap();
    let text = String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap();
    check(&text, &[">POST /x?y HTTP/1.1|", ">host: a.test|", ">cookie: a=1; b=2|", "-proto: https|", ">data."]);

    for _ in 0..2 {
        let call =
            Request::post("https://a.test/S/M").header("content-type", "application/grpc").header("te", "trailers");
        let response = soon(sender.send_request(call.body(full("message")).unwrap())).await.unwrap();
        assert_eq!(response.headers()["request"], "POST http://a.test/S/M HTTP/2.0");
        let body = soon(response.collect()).await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(body.to_bytes(), "message");
    }
}

#[tokio::test]
async fn grpc_stream_may_be_silent_before_its_first_message() {
    let nanos = |minutes: i64| Nanos(minutes * 60_000_000_000);
    for (content_type, response_minutes, idle_minutes, expected_minutes) in [
        ("application/json", None, None, 1),
        ("application/grpc", None, None, 60),
        ("application/grpc", None, Some(90), 90),
        ("application/grpc", Some(5), Some(90), 5),
    ] {
        let task = ManualTask::new().await;
        let route = Route {
            port: task.port,
            response_timeout: response_minutes.map(nanos),
            idle_timeout: idle_minutes.map(nanos),
            ..Route::at("a.test")
        };
        let mut proxy = TestProxy::start([route]).await;
        proxy.issue("a.test").await;
        let call = Request::post("https://a.test/S/Watch").header("content-type", content_type);
        let mut sender = proxy.connect_http2("a.test").await;
        let start = Instant::now();
        let response = sender.send_request(call.body(full("message")).unwrap());
        let (mut silent_server, _) = task.accept().await;
        read_until(&mut silent_server, "message").await;

        // A paused clock jumps to the next timer. Short steps keep it from running ahead of the sockets.
        time::pause();
        let mut response = std::pin::pin!(response);
        let status = loop {
            if let Ok(response) = time::timeout(Duration::from_secs(1), &mut response).await {
                break response.unwrap().status();
            }
            assert!(start.elapsed().as_secs() / 60 <= expected_minutes, "{content_type} did not time out");
        };
        time::resume();
        assert_eq!(status, 504);
        assert_eq!(start.elapsed().as_secs() / 60, expected_minutes, "{content_type}");
    }
}

#[tokio::test]
async fn challenges_come_before_the_redirect_to_https() {
    let allow = vec!["192.0.2.1".parse().unwrap()];
    let mut proxy = TestProxy::start([Route { port: 1, allow, ..Route::at("a.test") }]).await;
    let challenge = Some(Challenge { token: "token".into(), key_authorization: "token.key".into() });
    let (id, pem) = (CertificateId::random(), SecretBytes::default());
    proxy.config.certificates.push(ServedCertificate { id, host: "a.test".into(), pem, challenge });
    proxy.apply().await;
    let cluster = format!("||{}", proxy.config.settings.cluster);
    check(&proxy.get("a.test/.well-known/acme-challenge/token", "").await, &["200 OK", "||token.key"]);
    check(&proxy.get("other.test/.well-known/acme-challenge/skep-check", "").await, &["200 OK", &cluster]);
    check(&proxy.get("a.test/.well-known/acme-challenge/unknown", "").await, &["308 "]);
    check(&proxy.get("A.test:80/a?b", "").await, &["308 ", "Location: https://a.test/a?b|"]);
    check(&proxy.get("other.test/", "").await, &["||404 Not Found\n"]);
}

#[tokio::test]
async fn uploads_and_events_stream() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([Route { compress: true, ..plain("a.test", task.port) }]).await;
    let head = "POST / HTTP/1.1|Host: a.test|Accept-Encoding: gzip|Transfer-Encoding: chunked|Trailer: X-Real-IP|";
    let mut client = proxy.send(&format!("{head}Expect: 100-continue||")).await;
    read_until(&mut client, "100 Continue||").await;
    write(&mut client, "3|one|").await;
    let (mut server, _) = task.accept().await;
    read_until(&mut server, "one|").await;
    write(&mut client, "0|X-Real-IP: 10.0.0.1||").await;
    assert_eq!(read_until(&mut server, "||").await, "0||");
    write(&mut server, "HTTP/1.1 200 OK|Content-Type: text/event-stream|Transfer-Encoding: chunked||5|first|").await;
    read_until(&mut client, "first|").await;
    drop(client);
    assert_eq!(read_to_end(&mut server).await, "");
}

#[tokio::test]
async fn tunnel_opens_only_after_the_task_has_switched() {
    let task = ManualTask::new().await;
    let proxy = TestProxy::start([plain("a.test", task.port)]).await;
    let upgrade = |protocol| format!("GET / HTTP/1.1|Host: a.test|Connection: Upgrade|Upgrade: {protocol}||");
    let switch = |protocol| format!("HTTP/1.1 101 Switching Protocols|Connection: Upgrade|Upgrade: {protocol}||");

    let mut client = proxy.send(&(upgrade("websocket") + "GET /secret HTTP/1.1|Host: other.test||")).await;
    let (mut server, head) = task.accept().await;
    check(&head, &["Upgrade: websocket|"]);
    write(&mut server, "HTTP/1.1 200 OK|Content-Length: 0||").await;
    read_until(&mut client, "404 Not Found\n").await;

    write(&mut client, &upgrade("websocket")).await;
    check(&read_until(&mut server, "||").await, &["GET / "]);
    write(&mut server, &(switch("websocket") + "hello")).await;
    check(&read_until(&mut client, "hello").await, &["101 ", "Upgrade: websocket|"]);
    write(&mut client, "bye").await;
    drop(client);
    assert_eq!(read_to_end(&mut server).await, "bye");

    let mut client = proxy.send(&upgrade("h2c")).await;
    let (mut server, head) = task.accept().await;
    check(&head, &["!h2c"]);
    write(&mut server, &switch("h2c")).await;
    read_until(&mut client, "502 Bad Gateway\n").await;
}

#[tokio::test]
async fn ambiguous_requests_are_refused_or_framed_anew() {
    let proxy = TestProxy::start([plain("a.test", start_echo((TASK_1, 0)).await)]).await;
    for rest in [
        "Content-Length: 1|Content-Length: 2||ab",
        "Content-Length: +1||a",
        "Transfer-Encoding: gzip, chunked||0||",
        "Transfer-Encoding: chunked|Transfer-Encoding: chunked||0||",
        "Transfer-Encoding: xchunked||0||",
        "Transfer-Encoding : chunked||0||",
        "Transfer-Encoding: chunked||1x|a|0||",
        "Host: b.test||",
    ] {
        let response = proxy.exchange(&format!("POST / HTTP/1.1|Host: a.test|Connection: close|{rest}")).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{rest}: {response}");
    }
    check(&proxy.exchange("GET http://b.test/ HTTP/1.1|Host: a.test|Connection: close||").await, &["400 "]);

    let post = "POST / HTTP/1.1|Host: a.test|";
    for both in ["Content-Length: 40|Transfer-Encoding: chunked", "Transfer-Encoding: chunked|Content-Length: 40"] {
        for earlier in [&[][..], &["Content-Length: 2||ab", "Transfer-Encoding: chunked||2|ab|0||"]] {
            let mut client = proxy.send("").await;
            for rest in earlier {
                write(&mut client, &format!("{post}{rest}")).await;
                check(&read_until(&mut client, ">ab.").await, &["200 OK"]);
            }
            write(&mut client, &format!("{post}{both}||1|a|0||GET /smuggled HTTP/1.1|Host: a.test||")).await;
            check(&read_to_end(&mut client).await, &["HTTP/1.1 400 ", "Connection: close|", "!200 OK"]);
        }
    }
    let hidden =
        "GET / HTTP/1.1|Host: a.test|Connection: close, content-length, host, hop|Hop: 1|Content-Length: 2||ab";
    check(&proxy.exchange(hidden).await, &[">content-length: 2|", ">host: a.test|", ">ab.", "!>hop", "!>connection"]);
}

#[tokio::test]
async fn path_is_only_normalized_where_it_could_get_around_a_restriction() {
    let port = start_echo((TASK_1, 0)).await;
    let locked = Route { allow: vec!["192.0.2.1".parse().unwrap()], ..plain("b.test/admin", port) };
    let stripped = Route { strip_prefix: true, ..plain("b.test/api", port) };
    let secure = Route { port, ..Route::at("c.test") };
    let proxy = TestProxy::start([plain("a.test", port), plain("b.test", port), locked, stripped, secure]).await;
    for (address, expected) in [
        ("a.test//a/%2e%2e/%62?c=/../", ">GET //a/%2e%2e/%62?c=/../ HTTP"),
        ("b.test//a/%2e%2e/%62?c=/../", ">GET /b?c=/../ HTTP"),
        ("b.test/resize/https://b.test/%7Ec.png", ">GET /resize/https://b.test/%7Ec.png HTTP"),
        ("b.test/api/https://b.test/", ">GET /https://b.test/ HTTP"),
        ("b.test//%61pi/a", ">GET /a HTTP"),
        ("b.test//admin", "403 "),
        ("b.test/a/..%2fadmin", "400 "),
        ("c.test/a//b", "Location: https://c.test/a//b|"),
    ] {
        check(&proxy.get(address, "").await, &[expected]);
    }
}

#[tokio::test]
async fn only_trusted_proxies_can_name_the_client() {
    let port = start_echo((TASK_1, 0)).await;
    let office = Route { port, allow: vec!["203.0.113.0/24".parse().unwrap()], ..Route::at("office.test") };
    let mut proxy = TestProxy::start([plain("a.test", port), office]).await;
    let claims = "X-Forwarded-For: 203.0.113.7|X-Forwarded-Proto: https|Connection: x-forwarded-for|\
                  X_Forwarded_For: forged|X-Real-IP: forged|";
    let with_header = "PROXY TCP4 192.0.2.9 127.0.0.1 1 80|GET / HTTP/1.1|Host: a.test|Connection: close|";
    let response = proxy.get("a.test/", &format!("{claims}Forwarded: forged|X-Forwarded-Host: forged|")).await;
    check(&response, &["-for: 127.0.0.1|", "-proto: http|", "-host: a.test|", "-ip: 127.0.0.1|", "!forged"]);
    check(&proxy.get("office.test/", claims).await, &["308 "]);
    check(&proxy.exchange(&format!("{with_header}|")).await, &["400 "]);

    proxy.config.settings.trusted_proxies.push("127.0.0.1".parse().unwrap());
    proxy.apply().await;
    let response = proxy.get("office.test/", claims).await;
    check(&response, &["-for: 203.0.113.7, 127.0.0.1|", "-proto: https|", "-ip: 203.0.113.7|", "!forged"]);
    check(
        &proxy.get("office.test/", "X-Forwarded-For: 203.0.113.7, 192.0.2.9|X-Forwarded-Proto: https|").await,
        &["403 "],
    );
    check(&proxy.exchange(&format!("{with_header}{claims}|")).await, &["-for: 192.0.2.9|", "!203.0.113.7"]);
}

#[tokio::test]
async fn slow_clients_are_disconnected() {
    let timeouts = ServerTimeouts { first_request: SHORT, keep_alive: SHORT, close: SHORT, ..ServerTimeouts::DEFAULT };
    let proxy = TestProxy::with_timeouts([], timeouts).await;
    for start in ["", "GET / HTTP/1.1|Host: a", "GET / HTTP/1.1|Host: a||GET / HT", "PRI * HTTP/2.0||SM||"] {
        proxy.exchange(start).await;
    }
}
