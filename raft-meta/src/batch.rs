//! Several commands that are applied together or not at all (docs/design/management.md#repeated-requests).

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::AUTOMATION_SINCE;
use crate::quotas::Quota;
use crate::receipts::NewReceipt;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// In the records of a [`Batch`], this stands for the volume that an earlier step has created.
pub const NEW_VOLUME: VolumeId = VolumeId(0);

/// The number of [`Command::Batch`], which is the first byte of its encoding.
const VARIANT: u32 = 57;

/// Commands and their conditions. Its outcome is the first one of its steps that is not [`Outcome::Done`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    steps: Vec<Step>,
    /// The batch is refused if it would exceed this quota.
    pub quota: Option<Quota>,
    /// The batch is refused if this receipt exists, and stores it otherwise.
    pub receipt: Option<NewReceipt>,
}

/// A command that is not a batch. It is stored as bytes, so that no input makes the decoder recurse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u8>", try_from = "Vec<u8>")]
struct Step(Command);

impl From<Step> for Vec<u8> {
    fn from(Step(command): Step) -> Self {
        postcard::to_vec(&command).expect("every command can be encoded")
    }
}

impl TryFrom<Vec<u8>> for Step {
    type Error = &'static str;

    fn try_from(bytes: Vec<u8>) -> Result<Self, Self::Error> {
        if postcard::from_bytes(&bytes) == Ok(VARIANT) {
            return Err("batches cannot be nested");
        }
        match postcard::take_from_bytes(&bytes) {
            Ok((command, [])) => Ok(Self(command)),
            _ => Err("a step is not a command"),
        }
    }
}

impl Batch {
    /// Appends a step. Another batch is merged into this one.
    pub fn push(&mut self, command: impl Into<Command>) {
        match command.into() {
            Command::Batch(other) => {
                self.steps.extend(other.steps);
                self.quota = self.quota.take().or(other.quota);
                self.receipt = self.receipt.take().or(other.receipt);
            }
            Command::Records(transaction) if transaction.is_empty() => {}
            command => self.steps.push(Step(command)),
        }
    }

    /// Its commands, in order.
    pub fn steps(&self) -> impl Iterator<Item = &Command> {
        self.steps.iter().map(|Step(command)| command)
    }

    pub(crate) fn version(&self) -> u16 {
        self.steps().map(Command::version).fold(AUTOMATION_SINCE, u16::max)
    }
}

impl FromIterator<Command> for Batch {
    fn from_iter<I: IntoIterator<Item = Command>>(commands: I) -> Self {
        let mut batch = Self::default();
        commands.into_iter().for_each(|command| batch.push(command));
        batch
    }
}

/// A single step without conditions stays a plain command, which is applied without a copy of the state.
impl From<Batch> for Command {
    fn from(mut batch: Batch) -> Self {
        match batch.steps.len() {
            1 if batch.quota.is_none() && batch.receipt.is_none() => batch.steps.remove(0).0,
            _ => Self::Batch(Box::new(batch)),
        }
    }
}

impl MetaState {
    pub(crate) fn apply_batch(&mut self, batch: &Batch) -> Result<Outcome, MetaError> {
        let mut after = self.clone();
        after.apply(&Command::RaiseVersion { version: batch.version() })?;
        let (mut outcome, mut created) = (Outcome::Done, None);
        for step in batch.steps() {
            let of_step = match (step, created) {
                (Command::Records(records), Some(volume)) => after.apply_records(&records.of_new(volume, &after))?,
                _ => after.apply(step)?,
            };
            if let Outcome::Volume(volume) = of_step {
                created = Some(volume);
            }
            if outcome == Outcome::Done {
                outcome = of_step;
            }
        }
        if let Some(receipt) = &batch.receipt {
            after.add_receipt(receipt, &outcome)?;
        }
        if let Some(quota) = &batch.quota {
            quota.check(self, &after)?;
        }
        *self = after;
        Ok(outcome)
    }
}
