//! Declares each route once, with its role and its summary. The router, its checks and the OpenAPI document all derive from
//! these declarations.

mod request;

use crate::guard::{self, Unauthenticated};
use crate::response;
use axum::extract::{MatchedPath, Path, Query, Request, State};
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Json, Router};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use std::sync::Arc;
use xsan_api::{ApiError, Caller, ErrorCode, Role};
use xsan_types::ErrorKind;

/// Who may use a route. A request for the route carries it as an extension, and all rules as another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The method.
    pub method: Method,
    /// The pattern of the path, such as `/v1/volumes/{name}`.
    pub path: &'static str,
    /// The lowest role that may use it. Its handler may require more for some requests.
    pub role: Role,
    /// What it does: one imperative line without a period.
    pub summary: &'static str,
    /// The lowest role with which a tenant may use it for its own objects; `None`: tenants may not.
    pub tenant_role: Option<Role>,
}

impl Rule {
    /// Checks that a caller may use the route.
    ///
    /// # Errors
    /// Its role is too low, or the route is closed to tenants.
    pub fn admit(&self, caller: &Caller) -> Result<(), ApiError> {
        let (first, rest) = self.summary.split_at_checked(1).unwrap_or_default();
        let action = first.to_lowercase() + rest;
        match (&caller.tenant, self.tenant_role) {
            (None, _) => guard::require(caller, self.role, &action),
            (Some(_), Some(role)) => guard::require(caller, role, &action),
            (Some(_), None) => guard::refuse_tenant(caller, &action),
        }
    }

    /// Whether a request such as `POST /v1/volumes/a/attach` is for this route.
    #[must_use]
    pub fn matches(&self, request: &str) -> bool {
        let Some((_, path)) = request.split_once(' ').filter(|(method, _)| self.method == *method) else {
            return false;
        };
        let (patterns, segments) = (self.path.split('/'), path.split('/'));
        patterns.clone().count() == segments.clone().count()
            && patterns.zip(segments).all(|(pattern, segment)| pattern == segment || pattern.starts_with('{'))
    }

    /// Whether the route changes something. Viewers never can.
    #[must_use]
    pub fn is_change(&self) -> bool {
        self.method != Method::GET && self.role > Role::Viewer
    }
}

type MakeSchema = fn(&mut SchemaGenerator) -> Schema;

/// The types that a handler receives and returns.
#[derive(Clone, Copy, Debug, Default)]
pub struct Types {
    pub(crate) query: Option<MakeSchema>,
    pub(crate) request: Option<MakeSchema>,
    /// `None`: plain text.
    pub(crate) response: Option<MakeSchema>,
    /// The response is a file instead.
    pub(crate) is_file: bool,
}

/// An argument of a handler.
pub trait Argument {
    /// Records what it takes from the query or the body.
    fn describe(_: &mut Types) {}
}

impl Argument for Caller {}
impl<T> Argument for Path<T> {}
impl<T> Argument for Extension<T> {}

impl<T: JsonSchema> Argument for Query<T> {
    fn describe(types: &mut Types) {
        types.query = Some(T::json_schema);
    }
}

impl<T: JsonSchema> Argument for Json<T> {
    fn describe(types: &mut Types) {
        types.request = Some(SchemaGenerator::subschema_for::<T>);
    }
}

/// The result of a handler.
pub trait Output {
    /// Records the type of the response.
    fn describe(_: &mut Types) {}
}

/// Headers and plain text.
impl<Headers> Output for (Headers, String) {}

impl<E> Output for Result<axum::body::Bytes, E> {
    fn describe(types: &mut Types) {
        types.is_file = true;
    }
}

impl<T: JsonSchema, E> Output for Result<Json<T>, E> {
    fn describe(types: &mut Types) {
        types.response = Some(SchemaGenerator::subschema_for::<T>);
    }
}

/// A function whose signature tells its [`Types`].
pub trait Described<Arguments> {
    /// Those types.
    fn types() -> Types;
}

macro_rules! described {
    ($($argument:ident),+) => {
        impl<Function, Call, $($argument: Argument),+> Described<($($argument,)+)> for Function
        where
            Function: FnOnce($($argument),+) -> Call,
            Call: Future<Output: Output>,
        {
            fn types() -> Types {
                let mut types = Types::default();
                $($argument::describe(&mut types);)+
                <Call::Output as Output>::describe(&mut types);
                types
            }
        }
    };
}

described!(A);
described!(A, B);
described!(A, B, C);
described!(A, B, C, D);
described!(A, B, C, D, E);

