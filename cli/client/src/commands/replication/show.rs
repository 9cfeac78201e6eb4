//! Prints groups and peers.

use crate::output::{Column, line, number, or_dash, rows, text};
use xsan_api::text::{counted, exact_duration, in_words, time_of};
use xsan_api::{RecoveryPoint, ReplicationInfo, SiteInfo};
use xsan_types::format_bytes;

pub(super) const GROUPS: &[Column<ReplicationInfo>] = &[
    text("group", |it| it.name.clone()),
    text("role", ReplicationInfo::role_in_text),
    text("peer", ReplicationInfo::peer_in_text),
    number("volumes", |it| it.volumes.len().to_string()),
    number("age", ReplicationInfo::age_in_text),
    number("held", |it| or_dash(it.held_bytes.map(format_bytes))),
    text("state", ReplicationInfo::state_in_text),
];

pub(super) const PEERS: &[Column<SiteInfo>] = &[
    text("peer", |it| it.name.clone()),
    text("addresses", |it| it.addresses.join(", ")),
    text("pool", |it| it.pool.as_deref().unwrap_or("default").into()),
    number("limit", |it| it.limit_bytes.map_or("none".into(), |limit| format!("{}/s", format_bytes(limit)))),
    text("networks", |it| {
        or_dash(
            it.networks
                .iter()
                .map(|(theirs, ours)| format!("{theirs}={ours}"))
                .reduce(|all, next| format!("{all}, {next}")),
        )
    }),
    text("handovers", |it| if it.accepts_handovers { "accepted" } else { "by command" }.into()),
    text("state", |it| it.error.as_deref().unwrap_or(if it.is_paired { "paired" } else { "invited" }).into()),
];

const POINTS: &[Column<RecoveryPoint>] = &[
    text("recovery point", |it| it.name.clone()),
    text("time", |it| time_of(it.millis)),
    number("age", |it| in_words(it.age_seconds)),
    text("volumes", |it| it.volumes.join(", ") + &it.flaws_in_text().map_or_default(|flaws| format!(" ({flaws})"))),
];

pub(super) fn group(group: &ReplicationInfo) {
    let [every, warn_after] = [group.every_seconds, group.warn_seconds].map(|time| exact_duration(time.into()));
    let listed = |names: &[String]| Some(names.join(", ")).filter(|names| !names.is_empty());
    let kept = [(group.keep_days, "day"), (group.keep_months, "month"), (group.keep_years, "year")];
    let kept = kept.into_iter().filter(|(count, _)| *count > 0).map(|(count, unit)| counted(count as usize, unit));
    let retention = format!("{} as a replica", Vec::from_iter(kept).join(", "));
    let lines = [
        ("role", Some(group.role_in_text())),
        ("peer", Some(group.peer_in_text())),
        ("volumes", listed(&group.volumes)),
        ("groups", listed(&group.groups)),
        ("excluded", listed(&group.excluded_guests)),
        ("label", group.label.clone()),
        ("guest", group.guest.clone()),
        ("interval", Some(every)),
        ("age", Some(format!("{} (warns after {warn_after})", group.age_in_text()))),
        ("state", Some(group.state_in_text())),
        ("next step", group.next_step.clone()),
        ("diverged", listed(&group.diverged)),
        ("retention", (!group.all_guests).then_some(retention)),
    ];
    for (label, value) in lines {
        value.inspect(|value| line!("{label:<11}{value}"));
    }
    if !group.points.is_empty() {
        line!();
        rows(&group.points, POINTS);
    }
}
