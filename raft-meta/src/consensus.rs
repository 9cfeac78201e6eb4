//! What the rest of the system sees of the metadata service, whoever orders the commands.

use crate::batch::Batch;
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{COMMAND_BYTES_MAX, encode_command};
use crate::state::MetaState;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_types::{ChangeToken, Generation, Register, RegisterChange, RegisterError, VolumeId};

/// Orders commands, makes them durable and applies them to the state.
///
/// Futures may be dropped: a proposed command may take effect all the same.
pub trait Consensus: Send + Sync + 'static {
    /// Proposes a command; answered when it is durable and applied (then it is visible in [`Consensus::view`]).
    ///
    /// # Errors
    /// Why it was refused. `NoAnswer`: it may or may not take effect, now or later; repeat it until there is another
    /// answer (register changes: with the same token).
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>>;

    /// Completes when [`Consensus::view`] holds everything that was answered, to anybody, before this call; the answer is the
    /// number of the last command in it.
    ///
    /// # Errors
    /// `NoAnswer`, `Closed`: the view may be stale.
    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>>;

    /// The state as known here; a version that does not change any more. Without a barrier it may be stale.
    fn view(&self) -> Arc<MetaState>;

    /// Follows the number of the last applied command: look at the view whenever it grows.
    fn subscribe(&self) -> watch::Receiver<u64>;

    /// Completes when this host's data disks hold the current view, as far as they take writes
    /// (docs/design/metadata.md#the-copy-on-the-data-disks). Called before data is freed because of that view.
    /// Completes at once where the disks keep no copy.
    fn copy_barrier(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Sends a request to the task of a replica, and waits for its result.
pub(crate) fn ask<R: Send + 'static, T: Send + 'static>(
    requests: &mpsc::Sender<R>,
    request: impl FnOnce(oneshot::Sender<Result<T, MetaError>>) -> R,
) -> BoxFuture<'static, Result<T, MetaError>> {
    let (answer, answered) = oneshot::channel();
    let (requests, request) = (requests.clone(), request(answer));
    Box::pin(async move {
        requests.send(request).await.map_err(|_| MetaError::Closed)?;
        // If the task ends with the request in its queue or in progress, the outcome is unknown.
        answered.await.unwrap_or(Err(MetaError::NoAnswer))
    })
}

/// Encodes a command for the log, unless it is too large.
pub(crate) fn envelope_of(command: &Command) -> Result<Vec<u8>, MetaError> {
    let envelope = encode_command(command);
    if envelope.len() > COMMAND_BYTES_MAX { Err(MetaError::TooLarge { bytes: envelope.len() }) } else { Ok(envelope) }
}

/// The volume registers in the words of a volume's owner; implementing `lsm-block`'s `Registers` with it is delegation.
#[derive(Clone)]
pub struct RegisterClient {
    consensus: Arc<dyn Consensus>,
    before: Vec<Command>,
    after: Vec<Command>,
}

impl RegisterClient {
    /// Registers kept by `consensus`.
    pub fn new(consensus: Arc<dyn Consensus>) -> Self {
        Self { consensus, before: Vec::new(), after: Vec::new() }
    }

    /// Applies these steps together with a change. Those before it must have no outcome. If a record has changed, the change
    /// fails as if there were a newer owner.
    #[must_use]
    pub fn between(self, before: Vec<Command>, after: Vec<Command>) -> Self {
        Self { before, after, ..self }
    }

    /// The register now, that of a deleted volume included.
    pub fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let consensus = Arc::clone(&self.consensus);
        Box::pin(async move {
            consensus.read_barrier().await.map_err(register_error)?;
            let view = consensus.view();
            view.register_of(volume).map(|register| register.get().clone()).ok_or(RegisterError::NotFound)
        })
    }

    /// A conditional change (P2). On `NoAnswer` repeat it with the same token.
    pub fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let change = Command::ChangeRegister { volume, generation, version, token, change };
        let steps = self.before.iter().chain([&change]).chain(&self.after);
        let answer = self.consensus.propose(steps.cloned().collect::<Batch>().into());
        Box::pin(async move {
            match answer.await {
                Ok(Outcome::Register(register)) => Ok(register),
                Ok(other) => unreachable!("a register change answered {other:?}"),
                Err(MetaError::RecordChanged) => {
                    Err(RegisterError::NewerOwner { current: generation, writer: generation })
                }
                Err(error) => Err(register_error(error)),
            }
        })
    }
}

fn register_error(error: MetaError) -> RegisterError {
    match error {
        MetaError::Register(error) => error,
        MetaError::NoVolume(_) => RegisterError::NotFound,
        MetaError::NoAnswer | MetaError::Closed => RegisterError::NoAnswer,
        // Nothing else refuses a register change, except its size.
        _ => RegisterError::Invalid,
    }
}
