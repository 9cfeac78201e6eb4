//! The committed history that a host knows of, from its replica, its disks and its peers (docs/design/history.md).

use crate::copy::Position;
use crate::lineage::{Lineage, TERMS_MAX};
use crate::raft::machine::Machine;
use crate::raft::unmet::Unmet;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, watch};
use xsan_env::Mutex;
use xsan_types::{NodeId, crc32c};

/// The file in a replica's directory with evidence that must survive a restart.
pub const HISTORY_FILE: &str = "history";
const MAGIC: &[u8] = b"XSANHIST\x01\0";
/// The terms in a greeting. It fits one packet, so that it passes a link that drops large ones.
const GREETING_TERMS: usize = 128;
/// The entries whose digests are kept.
const DIGESTS_MAX: usize = 16384;

/// What a host tells the others. Bytes: docs/format/history.md.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Statement {
    pub has_diverged: bool,
    /// The index and the digest of the last entry that its replica has applied.
    applied: (u64, u64),
    pub lineage: Lineage,
}

impl Statement {
    /// Decodes [`HISTORY_FILE`]. A damaged one proves nothing.
    pub fn of_file(bytes: &[u8]) -> Option<Self> {
        let (crc, statement) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        postcard::from_bytes(statement).ok().filter(|_| crc32c(statement).0.to_le_bytes() == *crc)
    }
}

#[derive(Default)]
struct State {
    lineage: Lineage,
    has_diverged: bool,
    /// The indexes and digests of applied entries, in order.
    digests: VecDeque<(u64, u64)>,
    /// The position of the replica.
    applied: Position,
    /// The term and the index at which its log ends.
    log_end: (u64, u64),
}

/// Shared by a replica and the connections of its host.
#[derive(Default)]
pub struct KnownHistory {
    state: Mutex<State>,
    revision: AtomicU64,
    unmet: watch::Sender<Unmet>,
    /// Wakes the replica.
    pub(super) changed: Notify,
}

impl KnownHistory {
    /// Whether two histories have committed different entries. Only a recovery ends that.
    pub fn has_diverged(&self) -> bool {
        self.state.lock().has_diverged
    }

    /// Whether the log of the replica lacks an entry that is known to be committed. An empty replica does not count.
    pub fn is_ahead_of_replica(&self) -> bool {
        let state = self.state.lock();
        state.applied.index > 0 && state.log_end < state.lineage.end()
    }

    /// The term and the index of the last entry that is known to be committed.
    pub(super) fn end(&self) -> (u64, u64) {
        self.state.lock().lineage.end()
    }

    /// The same for the log of the replica.
    pub(super) fn log_end(&self) -> (u64, u64) {
        self.state.lock().log_end
    }

    /// Changes when peers must get a new [`greeting`](Self::greeting).
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// The recent part of the history, for [`KnownHistory::compare`] on a peer.
    pub fn greeting(&self) -> Vec<u8> {
        followed_by(self.encode(GREETING_TERMS), &self.unmet.borrow())
    }

    /// The hosts that may have a newer history: a host has started without asking them, and this one has not asked them since.
    pub fn unmet(&self) -> watch::Receiver<Unmet> {
        self.unmet.subscribe()
    }

    /// Adds the hosts that a start has missed at a time of the wall clock.
    pub fn add_unmet(&self, hosts: BTreeSet<NodeId>, now_millis: u64) {
        let start = self.unmet.borrow().of_start(hosts, now_millis);
        self.merge_unmet(start);
    }

    /// Gives up on the hosts that were missed until this [time](Unmet::missed_at), here and on all hosts that get a greeting.
    pub fn confirm(&self, until: u64) {
        self.merge_unmet(Unmet::of_confirmation(until));
    }

    fn merge_unmet(&self, other: Unmet) {
        self.unmet.send_if_modified(|unmet| {
            let is_news = unmet.merge(other);
            self.revision.fetch_add(is_news.into(), Ordering::Release);
            is_news
        });
    }

    /// Removes the hosts that have responded, or are no members. That wakes nobody.
    pub fn retain_unmet(&self, keep: impl FnMut(&NodeId) -> bool) {
        self.unmet.send_if_modified(|unmet| {
            unmet.hosts.retain(keep);
            false
        });
    }

