//! Reads the snapshots of older releases, and replays the commands that only their logs contain
//! (docs/design/metadata.md#feature-versions). Golden files of every version are in `tests/golden`.

mod moves;
mod options;
pub(crate) mod snapshot;

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format;
use crate::register::Writer;
use crate::state::MetaState;
use xsan_types::RegisterChange;

impl MetaState {
    /// Applies a command that no supported release proposes.
    pub(crate) fn apply_legacy(&mut self, command: &Command) -> Result<Outcome, MetaError> {
        let (volume, generation, version, token, change) = match *command {
            Command::PinCheckpoint { volume, generation, version, token } => {
                (volume, generation, version, token, RegisterChange::Pin)
            }
            Command::UnpinCheckpoint { volume, generation, version, token, segment } => {
                (volume, generation, version, token, RegisterChange::Unpin(vec![segment.number]))
            }
            Command::PlanMove { pool, holes_allowed } => return self.plan_move(pool, holes_allowed),
            Command::RedirectMove { pool } => return self.redirect_move(pool),
            Command::RevertMove { pool } => return self.revert(pool),
            Command::Divert { pool, ref from, ref to } => return self.divert(pool, from, to),
            Command::FinishMove { pool } => return self.end_move(pool, true),
            Command::CancelMove { pool } => return self.end_move(pool, false),
            _ => return self.apply_legacy_option(command),
        };
        let digest = format::command_digest(command);
        self.change_register(volume, Writer { generation, version, token, digest }, &change)
    }
}
