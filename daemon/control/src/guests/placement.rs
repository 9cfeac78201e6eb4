//! Chooses the hosts on which guests are restarted (docs/design/restarts.md#placement-and-order).

use raft_meta::detector::Reason;
use raft_meta::{ClientId, MetaState, NodeState};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::names;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::restarts::{Jury, Outcome, Rules, Standing};
use xsan_types::{NodeId, format_bytes};

/// What restarts are decided from.
pub struct Scene<'a> {
    /// The metadata.
    pub view: &'a MetaState,
    /// Its rules.
    pub rules: Rules,
    /// Its guests.
    pub guests: Vec<(GuestId, GuestRecord)>,
    /// What the nodes have reported.
    pub standings: BTreeMap<NodeId, &'a Standing>,
    jury: Jury,
}

/// A successor, or why there is none. That is `None` while a host has not checked the guest.
pub type Place = Result<NodeId, Option<String>>;

/// The memory that each possible successor has left.
pub(super) type Spare = BTreeMap<NodeId, u64>;

/// The host that runs a guest, or is starting it.
pub fn runner(guest: &GuestRecord) -> Option<NodeId> {
    guest.restart.running().map(|attempt| attempt.node).or(guest.is_active().then_some(guest.node))
}

/// Why the guests of a host stay where they are, even if it is silent.
pub fn excuse(view: &MetaState, node: NodeId) -> Option<String> {
    let is_down = view.node(node)?.state == NodeState::Down;
    let has_left =
        is_down && view.hosts.nodes.get(&node).and_then(|it| Reason::of_down(&it.reason)) == Some(Reason::Left);
    let why = view
        .maintenance(node)
        .map(|_| "is in maintenance mode")
        .or(has_left.then_some("has stopped its daemon cleanly"))?;
    Some(format!("its host {} {why}", node_name(view, node)))
}

/// Why a guest cannot run on any other host.
pub fn immobility(view: &MetaState, guest: &GuestRecord) -> Option<String> {
    let shared =
        guest.parts.disks.iter().find(|(_, name)| view.volume_named(name).is_some_and(|it| view.is_shared(it.id)));
    let of_proxmox = guest.is_proxmox.then(|| "Proxmox VE restarts its guests with its own HA".to_owned());
    let of_shared = || shared.map(|(_, name)| format!("its volume {name} is shared, and cannot be fenced"));
    let mut clients = guest.parts.volumes(view).flat_map(|volume| view.clients_of(volume));
    let has_certificate = clients.any(|it| !it.is_reader() && it.identity().starts_with(ClientId::CERTIFICATE_PREFIX));
    let of_certificate =
        has_certificate.then(|| "its disks use a client certificate, whose fence only an operator can lift".to_owned());
    of_proxmox.or_else(|| guest.parts.omissions.first().cloned()).or_else(of_shared).or(of_certificate)
}

/// Why a guest must not start on its volumes now.
pub fn unfit_volume(view: &MetaState, guest: &GuestRecord) -> Option<String> {
    guest.parts.disks.iter().find_map(|(_, name)| {
        let why = match view.volume_named(name).map(|volume| volume.id) {
            None => "was renamed or deleted",
            Some(id) if id > guest.newest_volume => "was replaced since its host has last read the guest",
            Some(id) if view.suspicion(id).is_some() => "is suspect",
            Some(id) => view.incomplete(id).map(|_| "is incomplete")?,
        };
        Some(format!("its volume {name} {why}"))
    })
}

impl<'a> Scene<'a> {
    /// `standings` need not have all nodes.
    pub fn new(view: &'a MetaState, standings: BTreeMap<NodeId, &'a Standing>) -> Self {
        // During a change of the voters, the larger set is the stricter one.
        let voters = standings.values().map(|it| &it.voters).max_by_key(|it| it.len()).cloned().unwrap_or_default();
        Self {
            view,
            rules: Rules::of(view),
            guests: GuestRecord::all(view).collect(),
            jury: Jury::of(view, voters),
            standings,
        }
    }

    /// Whether a host has certainly lost its lease.
    pub fn is_silent(&self, host: NodeId) -> bool {
        self.jury.convicts(|node| self.standings.get(&node).is_some_and(|it| it.silent.contains(&host)))
    }

    /// The order in which a guest is started, if it is due or its restarts are on.
    pub fn order(&self, id: GuestId, guest: &GuestRecord) -> Option<u16> {
        guest.restart.due.map(|due| due.order).or_else(|| self.rules.order(self.view, id, guest))
    }

