//! Gives each guest a group of its own (docs/design/replication.md#all-guests).
#![allow(clippy::missing_errors_doc, reason = "each refuses an invalid request, and says why")]

use crate::limits::{EVERY_SECONDS, check_new, is_free};
use crate::records::{AllGuests, Group, Named, Role, Selection, Settings};
use crate::{Result, invalid, store};
use raft_meta::{Batch, MetaState, Name, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{ChangeReplication, ReplicationInfo, ReplicationRole};
use xsan_cluster::Member;
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId};

impl AllGuests {
    fn settings(&self, guest: &str) -> Settings {
        Settings {
            selection: Selection::Guest(guest.to_owned()),
            every_seconds: self.every_seconds,
            warn_seconds: self.warn_seconds,
        }
    }

    /// The guests that it selects and that no group has. One whose volumes are all in other groups cannot get one.
    pub fn waiting(&self, view: &MetaState) -> Vec<(GuestId, GuestRecord)> {
        let guest_of = |(_, group): (&str, Group)| Some(group.guest(view)?.0);
        let mut guests = Vec::from_iter(GuestRecord::all_but(view, &self.excluded));
        guests.retain(|(_, guest)| guest.parts.volumes(view).any(|volume| is_free(view, "", volume)));
        let grouped = if guests.is_empty() { BTreeSet::new() } else { Group::all(view).filter_map(guest_of).collect() };
        guests.retain(|(id, _)| !grouped.contains(id));
        guests
    }

    pub fn info(&self, view: &MetaState, name: &str) -> ReplicationInfo {
        let groups = Group::all(view).filter(|(_, group)| self.groups.contains_key(&group.id));
        ReplicationInfo {
            name: name.to_owned(),
            peer: self.peer.clone(),
            role: ReplicationRole::Primary,
            all_guests: true,
            excluded_guests: self.excluded.iter().cloned().collect(),
            groups: groups.map(|(name, _)| name.to_owned()).collect(),
            every_seconds: self.every_seconds,
            warn_seconds: self.settings("").warn_after_seconds(),
            error: self.fault.clone(),
            ..ReplicationInfo::default()
        }
    }
}

/// Whether a name is that of such a plan.
pub fn exists(view: &MetaState, name: &str) -> bool {
    AllGuests::get(view, name).is_ok_and(|plan| plan.is_some())
}

/// Changes a plan, or with a `peer` creates it.
pub fn set(
    view: &MetaState,
    batch: &mut Batch,
    name: &str,
    peer: Option<&str>,
    change: &ChangeReplication,
) -> Result<()> {
    let mut plan = match peer {
        Some(peer) => check_new(view, name, peer).map(|()| AllGuests {
            peer: peer.to_owned(),
            every_seconds: EVERY_SECONDS,
            ..AllGuests::default()
        })?,
        None => AllGuests::find(view, name)?,
    };
    let ChangeReplication { all_guests, excluded_guests, every_seconds, warn_seconds, .. } = change.clone();
    if *change
        != (ChangeReplication {
            all_guests,
            excluded_guests: excluded_guests.clone(),
            every_seconds,
            warn_seconds,
            ..Default::default()
        })
    {
        return invalid(
            format!("{name} selects all guests, and has only an interval and exclusions"),
            "change one of its groups instead",
        );
    }
    (plan.every_seconds, plan.warn_seconds) =
        (every_seconds.unwrap_or(plan.every_seconds), warn_seconds.or(plan.warn_seconds));
    plan.excluded = excluded_guests.map_or(plan.excluded, BTreeSet::from_iter);
    plan.excluded.iter().map(String::as_str).chain([name]).try_for_each(|guest| plan.settings(guest).check())?;
    if every_seconds.or(warn_seconds).is_some() {
        plan.groups.values_mut().for_each(|is_current| *is_current = false);
    }
    let mut records = Transaction::default();
    plan.put(view, &mut records, name);
    // Release 0.3.0 would ignore it.
    view.raise_command(raft_meta::format::GUESTS_SINCE)
        .into_iter()
        .chain([records.into()])
        .for_each(|it| batch.push(it));
    Ok(())
}

/// Deletes a plan. Its groups continue.
pub fn delete(view: &MetaState, batch: &mut Batch, name: &str) {
    let mut records = Transaction::default();
    AllGuests::delete(view, &mut records, name);
    batch.push(records);
}

/// The name of a guest's group. The ID tells namesakes apart, and stands in for a name that a group cannot have.
fn group_name(view: &MetaState, plan: &str, id: GuestId, guest: &str) -> String {
    let readable = format!("{plan}-{guest}");
    let is_usable =
        readable.parse::<Name>().is_ok() && !exists(view, &readable) && matches!(Group::get(view, &readable), Ok(None));
    if is_usable { readable } else { format!("{plan:.40}-{id}") }
}

/// Makes one change that a plan needs, if there is any.
fn step(member: &Member, view: &MetaState, name: &str, before: &AllGuests) -> Result<Batch> {
    let (mut plan, mut batch, mut records) = (before.clone(), Batch::default(), Transaction::default());
    let groups = BTreeMap::from_iter(Group::all(view).map(|(name, group)| (group.id, (name, group))));
    plan.groups.retain(|id, _| groups.contains_key(id));
    let mut outdated = plan.groups.iter().filter(|(_, is_current)| !**is_current).filter_map(|(id, _)| groups.get(id));
    let changed = if let Some((name, group)) = outdated.find(|(_, group)| group.role == Role::Primary) {
        let settings = Settings { selection: group.settings.selection.clone(), ..plan.settings("") };
        Some(((*name).to_owned(), Group { settings, ..group.clone() }))
    } else {
        let (mut faults, mut created) = (Vec::new(), None);
        for (id, guest) in plan.waiting(view) {
            let (group_name, settings) = (group_name(view, name, id, &guest.name), plan.settings(&guest.name));
            if let Err(error) = settings.check().and_then(|()| check_new(view, &group_name, &plan.peer)) {
                faults.push(format!("guest {} has no group: {error}", guest.name));
                continue;
            }
            let group = Group::new(member.env.random(), &plan.peer, Role::Primary, settings, member.time().millis);
            PlanId::Group(group.id).bind(view, &mut records, Some((&guest.name, id)));
            created = Some((group_name, group));
            break;
        }
        plan.fault = faults.into_iter().next();
        created
    };
    plan.groups.extend(changed.as_ref().map(|(_, group)| (group.id, true)));
    if plan != *before {
        plan.put(view, &mut records, name);
        batch.push(records);
    }
    if let Some((name, group)) = changed {
        store::put(view, &mut batch, &name, group, member.time().confirmed_millis)?;
    }
    Ok(batch)
}

/// Creates the missing groups of a peer's plans, and passes changed settings on. Their first round finds their volumes.
pub(crate) async fn follow(member: &Member, peer: &str) -> Result<()> {
    let names = Vec::from_iter(
        AllGuests::all(&member.view()).filter(|(_, it)| it.peer == peer).map(|(name, _)| name.to_owned()),
    );
    for name in names {
        loop {
            let view = member.view();
            let batch = step(member, &view, &name, &AllGuests::find(&view, &name)?)?;
            if batch.steps().next().is_none() {
                break;
            }
            member.propose(batch.into()).await?;
        }
    }
    Ok(())
}
