//! Joins the declared operations to their handlers. The router, its checks and the OpenAPI document all derive from these pairs.

mod request;

use crate::guard::{self, Unauthenticated};
use crate::response;
use axum::body::Bytes;
use axum::extract::{MatchedPath, Query, Request};
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Json, Router};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use xsan_api::operation::{Operation, Rule};
use xsan_api::{ApiError, Caller, ErrorCode, op};
use xsan_types::ErrorKind;

/// Checks that a caller may use an operation.
///
/// # Errors
/// Its role is too low, or the operation is closed to tenants.
pub fn admit(rule: &Rule, caller: &Caller) -> Result<(), ApiError> {
    let (first, rest) = rule.summary.split_at_checked(1).unwrap_or_default();
    let action = first.to_lowercase() + rest;
    match (&caller.tenant, rule.tenant_role()) {
        (None, _) => guard::require(caller, rule.role, &action),
        (Some(_), Some(role)) => guard::require(caller, role, &action),
        (Some(_), None) => guard::refuse_tenant(caller, &action),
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

/// An argument of the handler of an operation with the query `Q` and the body `B`.
pub trait Argument<Q, B> {
    /// Records what it takes from the query or the body.
    fn describe(_: &mut Types) {}
}

impl<Q, B> Argument<Q, B> for Caller {}
impl<Q, B, T> Argument<Q, B> for Extension<T> {}

impl<T: JsonSchema, B> Argument<T, B> for Query<T> {
    fn describe(types: &mut Types) {
        types.query = Some(T::json_schema);
    }
}

impl<Q, T: JsonSchema> Argument<Q, T> for Json<T> {
    fn describe(types: &mut Types) {
        types.request = Some(SchemaGenerator::subschema_for::<T>);
    }
}

/// The result of the handler of an operation with the response `R`.
pub trait Output<R> {
    /// Records the type of the response.
    fn describe(_: &mut Types) {}
}

/// Headers and plain text.
impl<Headers> Output<String> for (Headers, String) {}

impl<E> Output<Bytes> for Result<Bytes, E> {
    fn describe(types: &mut Types) {
        types.is_file = true;
    }
}

impl<T: JsonSchema, E> Output<T> for Result<Json<T>, E> {
    fn describe(types: &mut Types) {
        types.response = Some(SchemaGenerator::subschema_for::<T>);
    }
}

/// A function whose signature matches an operation.
pub trait Described<Arguments, Q, B, R> {
    /// Its types.
    fn types() -> Types;
}

macro_rules! described {
    ($($argument:ident),+) => {
        impl<Function, Call, Q, Body, R, $($argument: Argument<Q, Body>),+> Described<($($argument,)+), Q, Body, R> for Function
        where
            Function: FnOnce($($argument),+) -> Call,
            Call: Future<Output: Output<R>>,
        {
            fn types() -> Types {
                let mut types = Types::default();
                $($argument::describe(&mut types);)+
                <Call::Output as Output<R>>::describe(&mut types);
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

impl<S> Default for Routes<S> {
    fn default() -> Self {
        Self { declared: Vec::new() }
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// Adds the handler of an operation. It compiles only if their types agree.
    pub fn serve<H, T: 'static, A, Q, B, R>(mut self, Operation { rule, .. }: Operation<Q, B, R>, handler: H) -> Self
    where
        H: Handler<T, S> + Described<A, Q, B, R>,
    {
        let method = rule.method.parse::<Method>().ok().and_then(|method| MethodFilter::try_from(method).ok());
        self.declared.push((rule, H::types(), on(method.expect("a declared method"), handler)));
        self
    }

    /// Changes the handlers that are added so far, for example to give them a layer.
    #[must_use]
    pub fn map(self, change: impl Fn(&Rule, MethodRouter<S>) -> MethodRouter<S>) -> Self {
        let declared = self.declared.into_iter().map(|(rule, types, route)| (rule, types, change(&rule, route)));
        Self { declared: declared.collect() }
    }

    /// Adds the routes of `other`.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.declared.extend(other.declared);
        self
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
        let routes = self.declared.into_iter();
        let router = routes.fold(Router::new(), |router, (rule, types, route)| {
            router.route(rule.path, route.route_layer(from_fn_with_state(types, request::check)))
        });
        outer(inner(router).route_layer(from_fn(enforce)))
            .route_layer(from_fn(attach_rule))
            .fallback(async || unknown_route(StatusCode::NOT_FOUND))
    }
}

fn unknown_route(status: StatusCode) -> Response {
    let error =
        ApiError::new(ErrorKind::NotFound, "the API has no such route", "GET /v1/openapi.json lists the routes");
    (status, response::error(error.with_code(ErrorCode::UnknownRoute))).into_response()
}

/// A request carries the [`Rule`] of its operation as an extension.
async fn attach_rule(path: MatchedPath, mut request: Request, next: Next) -> Response {
    let method = if request.method() == Method::HEAD { &Method::GET } else { request.method() };
    if let Some(rule) = op::ALL.iter().find(|rule| rule.path == path.as_str() && method == rule.method) {
        request.extensions_mut().insert(*rule);
    }
    next.run(request).await
}

async fn enforce(request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    let Some(caller) = extensions.get::<Caller>() else {
        return response::error(extensions.get().unwrap_or(&Unauthenticated::MISSING).into());
    };
    let Some(rule) = extensions.get::<Rule>() else { return unknown_route(StatusCode::METHOD_NOT_ALLOWED) };
    match admit(rule, caller) {
        Ok(()) => next.run(request).await,
        Err(error) => response::error(error),
    }
}
