//! Faults that matter only one after the other, in an order that chance hardly ever finds.

use crate::canary::Canary;
use crate::executor::Dice;
use crate::model::content;
use crate::planner::Planner;
use crate::volume::TestVolume;
use crate::world::World;
use lsm_block::{Volume, VolumeError};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Buf;
use xsan_types::BLOCK_BYTES;

impl Planner {
    fn draw_volume(&mut self) -> Arc<TestVolume> {
        Arc::clone(&self.world.volumes[self.dice.below(self.world.volumes.len() as u64) as usize])
    }

    /// The next owner meets one member of the journal before all others, and perhaps hardly any other host that has
    /// data. That member may have lost what it had not flushed, or all.
    pub(crate) async fn meet_one_member(&mut self) {
        if !self.budget.is_untouched() {
            // Else it could lose nothing.
            self.heal().await;
        }
        let volume = self.draw_volume();
        let needs_unflushed_writes = self.world.canary == Canary::FlushedIsWhole;
        if needs_unflushed_writes {
            self.write_without_flush(&volume).await;
        }
        let members = self.world.journal_hosts(&volume);
        if members.is_empty() || self.budget.has_rotten() {
            if needs_unflushed_writes {
                self.stop_gateways();
                self.new_gateway();
            }
            return;
        }
        let first = members[self.dice.below(members.len() as u64) as usize];
        let number = self.world.hosts[first].number;
        let loses = match (self.budget.may_damage(number), self.world.canary) {
            (false, _) => 0,
            // What the broken rule is about.
            (true, Canary::FlushedIsWhole) => 1,
            (true, Canary::LostIsEmpty) => 2,
            (true, _) => self.dice.below(3),
        };
        let alone = self.dice.chance(500);
        let others: Vec<usize> =
            (0..self.world.hosts.len()).filter(|at| *at != first && (alone || members.contains(at))).collect();
        self.note("fault: all of a journal crash with the gateway, and one member comes back before the others");
        self.stop_gateways();
        for &other in &others {
            self.budget.leaves(self.world.hosts[other].number);
            self.world.stop_node(&self.world.hosts[other], false);
        }
        let host = &self.world.hosts[first];
        match loses {
            0 => self.budget.leaves(number),
            _ => self.budget.damaged(number),
        }
        if loses == 2 {
            self.world.replace(host).await;
        } else {
            self.world.stop_node(host, loses == 1);
        }
        self.start_node(host).await;
        self.new_gateway();
        let pause = Duration::from_micros(self.dice.between(100_000, 6_000_000));
        // A take-over that finds a torn record waits five seconds for the other members.
        let outlast = Duration::from_secs(if needs_unflushed_writes { 6 } else { 0 });
        self.world.env.sleep(pause + outlast).await;
        for other in others {
            self.start_node(&self.world.hosts[other]).await;
        }
    }

    /// Replaces the gateways by one whose writes are acknowledged and not flushed.
    async fn write_without_flush(&mut self, volume: &Arc<TestVolume>) {
        self.stop_gateways();
        let gateway = self.world.start_gateway();
        let opened = self.world.env.timeout(Duration::from_secs(5), self.world.open(&gateway, volume)).await.flatten();
        if let Some(attached) = opened {
            let written = write_some(&self.world, &mut self.dice, volume, &attached.volume).await;
            self.world.executor.note(|| format!("written without a flush: {written:?}"));
        }
        self.world.stop_gateway(&gateway);
    }

    /// Replaces the gateways by one that commits each write, as a database does (docs/design/writes.md#commits).
    /// Other guests soon cause flushes that would make up for a missing one.
    pub(crate) async fn commit_some(&mut self) {
        self.stop_gateways();
        let (volume, gateway) = (self.draw_volume(), self.world.start_gateway());
        let (world, dice) = (&self.world, &mut self.dice);
        let commits = async {
            let attached = world.open(&gateway, &volume).await?;
            for _ in 0..dice.between(1, 5) {
                let blocks = if dice.chance(300) { 64 } else { 1 };
                write_blocks(world, dice, &volume, &attached.volume, blocks).await.ok()?;
                let began = volume.model().flushing();
                attached.volume.flush().await.ok()?;
                volume.model().flushed(began);
            }
            Some(())
        };
        let committed = world.env.timeout(Duration::from_secs(5), commits).await.flatten();
        world.executor.note(|| format!("all commits are answered: {}", committed.is_some()));
        world.stop_gateway(&gateway);
    }

    /// All members of a journal but one lose power, and come back. A flush is answered after that. Then the one that
    /// did not lose power loses its disk: what was flushed must be on the others (R7, third row).
    pub(crate) async fn flush_after_power_loss(&mut self) {
        if !self.budget.is_untouched() {
            self.heal().await;
        }
        if self.world.beyond || self.world.shape.tolerates() == 0 || !self.budget.is_untouched() {
            return;
        }
        self.note("fault: power is lost behind an owner, then a disk");
        self.stop_gateways();
        let (volume, gateway) = (self.draw_volume(), self.world.start_gateway());
        let patience = Duration::from_secs(5);
        let opened = self.world.env.timeout(patience, self.world.open(&gateway, &volume)).await.flatten();
        if let (Some(attached), [kept, rest @ ..]) = (opened, &self.world.journal_hosts(&volume)[..]) {
            let written = write_some(&self.world, &mut self.dice, &volume, &attached.volume).await;
            self.world.executor.note(|| format!("written before power is lost: {written:?}"));
            for &host in rest {
                let host = &self.world.hosts[host];
                self.budget.damaged(host.number);
                self.world.stop_node(host, true);
                self.start_node(host).await;
            }
            let began = volume.model().flushing();
            if let Some(Ok(())) = self.world.env.timeout(patience, attached.volume.flush()).await {
                volume.model().flushed(began);
                self.note("a flush is answered");
            }
            // A segment that was sealed without the hosts that were offline would have too few shards once one more is
            // lost.
            let is_intact = attached.volume.status().segments_with_holes == 0;
            drop(attached);
            self.world.stop_gateway(&gateway);
            if is_intact {
                let kept = &self.world.hosts[*kept];
                self.budget.damaged(kept.number);
                self.world.replace(kept).await;
                self.start_node(kept).await;
            }
            self.world.written().for_each(|volume| volume.model().power_loss());
        }
        self.stop_gateways();
        self.new_gateway();
        self.heal().await;
    }
}

/// Writes to a few places of a volume, with the model.
pub(crate) async fn write_some(
    world: &World,
    dice: &mut Dice,
    volume: &TestVolume,
    engine: &Volume,
) -> Result<(), VolumeError> {
    for _ in 0..dice.between(1, 20) {
        let blocks = dice.between(1, 8);
        write_blocks(world, dice, volume, engine, blocks).await?;
    }
    Ok(())
}

async fn write_blocks(
    world: &World,
    dice: &mut Dice,
    volume: &TestVolume,
    engine: &Volume,
    blocks: u64,
) -> Result<(), VolumeError> {
    let length = (blocks * BLOCK_BYTES).min(engine.size() - BLOCK_BYTES);
    let offset = dice.below((engine.size() - length) / BLOCK_BYTES) * BLOCK_BYTES;
    let ticket = volume.model().begin(offset, length, false);
    engine.write(offset, Buf::copied(&content(offset, length, ticket.stamp)), false).await?;
    if let Err(broken) = volume.model().acknowledge(ticket, false) {
        world.executor.fail(format!("{}: {broken}", volume.name));
    }
    Ok(())
}
