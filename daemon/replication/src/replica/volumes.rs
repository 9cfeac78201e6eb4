//! Takes, snapshots and rolls back the volumes of a replica, so that no former runner can interfere.

use super::Runner;
use crate::records::{Key, PointId, volume_name};
use crate::site::key_of;
use crate::status::DIVERGED;
use crate::store::name_pins;
use crate::{Result, overtaken};
use futures::future::try_join_all;
use raft_meta::PinId;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_serving::volumes::Attached;
use xsan_types::VolumeId;

impl Runner {
    /// Takes a volume. What the result writes is fenced by any later runner.
    pub(super) async fn open(&self, volume: VolumeId) -> Result<Arc<Attached>> {
        let member = self.site.member();
        let name = volume_name(&member.view(), volume).ok_or_else(overtaken)?.to_owned();
        let attached = self.site.serving.open_for_client(&name).await?;
        self.check().await?;
        let view = member.view();
        if view
            .volume(volume)
            .is_none_or(|it| it.id != attached.id || it.register().generation != attached.volume.status().generation)
        {
            return Err(overtaken());
        }
        // The rollback of a former runner needs its pin.
        let unnamed = view.unneeded_pins(volume);
        if !unnamed.is_empty() && attached.volume.unpin(unnamed).await.is_err() {
            // The owner releases pins by itself, too.
            member.newest_view().await?.unneeded_pins(volume).is_empty().then_some(()).ok_or_else(overtaken)?;
        }
        Ok(attached)
    }

    pub(super) async fn pin(&self, volumes: &[Arc<Attached>]) -> Result<Vec<PinId>> {
        let pins = try_join_all(Vec::from_iter(volumes.iter().map(|it| it.pin(&self.site.member().env)))).await?;
        Ok(volumes.iter().zip(pins).map(|(it, pin)| PinId { volume: it.id, root: pin.segment.number }).collect())
    }

    /// Makes a volume equal to one of its snapshots. A torn one may still have writes in flight, so it is always rolled back.
    pub(super) async fn restore(&self, volume: VolumeId, snapshot: &str, is_torn: bool) -> Result<Arc<Attached>> {
        let (serving, attached) = (&self.site.serving, self.open(volume).await?);
        if !is_torn && serving.is_unchanged_here(&attached, snapshot).await {
            return Ok(attached);
        }
        let view = serving.member().view();
        let ((to, pinned), record) =
            view.snapshot_named(volume, snapshot).zip(view.volume(volume)).ok_or_else(overtaken)?;
        let rollback = async {
            let kept = attached.pin(&serving.member().env).await?;
            self.check().await?;
            serving.roll_back(record.name.as_str(), to, pinned.size, kept).await
        };
        let in_use = |clients| ClusterError::RollbackInUse { name: record.name.to_string(), clients };
        serving.run_if_unused(record, in_use, Box::pin(rollback)).await?;
        self.open(volume).await
    }

    /// Frees what transfers have written to these members: each returns to its newest snapshot, or is emptied.
    pub(super) async fn shed(&self, is_unwanted: impl Fn(Key) -> bool) -> Result<()> {
        let group = self.group()?;
        for &key in group.marks.half_written.keys().filter(|key| is_unwanted(**key)) {
            self.keep_diverged(group.common).await?;
            let volume = group.members.get(&key).ok_or_else(overtaken)?.volume;
            let forgotten = self.update(|_, group, _| {
                group.transfer.iter_mut().for_each(|transfer| _ = transfer.cursors.remove(&key));
                Ok(())
            });
            forgotten.await?;
            let newest = self.site.member().view().snapshots_of(volume).last().map(|(.., it)| it.name.to_string());
            let attached = match &newest {
                Some(snapshot) => self.restore(volume, snapshot, true).await?,
                None => {
                    let attached = self.open(volume).await?;
                    attached.volume.zero(0, attached.volume.size(), true).await?;
                    attached
                }
            };
            // The leader must see the free space before it gives up anything else.
            attached.volume.checkpoint().await?;
            let shed = self.update(|_, group, _| {
                group.marks.half_written.remove(&key);
                group.members.entry(key).and_modify(|member| member.is_torn = newest.is_none());
                Ok(())
            });
            shed.await?;
        }
        Ok(())
    }

    /// Snapshots the volumes if they may have writes of guests, unless they equal the point `base`.
    pub(super) async fn keep_diverged(&self, base: Option<PointId>) -> Result<()> {
        let (serving, view, group) = (&self.site.serving, self.site.member().view(), self.group()?);
        let key = key_of(&view)?.fingerprint().first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        if group.received_under == key {
            return Ok(());
        }
        let (mut volumes, mut has_diverged) = (Vec::new(), false);
        for (&key, member) in group.members.iter().filter(|(_, member)| volume_name(&view, member.volume).is_some()) {
            let attached = self.open(member.volume).await?;
            // Otherwise a copy of the cleaner would count as a change.
            attached.volume.checkpoint().await?;
            has_diverged |= match group.point(base).and_then(|base| base.snapshot(&view, key, member.volume)) {
                Some(snapshot) => !serving.is_unchanged_here(&attached, snapshot).await,
                None => true,
            };
            volumes.push(attached);
        }
        let pins = if has_diverged { self.pin(&volumes).await? } else { Vec::new() };
        let kept = self.update(|view, group, batch| {
            if has_diverged {
                batch.push(name_pins(view, pins.clone(), DIVERGED, serving.member().time().millis)?);
            }
            // After a recovery of the cluster, a cursor may be older than the volumes.
            (group.received_under, group.transfer) = (key, None);
            Ok(())
        });
        kept.await.map(drop)
    }
}
