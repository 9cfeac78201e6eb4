//! Error responses.

use axum::Json;
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use xsan_api::{ApiError, FORBIDDEN, UNAUTHENTICATED};

/// The response for an error. It also carries the error as an extension, so that middleware need not parse the body.
pub fn error(error: ApiError) -> Response {
    let status = match error.kind.as_str() {
        "invalid" => StatusCode::BAD_REQUEST,
        UNAUTHENTICATED => StatusCode::UNAUTHORIZED,
        FORBIDDEN => StatusCode::FORBIDDEN,
        "not_found" => StatusCode::NOT_FOUND,
        "exists" | "fenced" => StatusCode::CONFLICT,
        "no_space" => StatusCode::INSUFFICIENT_STORAGE,
        // HTTP clients repeat a 503 by themselves.
        "unavailable" if !error.retry => StatusCode::CONFLICT,
        "unavailable" | "closed" => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let mut response = (status, Json(&error)).into_response();
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response.extensions_mut().insert(error);
    response
}
