//! API tokens: their text, their records, and the rules of their table (docs/format/api-tokens.md).

use crate::guard::Unauthenticated;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use raft_meta::{MetaState, Name, Record, Table, Transaction};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use xsan_api::{API_TOKEN_PREFIX as PREFIX, api_token_name, command};
use xsan_api::{ApiTokenInfo, ApiTokenState, Caller, CreateApiToken, CreatedApiToken, Role};
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind;

const SECRET_BYTES: usize = 32;
/// The most records, including those of expired and revoked tokens.
const TOKENS_MAX: usize = 1000;
const DAYS_MAX: u64 = 1825;

const UNKNOWN: Unauthenticated = Unauthenticated { token: None, message: "the API token is not valid in this cluster" };

/// The record of a token, under the token's name.
#[derive(Debug, Serialize, Deserialize)]
struct Token {
    /// SHA-256 of its text. A slow hash would add nothing, because the secret is random.
    hash: [u8; 32],
    role: Role,
    created_by: String,
    created_millis: u64,
    expires_millis: u64,
    is_revoked: bool,
}

impl Record for Token {
    const TABLE: Table = Table::ApiTokens;
}

/// The tenant of the token with the same name. It is a separate record, because that of tokens is a released format.
#[derive(Serialize, Deserialize)]
struct TokenTenant(String);

impl Record for TokenTenant {
    const TABLE: Table = Table::TokenTenants;
}

fn tenant_of(view: &MetaState, name: &str) -> Result<Option<String>, ClusterError> {
    Ok(view.record(None, name)?.map(|TokenTenant(tenant)| tenant))
}

fn set_tenant(view: &MetaState, transaction: &mut Transaction, name: &str, tenant: Option<&String>) {
    match tenant {
        Some(tenant) => transaction.put(view, None, name, &TokenTenant(tenant.clone())),
        None => transaction.delete::<TokenTenant>(view, None, name),
    }
}

impl Token {
    fn state(&self, now_millis: u64) -> ApiTokenState {
        match (self.is_revoked, now_millis < self.expires_millis) {
            (true, _) => ApiTokenState::Revoked,
            (false, true) => ApiTokenState::Valid,
            (false, false) => ApiTokenState::Expired,
        }
    }

    fn info(&self, name: &str, tenant: Option<String>, now_millis: u64) -> ApiTokenInfo {
        ApiTokenInfo {
            name: name.to_owned(),
            role: self.role,
            tenant,
            state: self.state(now_millis),
            created_by: self.created_by.clone(),
            created_millis: self.created_millis,
            expires_millis: self.expires_millis,
        }
    }
}

