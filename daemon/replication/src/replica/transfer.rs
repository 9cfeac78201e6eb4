//! Receives a recovery point.

use super::Runner;
use crate::chunks::{Chunk, Run};
use crate::protocol::{FRAME_WITHIN, Frame, Link, Offer, OfferedVolume, Read, Request};
use crate::records::{Group, Key, NAME_LABEL, Named, Peer, Point, Transfer};
use crate::store::name_pins;
use crate::{Result, overtaken, refused};
use futures::future::{join, try_join_all};
use raft_meta::{Labels, Transaction};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::command;
use xsan_cluster::ClusterError;
use xsan_env::BufMut;
use xsan_gateway::{Export, ExportError, ReadPiece, Transport};
use xsan_serving::export::VolumeExport;
use xsan_serving::volumes::Attached;
use xsan_types::{BLOCK_BYTES, ErrorKind};

const RECORD_EVERY: Duration = Duration::from_secs(5);

/// A volume that receives data.
struct Target<'a> {
    offered: &'a OfferedVolume,
    attached: Arc<Attached>,
    export: VolumeExport,
    has_base: bool,
    /// It gets everything again, and may have most of it.
    compares: bool,
}

impl Runner {
    pub(super) async fn transfer(&self, link: &mut Link, offer: &Offer, current_millis: u64) -> Result<Group> {
        let (targets, mut cursors) = self.prepare(offer).await?;
        let env = &self.site.member().env;
        let (began, done_before) = (env.now(), cursors.values().sum::<u64>());
        let mut recorded_at = began;
        for target in &targets {
            let (key, size) = (target.offered.key, target.offered.size);
            while let Some(offset) = Some(cursors.get(&key).copied().unwrap_or(0)).filter(|offset| *offset < size) {
                let base = offer.base.filter(|_| target.has_base);
                let read =
                    Read { group: self.id, point: offer.point, base, volume: key, offset, limit: self.allowance()? };
                let cursor = cursors.entry(key).or_default();
                let received = target.receive(link, read, cursor).await;
                if *cursor == offset {
                    return Err(received.err().unwrap_or_else(|| link.malformed("reply")));
                }
                target.export.flush().await.map_err(|error| target.failed(error))?;
                // What arrived before an error counts, or a link that often breaks would let nothing through.
                if received.is_err() || env.now().since(recorded_at) >= RECORD_EVERY {
                    recorded_at = env.now();
                    let rate =
                        (cursors.values().sum::<u64>() - done_before) / recorded_at.since(began).as_secs().max(1);
                    self.record_cursors(offer, &cursors, rate).await?;
                }
                received?;
            }
        }
        let pins = self.pin(&Vec::from_iter(targets.iter().map(|target| Arc::clone(&target.attached)))).await?;
        let finished = self.update(|view, group, batch| {
            group
                .transfer
                .as_ref()
                .filter(|it| (it.point, it.base) == (offer.point, offer.base))
                .ok_or_else(overtaken)?;
            batch.push(name_pins(view, pins.clone(), "point-", current_millis)?);
            let mut names = Transaction::default();
            for (target, pin) in targets.iter().zip(&pins) {
                let labels = Labels {
                    labels: [(NAME_LABEL.to_owned(), target.offered.name.clone())].into(),
                    ..Labels::default()
                };
                names.put(view, Some(pin.volume), &Labels::name(Some(pin.root)), &labels);
            }
            batch.push(names);
            let pins: BTreeMap<_, _> = targets.iter().map(|target| target.offered.key).zip(pins.clone()).collect();
            group.members.iter_mut().for_each(|(key, member)| member.is_torn &= !pins.contains_key(key));
            let received_millis = Some(self.site.member().time().millis);
            group.points.retain(|point| point.id != offer.point);
            group.points.push(Point { id: offer.point, current_millis, received_millis, pins });
            self.follow(view, group, batch, offer)
        });
        finished.await
    }