/// Routes whose handlers have the state `S`.
pub struct Routes<S> {
    declared: Vec<(Rule, Types, MethodRouter<S>)>,
}

macro_rules! methods {
    ($($name:ident $method:ident),+) => {$(
        #[doc = concat!("Declares a ", stringify!($method), " route for callers with at least `role`.")]
        #[must_use]
        pub fn $name<H, T: 'static, A>(mut self, path: &'static str, role: Role, summary: &'static str, handler: H) -> Self
        where
            H: Handler<T, S> + Described<A>,
        {
            let rule = Rule { method: Method::$method, path, role, summary, tenant_role: None };
            self.declared.push((rule, H::types(), on(MethodFilter::$method, handler)));
            self
        }
    )+};
}

impl<S> Default for Routes<S> {
    fn default() -> Self {
        Self { declared: Vec::new() }
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// No routes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    methods!(get GET, post POST, patch PATCH, delete DELETE);

    /// Opens the last route to tenants: for reading to all their tokens, and for changes to their operators.
    #[must_use]
    pub fn for_tenants(mut self) -> Self {
        if let Some((rule, ..)) = self.declared.last_mut() {
            rule.tenant_role = Some(if rule.is_change() { Role::Operator } else { Role::Viewer });
        }
        self
    }

    /// Changes the handler of the last route, for example to add a layer.
    #[must_use]
    pub fn map_last(mut self, change: impl FnOnce(MethodRouter<S>) -> MethodRouter<S>) -> Self {
        let last = self.declared.pop();
        self.declared.extend(last.map(|(rule, types, route)| (rule, types, change(route))));
        self
    }

    /// Adds the routes of `other`.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.declared.extend(other.declared);
        self
    }

    /// Gives the handlers that are declared so far an [`Extension`].
    #[must_use]
    pub fn extension<T: Clone + Send + Sync + 'static>(self, value: T) -> Self {
        let add = |(rule, types, route): (_, _, MethodRouter<S>)| (rule, types, route.layer(Extension(value.clone())));
        Self { declared: self.declared.into_iter().map(add).collect() }
    }

    /// The rules, in the order of their declaration.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.described().map(|(rule, _)| rule)
    }

    pub(crate) fn described(&self) -> impl Iterator<Item = (&Rule, Types)> {
        self.declared.iter().map(|(rule, types, _)| (rule, *types))
    }

    /// Builds the router, which refuses a request unless it carries a [`Caller`] whose role suffices. `inner` adds layers that
    /// see only permitted requests; those of `outer` also see the refused ones.
    pub fn into_router(
        self,
        inner: impl FnOnce(Router<S>) -> Router<S>,
        outer: impl FnOnce(Router<S>) -> Router<S>,
    ) -> Router<S> {
        let rules: Arc<[Rule]> = self.rules().cloned().collect();
        let routes = self.declared.into_iter();
        let router = routes.fold(Router::new(), |router, (rule, types, route)| {
            router.route(rule.path, route.route_layer(from_fn_with_state(types, request::check)))
        });
        outer(inner(router).route_layer(from_fn(enforce)))
            .route_layer(from_fn_with_state(rules, attach_rule))
            .fallback(async || unknown_route(StatusCode::NOT_FOUND))
    }
}

fn unknown_route(status: StatusCode) -> Response {
    let error =
        ApiError::new(ErrorKind::NotFound, "the API has no such route", "GET /v1/openapi.json lists the routes");
    (status, response::error(error.with_code(ErrorCode::UnknownRoute))).into_response()
}

async fn attach_rule(
    State(rules): State<Arc<[Rule]>>,
    path: MatchedPath,
    mut request: Request,
    next: Next,
) -> Response {
    let method = if request.method() == Method::HEAD { &Method::GET } else { request.method() };
    if let Some(rule) = rules.iter().find(|rule| rule.path == path.as_str() && rule.method == method) {
        request.extensions_mut().insert(rule.clone());
    }
    request.extensions_mut().insert(rules);
    next.run(request).await
}

async fn enforce(request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    let Some(caller) = extensions.get::<Caller>() else {
        return response::error(extensions.get().unwrap_or(&Unauthenticated::MISSING).into());
    };
    let Some(rule) = extensions.get::<Rule>() else { return unknown_route(StatusCode::METHOD_NOT_ALLOWED) };
    match rule.admit(caller) {
        Ok(()) => next.run(request).await,
        Err(error) => response::error(error),
    }
}
