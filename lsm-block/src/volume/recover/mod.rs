//! Take-over and recovery (P10). Runs at every open: there is no other way to become the owner.

mod apply;
mod bands;
mod close;
mod leftovers;
pub mod replay;
mod suspect;

use super::register::answer;
use super::shared::{Member, ServingSet};
use super::{Volume, VolumeConfig};
use crate::error::VolumeError;
use crate::index::{Index, LBA_MAX, Upkeep};
use crate::store::StoreError;
use close::Journal;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{
    ChangeToken, CheckpointRef, DeviceId, ErrorKind, Generation, MemberRef, Register, RegisterChange, RegisterError,
    RegisterView, SegmentName, SetId,
};

/// How long to wait for nodes to come back before the next try, if no change is reported.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Where a take-over says what it has last waited for. It is dropped when the take-over ends.
pub type WaitReason = tokio::sync::watch::Sender<Option<String>>;

/// What a new owner starts with.
pub(super) struct Recovered {
    pub register: Register,
    pub index: Arc<Index>,
    pub set: Arc<ServingSet>,
    pub next_number: u64,
    /// Names the committed checkpoint decides and does not list.
    pub dead: Vec<SegmentName>,
}

struct Recovery<'a> {
    config: &'a VolumeConfig,
    register: Register,
    index: Arc<Index>,
    largest_number: u64,
    /// It stops waiting for nodes then, unless it has come further.
    deadline: Moment,
    /// The steps of the current attempt to apply the journal, and of the one that came furthest.
    steps: u64,
    steps_max: u64,
    /// The last reason for waiting: told once, not at every look.
    reported: WaitReason,
    /// Why writes may be missing although no read will fail.
    suspicion: Option<&'static str>,
    /// What the members have, if all of them have answered and none has lost anything.
    whole_journal: Option<Journal>,
}

fn empty_index(config: &VolumeConfig) -> Arc<Index> {
    let index = Index::new(config.id, Arc::clone(&config.store), Arc::clone(&config.cache));
    Arc::new(index.with_policy(config.tuning.index))
}

pub(super) async fn take_over(config: &VolumeConfig, reported: WaitReason) -> Result<Recovered, VolumeError> {
    let mut recovery = Recovery::begin(config, reported).await?;
    let read = async {
        let (journal, found) = recovery.collect().await?;
        let found = recovery.expect_source() || found;
        let checkpoint = match found {
            true => Some(recovery.checkpoint(None).await?),
            false => recovery.register.checkpoint,
        };
        Ok((journal, found, checkpoint))
    }
    .await;
    let (journal, found, checkpoint) = recovery.confirm_loss(read).await?;
    recovery.record_suspicion().await?;
    let set = recovery.create_set().await?;
    recovery.commit(&set, checkpoint).await?;
    recovery.outlast_reads(&journal).await;
    let dead = if found { recovery.index.take_dead() } else { Vec::new() };
    Ok(Recovered {
        next_number: recovery.largest_number + 1,
        register: recovery.register,
        index: recovery.index,
        set: Arc::new(set),
        dead,
    })
}

