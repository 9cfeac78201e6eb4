//! A new owner closes the members of the registered journal set, and learns what they have (P10, steps 2 and 3).

use super::Recovery;
use crate::error::VolumeError;
use crate::store::{Outage, StoreError, StoreResult};
use futures::future::{FutureExt, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{ClosedMember, DeviceId, ErrorKind, JournalSet, MemberState};

/// How long other members are waited for when a live one has answered.
const OTHERS_WITHIN: Duration = Duration::from_millis(100);

/// What the closed members of the registered set say.
#[derive(Clone, Default)]
pub(super) struct Journal {
    pub members: Vec<(DeviceId, ClosedMember)>,
    /// Members that did not answer and were not needed.
    pub silent: usize,
    /// Members whose devices no longer have the set.
    pub lost: usize,
    /// What is known about the outage if no member has kept its power.
    pub outage: Outage,
    pub first_close: Moment,
}

impl Journal {
    /// Whether a member in this state or a better one has answered.
    pub(super) fn has(&self, state: MemberState) -> bool {
        self.members.iter().any(|(_, closed)| closed.state >= state)
    }

    /// Whether every member of the set has answered, with all that it has acknowledged.
    pub(super) fn is_intact(&self) -> bool {
        !self.is_incomplete() && self.members.iter().all(|(_, closed)| closed.state >= MemberState::Whole)
    }

    /// Counts `devices` as silent, if another member is whole. Returns whether one is.
    pub(super) fn omit(&mut self, devices: &[DeviceId]) -> bool {
        let (omitted, kept): (Vec<_>, Vec<_>) = self.members.iter().cloned().partition(|it| devices.contains(&it.0));
        let is_possible = kept.iter().any(|(_, closed)| closed.state >= MemberState::Whole);
        if is_possible {
            (self.members, self.silent) = (kept, self.silent + omitted.len());
        }
        is_possible
    }

    /// Whether some member is not read, which may have more than the others.
    pub(super) fn is_incomplete(&self) -> bool {
        self.lost + self.silent > 0
    }
}

impl Recovery<'_> {
    /// Steps 2 and 3: closes the members of the registered set until one whole member, or all that are not lost, have
    /// answered. After a power cut beyond the scheme's tolerance only flushed writes are promised, and any member has those.
    pub(super) async fn close_members(&self, set: &JournalSet, wants_all: bool) -> Result<Journal, VolumeError> {
        loop {
            let answers = self.close_each(set, wants_all).await;
            let mut journal = Journal { first_close: self.config.env.now(), ..Journal::default() };
            let (mut lost, mut silent) = (0, 0);
            for (member, answer) in set.members.iter().zip(answers) {
                match answer {
                    Ok(closed) => match closed.into_iter().find(|closed| closed.set == set.id) {
                        Some(closed) => {
                            journal.members.push((member.device, closed));
                        }
                        // The device does not know the set: lost (C3), not an empty log.
                        None => lost += 1,
                    },
                    Err(error) if error.kind() == ErrorKind::Fenced => {
                        return Err(VolumeError::Fenced(self.register.generation.next()));
                    }
                    Err(error) if error.kind() == ErrorKind::NotFound => lost += 1,
                    Err(_) => silent += 1,
                }
            }
            // The best word first: readers of records ask in this order.
            (journal.silent, journal.lost) = (silent, lost);
            journal.members.sort_by_key(|(_, closed)| std::cmp::Reverse(closed.state));
            if journal.has(MemberState::Whole) {
                return Ok(journal);
            }
            if journal.members.is_empty() && silent == 0 {
                return Err(VolumeError::JournalLost { lost, members: set.members.len() });
            }
            let outage = self.outage(set, &journal).await;
            if silent == 0 || outage.is_beyond_tolerance {
                tracing::warn!(
                    volume = %self.config.id, set = %set.id, lost, silent,
                    "no journal member is certain to be complete: writes that were not flushed may be lost"
                );
                return Ok(Journal { outage, ..journal });
            }
            let verb = if silent == 1 { "does" } else { "do" };
            self.wait(format!("{silent} of {} journal members {verb} not answer", set.members.len())).await?;
        }
    }

    async fn outage(&self, set: &JournalSet, journal: &Journal) -> Outage {
        let mut restarted = set.members.clone();
        restarted.retain(|member| journal.members.iter().any(|(device, _)| *device == member.device));
        if restarted.is_empty() {
            Outage::default()
        } else {
            self.config.registers.outage(self.config.id, restarted).await
        }
    }

    /// Whether the members that were read say now what they said at the close. One that lost power in between has lost what was
    /// not flushed, and another one may have to be waited for.
    pub(super) async fn still_say(&self, journal: &Journal) -> bool {
        let again = join_all(journal.members.iter().map(|(device, _)| self.close(*device))).await;
        journal.members.iter().zip(again).all(|((_, before), now)| now.is_ok_and(|now| now.contains(before)))
    }

    fn close(&self, device: DeviceId) -> StoreResult<Vec<ClosedMember>> {
        self.config.store.close(device, self.config.id, self.register.generation)
    }

    /// What each member answers to its close. The host that served the volume has a member, and may be dead. A live member knows how
    /// far it has written, so what it cannot give is missed. After its answer the others are not waited for long, unless `wants_all`.
    async fn close_each(&self, set: &JournalSet, wants_all: bool) -> Vec<Result<Vec<ClosedMember>, StoreError>> {
        let devices = || set.members.iter().map(|member| member.device);
        let mut answers: Vec<_> = devices().map(|device| Err(StoreError::Unavailable { device })).collect();
        let close = |(at, device)| self.close(device).map(move |answer| (at, answer));
        let mut closes: FuturesUnordered<_> = devices().enumerate().map(close).collect();
        let is_live = |closed: &ClosedMember| closed.set == set.id && closed.state == MemberState::Live;
        while let Some((at, answer)) = closes.next().await {
            answers[at] = answer;
            if !wants_all && answers[at].iter().flatten().any(is_live) {
                break;
            }
        }
        let others = async {
            while let Some((at, answer)) = closes.next().await {
                answers[at] = answer;
            }
        };
        self.config.env.timeout(OTHERS_WITHIN, others).await;
        answers
    }
}
