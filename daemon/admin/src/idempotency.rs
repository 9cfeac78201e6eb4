//! Gives a request with an idempotency key one effect, on whichever hosts it is repeated (docs/design/management.md#repeated-requests).

use crate::cluster::Cluster;
use crate::commit::{Conditions, RUNNING_MILLIS};
use crate::handler::{Admin, Refusal, detached};
use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::receipts::{NewReceipt, RESPONSE_BYTES_MAX, Receipt, StoredResponse};
use raft_meta::{Batch, MetaState, Transaction};
use serde_json::Value;
use std::sync::Arc;
use xsan_access::tenants;
use xsan_api::client::{KEY_HEADER, REPLAYED_HEADER};
use xsan_api::operation::Rule;
use xsan_api::{ApiError, Caller, ErrorCode};
use xsan_audit::redact;
use xsan_cluster::ClusterError;
use xsan_types::ErrorKind::{Exists, Invalid};

const KEY_BYTES_MAX: usize = 128;
/// How long a receipt is kept.
const KEPT_MILLIS: u64 = 24 * 3_600_000;

/// Runs a change under its [`Conditions`].
pub(crate) async fn apply(admin: Admin, caller: Caller, request: Request, next: Next) -> Result<Response, Refusal> {
    if !request.extensions().get::<Rule>().is_some_and(Rule::is_change) {
        return Ok(next.run(request).await);
    }
    let tenant = caller.tenant.as_ref().map(|name| tenants::find(&admin.cluster.view(), name)).transpose()?;
    let (mut head, body) = request.into_parts();
    // For the guard of the route.
    head.extensions.insert(admin.clone());
    // The listener has already read and limited the body.
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let receipt = receipt_of(&*admin.cluster, &caller, tenant.as_ref().map_or(0, |it| it.id), &head, &body).await?;
    let conditions =
        Conditions::new(tenant.map(|tenant| tenant.quota), receipt.clone(), head.extensions.get().copied());
    let execution = Arc::clone(&conditions).apply_to(next.run(Request::from_parts(head, Body::from(body))));
    let Some(receipt) = receipt else { return Ok(conditions.respond(execution).await) };
    let cluster = Arc::clone(&admin.cluster);
    if let Some(response) = replay(&cluster.view(), &receipt)? {
        return Ok(response);
    }
    let shared = Arc::clone(&conditions);
    let finished = async move { Ok(finish(&*cluster, execution.await, &shared, receipt).await?) };
    conditions.respond(detached(admin, finished)).await
}

