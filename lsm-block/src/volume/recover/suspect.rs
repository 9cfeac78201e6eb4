//! Marks a volume as suspect when recovery cannot tell whether writes are missing (P10, docs/design/writes.md#takeover).

use super::Recovery;
use super::close::Journal;
use super::replay::{Replayed, Scan};
use crate::error::VolumeError;
use crate::volume::AckPolicy;
use crate::volume::register::answer;
use xsan_types::MemberState;

/// Reasons, as the operator sees them. They name no cause: a member looks the same after a power loss, a disk reset, and the loss of
/// its node directory.
pub(super) const ROWS_MISSING: &str =
    "recent writes were missing on more disks than the pool tolerates; their blocks have their earlier content";
const JOURNAL_CUT: &str = "flushed journal records were damaged on every copy; the writes from there on are missing";
const JOURNAL_DAMAGED: &str =
    "the journal ended in a damaged record on every copy that could be read; the latest writes may be missing";
const JOURNAL_UNVERIFIED: &str =
    "only one copy of the journal was left, and it may be incomplete; the latest writes could not be verified";
const CLIENT_SURVIVED: &str = "every copy of the journal that was read may be incomplete, and a client may have kept running; it may miss writes that it had not flushed";
const JOURNAL_SHORT: &str =
    "one copy of the journal was unreadable and another may be incomplete; the latest writes may be missing";

impl Recovery<'_> {
    /// The next record. If all members have answered and none can give a record that is known to be written, one that has only lost
    /// power still has all that was flushed. The log then ends there.
    pub(super) async fn next_record(
        &mut self,
        journal: &Journal,
        scan: &mut Scan<'_>,
    ) -> Result<Option<Replayed>, VolumeError> {
        let has_lost_power = journal.members.iter().any(|(_, closed)| closed.state == MemberState::Flushed);
        match scan.next().await {
            Err(VolumeError::ReplicaDamaged { .. }) if journal.silent == 0 && has_lost_power => {
                self.suspicion = self.suspicion.or(Some(JOURNAL_SHORT));
                Ok(None)
            }
            next => next,
        }
    }

    /// Decides whether the end that `scan` has found may be damage. If a member knows its length, the scan has checked that.
    /// None does after a power loss, or after a restart of an older release.
    pub(super) async fn check_log_end(&mut self, journal: &Journal, scan: &mut Scan<'_>) -> Result<(), VolumeError> {
        if journal.has(MemberState::Live) || scan.known_length().is_some() {
            return Ok(());
        }
        let is_unreadable = scan.ends_unreadable();
        let tail = scan.tail().await?;
        if tail.was_flushed && journal.silent > 0 {
            // The silent member has those flushed records.
            return Err(scan.damaged());
        }
        // A power loss can tear the record in flight on every member. One that is not read may have had it.
        let is_damaged = is_unreadable
            || journal.is_incomplete() && journal.members.iter().all(|(device, _)| tail.damaged.contains(device));
        let suspicion = if tail.was_flushed { Some(JOURNAL_CUT) } else { is_damaged.then_some(JOURNAL_DAMAGED) };
        self.suspicion = self.suspicion.or(suspicion);
        Ok(())
    }

    /// A member that has lost power cannot show that its disk is current, even if it has no open replica. It needs a second one.
    pub(super) fn check_last_member(&mut self, journal: &Journal) {
        let is_alone = journal.members.len() == 1 && journal.is_incomplete() && !journal.has(MemberState::Whole);
        self.suspicion = self.suspicion.or(is_alone.then_some(JOURNAL_UNVERIFIED));
    }

    /// R7 gives up unflushed writes after a power cut. A guest that has not restarted would not expect that.
    pub(super) fn check_clients(&mut self, journal: &Journal) {
        let may_miss_writes = journal.outage.has_surviving_clients
            && (journal.outage.is_suspect || self.config.ack != AckPolicy::Persisted);
        self.suspicion = self.suspicion.or(may_miss_writes.then_some(CLIENT_SURVIVED));
    }

    /// Must precede the commit, which frees the journal and with it the evidence.
    pub(super) async fn record_suspicion(&self) -> Result<(), VolumeError> {
        let Some(reason) = self.suspicion else { return Ok(()) };
        // A newer owner may have freed what is missing.
        self.confirm_owner().await?;
        let volume = self.config.id;
        tracing::error!(%volume, reason, "the volume is suspect");
        Ok(answer(&self.config.env, || self.config.registers.mark_suspect(volume, reason)).await?)
    }
}
