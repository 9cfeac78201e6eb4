//! Checks the pages of a listing. `object_store` takes any XML for a page, and any page without a token for the last one.

use hyper::{Method, Uri};
use reqwest::Url;
use xsan_types::ErrorKind;

/// A listing that does not show all objects, or does not end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadListing {
    #[error("the response is not a listing of objects")]
    Foreign,
    #[error("the server cut the listing short without a continuation token")]
    Truncated,
    #[error("the server repeats a page of the listing")]
    Repeated,
    #[error("the listing does not end")]
    Endless,
    #[error("the server does not support this request")]
    Unsupported,
}

impl BadListing {
    pub fn kind(self) -> ErrorKind {
        // A proxy may send its own page while the server is down.
        if self == Self::Foreign { ErrorKind::Unavailable } else { ErrorKind::Invalid }
    }
}

/// A request for one page.
pub(super) struct Page {
    token: Option<String>,
}

impl Page {
    /// `None` for any other request.
    pub fn requested_by(method: &Method, uri: &Uri) -> Option<Self> {
        let url = Url::parse(&uri.to_string()).ok().filter(|_| method == Method::GET)?;
        let parameter = |name: &str| url.query_pairs().find(|(key, _)| key == name).map(|(_, it)| it.into_owned());
        parameter("list-type").map(|_| Self { token: parameter("continuation-token") })
    }

    pub fn check(&self, body: &str) -> Result<(), BadListing> {
        let next = super::element(body, "NextContinuationToken").filter(|token| !token.is_empty());
        let is_truncated = super::element(body, "IsTruncated").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        match next {
            _ if !body.contains("ListBucket") => Err(BadListing::Foreign),
            None if is_truncated => Err(BadListing::Truncated),
            Some(next) if self.token.as_deref() == Some(next) => Err(BadListing::Repeated),
            _ => Ok(()),
        }
    }
}
