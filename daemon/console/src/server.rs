//! Routing, logging in and out, and the headers of every response.

use crate::actions::Outcome;
use crate::context::Context;
use crate::fields::Fields;
use crate::session::{self, Jar, Slot};
use crate::submissions::{self, Submissions};
use crate::view::layout::{self, Notice, Page, Section};
use crate::view::widgets::{Tone, callout, command, failure};
use crate::{actions, pages, prefix};
use axum::extract::{Extension, Form, State};
use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Router, middleware};
use maud::{Markup, html};
use std::time::Duration;
use xsan_api::client::{Client, ClientError};
use xsan_api::{ApiError, Origin};
use xsan_env::Env;
use xsan_types::ErrorKind;

/// How long a page may wait for the cluster.
const PAGE_TIMEOUT: Duration = Duration::from_secs(12);

/// The page after a login. After a redirect, the tab's history still has the login link; this page replaces that entry.
const ENTRY: &str = "/login/done";

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/console.css", "text/css; charset=utf-8", include_str!("../assets/console.css")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_str!("../assets/console.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// Serves the console. Each request must have two extensions: its [`Origin`], and a [`Client`] without a token.
pub fn router(env: Env) -> Router {
    let assets = ASSETS.into_iter().fold(Router::new(), |router, (path, kind, text)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }))
    });
    let router = assets.fallback_service(get(serve).post(serve).with_state((env, Submissions::default())));
    router.layer(middleware::from_fn(prefix::apply)).layer(middleware::map_response(protect))
}

async fn protect(mut response: Response) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        // The back button must not show an old page as current.
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// A request before its session is known.
struct Visit {
    env: Env,
    client: Client,
    jar: Jar,
    is_post: bool,
    is_foreign: bool,
    /// The script sent it to update an open page.
    is_refresh: bool,
}

async fn serve(
    State((env, submissions)): State<(Env, Submissions)>,
    Extension(client): Extension<Client>,
    Extension(origin): Extension<Origin>,
    (method, uri, headers): (Method, Uri, HeaderMap),
    Form(fields): Form<Vec<(String, String)>>,
) -> Response {
    let (jar, is_foreign) = (Jar::new(&headers, origin.is_tls), session::is_foreign(&headers));
    let is_refresh = headers.contains_key("x-refresh");
    let visit = Visit { env, client, jar, is_post: method == Method::POST, is_foreign, is_refresh };
    let is_action = visit.is_post && fields.iter().any(|(name, _)| name == submissions::FIELD);
    match visit.jar.get(Slot::Session).filter(|_| is_action && !visit.is_foreign) {
        Some(session) => {
            let (env, key) = (visit.env.clone(), (session, uri.path().to_owned(), fields.clone()));
            submissions.once(&env, key, answer(visit, uri, Fields(fields))).await
        }
        None => answer(visit, uri, Fields(fields)).await,
    }
}

async fn answer(visit: Visit, uri: Uri, fields: Fields) -> Response {
    let response = visit.respond(&uri, fields);
    // An action is not abandoned halfway.
    let response = if visit.is_post { Some(response.await) } else { visit.env.timeout(PAGE_TIMEOUT, response).await };
    let late =
        || ApiError::new(ErrorKind::Unavailable, "the cluster did not respond in time", "run `xsan health`").into();
    match response.unwrap_or_else(|| Err(late())) {
        Ok(response) => response,
        Err(error) if status_of(&error) == StatusCode::UNAUTHORIZED => visit.end_session("/login?reason=expired"),
        Err(error) => {
            let body = html! { (failure(&error)) a.button href="/" { "Go to the overview" } };
            respond(status_of(&error), layout::plain("The request failed", body))
        }
    }
}

impl Visit {
    async fn respond(&self, uri: &Uri, fields: Fields) -> Result<Response, ClientError> {
        let path = uri.path();
        if self.is_post && self.is_foreign {
            return Err(forged());
        }
        if path == "/login" {
            return self.log_in(&fields).await;
        }
        if path == ENTRY {
            let target = self.jar.get(Slot::Target).filter(|target| is_page(target)).unwrap_or_else(|| "/".to_owned());
            let page = layout::plain("Logging in", html! { a.button href=(target) { "Continue" } });
            let cookie = [(header::SET_COOKIE, self.jar.set(Slot::Target, ""))];
            return Ok(
                (cookie, [(header::REFRESH, format!("0; url={target}"))], Html(page.into_string())).into_response()
            );
        }
        let Some(token) = self.jar.get(Slot::Session) else {
            let target = uri
                .path_and_query()
                .map(|it| it.as_str())
                .filter(|it| !self.is_post && !self.is_refresh && is_page(it));
            return Ok(
                target.map_or_else(|| self.refuse("/login"), |target| self.redirect("/login", Slot::Target, target))
            );
        };
        let csrf = session::csrf_token(&token);
        if self.is_post && !session::is_csrf_token(&csrf, fields.text("csrf")) {
            return Err(forged());
        }
        if self.is_post && path == "/logout" {
            return Ok(self.end_session("/login"));
        }
        let cx = Context::load(&self.env, self.client.with_token(&token), csrf, fields, self.is_refresh, self.is_post)
            .await?;
        let action = actions::at(path);
        let section = action.map_or_else(|| Section::of(path), |action| action.section);
        let (page, mut notice) = match action {
            Some(action) => match actions::serve(&cx, action).await {
                Ok(actions::Step::Done { outcome, command, back }) => {
                    return Ok(self.conclude(outcome, &command, &back));
                }
                Ok(actions::Step::Form(page, error)) => (Ok(page), error.map(Notice::Failed)),
                Err(error) => (Err(error), None),
            },
            None => (pages::serve(&cx, path).await, None),
        };
        let status = match (&page, &notice) {
            (Err(error), _) | (_, Some(Notice::Failed(error))) => status_of(error),
            _ => StatusCode::OK,
        };
        let page = page.unwrap_or_else(|error| {
            let title = match status {
                StatusCode::NOT_FOUND => "Not found",
                StatusCode::FORBIDDEN => "Not permitted",
                StatusCode::BAD_REQUEST => "Not possible",
                _ => "The request failed",
            };
            Page { title: title.to_owned(), tools: html! {}, body: failure(&error) }
        });
        let stored = self.jar.get(Slot::Notice).filter(|_| !self.is_refresh && notice.is_none());
        if let Some((message, command)) = stored.as_ref().and_then(|text| text.split_once('\n')) {
            notice = Some(Notice::Done { message: message.to_owned(), command: command.to_owned() });
        }
        let mut response = respond(status, layout::framed(&cx, section, &page, notice.as_ref()));
        if stored.is_some() {
            response.headers_mut().append(header::SET_COOKIE, self.jar.set(Slot::Notice, ""));
        }
        Ok(response)
    }

