//! The definition of a group's guest in each recovery point (docs/design/replication.md#members).

use crate::Result;
use crate::records::{Former, Group, Guest, Named, Point, PointId, Selection, Settings};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{MetaState, Transaction};
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId};

/// A deletion carries the old value, and a command has at most 1 MiB.
const RELEASED_AT_ONCE: usize = 8;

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
    guest: Option<&Guest>,
    point: Option<PointId>,
) -> Result<()> {
    let present = Guest::get(view, name)?;
    if present.as_ref() == guest {
        return Ok(());
    }
    let listed = Vec::from_iter(formers(view, name).flat_map(|(_, former)| former.points).chain(point));
    let points = Vec::from_iter(group.points.iter().map(|point| point.id).filter(|id| !listed.contains(id)));
    if let Some(&first) = points.first().filter(|_| view.version() >= DEFAULTS_SINCE) {
        Former { points, guest: present }.put(view, records, &format!("{name}/{first:016x}"));
    }
    match guest {
        Some(guest) => guest.put(view, records, name),
        None => Guest::delete(view, records, name),
    }
    Ok(())
}

/// Deletes some former definitions that none of these points has.
pub(crate) fn release(view: &MetaState, records: &mut Transaction, group: &str, kept: &[Point]) {
    let unneeded =
        formers(view, group).filter(|(_, former)| !kept.iter().any(|point| former.points.contains(&point.id)));
    unneeded.take(RELEASED_AT_ONCE).for_each(|(name, _)| Former::delete(view, records, name));
}

impl Group {
    /// The name and the ID of its guest in one of its definitions. The settings may be older or newer than that.
    pub fn described_by(&self, definition: &str) -> (String, GuestId) {
        let selected = if let Selection::Guest(name) = &self.settings.selection { name.as_str() } else { "" };
        let (name, identity) = xsan_scheduler::described_by(definition, selected);
        (name, GuestId::of(&identity))
    }

    /// Selects the guest of the point that is promoted, and waits for it to run. The hypervisor may have it under a former name.
    pub fn await_guest(&mut self, view: &MetaState, records: &mut Transaction, guest: &Guest) {
        if !matches!(self.settings.selection, Selection::Guest(_)) {
            return;
        }
        let (name, id) = self.described_by(&guest.definition);
        let (settings, record) = (
            Settings { selection: Selection::Guest(name.clone()), ..self.settings.clone() },
            GuestRecord::of(view, id),
        );
        if settings.check().is_ok() {
            self.settings = settings;
        }
        // The peer must not be able to select another guest of this site.
        let is_member = |volume| self.members.values().any(|member| member.volume == volume);
        if record.as_ref().is_some_and(|it| it.parts.volumes(view).any(is_member)) {
            PlanId::Group(self.id).bind(view, records, Some((&name, id)));
        }
        self.marks.former_starts = Some(record.or_else(|| Some(self.guest(view)?.1)).map_or(0, |it| it.starts));
    }
}
