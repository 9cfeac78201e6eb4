//! Access to S3: settings as the AWS tools read them, credentials, and the HTTP client.

mod bucket;
mod client;
mod credentials;
mod listing;
mod profile;
mod refusal;
mod settings;
mod versions;

pub(crate) use client::Client;
pub(crate) use listing::BadListing;
pub(crate) use refusal::Refusal;
pub(crate) use settings::{Settings, Variables};

use self::bucket::Bucket;
use self::versions::Api;
use crate::{Background, Place, PlaceError, Remote};
use object_store::aws::{AmazonS3Builder, AwsCredentialProvider, Checksum};
use object_store::client::HttpClient;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};
use std::sync::Arc;
use xsan_env::Env;

/// Runs the requests to all buckets.
static REQUESTS: Background = Background::new("xsan-s3");

/// Sends no request, but blocks while it reads certificates.
pub(crate) fn open(
    env: &Env,
    bucket: &str,
    prefix: &str,
    settings: Settings,
    retries: u32,
) -> Result<Bucket, PlaceError> {
    let env = &REQUESTS.env(env);
    let place = || Place::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() };
    let (endpoint, is_virtual) = settings.endpoint_of(bucket)?;
    let client =
        Client::new(env, settings.proxy_for(&endpoint)?, settings.certificates()?, endpoint.scheme() == "https");
    let client = client.map_err(|error| PlaceError::Refused { place: place(), source: error.into() })?;
    let credentials: AwsCredentialProvider = Arc::new(credentials::Provider::new(env, settings.credentials));
    let endpoint = endpoint.as_str().trim_end_matches('/');
    let builder = AmazonS3Builder::new()
        .with_http_connector(client.clone())
        .with_bucket_name(bucket)
        .with_region(&settings.region)
        .with_endpoint(endpoint)
        .with_virtual_hosted_style_request(is_virtual)
        // Without a provider, `object_store` would ask the cloud's metadata service.
        .with_credentials(Arc::clone(&credentials))
        .with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() });
    let build = |builder: AmazonS3Builder| match builder.build() {
        Ok(store) => Ok(Arc::new(PrefixStore::new(store, prefix)) as Arc<dyn ObjectStore>),
        Err(error) => Err(PlaceError::Refused { place: place(), source: error.into() }),
    };
    // Buckets with Object Lock reject a PUT that has no checksum.
    let store = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
    let basic = build(builder.with_disable_bulk_delete(true))?;
    let api = Api {
        env: env.clone(),
        remote: Remote::new(store, env.clone(), retries).on_s3(client.clone(), basic),
        http: HttpClient::new(client),
        credentials,
        region: settings.region,
        bucket_url: if is_virtual { endpoint.to_owned() } else { format!("{endpoint}/{bucket}") },
        prefix: Path::from(prefix).parts().map(|part| format!("{}/", part.as_ref())).collect(),
    };
    Ok(Bucket(Arc::new(api)))
}

/// The text of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once("</")?.0.trim())
}

#[cfg(test)]
mod tests;
