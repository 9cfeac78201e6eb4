//! A slow link that several connections share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_env::{Env, Moment};

/// A connection has one such packet at a time in the queue, so busy connections alternate.
const PACKET_BYTES: usize = 1500;

/// Both directions share it. By default it is unlimited.
#[derive(Debug, Default)]
pub struct Bandwidth {
    bytes_per_second: AtomicU64,
    /// A [`Moment`].
    free_at: AtomicU64,
}

impl Bandwidth {
    /// Sets the rate; 0 lifts the limit.
    pub(crate) fn limit(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// How many of `bytes` a connection may send at once.
    pub(crate) fn packet_bytes(&self, bytes: usize) -> usize {
        if self.bytes_per_second.load(Ordering::Relaxed) == 0 { bytes } else { bytes.min(PACKET_BYTES) }
    }

    /// Waits until a packet has crossed the link.
    pub(crate) async fn send(&self, world: &Env, bytes: usize) {
        let Some(nanos) = (bytes as u64 * 1_000_000_000).checked_div(self.bytes_per_second.load(Ordering::Relaxed))
        else {
            return;
        };
        let sent = Moment(self.free_at.load(Ordering::Relaxed)).max(world.now()).after(Duration::from_nanos(nanos));
        self.free_at.store(sent.0, Ordering::Relaxed);
        world.sleep(sent.since(world.now())).await;
    }
}
