//! Marks a volume as suspect when recovery cannot tell whether writes are missing (P10, RFC 0034).

use super::close::Journal;
use super::{REPEAT_AFTER, Recovery};
use crate::error::VolumeError;
use crate::volume::VolumeConfig;
use crate::volume::replay::Scan;
use std::time::Duration;
use xsan_types::{MemberState, RegisterError, SegmentName};

/// How long a take-over waits for members that could tell damage from an unfinished write. Daemons that crashed together restart together.
const OTHERS_RETURN_WITHIN: Duration = Duration::from_secs(5);

/// Reasons, as the operator sees them.
pub(super) const ROWS_MISSING: &str =
    "recent writes were missing on more disks than the pool tolerates; their blocks have their earlier content";
const JOURNAL_CUT: &str = "flushed journal records were damaged on every copy; the writes from there on are missing";
const JOURNAL_DAMAGED: &str =
    "the journal ended in a damaged record on every copy that could be read; the latest writes may be missing";
const JOURNAL_UNVERIFIED: &str =
    "only one copy of the journal was left and its host had lost power; the latest writes could not be verified";

impl Recovery<'_> {
    /// Decides whether the end that `scan` has found may be damage. A live member knows its length, so the scan has checked that.
    pub(super) async fn check_log_end(
        &mut self,
        journal: &Journal,
        segment: SegmentName,
        scan: &mut Scan<'_>,
    ) -> Result<(), VolumeError> {
        if journal.has(MemberState::Live) {
            return Ok(());
        }
        let tail = scan.tail().await?;
        // Then no member is offline: the take-over has waited for all.
        let all_lost_power = !journal.has(MemberState::Whole);
        // A crash or a power loss can tear the record in flight on every member.
        let have_all_answered = journal.silent == 0 && journal.lost == 0;
        // A whole member has every acknowledged record. One that lost power cannot prove that there was none.
        let mut witnesses =
            journal.members.iter().filter(|(_, closed)| all_lost_power || closed.state >= MemberState::Whole);
        let is_damaged = witnesses.all(|(device, _)| tail.damaged.contains(device));
        let suspicion = if tail.was_flushed {
            if journal.silent > 0 {
                // The take-over waits for the other members.
                return Err(VolumeError::ReplicaDamaged { segment, offset: scan.offset() });
            }
            Some(JOURNAL_CUT)
        } else if is_damaged && !have_all_answered {
            let VolumeConfig { env, tuning, .. } = self.config;
            let waited = tuning.io_timeout.saturating_sub(self.deadline.since(env.now()));
            if journal.silent > 0 && waited < OTHERS_RETURN_WITHIN.min(tuning.io_timeout / 2) {
                return Err(VolumeError::ReplicaDamaged { segment, offset: scan.offset() });
            }
            Some(JOURNAL_DAMAGED)
        } else {
            (all_lost_power && journal.members.len() == 1 && journal.lost > 0).then_some(JOURNAL_UNVERIFIED)
        };
        self.suspicion = self.suspicion.or(suspicion);
        Ok(())
    }

    /// Must precede the commit, which frees the journal and with it the evidence.
    pub(super) async fn record_suspicion(&self) -> Result<(), VolumeError> {
        let Some(reason) = self.suspicion else { return Ok(()) };
        // A newer owner may have freed what is missing.
        self.confirm_owner().await?;
        let volume = self.config.id;
        tracing::error!(%volume, reason, "the volume is suspect");
        loop {
            match self.config.registers.mark_suspect(volume, reason).await {
                Ok(()) => return Ok(()),
                Err(RegisterError::NoAnswer) => self.config.env.sleep(REPEAT_AFTER).await,
                Err(RegisterError::Invalid) => {
                    tracing::error!(%volume, "the suspect mark cannot be stored until every host is upgraded");
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
