//! Snapshots and clones (docs/design/index.md#snapshots): what people call pinned checkpoints, and which of them clones need.
//!
//! A pin comes first, made by the owner of the volume, and then its name. One that has no name and that no clone needs
//! is let go again by whoever owns the volume then.

use crate::command::Outcome;
use crate::error::MetaError;
use crate::labels::Labels;
use crate::name::Name;
use crate::register::VolumeRegister;
use crate::state::{MetaState, Volume};
use crate::time_zones::ScheduleId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{CheckpointRef, RegisterChange, RegisterError, VolumeId};

/// Most volumes of which a clone reads segments. More would make each of its checkpoints larger.
pub const ORIGINS_MAX: usize = 16;

/// A pinned checkpoint, by the number of the segment that holds its root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PinId {
    /// Whose.
    pub volume: VolumeId,
    /// The segment's number.
    pub root: u64,
}

/// What people know a pinned checkpoint by.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Unique among those of the volume.
    pub name: Name,
    /// The wall clock then, milliseconds since 1970.
    pub created_millis: u64,
    /// Nobody can delete it before; 0: everybody can.
    pub locked_until_millis: u64,
    /// The volume's schedule made it, and deletes it again.
    pub is_scheduled: bool,
}

/// How often a volume is snapshotted by itself, and which of these snapshots are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Seconds from one to the next.
    pub every_seconds: u32,
    /// So many of the newest.
    pub keep: u32,
    /// The last one of each of so many days…
    pub daily: u32,
    /// …and weeks.
    pub weekly: u32,
}

/// What is kept of a pin beside its checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRecord {
    /// Bytes of the volume when it was pinned.
    pub size: u64,
    /// Its name; `None`: it has none yet, or none any more.
    pub snapshot: Option<Snapshot>,
}

/// A change of snapshots or clones. Stored in the log like [`crate::Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotCommand {
    /// Names pins of different volumes: all of them, or none.
    Name {
        /// Which.
        pins: Vec<PinId>,
        /// How.
        snapshot: Snapshot,
    },
    /// Takes the name away. The owner lets the pin go when no clone needs it.
    Delete {
        /// Whose.
        volume: VolumeId,
        /// Which.
        name: Name,
        /// The cluster's time (docs/design/metadata.md#the-clusters-time): a locked one is not deleted.
        now_millis: u64,
    },
    /// Nobody can delete a snapshot before a date. An earlier date than the one that it has is refused.
    Lock {
        /// Whose.
        volume: VolumeId,
        /// Which.
        name: Name,
        /// Milliseconds since 1970.
        until_millis: u64,
    },
    /// Makes a volume that begins with the content of a snapshot. Answer: [`Outcome::Volume`].
    Clone {
        /// Whose.
        volume: VolumeId,
        /// Which.
        snapshot: Name,
        /// The new volume's name.
        name: Name,
    },
    /// Has a clone copy all that it reads of others.
    Flatten {
        /// Which.
        volume: VolumeId,
    },
    /// A clone lists no segment of another volume any more, and nobody reads one through it.
    Flattened {
        /// Which.
        volume: VolumeId,
    },
    /// Has a volume snapshotted regularly; `None`: not any more.
    SetSchedule {
        /// Which.
        volume: VolumeId,
        /// When.
        schedule: Option<Schedule>,
    },
    /// As `Delete`, but refused while a device of the snapshot is recorded (docs/design/ownership.md#mapped-devices).
    DeleteUnmapped {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        name: Name,
        /// The proposer's time, for the lock.
        now_millis: u64,
    },
    /// Cancels `Flatten`. The clone keeps what it has copied.
    StopFlattening {
        /// The clone.
        volume: VolumeId,
    },
    /// Changes nothing, but refuses its batch unless the name still means this snapshot (docs/design/management.md#repeated-requests).
    Expect {
        /// The snapshot's ID.
        pin: PinId,
        /// Its name.
        name: Name,
    },
}

impl MetaState {
    fn is_mapped(&self, volume: VolumeId, name: &Name) -> bool {
        let mut clients = self.attachments.get(&volume).into_iter().flat_map(BTreeMap::keys);
        let pin = self.snapshot_named(volume, name.as_str());
        pin.is_some_and(|(pin, _)| clients.any(|client| client.snapshot() == Some(pin.segment.number)))
    }