async fn receipt_of(
    cluster: &dyn Cluster,
    caller: &Caller,
    tenant: u64,
    head: &Parts,
    body: &[u8],
) -> Result<Option<NewReceipt>, Refusal> {
    let Some(key) = head.headers.get(KEY_HEADER) else { return Ok(None) };
    let is_valid = |key: &&str| (1..=KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(|it| it.is_ascii_graphic());
    let message = format!("an idempotency key must have 1 to {KEY_BYTES_MAX} visible ASCII characters");
    let key = key.to_str().ok().filter(is_valid).ok_or_else(|| ApiError::new(Invalid, message, "use a random UUID"))?;
    // A client may order the fields differently in each attempt.
    let mut fields: Value = serde_json::from_slice(body).unwrap_or_default();
    fields.sort_all_objects();
    // A later token of the same name may have other rights.
    let content = format!("{} {tenant} {} {} {fields}", caller.role, head.method, head.uri);
    // A stale view could lack the receipt.
    if !cluster.catch_up().await {
        return Err(raft_meta::MetaError::NoAnswer.into());
    }
    let (view, at_millis) = (cluster.view(), cluster.time().millis);
    let (caller, key, response) = (caller.to_string(), key.to_owned(), StoredResponse::Pending);
    let mut new = NewReceipt { caller, key, digest: digest(None, &content), at_millis, response };
    // The request may have a password, and the data disks have the receipt, but not the CA's key. Release 0.3.0 hashes without it.
    let is_older = matches!(view.record::<Receipt>(None, &new.name()), Ok(Some(old)) if old.digest == new.digest);
    if view.version() >= DEFAULTS_SINCE && !is_older {
        new.digest = digest(view.hosts.authority.as_ref().map(|authority| authority.key.as_str()), &content);
    }
    Ok(Some(new))
}

fn digest(secret: Option<&str>, content: &str) -> [u8; 16] {
    let key = secret.map(|secret| blake3::derive_key("xsan 1: digest of a request", secret.as_bytes()));
    let (mut hasher, mut digest) = (key.as_ref().map_or_else(blake3::Hasher::new, blake3::Hasher::new_keyed), [0; 16]);
    hasher.update(content.as_bytes()).finalize_xof().fill(&mut digest);
    digest
}

/// The response of an earlier execution, if there was one.
fn replay(view: &MetaState, new: &NewReceipt) -> Result<Option<Response>, ClusterError> {
    let Some(receipt) = view.record::<Receipt>(None, &new.name())? else { return Ok(None) };
    let (code, message, next_step) = match receipt.response {
        _ if receipt.digest != new.digest => (
            ErrorCode::KeyReused,
            "this idempotency key was used for a different request",
            "use a new key for each request",
        ),
        StoredResponse::Json(text) => {
            let response = stored_value(&text, receipt.created);
            return Ok(Some(([(REPLAYED_HEADER, "true")], Json(response)).into_response()));
        }
        StoredResponse::Withheld => (
            ErrorCode::ResponseWithheld,
            "this request has succeeded, but its response was secret or too large to be stored",
            "read the object; if it is a token, revoke it and create another one",
        ),
        StoredResponse::Pending if new.at_millis.abs_diff(receipt.at_millis) < RUNNING_MILLIS => {
            (ErrorCode::InProgress, "this request has not ended yet", "repeat it in a few seconds")
        }
        StoredResponse::Pending => (
            ErrorCode::OutcomeUnknown,
            "this request has begun, but has not reported its end",
            "it may or may not have taken effect; check the object, or execute the request again with a new key",
        ),
    };
    Err(ApiError::new(Exists, message, next_step).with_code(code).into())
}

/// A response is stored before the ID of its new object is known.
fn stored_value(text: &str, created: Option<u64>) -> Value {
    let mut response: Value = serde_json::from_str(text).unwrap_or_default();
    if let Some((id, created)) = response.get_mut("id").filter(|id| id.is_number()).zip(created) {
        *id = created.into();
    }
    response
}

/// Stores the response, unless the handler has done so with its effect.
async fn finish(
    cluster: &dyn Cluster,
    response: Response,
    conditions: &Conditions,
    new: NewReceipt,
) -> Result<Response, ClusterError> {
    let (name, mut batch, mut records) = (new.name(), Batch::default(), Transaction::default());
    if !response.status().is_success() && !conditions.has_receipt() {
        // It may have failed only because another execution came first.
        cluster.catch_up().await;
        return Ok(replay(&cluster.view(), &new)?.unwrap_or(response));
    }
    let ((head, body), view) = (response.into_parts(), cluster.view());
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let text = str::from_utf8(&body).ok().filter(|text| text.len() <= RESPONSE_BYTES_MAX && !redact::has_secret(text));
    let response = text.map_or(StoredResponse::Withheld, |text| StoredResponse::Json(text.to_owned()));
    match view.record::<Receipt>(None, &name)? {
        None if head.status.is_success() => batch.receipt = Some(NewReceipt { response, ..new }),
        Some(receipt) if receipt.response == StoredResponse::Pending && conditions.has_receipt() => {
            if head.status.is_success() {
                records.put(&view, None, &name, &Receipt { response, ..receipt });
            } else if head.status.is_client_error() {
                records.delete::<Receipt>(&view, None, &name);
            }
        }
        // The handler may have added warnings after its commit.
        Some(receipt) if head.status.is_success() && conditions.has_receipt() => {
            if let (StoredResponse::Json(stored), Some(text)) = (&receipt.response, text)
                && stored_value(stored, receipt.created) != stored_value(text, None)
            {
                records.put(&view, None, &name, &Receipt { response, ..receipt });
            }
        }
        _ => {}
    }
    batch.push(records);
    if batch != Batch::default()
        && let Err(error) = cluster.propose(batch.into()).await
    {
        // Without a receipt, a delayed execution could undo what the caller changes next.
        if !conditions.has_receipt() && !matches!(error, ClusterError::Meta(raft_meta::MetaError::Repeated)) {
            return Err(error);
        }
        tracing::info!(%error, "cannot store the response of a request with an idempotency key");
    }
    Ok(Response::from_parts(head, Body::from(body)))
}

/// Deletes some of the receipts that have expired. A transaction contains the old values, and must stay small.
pub(crate) fn expired(view: &MetaState, now_millis: u64) -> Transaction {
    let is_old = |receipt: &Receipt| now_millis.saturating_sub(receipt.at_millis) > KEPT_MILLIS;
    let mut records = Transaction::default();
    for (name, _) in view.records::<Receipt>(None).filter(|(_, it)| it.as_ref().is_ok_and(is_old)).take(32) {
        records.delete::<Receipt>(view, None, name);
    }
    records
}
