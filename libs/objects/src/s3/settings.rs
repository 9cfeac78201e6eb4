//! The settings of S3, with the precedence of the AWS CLI: the environment, then the profile.

use super::credentials::{Method, Source, header_value};
use super::profile::{Location, Profile};
use crate::PlaceError;
use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use object_store::aws::AwsCredential;
use reqwest::{Certificate, Url};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use xsan_env::input;

/// Names a file with variables that override the environment. systemd drops the lines of its `EnvironmentFile` that have
/// `export`, a byte order mark or another encoding, so the unit sets this too.
const ENV_FILE: &str = "XSAN_S3_ENV_FILE";

/// Environment variables. An empty one counts as unset.
#[derive(Clone, Default)]
pub(crate) struct Variables(pub BTreeMap<String, String>);

impl Variables {
    /// Blocks: systemd sets no `HOME` for root's services, so the user database may be read.
    pub fn of_process() -> Self {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let home = std::env::home_dir().map(|home| ("HOME".into(), home.into()));
        Self(std::env::vars_os().chain(home).filter_map(text).collect())
    }

    /// Adds the variables of [`ENV_FILE`], if it exists. Blocks.
    fn with_file(mut self) -> Result<Self, PlaceError> {
        let Some(path) = self.get(&[ENV_FILE]) else { return Ok(self) };
        match input::read_text(path, input::SMALL_FILE_BYTES_MAX) {
            Ok(text) => self.0.extend(input::variables(&text)),
            // systemd can read a file that the daemon's user cannot.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            Err(error) => {
                let problem = format!("cannot read {path}: {error}");
                return Err(PlaceError::Setting { problem, advice: "correct the file".into() });
            }
        }
        Ok(self)
    }

    /// The first of `names` that is set, and its value.
    fn find(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        let value = |name: &str| self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
        names.iter().find_map(|&name| Some((name, value(name)?)))
    }

    fn get(&self, names: &[&'static str]) -> Option<&str> {
        self.find(names).map(|(_, value)| value)
    }

    /// Expands `~/`. `None` if there is no home directory.
    fn path(&self, text: &str) -> Option<PathBuf> {
        match text.strip_prefix("~/") {
            Some(rest) => Some(PathBuf::from(self.get(&["HOME"])?).join(rest)),
            None => Some(text.into()),
        }
    }

    fn keys(&self) -> Result<Option<AwsCredential>, PlaceError> {
        let get = |name| self.get(&[name]).map(|value| header_value(name, value)).transpose();
        let Some(key_id) = get("AWS_ACCESS_KEY_ID")? else { return Ok(None) };
        let secret_key = get("AWS_SECRET_ACCESS_KEY")?.ok_or(PlaceError::Variable("AWS_SECRET_ACCESS_KEY"))?;
        Ok(Some(AwsCredential { key_id, secret_key, token: get("AWS_SESSION_TOKEN")? }))
    }

    /// Blocks.
    fn profile(&self, has_keys: bool) -> Result<(Location, Profile), PlaceError> {
        let named = self.find(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]);
        let location = Location {
            name: named.map_or("default", |(_, name)| name).to_owned(),
            config: self.path(self.get(&["AWS_CONFIG_FILE"]).unwrap_or("~/.aws/config")),
            credentials: self.path(self.get(&["AWS_SHARED_CREDENTIALS_FILE"]).unwrap_or("~/.aws/credentials")),
            is_optional: has_keys && named.is_none(),
        };
        let profile = location.read()?;
        if let Some((variable, name)) = named.filter(|(_, name)| !profile.exists && *name != "default") {
            let shown = |path: &Option<PathBuf>, what: &str| {
                path.as_ref().map_or(what.into(), |path| path.display().to_string())
            };
            let problem = format!(
                "AWS profile {name:?} does not exist: there is no [{name}] in {} and no [profile {name}] in {}",
                shown(&location.credentials, "the credentials file"),
                shown(&location.config, "the config file")
            );
            return Err(PlaceError::Setting { problem, advice: format!("add the profile, or correct {variable}") });
        }
        Ok((location, profile))
    }
}

/// Whether the bucket's name is part of the host name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Addressing {
    Path,
    Virtual,
    /// Virtual for Amazon's endpoints, where the name allows it.
    Auto,
}

