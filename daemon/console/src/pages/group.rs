//! One replication group.

use super::{problems, sites};
use crate::actions::{failover, groups};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, bar, callout, card, command, empty, fact, paged, table, with_actions};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::ReplicationRole::{Demoted, Primary, Replica};
use xsan_api::client::ClientError;
use xsan_api::text::{counted, exact_duration, in_words};
use xsan_api::{HealthCode, ReplicationInfo};

fn has_conflict(cx: &Context, group: &ReplicationInfo) -> bool {
    cx.status.problems.iter().any(|it| it.code == HealthCode::REPLICATION_CONFLICT && it.subject == group.name)
}

pub(super) fn state(cx: &Context, group: &ReplicationInfo) -> (Tone, &'static str) {
    match group.age_seconds {
        _ if has_conflict(cx, group) => (Tone::Bad, "Conflict"),
        _ if group.is_promoting => (Tone::Busy, "Taking over"),
        _ if group.role == Demoted => (Tone::Busy, "Demoted"),
        _ if group.error.is_some() => (Tone::Warning, "Problem"),
        _ if group.all_guests => (Tone::Neutral, "Adds new guests"),
        Some(age) if age > group.warn_seconds.into() => (Tone::Warning, "Late"),
        Some(_) => (Tone::Good, "Replicating"),
        None => (Tone::Busy, "First copy"),
    }
}

/// Whether this site has a recovery point to take over with.
fn can_take_over(group: &ReplicationInfo) -> bool {
    group.role == Replica && group.age_seconds.is_some()
}

/// Whether the other site has given the group up.
fn is_handed_over(group: &ReplicationInfo) -> bool {
    group.role == Replica && !group.is_promoting && group.peer_role.is_some_and(|role| role != Primary)
}

/// The button of the step that a failover needs next at this site.
pub(super) fn next_action(cx: &Context, group: &ReplicationInfo) -> Markup {
    let id = &[("id", group.name.as_str())];
    html! {
        @if is_handed_over(group) { (failover::PROMOTE.in_row(cx, "Promote", id)) }
        @else if can_take_over(group) && group.peer_role.is_none() && !group.is_promoting { (failover::FORCE.in_row(cx, "Promote by force", id)) }
    }
}

fn tools(cx: &Context, group: &ReplicationInfo) -> Markup {
    let (id, has_conflict) = (&[("id", group.name.as_str())], has_conflict(cx, group));
    let may_force = match group.role {
        Primary => has_conflict && group.peer_role.is_none(),
        Demoted => group.peer_role != Some(Replica),
        Replica => can_take_over(group),
    };
    html! {
        span.grow { (badge(state(cx, group))) }
        (groups::CHANGE.button(cx, id))
        @if !can_take_over(group) { (groups::DELETE.button(cx, id)) }
        @if can_take_over(group) { (failover::TEST.button(cx, id)) }
        @if may_force { (failover::FORCE.button(cx, id)) }
        @if group.role == Primary && !group.all_guests || group.role == Replica && (has_conflict || group.is_promoting) { (failover::DEMOTE.button(cx, id)) }
        @if is_handed_over(group) || group.role == Demoted && group.peer_role != Some(Primary) { (failover::PROMOTE.primary(cx, id)) }
    }
}

pub(super) async fn page(cx: &Context, name: &str) -> Result<Page, ClientError> {
    let group = &cx.client.show_group(name).await?;
    let own = cx
        .status
        .problems
        .iter()
        .filter(|it| sites::concerns(it) && [name, &group.peer].contains(&it.subject.as_str()));
    let members = Vec::from_iter(cx.status.replication.iter().filter(|it| group.groups.contains(&it.name)));
    let body = html! {
        (problems::section(cx, own.collect()))
        @if group.role == Primary && group.awaits_guest && group.guest.is_some() { div #define { (callout(Tone::Neutral, html! {
            p { "To define its guest with the replicated state, run this as root on the host that should get it:" }
            (command(&xsan_api::command!("replication define {}", name).to_string()))
        })) } }
        (card("summary", "Summary", html! {}, facts(cx, group)))
        @if group.all_guests { (card("groups", "Its groups", html! {}, sites::list(cx, &members, &route!("/sites/{}", name)))) }
        @else { (card("points", "Recovery points at this site", html! {}, points(cx, group))) }
    };
    Ok(Page { title: format!("Group {name}"), tools: tools(cx, group), body })
}

