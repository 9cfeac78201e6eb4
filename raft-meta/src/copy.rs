//! The content of the metadata copy on the data disks (docs/design/metadata.md#the-copy-on-the-data-disks): a base state and the commands
//! applied since, without secrets. Bytes: docs/format/metadata-copy.md.

use crate::command::Command;
use crate::error::FormatError;
use crate::format::{decode_command, decode_snapshot, encode_snapshot};
use crate::raft::Machine;
use crate::records::{RecordKey, Table};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// Bytes of commands kept for disks that lag behind. A disk that lags further gets a new base.
const HISTORY_BYTES_MAX: usize = 1 << 20;

/// Identifies a version of the metadata. Of two versions, the one with the greater position is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// How often the cluster was recovered. Terms and indexes start again after a recovery.
    pub recoveries: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// The index of the last applied entry; 0 if nothing was applied.
    pub index: u64,
}

impl Position {
    /// The position of what a replica has applied.
    pub fn of(machine: &Machine) -> Self {
        Self { recoveries: machine.state.recoveries(), term: machine.term, index: machine.index }
    }
}

/// What a copy needs to catch up with a replica.
#[derive(Clone, Debug)]
pub struct Update {
    /// The replica's position.
    pub position: Position,
    /// The state at that position, for a new base.
    pub state: Arc<MetaState>,
    /// The encoded commands that lead from the copy to that state; `None` if the copy needs a new base.
    pub commands: Option<Vec<u8>>,
}

/// The start of the names of notification targets, which have URLs and passwords.
const TARGETS: &str = "target/";
/// The start of the names of guests' definitions, which can have passwords.
const GUESTS: &str = "guest/";

/// The name of the key of a volume that has the state of a guest.
pub const STATE_KEY: &str = "key";

/// Whether the value of a record can contain a secret.
pub(crate) fn is_secret(key: &RecordKey) -> bool {
    match key.table {
        Table::Notifications => key.name.starts_with(TARGETS),
        Table::Replication => key.name.starts_with(GUESTS),
        Table::GuestStates => key.name == STATE_KEY,
        _ => false,
    }
}

/// Whether a command carries or depends on a secret. Such a command is never stored on a data disk.
fn has_secret(command: &Command) -> bool {
    match command {
        Command::Batch(batch) => batch.steps().any(has_secret),
        Command::Records(records) | Command::SetSchedule { records, .. } => records.has_secret(),
        Command::SetAuthority(_)
        | Command::AddToken { .. }
        | Command::RevokeToken { .. }
        | Command::AdmitNode(_)
        | Command::AdmitWitness(_)
        | Command::Safeguard(crate::SafeguardCommand::Disk(crate::DiskCommand::Admit { .. })) => true,
        _ => false,
    }
}

/// The records of notification targets, each with the target's name.
fn targets(state: &MetaState) -> impl Iterator<Item = (&str, &RecordKey, &Vec<u8>)> {
    let first = RecordKey { volume: None, table: Table::Notifications, name: TARGETS.to_owned() };
    state.records.range(first..).map_while(|(key, value)| {
        Some((key.name.strip_prefix(TARGETS).filter(|_| key.table == Table::Notifications)?, key, value))
    })
}

/// The notification targets of which only the name is left, because the state comes from a copy.
pub fn lost_targets(state: &MetaState) -> impl Iterator<Item = &str> {
    targets(state).filter(|(.., value)| value.is_empty()).map(|(name, ..)| name)
}

/// Gives a state that comes from a copy the secrets of its targets, groups and volumes, as far as a replica has them.
pub(crate) fn restore_secrets(state: &mut MetaState, replica: &MetaState) {
    for (key, value) in replica.records.iter().filter(|(key, _)| is_secret(key)) {
        let group = key.name.strip_prefix(GUESTS).and_then(|name| name.split('/').next());
        let group = group.map(|name| RecordKey { name: format!("group/{name}"), ..key.clone() });
        let is_lost = match group {
            Some(group) => state.records.contains_key(&group) && !state.records.contains_key(key),
            None if let Some(volume) = key.volume => state.volume(volume).is_some() && !state.records.contains_key(key),
            None => state.records.get(key).is_some_and(Vec::is_empty),
        };
        if is_lost {
            state.records.insert(key.clone(), value.clone());
        }
    }
}

/// Encodes a base: the state without its secrets. Notification targets keep their names, so that their loss can be reported.
pub fn encode_base(state: &MetaState, position: Position) -> Vec<u8> {
    let mut public = state.clone();
    public.hosts.tokens.clear();
    if let Some(authority) = &mut public.hosts.authority {
        authority.key.clear();
    }
    for key in state.records.keys().filter(|key| is_secret(key)) {
        public.records.remove(key);
    }
    for (_, key, _) in targets(state) {
        public.records.insert(key.clone(), Vec::new());
    }
    encode_snapshot(&public, position.index)
}

/// Decodes a base and applies the [`Update::commands`] that were stored after it.
///
/// # Errors
/// The bytes are invalid or of a newer release, or a command does not apply to the state.
pub fn decode(base: &[u8], updates: &[Vec<u8>]) -> Result<MetaState, FormatError> {
    let (mut state, _) = decode_snapshot(base)?;
    for update in updates {
        let mut rest = update.as_slice();
        while !rest.is_empty() {
            let offset = (update.len() - rest.len()) as u64;
            let invalid = || FormatError::Content { file: "the metadata copy", offset };
            let (length, body) = rest.split_first_chunk::<4>().ok_or_else(invalid)?;
            let (envelope, next) = body.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(invalid)?;
            // Only commands that succeeded are stored.
            state.apply(&decode_command(envelope, offset)?).map_err(|_| invalid())?;
            rest = next;
        }
    }
    Ok(state)
}

/// The most recent commands that changed the state of a replica.
pub(crate) struct History {
    /// Every command with a greater index is in `commands`.
    complete_after: u64,
    commands: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
}

impl History {
    /// An empty history of a replica that has applied entry `index`.
    pub(crate) fn new(index: u64) -> Self {
        Self { complete_after: index, commands: VecDeque::new(), bytes: 0 }
    }

    /// Records the command of entry `index`. `None` means that a snapshot replaced the state.
    pub(crate) fn push(&mut self, index: u64, envelope: Option<Vec<u8>>) {
        let is_public = |envelope: &Vec<u8>| decode_command(envelope, index).is_ok_and(|command| !has_secret(&command));
        let Some(envelope) = envelope.filter(is_public) else {
            *self = Self::new(index);
            return;
        };
        self.bytes += envelope.len();
        self.commands.push_back((index, envelope));
        while self.bytes > HISTORY_BYTES_MAX
            && let Some((dropped, envelope)) = self.commands.pop_front()
        {
            self.complete_after = dropped;
            self.bytes -= envelope.len();
        }
    }

    /// The encoded commands after entry `index`; `None` if some are not known.
    pub(crate) fn after(&self, index: u64) -> Option<Vec<u8>> {
        if index < self.complete_after {
            return None;
        }
        let first = self.commands.partition_point(|(at, _)| *at <= index);
        let mut bytes = Vec::new();
        for (_, envelope) in self.commands.range(first..) {
            bytes.extend_from_slice(&(envelope.len() as u32).to_le_bytes());
            bytes.extend_from_slice(envelope);
        }
        Some(bytes)
    }
}
