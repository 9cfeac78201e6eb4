//! Keeps the cold losses that a volume's engine knows equal to those in the metadata, so that they survive a failover
//! (docs/design/object-storage.md#lost-cold-objects).

use super::Attached;
use raft_meta::Transaction;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_cluster::cold::ColdLosses;
use xsan_env::{Env, Mutex};

const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Recorded {
    /// The recorded losses that the engine was told of. What differs from them later, its reads have found.
    reported: Mutex<BTreeMap<u64, Range<u32>>>,
    is_watched: AtomicBool,
}

/// Tells the engine what has changed in the metadata.
pub(super) fn follow(attached: &Arc<Attached>) {
    let mut reported = attached.cold_losses.reported.lock();
    // Under the lock, so that no older view follows a newer one.
    let view = attached.meta.view();
    if !super::may_read_cold_data(&view, attached.id) {
        return;
    }
    let before = std::mem::replace(&mut *reported, ColdLosses::of(&view, attached.id).0);
    let removed = before.keys().filter(|number| !reported.contains_key(number));
    for number in reported.keys().filter(|number| before.get(number) != reported.get(number)).chain(removed) {
        attached.volume.set_cold_loss(*number, reported.get(number).cloned());
        attached.note_failure();
    }
    if !attached.cold_losses.is_watched.swap(true, Ordering::Relaxed) {
        let (mut changes, env, weak) =
            (attached.volume.cold_loss_changes(), attached.env.clone(), Arc::downgrade(attached));
        attached.spawn("cold losses", async move {
            record(&env, &weak).await;
            while changes.changed().await.is_ok() {
                record(&env, &weak).await;
            }
        });
    }
}

/// What the engine's reads have found since it was told of the metadata.
fn findings(attached: &Attached) -> Option<Transaction> {
    let reported = attached.cold_losses.reported.lock();
    let known = attached.volume.cold_losses();
    // The leader removes the segments that were freed.
    let is_listed = |number: u64| attached.volume.index().segment(number).is_some_and(|record| record.is_cold);
    ColdLosses::change(&attached.meta.view(), attached.id, |recorded| {
        recorded.retain(|number, blocks| {
            reported.get(number) != Some(&*blocks) || known.contains_key(number) || !is_listed(*number)
        });
        for (number, blocks) in known {
            // A loss that the leader has removed must not come back.
            if recorded.contains_key(&number) || !reported.contains_key(&number) {
                ColdLosses::widen(recorded, number, blocks);
            }
        }
    })
}

async fn record(env: &Env, attached: &Weak<Attached>) {
    while let Some((meta, transaction)) = attached.upgrade().and_then(|it| Some((Arc::clone(&it.meta), findings(&it)?)))
    {
        if meta.propose(transaction.into()).await.is_ok() {
            return;
        }
        env.sleep(RETRY_AFTER).await;
    }
}
