//! Validates responses of the daemon against the Engine API's schema.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use jsonschema::Validator;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

const API_SPEC: &str = include_str!("../schema/engine-api-1.56.json");

/// Requests whose response contains `ID` instead of `Id`. The schema is wrong here: dockerd and its
/// clients use `ID`.
const UPPERCASE_ID_PATHS: [&str; 2] = ["/secrets/create", "/configs/create"];

/// Panics if a response does not match the schema.
pub(crate) fn assert_valid(method: &str, path: &str, status: u16, body: &Value) {
    let violations = violations(method, path, status, body).join("\n");
    assert!(
        violations.is_empty(),
        "{method} {path} returned {status} with {body}, which does not match the schema:\n{violations}"
    );
}

/// Returns all schema violations in a response, or an empty list if the request has no schema.
fn violations(method: &str, path: &str, status: u16, body: &Value) -> Vec<String> {
    let api_spec = api_spec();
    let path = path.split('?').next().unwrap_or_default();
    // Responses in older API versions may have fields that the current schema does not contain.
    if path.starts_with("/v1.") {
        return Vec::new();
    }
    let fixed = |pattern: &str| pattern.split('/').filter(|part| !part.starts_with('{')).count();
    let paths = api_spec["paths"].as_object().map(Map::iter).into_iter().flatten();
    let matching = paths.filter(|(pattern, _)| matches(&segments(pattern), &segments(path)));
    let Some((_, methods)) = matching.max_by_key(|(pattern, _)| fixed(pattern)) else { return Vec::new() };
    if UPPERCASE_ID_PATHS.contains(&path) && status == 201 {
        return if body["ID"].is_string() { Vec::new() } else { vec!["no ID".to_owned()] };
    }
    let response_schema = match &methods[method][status.to_string()] {
        Value::Null if status >= 400 => &json!({ "$ref": "#/definitions/ErrorResponse" }),
        Value::Null => return Vec::new(),
        response_schema => response_schema,
    };
    validator(response_schema).iter_errors(body).map(|error| format!("{}: {error}", error.instance_path())).collect()
}

/// Returns the validator for a response. Validators are kept, because creating one checks all
/// definitions of the API.
fn validator(response_schema: &Value) -> Arc<Validator> {
    static VALIDATORS: Mutex<BTreeMap<String, Arc<Validator>>> = Mutex::new(BTreeMap::new());
    let lock = || VALIDATORS.lock();
    let key = response_schema.to_string();
    if let Some(validator) = lock().get(&key) {
        return validator.clone();
    }
    let schema = json!({ "allOf": [response_schema], "definitions": api_spec()["definitions"] });
    let validator = Arc::new(jsonschema::draft4::new(&schema).expect("the API specification is a schema"));
    lock().insert(key, validator.clone());
    validator
}

fn api_spec() -> &'static Value {
    static PARSED: OnceLock<Value> = OnceLock::new();
    PARSED.get_or_init(|| serde_json::from_str(API_SPEC).expect("the API specification is JSON"))
}

fn segments(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !part.is_empty()).collect()
}

/// Returns whether a path matches a pattern. A parameter may match several segments, as image names
/// contain slashes.
fn matches(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], []) => true,
        ([name, pattern_rest @ ..], [_, rest @ ..]) if name.starts_with('{') => {
            matches(pattern_rest, rest) || matches(pattern, rest)
        }
        ([fixed, pattern_rest @ ..], [part, rest @ ..]) => fixed == part && matches(pattern_rest, rest),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_violations_are_detected() {
        let network = json!({ "Name": "web", "Id": "7", "Created": "2026-01-01T00:00:00Z", "Containers": {} });
        assert_eq!(violations("GET", "/networks/web?verbose=1", 200, &network), Vec::<String>::new());
        let wrong = json!({ "Name": 7 });
        assert_eq!(violations("GET", "/networks/web", 200, &wrong).len(), 1);
        assert_eq!(violations("GET", "/images/a/b/c/json", 404, &json!({})).len(), 1, "errors have a message");
        assert_eq!(violations("GET", "/networks", 200, &json!([wrong])).len(), 1);
        assert_eq!(violations("GET", "/networks", 200, &json!({})).len(), 1);
    }
}
