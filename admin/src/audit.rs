//! Records requests in the audit log, and serves that log and the history of events (RFC 0059).

use crate::handler::{Admin, Answer, Routes, invalid};
use axum::Json;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use percent_encoding::percent_decode_str;
use xsan_api::{ApiError, AuditPage, AuditQuery, AuditResult, Caller, EventPage, EventQuery, Origin, PAGE_MAX, Role};
use xsan_audit::{Attempt, history, redact};
use xsan_cluster::ClusterError;
use xsan_https::{Rule, Unauthenticated};

pub(super) fn routes() -> Routes {
    Routes::new().get("/v1/audit", Role::Admin, "Search the audit log", audit).get(
        "/v1/events/history",
        Role::Viewer,
        "Search the events of this node",
        events,
    )
}

fn check_limit(limit: Option<usize>) -> Result<(), ClusterError> {
    match limit {
        Some(limit) if !(1..=PAGE_MAX).contains(&limit) => invalid(format!("the limit must be from 1 to {PAGE_MAX}")),
        _ => Ok(()),
    }
}

async fn audit(admin: Admin, Query(query): Query<AuditQuery>) -> Answer<AuditPage> {
    check_limit(query.limit)?;
    let Some(log) = admin.cluster.audit() else { return invalid("this process has no audit log") };
    Ok(Json(log.page(&query).await))
}

async fn events(admin: Admin, Query(query): Query<EventQuery>) -> Answer<EventPage> {
    check_limit(query.limit)?;
    Ok(Json(history::page(admin.cluster.events(), &query)))
}

/// Records a permitted change before and after its execution, and every refusal.
pub(super) async fn observe(admin: Admin, request: Request, next: Next) -> Response {
    let Some(log) = admin.cluster.audit() else { return next.run(request).await };
    let mut attempt = attempt(&request);
    let known = request.extensions().get::<Caller>().zip(request.extensions().get::<Rule>());
    if !known.is_some_and(|(caller, rule)| rule.is_change() && caller.role >= rule.role) {
        let response = next.run(request).await;
        if let result @ (AuditResult::Denied | AuditResult::Unauthenticated) = result_of(response.status()) {
            log.record_refusal(attempt, result, &error_of(&response, false));
        }
        return response;
    }
    let (head, body) = request.into_parts();
    // The listener has already read and limited the body.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let (parameters, is_reduced) = redact::parameters(&body);
    let has_secret = is_reduced || redact::has_secret(&attempt.request);
    attempt.parameters = parameters;
    let entry = log.begin(attempt).await;
    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    let result = result_of(response.status());
    let error = (result != AuditResult::Ok).then(|| error_of(&response, has_secret));
    log.finish(entry, result, error.as_deref()).await;
    response
}

fn attempt(request: &Request) -> Attempt {
    let extensions = request.extensions();
    let origin = extensions.get::<Origin>();
    let via = match origin {
        Some(origin) if origin.is_console => "console",
        Some(origin) if origin.is_tls => "https",
        Some(origin) if origin.address.is_some() => "http",
        _ => "socket",
    };
    let invalid_token = || extensions.get::<Unauthenticated>()?.token.as_ref().map(|name| format!("token {name}"));
    let actor = extensions.get::<Caller>().map(ToString::to_string).or_else(invalid_token);
    Attempt {
        via,
        actor: actor.unwrap_or_else(|| "anonymous".to_owned()),
        address: origin.and_then(|origin| origin.address).map(|address| address.to_string()),
        request: format!("{} {}", request.method(), percent_decode_str(request.uri().path()).decode_utf8_lossy()),
        parameters: String::new(),
    }
}

fn result_of(status: StatusCode) -> AuditResult {
    match status {
        StatusCode::UNAUTHORIZED => AuditResult::Unauthenticated,
        StatusCode::FORBIDDEN => AuditResult::Denied,
        _ if status.is_success() => AuditResult::Ok,
        _ => AuditResult::Failed,
    }
}

/// A message can quote the request. It is recorded only if the request had no secret.
fn error_of(response: &Response, has_secret: bool) -> String {
    match response.extensions().get::<ApiError>() {
        Some(error) if has_secret => error.kind.clone(),
        Some(error) => format!("{}: {}", error.kind, error.message),
        None => response.status().to_string(),
    }
}
