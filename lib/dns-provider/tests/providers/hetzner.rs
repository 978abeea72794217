//! Hetzner, against a server that follows the documentation of its API.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_dns_provider::RecordType::{A, Cname};
use skep_dns_provider::{Config, Provider};

use crate::contract::{self, assert_fails, example_zone, secret, serve, values};

/// Sets of records by `NAME/TYPE`.
type RecordSets = BTreeMap<String, Value>;

#[derive(Default)]
struct Project {
    sets: RecordSets,
    /// The result of the running action. It only takes effect when the client asks about the action.
    pending: Option<RecordSets>,
}

type Shared = Arc<Mutex<Project>>;
type Response = (StatusCode, Json<Value>);

fn failure(status: StatusCode, code: &str) -> Response {
    (status, Json(json!({"error": {"code": code, "message": "it failed", "details": null}})))
}

fn action(status: &str, error: &Value) -> Json<Value> {
    Json(json!({"action": {"id": 7, "status": status, "progress": 0, "error": error}}))
}

async fn handle(
    State(project): State<Shared>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: String,
) -> Response {
    match headers["authorization"].to_str().unwrap() {
        "Bearer good" => {}
        "Bearer reader" if method == Method::GET => {}
        "Bearer reader" => return failure(StatusCode::FORBIDDEN, "token_readonly"),
        _ => return failure(StatusCode::UNAUTHORIZED, "unauthorized"),
    }
    let mut project = project.lock();
    let mut sets = project.sets.clone();
    let body: Value = serde_json::from_str(&body).unwrap_or_default();
    let path: Vec<_> = uri.path().strip_prefix("/v1/zones").unwrap().split('/').skip(1).collect();
    match (method.as_str(), &path[..]) {
        ("GET", []) => {
            let (id, name, next) =
                if query["page"] == "1" { (1, "example.com", Some(2)) } else { (2, "sub.example.com", None) };
            let list = json!({"zones": [{"id": id, "name": name}], "meta": {"pagination": {"next_page": next}}});
            return (StatusCode::OK, Json(list));
        }
        ("GET", ["actions", "7"]) => {
            let sets = project.pending.take().unwrap();
            if sets.contains_key("failing/A") {
                return (StatusCode::OK, action("error", &json!({"code": "action_failed", "message": "it failed"})));
            }
            project.sets = sets;
            return (StatusCode::OK, action("success", &Value::Null));
        }
        ("POST", ["1", "rrsets"]) => {
            let key = format!("{}/{}", body["name"].as_str().unwrap(), body["type"].as_str().unwrap());
            assert!(sets.insert(key, body).is_none());
        }
        (method, ["1", "rrsets", name, kind, rest @ ..]) => {
            let key = format!("{name}/{kind}");
            let Some(set) = sets.get_mut(&key) else { return failure(StatusCode::NOT_FOUND, "not_found") };
            match (method, rest) {
                ("GET", []) => return (StatusCode::OK, Json(json!({"rrset": set}))),
                ("DELETE", []) => drop(sets.remove(&key)),
                ("POST", ["actions", "set_records"]) => set["records"] = body["records"].clone(),
                ("POST", ["actions", "change_ttl"]) => set["ttl"] = body["ttl"].clone(),
                _ => panic!("unknown operation {method} {uri}"),
            }
        }
        _ => panic!("unknown operation {method} {uri}"),
    }
    project.pending = Some(sets);
    (StatusCode::CREATED, action("running", &Value::Null))
}

async fn start(token: &str) -> (Provider, Shared) {
    let project = Shared::default();
    let url = serve(Router::new().fallback(handle).with_state(project.clone())).await;
    (Provider::new(Config::Hetzner { token: secret(token), endpoint: Some(format!("{url}/v1")) }).unwrap(), project)
}

#[tokio::test]
async fn records_are_changed() {
    let (provider, project) = start("good").await;
    project.lock().sets.extend([
        ("@/A".to_owned(), json!({"ttl": null, "records": [{"value": "192.0.2.9", "comment": ""}]})),
        ("www/CNAME".to_owned(), json!({"ttl": 60, "records": [{"value": "shop"}]})),
    ]);
    assert_eq!(provider.check().await.unwrap(), ["example.com", "sub.example.com"]);
    contract::check(&provider).await;
    let zone = example_zone(&provider).await;
    assert_eq!(provider.get(&zone, "www.example.com", Cname).await.unwrap(), values(&["shop.example.com"]));

    let sets = &project.lock().sets;
    assert!(sets.values().all(|set| set["ttl"] == 60));
    assert_eq!(sets["alias/CNAME"]["records"][0]["value"], "example.com.");
    assert_eq!(sets["_acme-challenge/TXT"]["records"][0]["value"], "\"-token_1\"");
}

#[tokio::test]
async fn errors_say_what_to_fix() {
    assert_fails(start("wrong").await.0.check().await, "rejected the token");
    for (token, message) in [("reader", "token_readonly): use a Read & Write token"), ("good", "action_failed")] {
        let (provider, _) = start(token).await;
        let zone = example_zone(&provider).await;
        assert_fails(provider.set(&zone, "failing.example.com", A, &values(&["192.0.2.1"]), 30).await, message);
    }
}
