//! The audit log.

use crate::handler::{Admin, Routes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;

pub(super) fn routes() -> Routes {
    Routes::new()
}

pub(super) async fn observe(_: Admin, request: Request, next: Next) -> Response {
    next.run(request).await
}
