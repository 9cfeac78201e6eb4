//! Volume registers in memory: the rules of P2, with requests that get lost.

use crate::store::Registers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use xsan_env::runtime::BoxFuture;
use xsan_types::{
    BLOCK_BYTES, ChangeToken, CheckpointRef, Generation, JournalSet, Register, RegisterChange, RegisterError, SetId,
    VolumeId, VolumeState,
};

struct Entry {
    register: Register,
    /// The newest set id ever registered: sets only get newer.
    newest_set: SetId,
    /// First answers by token (C18).
    answers: BTreeMap<u128, Result<Register, RegisterError>>,
}

#[derive(Default)]
struct State {
    volumes: BTreeMap<VolumeId, Entry>,
    changes: u64,
    /// The changes that never arrive, by their count.
    lost: BTreeSet<u64>,
    down: bool,
    suspects: BTreeMap<VolumeId, String>,
    source_blocks: BTreeMap<VolumeId, u64>,
}

/// The registers; cheap to clone, all clones are the same.
#[derive(Clone, Default)]
pub struct MemoryRegisters(Arc<Mutex<State>>);

impl MemoryRegisters {
    /// Makes a volume.
    ///
    /// # Panics
    /// When the id was used before or the size is not a positive multiple of 4096.
    pub fn create(&self, volume: VolumeId, size: u64) {
        assert!(size > 0 && size.is_multiple_of(BLOCK_BYTES), "a volume size");
        let register = Register {
            version: 1,
            generation: Generation(0),
            state: VolumeState::Open,
            size,
            set: None,
            checkpoint: None,
            pins: Vec::new(),
        };
        let entry = Entry { register, newest_set: SetId::default(), answers: BTreeMap::new() };
        let before = self.state().volumes.insert(volume, entry);
        assert!(before.is_none(), "ids are never used again");
    }

    /// Makes a volume that begins with a pinned checkpoint of another one.
    ///
    /// # Panics
    /// When the id was used before.
    pub fn create_clone(&self, volume: VolumeId, size: u64, checkpoint: CheckpointRef) {
        self.create(volume, size);
        let mut state = self.state();
        let register = &mut state.volumes.get_mut(&volume).expect("just made").register;
        (register.generation, register.checkpoint) = (checkpoint.segment.generation, Some(checkpoint));
    }

    /// Gives a volume that was never opened a source of so many blocks.
    pub fn set_source(&self, volume: VolumeId, blocks: u64) {
        self.state().source_blocks.insert(volume, blocks);
    }

    /// The register now.
    pub fn get(&self, volume: VolumeId) -> Option<Register> {
        self.state().volumes.get(&volume).map(|entry| entry.register.clone())
    }

    /// The change that is `after` changes away never arrives: 0 is the next one.
    pub fn lose_request(&self, after: u64) {
        let mut state = self.state();
        let at = state.changes + after;
        state.lost.insert(at);
    }

    /// Changes that were asked for so far, answered or not.
    pub fn changes(&self) -> u64 {
        self.state().changes
    }

    /// Why a volume was marked as suspect, if it was.
    pub fn suspicion(&self, volume: VolumeId) -> Option<String> {
        self.state().suspects.get(&volume).cloned()
    }

    /// While down nothing is decided and nothing is answered.
    pub fn set_down(&self, down: bool) {
        self.state().down = down;
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().expect("registers lock")
    }
}

