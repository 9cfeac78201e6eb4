//! API tokens (RFC 0058).

use crate::handler::{Answer, Routes};
use axum::Json;
use xsan_api::{Caller, Role};

pub(super) fn routes() -> Routes {
    Routes::new().get("/v1/whoami", Role::Viewer, "Show the caller's name and role", whoami)
}

async fn whoami(caller: Caller) -> Answer<Caller> {
    Ok(Json(caller))
}
