//! Generates the OpenAPI 3.1 document from the declared routes.

mod plain;

use crate::routes::{Routes, Types};
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};
use xsan_api::ApiError;
use xsan_api::operation::Rule;

const SCHEMAS: &str = "/components/schemas";
const DESCRIPTION: &str = "A request is refused with status 400 if it has a field or a query parameter that this document \
                           does not list. Responses may gain fields, which clients must ignore.";

/// The document that describes `routes`.
pub fn document<S: Clone + Send + Sync + 'static>(routes: &Routes<S>) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = SCHEMAS.into());
    let settings = settings.with_transform(RecursiveTransform(plain::rewrite));
    let mut requests = settings.clone().with_transform(RecursiveTransform(close)).into_generator();
    let mut generator = settings.into_generator();
    let (mut paths, mut bodies) = (json!({}), Vec::new());
    for (rule, types) in routes.described() {
        let method = rule.method.to_lowercase();
        paths[rule.path][&method] = operation(rule, types, &mut generator);
        bodies.extend(types.request.map(|request| (rule.path, method, Value::from(request(&mut requests)))));
    }
    let error =
        json!({ "description": "An error", "content": json_content(generator.subschema_for::<ApiError>().into()) });
    let (mut schemas, of_requests) = (generator.take_definitions(true), requests.take_definitions(true));
    // A type that occurs in responses too needs a second schema, because only that of requests is closed.
    let differs = |name: &&String| schemas.get(*name).is_some_and(|open| *open != of_requests[*name]);
    let shared: Vec<String> = of_requests.keys().filter(differs).cloned().collect();
    for (name, schema) in of_requests {
        let name = if shared.contains(&name) { name + "Request" } else { name };
        schemas.insert(name, refer_to_requests(schema, &shared));
    }
    for (path, method, schema) in bodies {
        let name = schema["$ref"].as_str().and_then(|reference| reference.rsplit('/').next());
        let has_defaults = |body: &Value| body.get("required").is_none() && body["type"] == "object";
        let is_optional = method == "delete" && name.and_then(|name| schemas.get(name)).is_some_and(has_defaults);
        let content = json_content(refer_to_requests(schema, &shared));
        paths[path][method]["requestBody"] = json!({ "required": !is_optional, "content": content });
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "XSAN admin API", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": { "Error": error },
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "description": "An API token. The admin socket needs none." },
            },
        },
    })
}

/// Forbids unknown fields, unless the object is a map.
fn close(schema: &mut Schema) {
    if schema.get("type").is_some_and(|kind| kind == "object") && schema.get("additionalProperties").is_none() {
        schema.insert("additionalProperties".to_owned(), false.into());
    }
}

/// Redirects the references to `shared` types to their closed schemas.
fn refer_to_requests(value: Value, shared: &[String]) -> Value {
    let is_shared = |text: &str| shared.iter().any(|name| text == format!("#{SCHEMAS}/{name}"));
    match value {
        Value::String(text) if is_shared(&text) => Value::String(text + "Request"),
        Value::Array(items) => items.into_iter().map(|item| refer_to_requests(item, shared)).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(name, field)| (name, refer_to_requests(field, shared))).collect()
        }
        other => other,
    }
}

fn json_content(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn operation(rule: &Rule, types: Types, generator: &mut SchemaGenerator) -> Value {
    let names = rule.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = |name| json!({ "name": name, "in": "path", "required": true, "schema": path_schema(rule, name) });
    let mut parameters: Vec<Value> = names.map(in_path).collect();
    if let Some(query) = types.query {
        let mut schema = query(generator);
        RecursiveTransform(plain::rewrite).transform(&mut schema);
        parameters.extend(query_parameters(schema.as_value()));
    }
    if rule.is_change() {
        parameters.push(json!({
            "name": "Idempotency-Key", "in": "header", "required": false,
            "description": "A repetition with the same key returns the first response, and has no further effect.",
            "schema": { "type": "string", "pattern": "^[!-~]{1,128}$" },
        }));
    }
    let tenants =
        rule.tenant_role().map(|role| format!(" A tenant may use it for its own objects with the role `{role}`."));
    let content = match types.response {
        Some(response) => json_content(response(generator).into()),
        None if types.is_file => {
            json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
        }
        None => json!({ "text/plain": { "schema": { "type": "string" } } }),
    };
    json!({
        "operationId": operation_id(rule),
        "summary": rule.summary,
        "description": format!("Requires at least the role `{}`.{}", rule.role, tenants.unwrap_or_default()),
        "tags": [tag(rule.path)],
        "x-tenant-role": rule.tenant_role(),
        "x-role": rule.role,
        "parameters": parameters,
        "responses": {
            "200": { "description": "Success", "content": content },
            "default": { "$ref": "#/components/responses/Error" },
        },
    })
}

fn path_schema(rule: &Rule, parameter: &str) -> Value {
    match parameter {
        "scope" => json!({ "type": "string", "enum": ["volume", "pool", "policy"] }),
        "job" if rule.method == "PATCH" => json!({ "type": "string", "enum": ["moves", "scrub", "fetch"] }),
        "number" => json!({ "type": "string", "pattern": "^[0-9]{1,20}$" }),
        "name" | "snapshot" => json!({
            "type": "string", "pattern": format!("{}|^id:[v0-9@]+$", xsan_api::NAME_PATTERN),
            "description": "A name. A volume, snapshot, pool or node can also be given as `id:` and its ID.",
        }),
        _ => json!({ "type": "string", "pattern": "^[0-9a-f-]+$" }),
    }
}

/// Generators make one module of the operations with the same tag.
fn tag(path: &str) -> &'static str {
    const TAGS: [(&str, &[&str]); 8] = [
        ("backups", &["backup", "repositories"]),
        ("snapshots", &["snapshots"]),
        ("access", &["grants", "access", "clients", "tenants", "api-tokens", "whoami", "login"]),
        ("volumes", &["volumes", "trash"]),
        ("pools", &["pools", "policies", "schemes", "tiers", "reservable"]),
        ("nodes", &["nodes", "device", "tokens"]),
        ("jobs", &["jobs", "scrub"]),
        ("keys", &["keys", "certificates", "/ca"]),
    ];
    TAGS.iter().find(|(_, words)| words.iter().any(|word| path.contains(word))).map_or("cluster", |(tag, _)| tag)
}

/// One parameter for each field of a struct.
fn query_parameters(query: &Value) -> impl Iterator<Item = Value> {
    query["properties"].as_object().into_iter().flatten().map(move |(name, schema)| {
        let required = query["required"].as_array().is_some_and(|names| names.iter().any(|other| other == name));
        // A query omits a value; it cannot say null.
        let mut schema = schema["anyOf"].get(0).unwrap_or(schema).clone();
        if let Some(kind) = schema["type"].get(0).cloned() {
            schema["type"] = kind;
        }
        json!({ "name": name, "in": "query", "required": required, "schema": schema })
    })
}

/// For example `post_volumes_name_attach`. It does not depend on the summary, because generated clients name their functions so.
fn operation_id(rule: &Rule) -> String {
    let words = rule.path.trim_start_matches("/v1").split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty()).fold(rule.method.to_lowercase(), |id, word| id + "_" + word)
}
