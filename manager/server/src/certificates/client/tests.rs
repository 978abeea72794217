//! Tests the client against a small server, for the parts of ACME that Debian's pebble lacks.

use std::assert_matches;
use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, Uri};
use serde_json::{Value, json};
use skep_model::ClusterId;
use skep_pki::private_ca;

use super::*;

const HOST: &str = "shop.test";

struct Server {
    base: String,
    /// The identifier of the only certificate.
    id: String,
    /// The field `replaces` of each order that was requested.
    replaced: parking_lot::Mutex<Vec<Option<String>>>,
}

/// Accepts the first order, refuses the second as a duplicate, accepts the third, and then limits the rate.
fn order(server: &Server, body: &str) -> Response {
    let signed: Value = serde_json::from_str(body).unwrap();
    let payload = BASE64_URL_SAFE_NO_PAD.decode(signed["payload"].as_str().unwrap()).unwrap();
    let payload: Value = serde_json::from_slice(&payload).unwrap();
    let mut replaced = server.replaced.lock();
    replaced.push(payload["replaces"].as_str().map(str::to_owned));
    let problem =
        |kind: &str| json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": kind }).to_string();
    match replaced.len() {
        1 | 3 => {
            let order =
                json!({ "status": "ready", "authorizations": [], "finalize": "", "replaces": payload["replaces"] });
            (StatusCode::CREATED, [("location", format!("{}/order/1", server.base))], order.to_string()).into_response()
        }
        2 => (StatusCode::CONFLICT, problem("alreadyReplaced")).into_response(),
        _ => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "7200")], problem("rateLimited")).into_response(),
    }
}

async fn serve(State(server): State<Arc<Server>>, uri: Uri, body: String) -> Response {
    let url = |path: &str| format!("{}/{path}", server.base);
    match uri.path() {
        "/directory" => {
            let (nonce, account, order, ari) = (url("nonce"), url("account"), url("order"), url("ari"));
            let urls = json!({ "newNonce": nonce, "newAccount": account, "newOrder": order, "renewalInfo": ari });
            urls.to_string().into_response()
        }
        "/nonce" => [("replay-nonce", "nonce")].into_response(),
        "/account" => (StatusCode::CREATED, [("location", url("account/1"))], "{}").into_response(),
        "/order" => order(&server, &body),
        path => {
            assert_eq!(path, format!("/ari/{}", server.id));
            let window = json!({ "start": "2030-01-01T00:00:00Z", "end": "2030-01-03T00:00:00Z" });
            ([("retry-after", "21600")], json!({ "suggestedWindow": window }).to_string()).into_response()
        }
    }
}

#[tokio::test]
async fn client_follows_renewal_information_and_rate_limits() {
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let ca = private_ca::generate(ClusterId::from_u128(1), SystemTime::now()).unwrap();
    let (chain_pem, _) = private_ca::issue(&ca, HOST, SystemTime::now()).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (base, id) =
        (format!("http://{}", listener.local_addr().unwrap()), identifier(&chain_pem).unwrap().to_string());
    let server = Arc::new(Server { base: base.clone(), id: id.clone(), replaced: Default::default() });
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(serve).with_state(server.clone())).into_future());

    let client = AcmeClient::new(Arc::default());
    let settings =
        AcmeSettings { directory: format!("{base}/directory"), ca_pem: ca.certificate_pem, ..Default::default() };
    let registered = client.send(&Request::Register { settings: settings.clone(), existing: None }).await;
    let Ok(Reply::Registered(account)) = registered else { panic!("{registered:?}") };
    let login = Login { settings, account };

    let question = Request::RenewalWindow { login: login.clone(), host: HOST.into(), chain_pem: chain_pem.clone() };
    let answer = client.send(&question).await;
    let Ok(Reply::RenewalWindow { window, ask_again_in }) = answer else { panic!("{answer:?}") };
    let midnight = |day| Timestamp::parse(&format!("2030-01-0{day}T00:00:00Z")).unwrap();
    assert_eq!(window, midnight(1)..midnight(3));
    assert!((21_500..=21_600).contains(&ask_again_in.as_secs()), "{ask_again_in:?}");

    let renewal = Request::Order { login, host: HOST.into(), replaces: Some(chain_pem), uses_dns: false };
    for _ in 0..2 {
        let ordered = client.send(&renewal).await;
        assert_matches!(ordered, Ok(Reply::Ordered { challenge: None, .. }));
    }
    let limited = client.send(&renewal).await;
    let Err(AcmeError::RateLimited { retry_after, .. }) = limited else { panic!("{limited:?}") };
    assert_eq!(retry_after, Duration::from_secs(7200));
    assert_eq!(*server.replaced.lock(), [Some(id.clone()), Some(id.clone()), None, Some(id)]);
}