fn facts(cx: &Context, group: &ReplicationInfo) -> Markup {
    let [every, warning] = [group.every_seconds, group.warn_seconds].map(|time| exact_duration(time.into()));
    let kept = [(group.keep_days, "day"), (group.keep_months, "month"), (group.keep_years, "year")];
    let kept =
        Vec::from_iter(kept.into_iter().filter(|(count, _)| *count > 0).map(|(count, unit)| counted(count, unit)));
    let volume = |name: &str, text: &str| html! { a href=(route!("/volumes/{}", name)) { (text) } };
    let held = cx.status.replication.iter().find(|it| it.name == group.name).and_then(|it| it.held_bytes);
    html! {
        dl.facts {
            (fact("Role here", group.role_in_text()))
            (fact("Other site", html! {
                (group.peer_in_text())
                @if group.role == Replica && group.peer_role == Some(Primary) { p.muted.small { "For a planned failover, demote the group there first." } }
            }))
            (fact("State", html! {
                (words::prose(&group.state_in_text()))
                @if let Some(step) = &group.next_step { p.muted.small { (words::sentence(step)) } }
                @if let Some(it) = group.transfer.filter(|it| it.done_bytes > 0) { (bar(&[("live", it.done_bytes)], it.total_bytes)) }
            }))
            @if !group.all_guests {
                (fact("Age", html! { (group.age_in_text()) p.muted.small { "A forced failover loses at most the writes of this time. Health warns after " (warning) "." } }))
                (fact("Volumes", html! { @for (at, name) in group.volumes.iter().enumerate() { @if at > 0 { ", " } (volume(name, name)) } }))
            }
            @if let Some(label) = &group.label { (fact("Label", html! { code { (label) } })) }
            @if let Some(guest) = &group.guest { (fact("Guest", guest)) }
            @if !group.excluded_guests.is_empty() { (fact("Omitted guests", group.excluded_guests.join(", "))) }
            (fact("Interval", every))
            @if group.role == Replica && !kept.is_empty() { (fact("History", kept.join(", "))) }
            @if let Some(bytes @ 1..) = held { (fact("Held", format!("{} in snapshots", words::bytes(bytes)))) }
            @if !group.diverged.is_empty() { (fact("Diverged", html! {
                @for snapshot in &group.diverged { p { (volume(snapshot.split('@').next().unwrap_or_default(), snapshot)) } }
                p.muted.small { "These snapshots have writes that the other site never got. Delete them when you no longer need those." }
            })) }
        }
    }
}

fn points(cx: &Context, group: &ReplicationInfo) -> Markup {
    if group.points.is_empty() {
        return empty("No recovery points", "The replica has its first one when the first copy is complete.");
    }
    let newest_first = Vec::from_iter(group.points.iter().rev());
    let (page, pager) = paged(&newest_first, cx.fields.text("page"), &route!("/sites/{}", group.name), &[]);
    let rows = html! {
        @for point in page { tr data-key=(point.name) {
            @let subject = &[("id", group.name.as_str()), ("point", &point.name)];
            th scope="row" { (point.name) }
            td { (words::date(point.millis)) }
            td.nowrap { (in_words(point.age_seconds)) }
            td.name { (point.volumes.join(", ")) @if let Some(flaws) = point.flaws_in_text() { " " (badge((Tone::Warning, "Flawed"))) p.small { (words::sentence(&flaws)) } } }
            td.actions { @if group.role == Replica { (failover::TEST.in_row(cx, "Test", subject)) (failover::FORCE.in_row(cx, "Promote by force", subject)) } }
        } }
    };
    html! { (table("Recovery points", &with_actions(&["Name", "Content of", "Age", "Volumes"]), rows)) (pager) }
}
