//! The web console.
#![forbid(unsafe_code)]

/// The pages of the console.
pub fn router(_: xsan_env::Env) -> axum::Router {
    axum::Router::new()
}
