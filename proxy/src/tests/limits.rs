//! The limits for each client. The tests name clients in `X-Forwarded-For`.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use skep_model::SecretBytes;
use skep_model::route::{Route, RouteSecret};

use super::fixture::{ManualTask, TASK_1, TestProxy, check, plain, read_to_end, read_until, start_echo, write};

async fn start(routes: impl IntoIterator<Item = Route>) -> TestProxy {
    let mut proxy = TestProxy::start(routes).await;
    proxy.config.settings.trusted_proxies.push("127.0.0.1".parse().unwrap());
    proxy.apply().await;
    proxy
}

fn from(client: u8) -> String {
    format!("X-Forwarded-For: 192.0.2.{client}|")
}

#[tokio::test]
async fn rate_limit_applies_to_one_client_and_to_all_spellings_of_its_path() {
    let port = start_echo((TASK_1, 0)).await;
    let limited = Route { rate_limit: "2/h".parse().ok(), ..plain("a.test/login", port) };
    let mut proxy = start([limited, plain("a.test", port)]).await;
    for (client, path, expected) in [
        (1, "login", &["200 OK"][..]),
        (1, "login", &["200 OK"]),
        (1, "login", &["429 ", "Retry-After: 1"]),
        (1, "/login", &["429 "]),
        (1, "LOGIN", &["400 "]),
        (1, "other", &["200 OK"]),
        (2, "login", &["200 OK"]),
    ] {
        check(&proxy.get(&format!("a.test/{path}"), &from(client)).await, expected);
        // A change of another route does not reset the limit.
        proxy.route(1).route.compress ^= true;
        proxy.apply().await;
    }
}

#[tokio::test]
async fn request_counts_as_open_until_its_response_or_its_tunnel_ends() {
    let task = ManualTask::new().await;
    let proxy = start([Route { concurrency_limit: NonZeroU32::new(2), ..plain("a.test", task.port) }]).await;
    let open = async |client, headers: &str, response: &str| {
        let mut client = proxy.send(&format!("GET / HTTP/1.1|Host: a.test|{}{headers}|", from(client))).await;
        let (mut server, _) = task.accept().await;
        write(&mut server, response).await;
        read_until(&mut client, "start").await;
        (client, server)
    };
    let download = "HTTP/1.1 200 OK|Connection: close||start";
    let (mut client, server) = open(1, "Connection: close|", download).await;
    let _tunnel = open(1, "Connection: upgrade|Upgrade: websocket|", "HTTP/1.1 101 OK||start").await;
    check(&proxy.get("a.test/", &from(1)).await, &["429 "]);
    let _other = open(2, "", download).await;
    drop(server);
    read_to_end(&mut client).await;
    open(1, "", download).await;
}

#[tokio::test]
async fn wrong_passwords_only_use_up_the_attempts_of_their_address() {
    let route = Route { basic_auth: Some(RouteSecret::default()), ..plain("a.test", start_echo((TASK_1, 0)).await) };
    let mut proxy = start([route]).await;
    let hash = bcrypt::hash_with_salt("hashed", 4, [0; 16]).unwrap();
    proxy.route(0).users = SecretBytes::new(format!("ann:plain\nbob:{hash}\n").into_bytes());
    proxy.apply().await;
    let log_in = async |client, credentials: &str| {
        let header = format!("Authorization: Basic {}|", BASE64_STANDARD.encode(credentials));
        proxy.get("a.test/", &(from(client) + &header)).await
    };
    check(&log_in(1, "bob:hashed").await, &["200 OK"]);
    let mut attempts = 0;
    while log_in(1, "bob:guess").await.contains("401 ") {
        attempts += 1;
        assert!(attempts < 100, "the attempts are not limited");
    }
    check(&log_in(1, "bob:hashed").await, &["200 OK"]);
    check(&log_in(2, "ann:plain").await, &["200 OK"]);
}
