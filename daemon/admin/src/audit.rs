//! Records requests in the audit log, and serves that log and the history of events (docs/design/security.md#audit-log).

use crate::handler::{Admin, Answer, Routes};
use crate::pages::check_limit;
use axum::Json;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use futures::future::join_all;
use percent_encoding::percent_decode_str;
use raft_meta::MetaState;
use xsan_api::op;
use xsan_api::operation::Rule;
use xsan_api::{
    ApiError, AuditEntry, AuditPage, AuditQuery, AuditResult, Caller, EventPage, EventQuery, FORBIDDEN, Origin, Role,
};
use xsan_audit::entries::{LOGIN_PATH, PROTECTED_HOURS};
use xsan_audit::{Attempt, history, redact};
use xsan_https::routes::admit;
use xsan_https::{Unauthenticated, response};
use xsan_types::{ErrorKind, VolumeId};

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::search_audit_log(), audit).serve(op::search_events(), events)
}

async fn audit(admin: Admin, Query(query): Query<AuditQuery>) -> Answer<AuditPage> {
    check_limit(query.limit)?;
    let page = admin.cluster.daemon()?.logs.audit.page(&query).await;
    let summary = |request: &String| {
        Some((request.clone(), op::ALL.iter().find(|rule| rule.matches(request))?.summary.to_owned()))
    };
    let summaries = page.entries.iter().filter_map(|entry| summary(&entry.request)).collect();
    Ok(Json(AuditPage { summaries, ..page }))
}

async fn events(admin: Admin, Query(query): Query<EventQuery>) -> Answer<EventPage> {
    check_limit(query.limit)?;
    Ok(Json(history::page(admin.cluster.events(), &query)))
}

/// Records a permitted change before and after its execution, and every refusal.
pub(super) async fn observe(admin: Admin, request: Request, next: Next) -> Response {
    let Ok(log) = admin.cluster.daemon().map(|daemon| &daemon.logs.audit) else { return next.run(request).await };
    let attempt = attempt(&request);
    let known = request.extensions().get::<Caller>().zip(request.extensions().get::<Rule>());
    let is_recorded = |(caller, rule): &(&Caller, &Rule)| {
        (rule.is_change() || rule.path == LOGIN_PATH) && admit(rule, caller).is_ok()
    };
    let Some(audited) = known.filter(is_recorded).map(|(_, rule)| rule.audited) else {
        let response = next.run(request).await;
        if let result @ (AuditResult::Denied | AuditResult::Unauthenticated) = result_of(response.status()) {
            log.record_refusal(attempt, result, &error_of(&response, false));
        }
        return response;
    };
    if !log.admits(&attempt) {
        let response = response::error(too_many_changes(&attempt.actor));
        log.record_refusal(attempt, AuditResult::Denied, &error_of(&response, false));
        return response;
    }
    let (head, body) = request.into_parts();
    // The listener has already read and limited the body.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let query = Query::try_from_uri(&head.uri).map(|Query(pairs)| pairs).unwrap_or_default();
    let (parameters, is_reduced) = redact::parameters(&body, query, audited);
    let has_secret = is_reduced || redact::has_secret(&attempt.request);
    let (mut pieces, is_complete) = redact::pieces(&parameters);
    let is_hidden = !is_complete && attempt.role < Some(Role::Admin);
    if is_hidden {
        pieces.truncate(1);
    }
    let count = pieces.len();
    let begun = pieces.into_iter().zip(1..).map(|(parameters, number): (String, usize)| {
        let part = if count > 1 { format!(" (part {number} of {count})") } else { String::new() };
        log.begin(Attempt { request: format!("{}{part}", attempt.request), parameters, ..attempt.clone() })
    });
    let entries = join_all(begun).await;
    let response = if is_hidden {
        let message = "the request is too long to be recorded in the audit log";
        response::error(ApiError::new(ErrorKind::Invalid, message, "split it, or use a token with the role admin"))
    } else {
        next.run(Request::from_parts(head, Body::from(body))).await
    };
    let result = result_of(response.status());
    let error = (result != AuditResult::Ok).then(|| error_of(&response, has_secret));
    let volume_id = response.extensions().get::<VolumeId>().map(|volume| volume.0);
    let finished = entries.into_iter().map(|entry| AuditEntry { volume_id, ..entry });
    join_all(finished.map(|entry| log.finish(entry, result, error.as_deref()))).await;
    response
}

fn too_many_changes(actor: &str) -> ApiError {
    let message = format!(
        "{actor} has used its share of the audit log, which keeps every change by an operator for {PROTECTED_HOURS} hours"
    );
    ApiError::of_kind(
        FORBIDDEN,
        message,
        "have an admin check its changes with `xsan audit`; then wait, or use another token",
    )
}

/// The volume that a path names. [`observe`] records it if the response carries it as an extension.
pub(super) fn volume_of(view: &MetaState, path: &str) -> Option<VolumeId> {
    let rest = path.strip_prefix("/v1/volumes/").or_else(|| path.strip_prefix("/v1/options/volume/"))?;
    let name = percent_decode_str(rest.split('/').next()?).decode_utf8_lossy();
    let name = crate::paths::volume(view, &Caller::local(None), &name).ok()?;
    Some(view.volume_named(&name)?.id)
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
        role: extensions.get::<Caller>().map(|caller| caller.role),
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