pub(crate) struct Settings {
    pub(super) region: String,
    pub(super) credentials: Source,
    endpoint: Option<String>,
    addressing: Addressing,
    ca_bundle: Option<PathBuf>,
    /// For the proxies.
    variables: Variables,
}

impl Settings {
    /// Blocks while it reads the profile.
    pub fn load(variables: Variables) -> Result<Self, PlaceError> {
        let variables = variables.with_file()?;
        let keys = variables.keys()?;
        let (location, profile) = variables.profile(keys.is_some())?;
        let credentials = match keys {
            Some(keys) => Source::Fixed(Arc::new(keys)),
            None if variables.get(&["AWS_WEB_IDENTITY_TOKEN_FILE"]).is_some() => {
                return Err(PlaceError::Setting {
                    problem: "AWS_WEB_IDENTITY_TOKEN_FILE is set, but XSAN does not support web identities".into(),
                    advice: "unset it, and use access keys or a profile with a credential_process".into(),
                });
            }
            None => Method::of(&location.name, &profile).map(|_| Source::Profile(location))?,
        };
        let setting = |names: &[&'static str], key: &'static str| {
            variables.find(names).or_else(|| Some((key, profile.get(key)?)))
        };
        let (name, region) =
            setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region").unwrap_or(("region", "us-east-1"));
        let ignores_endpoints = setting(&["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"], "ignore_configured_endpoint_urls")
            .is_some_and(|(_, value)| value.eq_ignore_ascii_case("true"));
        let endpoint = variables
            .get(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])
            .or_else(|| profile.services.get("s3.endpoint_url").map(String::as_str))
            .or_else(|| profile.get("endpoint_url"))
            // The form of the AWS CLI's endpoint plugin. Ignoring it would send the requests to Amazon.
            .or_else(|| profile.get("s3.endpoint_url"));
        let addressing = match setting(&["XSAN_S3_ADDRESSING_STYLE"], "s3.addressing_style") {
            None | Some((_, "path")) => Addressing::Path,
            Some((_, "virtual")) => Addressing::Virtual,
            Some((_, "auto")) => Addressing::Auto,
            Some((name, value)) => {
                let problem = format!("{name} has the invalid value {value:?}");
                return Err(PlaceError::Setting { problem, advice: "set it to path, virtual or auto".into() });
            }
        };
        let ca_bundle =
            setting(&["AWS_CA_BUNDLE"], "ca_bundle").map(|(_, path)| variables.path(path).unwrap_or(path.into()));
        let (region, endpoint) =
            (header_value(name, region)?, endpoint.filter(|_| !ignores_endpoints).map(str::to_owned));
        Ok(Self { region, credentials, endpoint, addressing, ca_bundle, variables })
    }