    /// Takes the volumes. Unless the transfer resumes, it first makes them equal to the base.
    async fn prepare<'a>(&self, offer: &'a Offer) -> Result<(Vec<Target<'a>>, BTreeMap<Key, u64>)> {
        let member = self.site.member();
        let is_suspect = |view: &raft_meta::MetaState, it: &crate::records::Member| view.suspicion(it.volume).is_some();
        let checked = self.update(|view, group, _| {
            let is_other = |it: &mut Transfer| (it.point, it.base) != (offer.point, offer.base);
            group.transfer.take_if(|it| is_other(it) || group.members.values().any(|it| is_suspect(view, it)));
            Ok(())
        });
        let (group, view, mut targets) = (checked.await?, member.view(), Vec::new());
        self.allowance()?;
        for offered in &offer.volumes {
            let own = group.members.get(&offered.key).ok_or_else(overtaken)?;
            let base = group.point(offer.base).and_then(|base| base.snapshot(&view, offered.key, own.volume));
            let attached = match base.filter(|_| group.transfer.is_none()) {
                Some(base) => self.restore(own.volume, base, own.is_torn).await?,
                None => self.open(own.volume).await?,
            };
            if is_suspect(&member.view(), own) {
                let next_step = format!("see `{}`; once it is cleared, the transfer starts again", command!("health"));
                return Err(refused(ErrorKind::Corrupt, format!("replica {} is suspect", offered.name), &next_step));
            }
            let (export, has_base) =
                (VolumeExport::new(Arc::clone(&attached), Transport::Unix), offered.has_base && base.is_some());
            let compares = !has_base && view.snapshots_of(own.volume).next().is_some();
            targets.push(Target { offered, attached, export, has_base, compares });
        }
        let begun = self.update(|_, group, _| {
            let total_bytes = offer.volumes.iter().fold(0_u64, |sum, volume| sum.saturating_add(volume.size));
            let (point, base, cursors) = (offer.point, offer.base, BTreeMap::new());
            group.transfer.get_or_insert(Transfer { point, base, cursors, total_bytes, eta_seconds: None });
            group.members.iter_mut().for_each(|(key, it)| it.is_torn |= offer.volumes.iter().any(|it| it.key == *key));
            Ok(())
        });
        let cursors = begun.await?.transfer.map(|transfer| transfer.cursors).unwrap_or_default();
        for target in targets.iter().filter(|target| target.attached.volume.size() != target.offered.size) {
            target.attached.volume.resize(target.offered.size).await?;
        }
        Ok((targets, cursors))
    }

    /// This group's share of the peer's limit. It fails while the pool is too full.
    fn allowance(&self) -> Result<Option<u64>> {
        let (view, own) = (self.site.member().view(), self.group()?);
        if own.is_suspended {
            return Err(no_space());
        }
        let is_active =
            |it: &Group| it.peer == own.peer && it.transfer.is_some() && (it.fault.is_none() || it.id == own.id);
        let active = || Group::all(&view).filter(|(_, group)| is_active(group)).count().max(1) as u64;
        Ok(Peer::find(&view, &own.peer)?.limit.map(|limit| limit / active()))
    }

    async fn record_cursors(&self, offer: &Offer, cursors: &BTreeMap<Key, u64>, rate: u64) -> Result<Group> {
        let recorded = self.update(|_, group, _| {
            let transfer = group.transfer.as_mut().filter(|it| (it.point, it.base) == (offer.point, offer.base));
            let transfer = transfer.ok_or_else(overtaken)?;
            transfer.cursors.clone_from(cursors);
            transfer.eta_seconds = transfer.total_bytes.saturating_sub(cursors.values().sum()).checked_div(rate);
            group.fault = None;
            Ok(())
        });
        recorded.await
    }
}

fn no_space() -> ClusterError {
    let next_step = format!(
        "free space or add disks, or shorten the history with `{}`",
        command!("replication set GROUP --keep-days DAYS")
    );
    refused(ErrorKind::NoSpace, "the pool of the replica is too full", &next_step)
}

impl Target<'_> {
    fn failed(&self, error: ExportError) -> ClusterError {
        let kind = match error {
            ExportError::NoSpace => return no_space(),
            ExportError::Moved | ExportError::Unavailable => ErrorKind::Unavailable,
            _ => ErrorKind::Corrupt,
        };
        refused(kind, format!("cannot write to replica {}: {error}", self.offered.name), "see `xsan health`")
    }

    /// Writes each chunk while the next one arrives. Advances `offset` past those that are written.
    async fn receive(&self, link: &mut Link, read: Read, offset: &mut u64) -> Result<()> {
        link.send(&Request::Read(read)).await?;
        let mut frame = link.receive(FRAME_WITHIN).await?;
        loop {
            let bytes = match frame {
                Frame::Chunk(bytes) => bytes,
                Frame::Message(body) => return link.reply(&body),
            };
            let chunk = Chunk::decode(&bytes, (self.offered.size - *offset) / BLOCK_BYTES, self.has_base);
            let chunk = chunk.ok_or_else(|| link.malformed("chunk"))?;
            let (written, next) = join(self.apply(*offset, &chunk), link.receive(FRAME_WITHIN)).await;
            written.map_err(|error| self.failed(error))?;
            *offset += chunk.blocks() * BLOCK_BYTES;
            frame = next?;
        }
    }

    async fn apply(&self, mut offset: u64, chunk: &Chunk) -> Result<(), ExportError> {
        if let Some(turn) = self.export.throttle(chunk.data.len() as u64) {
            turn.await;
        }
        let mut data = BufMut::heap(chunk.data.len());
        data.copy_from_slice(&chunk.data);
        let (data, mut at, mut changes) = (data.freeze(), 0, Vec::new());
        for run in &chunk.runs {
            let length = run.blocks() * BLOCK_BYTES;
            match run {
                Run::Same(_) => {}
                Run::Zeroes(_) => changes.push(self.export.zero(offset, length, false)),
                Run::Data(_) => {
                    let new = data.slice(at..at + length as usize);
                    at += new.len();
                    for range in self.differences(offset, &new).await {
                        changes.push(self.export.write(offset + range.start as u64, new.slice(range), false));
                    }
                }
            }
            offset += length;
        }
        try_join_all(changes).await.map(drop)
    }

    /// The ranges of `new` that must be written. The others stay shared with the history.
    async fn differences(&self, offset: u64, new: &[u8]) -> Vec<std::ops::Range<usize>> {
        let (mut old, mut ranges) = (Vec::new(), Vec::<std::ops::Range<usize>>::new());
        if self.compares {
            for piece in self.export.read(offset, new.len() as u32).await.unwrap_or_default() {
                match piece {
                    ReadPiece::Data(data) => old.extend_from_slice(&data),
                    ReadPiece::Hole(bytes) => old.resize(old.len() + bytes as usize, 0),
                }
            }
        }
        let blocks = (0..new.len()).step_by(BLOCK_BYTES as usize).map(|start| start..start + BLOCK_BYTES as usize);
        for block in blocks.filter(|block| old.get(block.clone()) != new.get(block.clone())) {
            match ranges.last_mut().filter(|last| last.end == block.start) {
                Some(last) => last.end = block.end,
                None => ranges.push(block),
            }
        }
        ranges
    }
}
