//! What the declaration of an operation consists of (docs/design/management.md#operations).

use crate::Role;
use std::marker::PhantomData;

/// What keeps a late request from doing harm (docs/design/management.md#delayed-requests).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// It stops when its caller has left.
    Caller,
    /// It can disturb the clients of its volume. After a stall it stops like the others, but otherwise it runs to its end. The caller
    /// may name the admission counter that its steps expect.
    Clients,
}

/// The route of an operation, and who may use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The method.
    pub method: &'static str,
    /// The pattern of the path, such as `/v1/volumes/{name}`.
    pub path: &'static str,
    /// The lowest role that may use it. Its handler may require more for some requests.
    pub role: Role,
    /// What it does: one imperative line without a period.
    pub summary: &'static str,
    /// Tenants may use it for their own objects.
    pub is_for_tenants: bool,
    /// Its guard, if a delayed request could do harm.
    pub guard: Option<Guard>,
    /// The fields whose text the audit log records, separated by spaces. It withholds any other text.
    pub audited: &'static str,
}

impl Rule {
    pub(crate) const fn new(method: &'static str, path: &'static str, role: Role, summary: &'static str) -> Self {
        Self { method, path, role, summary, is_for_tenants: false, guard: None, audited: "" }
    }

    pub(crate) const fn for_tenants(self) -> Self {
        Self { is_for_tenants: true, ..self }
    }

    pub(crate) const fn guarded(self, guard: Guard) -> Self {
        Self { guard: Some(guard), ..self }
    }

    pub(crate) const fn audits(self, audited: &'static str) -> Self {
        Self { audited, ..self }
    }

    /// Whether the operation changes something. Viewers never can.
    pub fn is_change(&self) -> bool {
        self.method != "GET" && self.role > Role::Viewer
    }

    /// The lowest role with which a tenant may use it.
    pub fn tenant_role(&self) -> Option<Role> {
        self.is_for_tenants.then(|| if self.is_change() { Role::Operator } else { Role::Viewer })
    }

    /// Whether a request such as `POST /v1/volumes/a/attach` is for this operation.
    pub fn matches(&self, request: &str) -> bool {
        let Some((_, path)) = request.split_once(' ').filter(|(method, _)| self.method == *method) else {
            return false;
        };
        let (patterns, segments) = (self.path.split('/'), path.split('/'));
        patterns.clone().count() == segments.clone().count()
            && patterns.zip(segments).all(|(pattern, segment)| pattern == segment || pattern.starts_with('{'))
    }
}

/// An operation with the types of its query, its body and its response. The first two are `()` if it has none.
pub struct Operation<Query, Body, Response> {
    /// Its route and its rules.
    pub rule: Rule,
    pub(crate) types: PhantomData<fn(Query, Body) -> Response>,
}