impl Volume {
    /// Gives a volume that nobody serves the content of one of its pinned checkpoints, and the `size` that it had then.
    /// `kept` is pinned as well, and holds what the volume has now.
    ///
    /// # Errors
    /// [`VolumeError::Written`]: `kept` does not hold all of it. Else as [`Volume::open`]; nothing has changed then,
    /// but for an answer of the register that got lost.
    pub async fn roll_back(
        config: VolumeConfig,
        to: CheckpointRef,
        size: u64,
        kept: CheckpointRef,
    ) -> Result<(), VolumeError> {
        let mut recovery = Recovery::begin(&config, WaitReason::default()).await?;
        if ![to, kept].iter().all(|pin| recovery.register.pins.contains(pin)) {
            return Err(VolumeError::Invalid);
        }
        let read = async {
            let (journal, found) = recovery.collect().await?;
            // Guests may have come until now. What the last owner left in its journal is in no checkpoint.
            if found || !recovery.is_kept_by(kept).await? {
                return Err(VolumeError::Written);
            }
            Ok((journal, recovery.checkpoint(Some(to)).await?))
        }
        .await;
        let (journal, checkpoint) = recovery.confirm_loss(read).await?;
        recovery.record_suspicion().await?;
        // The next owner finds no members to close, and waits for nobody.
        recovery.outlast_reads(&journal).await;
        let Register { generation, version, .. } = recovery.register;
        let register = change(&config, generation, version, RegisterChange::RollBack { checkpoint, size }).await?;
        let view = RegisterView { volume: config.id, generation: register.generation, set: None, deleted: false };
        // Best effort, as at a commit.
        let _ = config.store.registered(view).await;
        Ok(())
    }
}

/// A register change, repeated with one token until it is answered.
async fn change(
    config: &VolumeConfig,
    generation: Generation,
    version: u64,
    change: RegisterChange,
) -> Result<Register, VolumeError> {
    let token = ChangeToken(config.env.random_u128());
    let call = || config.registers.change(config.id, generation, version, token, change.clone());
    answer(&config.env, call).await.map_err(|error| match error {
        RegisterError::NewerOwner { current, .. } => VolumeError::Fenced(current),
        error => error.into(),
    })
}

impl<'a> Recovery<'a> {
    /// Takes the volume.
    async fn begin(config: &'a VolumeConfig, reported: WaitReason) -> Result<Self, VolumeError> {
        let register = change(config, Generation(0), 0, RegisterChange::Take).await?;
        let deadline = config.env.now().after(config.tuning.io_timeout);
        let index = empty_index(config);
        Ok(Self {
            config,
            largest_number: 0,
            index,
            register,
            deadline,
            steps: 0,
            steps_max: 0,
            reported,
            suspicion: None,
            whole_journal: None,
        })
    }

    /// Prepares the first checkpoint of a volume that has a source (P14). Returns whether this is one.
    fn expect_source(&self) -> bool {
        let blocks = self.config.registers.source_blocks(self.config.id).min(LBA_MAX - 1);
        let is_first = self.register.checkpoint.is_none() && blocks > 0;
        if is_first {
            self.index.expect_source(blocks);
        }
        is_first
    }

    /// Footers or a record were read, or a segment was sealed. Repeated work does not count, or a takeover might never end.
    fn note_step(&mut self) {
        self.steps += 1;
        if self.steps > self.steps_max {
            self.steps_max = self.steps;
            self.deadline = self.config.env.now().after(self.config.tuning.io_timeout);
        }
    }

    /// Whether a pinned checkpoint holds the same as the registered one.
    async fn is_kept_by(&self, kept: CheckpointRef) -> Result<bool, VolumeError> {
        if self.register.checkpoint == Some(kept) {
            return Ok(true);
        }
        let kept = self.config.open_index(self.config.id, kept).await?;
        Ok(self.index.is_known_to_equal(&kept).await?)
    }

    /// Another process may still answer reads from what these members confirmed (P8), whatever became of them since.
    async fn outlast_reads(&self, journal: &Journal) {
        if !journal.members.is_empty() {
            let window = self.config.tuning.read_window.mul_f64(1.02);
            let passed = self.config.env.now().since(journal.first_close);
            self.config.env.sleep(window.saturating_sub(passed)).await;
        }
    }

