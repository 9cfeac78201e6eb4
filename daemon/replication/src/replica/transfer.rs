//! Receives a recovery point.

use super::Runner;
use super::target::{Compared, Target, no_space};
use crate::chunks::{Chunk, Run};
use crate::protocol::{FRAME_WITHIN, Frame, Link, Offer, Read, Request};
use crate::records::{Flaw, Flaws, Group, Key, NAME_LABEL, Named, Peer, Point, Transfer};
use crate::store::name_pins;
use crate::{Result, overtaken, refused};
use futures::future::join;
use raft_meta::{Command, Labels, SafeguardCommand, Transaction};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::command;
use xsan_env::Moment;
use xsan_gateway::{Export, Transport};
use xsan_serving::export::VolumeExport;
use xsan_types::{BLOCK_BYTES, ErrorKind};

const RECORD_EVERY: Duration = Duration::from_secs(5);

/// One attempt to receive a point.
struct Attempt<'a> {
    runner: &'a Runner,
    offer: &'a Offer,
    targets: &'a [Target<'a>],
    /// The bytes of each volume that are written, but may not be durable.
    cursors: BTreeMap<Key, u64>,
    half_written: BTreeMap<Key, u64>,
    /// What the primary could not read.
    skipped: Flaws,
    began: Moment,
    done_before: u64,
    recorded_at: Moment,
}

fn is_of(transfer: &Transfer, offer: &Offer) -> bool {
    (transfer.point, transfer.base) == (offer.point, offer.base)
}

impl Runner {
    pub(super) async fn transfer(&self, link: &mut Link, offer: &Offer, current_millis: u64) -> Result<Group> {
        let (targets, group) = self.prepare(offer).await?;
        let (cursors, began) = (group.transfer.map_or_default(|it| it.cursors), self.site.member().env.now());
        let (done_before, half_written, skipped) = (cursors.values().sum(), group.marks.half_written, Flaws::new());
        let (runner, targets, recorded_at) = (self, &targets[..], began);
        let mut attempt =
            Attempt { runner, offer, targets, cursors, half_written, skipped, began, done_before, recorded_at };
        if let Err(error) = attempt.copy(link).await {
            // What arrived before an error counts, or a link that often breaks would let nothing through.
            let _ = attempt.record().await;
            return Err(error);
        }
        let pins = self.pin(&Vec::from_iter(targets.iter().map(|target| Arc::clone(&target.attached)))).await?;
        let finished = self.update(|view, group, batch| {
            attempt.store(group, true)?;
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
            for offered in &offer.volumes {
                if !pins.contains_key(&offered.key) {
                    *group.marks.flaw_mut(offer.point, offered.key) = Flaw { is_omitted: true, ..Flaw::default() };
                } else if offered.is_suspect {
                    group.marks.flaw_mut(offer.point, offered.key).is_suspect = true;
                }
            }
            group.marks.omitted.retain(|key, _| !pins.contains_key(key));
            group.members.iter_mut().for_each(|(key, member)| member.is_torn &= !pins.contains_key(key));
            let received_millis = Some(self.site.member().time().millis);
            group.points.retain(|point| point.id != offer.point);
            group.points.push(Point { id: offer.point, current_millis, received_millis, pins });
            self.follow(view, group, batch, offer)
        });
        finished.await
    }

    /// Takes the volumes that are not omitted. Each that has no cursor is first made equal to the base.
    async fn prepare<'a>(&self, offer: &'a Offer) -> Result<(Vec<Target<'a>>, Group)> {
        let member = self.site.member();
        let checked = self.update(|view, group, batch| {
            group.transfer.take_if(|transfer| !is_of(transfer, offer));
            for own in group.members.values_mut().filter(|own| view.suspicion(own.volume).is_some()) {
                (group.transfer, own.is_torn) = (None, true);
                // The volume gets new content, and the points say whether theirs is suspect.
                if offer.can_compare && !view.is_held(own.volume) {
                    batch.push(Command::Safeguard(SafeguardCommand::ClearSuspect { volume: own.volume }));
                }
            }
            Ok(())
        });
        let (group, view, mut taken) = (checked.await?, member.view(), Vec::new());
        self.allowance()?;
        for offered in offer.volumes.iter().filter(|offered| !group.marks.omits(offered.key)) {
            let own = group.members.get(&offered.key).ok_or_else(overtaken)?;
            let base = group.point(offer.base).and_then(|base| base.snapshot(&view, offered.key, own.volume));
            let resumes = group.transfer.as_ref().is_some_and(|it| it.cursors.contains_key(&offered.key));
            let attached = match base.filter(|_| !resumes) {
                Some(base) => self.restore(own.volume, base, own.is_torn).await?,
                None => self.open(own.volume).await?,
            };
            // No write of an aborted attempt may land after its block was compared.
            if base.is_none() && !resumes && !attached.volume.hold().held().await {
                return Err(overtaken());
            }
            if member.view().suspicion(own.volume).is_some() {
                let next_step = format!("see `{}`; once it is cleared, the transfer starts again", command!("health"));
                return Err(refused(ErrorKind::Corrupt, format!("replica {} is suspect", offered.name), &next_step));
            }
            taken.push((offered, attached, offer.base.filter(|_| offered.has_base && base.is_some())));
        }
        if taken.is_empty() {
            return Err(no_space());
        }
        let begun = self.update(|_, group, _| {
            let (point, base, cursors) = (offer.point, offer.base, BTreeMap::new());
            let transfer =
                group.transfer.get_or_insert(Transfer { point, base, cursors, total_bytes: 0, eta_seconds: None });
            transfer.total_bytes = taken.iter().fold(0, |sum, (offered, ..)| offered.size.saturating_add(sum));
            for (offered, ..) in &taken {
                transfer.cursors.entry(offered.key).or_default();
                group.marks.half_written.entry(offered.key).or_default();
                group.members.get_mut(&offered.key).ok_or_else(overtaken)?.is_torn = true;
            }
            Ok(())
        });
        let (group, mut targets) = (begun.await?, Vec::new());
        for (offered, attached, base) in taken {
            if attached.volume.size() != offered.size {
                attached.volume.resize(offered.size).await?;
            }
            let baseless: Vec<_> = match base {
                Some(base) => group.marks.flaw(base, offered.key).blocks().collect(),
                None => std::iter::once(0..u64::MAX).collect(),
            };
            let gets_all =
                !offer.can_compare && !baseless.is_empty() && view.snapshots_of(attached.id).next().is_some();
            let is_damaged = group.points.iter().any(|point| group.marks.flaw(point.id, offered.key).is_damaged);
            let export = VolumeExport::new(Arc::clone(&attached), Transport::Unix);
            targets.push(Target { offered, attached, export, baseless, is_damaged, gets_all });
        }
        Ok((targets, group))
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
}

