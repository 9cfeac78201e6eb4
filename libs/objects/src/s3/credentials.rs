//! Credentials from the environment, a profile or its `credential_process`. No network service is ever asked for them.

use super::profile::{Location, Profile, Section};
use crate::PlaceError;
use crate::os::{Threads, process};
use crate::progress::STALLED_AFTER;
use jiff::Timestamp;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, Mutex, quote};

/// Keys from a file are read again after this time, so that they can be rotated without a restart.
const REREAD_AFTER: Duration = Duration::from_secs(60);
/// Temporary credentials are renewed this long before they expire, or after half of their lifetime if that is later.
const RENEW_BEFORE: Duration = Duration::from_secs(300);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(50);
/// Settings with which the AWS tools would obtain other credentials than the profile's keys.
const UNSUPPORTED: [&str; 5] = ["role_arn", "web_identity_token_file", "sso_session", "sso_start_url", "login_session"];

pub(super) enum Source {
    Fixed(Arc<AwsCredential>),
    Profile(Location),
}

/// What a profile offers.
pub(super) enum Method {
    Keys(AwsCredential),
    Process(String),
}

impl Method {
    /// In the order of the AWS CLI: roles and SSO, the credentials file, the process, the config file.
    pub fn of(name: &str, profile: &Profile) -> Result<Self, PlaceError> {
        if let Some(setting) = UNSUPPORTED.into_iter().find(|setting| profile.get(setting).is_some()) {
            return Err(PlaceError::Setting {
                problem: format!("AWS profile {name:?} uses {setting}, which XSAN does not support"),
                advice: format!(
                    "set AWS_PROFILE to a new profile with this line: credential_process = aws configure \
                     export-credentials --profile {}",
                    quote::shell(name)
                ),
            });
        }
        if let Some(keys) = keys(name, &profile.credentials)? {
            return Ok(Self::Keys(keys));
        }
        if let Some(command) = profile.get("credential_process") {
            return Ok(Self::Process(command.to_owned()));
        }
        keys(name, &profile.config)?.map(Self::Keys).ok_or(PlaceError::Variable("AWS_ACCESS_KEY_ID"))
    }
}

fn keys(profile: &str, section: &Section) -> Result<Option<AwsCredential>, PlaceError> {
    let get = |name: &'static str| section.get(name).map(|value| header_value(name, value)).transpose();
    match (get("aws_access_key_id")?, get("aws_secret_access_key")?) {
        (Some(key_id), Some(secret_key)) => {
            Ok(Some(AwsCredential { key_id, secret_key, token: get("aws_session_token")? }))
        }
        (None, None) => Ok(None),
        _ => Err(PlaceError::Setting {
            problem: format!("AWS profile {profile:?} has only one of aws_access_key_id and aws_secret_access_key"),
            advice: "set both in the same file".into(),
        }),
    }
}

/// `object_store` panics if a value is not valid in a header.
pub(super) fn header_value(name: &'static str, value: &str) -> Result<String, PlaceError> {
    let value = xsan_env::input::plain(value);
    let value = value.trim();
    match value.chars().all(|char| char.is_ascii_graphic()) {
        true => Ok(value.to_owned()),
        false => Err(PlaceError::Character(name)),
    }
}

/// Runs a `credential_process`. Returns its credentials, and how long they are valid. Errors never quote its output.
fn run(command: &str, now_millis: u64) -> Result<(AwsCredential, Option<Duration>), String> {
    let words = shlex::split(command).unwrap_or_default();
    let (program, arguments) = words.split_first().ok_or("it is not a valid command line")?;
    let output = process::output(program, arguments, PROCESS_TIMEOUT).map_err(|error| format!("{program}: {error}"))?;
    let json = xsan_env::input::decode_text(&output).ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
    let json = json.ok_or_else(|| format!("{program} did not print JSON"))?;
    if json["Version"] != 1 {
        return Err(format!("the output of {program} lacks \"Version\": 1"));
    }
    let field = |name: &'static str| {
        let value = json[name].as_str().filter(|value| !value.is_empty());
        value.map(|value| header_value(name, value)).transpose().map_err(|error| error.to_string())
    };
    let required = |name| field(name)?.ok_or_else(|| format!("the output of {program} lacks {name}"));
    let (key_id, secret_key) = (required("AccessKeyId")?, required("SecretAccessKey")?);
    let credential = AwsCredential { key_id, secret_key, token: field("SessionToken")? };
    let Some(expiration) = json["Expiration"].as_str() else { return Ok((credential, None)) };
    let expires = expiration.parse::<Timestamp>().map_err(|_| "Expiration is not an RFC 3339 time")?;
    match u64::try_from(expires.as_millisecond()).ok().and_then(|millis| millis.checked_sub(now_millis)) {
        Some(left) => Ok((credential, Some(Duration::from_millis(left)))),
        None => Err(format!("the credentials from {program} expired at {expiration}")),
    }
}

#[derive(Clone)]
struct Cached {
    credential: Arc<AwsCredential>,
    renew_at: Moment,
    expires_at: Moment,
}

/// Supplies the credentials for each request, and renews them when a request finds them old.
pub(super) struct Provider(Arc<Inner>);

struct Inner {
    env: Env,
    source: Source,
    cached: Mutex<Option<Cached>>,
    /// Held by the thread that renews, even if its request was cancelled.
    renewing: Arc<tokio::sync::Mutex<()>>,
}

