//! Writes to the volume's register (P2): one change at a time, each repeated until it is answered.

use super::context::{Context, Event};
use super::request::Done;
use super::shared::{Health, ServingSet, Shared};
use crate::error::VolumeError;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Env;
use xsan_types::{ChangeToken, Register, RegisterChange, RegisterError};

/// Delay before a call without an answer is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// Repeats a call to the registers until it is answered (C18, H4).
pub(super) async fn answer<T, F>(env: &Env, call: impl Fn() -> F) -> Result<T, RegisterError>
where
    F: Future<Output = Result<T, RegisterError>>,
{
    loop {
        match call().await {
            Err(RegisterError::NoAnswer) => env.sleep(REPEAT_AFTER).await,
            answer => return answer,
        }
    }
}

/// Why a change is written, and what is needed to handle its answer.
pub(super) enum Purpose {
    Checkpoint { border: u64 },
    Set(ServingSet),
    Size { size: u64, done: Done },
    Pin,
    Unpin(Done),
    HandOver,
}

/// The owner's access to its register.
pub(super) struct RegisterClient {
    current: Register,
    is_busy: bool,
}

impl RegisterClient {
    pub(super) fn new(current: Register) -> Self {
        Self { current, is_busy: false }
    }

    /// The register as of the last successful change.
    pub(super) fn current(&self) -> &Register {
        &self.current
    }

    /// Whether a change is in progress. The next one needs the version from its answer.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    pub(super) fn write(&mut self, cx: &Context, change: RegisterChange, purpose: Purpose) {
        self.is_busy = true;
        let shared = Arc::clone(&cx.shared);
        let token = ChangeToken(shared.env.random_u128());
        let Register { generation, version, .. } = self.current;
        cx.push(async move {
            loop {
                match shared.registers.change(shared.id, generation, version, token, change.clone()).await {
                    Err(RegisterError::NoAnswer) if !shared.is_stopped() => shared.env.sleep(REPEAT_AFTER).await,
                    answer => return Event::Registered(purpose, answer),
                }
            }
        });
    }

    /// Records the answer to a change. Returns `None` if the volume is fenced: the loop then ends and fails all requests.
    pub(super) fn finish(
        &mut self,
        shared: &Shared,
        answer: Result<Register, RegisterError>,
    ) -> Option<Result<(), VolumeError>> {
        self.is_busy = false;
        if let Err(RegisterError::NewerOwner { current, .. }) = answer {
            tracing::warn!(volume = %shared.id, generation = %current, "a newer owner has the volume");
            shared.stop(Health::Fenced(current));
            return None;
        }
        Some(answer.map_err(VolumeError::from).map(|register| {
            shared.index.set_pins(&register.pins);
            self.current = register;
        }))
    }
}
