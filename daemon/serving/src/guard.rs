//! Keeps the steps of a command from harming a client that has arrived since it began (docs/design/ownership.md#commands).
//!
//! The guard belongs to the task, so operations that background work also uses need not pass it on.

use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Batch, Command, Incomplete, IncompleteCommand, MetaState};
use std::collections::BTreeMap;
use xsan_cluster::{ClusterError, refused};
use xsan_types::{ErrorKind, VolumeId};

tokio::task_local! {
    static GUARD: Guard;
}

/// What every step of a command expects of its volume.
#[derive(Clone, Copy, Debug)]
pub struct Guard {
    volume: VolumeId,
    pub(crate) admissions: u64,
    is_unused: bool,
    mark: Option<u64>,
}

impl Guard {
    /// Expects this value of the admission counter.
    pub fn new(volume: VolumeId, admissions: u64) -> Self {
        Self { volume, admissions, is_unused: false, mark: None }
    }

    /// That of the running command, if it concerns this volume.
    pub fn current(volume: VolumeId) -> Option<Self> {
        GUARD.try_with(|guard| *guard).ok().filter(|guard| guard.volume == volume)
    }

    /// That of the running command, or else one that begins with `view`.
    pub(crate) fn of(view: &MetaState, volume: VolumeId) -> Self {
        Self::current(volume).unwrap_or_else(|| Self::new(volume, view.admissions(volume)))
    }

    /// Also expects that the volume has no client.
    pub(crate) fn unused(self) -> Self {
        Self { is_unused: true, ..self }
    }

    /// Also expects that the volume has the mark of a guest's rollback with this token.
    #[must_use]
    pub fn while_marked(self, token: u64) -> Self {
        Self { mark: Some(token), ..self }
    }

    /// The step that makes its batch fail otherwise.
    pub fn condition(self) -> Command {
        let Self { volume, admissions, is_unused, mark } = self;
        let marked = mark.map(|token| {
            let same = Incomplete { token, operation: xsan_api::GUEST_ROLLBACK.to_owned() };
            IncompleteCommand::Mark { volume, mark: same, replaces: mark }.into()
        });
        Batch::from_iter([OwnershipCommand::Expect { volume, admissions, is_unused }.into()].into_iter().chain(marked))
            .into()
    }

    /// Checks it against a view that is at least as new as its counter.
    ///
    /// # Errors
    /// A client has opened the volume.
    pub fn check(self, view: &MetaState) -> Result<(), ClusterError> {
        let is_gone = view.volume(self.volume).is_none();
        let holds = is_gone || view.is_as_expected(self.volume, self.admissions, self.is_unused);
        if holds { Ok(()) } else { Err(opened()) }
    }

    /// Runs a command whose steps use this guard.
    pub fn apply_to<F: Future>(self, command: F) -> impl Future<Output = F::Output> {
        GUARD.scope(self, command)
    }
}

/// The error of a command that a client has overtaken.
pub fn opened() -> ClusterError {
    refused(
        ErrorKind::Unavailable,
        "the operation was stopped, because a client has opened the volume",
        "check the volume's clients, and repeat the command if it is still needed",
    )
}

/// The numbers with which senders confirm a shrink or a forced release at its owner. A request that was stuck in the network has
/// none, so it cannot disturb the clients that were there all along either. Concurrent senders share one.
#[derive(Default)]
pub(crate) struct Confirmations(BTreeMap<VolumeId, u64>);

impl Confirmations {
    /// It is never valid, so a request that names it only asks for a number.
    pub const NONE: u64 = 0;

    /// Uses up the number that a request names. The error is the number with which the sender must repeat the request.
    pub fn confirm(&mut self, volume: VolumeId, named: u64, random: u64) -> Result<(), u64> {
        let current = *self.0.entry(volume).or_insert(random.max(Self::NONE + 1));
        if named != current {
            return Err(current);
        }
        self.revoke(volume);
        Ok(())
    }

    pub fn revoke(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_confirms_one_request_unless_it_is_revoked() {
        let (mut numbers, volume) = (Confirmations::default(), VolumeId(1));
        assert_eq!(numbers.confirm(volume, Confirmations::NONE, 0), Err(1));
        numbers.revoke(VolumeId(2));
        assert_eq!(numbers.confirm(volume, 1, 5), Ok(()));
        assert_eq!(numbers.confirm(volume, 1, 6), Err(6));
        numbers.revoke(volume);
        assert_eq!(numbers.confirm(volume, 6, 7), Err(7));
    }
}
