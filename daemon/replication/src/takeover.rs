//! What a site must know in order to start the guests of its peer (docs/design/restarts.md#sites).

use crate::protocol::{Handover, Startup, Summary};
use crate::records::{Group, Named, Peer, Promotion, Role};
use crate::{Result, invalid};
use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{ChangeSite, DEFAULT_ORDER};
use xsan_cluster::Member;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::restarts::Rules;

const NETWORKS_MAX: usize = 256;
/// Guests are often shut down just before a site is lost, as when its power fails.
const STOPPED_FOR_MILLIS: u64 = 3_600_000;

/// How this site treats the guests of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// See [`ChangeSite::networks`].
    pub networks: BTreeMap<String, String>,
    /// See [`ChangeSite::accepts_handovers`].
    pub accepts_handovers: bool,
    /// The peer has said the same of itself.
    pub peer_accepts: bool,
    /// What the peer has said of each group's guest while it was no replica.
    received: BTreeMap<u64, Received>,
    /// The groups that this site has handed over, each with its epoch then.
    offered: BTreeMap<u64, (u64, Handover)>,
    /// The number of the last handover that this site has begun to take.
    taken: u64,
}

impl Record for Takeover {
    const TABLE: Table = Table::Plans;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Received {
    startup: Startup,
    /// When this site learned that the guest no longer runs; 0 if it never knew it to run.
    stopped_millis: u64,
}

impl Takeover {
    /// That for a peer.
    pub fn of(view: &MetaState, peer: &str) -> Self {
        view.record(None, &format!("takeover/{peer}")).ok().flatten().unwrap_or_default()
    }

    pub(crate) fn set(&self, view: &MetaState, records: &mut Transaction, peer: &str) {
        records.set(view, None, &format!("takeover/{peer}"), (*self != Self::default()).then_some(self));
    }

    pub(crate) fn change(&mut self, change: &ChangeSite) -> Result<()> {
        self.accepts_handovers = change.accepts_handovers.unwrap_or(self.accepts_handovers);
        let Some(networks) = &change.networks else { return Ok(()) };
        let is_name = |name: &String| (1..=64).contains(&name.len()) && !name.contains(char::is_control);
        if networks.len() > NETWORKS_MAX || !networks.iter().all(|(from, to)| is_name(from) && is_name(to)) {
            return invalid(format!("a peer can have {NETWORKS_MAX} networks, with names of 1 to 64 characters"), "");
        }
        self.networks.clone_from(networks);
        self.networks.retain(|theirs, ours| theirs != ours);
        Ok(())
    }

    fn order(&self, view: &MetaState, rules: &Rules, group: &Group, guest: Option<&(GuestId, GuestRecord)>) -> u16 {
        let own = guest.and_then(|(id, guest)| rules.of_guest(view, *id, guest)).map(|rule| rule.order);
        let received = self.received.get(&group.id).map(|it| it.startup.order);
        if group.role.is_replica() { received.or(own) } else { own.or(received) }.unwrap_or(DEFAULT_ORDER)
    }

