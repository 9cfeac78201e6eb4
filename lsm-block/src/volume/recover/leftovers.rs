//! A takeover that finds no space frees what earlier owners wrote and never registered (P7).

use super::Recovery;
use super::replay::Scan;
use std::collections::BTreeSet;
use xsan_types::{Register, RegisterView, SegmentName};

impl Recovery<'_> {
    /// Frees what earlier failovers made and never registered. Since this one has the volume they never will, so nothing can make it valid
    /// any more (P7, P10). The same holds for the last owner's copies and index builds, which neither the checkpoint nor the log names.
    pub(super) async fn free_leftovers(&self) {
        let Register { generation, set, checkpoint, .. } = &self.register;
        let (id, store) = (self.config.id, &self.config.store);
        let view =
            RegisterView { volume: id, generation: *generation, set: set.as_ref().map(|set| set.id), deleted: false };
        let _ = store.registered(view).await;
        let owned = set.as_ref().map(|set| set.id.generation);
        let last = owned.or(checkpoint.map(|checkpoint| checkpoint.segment.generation)).unwrap_or_default();
        let (in_log, border) = (self.numbers_in_log().await, checkpoint.map_or(0, |checkpoint| checkpoint.border));
        let is_unnamed = |number: u64| {
            number >= border
                && self.index.segment(number).is_none()
                && in_log.as_ref().is_some_and(|in_log| !in_log.contains(&number))
        };
        for device in store.devices() {
            let mut after = None;
            while let Ok(page) = store.list(device, id, after).await {
                let Some(end) = page.last() else { break };
                after = Some(end.shard);
                let mut names: Vec<SegmentName> = page.into_iter().map(|held| held.shard.segment).collect();
                names.dedup();
                names.retain(|name| {
                    name.generation < *generation
                        && (name.generation > last || name.generation == last && is_unnamed(name.number))
                });
                if !names.is_empty() {
                    tracing::info!(volume = %id, names = names.len(), "deleting the segments that earlier owners have abandoned");
                    let _ = store.discard(names).await;
                }
            }
        }
    }

    /// The numbers of all segments that any takeover may read beside the checkpoint. `None`: they are not known for certain.
    async fn numbers_in_log(&self) -> Option<BTreeSet<u64>> {
        let journal = self.whole_journal.as_ref()?;
        let members = || journal.members.iter().map(|(_, closed)| closed);
        let mut numbers: BTreeSet<u64> =
            members().flat_map(|closed| &closed.manifest).map(|sealed| sealed.name.number).collect();
        let open: BTreeSet<SegmentName> =
            members().flat_map(|closed| &closed.replicas).map(|replica| replica.segment).collect();
        for name in open {
            numbers.insert(name.number);
            let mut scan = Scan::new(self.config, name, &journal.members);
            while let Some(record) = scan.next().await.ok()? {
                numbers.extend(record.header.rows.map(|rows| rows.number));
            }
            if scan.ends_unreadable() {
                return None;
            }
        }
        self.still_say(journal).await.then_some(numbers)
    }
}
