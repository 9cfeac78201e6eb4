//! Cookies and the defences against requests from other sites.
//!
//! The session cookie holds the user's API token, so the console keeps no state, and a session ends when its token does.

use axum::http::header::{COOKIE, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderValue};
use cookie::{Cookie, SameSite};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::hmac;

/// Browsers drop a cookie of more than 4096 bytes, and percent-encoding can triple a text.
const VALUE_BYTES_MAX: usize = 1300;

/// The cookies of the console.
#[derive(Clone, Copy)]
pub(crate) enum Slot {
    /// The page that was requested before a login.
    Target,
    /// The API token.
    Session,
    /// The result of an action, for the page that follows it.
    Notice,
}

/// The cookies of one request.
#[derive(Clone)]
pub(crate) struct Jar {
    headers: HeaderMap,
    is_tls: bool,
}

impl Jar {
    pub(crate) fn new(headers: &HeaderMap, is_tls: bool) -> Self {
        Self { headers: headers.clone(), is_tls }
    }

    /// Browsers share cookies between the ports of a host, so the name includes the port.
    fn name(&self, slot: Slot) -> String {
        let port = header(&self.headers, HOST.as_str()).and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
        let slot = match slot {
            Slot::Session => "session",
            Slot::Notice => "notice",
            Slot::Target => "target",
        };
        // Browsers accept `__Host-` only for the root.
        let scope = if self.path() == "/" { "__Host-" } else { "__Secure-" };
        format!("{}xsan-{slot}-{}", if self.is_tls { scope } else { "" }, port.unwrap_or(0))
    }

    /// Other applications behind the same proxy must not receive the token.
    fn path(&self) -> String {
        format!("{}/", crate::prefix::of(&self.headers).unwrap_or_default())
    }

    pub(crate) fn get(&self, slot: Slot) -> Option<String> {
        let name = self.name(slot);
        let lines = self.headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
        let cookie = lines.flat_map(Cookie::split_parse).flatten().find(|cookie| cookie.name() == name)?;
        Some(percent_decode_str(cookie.value()).decode_utf8_lossy().into_owned()).filter(|value| !value.is_empty())
    }

    /// The `Set-Cookie` header that stores the start of `value`, or removes the cookie if `value` is empty.
    pub(crate) fn set(&self, slot: Slot, value: &str) -> HeaderValue {
        let kept: String = value.char_indices().take_while(|(at, _)| *at < VALUE_BYTES_MAX).map(|(_, c)| c).collect();
        let cookie = Cookie::build((self.name(slot), utf8_percent_encode(&kept, NON_ALPHANUMERIC).to_string()));
        let mut cookie =
            cookie.path(self.path()).http_only(true).same_site(SameSite::Strict).secure(self.is_tls).build();
        if value.is_empty() {
            cookie.make_removal();
        }
        HeaderValue::from_str(&cookie.to_string()).expect("the name and the encoded value are ASCII")
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Whether the browser reports that a page of another origin caused the request. `SameSite` alone ignores ports.
pub(crate) fn is_foreign(headers: &HeaderMap) -> bool {
    match (header(headers, "sec-fetch-site"), header(headers, ORIGIN.as_str())) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").is_none_or(|(_, host)| Some(host) != header(headers, HOST.as_str()))
        }
        (None, None) => false,
    }
}

/// The value that the forms of a session must send. It cannot be computed without the token, and does not reveal it.
pub(crate) fn csrf_token(token: &str) -> String {
    data_encoding::HEXLOWER.encode(sign(token, "xsan console form").as_ref())
}

/// Compares in constant time.
pub(crate) fn is_csrf_token(expected: &str, sent: &str) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, expected.as_bytes());
    hmac::verify(&key, sent.as_bytes(), sign(expected, expected).as_ref()).is_ok()
}

fn sign(key: &str, message: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), message.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let all = [("host", "h1:7443")].into_iter().chain(pairs.iter().copied());
        all.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn the_session_cookie_is_hidden_from_scripts_and_other_sites() {
        let line = Jar::new(&headers(&[]), true).set(Slot::Session, "a;b\r\nü");
        let (pair, attributes) = line.to_str().unwrap().split_once("; ").unwrap();
        assert!(pair.starts_with("__Host-xsan-session-7443="), "{pair}");
        assert_eq!(attributes, "HttpOnly; SameSite=Strict; Secure; Path=/");
        let jar = Jar::new(&headers(&[("cookie", &format!("broken; other=1; {pair}"))]), true);
        assert_eq!((jar.get(Slot::Session).as_deref(), jar.get(Slot::Notice)), (Some("a;b\r\nü"), None));
        assert!(jar.set(Slot::Notice, &"€".repeat(5000)).len() < 4096);
    }

    #[test]
    fn requests_of_other_origins_are_recognized() {
        for own in [("sec-fetch-site", "same-origin"), ("sec-fetch-site", "none"), ("origin", "https://h1:7443")] {
            assert!(!is_foreign(&headers(&[own])), "{own:?}");
        }
        for other in [("sec-fetch-site", "same-site"), ("origin", "https://h1:8443"), ("origin", "null")] {
            assert!(is_foreign(&headers(&[other])), "{other:?}");
        }
    }

    #[test]
    fn a_form_is_valid_only_in_its_own_session() {
        let expected = csrf_token("one");
        assert!(is_csrf_token(&expected, &csrf_token("one")));
        assert!(!is_csrf_token(&expected, &csrf_token("two")) && !is_csrf_token(&expected, ""));
    }
}
