//! The requests for versions and Object Lock, which `object_store` lacks. It still signs them.

use super::{BadListing, element};
use crate::{Inspected, Lock, LockMode, Remote, Version};
use base64::Engine;
use hyper::header::HeaderMap;
use hyper::{Method, Request};
use jiff::Timestamp;
use jiff::fmt::rfc2822;
use md5::{Digest, Md5};
use object_store::Error;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpRequestBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use xsan_env::Env;

/// What a signature escapes in a query, and in a path.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');
/// The most pages of one listing: 20 million versions.
const PAGES_MAX: usize = 20_000;

pub(crate) struct Api {
    /// Where the requests run.
    pub env: Env,
    pub remote: Remote,
    pub http: HttpClient,
    pub credentials: AwsCredentialProvider,
    pub region: String,
    /// Without a final slash.
    pub bucket_url: String,
    /// What all keys begin with: empty, or with a final slash.
    pub prefix: String,
}

struct Response {
    is_found: bool,
    headers: HeaderMap,
    body: String,
}

/// The parameters that request the next page.
type Markers = Vec<(&'static str, String)>;

fn generic(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "S3", source: source.into() }
}

impl Api {
    /// A request for an object, or for the bucket.
    async fn send(
        &self,
        method: Method,
        name: Option<&str>,
        query: &[(&str, String)],
        headers: &[(&str, String)],
        body: &str,
    ) -> Result<Response, Error> {
        let mut url = self.bucket_url.clone();
        if let Some(name) = name {
            url = format!("{url}/{}", utf8_percent_encode(&format!("{}{name}", self.prefix), IN_PATH));
        }
        for (number, (key, value)) in query.iter().enumerate() {
            url = format!("{url}{}{key}={}", if number == 0 { '?' } else { '&' }, utf8_percent_encode(value, IN_QUERY));
        }
        let request = Request::builder().method(method).uri(url);
        let request = headers.iter().fold(request, |request, (key, value)| request.header(*key, value));
        let mut request = request.body(HttpRequestBody::from(body.to_owned())).map_err(generic)?;
        let credential = self.credentials.get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(&mut request, None)?;
        let (parts, body) = self.http.execute(request).await.map_err(generic)?.into_parts();
        let body = String::from_utf8_lossy(&body.bytes().await.map_err(generic)?).into_owned();
        Ok(Response { is_found: parts.status.is_success(), headers: parts.headers, body })
    }

    pub async fn list(&self, start: &str) -> Result<Vec<Version>, Error> {
        let (mut versions, mut markers, mut seen) = (Vec::new(), Markers::new(), BTreeSet::new());
        while seen.len() < PAGES_MAX {
            markers.extend([("prefix", format!("{}{start}", self.prefix)), ("versions", String::new())]);
            let response = self.send(Method::GET, None, &markers, &[], "").await?;
            let Some(next) = page(&response.body, &self.prefix, &mut versions).map_err(generic)? else {
                versions.retain(|(version, _)| version.name.starts_with(start));
                // Some servers list the delete markers apart, and dates may be in whole seconds.
                versions.sort_by_cached_key(|(it, is_latest)| (it.name.clone(), Reverse((*is_latest, it.written_at))));
                return Ok(versions.into_iter().map(|(version, _)| version).collect());
            };
            if !seen.insert(next.clone()) {
                return Err(generic(BadListing::Repeated));
            }
            markers = next;
        }
        Err(generic(BadListing::Endless))
    }

