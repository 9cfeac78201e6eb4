//! What concerns the entire cluster: its notifications, its key, its upgrade and its limits.

use crate::actions::{notifications, settings as actions};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, card, empty, fact, kept, loaded, table, with_actions};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::{KeyStatus, MuteInfo, NotificationTargetInfo, Reservable, Role, UpgradeStatus};

pub(super) async fn page(cx: &Context) -> Page {
    // It makes every host read its key file or run its key command.
    let keys = match cx.caller.role == Role::Admin && cx.has_quorum {
        true => kept(cx.is_refresh, async { loaded(&cx.client.key_status().await, |status| keys(cx, status)) }).await,
        false => html! { p.pad.muted { "Checking the keys needs an admin and a quorum." } },
    };
    let upgrade = loaded(&cx.client.upgrade_status().await, |status| upgrade(cx, status));
    let general = loaded(&cx.client.reservable().await, |Reservable { iops, reserved_iops }| {
        html! { dl.facts {
            (fact("Cluster ID", html! { code { (cx.status.cluster) } }))
            (fact("Reservable IOPS", html! { (words::count(*iops)) "; policies reserve " (words::count(*reserved_iops)) " " (actions::RESERVABLE.in_row(cx, "Change", &[])) }))
            (fact("Other settings", html! { "See " a href="/pools" { "pools and policies" } ". Those of a host are in its " code { "xsan.toml" } "." }))
        } }
    });
    let targets = match cx.caller.role {
        Role::Admin => loaded(&cx.client.list_notification_targets().await, |all| targets(cx, all)),
        _ => html! { p.pad.muted { "Only admins can see the targets." } },
    };
    let body = html! {
        (card("general", "Cluster", html! {}, general))
        (card("notifications", "Notifications", notifications::ADD.button(cx, &[]), html! { (targets) (mutes(cx)) }))
        (card("keys", "Encryption key", html! {}, keys))
        (card("upgrade", "Releases and upgrade", html! {}, upgrade))
    };
    Page { title: "Settings".to_owned(), tools: actions::SUPPORT_BUNDLE.button(cx, &[]), body }
}

fn targets(cx: &Context, targets: &[NotificationTargetInfo]) -> Markup {
    if targets.is_empty() {
        return empty("Nobody is told of a failure", "Add a target for mail, a chat or a webhook.");
    }
    let rows = html! {
        @for target in targets { tr data-key=(target.name) {
            @let id = &[("id", target.name.as_str())];
            th scope="row" { (target.name) }
            td { p.path { (target.kind.in_text()) ": " (target.destination) } p.muted.small { (target.sends_in_text()) } }
            td { @match (&target.failure, target.last_sent_millis) {
                (Some(failure), _) => { (badge((Tone::Warning, "Failing"))) p.path.small { (failure) } },
                (None, Some(millis)) => (words::relative(millis, cx.now_millis)),
                (None, None) => "–",
            } }
            td.actions { (notifications::TEST.in_row(cx, "Test", id)) (notifications::REMOVE.in_row(cx, "Remove", id)) }
        } }
    };
    table("Targets", &with_actions(&["Name", "Destination", "Last incident message"]), rows)
}

fn mutes(cx: &Context) -> Markup {
    let rows = html! {
        @for MuteInfo { code, subject, until_millis } in &cx.mutes { tr {
            @let subject = subject.as_deref().unwrap_or_default();
            th.code scope="row" { (code) " " (subject) }
            td { (words::relative(*until_millis, cx.now_millis)) }
            td.actions { (notifications::UNMUTE.in_row(cx, "Unmute", &[("subject", subject), ("id", code)])) }
        } }
    };
    html! { @if !cx.mutes.is_empty() { (table("Muted problems", &with_actions(&["Muted problem", "Ends"]), rows)) } }
}

fn keys(cx: &Context, status: &KeyStatus) -> Markup {
    let current = html! { @match &status.current {
        Some(key) => { code { (key) } " " (actions::ROTATE_KEY.in_row(cx, "Rotate", &[])) },
        None => "none yet; it is chosen when encryption is first used",
    } };
    let rows = html! {
        @for host in &status.hosts { tr {
            th scope="row" { (host.node) }
            td.code { (host.keys.join(", ")) }
            td { @match host.problem.as_ref().or(host.warning.as_ref()) {
                Some(problem) => (words::sentence(problem)),
                None => (badge((Tone::Good, "OK"))),
            } }
        } }
    };
    html! {
        dl.facts {
            (fact("Cluster key", current))
            (fact("Encrypted", xsan_api::text::counted(status.encrypted_volumes, "volume")))
            @if !status.retiring.is_empty() { (fact("Still needed", html! { code { (status.retiring.join(", ")) } })) }
        }
        (table("Keys", &[("Node", ""), ("Keys", ""), ("State", "")], rows))
        p.foot.muted.small { "As of " (words::date(cx.now_millis)) ". Reload the page to check again." }
    }
}

fn upgrade(cx: &Context, status: &UpgradeStatus) -> Markup {
    let state = match status.state.as_str() {
        "complete" => "No upgrade is in progress.",
        "mixed" => "Some hosts are not upgraded yet.",
        "ready" => "All hosts are upgraded.",
        "raising" => "The feature version is being raised.",
        _ => "Unknown: a node does not respond.",
    };
    let rows = html! {
        @for node in &status.nodes { tr data-key=(node.name) {
            th scope="row" { (node.name) }
            td { (node.version.as_deref().unwrap_or("unknown")) }
            td { @match node.supported_feature_version { Some(version) => (version), None => "unknown" } }
        } }
    };
    let action = match status.held {
        true => actions::FINALIZE.unless(
            cx,
            matches!(status.state.as_str(), "mixed" | "unknown").then_some("Needs all hosts upgraded and online"),
            &[],
        ),
        false => actions::HOLD.button(cx, &[]),
    };
    html! {
        dl.facts {
            (fact("State", state))
            (fact("Feature version", html! { (status.feature_version) @if status.held { ", held so that hosts can be downgraded" } }))
        }
        (table("Releases", &[("Node", ""), ("Release", ""), ("Supports feature version", "")], rows))
        div.foot.tools { (action) }
    }
}
