//! The trash: deleted volumes that can be had back for a while.
//!
//! A volume in it is whole, and is looked after like the others. Only its name leads nowhere, so nobody can open it.

use crate::addresses::{AddressRecord, ServiceAddress};
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{NUMBER_MAX, SCALE_SINCE};
use crate::name::{NAME_BYTES_MAX, Name};
use crate::state::{MetaState, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::{Generation, RegisterError, VolumeId};

/// What is kept of a volume in the trash beside the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// The wall clock then, milliseconds since 1970. For people: it decides nothing.
    pub deleted_millis: u64,
    /// How long it still stays at least. Whoever leads counts it down.
    pub left_seconds: u32,
    /// Its service address, which others may have meanwhile.
    pub address: Option<ServiceAddress>,
    /// It is about to go for good, and cannot be had back any more.
    pub is_given_up: bool,
}

/// A change of the trash. Stored in the log like [`crate::Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashCommand {
    /// Moves a volume there. One of its name that is there already gets another name.
    Put {
        /// Which.
        volume: VolumeId,
        /// The wall clock of whoever was asked.
        now_millis: u64,
        /// How long it stays.
        seconds: u32,
    },
    /// Brings a volume back, with its address if nobody has that by now.
    Restore {
        /// Which.
        volume: VolumeId,
        /// Its name from now on.
        name: Name,
    },
    /// Time has passed for all that is in it.
    Pass {
        /// So much.
        seconds: u32,
    },
    /// Gives a volume up with its snapshots, before it is deleted for good: who restores it at the same moment has it, or
    /// not. Refused while clones need it, or a snapshot is locked.
    GiveUp {
        /// Which.
        volume: VolumeId,
        /// The cluster's time (docs/design/metadata.md#the-clusters-time), for the locks.
        now_millis: u64,
    },
}

impl From<TrashCommand> for Command {
    fn from(command: TrashCommand) -> Self {
        Self::Trash(command)
    }
}

impl MetaState {
    /// Whether a volume is in the trash.
    pub fn is_trashed(&self, volume: VolumeId) -> bool {
        self.trash.contains_key(&volume)
    }

    /// A volume of the trash, by name.
    pub fn trashed_named(&self, name: &str) -> Option<&Volume> {
        self.trash_names.get(name).and_then(|id| self.volumes.get(id))
    }

    /// All that is in the trash.
    pub fn trashed(&self) -> impl Iterator<Item = (&Volume, &Trashed)> {
        self.trash.iter().filter_map(|(id, trashed)| Some((self.volumes.get(id)?, trashed)))
    }

    pub(crate) fn apply_trash(&mut self, command: &TrashCommand) -> Result<Outcome, MetaError> {
        match command {
            TrashCommand::Put { volume, now_millis, seconds } => self.put_in_trash(*volume, *now_millis, *seconds),
            TrashCommand::Restore { volume, name } => self.restore(*volume, name),
            TrashCommand::Pass { seconds } => {
                for (id, trashed) in &self.trash.clone() {
                    let left_seconds = trashed.left_seconds.saturating_sub(*seconds);
                    self.trash.insert(*id, Trashed { left_seconds, ..trashed.clone() });
                }
                Ok(Outcome::Done)
            }
            TrashCommand::GiveUp { volume, now_millis } => self.give_up(*volume, *now_millis),
        }
    }

    fn put_in_trash(&mut self, id: VolumeId, now_millis: u64, seconds: u32) -> Result<Outcome, MetaError> {
        let name = self.volume(id).ok_or(MetaError::NoVolume(id))?.name.clone();
        if self.is_trashed(id) {
            // A repeat.
            return Ok(Outcome::Done);
        }
        if let Some(older) = self.trashed_named(name.as_str()).map(|older| older.id) {
            let free = self.next_free(&name, older);
            self.trash_names.insert(free.clone(), older);
            self.give_name(older, free);
        }
        self.trash_names.insert(name.clone(), id);
        self.volume_names.remove(&name);
        self.set_clients_aside(id, name);
        let address = self.addresses.remove(&id).map(|record| record.place);
        let trashed = Trashed { deleted_millis: now_millis, left_seconds: seconds, address, is_given_up: false };
        self.trash.insert(id, trashed);
        Ok(Outcome::Done)
    }

    /// `NAME-2`, or the first one after it that no volume has. After `NAME-9` the search continues at the volume's id, so that it
    /// does not get longer with every deletion.
    fn next_free(&self, name: &Name, id: VolumeId) -> Name {
        let numbered = |number: u64| {
            let end = format!("-{number}");
            let start = &name.as_str()[..name.as_str().len().min(NAME_BYTES_MAX - end.len())];
            format!("{start}{end}").parse().ok()
        };
        let is_free =
            |name: &Name| !self.volume_names.contains_key(name) && self.trashed_named(name.as_str()).is_none();
        let later = if self.version < SCALE_SINCE { 10 } else { id.0.clamp(10, NUMBER_MAX) };
        (2..10).chain(later..).filter_map(numbered).find(is_free).expect("there are more numbers than volumes")
    }

    fn restore(&mut self, id: VolumeId, name: &Name) -> Result<Outcome, MetaError> {
        if self.trash.get(&id).is_none_or(|trashed| trashed.is_given_up) {
            return Err(MetaError::NoVolume(id));
        }
        if self.volume_names.contains_key(name) {
            return Err(MetaError::NameTaken);
        }
        let place = self.remove_from_trash(id).and_then(|trashed| trashed.address);
        let is_free =
            |place: &ServiceAddress| self.addresses.values().all(|record| record.place.address != place.address);
        if let Some(place) = place.filter(is_free) {
            let (clients, noted) = (Vec::new(), Generation::default());
            self.addresses.insert(id, AddressRecord { place, clients, noted });
        }
        self.give_name(id, name.clone());
        self.volume_names.insert(name.clone(), id);
        self.restore_clients(id, name);
        Ok(Outcome::Done)
    }

    fn give_up(&mut self, id: VolumeId, now_millis: u64) -> Result<Outcome, MetaError> {
        if !self.is_trashed(id) {
            return Err(MetaError::NoVolume(id));
        }
        if !self.readers_of(id).is_empty() {
            return Err(RegisterError::Pinned.into());
        }
        let locked_until = self.locked_until(id);
        if locked_until > now_millis {
            return Err(MetaError::SnapshotLocked(locked_until));
        }
        self.pins.get_mut(&id).into_iter().flat_map(BTreeMap::values_mut).for_each(|record| record.snapshot = None);
        if let Some(trashed) = self.trash.get_mut(&id) {
            trashed.is_given_up = true;
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn remove_from_trash(&mut self, id: VolumeId) -> Option<Trashed> {
        let trashed = self.trash.remove(&id)?;
        self.trash_names.remove(&self.volumes.get(&id)?.name);
        Some(trashed)
    }

    fn give_name(&mut self, id: VolumeId, name: Name) {
        if let Some(volume) = self.volumes.get_mut(&id) {
            volume.name = name;
        }
    }
}
