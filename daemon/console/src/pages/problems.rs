//! Lists of problems with their remedies.

use crate::actions::{backups, grants, hosts, jobs, membership, notifications, settings, volume_settings, volumes};
use crate::context::Context;
use crate::view::widgets::{Tone, badge, card};
use crate::view::{states, words};
use maud::{Markup, html};
use xsan_api::incidents::{Incident, incidents};
use xsan_api::text::{counted, names};
use xsan_api::{ClusterStatus, HealthCode, MuteInfo, ObjectKind, Problem};

/// Problems beyond this number are only counted.
const LISTED_MAX: usize = 20;
/// The linked objects of each kind.
const LINKS_MAX: usize = 4;

/// The problems that concern one object.
pub(crate) fn of<'a>(status: &'a ClusterStatus, kind: ObjectKind, name: &str) -> Vec<&'a Problem> {
    status.problems.iter().filter(|problem| problem.concerns(kind, name)).collect()
}

/// The problems as a section, unless there are none.
pub(crate) fn section(cx: &Context, problems: Vec<&Problem>) -> Markup {
    html! { @if !problems.is_empty() { (card("problems", "Problems", html! {}, list(cx, problems))) } }
}

/// The incidents of these problems, the worst first. Lasting limits are folded away beside anything worse.
pub(crate) fn list(cx: &Context, problems: Vec<&Problem>) -> Markup {
    let mut all = incidents(problems);
    let count = all.iter().take_while(|incident| incident.worst().affects_health()).count();
    let notes = all.split_off(if count > 0 { count } else { all.len() });
    html! {
        ul.rows {
            @for one in &all { (incident(cx, one)) }
            @if !notes.is_empty() { li data-key="notes" { details {
                summary { (counted(notes.len(), "note")) " on the configuration" }
                (details(cx, notes.iter().flat_map(Incident::problems).collect()))
            } } }
        }
    }
}

/// The cause, its effect and the next step. Consequences and other remedies are folded away.
fn incident(cx: &Context, incident: &Incident<'_>) -> Markup {
    let (head, is_serious) = (incident.head(), states::severity(incident.worst().severity).0 >= Tone::Warning);
    let rest: Vec<&Problem> = incident.problems().skip(1).collect();
    let has_remedies = head.first_step() != head.advice;
    html! {
        li.problem data-key=(incident.key) {
            (badge(states::severity(incident.worst().severity)))
            div {
                h3 { (words::sentence(&head.message)) }
                @if incident.causes.len() > 1 {
                    p { "Also: " (names(&Vec::from_iter(incident.causes[1..].iter().map(|it| it.subject.as_str())))) "." }
                }
                @if is_serious { p { strong { "Guests: " } (incident.effect(&cx.status.volumes)) "." } }
                p { strong { "Next step: " } (words::prose(head.first_step())) "." }
                div.links {
                    (remedy(cx, head).unwrap_or_default())
                    @if is_serious || muted(cx, head).is_some() { (mute(cx, head)) }
                    (links(cx, head))
                }
                @if !rest.is_empty() { details data-key="related" {
                    summary { (counted(rest.len(), "related problem")) }
                    (details(cx, rest))
                } }
                @if has_remedies { details data-key="remedies" {
                    summary { "If that does not help" }
                    p.muted { (words::sentence(&head.advice)) }
                } }
            }
            span.code.muted.wide { (head.code) }
        }
    }
}

fn details(cx: &Context, problems: Vec<&Problem>) -> Markup {
    html! {
        @for problem in problems.iter().take(LISTED_MAX) {
            div.related data-key={ (problem.code) (problem.subject) } {
                p { (words::sentence(&problem.message)) " " span.code.muted { (problem.code) } }
                p.muted { (words::sentence(&problem.advice)) }
                div.links { (remedy(cx, problem).unwrap_or_default()) @if muted(cx, problem).is_some() { (mute(cx, problem)) } (links(cx, problem)) }
            }
        }
        @if problems.len() > LISTED_MAX { p.muted { (problems.len() - LISTED_MAX) " more; see " code { "xsan health" } } }
    }
}

fn muted<'a>(cx: &'a Context, problem: &Problem) -> Option<&'a MuteInfo> {
    cx.mutes.iter().find(|mute| mute.covers(problem))
}

fn mute(cx: &Context, problem: &Problem) -> Markup {
    let code = ("id", problem.code.as_str());
    match muted(cx, problem) {
        Some(MuteInfo { subject, until_millis, .. }) => html! {
            (badge((Tone::Neutral, format!("Muted until {}", words::date(*until_millis)))))
            (notifications::UNMUTE.in_row(cx, "Unmute", &[("subject", subject.as_deref().unwrap_or_default()), code]))
        },
        None => notifications::MUTE.in_row(cx, "Mute", &[("subject", &problem.subject), code]),
    }
}

fn links(cx: &Context, problem: &Problem) -> Markup {
    let link = |kind, name: &str| {
        Some(match kind {
            ObjectKind::Node => (route!("/hosts/{}", name), format!("Node {name}")),
            ObjectKind::Pool => (route!("/pools/{}", name), format!("Pool {name}")),
            ObjectKind::Volume => (route!("/volumes/{}", cx.status.volume(name).ok()?.name), format!("Volume {name}")),
            ObjectKind::Device => {
                let (node, _) = cx.status.devices().find(|(_, device)| device.id == name)?;
                (route!("/hosts/{}#disks", node.name), format!("Disk {}", words::device(name)))
            }
        })
    };
    html! {
        @for kind in ObjectKind::ALL {
            @let names = problem.objects.of(kind);
            @for (href, text) in names.iter().take(LINKS_MAX).filter_map(|name| link(kind, name)) { a.small href=(href) { (text) } }
            @if names.len() > LINKS_MAX { span.muted.small { "and " (names.len() - LINKS_MAX) " more" } }
        }
    }
}

