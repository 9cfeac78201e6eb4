//! Tests that a host is reachable at the address that it will advertise, before its daemon runs (docs/protocol/wire.md).
//!
//! The caller sends a nonce and gets it back inverted, which no echo service would do. Then a large block travels both ways,
//! which fails on a link with an MTU mismatch.

use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use xsan_cluster::connectivity::Resolved;
use xsan_env::{Env, Listener, Stream};

/// How long each of the two steps may take.
pub(super) const STEP_WITHIN: Duration = Duration::from_secs(5);
/// More than two jumbo frames, so that at least one packet has the full size.
const LARGE_BYTES: usize = 20 << 10;
/// Further calls wait in the listener's backlog.
const CALLS_MAX: usize = 256;
/// The pause after a failed `accept`.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Identifies one run of the checks.
pub(super) type Nonce = [u8; 16];

/// Why a call failed.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum CallFailure {
    #[error("{0}")]
    Unreachable(String),
    #[error("another program or host answers there")]
    Stranger,
    #[error("small packets arrive, but full-size packets are lost")]
    LargePacketsLost,
}

/// Connects to `address`, where [`answer`] should be running with the same nonce.
pub(super) async fn call(env: &Env, address: &str, nonce: Nonce) -> Result<(), CallFailure> {
    let unreachable = |error: io::Error| CallFailure::Unreachable(error.to_string());
    let host = Resolved::look_up(env, address).await.map_err(unreachable)?;
    let greet = async {
        let stream = host.open().await.map_err(unreachable)?;
        let mut reply = Nonce::default();
        let is_answered = stream.write_all(&nonce).await.is_ok() && stream.read_exact(&mut reply).await.is_ok();
        if is_answered && reply == nonce.map(|byte| !byte) { Ok(stream) } else { Err(CallFailure::Stranger) }
    };
    let stream =
        env.timeout(STEP_WITHIN, greet).await.ok_or_else(|| CallFailure::Unreachable(no_answer(STEP_WITHIN)))??;
    let exchange = async {
        let mut block = vec![0; LARGE_BYTES];
        stream.write_all(&block).await?;
        stream.read_exact(&mut block).await
    };
    let exchanged = env.timeout(STEP_WITHIN, exchange).await.ok_or(CallFailure::LargePacketsLost)?;
    exchanged.map_err(unreachable)
}

pub(super) fn no_answer(within: Duration) -> String {
    format!("no answer within {} s", within.as_secs())
}

/// Answers calls until it is dropped. Members may connect meanwhile to reach a node that had this address; they are disconnected.
pub(super) async fn answer(env: &Env, listener: &Listener, nonce: Nonce) -> ! {
    let mut calls = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = calls.next() => {}
            accepted = listener.accept(), if calls.len() < CALLS_MAX => match accepted {
                Ok(stream) => calls.push(env.timeout(2 * STEP_WITHIN, answer_one(stream, nonce))),
                Err(_) => env.sleep(ACCEPT_AGAIN).await,
            },
        }
    }
}

async fn answer_one(stream: Stream, nonce: Nonce) -> io::Result<()> {
    let mut greeting = Nonce::default();
    stream.read_exact(&mut greeting).await?;
    if greeting != nonce {
        return Ok(());
    }
    stream.write_all(&nonce.map(|byte| !byte)).await?;
    let mut block = vec![0; LARGE_BYTES];
    stream.read_exact(&mut block).await?;
    stream.write_all(&block).await
}
