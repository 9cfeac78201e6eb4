//! Refuses a request that has anything which its handler would ignore or misread. The check uses the schemas of the route's types,
//! so it covers every route, and responses that share those types can still grow.

mod json;
mod shape;

use super::{MakeSchema, Types};
use crate::response;
use axum::body::{Body, to_bytes};
use axum::extract::{Query, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Method, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};
use xsan_api::ApiError;
use xsan_types::ErrorKind;

/// The middleware of a route with these types.
pub(super) async fn check(State(types): State<Types>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    // The listener has already read and limited the body.
    let Ok(mut body) = to_bytes(body, usize::MAX).await else { return refusal("cannot read the request") };
    // Many clients cannot send a body with DELETE. Elsewhere an empty object can remove a setting, so it must be explicit.
    if body.is_empty() && head.method == Method::DELETE {
        body = "{}".into();
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    if let Err(message) = check_query(types.query, &head.uri).and_then(|()| check_body(types.request, &body)) {
        return refusal(&message);
    }
    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    if !response.status().is_client_error() || response.extensions().get::<ApiError>().is_some() {
        return response;
    }
    // An extractor has rejected the request, in plain text with the path of the field.
    let status = response.status();
    let text = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    (status, refusal(&String::from_utf8_lossy(&text))).into_response()
}

fn refusal(message: &str) -> Response {
    let next_step = "nothing was changed; GET /v1/openapi.json lists the fields that this daemon accepts";
    response::error(ApiError::new(ErrorKind::Invalid, message, next_step))
}

/// A route without a type takes no fields.
fn schema_of(make: Option<MakeSchema>) -> Value {
    let Some(make) = make else { return json!({ "type": "object" }) };
    make(&mut SchemaSettings::draft2020_12().with(|it| it.inline_subschemas = true).into_generator()).into()
}

fn check_query(make: Option<MakeSchema>, uri: &Uri) -> Result<(), String> {
    if uri.query().is_none() {
        return Ok(());
    }
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|error| error.body_text())?;
    let schema = schema_of(make);
    match pairs.iter().find(|(name, _)| schema["properties"].get(name).is_none()) {
        Some((name, _)) => Err(shape::unknown("query parameter", name, &schema)),
        None => Ok(()),
    }
}

fn check_body(make: Option<MakeSchema>, body: &[u8]) -> Result<(), String> {
    if body.is_empty() {
        return Ok(());
    }
    let value = json::parse(body).map_err(|error| format!("the body is not valid JSON: {error}"))?;
    if !value.is_object() {
        let found = if value.is_array() { ", not an array" } else { "" };
        return Err(format!("the body must be a JSON object with named fields{found}"));
    }
    shape::check(&schema_of(make), &value, "")
}
