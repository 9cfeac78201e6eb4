//! Keeps the cold losses that a volume's engine knows equal to those in the metadata, so that they survive a failover
//! (docs/design/object-storage.md#lost-cold-objects).

use super::Attached;
use crate::lock;
use raft_meta::Transaction;
use raft_meta::format::CLOCKS_SINCE;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use xsan_cluster::cold::ColdLosses;
use xsan_env::Env;

const RETRY_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Recorded {
    /// The recorded losses that the engine was told of. What differs from them later, its reads have found.
    reported: Mutex<BTreeMap<u64, Range<u32>>>,
    is_watched: AtomicBool,
}

/// Tells the engine what has changed in the metadata.
pub(super) fn follow(attached: &Arc<Attached>) {
    let mut reported = lock(&attached.cold_losses.reported);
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
        let (mut changes, stopped) = (attached.volume.cold_loss_changes(), attached.volume.stopped());
        let (env, weak) = (attached.env.clone(), Arc::downgrade(attached));
        let watching = async move {
            loop {
                record(&env, &weak).await;
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        drop(attached.env.spawn("cold losses", async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = watching => {}
            }
        }));
    }
}

/// What the engine's reads have found since it was told of the metadata.
fn findings(attached: &Attached) -> Option<Transaction> {
    let reported = lock(&attached.cold_losses.reported);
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
        if meta.view().version() >= CLOCKS_SINCE && meta.propose(transaction.into()).await.is_ok() {
            return;
        }
        env.sleep(RETRY_AFTER).await;
    }
}