    /// The endpoint for a bucket, and whether its host name includes the bucket.
    pub(super) fn endpoint_of(&self, bucket: &str) -> Result<(Url, bool), PlaceError> {
        let text = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None if !self.region.chars().all(|char| char.is_ascii_alphanumeric() || char == '-') => {
                return Err(PlaceError::Character("the AWS region"));
            }
            None if self.region.starts_with("cn-") => format!("https://s3.{}.amazonaws.com.cn", self.region),
            None => format!("https://s3.{}.amazonaws.com", self.region),
        };
        // `object_store` panics at a URL that either parser rejects.
        let is_plain = |url: &Url| url.query().or(url.fragment()).is_none() && url.username().is_empty();
        let url = http_url(&text).filter(|url| is_plain(url) && text.parse::<Uri>().is_ok());
        let mut url = url.ok_or(PlaceError::Endpoint(text))?;
        let is_label =
            |extra: &str| bucket.chars().all(|char| matches!(char, 'a'..='z' | '0'..='9') || extra.contains(char));
        let is_virtual = match self.addressing {
            Addressing::Path => false,
            Addressing::Virtual => true,
            // Amazon's certificates do not cover names with dots.
            Addressing::Auto => self.endpoint.is_none() && is_label("-"),
        };
        if is_virtual {
            let host = url.domain().filter(|_| is_label("-.")).map(|domain| format!("{bucket}.{domain}"));
            if host.is_none_or(|host| url.set_host(Some(&host)).is_err()) {
                return Err(PlaceError::Setting {
                    problem: format!("bucket {bucket} and endpoint {url} do not form a valid host name"),
                    advice: "set XSAN_S3_ADDRESSING_STYLE=path".into(),
                });
            }
        }
        Ok((url, is_virtual))
    }

    /// The proxy for an endpoint, if one applies. Errors do not quote it, because it may contain a password.
    pub(super) fn proxy_for(&self, endpoint: &Url) -> Result<Option<Url>, PlaceError> {
        let names = match endpoint.scheme() {
            "https" => ["https_proxy", "HTTPS_PROXY"],
            _ => ["http_proxy", "HTTP_PROXY"],
        };
        let Some((name, proxy)) = self.variables.find(&names).filter(|_| !self.bypasses_proxy(endpoint)) else {
            return Ok(None);
        };
        let url = if proxy.contains("://") { http_url(proxy) } else { http_url(&format!("http://{proxy}")) };
        url.map(Some).ok_or_else(|| PlaceError::Setting {
            problem: format!("{name} is not the URL of an HTTP proxy"),
            advice: format!("set {name}=http://HOST:PORT; percent-encode a user name and password"),
        })
    }

    fn bypasses_proxy(&self, endpoint: &Url) -> bool {
        let port = format!(":{}", endpoint.port_or_known_default().unwrap_or_default());
        let entries = self.variables.get(&["no_proxy", "NO_PROXY"]).unwrap_or_default().split([',', ' ']);
        // The matcher knows no ports and no `*.domain`, and does not apply `*` to addresses.
        let entries = entries.map(|entry| entry.strip_suffix(&port).unwrap_or(entry).trim_start_matches("*."));
        let entries: Vec<&str> = entries.collect();
        let matcher = Matcher::builder().all("proxy").no(entries.join(",")).build_lossy();
        entries.contains(&"*") || endpoint.as_str().parse().is_ok_and(|uri| matcher.intercept(&uri).is_none())
    }

    /// The certificates of the CA bundle, if one is configured. Blocks.
    pub(super) fn certificates(&self) -> Result<Option<Vec<Certificate>>, PlaceError> {
        let Some(path) = &self.ca_bundle else { return Ok(None) };
        let invalid = |why: String| PlaceError::Setting {
            problem: format!("cannot use the CA bundle {}: {why}", path.display()),
            advice: "set AWS_CA_BUNDLE, or ca_bundle in the AWS profile, to a file with PEM certificates".into(),
        };
        let text = input::read_pem(path).map_err(|error| invalid(error.to_string()))?;
        match Certificate::from_pem_bundle(text.as_ref()) {
            Ok(certificates) if certificates.is_empty() => Err(invalid("it contains no PEM certificate".into())),
            Ok(certificates) => Ok(Some(certificates)),
            Err(_) => Err(invalid("a certificate in it is damaged".into())),
        }
    }
}

