//! Decides whether a caller may use a route.

use xsan_api::{ApiError, Caller, FORBIDDEN, Role, UNAUTHENTICATED};

/// The reason for refusing a token that only the later of two middle clocks shows as expired. A new token would not help.
pub(crate) const CLOCKS_DIFFER: &str = "the hosts' clocks differ, and the API token has expired by the later one";

/// The extension of a request that has no [`Caller`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unauthenticated {
    /// The name of its token, if that is expired or revoked.
    pub token: Option<String>,
    /// The reason, for the sender.
    pub message: &'static str,
}

impl Unauthenticated {
    /// The request has no token.
    pub const MISSING: Self = Self { token: None, message: "this request requires an API token" };
}

impl From<&Unauthenticated> for ApiError {
    fn from(refusal: &Unauthenticated) -> Self {
        let next_step = match refusal.message {
            CLOCKS_DIFFER => "run `xsan health` on a host, and correct the clocks that it reports",
            _ => "an admin can create a token with `xsan api-token create`",
        };
        Self::of_kind(UNAUTHENTICATED, refusal.message, next_step)
    }
}

/// Checks that the caller has at least `role`. `action` begins with a verb in lower case.
pub fn require(caller: &Caller, role: Role, action: &str) -> Result<(), ApiError> {
    if caller.role >= role {
        return Ok(());
    }
    if role == Role::Admin {
        refuse_tenant(caller, action)?;
    }
    let message = format!("{caller} has the role {}, which may not {action}", caller.role);
    Err(ApiError::of_kind(FORBIDDEN, message, &format!("use a token with the role {role}")))
}

/// Checks that the caller is not limited to a tenant.
pub fn refuse_tenant(caller: &Caller, action: &str) -> Result<(), ApiError> {
    let Some(tenant) = &caller.tenant else { return Ok(()) };
    let message = format!("{caller} belongs to tenant {tenant}, which may not {action}");
    Err(ApiError::of_kind(FORBIDDEN, message, "ask an admin of the cluster"))
}
