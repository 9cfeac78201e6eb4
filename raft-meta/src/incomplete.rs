//! Volumes that an import or restore has not finished writing (docs/design/ownership.md#incomplete-volumes).

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::hosts::{TEXT_BYTES_MAX, truncated};
use crate::name::Name;
use crate::state::{AckPolicy, MetaState};
use serde::{Deserialize, Serialize};
use xsan_types::{PoolId, VolumeId};

/// The mark of an incomplete volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incomplete {
    /// Identifies the process that writes the volume.
    pub token: u64,
    /// What it does, such as `import`. It is cut to 255 bytes.
    pub operation: String,
}

/// A change of the mark. Stored in the log like [`Command`]: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncompleteCommand {
    /// Creates a volume that is marked from the start. Answer: [`Outcome::Volume`].
    Create {
        /// Its name.
        name: Name,
        /// Its pool.
        pool: PoolId,
        /// Bytes, a multiple of 4096.
        size: u64,
        /// Default: the pool's.
        ack: Option<AckPolicy>,
        /// Its policy.
        policy: Option<Name>,
        /// The mark.
        mark: Incomplete,
    },
    /// Marks a volume, provided that its current token is `replaces` or already the new one.
    Mark {
        /// The volume.
        volume: VolumeId,
        /// The new mark.
        mark: Incomplete,
        /// The expected token; `None` expects no mark.
        replaces: Option<u64>,
    },
    /// Removes the mark, unless it has another token.
    Clear {
        /// The volume.
        volume: VolumeId,
        /// The expected token.
        token: u64,
    },
}

impl From<IncompleteCommand> for Command {
    fn from(command: IncompleteCommand) -> Self {
        Self::Incomplete(command)
    }
}

impl MetaState {
    /// The mark of a volume; `None` if the volume is complete.
    pub fn incomplete(&self, volume: VolumeId) -> Option<&Incomplete> {
        self.incomplete.get(&volume)
    }

    pub(crate) fn check_complete(&self, volume: VolumeId) -> Result<(), MetaError> {
        self.incomplete(volume).map_or(Ok(()), |_| Err(MetaError::Incomplete(volume)))
    }

    pub(crate) fn apply_incomplete(&mut self, command: &IncompleteCommand) -> Result<Outcome, MetaError> {
        match command {
            IncompleteCommand::Create { name, pool, size, ack, policy, mark } => {
                let volume = self.create_volume(name, *pool, *size, *ack, policy.as_ref())?;
                self.mark_incomplete(volume, mark);
                return Ok(Outcome::Volume(volume));
            }
            IncompleteCommand::Mark { volume, mark, replaces } => {
                self.open_volume(*volume)?;
                let current = self.incomplete(*volume).map(|current| current.token);
                if current != *replaces && current != Some(mark.token) {
                    return Err(MetaError::Incomplete(*volume));
                }
                self.mark_incomplete(*volume, mark);
            }
            IncompleteCommand::Clear { volume, token } => {
                self.open_volume(*volume)?;
                if self.incomplete(*volume).is_some_and(|current| current.token != *token) {
                    return Err(MetaError::Incomplete(*volume));
                }
                self.incomplete.remove(volume);
            }
        }
        Ok(Outcome::Done)
    }

    fn mark_incomplete(&mut self, volume: VolumeId, mark: &Incomplete) {
        let operation = truncated(&mark.operation, TEXT_BYTES_MAX).to_owned();
        self.incomplete.insert(volume, Incomplete { token: mark.token, operation });
    }
}