    fn conclude(&self, outcome: Outcome, command: &str, back: &str) -> Response {
        match outcome {
            Outcome::Done { message, next } => {
                self.redirect(next.as_deref().unwrap_or(back), Slot::Notice, &format!("{message}\n{command}"))
            }
            Outcome::Page { title, body } => {
                respond(StatusCode::OK, layout::plain(&title, html! { (body) a.button.primary href=(back) { "Done" } }))
            }
            Outcome::File { name, bytes } => {
                ([(header::CONTENT_DISPOSITION, format!("attachment; filename={name}"))], bytes).into_response()
            }
        }
    }

    /// Every request with a token is redirected, so that the token does not stay in the address bar.
    async fn log_in(&self, fields: &Fields) -> Result<Response, ClientError> {
        let token = &xsan_env::input::token(fields.text("token"));
        if token.is_empty() {
            return Ok(respond(StatusCode::OK, login_page(fields.text("reason"))));
        }
        if self.is_foreign {
            return Ok(Redirect::to("/login?reason=foreign").into_response());
        }
        let reason = match self.client.with_token(token).log_in().await.map_err(|error| status_of(&error)) {
            Ok(_) => return Ok(self.redirect(ENTRY, Slot::Session, token)),
            Err(StatusCode::SERVICE_UNAVAILABLE) => "unavailable",
            Err(StatusCode::FORBIDDEN) => "tenant",
            Err(_) => "invalid",
        };
        Ok(Redirect::to(&format!("/login?reason={reason}")).into_response())
    }

    fn redirect(&self, to: &str, slot: Slot, value: &str) -> Response {
        ([(header::SET_COOKIE, self.jar.set(slot, value))], Redirect::to(to)).into_response()
    }

    /// The response to a request without a session.
    fn refuse(&self, to: &str) -> Response {
        if self.is_refresh { StatusCode::UNAUTHORIZED.into_response() } else { Redirect::to(to).into_response() }
    }

    fn end_session(&self, to: &str) -> Response {
        ([(header::SET_COOKIE, self.jar.set(Slot::Session, ""))], self.refuse(to)).into_response()
    }
}

/// Whether a login may lead to this address: it is of this console, and is neither the overview nor a browser's request for an icon.
fn is_page(address: &str) -> bool {
    let is_plain = address.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-?=&%+".contains(&byte));
    let first = address.strip_prefix('/').and_then(|rest| rest.split(['/', '?']).next()).unwrap_or_default();
    is_plain && !first.is_empty() && first != "login" && first.bytes().all(|byte| byte.is_ascii_lowercase())
}

fn forged() -> ClientError {
    let message = "the form does not belong to this session; nothing was changed".to_owned();
    ApiError::of_kind(xsan_api::FORBIDDEN, message, "open the form again").into()
}

fn respond(status: StatusCode, page: Markup) -> Response {
    (status, Html(page.into_string())).into_response()
}

fn status_of(error: &ClientError) -> StatusCode {
    let ClientError::Refused(error) = error else { return StatusCode::BAD_GATEWAY };
    match error.kind.as_str() {
        "unauthenticated" => StatusCode::UNAUTHORIZED,
        "forbidden" => StatusCode::FORBIDDEN,
        "not_found" => StatusCode::NOT_FOUND,
        "invalid" | "exists" | "fenced" => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn login_page(reason: &str) -> Markup {
    let reason = match reason {
        "invalid" => Some("This token is unknown, expired or revoked."),
        "expired" => Some("Your session has ended: its token has expired or was revoked."),
        "tenant" => Some("This token belongs to a tenant. It works with the API and the command line, but not here."),
        "foreign" => Some("A link on another site cannot log you in. Paste it into the address bar."),
        "unavailable" => Some("This host cannot check the token now. Try again, or use another host."),
        _ => None,
    };
    let form = html! {
        @if let Some(reason) = reason { div role="alert" { (callout(Tone::Warning, html! { p { (reason) } })) } }
        form method="post" action="/login" {
            div.field {
                label for="token" { "API token" }
                input #token type="password" name="token" required autofocus autocomplete="current-password";
            }
            button.primary { "Log in" }
        }
        p.muted { "To create a token, run on any host:" }
        (command("xsan api-token create NAME --role admin"))
    };
    layout::plain("Log in", form)
}
