//! Finds the unreadable blocks of a damaged replica, beside the rounds (docs/design/replication.md#flaws).

use super::arrange::free_name;
use super::{RETRY_AFTER, Runner};
use crate::records::{Alarm, Key, volume_name};
use crate::{Result, overtaken};
use std::time::Duration;
use xsan_api::Unreadable;
use xsan_cluster::ClusterError;
use xsan_types::{BLOCK_BYTES, VolumeId};

const RECORD_EVERY: Duration = Duration::from_secs(30);

impl Runner {
    pub(super) async fn search(&self) {
        loop {
            let next = self.group().ok().and_then(|group| {
                let (key, alarm) = group.marks.searches().next()?;
                Some((key, group.members.get(&key)?.volume, alarm))
            });
            if let Some((key, volume, alarm)) = next {
                let Err(error) = Box::pin(self.search_part(key, volume, alarm)).await else { continue };
                tracing::debug!(group = self.name, %error, "cannot search a replica for its damage; will retry");
            }
            self.site.member().env.sleep(RETRY_AFTER).await;
        }
    }

    /// It reads the volume, because points expire meanwhile. A block that only the base has was changed at the primary too.
    async fn search_part(&self, key: Key, volume: VolumeId, alarm: Alarm) -> Result<()> {
        let (env, view) = (&self.site.member().env, self.site.member().view());
        let name = volume_name(&view, volume).ok_or_else(overtaken)?;
        let (began, mut found) =
            (env.now(), Unreadable { ranges: Vec::new(), end: alarm.cursor.unwrap_or(0), size: u64::MAX });
        while found.end < found.size && env.now().since(began) < RECORD_EVERY {
            match self.site.serving.unreadable(name, found.end).await {
                Err(ClusterError::Lost { .. }) => return self.replace(key, volume).await,
                next => found.append(next?),
            }
        }
        let recorded = self.update(|view, group, _| {
            if volume_name(view, volume) != Some(name) {
                return Err(overtaken());
            }
            for lost in &found.ranges {
                group.add_damage(key, lost.offset / BLOCK_BYTES..(lost.offset + lost.bytes).div_ceil(BLOCK_BYTES));
            }
            if let Some(alarm) = group.marks.alarms.get_mut(&key).filter(|it| **it == alarm) {
                alarm.cursor = Some(found.end).filter(|end| *end < found.size);
            }
            Ok(())
        });
        recorded.await.map(drop)
    }

    /// Sets aside a replica that cannot be opened. The next round creates another one.
    async fn replace(&self, key: Key, volume: VolumeId) -> Result<()> {
        let replaced = self.update(|view, group, batch| {
            group.members.remove(&key).filter(|member| member.volume == volume).ok_or_else(overtaken)?;
            batch.push(free_name(view, volume)?);
            group.transfer = None;
            group.add_damage(key, 0..view.volume(volume).map_or(0, |it| it.register().size) / BLOCK_BYTES);
            Ok(())
        });
        replaced.await.map(drop)
    }
}
