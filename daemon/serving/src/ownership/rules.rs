//! Which step a host takes to get a volume, and when an owner gives it up (docs/design/ownership.md#owners). No I/O.

use super::phases::Phase;
use crate::protocol::{Release, Reply};
use raft_meta::MetaState;
use std::time::Duration;
use xsan_cluster::maps::answers;
use xsan_env::Moment;
use xsan_types::{NodeId, VolumeId};

/// How long the owner has to respond.
pub(super) const RELEASE_FOR: Duration = Duration::from_secs(2);
/// The same for a host that is marked down. This delays a failover.
pub(crate) const DOWN_RESPOND_WITHIN: Duration = Duration::from_millis(500);
/// How long a host waits for the leader to mark a silent owner down, or to choose one for a service address.
pub(super) const LEADER_DECIDES_WITHIN: Duration = Duration::from_secs(6);
/// How long to wait for the owner's last client to disconnect: it is often the same guest that connects here.
const LEFT_FOR: Duration = Duration::from_secs(1);

/// For whom a volume is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// An attach, a fence or a migration. It always gets the volume.
    Forced,
    /// A client that may write. It gets the volume unless another such client has it.
    Writer,
    /// A client that may not write. It gets the volume only if that has no clients.
    Reader,
    /// A snapshot or another operation. It gets the volume only if that has no owner.
    Routine,
    /// The same for a service address. Its clients follow it, so an owner that is marked down is not asked.
    Address,
}

/// Who may be serving a volume, according to the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// No other node.
    None,
    /// None yet, and the leader is choosing one for its service address.
    Expected,
    Online(NodeId),
    /// It is marked down, but may still run a guest.
    Down(NodeId),
}

impl Owner {
    pub fn of(view: &MetaState, volume: VolumeId, own: Option<NodeId>) -> Self {
        let has_writer = |node| view.clients_of(volume).any(|client| client.node == Some(node) && !client.is_reader());
        match view.hosts.served.get(&volume).and_then(|served| view.node(served.node)) {
            Some(node) if Some(node.id) == own => Self::None,
            Some(node) if answers(node.state) => Self::Online(node.id),
            Some(node) if has_writer(node.id) => Self::Down(node.id),
            _ if own.is_some() && view.addresses.contains_key(&volume) => Self::Expected,
            _ => Self::None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask this owner to release the volume, and wait so long for its response.
    Ask(NodeId, Duration),
    /// Claim it, on the view that the last [`Attempt::begin`] was based on.
    Claim,
    /// Pause, and begin again.
    Wait,
    /// It stays with this owner.
    Refuse(NodeId),
}

/// One attempt to get a volume.
pub(super) struct Attempt {
    demand: Demand,
    /// When it began, or last found the owner busy.
    since: Moment,
}

impl Attempt {
    pub fn new(demand: Demand, now: Moment) -> Self {
        Self { demand, since: now }
    }

    pub fn begin(&self, owner: Owner, now: Moment) -> Step {
        use Demand::{Address, Forced, Reader, Routine};
        match (owner, self.demand) {
            (Owner::Expected, Reader | Routine) if now.since(self.since) < LEADER_DECIDES_WITHIN => Step::Wait,
            (Owner::None | Owner::Expected, _) | (Owner::Down(_), Forced | Address) => Step::Claim,
            (Owner::Down(node), _) => Step::Ask(node, DOWN_RESPOND_WITHIN),
            (Owner::Online(node), Routine | Address) => Step::Refuse(node),
            (Owner::Online(node), _) => Step::Ask(node, RELEASE_FOR),
        }
    }

    /// Follows [`Step::Ask`]. A `reply` of `None` is silence.
    pub fn answered(&mut self, owner: Owner, reply: Option<&Reply>, now: Moment) -> Step {
        let (Owner::Online(node) | Owner::Down(node)) = owner else { return Step::Claim };
        let waited = now.since(self.since);
        match (reply, self.demand) {
            (_, Demand::Forced) | (Some(Reply::Done | Reply::Failed { .. }), _) => Step::Claim,
            (None, _) if owner == Owner::Down(node) => Step::Claim,
            (_, Demand::Reader | Demand::Routine | Demand::Address) => Step::Refuse(node),
            (Some(Reply::Busy), Demand::Writer) => {
                self.since = now;
                Step::Wait
            }
            (Some(Reply::InUse { clients: 1.. }), Demand::Writer) if waited < LEFT_FOR => Step::Wait,
            (None, Demand::Writer) if waited <= LEADER_DECIDES_WITHIN => Step::Wait,
            (Some(Reply::InUse { .. }) | None, Demand::Writer) => Step::Refuse(node),
        }
    }
}

/// What keeps a volume at its owner.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Holders {
    pub writers: usize,
    pub readers: usize,
    /// A command has just moved it here.
    pub is_kept: bool,
    /// Its writers came after a guest of another node, and have written nothing.
    pub is_provisional: bool,
}

/// The response of a host that is asked for a volume; `None` if it hands the volume over. `holders` is `None` if it does not serve it.
pub(super) fn respond(request: &Release, phase: Option<Phase>, holders: Option<Holders>) -> Option<Reply> {
    let Some(holders) = holders.filter(|_| phase.is_none()) else {
        return Some(if phase.is_some() { Reply::Busy } else { Reply::Done });
    };
    let clients = holders.writers + if request.counts_readers { holders.readers } else { 0 };
    let yields = request.force || request.resumes && holders.is_provisional;
    ((clients > 0 || holders.is_kept) && !yields).then_some(Reply::InUse { clients })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);
    const START: Moment = Moment(0);