    /// Waits for nodes, until the deadline, or until somebody else has taken the volume: what nodes say then is for that one.
    async fn wait(&self, reason: String) -> Result<(), VolumeError> {
        if self.config.env.now() >= self.deadline {
            tracing::warn!(volume = %self.config.id, %reason, "opening the volume timed out");
            return Err(VolumeError::TimedOut);
        }
        if self.reported.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
            tracing::info!(volume = %self.config.id, %reason, "opening the volume is delayed");
        }
        let mut changes = self.config.store.changes();
        self.config.env.timeout(RETRY_AFTER, changes.changed()).await;
        self.still_owner().await
    }

    /// A newer owner may be what is waited for: its members refuse everything from here. Whoever wants the volume at this
    /// node would wait for this take-over as well.
    async fn still_owner(&self) -> Result<(), VolumeError> {
        let read = self.config.registers.read(self.config.id);
        match self.config.env.timeout(RETRY_AFTER, read).await {
            Some(Ok(register)) => self.check_generation(&register),
            // No answer, no news.
            _ => Ok(()),
        }
    }

    /// Data that is gone counts as lost only if the volume is still this owner's afterwards. A newer owner frees what it has replaced.
    async fn confirm_loss<T>(&self, read: Result<T, VolumeError>) -> Result<T, VolumeError> {
        if !read.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt)) {
            return read;
        }
        self.confirm_owner().await?;
        read
    }

    /// Fails unless the register answers that the volume is still this owner's.
    async fn confirm_owner(&self) -> Result<(), VolumeError> {
        let VolumeConfig { env, registers, id, tuning, .. } = self.config;
        let answered = answer(env, || registers.read(*id));
        let register = env.timeout(tuning.io_timeout, answered).await.ok_or(VolumeError::TimedOut)??;
        self.check_generation(&register)
    }

    fn check_generation(&self, now: &Register) -> Result<(), VolumeError> {
        (now.generation <= self.register.generation).ok_or(VolumeError::Fenced(now.generation))
    }

    /// Steps 2 to 5: what the members have, in the index, and whether there was anything.
    async fn collect(&mut self) -> Result<(Journal, bool), VolumeError> {
        let mut is_retry = false;
        // The node of a dead disk still answers a close, from memory.
        let mut unreadable = Vec::new();
        loop {
            self.open_index().await?;
            if self.config.cipher(false).is_enabled() {
                self.index.set_encrypted();
            }
            let mut journal = match self.register.set.clone() {
                Some(set) => self.close_members(&set, is_retry).await?,
                None => Journal::default(),
            };
            if !journal.omit(&unreadable) {
                unreadable.clear();
            }
            (is_retry, self.suspicion, self.steps) = (true, None, 0);
            self.whole_journal = journal.is_intact().then(|| journal.clone());
            match self.apply(&journal).await {
                Ok(found) if self.still_say(&journal).await => return Ok((journal, found)),
                Ok(_) => self.wait("a journal member changed while it was read".to_owned()).await?,
                // Somebody who has not been asked may have what cannot be read.
                Err(error @ VolumeError::ReplicaDamaged { .. }) if journal.silent > 0 => {
                    unreadable.clear();
                    self.wait(error.to_string()).await?;
                }
                Err(error @ VolumeError::ReplicaGone { device, .. }) => {
                    unreadable.push(device);
                    self.wait(error.to_string()).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn open_index(&mut self) -> Result<(), VolumeError> {
        let Some(reference) = self.register.checkpoint else {
            self.index = empty_index(self.config);
            return Ok(());
        };
        self.largest_number = self.largest_number.max(reference.border.max(reference.segment.number));
        let index = self.when_available(|| self.config.open_index(self.config.id, reference)).await?;
        // Copies that a cleaner made are named nowhere else.
        self.largest_number = self.largest_number.max(index.largest_number());
        index.set_pins(&self.register.pins);
        self.index = Arc::new(index.with_policy(self.config.tuning.index));
        Ok(())
    }

    /// Repeats a read while it finds fewer than k shards: a takeover waits, and never skips (C11).
    async fn when_available<T, E: Into<VolumeError>, F: Future<Output = Result<T, E>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, VolumeError> {
        loop {
            match read().await.map_err(E::into) {
                Err(error) if error.kind() == ErrorKind::Unavailable => self.wait(error.to_string()).await?,
                result => return result,
            }
        }
    }

    /// Waits if nodes are offline, or if even the reserve is full: other failovers will free their share of it.
    async fn wait_to_seal(&self, error: VolumeError) -> Result<(), VolumeError> {
        match error.kind() {
            ErrorKind::Unavailable => self.wait(error.to_string()).await,
            ErrorKind::NoSpace => {
                self.free_leftovers().await;
                let waited = self.wait(error.to_string()).await;
                waited.map_err(|late| if matches!(late, VolumeError::TimedOut) { VolumeError::NoSpace } else { late })
            }
            _ => Err(error),
        }
    }

    fn new_name(&mut self) -> SegmentName {
        self.largest_number += 1;
        self.name(self.largest_number, self.config.store.choose_pg(self.config.id, self.largest_number))
    }

    fn name(&self, number: u64, pg: xsan_types::PgId) -> SegmentName {
        SegmentName { volume: self.config.id, generation: self.register.generation, number, pg }
    }

    /// Builds a checkpoint of what was found, or one that goes back to a pinned one.
    async fn checkpoint(&mut self, back_to: Option<CheckpointRef>) -> Result<CheckpointRef, VolumeError> {
        let border = self.largest_number + 1;
        self.largest_number = border;
        self.index.freeze();
        loop {
            let mut number = self.largest_number;
            let index = Arc::clone(&self.index);
            let built = {
                let mut names = || {
                    number += 1;
                    self.name(number, self.config.store.choose_index_pg(self.config.id, number))
                };
                match back_to {
                    None => index.build_checkpoint(border, Upkeep::Later, &mut names).await,
                    Some(to) => index.build_rollback(border, to, &mut names).await,
                }
            };
            self.largest_number = number;
            match built {
                Ok(reference) => return Ok(reference),
                Err(error) => self.wait_to_seal(error.into()).await?,
            }
        }
    }

    /// A new empty set under this generation (step 5).
    async fn create_set(&mut self) -> Result<ServingSet, VolumeError> {
        let mut number = 0;
        let mut avoid = Vec::new();
        loop {
            number += 1;
            let id = SetId { generation: self.register.generation, number };
            let planned = match self.config.store.plan_set(self.config.id, &avoid) {
                Ok(devices) => devices,
                Err(error) => {
                    avoid.clear();
                    self.wait(error.to_string()).await?;
                    continue;
                }
            };
            let config = self.config;
            let sent = config.env.now();
            let make = planned.iter().map(|&device| async move {
                let made = config.store.create_member(device, config.id, id, Vec::new()).await;
                let made = made.map_err(|error| (device, error))?;
                let at = MemberRef { device, volume: config.id, set: id, incarnation: made.incarnation };
                Ok::<_, (DeviceId, StoreError)>(Member { at, sector: made.sector, confirmed: AtomicU64::new(sent.0) })
            });
            match try_join_all(make).await {
                Ok(members) => return Ok(ServingSet { id, members }),
                Err((device, error)) => {
                    tracing::warn!(%device, %error, "cannot create a journal member");
                    avoid.push(device);
                }
            }
        }
    }

    /// Step 6: the only commit point. A crash before it changes nothing.
    async fn commit(&mut self, set: &ServingSet, checkpoint: Option<CheckpointRef>) -> Result<(), VolumeError> {
        let replaced = checkpoint != self.register.checkpoint;
        let (generation, version) = (self.register.generation, self.register.version);
        let commit = RegisterChange::Commit { set: set.registered(), checkpoint };
        self.register = change(self.config, generation, version, commit).await?;
        if replaced {
            self.index.install();
        }
        let view = RegisterView { volume: self.config.id, generation, set: Some(set.id), deleted: false };
        // Best effort: a node that misses it frees its old members at the next one.
        let _ = self.config.store.registered(view).await;
        Ok(())
    }
}
