//! Runs a form once, however often a double click submits it.

use axum::body::{Body, Bytes, to_bytes};
use axum::http::StatusCode;
use axum::http::response::Parts;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Env, Mutex};

/// The hidden field that tells the renderings of a form apart.
pub(crate) const FIELD: &str = "form";
/// How long a response is kept. It can contain a secret or a support bundle.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The session, the path and the fields of a submission.
pub(crate) type Key = (String, String, Vec<(String, String)>);
type Pending = Shared<oneshot::Receiver<(Parts, Bytes)>>;

/// The responses to the submissions that are running, or have just ended.
#[derive(Clone, Default)]
pub(crate) struct Submissions(Arc<Mutex<BTreeMap<Key, Pending>>>);

impl Submissions {
    /// The response to the first submission with this key. Its action continues when the browser drops it for the second.
    pub async fn once(&self, env: &Env, key: Key, action: impl Future<Output = Response> + Send + 'static) -> Response {
        let pending = match self.0.lock().entry(key) {
            Entry::Occupied(first) => first.get().clone(),
            Entry::Vacant(place) => {
                let ((sender, receiver), key) = (oneshot::channel(), place.key().clone());
                let (all, clock) = (self.clone(), env.clone());
                drop(env.spawn("console action", async move {
                    let (head, body) = action.await.into_parts();
                    drop(sender.send((head, to_bytes(body, usize::MAX).await.unwrap_or_default())));
                    clock.sleep(KEPT_FOR).await;
                    all.0.lock().remove(&key);
                }));
                place.insert(receiver.shared()).clone()
            }
        };
        match pending.await {
            Ok((head, body)) => Response::from_parts(head, Body::from(body)),
            Err(oneshot::Canceled) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}