impl Provider {
    pub fn new(env: &Env, source: Source) -> Self {
        Self(Arc::new(Inner { env: env.clone(), source, cached: Mutex::default(), renewing: Arc::default() }))
    }

    async fn get(&self) -> io::Result<Arc<AwsCredential>> {
        let inner = &self.0;
        let location = match &inner.source {
            Source::Fixed(credential) => return Ok(Arc::clone(credential)),
            Source::Profile(location) => location,
        };
        if let Some(credential) = inner.cached_before(|cached| cached.renew_at) {
            return Ok(credential);
        }
        let guard = inner.env.timeout(STALLED_AFTER, Arc::clone(&inner.renewing).lock_owned()).await;
        let guard = guard.ok_or_else(|| io::Error::other("timed out waiting for AWS credentials"))?;
        if let Some(credential) = inner.cached_before(|cached| cached.renew_at) {
            return Ok(credential);
        }
        let (shared, location) = (Arc::clone(inner), location.clone());
        let renew = move |_: &dyn Fn()| {
            let _guard = guard;
            shared.renew(&location).map_err(|text| io::Error::new(io::ErrorKind::InvalidInput, text))
        };
        Threads::of_settings().run(&inner.env, STALLED_AFTER, renew).await?
    }
}

impl Inner {
    fn cached_before(&self, limit: fn(&Cached) -> Moment) -> Option<Arc<AwsCredential>> {
        let now = self.env.now();
        self.cached.lock().as_ref().filter(|cached| now < limit(cached)).map(|cached| Arc::clone(&cached.credential))
    }

    /// Blocks. After a failure, the previous credentials are used until they expire.
    fn renew(&self, location: &Location) -> Result<Arc<AwsCredential>, String> {
        let (loaded, now) = (self.load(location), self.env.now());
        let mut cached = self.cached.lock();
        let renewed = match (loaded, cached.take()) {
            (Ok(loaded), _) => loaded,
            (Err(error), Some(old)) if now < old.expires_at => {
                tracing::warn!(error, "cannot renew the S3 credentials; using the previous ones");
                Cached { renew_at: now.after(REREAD_AFTER).min(old.expires_at), ..old }
            }
            (Err(error), _) => return Err(error),
        };
        Ok(Arc::clone(&cached.insert(renewed).credential))
    }

    fn load(&self, location: &Location) -> Result<Cached, String> {
        let method = location.read().and_then(|profile| Method::of(&location.name, &profile));
        let now = self.env.now();
        let (credential, renew_after, lifetime) = match method.map_err(|error| error.to_string())? {
            Method::Keys(keys) => (keys, REREAD_AFTER, Duration::MAX),
            Method::Process(command) => {
                let failed = |why| format!("the credential_process of AWS profile {:?} failed: {why}", location.name);
                let (credential, lifetime) = run(&command, self.env.wall_millis()).map_err(failed)?;
                let lifetime = lifetime.unwrap_or(Duration::MAX);
                (credential, lifetime - RENEW_BEFORE.min(lifetime / 2), lifetime)
            }
        };
        Ok(Cached {
            credential: Arc::new(credential),
            renew_at: now.after(renew_after),
            expires_at: now.after(lifetime),
        })
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Provider")
    }
}

impl CredentialProvider for Provider {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async {
            self.get().await.map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "files of the test")]

    use super::*;

    #[tokio::test]
    async fn a_process_runs_once_until_its_credentials_are_due_and_may_fail_until_they_expire() {
        let path = std::env::temp_dir().join(format!("xsan-credentials-{}", std::process::id()));
        let set = |command: &str| std::fs::write(&path, format!("[p]\ncredential_process = {command}")).unwrap();
        let echo = |id: &str, year: u32| {
            let keys = format!(r#""AccessKeyId": "{id}", "SecretAccessKey": "hidden", "SessionToken": "t""#);
            set(&format!(r#"echo '{{"Version": 1, {keys}, "Expiration": "{year}-01-01T00:00:00+01:00"}}'"#));
        };
        let location = Location { name: "p".into(), credentials: Some(path.clone()), ..Location::default() };
        let provider = Provider::new(&xsan_env::OsRuntime::current(), Source::Profile(location));
        let get = async || provider.get().await.map_or_else(|error| error.to_string(), |keys| keys.key_id.clone());
        let age = |change: fn(&mut Cached)| change(provider.0.cached.lock().as_mut().unwrap());

        echo("first", 2200);
        assert_eq!(get().await, "first");
        echo("second", 2200);
        assert_eq!(get().await, "first");
        age(|cached| cached.renew_at = Moment(0));
        assert_eq!(get().await, "second");
        set("false");
        age(|cached| cached.renew_at = Moment(0));
        assert_eq!(get().await, "second");
        age(|cached| (cached.renew_at, cached.expires_at) = (Moment(0), Moment(0)));
        assert!(get().await.ends_with("failed: false: exit status: 1"));
        echo("third", 2001);
        assert!(get().await.contains("expired at 2001"));
        for (command, why) in [("echo hidden", "echo did not print JSON"), ("yes", "more than 1 MiB")] {
            set(command);
            assert!(get().await.ends_with(why), "{}", get().await);
        }
        std::fs::remove_file(path).unwrap();
    }
}