    /// Snapshots of a volume, the oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = (u64, &PinRecord, &Snapshot)> {
        let records = self.pins.get(&volume).into_iter().flatten();
        records.filter_map(|(&root, record)| Some((root, record, record.snapshot.as_ref()?)))
    }

    /// The pinned checkpoint of a snapshot, and what is kept of it.
    pub fn snapshot_named(&self, volume: VolumeId, name: &str) -> Option<(CheckpointRef, &PinRecord)> {
        let (root, record, _) = self.snapshots_of(volume).find(|(_, _, snapshot)| snapshot.name.as_str() == name)?;
        let pins = &self.volume(volume)?.register().pins;
        pins.iter().find(|pin| pin.segment.number == root).map(|pin| (*pin, record))
    }

    /// Clones that need a pin.
    pub fn clones_of(&self, pin: PinId) -> impl Iterator<Item = VolumeId> {
        self.clones.range((pin, VolumeId(0))..=(pin, VolumeId(u64::MAX))).map(|((_, clone), ())| *clone)
    }

    /// Clones that read a volume's data.
    pub fn readers_of(&self, volume: VolumeId) -> BTreeSet<VolumeId> {
        let bound = |number| (PinId { volume, root: number }, VolumeId(number));
        self.clones.range(bound(0)..=bound(u64::MAX)).map(|((_, clone), ())| *clone).collect()
    }

    /// When the last lock of a volume's snapshots ends, in milliseconds since 1970; 0: none was ever locked.
    pub fn locked_until(&self, volume: VolumeId) -> u64 {
        self.snapshots_of(volume).map(|(_, _, snapshot)| snapshot.locked_until_millis).max().unwrap_or(0)
    }

    /// Whether the volume reads segments of others.
    pub fn is_clone(&self, volume: VolumeId) -> bool {
        self.origins.contains_key(&volume)
    }

    /// Pins of a volume that nobody needs: its owner lets them go.
    pub fn unneeded_pins(&self, volume: VolumeId) -> Vec<u64> {
        let pins = self.volume(volume).map_or(&[][..], |volume| &volume.register().pins);
        pins.iter().map(|pin| pin.segment.number).filter(|&root| !self.is_needed(PinId { volume, root })).collect()
    }

    pub(crate) fn is_needed(&self, pin: PinId) -> bool {
        let has_name = || self.pins.get(&pin.volume)?.get(&pin.root)?.snapshot.as_ref();
        has_name().is_some() || self.clones_of(pin).next().is_some()
    }

    /// Before a register changes: what people named, or clones read, stays. Pins that nobody needs go with their volume.
    pub(crate) fn check_pins(&mut self, volume: VolumeId, change: &RegisterChange) -> Result<(), MetaError> {
        match change {
            RegisterChange::Unpin(roots) if roots.iter().any(|&root| self.is_needed(PinId { volume, root })) => {
                Err(RegisterError::Pinned.into())
            }
            // Older replicas drop the pins before they refuse it, and their logs must replay alike.
            RegisterChange::Retire if self.is_held(volume) && self.version >= crate::format::AUTOMATION_SINCE => {
                Err(RegisterError::Invalid.into())
            }
            RegisterChange::Retire
                if self.pins.get(&volume).map_or(0, BTreeMap::len) == self.unneeded_pins(volume).len() =>
            {
                if let Some(volume) = self.volumes.get_mut(&volume) {
                    volume.register.drop_pins();
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// After a register has changed.
    pub(crate) fn note_pins(&mut self, id: VolumeId, change: &RegisterChange) {
        match change {
            RegisterChange::Pin => {
                let Some(register) = self.volumes.get(&id).map(Volume::register) else { return };
                let (size, Some(pin)) = (register.size, register.pins.last()) else { return };
                // A repeat changes nothing: the pin may have its name already.
                let records = self.pins.get_or_insert(id, BTreeMap::new());
                records.entry(pin.segment.number).or_insert(PinRecord { size, snapshot: None });
            }
            RegisterChange::Unpin(roots) => {
                for root in roots {
                    self.remove_record::<Labels>(Some(id), &Labels::name(Some(*root)));
                }
                if let Some(records) = self.pins.get_mut(&id) {
                    records.retain(|root, _| !roots.contains(root));
                    if records.is_empty() {
                        self.pins.remove(&id);
                    }
                }
            }
            RegisterChange::Retire => {
                self.pins.remove(&id);
                self.remove_origins(id);
                self.schedules.remove(&id);
            }
            _ => {}
        }
    }

    fn remove_origins(&mut self, clone: VolumeId) {
        for pin in self.origins.remove(&clone).unwrap_or_default() {
            self.clones.remove(&(pin, clone));
        }
        self.flattening.put(clone, false);
    }

    pub(crate) fn apply_snapshot(&mut self, command: &SnapshotCommand) -> Result<Outcome, MetaError> {
        match command {
            SnapshotCommand::Name { pins, snapshot } => self.name_pins(pins, snapshot),
            SnapshotCommand::DeleteUnmapped { volume, name, .. } if self.is_mapped(*volume, name) => {
                Err(MetaError::SnapshotMapped)
            }
            SnapshotCommand::Delete { volume, name, now_millis }
            | SnapshotCommand::DeleteUnmapped { volume, name, now_millis } => {
                let record = self.named_record(*volume, name)?;
                let locked = record.snapshot.as_ref().map_or(0, |snapshot| snapshot.locked_until_millis);
                if locked > *now_millis {
                    return Err(MetaError::SnapshotLocked(locked));
                }
                record.snapshot = None;
                Ok(Outcome::Done)
            }
            SnapshotCommand::Lock { volume, name, until_millis } => {
                let snapshot = self.named_record(*volume, name)?.snapshot.as_mut().ok_or(MetaError::NoSnapshot)?;
                if snapshot.locked_until_millis > *until_millis {
                    return Err(MetaError::SnapshotLocked(snapshot.locked_until_millis));
                }
                snapshot.locked_until_millis = *until_millis;
                Ok(Outcome::Done)
            }
            SnapshotCommand::Clone { volume, snapshot, name } => self.make_clone(*volume, snapshot, name),
            SnapshotCommand::Flattened { volume } => {
                self.volume(*volume).ok_or(MetaError::NoVolume(*volume))?;
                self.remove_origins(*volume);
                Ok(Outcome::Done)
            }
            SnapshotCommand::Expect { pin, name } => match self.snapshot_named(pin.volume, name.as_str()) {
                Some((found, _)) if found.segment.number == pin.root => Ok(Outcome::Done),
                _ => Err(MetaError::NoSnapshot),
            },
            SnapshotCommand::StopFlattening { volume } => {
                self.flattening.put(*volume, false);
                Ok(Outcome::Done)
            }
            SnapshotCommand::Flatten { volume } => {
                if !self.is_clone(*volume) {
                    return Err(MetaError::NoClone);
                }
                self.flattening.insert(*volume);
                Ok(Outcome::Done)
            }
            SnapshotCommand::SetSchedule { volume, schedule } => {
                self.volume(*volume).ok_or(MetaError::NoVolume(*volume))?;
                match schedule {
                    Some(schedule) if schedule.every_seconds == 0 => return Err(RegisterError::Invalid.into()),
                    Some(schedule) => self.schedules.insert(*volume, *schedule),
                    None => {
                        self.remove_calendar(ScheduleId::Snapshots(*volume));
                        self.schedules.remove(volume)
                    }
                };
                Ok(Outcome::Done)
            }
        }
    }

    fn named_record(&mut self, volume: VolumeId, name: &Name) -> Result<&mut PinRecord, MetaError> {
        self.volume(volume).ok_or(MetaError::NoVolume(volume))?;
        let is_it = |record: &&mut PinRecord| record.snapshot.as_ref().is_some_and(|snapshot| snapshot.name == *name);
        let mut records = self.pins.get_mut(&volume).into_iter().flat_map(BTreeMap::values_mut);
        records.find(is_it).ok_or(MetaError::NoSnapshot)
    }

    fn name_pins(&mut self, pins: &[PinId], snapshot: &Snapshot) -> Result<Outcome, MetaError> {
        for pin in pins {
            self.volume(pin.volume).ok_or(MetaError::NoVolume(pin.volume))?;
            self.check_complete(pin.volume)?;
            let known = self.snapshots_of(pin.volume).find(|(_, _, known)| known.name == snapshot.name);
            match known {
                // A repeat.
                Some((root, ..)) if root == pin.root => {}
                Some(_) => return Err(MetaError::NameTaken),
                None => {
                    let record = self.pins.get(&pin.volume).and_then(|records| records.get(&pin.root));
                    if record.is_none_or(|record| record.snapshot.is_some()) {
                        return Err(MetaError::NoSnapshot);
                    }
                }
            }
        }
        for pin in pins {
            if let Some(record) = self.pins.get_mut(&pin.volume).and_then(|records| records.get_mut(&pin.root)) {
                record.snapshot = Some(snapshot.clone());
            }
        }
        Ok(Outcome::Done)
    }

    /// Gives a larger size to a clone that has never had an owner.
    pub(crate) fn grow_new_clone(&mut self, id: VolumeId, size: u64) -> Result<(), MetaError> {
        let volume = self.volumes.get_mut(&id).ok_or(MetaError::NoVolume(id))?;
        let is_valid = crate::register::size_is_allowed(size) && size >= volume.register().size;
        let checkpoint = volume.register().checkpoint.filter(|_| is_valid).ok_or(MetaError::VolumeBytes(size))?;
        volume.register = VolumeRegister::of_clone(size, checkpoint);
        Ok(())
    }

    fn make_clone(&mut self, parent: VolumeId, snapshot: &Name, name: &Name) -> Result<Outcome, MetaError> {
        if self.volume_names.contains_key(name) {
            return Err(MetaError::NameTaken);
        }
        let found = self.volume(parent).filter(|_| !self.is_trashed(parent));
        let Volume { pool, ack, .. } = *found.ok_or(MetaError::NoVolume(parent))?;
        let (checkpoint, record) = self.snapshot_named(parent, snapshot.as_str()).ok_or(MetaError::NoSnapshot)?;
        let register = VolumeRegister::of_clone(record.size, checkpoint);
        let mut origins: BTreeSet<PinId> = self.origins.get(&parent).cloned().unwrap_or_default();
        origins.insert(PinId { volume: parent, root: checkpoint.segment.number });
        if origins.len() > ORIGINS_MAX {
            return Err(MetaError::TooManyOrigins);
        }
        let id = self.new_volume(|id| Volume { id, name: name.clone(), pool, ack, register })?;
        for pin in &origins {
            self.clones.insert((*pin, id), ());
        }
        self.origins.insert(id, origins);
        self.restrict_clone(parent, id);
        if let Some(reason) = self.suspicion(parent) {
            self.mark_suspect(id, &format!("it was cloned from a suspect volume: {reason}"));
        }
        Ok(Outcome::Volume(id))
    }
}