fn hash(text: &str) -> [u8; 32] {
    digest(&SHA256, text.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Identifies the sender of a request by its `Authorization` header.
///
/// # Errors
/// It has no valid token. Only a sender that knows the secret learns whether a name exists.
pub fn authenticate(view: &MetaState, headers: &HeaderMap, now_millis: u64) -> Result<Caller, Unauthenticated> {
    let header = headers.get(AUTHORIZATION).ok_or(Unauthenticated::MISSING)?;
    let (scheme, text) = header.to_str().ok().and_then(|header| header.split_once(' ')).ok_or(UNKNOWN)?;
    let text = text.trim();
    let name = api_token_name(text).ok_or(UNKNOWN)?;
    let presented = hash(text);
    let token = view.record::<Token>(None, name).ok().flatten();
    let token =
        token.filter(|token| token.hash == presented && scheme.eq_ignore_ascii_case("bearer")).ok_or(UNKNOWN)?;
    let tenant = tenant_of(view, name).map_err(|_| UNKNOWN)?;
    let (name, expires_millis) = (Some(name.to_owned()), Some(token.expires_millis));
    match token.state(now_millis) {
        ApiTokenState::Valid => Ok(Caller { role: token.role, token: name, uid: None, expires_millis, tenant }),
        ApiTokenState::Expired => Err(Unauthenticated { token: name, message: "the API token has expired" }),
        ApiTokenState::Revoked => Err(Unauthenticated { token: name, message: "the API token was revoked" }),
    }
}

/// All tokens, ordered by name.
pub fn list(view: &MetaState, now_millis: u64) -> Result<Vec<ApiTokenInfo>, ClusterError> {
    view.records::<Token>(None).map(|(name, token)| Ok(token?.info(name, tenant_of(view, name)?, now_millis))).collect()
}

/// Adds a token to `transaction`. It may replace an expired or revoked one.
///
/// # Errors
/// The request is invalid, a valid token has its name, or there are too many valid tokens.
pub fn create(
    view: &MetaState,
    transaction: &mut Transaction,
    request: &CreateApiToken,
    creator: &Caller,
    now_millis: u64,
) -> Result<CreatedApiToken, ClusterError> {
    let name: Name = request.name.parse()?;
    let name = name.as_str();
    if !(1..=DAYS_MAX * 86_400).contains(&request.seconds) {
        return Err(ClusterError::Invalid(format!("an API token must be valid for 1 second to {DAYS_MAX} days")));
    }
    if request.tenant.is_some() && request.role == Role::Admin {
        return Err(ClusterError::Invalid("the token of a tenant must have the role viewer or operator".into()));
    }
    let tokens = list(view, now_millis)?;
    match tokens.iter().find(|token| token.name == name) {
        Some(token) if token.state == ApiTokenState::Valid => {
            let next_step = format!("choose another name, or run `{}`", command!("api-token revoke {}", name));
            return Err(refused(ErrorKind::Exists, format!("API token {name} already exists"), &next_step));
        }
        None if tokens.len() >= TOKENS_MAX => {
            let invalid = tokens.iter().filter(|token| token.state != ApiTokenState::Valid);
            let oldest = invalid.min_by_key(|token| token.created_millis).ok_or_else(|| {
                let message = format!("the cluster has {TOKENS_MAX} valid API tokens, which is the limit");
                refused(ErrorKind::Invalid, message, "revoke one: see `xsan api-token list`")
            })?;
            transaction.delete::<Token>(view, None, &oldest.name);
            set_tenant(view, transaction, &oldest.name, None);
        }
        _ => {}
    }
    let mut secret = [0; SECRET_BYTES];
    let no_random = |_| ClusterError::io("cannot create a secret")(std::io::Error::other("no random bytes"));
    SystemRandom::new().fill(&mut secret).map_err(no_random)?;
    let text = format!("{PREFIX}{}-{name}", data_encoding::HEXLOWER.encode(&secret));
    let token = Token {
        hash: hash(&text),
        role: request.role,
        created_by: creator.to_string(),
        created_millis: now_millis,
        expires_millis: now_millis.saturating_add(request.seconds * 1000),
        is_revoked: false,
    };
    transaction.put(view, None, name, &token);
    set_tenant(view, transaction, name, request.tenant.as_ref());
    Ok(CreatedApiToken { token: text, info: token.info(name, request.tenant.clone(), now_millis) })
}

/// Adds the revocation of a token to `transaction`. Its record stays, so that its further use is recognized.
pub fn revoke(view: &MetaState, transaction: &mut Transaction, name: &str) -> Result<(), ClusterError> {
    let Some(token) = view.record::<Token>(None, name)? else {
        let message = format!("API token {name:?} does not exist");
        return Err(refused(ErrorKind::NotFound, message, "see `xsan api-token list`"));
    };
    transaction.put(view, None, name, &Token { is_revoked: true, ..token });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::ClusterId;

    fn add(state: &mut MetaState, name: &str, seconds: u64, now_millis: u64) -> Result<String, ErrorKind> {
        let (mut transaction, request) =
            (Transaction::default(), CreateApiToken { tenant: None, name: name.into(), role: Role::Viewer, seconds });
        let created = create(state, &mut transaction, &request, &Caller::local(None), now_millis);
        let created = created.map_err(|error| error.kind())?;
        state.apply(&transaction.into()).expect("applied");
        Ok(created.token)
    }

    fn check(state: &MetaState, text: &str, now_millis: u64) -> Result<Caller, Unauthenticated> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {text}").parse().expect("a header"))]);
        authenticate(state, &headers, now_millis)
    }

    #[test]
    fn only_the_exact_text_is_accepted_and_it_is_not_stored() {
        let mut state = MetaState::new(ClusterId(1), false);
        let (one, other) = (add(&mut state, "a-1", 1, 0).expect("made"), add(&mut state, "b", 1, 0).expect("made"));
        assert_eq!(check(&state, &one, 999).expect("valid").token.as_deref(), Some("a-1"));
        assert_eq!(check(&state, &one, 1000).expect_err("expired").token.as_deref(), Some("a-1"));
        for wrong in [one.replace("-a-1", "-b"), other.to_uppercase(), format!("{PREFIX}-b"), "x".into()] {
            assert_eq!(check(&state, &wrong, 0), Err(UNKNOWN), "{wrong}");
        }
        let (snapshot, secret) = (raft_meta::format::encode_snapshot(&state, 0), &one.as_bytes()[PREFIX.len()..][..16]);
        assert!(!snapshot.windows(secret.len()).any(|bytes| bytes == secret));
        // The name of an expired token is free, and its old secret stays invalid.
        assert_eq!(add(&mut state, "a-1", 1, 999), Err(ErrorKind::Exists));
        add(&mut state, "a-1", 1, 1000).expect("replaced");
        assert_eq!(check(&state, &one, 1000), Err(UNKNOWN));
    }

    #[test]
    fn the_number_and_the_lifetime_of_tokens_are_bounded() {
        let (mut state, mut transaction) = (MetaState::new(ClusterId(1), false), Transaction::default());
        for seconds in [0, DAYS_MAX * 86_400 + 1, u64::MAX] {
            assert_eq!(add(&mut state, "a", seconds, 0), Err(ErrorKind::Invalid));
        }
        (0..TOKENS_MAX).for_each(|number| transaction.put(&state, None, &number.to_string(), &golden()));
        state.apply(&transaction.into()).expect("applied");
        assert_eq!(add(&mut state, "a", 1, 299), Err(ErrorKind::Invalid));
        add(&mut state, "a", 1, 300).expect("replaces an expired one");
        assert_eq!(list(&state, 0).expect("listed").len(), TOKENS_MAX);
    }

    fn golden() -> Token {
        let created_by = "uid 0".into();
        Token {
            hash: [7; 32],
            role: Role::Operator,
            created_by,
            created_millis: 1,
            expires_millis: 300,
            is_revoked: false,
        }
    }

    #[test]
    fn a_record_has_the_documented_bytes() {
        let bytes = [&[7; 32][..], b"\x01\x05uid 0\x01\xac\x02\x00"].concat();
        assert_eq!(postcard::to_vec(&golden()).expect("encoded"), bytes);
        assert_eq!(postcard::to_vec(&[Role::Viewer, Role::Operator, Role::Admin]).expect("encoded"), [0, 1, 2]);
    }
}
