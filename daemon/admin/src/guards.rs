//! The guards that routes declare against requests that are delayed (docs/design/management.md#delayed-requests).

use crate::handler::{Admin, Refusal, detached, invalid};
use crate::lease::leased;
use crate::paths::Path;
use axum::Extension;
use axum::extract::{FromRequestParts, Request};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::MethodRouter;
use serde_json::Value;
use xsan_api::client::ADMISSIONS_HEADER;
use xsan_api::operation::{Guard, Rule};
use xsan_serving::guard;

/// Gives a handler the guard of its operation.
pub(crate) fn apply(rule: &Rule, route: MethodRouter<Admin>) -> MethodRouter<Admin> {
    let Some(guard) = rule.guard else { return route };
    route.route_layer(from_fn(move |Extension(admin), request, next| run(guard, admin, request, next)))
}

async fn run(guard: Guard, admin: Admin, request: Request, next: Next) -> Result<Response, Refusal> {
    let (mut head, body) = request.into_parts();
    let mut expected = None;
    if let Some(value) = head.headers.get(ADMISSIONS_HEADER).filter(|_| guard == Guard::Clients) {
        let Some(admissions) = value.to_str().ok().and_then(|value| value.parse().ok()) else {
            return invalid(format!("the header {ADMISSIONS_HEADER} must be a number"));
        };
        // The volume is the first parameter. The handler reports one that does not exist.
        let Path(names) = Path::<Value>::from_request_parts(&mut head, &admin).await?;
        let view = admin.cluster.view();
        let volume = names.get(0).unwrap_or(&names).as_str().and_then(|name| Some(view.volume_named(name)?.id));
        expected = volume.map(|it| guard::Guard::new(it, admissions));
    }
    let cluster = admin.cluster.clone();
    let execution = async move {
        let handled = async {
            let response = next.run(Request::from_parts(head, body));
            let Some(expected) = expected else { return Ok(response.await) };
            expected.check(&cluster.view())?;
            Ok(expected.apply_to(response).await)
        };
        Ok(leased(&*cluster, handled).await?)
    };
    match guard {
        Guard::Caller => execution.await,
        Guard::Clients => detached(admin, execution).await,
    }
}
