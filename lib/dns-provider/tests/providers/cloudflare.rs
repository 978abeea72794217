//! Cloudflare, against a server that follows the documentation of its API.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_dns_provider::RecordType::{A, Txt};
use skep_dns_provider::{Config, Error, Provider};

use crate::contract::{self, assert_fails, example_zone, secret, serve, values};

#[derive(Default)]
struct Account {
    records: Vec<Value>,
    changes: Vec<Method>,
}

type Shared = Arc<Mutex<Account>>;
type Parameters = BTreeMap<String, String>;
type Response = (StatusCode, Json<Value>);

fn failure(status: StatusCode, code: u32, message: &str) -> Response {
    (status, Json(json!({"success": false, "errors": [{"code": code, "message": message}], "result": null})))
}

/// Returns pages of two items, so that every test needs several.
fn page(items: &[Value], query: &Parameters) -> Response {
    let number: usize = query["page"].parse().unwrap();
    let result = items.chunks(2).nth(number - 1).unwrap_or_default();
    let info = json!({"page": number, "per_page": 2, "total_pages": items.len().div_ceil(2)});
    (StatusCode::OK, Json(json!({"success": true, "errors": [], "result": result, "result_info": info})))
}

async fn handle(
    State(account): State<Shared>,
    method: Method,
    uri: Uri,
    Query(query): Query<Parameters>,
    headers: HeaderMap,
    body: String,
) -> Response {
    match headers["authorization"].to_str().unwrap() {
        "Bearer good" => {}
        "Bearer reader" if method == Method::GET => {}
        "Bearer reader" => return failure(StatusCode::FORBIDDEN, 10000, "Authentication error"),
        "Bearer foreign" => return page(&[json!({"id": "z4", "name": "bücher.example", "status": "active"})], &query),
        "Bearer busy" => return failure(StatusCode::TOO_MANY_REQUESTS, 971, "Please wait"),
        "Bearer flood" => return failure(StatusCode::OK, 0, &"x".repeat(2 << 20)),
        other => return failure(StatusCode::FORBIDDEN, 9109, &format!("Invalid access token {other}")),
    }
    if uri.path() == "/client/v4/zones" {
        let zones =
            [("z1", "example.com", "active"), ("z2", "example.com", "pending"), ("z3", "sub.example.com", "pending")];
        return page(&zones.map(|(id, name, status)| json!({"id": id, "name": name, "status": status})), &query);
    }
    let id = uri.path().strip_prefix("/client/v4/zones/z1/dns_records").unwrap().trim_start_matches('/');
    let Account { records, changes } = &mut *account.lock();
    if method == Method::GET {
        let matching = records.iter().filter(|it| it["name"] == query["name.exact"] && it["type"] == query["type"]);
        return page(&matching.cloned().collect::<Vec<_>>(), &query);
    }

    changes.push(method.clone());
    if method != Method::POST {
        records.remove(records.iter().position(|record| record["id"] == id).unwrap());
    }
    if method == Method::DELETE {
        return (StatusCode::OK, Json(json!({"result": {"id": id}})));
    }
    let mut record: Value = serde_json::from_str(&body).unwrap();
    assert_matches!(record["ttl"].as_u64().unwrap(), 1 | 60..=86_400);
    let mut others = records.iter().filter(|other| other["name"] == record["name"]);
    if others.any(|other| other["type"] == "CNAME" || record["type"] == "CNAME") {
        return failure(StatusCode::BAD_REQUEST, 81053, "A record with that host already exists");
    }
    record["id"] = if id.is_empty() { format!("r{}", changes.len()).into() } else { id.into() };
    records.push(record.clone());
    (StatusCode::OK, Json(json!({"success": true, "errors": [], "result": record})))
}

async fn start(token: &str) -> (Provider, Shared) {
    let account = Shared::default();
    let url = serve(Router::new().fallback(handle).with_state(account.clone())).await;
    let config = Config::Cloudflare { token: secret(token), endpoint: Some(format!("{url}/client/v4/")) };
    (Provider::new(config).unwrap(), account)
}

#[tokio::test]
async fn records_are_changed() {
    let (provider, account) = start("good\n").await;
    assert_eq!(provider.check().await.unwrap(), ["example.com", "sub.example.com"]);
    contract::check(&provider).await;
    assert!(account.lock().records.iter().all(|record| record["proxied"] == false && record["ttl"] == 60));

    let zone = example_zone(&provider).await;
    let long = values(&[&"x".repeat(600)]);
    provider.set(&zone, "long.example.com", Txt, &long, 30).await.unwrap();
    assert_eq!(provider.get(&zone, "long.example.com", Txt).await.unwrap(), long);
    assert_fails(provider.set(&zone, "alias.example.com", A, &values(&["192.0.2.1"]), 30).await, "code 81053");
}

#[tokio::test]
async fn proxied_name_stays_proxied_and_always_has_an_address() {
    let (provider, account) = start("good").await;
    let zone = example_zone(&provider).await;
    let record =
        json!({"id": "r", "name": "example.com", "type": "A", "content": "192.0.2.1", "ttl": 1, "proxied": true});
    account.lock().records.push(record);
    for (new, changes) in [
        (&["192.0.2.1"][..], &[][..]),
        (&["192.0.2.2", "192.0.2.3"], &[Method::PATCH, Method::POST]),
        (&["192.0.2.4"], &[Method::PATCH, Method::DELETE]),
    ] {
        provider.set(&zone, "example.com", A, &values(new), 30).await.unwrap();
        let mut account = account.lock();
        assert_eq!(std::mem::take(&mut account.changes), changes);
        assert!(account.records.iter().all(|record| record["proxied"] == true));
    }
}

#[tokio::test]
async fn errors_say_what_to_fix_without_the_token() {
    let (provider, _) = start("hunter2").await;
    assert_fails(provider.check().await, "Bearer [token], code 9109): use an API token with the permissions");
    assert!(!format!("{provider:?}").contains("hunter2"));
    assert_matches!(start("busy").await.0.check().await, Err(Error::RateLimited { .. }));
    assert_fails(start("flood").await.0.check().await, "too large");
}

#[tokio::test]
async fn token_that_can_only_read_fails_the_check_for_changes() {
    let (provider, account) = start("good").await;
    provider.check_write(&example_zone(&provider).await).await.unwrap();
    assert!(account.lock().records.is_empty());

    let (provider, _) = start("reader").await;
    assert_matches!(provider.check_write(&example_zone(&provider).await).await, Err(Error::Denied(_)));
}

#[tokio::test]
async fn zone_with_an_international_name_is_found() {
    let (provider, _) = start("foreign").await;
    assert_eq!(provider.zone_of("shop.xn--bcher-kva.example").await.unwrap().unwrap().name, "xn--bcher-kva.example");
}
