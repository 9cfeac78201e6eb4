//! Inputs that are one side of a conversation.

use crate::Dice;
use std::future::Future;
use tokio::runtime::{Builder, Runtime};
use xsan_env::net::Stream;

thread_local! {
    /// One thread, so that tasks take turns alike in every run.
    static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
}

/// Runs a future, and the tasks that it starts, to its end.
pub fn block_on<F: Future>(future: F) -> F::Output {
    RUNTIME.with(|runtime| runtime.block_on(future))
}

/// The first bytes of an input decide how the rest is cut on its way; see [`speak`].
pub fn cuts_of(bytes: &[u8]) -> (Dice, &[u8]) {
    let (cuts, rest) = bytes.split_at(bytes.len().min(CUT_BYTES));
    (Dice::new(cuts.iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte))), rest)
}

/// Bytes that [`cuts_of`] takes.
pub const CUT_BYTES: usize = 2;

/// A pair of streams that holds so much as `cuts` decide: from nearly nothing to a lot.
pub fn pair(cuts: &mut Dice) -> (Stream, Stream) {
    Stream::memory_pair(1 << (6 + cuts.roll(12)))
}

/// Says `bytes` in pieces, then ends, and listens until the other side does. Answers what was heard.
pub async fn speak(stream: &Stream, bytes: &[u8], mut cuts: Dice) -> Vec<u8> {
    let send = async {
        let mut rest = bytes;
        while !rest.is_empty() {
            let (part, tail) = rest.split_at(rest.len().min(1 + cuts.roll(5000)));
            rest = tail;
            // The other side may have hung up on an earlier part.
            if stream.write_all(part).await.is_err() {
                break;
            }
        }
        stream.finish_writing();
    };
    let receive = async {
        let (mut heard, mut part) = (Vec::new(), [0; 8192]);
        while let Ok(count @ 1..) = stream.read(&mut part).await {
            heard.extend(&part[..count]);
        }
        heard
    };
    tokio::join!(send, receive).1
}