    fn outcome(demand: Demand, owner: Owner, reply: Option<&Reply>, waited: Duration) -> Step {
        let (mut attempt, now) = (Attempt::new(demand, START), START.after(waited));
        match attempt.begin(owner, now) {
            Step::Ask(..) => attempt.answered(owner, reply, now),
            step => step,
        }
    }

    #[test]
    fn only_a_command_takes_a_volume_from_an_owner_that_responds_with_clients() {
        for owner in [Owner::Online(NODE), Owner::Down(NODE)] {
            for reply in [Reply::InUse { clients: 1 }, Reply::InUse { clients: 0 }, Reply::Busy] {
                for waited in [0, 2, 60].map(Duration::from_secs) {
                    for demand in [Demand::Writer, Demand::Reader, Demand::Routine] {
                        let step = outcome(demand, owner, Some(&reply), waited);
                        assert!(matches!(step, Step::Wait | Step::Refuse(NODE)), "{demand:?} {owner:?} {reply:?}");
                    }
                    assert_eq!(outcome(Demand::Forced, owner, Some(&reply), waited), Step::Claim);
                }
            }
        }
    }

    #[test]
    fn a_silent_owner_loses_its_volume_only_when_it_is_marked_down() {
        let writer = |owner, seconds| outcome(Demand::Writer, owner, None, Duration::from_secs(seconds));
        assert_eq!([1, 60].map(|seconds| writer(Owner::Online(NODE), seconds)), [Step::Wait, Step::Refuse(NODE)]);
        assert_eq!(writer(Owner::Down(NODE), 0), Step::Claim);
    }

    #[test]
    fn readers_and_provisional_writers_do_not_keep_a_volume_from_a_guest() {
        let request = Release { volume: VolumeId(1), force: false, counts_readers: false, resumes: false };
        let (reader, resuming) =
            (Release { counts_readers: true, ..request.clone() }, Release { resumes: true, ..request.clone() });
        let read = Some(Holders { readers: 1, ..Holders::default() });
        let opened = Some(Holders { writers: 1, is_provisional: true, ..Holders::default() });
        let in_use = Some(Reply::InUse { clients: 1 });
        assert_eq!([respond(&request, None, read), respond(&resuming, None, opened)], [None, None]);
        assert_eq!([respond(&reader, None, read), respond(&request, None, opened)], [in_use.clone(), in_use]);
        assert_eq!(respond(&request, Some(Phase::Claiming), None), Some(Reply::Busy));
        assert_eq!(respond(&request, None, None), Some(Reply::Done));
    }
}
