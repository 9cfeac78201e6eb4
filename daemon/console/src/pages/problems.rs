//! Lists of problems with their remedies.

use crate::actions::{backups, grants, hosts, jobs, membership, settings, volume_settings, volumes};
use crate::context::Context;
use crate::view::widgets::{badge, card};
use crate::view::{states, words};
use maud::{Markup, html};
use std::cmp::Reverse;
use xsan_api::{ClusterStatus, ObjectKind, Problem, route};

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

/// The problems, the worst first.
pub(crate) fn list(cx: &Context, mut problems: Vec<&Problem>) -> Markup {
    problems.sort_by_key(|problem| Reverse(problem.rank()));
    html! {
        ul.rows {
            @for problem in problems.iter().take(LISTED_MAX) {
                li.problem data-key={ (problem.code) (problem.subject) } {
                    (badge(states::severity(&problem.severity)))
                    div {
                        h3 { (words::capitalized(&problem.title())) }
                        p { (words::sentence(&problem.message)) }
                        p.muted { (words::sentence(&problem.advice)) }
                        div.links { (remedy(cx, problem).unwrap_or_default()) (links(cx, problem)) }
                    }
                    span.code.muted.wide { (problem.code) }
                }
            }
            @if problems.len() > LISTED_MAX { li.muted { (problems.len() - LISTED_MAX) " more; see " code { "xsan health" } } }
        }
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
    Some(match problem.code.as_str() {
        _ if problem.job.is_some() => html! { a.button.small href="/jobs" { "Show the job" } },
        "DEVICE_ERRORS" | "DEVICE_FAILED" | "DEVICE_FAILING" | "DEVICE_MISSING" | "DEVICE_SLOW" | "SMART_WARNING" => {
            hosts::REPLACE_DISK.in_row(cx, "Replace disk", &first("device", ObjectKind::Device)?)
        }
        "ADDRESS_FAULT" => {
            volume_settings::SET_ADDRESS.in_row(cx, "Change address", &first("volume", ObjectKind::Volume)?)
        }
        "NEARFULL"
        | "POOL_FULL"
        | "DEVICE_FULL"
        | "REBUILD_SPACE_LOW"
        | "SPACE_OVERBOOKED"
        | "WRITES_UNPROTECTED"
        | "WRITES_WAIT_FOR_REDUNDANCY" => {
            html! { a.button.small href="/hosts" { "Add disks" } a.button.small href="/volumes?sort=live" { "Largest volumes" } }
        }
        "HISTORY_UNCONFIRMED" => membership::CONFIRM_HISTORY.button(cx, &[]),
        "WITNESS_INSUFFICIENT" => hosts::ADD_DISK.in_row(cx, "Add disk", &first("node", ObjectKind::Node)?),
        "NODE_MAINTENANCE" => hosts::END_MAINTENANCE.in_row(cx, "End maintenance", &first("node", ObjectKind::Node)?),
        "NODE_DRAINED" => membership::REMOVE.in_row(cx, "Remove host", &first("node", ObjectKind::Node)?),
        "POOL_UNDERSIZED" | "SINGLE_VOTER" => membership::ADD.in_row(cx, "Add host", &[]),
        "QUOTA_REACHED" => settings::OF_VOLUME.in_row(cx, "Change quota", &first("volume", ObjectKind::Volume)?),
        "VOLUME_INCOMPLETE" => volumes::DELETE.in_row(cx, "Delete volume", &first("volume", ObjectKind::Volume)?),
        "VOLUME_LOST" | "COLD_DATA_LOST" => html! { a.button.small href="/backups" { "Restore a backup" } },
        "BACKUP_FAILED" | "BACKUP_LATE" => backups::RUN_SCHEDULE.in_row(cx, "Run now", &id),
        "BACKUP_UNENCRYPTED" | "BACKUP_VOLUME_SKIPPED" => backups::CHANGE_SCHEDULE.in_row(cx, "Change schedule", &id),
        "JOB_FAILED" => jobs::DISMISS.in_row(cx, "Dismiss", &id),
        "JOB_PAUSED" => jobs::RESUME.in_row(cx, "Resume", &id),
        "COLD_SCRUB_INCOMPLETE" => jobs::SCRUB.in_row(cx, "Start scrub", &[]),
        "NBD_OPEN" => grants::SET_DEFAULT.in_row(cx, "Deny by default", &[]),
        "OVERBOOKED" => settings::RESERVABLE.in_row(cx, "Set reservable IOPS", &[]),
        "UPGRADE_HELD" => settings::FINALIZE.in_row(cx, "Finalize the upgrade", &[]),
        "KEY_MISSING" => html! { a.button.small href="/settings#keys" { "Check the keys" } },
        _ => return None,
    })
}