    /// The history with all known terms, and without the unmet hosts. A starting host must know the last confirmation.
    pub fn statement(&self) -> Vec<u8> {
        followed_by(self.encode(TERMS_MAX), &self.unmet.borrow().confirmation())
    }

    /// The content of [`HISTORY_FILE`].
    pub(super) fn file(&self) -> Vec<u8> {
        let statement = self.encode(TERMS_MAX);
        [MAGIC, &crc32c(&statement).0.to_le_bytes(), &statement].concat()
    }

    fn encode(&self, terms: usize) -> Vec<u8> {
        let state = self.state.lock();
        let (applied, lineage) = (state.digests.back().copied().unwrap_or_default(), state.lineage.recent(terms));
        postcard::to_vec(&Statement { has_diverged: state.has_diverged, applied, lineage }).expect("only numbers")
    }

    /// Adds what a peer has stated. Bytes that cannot be decoded prove nothing.
    pub fn compare(&self, peer: impl Display, bytes: &[u8]) {
        if let Ok((statement, rest)) = postcard::take_from_bytes(bytes) {
            self.learn(peer, &statement);
            self.merge_unmet(postcard::from_bytes(rest).unwrap_or_default());
        }
    }

    /// Adds the copy of the metadata on a disk.
    pub(super) fn compare_copy(&self, disk: impl Display, position: Position, state: &MetaState) {
        self.learn(disk, &Statement { lineage: Lineage::of(state, position), ..Statement::default() });
    }

    pub(super) fn learn(&self, source: impl Display, Statement { has_diverged, applied, lineage }: &Statement) {
        self.update(source, |state| {
            if state.lineage.end() == (0, 0) {
                state.lineage.recoveries = lineage.recoveries;
            }
            let own = state.digests.binary_search_by_key(&applied.0, |digest| digest.0);
            let differs = own.is_ok_and(|at| state.digests[at] != *applied);
            lineage.recoveries == state.lineage.recoveries
                && (*has_diverged || differs || state.lineage.merge(lineage).is_err())
        });
        self.changed.notify_one();
    }

    /// Adds what the replica has applied, with the digests of the entries since the last call.
    pub(super) fn follow(&self, machine: &Machine, digests: Vec<(u64, u64)>, log_end: (u64, u64)) {
        self.update("the metadata leader", |state| {
            let position = Position::of(machine);
            let before = std::mem::replace(&mut state.applied, position);
            state.log_end = log_end;
            if position.index == 0 || position == before {
                return false;
            }
            if position.recoveries != state.lineage.recoveries {
                (state.lineage, state.digests) = (Lineage::of(&machine.state, position), VecDeque::new());
            }
            for digest in digests.into_iter().chain([(machine.index, machine.digest)]) {
                if state.digests.back().is_none_or(|last| last.0 < digest.0) {
                    state.digests.drain(..state.digests.len().saturating_sub(DIGESTS_MAX - 1));
                    state.digests.push_back(digest);
                }
            }
            match position.term == before.term {
                true => state.lineage.add(position.term, (position.index, position.index)).is_err(),
                false => state.lineage.merge(&Lineage::of(&machine.state, position)).is_err(),
            }
        });
    }

    /// Records that `source` has another history.
    pub(super) fn diverge(&self, source: impl Display) {
        self.update(source, |_| true);
    }

    /// `change` returns whether it has found a conflict.
    fn update(&self, source: impl Display, change: impl FnOnce(&mut State) -> bool) {
        let mut state = self.state.lock();
        let (term, _) = state.lineage.end();
        let diverges = change(&mut state) && !std::mem::replace(&mut state.has_diverged, true);
        if diverges || state.lineage.end().0 != term {
            self.revision.fetch_add(1, Ordering::Release);
        }
        if diverges {
            tracing::error!(%source, "the metadata has two different histories; this host is halted. See `xsan health`");
            self.changed.notify_one();
        }
    }
}

fn followed_by(mut statement: Vec<u8>, unmet: &Unmet) -> Vec<u8> {
    if *unmet != Unmet::default() {
        statement.extend(postcard::to_vec(unmet).expect("only numbers"));
    }
    statement
}
