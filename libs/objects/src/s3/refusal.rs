//! What an S3 server says when it does not do what it was asked.

use hyper::StatusCode;
use xsan_types::ErrorKind;

/// Longest part of an answer that people are shown.
const SHOWN_CHARS: usize = 300;

/// An answer that is an error.
#[derive(Debug, thiserror::Error)]
#[error("the server returned {status}{}{message}", if message.is_empty() { "" } else { ": " })]
pub(crate) struct Refusal {
    status: StatusCode,
    /// As `AccessDenied`; empty if it named none.
    code: String,
    message: String,
}

impl Refusal {
    /// `None` for answers that `object_store` must see: they say whether an object is there.
    pub fn of(status: StatusCode, body: &[u8]) -> Option<Self> {
        let body = String::from_utf8_lossy(body);
        let code = element(&body, "Code");
        let names_object = match status {
            // Anything else is about the bucket, or is the page of a proxy. The response to HEAD has no body.
            StatusCode::NOT_FOUND => body.is_empty() || matches!(code.as_str(), "NoSuchKey" | "NotFound"),
            StatusCode::PRECONDITION_FAILED | StatusCode::NOT_MODIFIED => true,
            _ => status.is_success(),
        };
        (!names_object).then(|| Self::new(status, &body))
    }

    /// A request to delete several objects succeeds with a list of those that were not deleted. This is the first of them.
    pub fn of_delete(body: &str) -> Option<Self> {
        let error = body.split("<Error>").skip(1).find(|error| element(error, "Code") != "NoSuchKey")?;
        let status = match element(error, "Code").as_str() {
            "InternalError" | "SlowDown" | "ServiceUnavailable" => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::FORBIDDEN,
        };
        Some(Self::new(status, error))
    }

    fn new(status: StatusCode, body: &str) -> Self {
        let code = element(body, "Code");
        let message = [code.clone(), element(body, "Message")];
        let message = message.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ");
        Self { status, code, message }
    }

    pub fn kind(&self) -> ErrorKind {
        // Ceph has a code for a full bucket. Garage has only a phrase, which no name of a bucket or an object of XSAN can contain.
        let speaks_of_quota = self.code.contains("Quota") || self.message.contains(" quota is reached");
        match self.status {
            StatusCode::INSUFFICIENT_STORAGE => ErrorKind::NoSpace,
            StatusCode::FORBIDDEN if speaks_of_quota => ErrorKind::NoSpace,
            // A conflict means that another request for the object was running.
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS | StatusCode::CONFLICT => {
                ErrorKind::Unavailable
            }
            _ if self.is_foreign() => ErrorKind::Unavailable,
            // S3 says so with 400 when a body came too slowly.
            StatusCode::BAD_REQUEST if self.code == "RequestTimeout" => ErrorKind::Unavailable,
            StatusCode::NOT_IMPLEMENTED => ErrorKind::Invalid,
            status if status.is_server_error() => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid,
        }
    }

    /// Whether something other than an S3 server has responded, such as a proxy without a backend.
    pub fn is_foreign(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.code.is_empty()
    }

    /// Whether the server may not support the deletion of several objects in one request.
    pub fn may_be_of_bulk_delete(&self) -> bool {
        matches!(self.status, StatusCode::BAD_REQUEST | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED)
    }

    /// Whether the range that was asked for lies behind the end of the object.
    pub fn is_of_range(&self) -> bool {
        self.status == StatusCode::RANGE_NOT_SATISFIABLE
    }

    pub fn is_of_archive(&self) -> bool {
        self.code == "InvalidObjectState"
    }

    /// Whether the server may not support `x-amz-checksum-sha256`. A checksum that does not match has other codes.
    pub fn may_be_of_checksum_header(&self) -> bool {
        let is_invalid = matches!(self.code.as_str(), "InvalidArgument" | "InvalidRequest");
        self.is_of_unknown_feature() || (self.status == StatusCode::BAD_REQUEST && is_invalid)
    }

    /// Whether the server does not know what it was asked for, such as a condition.
    pub fn is_of_unknown_feature(&self) -> bool {
        self.status == StatusCode::NOT_IMPLEMENTED
    }
}

/// The text of an element, fit to be shown.
fn element(xml: &str, name: &str) -> String {
    let text = super::element(xml, name).unwrap_or_default();
    text.chars().filter(|char| !char.is_control()).take(SHOWN_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u16, code: &str) -> Option<Refusal> {
        let body = format!("<Error><Code>{code}</Code><Message>So it is.\n</Message></Error>");
        Refusal::of(StatusCode::from_u16(status).unwrap(), body.as_bytes())
    }

    #[test]
    fn what_a_server_says_tells_whether_to_wait() {
        let kind = |status, code| refusal(status, code).unwrap().kind();
        assert_eq!(kind(503, "SlowDown"), ErrorKind::Unavailable);
        assert_eq!(kind(500, "InternalError"), ErrorKind::Unavailable);
        assert_eq!(kind(400, "RequestTimeout"), ErrorKind::Unavailable);
        assert_eq!(kind(403, "AccessDenied"), ErrorKind::Invalid);
        assert_eq!(kind(301, "PermanentRedirect"), ErrorKind::Invalid);
        assert_eq!(kind(404, "NoSuchBucket"), ErrorKind::Invalid);
        assert_eq!(kind(409, "OperationAborted"), ErrorKind::Unavailable);
        let page = Refusal::of(StatusCode::NOT_FOUND, b"404 page not found");
        assert_eq!(page.map(|page| page.kind()), Some(ErrorKind::Unavailable));
        assert_eq!(kind(403, "QuotaExceeded"), ErrorKind::NoSpace);
        let denied = |message| Refusal::new(StatusCode::FORBIDDEN, &format!("<Message>{message}</Message>")).kind();
        assert_eq!(denied("Forbidden: Bucket size quota is reached, maximum total size: 5"), ErrorKind::NoSpace);
        assert_eq!(denied("no permission for bucket quotations"), ErrorKind::Invalid);
        assert_eq!(kind(507, "XMinioStorageFull"), ErrorKind::NoSpace);
        assert!(refusal(404, "NoSuchKey").is_none() && refusal(412, "PreconditionFailed").is_none());
    }

    #[test]
    fn people_are_shown_what_it_says() {
        let text = refusal(403, "AccessDenied").unwrap().to_string();
        assert_eq!(text, "the server returned 403 Forbidden: AccessDenied: So it is.");
        let empty = Refusal::of(StatusCode::BAD_GATEWAY, b"").unwrap().to_string();
        assert_eq!(empty, "the server returned 502 Bad Gateway");
    }
}