impl Attempt<'_> {
    async fn copy(&mut self, link: &mut Link) -> Result<()> {
        for target in self.targets {
            let (volume, mut compared) = (target.offered.key, Compared::default());
            while let Some(&offset) = self.cursors.get(&volume).filter(|offset| **offset < target.offered.size) {
                let (group, point, base) = (self.runner.id, self.offer.point, self.offer.base);
                let read =
                    Read { group, point, base, volume, offset, limit: self.runner.allowance()?, end: None, only: None };
                let read = match self.offer.can_compare {
                    true => target.narrow(link, read, &mut compared).await?,
                    false => Read { base: base.filter(|_| target.baseless.is_empty()), ..read },
                };
                self.receive(link, target, read).await?;
            }
        }
        Ok(())
    }

    /// Writes each chunk while the next one arrives.
    async fn receive(&mut self, link: &mut Link, target: &Target<'_>, read: Read) -> Result<()> {
        let (key, first, may_be_same) =
            (read.volume, read.offset / BLOCK_BYTES, read.base.is_some() || read.only.is_some());
        let (mut at, end) = (first, read.end.unwrap_or(target.offered.size / BLOCK_BYTES));
        link.send(&Request::Read(read)).await?;
        let mut frame = link.receive(FRAME_WITHIN).await?;
        loop {
            let bytes = match frame {
                Frame::Chunk(bytes) => bytes,
                Frame::Message(body) => {
                    link.reply::<()>(&body)?;
                    return if at > first { Ok(()) } else { Err(link.malformed("reply")) };
                }
            };
            let chunk = Chunk::decode(&bytes, end - at, may_be_same).ok_or_else(|| link.malformed("chunk"))?;
            let (stored, next) = join(target.apply(at * BLOCK_BYTES, &chunk), link.receive(FRAME_WITHIN)).await;
            *self.half_written.entry(key).or_default() += stored?;
            for run in &chunk.runs {
                if let Run::Lost(blocks) = run {
                    self.skipped.entry(key).or_default().add_blocks(at..at + blocks);
                }
                at += run.blocks();
            }
            self.cursors.insert(key, at * BLOCK_BYTES);
            // Socket buffers can make one read last for minutes.
            if link.env.now().since(self.recorded_at) >= RECORD_EVERY {
                self.record().await?;
            }
            if self.runner.group()?.is_suspended {
                return Err(no_space());
            }
            frame = next?;
        }
    }

    async fn record(&mut self) -> Result<()> {
        let mut flushed = Ok(());
        for target in self.targets {
            flushed = flushed.and(target.export.flush().await.map_err(|error| target.failed(error)));
        }
        self.recorded_at = self.runner.site.member().env.now();
        let is_durable = flushed.is_ok();
        self.runner.update(|_, group, _| self.store(group, is_durable)).await?;
        flushed
    }

    /// Notes the progress in the group. The space that it takes counts even if the data is not durable.
    fn store(&self, group: &mut Group, is_durable: bool) -> Result<()> {
        let transfer = group.transfer.as_mut().filter(|it| is_of(it, self.offer)).ok_or_else(overtaken)?;
        group.marks.half_written.extend(&self.half_written);
        if !is_durable || transfer.cursors == self.cursors {
            return Ok(());
        }
        let done: u64 = self.cursors.values().sum();
        let rate = (done - self.done_before) / self.recorded_at.since(self.began).as_secs().max(1);
        transfer.cursors.clone_from(&self.cursors);
        transfer.eta_seconds = transfer.total_bytes.saturating_sub(done).checked_div(rate);
        for (key, skipped) in &self.skipped {
            let flaw = group.marks.flaw_mut(self.offer.point, *key);
            flaw.is_suspect = true;
            skipped.blocks().for_each(|blocks| flaw.add_blocks(blocks));
        }
        group.fault = None;
        Ok(())
    }
}
