//! The definition of a group's guest in each recovery point (docs/design/replication.md#members).

use crate::Result;
use crate::records::{Former, Group, Guest, Named, Point, PointId};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{MetaState, Transaction};

/// The former definitions of a group, each with the name of its record.
fn formers<'a>(view: &'a MetaState, group: &str) -> impl Iterator<Item = (&'a str, Former)> + use<'a> {
    let prefix = format!("{}{group}/", Former::PREFIX);
    let records = view.records_from::<Former>(None, &prefix).take_while(move |(name, _)| name.starts_with(&prefix));
    records.filter_map(|(name, value)| Some((name.strip_prefix(Former::PREFIX)?, value.ok()?)))
}

pub(crate) fn of_point(view: &MetaState, group: &str, point: PointId) -> Result<Option<Guest>> {
    let former = formers(view, group).find(|(_, former)| former.points.contains(&point));
    former.map_or_else(|| Guest::get(view, group), |(_, former)| Ok(former.guest))
}

/// Makes `guest` the definition of later points, and of `point`. The other points keep theirs.
pub(crate) fn replace(
    view: &MetaState,
    records: &mut Transaction,
    (name, group): (&str, &Group),
    guest: &Guest,
    point: Option<PointId>,
) -> Result<()> {
    let present = Guest::get(view, name)?;
    if present.as_ref() == Some(guest) {
        return Ok(());
    }
    let listed = Vec::from_iter(formers(view, name).flat_map(|(_, former)| former.points).chain(point));
    let points = Vec::from_iter(group.points.iter().map(|point| point.id).filter(|id| !listed.contains(id)));
    if let Some(&first) = points.first().filter(|_| view.version() >= DEFAULTS_SINCE) {
        Former { points, guest: present }.put(view, records, &format!("{name}/{first:016x}"));
    }
    guest.put(view, records, name);
    Ok(())
}

/// Deletes the former definitions that none of these points has.
pub(crate) fn release(view: &MetaState, records: &mut Transaction, group: &str, kept: &[Point]) {
    for (name, former) in formers(view, group) {
        if !kept.iter().any(|point| former.points.contains(&point.id)) {
            Former::delete(view, records, name);
        }
    }
}