    pub(crate) fn startup(&self, view: &MetaState, rules: &Rules, group: &Group) -> Option<Startup> {
        let guest = (!group.role.is_replica()).then(|| group.guest(view))?;
        let is_current = |(epoch, _): &&(u64, Handover)| *epoch == group.epoch && group.role != Role::Primary;
        Some(Startup {
            order: self.order(view, rules, group, guest.as_ref()),
            runs: guest.is_some_and(|(_, it)| it.should_run()),
            handover: self.offered.get(&group.id).filter(is_current).map(|(_, handover)| *handover),
        })
    }
}

/// Records what a peer has said of its guests.
pub(crate) async fn receive(member: &Member, peer: &str, summaries: &[Summary]) -> Result<()> {
    let now_millis = member.time().millis;
    let change = |view: &MetaState, records: &mut Transaction| {
        let mut takeover = Takeover::of(view, peer);
        let known =
            BTreeSet::from_iter(Group::all(view).filter(|(_, group)| group.peer == peer).map(|(_, group)| group.id));
        for summary in summaries {
            let old = takeover.received.remove(&summary.id);
            let stopped_millis = old.map_or(0, |old| if old.startup.runs { now_millis } else { old.stopped_millis });
            let new = summary
                .startup
                .map(|startup| Received { startup, stopped_millis: if startup.runs { 0 } else { stopped_millis } });
            let old = old.map(|old| Received { startup: Startup { handover: None, ..old.startup }, ..old });
            takeover.received.extend(new.or(old).map(|received| (summary.id, received)));
        }
        takeover.received.retain(|id, _| known.contains(id));
        takeover.offered.retain(|id, _| known.contains(id));
        takeover.peer_accepts = summaries.iter().any(|summary| summary.accepts_handovers);
        takeover.set(view, records, peer);
    };
    let (view, mut records) = (member.view(), Transaction::default());
    change(&view, &mut records);
    if records.is_empty() || view.version() < raft_meta::format::GUESTS_SINCE {
        return Ok(());
    }
    member
        .transact(|view, records| {
            change(view, records);
            Ok(())
        })
        .await
}

/// The order of a group's guest, and whether it runs or, at a site that takes over, is started from data of that time.
///
/// # Errors
/// There is no such group.
pub fn startup(view: &MetaState, name: &str, data_millis: u64) -> Result<(u16, bool)> {
    let group = Group::find(view, name)?;
    let takeover = Takeover::of(view, &group.peer);
    let starts = takeover.received.get(&group.id).is_none_or(|Received { startup, stopped_millis }| {
        startup.handover.map_or(startup.runs || stopped_millis + STOPPED_FOR_MILLIS > data_millis, |it| it.starts)
    });
    Ok((takeover.order(view, &Rules::of(view), &group, group.guest(view).as_ref()), starts))
}

/// If the peer was last seen as a primary of a group: whether it was promoted after this site.
pub fn rival_is_later(view: &MetaState, name: &str) -> Option<bool> {
    let group = Group::get(view, name).ok()??;
    group.seen.filter(|seen| seen.role == Role::Primary).map(|seen| seen.epoch > group.epoch)
}

/// What keeps the peer from taking a demoted group.
pub fn obstacle(view: &MetaState, name: &str) -> Option<String> {
    let group = Group::get(view, name).ok()??;
    let own = group.fault.or_else(|| Peer::get(view, &group.peer).ok()?.filter(|peer| !peer.is_reached)?.fault);
    own.map(|fault| fault.message).or_else(|| Some(format!("at site {}: {}", group.peer, group.seen?.fault?)))
}

/// Whether this site is the primary of a group, or will be without a further word from its peer.
pub fn is_promoted(view: &MetaState, name: &str) -> bool {
    let is_so =
        |group: Group| group.role == Role::Primary || matches!(group.promotion, Some(Promotion::Decided { .. }));
    Group::get(view, name).ok().flatten().is_some_and(is_so)
}

/// The names of all groups.
pub fn group_names(view: &MetaState) -> Vec<String> {
    Group::all(view).map(|(name, _)| name.to_owned()).collect()
}

/// The guest of a group at this site.
pub fn guest(view: &MetaState, name: &str) -> Option<(GuestId, GuestRecord)> {
    Group::get(view, name).ok()??.guest(view)
}

/// Offers demoted groups to their peers, each with whether its guest has run. This site then accepts them back.
pub fn offer(view: &MetaState, records: &mut Transaction, number: u64, groups: &[(&str, bool)]) {
    let mut changed = BTreeMap::new();
    for (group, starts) in groups.iter().filter_map(|(name, starts)| Some((Group::get(view, name).ok()??, *starts))) {
        let takeover = changed.entry(group.peer.clone()).or_insert_with(|| Takeover::of(view, &group.peer));
        // A repeated handover finds the guest off.
        let has_run = takeover.offered.get(&group.id).is_some_and(|(epoch, it)| *epoch == group.epoch && it.starts);
        takeover.offered.insert(group.id, (group.epoch, Handover { number, starts: starts || has_run }));
        takeover.accepts_handovers = true;
    }
    changed.iter().for_each(|(peer, takeover)| takeover.set(view, records, peer));
}

/// The groups of a new handover that this site accepts. `records` notes that it has begun to take them.
pub fn accept(view: &MetaState, records: &mut Transaction) -> Option<Vec<String>> {
    Peer::all(view).find_map(|(peer, _)| {
        let mut takeover = Some(Takeover::of(view, peer)).filter(|it| it.accepts_handovers)?;
        let number = takeover
            .received
            .values()
            .filter_map(|it| it.startup.handover)
            .map(|it| it.number)
            .find(|it| *it > takeover.taken)?;
        let is_offered = |group: &Group| {
            takeover.received.get(&group.id).and_then(|it| it.startup.handover).is_some_and(|it| it.number == number)
        };
        let groups = Group::all(view).filter(|(_, it)| it.peer == peer && it.role.is_replica() && is_offered(it));
        let groups = Vec::from_iter(groups.map(|(name, _)| name.to_owned()));
        takeover.taken = number;
        takeover.set(view, records, peer);
        Some(groups)
    })
}
