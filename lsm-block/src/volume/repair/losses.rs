//! The list of segments that cannot be read, whichever hosts return.
//! Operators restore from backups when a segment is on it, so it must stay there until its data is back, and no longer.

use crate::store::{Holes, Registers, StoreError, StoreResult};
use crate::volume::VolumeConfig;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::{Buf, Env, Mutex};
use xsan_types::{Generation, VolumeId, VolumeState};

/// How long the register may take to confirm the owner.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// What shows that a segment is back.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Loss {
    /// Too few shards are left. Repair finds that out, and finds it repaired.
    Shards,
    /// The bucket does not give these blocks. The ranges are disjoint; none stands for the footer.
    Blocks(Vec<Range<u32>>),
}

/// The smallest range that covers all of them.
fn hull(ranges: &[Range<u32>]) -> Range<u32> {
    ranges.iter().cloned().reduce(|one, other| one.start.min(other.start)..one.end.max(other.end)).unwrap_or_default()
}

fn without(ranges: &[Range<u32>], cut: &Range<u32>) -> Vec<Range<u32>> {
    let sides = |range: &Range<u32>| [range.start..range.end.min(cut.start), range.start.max(cut.end)..range.end];
    ranges.iter().flat_map(sides).filter(|side| !side.is_empty()).collect()
}

/// The owner that keeps a list.
#[derive(Clone)]
struct Owner {
    env: Env,
    registers: Arc<dyn Registers>,
    volume: VolumeId,
    generation: Generation,
}

/// Those of one volume, by number. Copies of this value share one list.
#[derive(Clone, Default)]
pub struct Losses {
    list: Arc<Mutex<BTreeMap<u64, Loss>>>,
    /// Changes when a read adds or removes a cold segment.
    cold_changes: watch::Sender<()>,
    /// `None` for the reader of a snapshot, which reports nothing.
    owner: Option<Owner>,
}

impl Losses {
    pub fn for_owner(config: &VolumeConfig, generation: Generation) -> Self {
        let (env, registers) = (config.env.clone(), Arc::clone(&config.registers));
        Self { owner: Some(Owner { env, registers, volume: config.id, generation }), ..Self::default() }
    }

    /// Whether a segment that could not be read counts as lost. A newer owner frees what it has replaced, so the register must
    /// confirm this owner after the failure, as in P10.
    pub async fn is_confirmed(&self, number: u64) -> bool {
        let Some(Owner { env, registers, volume, generation }) = &self.owner else { return false };
        self.has(number)
            || matches!(
                env.timeout(CONFIRM_WITHIN, registers.read(*volume)).await,
                Some(Ok(register)) if register.generation == *generation && register.state == VolumeState::Open
            )
    }

    /// The result of a repair. A loss that is not confirmed becomes a temporary failure.
    pub fn confirm_repair(&self, number: u64, repair: StoreResult<Holes>) -> StoreResult<Holes> {
        let losses = self.clone();
        Box::pin(async move {
            let result = repair.await;
            let is_doubtful = matches!(result, Err(StoreError::Corrupt { .. })) && !losses.is_confirmed(number).await;
            if is_doubtful { Err(StoreError::Unlocated) } else { result }
        })
    }

    /// In order. Some may have been freed since.
    pub fn numbers(&self) -> Vec<u64> {
        self.list.lock().keys().copied().collect()
    }

    pub fn has(&self, number: u64) -> bool {
        self.list.lock().contains_key(&number)
    }

    /// What a segment misses cannot be computed. Answers whether that is news.
    pub fn lacks_shards(&self, number: u64) -> bool {
        self.list.lock().insert(number, Loss::Shards).is_none()
    }

    /// A segment was repaired, its shards were found, or it needs none any more.
    pub fn has_shards(&self, number: u64) {
        let mut losses = self.list.lock();
        if losses.get(&number) == Some(&Loss::Shards) {
            losses.remove(&number);
        }
    }

    /// The footer of a cold segment cannot be read.
    pub fn lacks_footer(&self, number: u64) {
        self.list.lock().entry(number).or_insert(Loss::Blocks(Vec::new()));
        self.cold_changes.send_replace(());
    }

    /// The cold segments, each with a range that covers its failed blocks.
    pub fn cold(&self) -> BTreeMap<u64, Range<u32>> {
        let blocks = |(number, loss): (&u64, &Loss)| match loss {
            Loss::Blocks(blocks) => Some((*number, hull(blocks))),
            Loss::Shards => None,
        };
        self.list.lock().iter().filter_map(blocks).collect()
    }

    pub fn cold_changes(&self) -> watch::Receiver<()> {
        self.cold_changes.subscribe()
    }

    pub fn set_cold(&self, number: u64, blocks: Option<Range<u32>>) {
        let Some(blocks) = blocks else {
            self.list.lock().remove(&number);
            return;
        };
        // What this list has reported comes back from the metadata as one range, which is less exact.
        let is_known = matches!(self.list.lock().get(&number), Some(Loss::Blocks(failed)) if hull(failed) == blocks);
        if !is_known {
            self.add_blocks(number, blocks);
        }
    }

    /// A failure says nothing of the blocks that have failed before, so they stay.
    fn add_blocks(&self, number: u64, blocks: Range<u32>) {
        let mut losses = self.list.lock();
        let mut failed = match losses.get(&number) {
            Some(Loss::Blocks(failed)) => without(failed, &blocks),
            _ => Vec::new(),
        };
        failed.extend(Some(blocks).filter(|blocks| !blocks.is_empty()));
        losses.insert(number, Loss::Blocks(failed));
    }

    /// Notes how a read of blocks of a cold segment ends.
    pub fn watch(&self, number: u64, blocks: Range<u32>, read: StoreResult<Buf>) -> StoreResult<Buf> {
        let losses = self.clone();
        Box::pin(async move {
            let bytes = read.await;
            match &bytes {
                Ok(_) => losses.were_read(number, &blocks),
                Err(StoreError::Corrupt { .. }) if losses.is_confirmed(number).await => {
                    losses.add_blocks(number, blocks);
                    losses.cold_changes.send_replace(());
                }
                Err(_) => {}
            }
            bytes
        })
    }

    /// Good blocks say nothing of their neighbours.
    fn were_read(&self, number: u64, read: &Range<u32>) {
        let mut losses = self.list.lock();
        let Some(Loss::Blocks(failed)) = losses.get_mut(&number) else { return };
        *failed = without(failed, read);
        if failed.is_empty() {
            losses.remove(&number);
            self.cold_changes.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cold_loss_ends_when_every_block_that_has_failed_was_read_in_any_order() {
        let losses = Losses::default();
        losses.set_cold(1, Some(0..30));
        losses.add_blocks(1, 4..5);
        losses.add_blocks(1, 50..60);
        losses.set_cold(1, Some(0..60));
        for read in [4..5, 10..20, 50..60, 0..10] {
            losses.were_read(1, &read);
        }
        assert_eq!(losses.cold().remove(&1), Some(20..30));
        losses.were_read(1, &(20..30));
        assert!(!losses.has(1));
    }
}
