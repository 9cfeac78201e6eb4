//! Serves the console below a path of a reverse proxy.
//!
//! The proxy removes that path from requests, and names it in `X-Forwarded-Prefix`. Pages are written as if they were at the root,
//! and the path is added to their links and redirects here.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION, REFRESH};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

const PREFIX_BYTES_MAX: usize = 256;

/// The path without a final slash; empty without a proxy. `None` if it is not a plain path, and could lead to another site.
pub(crate) fn of(headers: &HeaderMap) -> Option<&str> {
    let Some(value) = headers.get("x-forwarded-prefix") else { return Some("") };
    let prefix = value.to_str().ok()?.trim_end_matches('/');
    let is_segment = |text: &str| {
        !["", ".", ".."].contains(&text)
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
    };
    let mut segments = prefix.split('/');
    (prefix.len() <= PREFIX_BYTES_MAX && segments.next() == Some("") && segments.all(is_segment)).then_some(prefix)
}

/// The middleware of the console.
pub(crate) async fn apply(request: Request, next: Next) -> Response {
    let Some(prefix) = of(request.headers()).map(str::to_owned) else {
        let message = "X-Forwarded-Prefix must be a path such as /xsan, of letters, digits and -._~";
        return (StatusCode::BAD_REQUEST, message).into_response();
    };
    let response = next.run(request).await;
    if prefix.is_empty() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    for name in [LOCATION, REFRESH] {
        let target = head.headers.get(&name).and_then(|value| value.to_str().ok());
        if let Some(Ok(value)) = target.map(|text| HeaderValue::try_from(text.replacen('/', &format!("{prefix}/"), 1)))
        {
            head.headers.insert(name, value);
        }
    }
    if !head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return Response::from_parts(head, body);
    }
    let page = to_bytes(body, usize::MAX).await.unwrap_or_default();
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(with_prefix(&String::from_utf8_lossy(&page), &prefix)))
}

/// Templates escape every quotation mark in text and in values, so only real attributes match.
fn with_prefix(page: &str, prefix: &str) -> String {
    let add = |page: String, name: &str| page.replace(&format!(" {name}=\"/"), &format!(" {name}=\"{prefix}/"));
    ["href", "action", "formaction", "src"].into_iter().fold(page.to_owned(), add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use maud::html;

    #[test]
    fn only_a_plain_path_is_a_prefix() {
        let prefix = |text| {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-prefix", HeaderValue::from_static(text));
            of(&headers).map(str::to_owned)
        };
        assert_eq!(["/a/b/", "/"].map(prefix), [Some("/a/b".to_owned()), Some(String::new())]);
        for wrong in ["xsan", "//example.org", "/\\example.org", "/..", "/a\"b", "/a;b", "https://example.org"] {
            assert_eq!(prefix(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn links_get_the_prefix_and_text_does_not() {
        let text = " href=\"/text";
        let page =
            |root: &str| html! { a href={ (root) "/hosts" } title=(text) { (text) } a href="#main" {} }.into_string();
        assert_eq!(with_prefix(&page(""), "/xsan"), page("/xsan"));
    }
}
