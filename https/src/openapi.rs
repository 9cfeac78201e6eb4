//! Generates the OpenAPI 3.1 document from the declared routes.

use crate::routes::{Routes, Rule, Types};
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};
use xsan_api::ApiError;

/// The document that describes `routes`.
#[must_use]
pub fn document<S: Clone + Send + Sync + 'static>(routes: &Routes<S>) -> Value {
    let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = "/components/schemas".into());
    let mut generator = settings.into_generator();
    let mut paths = json!({});
    for (rule, types) in routes.described() {
        paths[rule.path][rule.method.as_str().to_lowercase()] = operation(rule, types, &mut generator);
    }
    let error =
        json!({ "description": "An error", "content": json_content(generator.subschema_for::<ApiError>().into()) });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "XSAN admin API", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": generator.take_definitions(true),
            "responses": { "Error": error },
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "description": "An API token. The admin socket needs none." },
            },
        },
    })
}

fn json_content(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn operation(rule: &Rule, types: Types, generator: &mut SchemaGenerator) -> Value {
    let names = rule.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
    let mut parameters: Vec<Value> = names.map(in_path).collect();
    if let Some(query) = types.query {
        parameters.extend(query_parameters(query(generator).as_value()));
    }
    let content = match types.response {
        Some(response) => json_content(response(generator).into()),
        None => json!({ "text/plain": { "schema": { "type": "string" } } }),
    };
    let mut operation = json!({
        "operationId": operation_id(rule),
        "summary": rule.summary,
        "description": format!("Requires at least the role `{}`.", rule.role),
        "x-role": rule.role,
        "parameters": parameters,
        "responses": {
            "200": { "description": "Success", "content": content },
            "default": { "$ref": "#/components/responses/Error" },
        },
    });
    if let Some(request) = types.request {
        operation["requestBody"] = json!({ "required": true, "content": json_content(request(generator).into()) });
    }
    operation
}

/// One parameter for each field of a struct.
fn query_parameters(query: &Value) -> impl Iterator<Item = Value> {
    query["properties"].as_object().into_iter().flatten().map(move |(name, schema)| {
        let required = query["required"].as_array().is_some_and(|names| names.iter().any(|other| other == name));
        json!({ "name": name, "in": "query", "required": required, "schema": schema })
    })
}

/// For example `post_volumes_name_attach`. It does not depend on the summary, because generated clients name their functions so.
fn operation_id(rule: &Rule) -> String {
    let words = rule.path.trim_start_matches("/v1").split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty()).fold(rule.method.as_str().to_lowercase(), |id, word| id + "_" + word)
}
