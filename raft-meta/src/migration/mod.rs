//! Compatibility with older releases: their snapshots, their log entries, and the commands that they understand while they
//! are members of the cluster (docs/design/metadata.md#feature-versions). Golden files of every version are in `tests/golden`.

mod moves;
mod options;
pub(crate) mod snapshot;

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{self, OPTIONS_SINCE, SAFEGUARDS_SINCE, TURN_BACK_SINCE};
use crate::register::Writer;
use crate::safeguards::SafeguardCommand;
use crate::state::MetaState;
use xsan_types::RegisterChange;

impl MetaState {
    /// The command that raises the feature version to `version`, which all hosts must support; `None` if there is nothing to
    /// raise. Hosts older than version 19 get a command of their own version.
    pub fn raise_command(&self, version: u16) -> Option<Command> {
        match version {
            _ if version <= self.version => None,
            OPTIONS_SINCE.. => Some(Command::RaiseVersion { version }),
            SAFEGUARDS_SINCE => Some(Command::Safeguard(SafeguardCommand::Enable)),
            TURN_BACK_SINCE => {
                // On a pool that is not rebalancing, it changes only the version.
                let pool = self.pools.values().min_by_key(|pool| pool.next.is_some())?;
                Some(Command::TurnBack { pool: pool.id })
            }
            _ => None,
        }
    }

    /// Applies a command that only older releases propose, or that is proposed only while they are members.
    pub(crate) fn apply_legacy(&mut self, command: &Command) -> Result<Outcome, MetaError> {
        let (volume, generation, version, token, change) = match *command {
            Command::PinCheckpoint { volume, generation, version, token } => {
                (volume, generation, version, token, RegisterChange::Pin)
            }
            Command::UnpinCheckpoint { volume, generation, version, token, segment } => {
                (volume, generation, version, token, RegisterChange::Unpin(vec![segment.number]))
            }
            _ => return self.apply_legacy_option(command),
        };
        let digest = format::command_digest(command);
        self.change_register(volume, Writer { generation, version, token, digest }, &change)
    }
}