fn http_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok().filter(|url| text.contains("://") && matches!(url.scheme(), "http" | "https"))?;
    url.as_str().parse::<Uri>().is_ok().then_some(url)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "files of the test")]

    use super::*;

    fn load(variables: &str) -> Result<Settings, PlaceError> {
        let pairs = variables.split_whitespace().filter_map(|pair| pair.split_once('='));
        Settings::load(Variables(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    /// The access key or process, the region and the endpoint; or the error. Sends no request.
    fn resolved(variables: &str) -> String {
        let described = load(variables).and_then(|settings| {
            let key = match &settings.credentials {
                Source::Fixed(keys) => keys.key_id.clone(),
                Source::Profile(location) => match Method::of(&location.name, &location.read()?)? {
                    Method::Keys(keys) => keys.key_id + keys.token.as_deref().unwrap_or_default(),
                    Method::Process(command) => command,
                },
            };
            Ok(format!("{key} {} {}", settings.region, settings.endpoint_of("b")?.0))
        });
        described.unwrap_or_else(|error| error.to_string())
    }

    const KEYS: &str = "AWS_ACCESS_KEY_ID=env AWS_SECRET_ACCESS_KEY=s";

    #[test]
    fn the_environment_overrides_the_profile_as_in_the_aws_cli() {
        let home = std::env::temp_dir().join(format!("xsan-profiles-{}", std::process::id()));
        std::fs::create_dir_all(home.join(".aws")).unwrap();
        let keys = |id: &str| format!("aws_access_key_id = {id}\naws_secret_access_key = s\n");
        let config = format!(
            "[default]\nregion = r1\nendpoint_url = http://one.test\ncredential_process = unused\n\
             [profile tool]\ncredential_process = tool\nservices = s\nendpoint_url = http://one.test\n{0}\
             s3 =\n  addressing_style = virtual\n[services s]\ns3 =\n  endpoint_url = http://two.test\n\
             [profile role]\nrole_arn = a\n{0}[profile half]\naws_access_key_id = a\n[bare]\n{0}",
            keys("config")
        );
        std::fs::write(home.join(".aws/config"), config).unwrap();
        std::fs::write(home.join(".aws/credentials"), format!("[default]\n{}aws_session_token = +t", keys("file")))
            .unwrap();
        std::fs::write(home.join("other"), format!("[default]\n{}", keys("other"))).unwrap();
        std::fs::write(home.join("s3.env"), "\u{feff}export AWS_REGION=r3\r\n").unwrap();
        let cases = [
            (&*format!("XSAN_S3_ENV_FILE={}/s3.env", home.display()), "file+t r3 http://one.test/"),
            ("", "file+t r1 http://one.test/"),
            ("AWS_SHARED_CREDENTIALS_FILE=~/other AWS_DEFAULT_REGION=r2", "other r2 http://one.test/"),
            ("AWS_CONFIG_FILE=~/none AWS_ENDPOINT_URL=http://env.test", "file+t us-east-1 http://env.test/"),
            ("AWS_PROFILE=tool", "tool us-east-1 http://b.two.test/"),
            (&format!("AWS_PROFILE=tool {KEYS} XSAN_S3_ADDRESSING_STYLE=auto"), "env us-east-1 http://two.test/"),
            ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", "file+t r1 https://s3.r1."),
            ("AWS_PROFILE=tool AWS_ENDPOINT_URL_S3=http://127.0.0.1", "bucket b and endpoint http://127.0.0.1/ do not"),
            ("AWS_PROFILE=role", "AWS profile \"role\" uses role_arn"),
            ("AWS_PROFILE=half", "AWS profile \"half\" has only one"),
            ("AWS_PROFILE=bare", "AWS profile \"bare\" does not exist"),
            ("AWS_ACCESS_KEY_ID=env", "AWS_SECRET_ACCESS_KEY is not set"),
        ];
        for (variables, expected) in cases {
            let found = resolved(&format!("HOME={} {variables}", home.display()));
            assert!(found.starts_with(expected), "{variables}: {found}");
        }
        std::fs::remove_dir_all(home).unwrap();
        assert!(resolved("").starts_with("AWS_ACCESS_KEY_ID is not set"));
        for endpoint in ["127.0.0.1:9000", "localhost", "ftp://host", "https://", "http://h?x", "http://h:99999"] {
            assert!(
                resolved(&format!("{KEYS} AWS_ENDPOINT_URL={endpoint}")).contains("not a valid S3 endpoint"),
                "{endpoint}"
            );
        }
    }

    #[test]
    fn a_proxy_applies_by_scheme_unless_no_proxy_matches() {
        let proxy = |variables: &str, endpoint: &str| {
            let settings = load(&format!("{KEYS} HTTPS_PROXY=secure:1 HTTP_PROXY=http://plain {variables}")).unwrap();
            settings.proxy_for(&endpoint.parse().unwrap()).map(|url| url.map_or(String::new(), String::from))
        };
        assert_eq!(proxy("NO_PROXY=est,s3.test:1", "https://s3.test").unwrap(), "http://secure:1/");
        assert_eq!(proxy("", "http://s3.test").unwrap(), "http://plain/");
        for entry in ["*", "test", ".test", "*.test", "other,s3.test:443"] {
            assert_eq!(proxy(&format!("NO_PROXY={entry}"), "https://s3.test").unwrap(), "", "{entry}");
        }
        assert_eq!(proxy("no_proxy=127.0.0.0/8", "http://127.0.0.1:9000").unwrap(), "");
        let error = proxy("https_proxy=socks5://user:hidden@host", "https://s3.test").unwrap_err();
        assert_eq!(error.to_string(), "https_proxy is not the URL of an HTTP proxy");
    }
}