    /// The memory of the hosts that can take guests, except `lost`.
    pub(super) fn spare(&self, lost: &BTreeSet<NodeId>) -> Spare {
        let is_able = |node: NodeId| {
            let is_up = self.view.node(node).is_some_and(|it| answers(it.state) && it.state != NodeState::Draining);
            is_up && !lost.contains(&node) && self.view.maintenance(node).is_none()
        };
        let able = self.standings.iter().filter(|(node, it)| it.memory_bytes > 0 && is_able(**node));
        let mut spare = Spare::from_iter(able.map(|(node, it)| (*node, it.memory_bytes)));
        for (_, guest) in &self.guests {
            if let Some(left) = runner(guest).and_then(|node| spare.get_mut(&node)) {
                *left = left.saturating_sub(guest.memory_bytes);
            }
        }
        spare
    }

    /// Takes a guest's memory from the best host.
    pub(super) fn choose(&self, guest: &GuestRecord, spare: &mut Spare) -> Place {
        let (view, mut refusals, mut is_unchecked) = (self.view, BTreeMap::<String, Vec<String>>::new(), false);
        let is_encrypted = guest.parts.volumes(view).any(|volume| view.encrypts(volume));
        let mut fits = |node: NodeId, left: u64| {
            let Some(lack) = self.standings.get(&node).and_then(|it| it.lacks.get(&guest.needs)) else {
                is_unchecked = true;
                return false;
            };
            let of_key = || {
                (is_encrypted && view.missing_key(Some(node)).is_some()).then(|| "it lacks the cluster key".to_owned())
            };
            let of_memory = || {
                (left < guest.memory_bytes)
                    .then(|| format!("it has less than {} of memory left", format_bytes(guest.memory_bytes)))
            };
            let of_copy =
                || guest.restart.former.contains(&node).then(|| "it has not ended its old copy yet".to_owned());
            let refusal = lack.clone().or_else(of_copy).or_else(of_key).or_else(of_memory);
            refusal.map(|why| refusals.entry(why).or_default().push(node_name(view, node))).is_none()
        };
        let failures = |node| {
            guest.restart.attempts.iter().filter(|it| it.node == node && it.outcome != Some(Outcome::Started)).count()
        };
        let is_own = |node| node == guest.node && guest.state != xsan_api::GuestState::Undefined;
        let best = spare.iter_mut().filter(|(node, left)| fits(**node, **left));
        if let Some((node, left)) =
            best.min_by_key(|(node, left)| (failures(**node), !is_own(**node), std::cmp::Reverse(**left)))
        {
            *left -= guest.memory_bytes;
            return Ok(*node);
        }
        let refusals = Vec::from_iter(refusals.iter().map(|(why, nodes)| format!("{}: {why}", names(nodes))));
        Err((!is_unchecked).then(|| match refusals.is_empty() {
            true => "no other host is up, out of maintenance mode, and has libvirt".to_owned(),
            false => format!("no host can take it ({})", refusals.join("; ")),
        }))
    }

    /// Where guests that have no record yet would be started, in this order.
    pub fn predict(&self, guests: &[GuestRecord]) -> Vec<Place> {
        let mut spare = self.spare(&BTreeSet::new());
        guests.iter().map(|guest| self.choose(guest, &mut spare)).collect()
    }

    /// Where the running guests of `lost` would be restarted, in their order.
    pub fn without(&self, lost: &BTreeSet<NodeId>) -> Vec<(GuestId, &GuestRecord, Place)> {
        let affected = self.guests.iter().filter(|(_, guest)| guest.is_active() && lost.contains(&guest.node));
        let mut affected =
            Vec::from_iter(affected.filter_map(|(id, guest)| Some((self.order(*id, guest)?, *id, guest))));
        if affected.is_empty() {
            return Vec::new();
        }
        affected.sort_by_key(|(order, id, guest)| (*order, std::cmp::Reverse(guest.memory_bytes), *id));
        let is_left = |node| !lost.contains(&node) && self.view.node(node).is_some_and(|it| answers(it.state));
        let (mut spare, is_decided) = (self.spare(lost), self.jury.convicts(is_left));
        let is_known = self.jury.nodes.iter().all(|node| !is_left(*node) || self.standings.contains_key(node));
        let place = |(_, id, guest): (u16, GuestId, &'_ GuestRecord)| {
            let obstacle = immobility(self.view, guest).or_else(|| guest.restart.guard.clone()?.err());
            let former = guest.restart.former.iter().find(|node| is_left(**node) && self.standings.contains_key(node));
            let of_former = former
                .map(|node| format!("{} has not ended its old copy; check libvirt there", node_name(self.view, *node)));
            let of_jury = || (is_known && !is_decided).then(|| "the other nodes would be no majority".to_owned());
            let placed = match obstacle.or_else(|| unfit_volume(self.view, guest)).or_else(of_jury).or(of_former) {
                None if guest.restart.is_guarded() && is_known => self.choose(guest, &mut spare),
                obstacle => Err(obstacle),
            };
            (id, placed)
        };
        let placed = Vec::from_iter(affected.iter().copied().map(place));
        placed.into_iter().zip(affected).map(|((id, placed), (.., guest))| (id, guest, placed)).collect()
    }
}
