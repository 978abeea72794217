//! Generates `docs/openapi.json` from the table of routes and the types that it names.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize as _;
use serde_json::{Value, json};
use skep_api_types::ErrorMessage;

/// The methods that the document lists for a route that accepts any.
const ANY_METHOD: [&str; 5] = ["get", "head", "post", "put", "delete"];

/// An OpenAPI 3.1 document that is being written.
pub(super) struct Document {
    schemas: SchemaGenerator,
    paths: Value,
}

impl Document {
    fn new() -> Self {
        let settings =
            SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
        Self { schemas: settings.into_generator(), paths: json!({}) }
    }

    /// Starts to describe an operation. By default, its request and its response have no body.
    pub(super) fn operation(&mut self, method: &'static str, path: &str, summary: &str) -> Operation<'_> {
        let path = format!("{}{}", super::PREFIX, path.replace("{*", "{"));
        let names = path.split('/').filter_map(|part| part.strip_circumfix('{', '}'));
        let parameter =
            |name: &str| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}});
        let parameters: Vec<Value> = names.map(parameter).collect();
        let responses = json!({"200": {"description": "Success."}});
        let fields = json!({"summary": summary.trim(), "parameters": parameters, "responses": responses});
        let methods = if method == "any" { ANY_METHOD.to_vec() } else { vec![method] };
        Operation { document: self, methods, path, fields }
    }

    fn content<T: JsonSchema>(&mut self, media_type: &str) -> Value {
        json!({media_type: {"schema": self.schemas.subschema_for::<T>()}})
    }

    fn finish(mut self) -> Value {
        let error = json!({"description": "An error.", "content": self.content::<ErrorMessage>("application/json")});
        json!({
            "openapi": "3.1.0",
            "info": {
                "title": "Skep API",
                "version": "1",
                "description": "The operations that Skep adds to the Docker Engine API, on the same socket. \
                                This file is generated from server/skep-api/src/table.rs.",
            },
            "paths": self.paths,
            "components": {"responses": {"Error": error}, "schemas": self.schemas.take_definitions(true)},
        })
    }
}

/// The description of one route.
#[must_use]
pub(super) struct Operation<'a> {
    document: &'a mut Document,
    methods: Vec<&'static str>,
    path: String,
    fields: Value,
}

impl Operation<'_> {
    /// Adds the fields of `T` as query parameters.
    pub(super) fn query<T: JsonSchema>(mut self) -> Self {
        let schema = T::json_schema(&mut self.document.schemas).to_value();
        let parameters = self.fields["parameters"].as_array_mut().unwrap();
        for (name, field) in schema["properties"].as_object().unwrap() {
            let is_required = schema["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
            if !parameters.iter().any(|known| known["name"] == *name && known["in"] == "query") {
                parameters.push(json!({"name": name, "in": "query", "required": is_required, "schema": field}));
            }
        }
        self
    }

    /// Declares that the request's body is a `T` in JSON.
    pub(super) fn body<T: JsonSchema>(mut self) -> Self {
        self.fields["requestBody"] =
            json!({"required": true, "content": self.document.content::<T>("application/json")});
        self
    }

    /// Declares that the request's body is a tar archive.
    pub(super) fn archive(mut self) -> Self {
        self.fields["requestBody"] = json!({"required": true, "content": {"application/x-tar": {}}});
        self
    }

    /// Declares that the response is a `T` in JSON.
    pub(super) fn returns<T: JsonSchema>(mut self) -> Self {
        self.fields["responses"]["200"]["content"] = self.document.content::<T>("application/json");
        self
    }

    /// Declares that each line of the response is a `T` in JSON.
    pub(super) fn streams<T: JsonSchema>(mut self) -> Self {
        let content = self.document.content::<T>("application/x-ndjson");
        self.fields["responses"]["200"] =
            json!({"description": "A stream with one value per line.", "content": content});
        self
    }

    /// Declares that the connection changes from HTTP to a stream of bytes.
    pub(super) fn upgrades(mut self) -> Self {
        self.fields["responses"] = json!({"101": {"description": "The connection now carries the data."}});
        self
    }

    /// Declares that only managers call the route.
    pub(super) fn internal(mut self) -> Self {
        self.fields["description"] = json!("Only for calls from managers. Its format is private and may change.");
        self.fields["x-internal"] = json!(true);
        self
    }

    /// Adds the operation to the document.
    pub(super) fn add(mut self) {
        self.fields["responses"]["default"] = json!({"$ref": "#/components/responses/Error"});
        for method in self.methods {
            self.document.paths[&self.path][method] = self.fields.clone();
        }
    }
}

/// Puts each object or array on one line if it has a single entry, or if its entries are short.
fn join_short_values(json: &str) -> String {
    const ENTRIES_LEN_MAX: usize = 160;
    let mut lines: Vec<String> = Vec::new();
    let mut starts = Vec::new();
    for line in json.lines() {
        if line.trim_start().starts_with(['}', ']']) {
            let start: usize = starts.pop().unwrap();
            let entries = Vec::from_iter(lines[start + 1..].iter().map(|entry| entry.trim_start())).join(" ");
            if lines.len() == start + 2 || entries.len() <= ENTRIES_LEN_MAX {
                lines.truncate(start + 1);
                lines[start].extend([entries.as_str(), line.trim_start()]);
                continue;
            }
        } else if line.ends_with(['{', '[']) {
            starts.push(lines.len());
        }
        lines.push(line.to_owned());
    }
    lines.join("\n") + "\n"
}

#[test]
fn document_describes_the_current_routes() {
    let mut document = Document::new();
    super::describe_routes(&mut document);
    // Tabs and fewer lines keep the file below the repository's limit for its size.
    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"\t");
    document.finish().serialize(&mut serde_json::Serializer::with_formatter(&mut text, formatter)).unwrap();
    let text = join_short_values(str::from_utf8(&text).unwrap());
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");
    if std::env::var_os("SKEP_UPDATE_DOCS").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    assert!(std::fs::read_to_string(path).is_ok_and(|old| old == text), "update {path} with SKEP_UPDATE_DOCS=1");
}