    pub async fn inspect(&self, name: &str, id: Option<String>) -> Result<Inspected, Error> {
        let query = Vec::from_iter(id.map(|id| ("versionId", id)));
        let Response { is_found, headers, .. } = self.send(Method::HEAD, Some(name), &query, &[], "").await?;
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let mode = [LockMode::Governance, LockMode::Compliance]
            .into_iter()
            .find(|&mode| header("x-amz-object-lock-mode") == Some(word(mode)));
        let until = header("x-amz-object-lock-retain-until-date").and_then(millis);
        let now = header("date").and_then(|date| rfc2822::DateTimeParser::new().parse_timestamp(date).ok());
        Ok(Inspected {
            is_known: is_found || header("x-amz-delete-marker") == Some("true"),
            lock: mode.zip(until).map(|(mode, until)| Lock { mode, until }),
            now: now.and_then(|now| now.as_millisecond().try_into().ok()),
        })
    }

    pub async fn lock(&self, version: &Version, lock: Lock, bypass: bool) -> Result<(), Error> {
        let until = i64::try_from(lock.until)
            .ok()
            .and_then(|millis| Timestamp::from_millisecond(millis).ok())
            .unwrap_or_default();
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{}</Mode>\
             <RetainUntilDate>{until:.3}</RetainUntilDate></Retention>",
            word(lock.mode)
        );
        let mut headers = vec![
            ("content-md5", base64::engine::general_purpose::STANDARD.encode(Md5::digest(&body))),
            ("content-type", "application/xml".to_owned()),
        ];
        headers.extend(bypass.then(|| ("x-amz-bypass-governance-retention", "true".to_owned())));
        let query = [("retention", String::new()), ("versionId", version.id.clone())];
        match self.send(Method::PUT, Some(&version.name), &query, &headers, &body).await?.is_found {
            true => Ok(()),
            false => Err(Error::NotFound { path: version.name.clone(), source: "the version does not exist".into() }),
        }
    }

    pub async fn delete(&self, version: &Version) -> Result<(), Error> {
        self.send(Method::DELETE, Some(&version.name), &[("versionId", version.id.clone())], &[], "").await.map(drop)
    }

    pub async fn locks_by_default(&self) -> Result<bool, Error> {
        let body = self.send(Method::GET, None, &[("object-lock", String::new())], &[], "").await?.body;
        if element(&body, "ObjectLockEnabled") != Some("Enabled") {
            return Err(generic(BadListing::Unsupported));
        }
        Ok(element(&body, "Mode").is_some_and(|mode| !mode.is_empty()))
    }
}

fn word(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "GOVERNANCE",
        LockMode::Compliance => "COMPLIANCE",
    }
}

fn millis(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

/// Adds the versions in a page, each with whether it is the latest. Returns `None` for the last page.
fn page(xml: &str, prefix: &str, versions: &mut Vec<(Version, bool)>) -> Result<Option<Markers>, BadListing> {
    fn field<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
        node.children().find(|child| child.tag_name().name() == name)?.text()
    }
    let is_set = |node, name| field(node, name).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let document = roxmltree::Document::parse(xml.trim_start()).map_err(|_| BadListing::Unsupported)?;
    let root = document.root_element();
    if !root.tag_name().name().contains("Versions") {
        return Err(BadListing::Unsupported);
    }
    for node in root.children().filter(|node| matches!(node.tag_name().name(), "Version" | "DeleteMarker")) {
        let version = || {
            let has_content = node.tag_name().name() == "Version";
            Some(Version {
                name: field(node, "Key")?.strip_prefix(prefix)?.to_owned(),
                id: field(node, "VersionId").unwrap_or("null").to_owned(),
                bytes: if has_content { Some(field(node, "Size")?.parse().ok()?) } else { None },
                written_at: millis(field(node, "LastModified")?)?,
            })
        };
        versions.push((version().ok_or(BadListing::Unsupported)?, is_set(node, "IsLatest")));
    }
    if !is_set(root, "IsTruncated") {
        return Ok(None);
    }
    let mut markers = vec![("key-marker", field(root, "NextKeyMarker").ok_or(BadListing::Truncated)?.to_owned())];
    markers.extend(field(root, "NextVersionIdMarker").map(|id| ("version-id-marker", id.to_owned())));
    Ok(Some(markers))
}