/// The button of the remedy. There is none where the advice is to wait, or to do something outside XSAN.
fn remedy(cx: &Context, problem: &Problem) -> Option<Markup> {
    let first = |field, kind| Some([(field, problem.objects.of(kind).first()?.as_str())]);
    let id = [("id", problem.subject.as_str())];
    Some(match problem.code {
        _ if problem.job.is_some() => html! { a.button.small href="/jobs" { "Show the job" } },
        HealthCode::DEVICE_ERRORS
        | HealthCode::DEVICE_FAILED
        | HealthCode::DEVICE_FAILING
        | HealthCode::DEVICE_MISSING
        | HealthCode::DEVICE_SLOW
        | HealthCode::SMART_WARNING => {
            hosts::REPLACE_DISK.in_row(cx, "Replace disk", &first("device", ObjectKind::Device)?)
        }
        HealthCode::ADDRESS_FAULT => {
            volume_settings::SET_ADDRESS.in_row(cx, "Change address", &first("volume", ObjectKind::Volume)?)
        }
        HealthCode::NEARFULL
        | HealthCode::POOL_FULL
        | HealthCode::DEVICE_FULL
        | HealthCode::REBUILD_SPACE_LOW
        | HealthCode::SPACE_OVERBOOKED
        | HealthCode::WRITES_UNPROTECTED
        | HealthCode::WRITES_WAIT_FOR_REDUNDANCY => {
            html! { a.button.small href="/hosts" { "Add disks" } a.button.small href="/volumes?sort=live" { "Largest volumes" } }
        }
        HealthCode::HISTORY_UNCONFIRMED => membership::CONFIRM_HISTORY.button(cx, &[]),
        HealthCode::WITNESS_INSUFFICIENT => hosts::ADD_DISK.in_row(cx, "Add disk", &first("node", ObjectKind::Node)?),
        HealthCode::NODE_MAINTENANCE => {
            hosts::END_MAINTENANCE.in_row(cx, "End maintenance", &first("node", ObjectKind::Node)?)
        }
        HealthCode::NODE_DRAINED => membership::REMOVE.in_row(cx, "Remove host", &first("node", ObjectKind::Node)?),
        HealthCode::POOL_UNDERSIZED | HealthCode::SINGLE_VOTER => membership::ADD.in_row(cx, "Add host", &[]),
        HealthCode::QUOTA_REACHED => {
            settings::OF_VOLUME.in_row(cx, "Change quota", &first("volume", ObjectKind::Volume)?)
        }
        HealthCode::VOLUME_INCOMPLETE => {
            volumes::DELETE.in_row(cx, "Delete volume", &first("volume", ObjectKind::Volume)?)
        }
        HealthCode::VOLUME_LOST | HealthCode::COLD_DATA_LOST => {
            html! { a.button.small href="/backups" { "Restore a backup" } }
        }
        HealthCode::BACKUP_FAILED | HealthCode::BACKUP_LATE => backups::RUN_SCHEDULE.in_row(cx, "Run now", &id),
        HealthCode::BACKUP_VERIFY_FAILED | HealthCode::BACKUP_VERIFY_LATE => {
            backups::VERIFY_SCHEDULE.in_row(cx, "Verify now", &id)
        }
        HealthCode::BACKUP_GUEST_SKIPPED | HealthCode::BACKUP_UNENCRYPTED | HealthCode::BACKUP_VOLUME_SKIPPED => {
            backups::CHANGE_SCHEDULE.in_row(cx, "Change schedule", &id)
        }
        HealthCode::JOB_FAILED => jobs::DISMISS.in_row(cx, "Dismiss", &id),
        HealthCode::JOB_PAUSED => jobs::RESUME.in_row(cx, "Resume", &id),
        HealthCode::COLD_SCRUB_INCOMPLETE => jobs::SCRUB.in_row(cx, "Start scrub", &[]),
        HealthCode::NOTIFICATION_FAILED => notifications::TEST.in_row(cx, "Send test", &id),
        HealthCode::CLIENT_REFUSED => grants::ADD.in_row(cx, "Grant access", &first("volume", ObjectKind::Volume)?),
        HealthCode::OVERBOOKED => settings::RESERVABLE.in_row(cx, "Set reservable IOPS", &[]),
        HealthCode::UPGRADE_HELD => settings::FINALIZE.in_row(cx, "Finalize the upgrade", &[]),
        HealthCode::KEY_MISSING => html! { a.button.small href="/settings#keys" { "Check the keys" } },
        HealthCode::GUEST_DOWN | HealthCode::GUEST_RESTARTED | HealthCode::HA_BLOCKED => {
            html! { a.button.small href="/guests#guests" { "Show the guests" } }
        }
        HealthCode::REPLICATION_PEER_SILENT => {
            html! { (super::sites::take_over(cx, Some(&problem.subject))) a.button.small href="/sites#groups" { "Show the groups" } }
        }
        _ if super::sites::concerns(problem) => {
            match cx.status.replication.iter().any(|group| group.name == problem.subject) {
                true => html! { a.button.small href=(route!("/sites/{}", problem.subject)) { "Show the group" } },
                false => html! { a.button.small href="/sites#groups" { "Show the groups" } },
            }
        }
        _ => return None,
    })
}
