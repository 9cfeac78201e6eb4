//! Stops a copy before it fills its pool, whose guests could then write no new data. The size of a source cannot tell: it may be
//! unknown, and zeroes and compression reduce it.

use super::copy::Piece;
use crate::{Error, error};
use std::time::Duration;
use tokio::sync::mpsc::{Receiver, Sender};
use xsan_api::client::Client;
use xsan_api::{PoolUsage, VolumeInfo};
use xsan_env::os::OsRuntime;
use xsan_types::ErrorKind::NoSpace;

/// The share of a pool that a copy leaves free.
const KEPT_FREE_PERCENT: u64 = 5;
/// The most bytes between two checks, because others write too.
const UNCHECKED_BYTES_MAX: u64 = 1 << 30;
/// Data counts in full until it is compressed, so a compressed volume waits this long for space.
const COMPRESSED_WITHIN: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(250);

/// The space that a copy may take in a pool; `None`: unknown.
pub async fn spare_bytes(client: &Client, pool: &str) -> Option<u64> {
    spare_in(&client.status().await.ok()?.pool(pool).ok()?.space)
}

fn spare_in(pool: &PoolUsage) -> Option<u64> {
    // While a disk is silent, only the volumes can tell.
    let counted = || Some(pool.live_bytes?.saturating_sub(pool.saved_bytes? + pool.cold_bytes?) + pool.snapshot_bytes?);
    let free = pool.free_bytes.or_else(|| Some(pool.limit_bytes.or(pool.usable_bytes)?.saturating_sub(counted()?)))?;
    Some(free.saturating_sub(pool.usable_bytes? / 100 * KEPT_FREE_PERCENT))
}

/// Forwards the pieces that have data, as long as they fit.
pub(super) async fn forward(
    client: &Client,
    volume: &VolumeInfo,
    mut from: Receiver<Piece>,
    to: Sender<Piece>,
) -> Result<(), Error> {
    let env = OsRuntime::current();
    // That space is already the volume's.
    let mut unchecked = volume.live_bytes.unwrap_or(0).max(volume.space_reservation_bytes);
    // The status lags behind the writes, so they are also counted here.
    let mut left = u64::MAX;
    while let Some(piece) = from.recv().await {
        let bytes: u64 = piece.data().iter().map(|(_, data)| data.len() as u64).sum();
        let began = env.now();
        while bytes > unchecked {
            let spare = spare_bytes(client, &volume.pool).await.unwrap_or(u64::MAX);
            left = if volume.compress { spare } else { spare.min(left) };
            if left >= bytes {
                unchecked = (left / 4).min(UNCHECKED_BYTES_MAX).max(bytes);
            } else if volume.compress && env.now().since(began) < COMPRESSED_WITHIN {
                env.sleep(POLL_EVERY).await;
            } else {
                let text = format!(
                    "the data does not fit: the last {KEPT_FREE_PERCENT} % of pool {} are for guests",
                    volume.pool
                );
                return Err(error(
                    NoSpace,
                    text,
                    "free some space, or choose another --pool, or a --policy with compression",
                ));
            }
        }
        (unchecked, left) = (unchecked - bytes, left.saturating_sub(bytes));
        if bytes > 0 && to.send(piece).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_bounded_while_a_disk_is_silent() {
        let silent = PoolUsage {
            usable_bytes: Some(1000),
            live_bytes: Some(700),
            saved_bytes: Some(100),
            cold_bytes: Some(200),
            snapshot_bytes: Some(150),
            ..PoolUsage::default()
        };
        assert_eq!(spare_in(&silent), Some(400));
        assert_eq!(spare_in(&PoolUsage { limit_bytes: Some(580), ..silent.clone() }), Some(0));
        assert_eq!(spare_in(&PoolUsage { free_bytes: Some(90), ..silent }), Some(40));
    }
}
