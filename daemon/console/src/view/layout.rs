//! The frame around every page.

use super::widgets::{Tone, badge, callout, command, failure, icon};
use super::{states, words};
use crate::context::Context;
use maud::{DOCTYPE, Markup, html};
use xsan_api::client::ClientError;

/// The entries of the navigation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Overview,
    Hosts,
    Guests,
    Volumes,
    Pools,
    Backups,
    Sites,
    Jobs,
    Access,
    Logs,
    Settings,
}

const NAVIGATION: [(Section, &str, &str, &str); 11] = [
    (Section::Overview, "Overview", "/", "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z"),
    (Section::Hosts, "Hosts", "/hosts", "M3 4h18v6H3zM3 14h18v6H3zM7 7h.01M7 17h.01"),
    (Section::Guests, "Guests", "/guests", "M3 4h18v12H3zM8 20h8M12 16v4"),
    (Section::Volumes, "Volumes", "/volumes", "M4 6a8 3 0 1016 0A8 3 0 104 6v12a8 3 0 0016 0V6M4 12a8 3 0 0016 0"),
    (Section::Pools, "Pools", "/pools", "M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 17l9 5 9-5"),
    (Section::Backups, "Backups", "/backups", "M3 4h18v5H3zM5 9v11h14V9M10 13h4"),
    (Section::Sites, "Sites", "/sites", "M3 5h7v14H3zM14 5h7v14h-7zM10 10h4M10 14h4"),
    (Section::Jobs, "Jobs", "/jobs", "M12 3a9 9 0 100 18 9 9 0 000-18M12 7v5l3 2"),
    (Section::Access, "Access", "/access", "M5 11h14v9H5zM8 11V8a4 4 0 018 0v3"),
    (Section::Logs, "Events", "/events", "M9 6h11M9 12h11M9 18h11M4 6h.01M4 12h.01M4 18h.01"),
    (Section::Settings, "Settings", "/settings", "M4 7h16M4 17h16M9 4v6M15 14v6"),
];

impl Section {
    /// The section of the page at `path`.
    pub(crate) fn of(path: &str) -> Self {
        match path.split('/').nth(1).unwrap_or_default() {
            "trash" => Self::Volumes,
            "audit" => Self::Logs,
            first => NAVIGATION.iter().find(|entry| entry.2[1..] == *first).map_or(Self::Overview, |entry| entry.0),
        }
    }

    /// The address of its first page.
    pub(crate) fn path(self) -> &'static str {
        NAVIGATION.iter().find(|entry| entry.0 == self).map_or("/", |entry| entry.2)
    }
}

/// The content of a page.
pub(crate) struct Page {
    pub title: String,
    /// Next to the title: a state, and the buttons of actions.
    pub tools: Markup,
    pub body: Markup,
}

/// The result of the previous request.
pub(crate) enum Notice {
    Done { message: String, command: String },
    Failed(ClientError),
}

fn document(title: &str, class: &str, body: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · XSAN" }
                link rel="icon" href="/assets/icon.svg";
                link rel="stylesheet" href="/assets/console.css";
                script src="/assets/console.js" defer {}
            }
            body class=(class) { (body) }
        }
    }
}

fn brand() -> Markup {
    html! { span.brand { img src="/assets/icon.svg" alt="" width="26" height="26"; "XSAN" } }
}

/// A page without data of the cluster.
pub(crate) fn plain(title: &str, body: Markup) -> Markup {
    document(title, "plain", html! { main.card { (brand()) h1 { (title) } (body) } })
}

/// A page of a session. The script refreshes the elements that have `data-refresh`.
pub(crate) fn framed(cx: &Context, current: Section, page: &Page, notice: Option<&Notice>) -> Markup {
    let (health, lacks_quorum) = (states::cluster(cx), !cx.has_quorum);
    let as_of = words::date(cx.now_millis.saturating_sub(cx.age_millis));
    let disconnected = html! {
        p { strong { "This page is stale: its host sends no updates." } }
        p { "It shows the state of " (as_of) ". Reconnecting; the console of any other host shows the current state." }
    };
    let body = html! {
        a.skip href="#main" { "Skip to the content" }
        header.side {
            (brand())
            div #health data-refresh role="status" {
                a.if-current href="/" { span.hidden { "Cluster: " } (badge(health)) }
                span.if-disconnected { (badge((Tone::Warning, "Stale"))) }
            }
            nav aria-label="Sections" {
                @for (section, label, href, path) in NAVIGATION {
                    @if section != Section::Access || cx.caller.role == xsan_api::Role::Admin {
                        a href=(href) aria-current=[(section == current).then_some("page")] { (icon(path)) (label) }
                    }
                }
            }
            form.user method="post" action="/logout" {
                input type="hidden" name="csrf" value=(cx.csrf);
                span { strong { (cx.caller.token.as_deref().unwrap_or_default()) } " " span.role { (cx.caller.role.to_string()) } }
                button { "Log out" }
            }
        }
        main #main {
            div #stale data-refresh role="alert" {
                div.if-disconnected { (callout(Tone::Warning, disconnected)) }
                @if lacks_quorum {
                    div.if-current {
                        (callout(Tone::Bad, html! {
                            p { strong { "This page may be stale: its host has no quorum." } }
                            p { "Nothing can be changed until a majority of the metadata voters is reachable." }
                        }))
                    }
                }
            }
            noscript { (callout(Tone::Neutral, html! { p { "Without JavaScript, this page keeps the state of " (as_of) "." } })) }
            @match notice {
                Some(Notice::Done { message, command: line }) => div #notice role="status" {
                    (callout(Tone::Neutral, html! { p { strong { (words::sentence(message)) } } (command(line)) }))
                },
                Some(Notice::Failed(error)) => div #notice role="alert" { (failure(error)) },
                None => {},
            }
            div #page data-refresh {
                div.page-head { h1 { (page.title) } div.tools { (page.tools) } }
                (page.body)
            }
        }
    };
    let title = if health.0 > Tone::Busy { format!("{}: {}", health.1, page.title) } else { page.title.clone() };
    document(&title, if lacks_quorum { "framed no-quorum" } else { "framed" }, body)
}
