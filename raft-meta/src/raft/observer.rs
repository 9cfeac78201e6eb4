//! Keeps a host's metadata current while its replica cannot write (docs/design/metadata.md#the-system-disk).
//!
//! An *observer* is a second core with the replica's id. It stores nothing, so it never acknowledges, votes or leads. It fetches
//! committed entries from the leader, and has the replica's requests until the write is done.

use crate::raft::core::{Core, Stored};
use crate::raft::elections::Guard;
use crate::raft::entry::ReplicaId;
use crate::raft::format::HardState;
use crate::raft::library::from_entry;
use crate::raft::message::{Agreement, Body, ENTRIES_BYTES_MAX, Kind};
use crate::raft::requests::Lead;
use raft::{GetEntriesContext, Storage};

/// What only an observer has.
#[derive(Default)]
pub(super) struct Observer {
    /// The leader that got the last fetch, and the entry that it named.
    fetched: Option<(Lead, u64)>,
    ticks_since_fetch: u32,
}

impl Observer {
    /// Whether an observer may send this. Nothing of it counts toward a quorum.
    pub(super) fn sends(body: &Body) -> bool {
        match body {
            Body::Agreement(agreement) => matches!(agreement.kind, Kind::Propose | Kind::ReadIndex),
            Body::Fetch { .. } | Body::ChunkAck { .. } => true,
            Body::Chunk { .. } => false,
        }
    }

    /// The part of a message that concerns an observer.
    pub(super) fn receives(agreement: Agreement) -> Option<Agreement> {
        match agreement.kind {
            Kind::Append | Kind::ReadIndexResponse => Some(agreement),
            // Its commit index refers to the log of the replica.
            Kind::Heartbeat => Some(Agreement { commit: 0, ..agreement }),
            _ => None,
        }
    }
}

impl Core {
    /// Whether another replica can lead, and this one has a state to continue.
    pub(super) fn can_be_observed(&self) -> bool {
        let configuration = &self.machine.configuration;
        let mut voters = configuration.voters.iter().chain(&configuration.outgoing);
        self.fault.is_none() && voters.any(|voter| *voter != self.replica)
    }

    /// An observer that continues from the applied state. This core must not be called before [`Core::resume`].
    pub(super) fn observer(&mut self) -> Self {
        let (machine, term) = (self.machine.clone(), self.node.raft.term);
        let (base, state) = ((machine.index, machine.term), HardState { term, vote: 0, commit: machine.index });
        let stored = Stored { replica: self.replica, start: self.start, machine, base, state, entries: Vec::new() };
        let guard = self.guard.as_ref().map(|_| Guard::default());
        let mut observer = Self::unstarted(stored, self.ticks, self.dice, guard);
        observer.observer = Some(Observer::default());
        observer.node.raft.become_follower(term, self.leader().filter(|id| *id != self.replica).map_or(0, |id| id.0));
        (observer.proposals, observer.reads) = (std::mem::take(&mut self.proposals), std::mem::take(&mut self.reads));
        observer
    }

    /// Takes the requests back from the observer, and completes any write that it has waited for.
    pub(super) fn resume(&mut self, mut observer: Self) {
        // Before an entry is applied here: a proposal whose entry goes unnoticed would be repeated under a new number.
        (self.proposals, self.reads) = (std::mem::take(&mut observer.proposals), std::mem::take(&mut observer.reads));
        self.start = observer.start;
        if let Some(fault) = observer.fault.take() {
            return self.fail(fault);
        }
        self.written();
        let newest = &observer.node.raft;
        if newest.term > self.node.raft.term {
            self.node.raft.become_follower(newest.term, newest.leader_id);
        }
    }

    /// Replaces the library's tick, which would start an election.
    pub(super) fn tick_observer(&mut self) {
        let (Some(observer), raft) = (&mut self.observer, &mut self.node.raft) else { return };
        observer.ticks_since_fetch += 1;
        raft.election_elapsed += 1;
        if raft.election_elapsed >= raft.election_timeout() {
            raft.become_follower(raft.term, 0);
        }
    }

    /// Lets an observer ask for the next entries, and forget those that it has applied.
    pub(super) fn send_fetch(&mut self) {
        let (leader, after) = (self.leader(), self.machine.index);
        let Some(observer) = &mut self.observer else { return };
        self.node.mut_store().cut(after);
        let fetched = Some((self.lead, after));
        let is_due = observer.fetched != fetched || observer.ticks_since_fetch >= self.ticks.resend;
        if let Some(leader) = leader.filter(|_| is_due) {
            *observer = Observer { fetched, ticks_since_fetch: 0 };
            self.send(leader, Body::Fetch { after });
        }
    }

    pub(super) fn deliver_fetch(&mut self, from: ReplicaId, after: u64) {
        if self.is_leader() && self.machine.members.contains_key(&from) {
            self.fetches.insert(from, after);
        }
    }

    /// Sends applied entries to the observers that wait for them. The library keeps counting their replicas as silent.
    pub(super) fn answer_fetches(&mut self) {
        let (applied, term) = (self.machine.index, self.node.raft.term);
        for (to, after) in std::mem::take(&mut self.fetches) {
            if after >= applied {
                self.fetches.insert(to, after);
                continue;
            }
            let log = self.node.store();
            let entries =
                log.entries(after + 1, applied + 1, ENTRIES_BYTES_MAX as u64, GetEntriesContext::empty(false));
            if let (Some(log_term), Ok(entries)) = (log.term_at(after), entries) {
                let (entries, append) = (entries.iter().map(from_entry).collect(), Agreement::new(Kind::Append));
                let append = Agreement { term, log_term, index: after, commit: applied, entries, ..append };
                self.send(to, Body::Agreement(append));
            } else if let Ok(snapshot) = log.snapshot(after + 1, to.0) {
                self.start_transfer(to, snapshot.get_metadata().index);
            }
        }
    }
}