/// Decides one change (P2).
fn decide(
    entry: &mut Entry,
    volume: VolumeId,
    generation: Generation,
    version: u64,
    change: RegisterChange,
) -> Result<Register, RegisterError> {
    let register = &entry.register;
    if register.state == VolumeState::Deleted {
        return Err(RegisterError::NotFound);
    }
    if !matches!(change, RegisterChange::Take | RegisterChange::Retire) {
        if register.generation != generation {
            assert!(register.generation > generation, "a writer with a generation that was never given");
            return Err(RegisterError::NewerOwner { current: register.generation, writer: generation });
        }
        if register.version != version {
            return Err(RegisterError::Version { current: register.version, writer: version });
        }
    }
    let mut next = register.clone();
    next.version += 1;
    match change {
        RegisterChange::Take => next.generation = next.generation.next(),
        RegisterChange::Set(set) => {
            if let Some(set) = &set {
                check_set(entry.newest_set, generation, set)?;
                entry.newest_set = set.id;
            }
            next.set = set;
        }
        RegisterChange::Checkpoint(checkpoint) => {
            check_checkpoint(volume, register, &checkpoint)?;
            next.checkpoint = Some(checkpoint);
        }
        RegisterChange::Commit { set, checkpoint } => {
            check_set(entry.newest_set, generation, &set)?;
            match &checkpoint {
                Some(checkpoint) => check_checkpoint(volume, register, checkpoint)?,
                None if register.checkpoint.is_some() => return Err(RegisterError::Invalid),
                None => {}
            }
            entry.newest_set = set.id;
            next.set = Some(set);
            next.checkpoint = checkpoint;
        }
        RegisterChange::Resize(size) => {
            if size == 0 || !size.is_multiple_of(BLOCK_BYTES) {
                return Err(RegisterError::Invalid);
            }
            next.size = size;
        }
        RegisterChange::Retire => {
            if !next.pins.is_empty() {
                return Err(RegisterError::Pinned);
            }
            next.generation = next.generation.next();
            next.state = VolumeState::Deleted;
            next.set = None;
        }
        RegisterChange::Pin => match next.checkpoint {
            Some(checkpoint) if !next.pins.contains(&checkpoint) => next.pins.push(checkpoint),
            _ => return Err(RegisterError::Invalid),
        },
        RegisterChange::Unpin(roots) => {
            let is_pinned = |root: &u64| next.pins.iter().any(|pin| pin.segment.number == *root);
            if !roots.iter().all(is_pinned) {
                return Err(RegisterError::Invalid);
            }
            next.pins.retain(|pin| !roots.contains(&pin.segment.number));
        }
        RegisterChange::RollBack { checkpoint, size } => {
            check_checkpoint(volume, register, &checkpoint)?;
            (next.checkpoint, next.size, next.set) = (Some(checkpoint), size, None);
        }
    }
    entry.register = next.clone();
    Ok(next)
}

fn check_set(newest: SetId, generation: Generation, set: &JournalSet) -> Result<(), RegisterError> {
    let mut devices: Vec<_> = set.members.iter().map(|member| member.device).collect();
    devices.sort_unstable();
    devices.dedup();
    let sound =
        set.id > newest && set.id.generation == generation && !devices.is_empty() && devices.len() == set.members.len();
    if sound { Ok(()) } else { Err(RegisterError::Invalid) }
}

fn check_checkpoint(volume: VolumeId, register: &Register, next: &CheckpointRef) -> Result<(), RegisterError> {
    let border = register.checkpoint.map_or(0, |checkpoint| checkpoint.border);
    // The first one of a clone is another volume's.
    let is_known = register.checkpoint.as_ref() == Some(next);
    let sound = is_known || (next.segment.volume == volume && next.border >= border);
    if sound { Ok(()) } else { Err(RegisterError::Invalid) }
}

impl Registers for MemoryRegisters {
    fn source_blocks(&self, volume: VolumeId) -> u64 {
        self.state().source_blocks.get(&volume).copied().unwrap_or(0)
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        let mut state = self.state();
        if state.down {
            return Box::pin(async { Err(RegisterError::NoAnswer) });
        }
        state.suspects.entry(volume).or_insert_with(|| reason.to_owned());
        Box::pin(async { Ok(()) })
    }

    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<CheckpointRef> {
        self.get(volume)?.checkpoint
    }

    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let state = self.state();
        let result = match state.volumes.get(&volume) {
            _ if state.down => Err(RegisterError::NoAnswer),
            Some(entry) => Ok(entry.register.clone()),
            None => Err(RegisterError::NotFound),
        };
        Box::pin(async move { result })
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let mut state = self.state();
        state.changes += 1;
        let at = state.changes - 1;
        if state.lost.remove(&at) || state.down {
            return Box::pin(async { Err(RegisterError::NoAnswer) });
        }
        let Some(entry) = state.volumes.get_mut(&volume) else {
            return Box::pin(async { Err(RegisterError::NotFound) });
        };
        let first = entry.answers.get(&token.0).cloned();
        let result = first.unwrap_or_else(|| decide(entry, volume, generation, version, change));
        entry.answers.insert(token.0, result.clone());
        Box::pin(async move { result })
    }
}
