//! The failures that begin a disaster.

use super::Beyond;
use crate::daemons::machine::Machine;
use std::sync::Arc;

/// With more, no metadata may be left.
const DESTROYED_MAX: usize = 2;

/// What happens to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    Killed,
    PowerLoss,
    ReplicaDamaged,
    SystemDiskLost,
    /// It loses power, and its data disk does not come back.
    DataDiskLost,
    /// Every request to its data disk fails from now on. Its daemon keeps running.
    DataDiskFails,
    /// All its disks are lost.
    Destroyed,
}

impl Blow {
    fn destroys_data(self) -> bool {
        matches!(self, Self::DataDiskLost | Self::DataDiskFails | Self::Destroyed)
    }
}

impl Beyond {
    /// Hosts fail, at once or while guests go on with the rest. Answers whether a link is broken too.
    pub(super) async fn strike(&mut self) -> bool {
        let has_broken_link = self.story.dice.chance(300);
        if has_broken_link {
            self.story.break_some_link();
        }
        let (at_once, hit) = (self.story.dice.chance(500), self.story.dice.between(400, 1_100));
        let (mut machines, mut destroyed, mut has_outage) = (self.fleet.machines(), 0, has_broken_link);
        // Health offers to drain or remove a host only if the others are mostly intact.
        let hit = if machines.len() > self.fleet.roles.len() && self.story.dice.chance(500) { hit / 2 } else { hit };
        while !machines.is_empty() {
            let machine = self.take_any(&mut machines);
            let must_destroy = self.fleet.canary.needs_loss() && destroyed < DESTROYED_MAX;
            if !self.story.dice.chance(hit) && !must_destroy {
                continue;
            }
            let blow = match self.story.dice.below(10) {
                _ if must_destroy => Blow::DataDiskLost,
                0 => Blow::Killed,
                1 => Blow::PowerLoss,
                2 => Blow::ReplicaDamaged,
                3 | 4 if destroyed < DESTROYED_MAX => Blow::Destroyed,
                5 if destroyed < DESTROYED_MAX => Blow::DataDiskLost,
                6 if destroyed < DESTROYED_MAX => Blow::DataDiskFails,
                _ => Blow::SystemDiskLost,
            };
            destroyed += usize::from(blow.destroys_data());
            // Writes that miss an offline host may tolerate fewer failures, but always one (R1).
            self.allow_losses(if has_outage && destroyed > 1 { destroyed + 1 } else { destroyed });
            has_outage |= !blow.destroys_data();
            self.hit(&machine, blow).await;
            if !at_once {
                self.pause(6_000).await;
            }
        }
        has_broken_link
    }

    /// All hosts lose power. Answers how many of them never return; the others are started.
    pub(super) async fn cut_power(&mut self) -> usize {
        let (mut machines, destroyed) = (self.fleet.machines(), [0, 1, 1, 1, 2, 2][self.story.dice.below(6) as usize]);
        self.allow_losses(destroyed);
        for _ in 0..destroyed {
            let machine = self.take_any(&mut machines);
            self.hit(&machine, Blow::Destroyed).await;
        }
        for machine in &machines {
            self.hit(machine, Blow::PowerLoss).await;
        }
        for machine in &machines {
            self.pause(2_000).await;
            self.fleet.start(machine).await;
        }
        destroyed
    }

    /// The data disks of two hosts fail at once, and stay attached.
    pub(super) async fn fail_two_disks(&mut self) {
        let mut machines = self.fleet.machines();
        self.allow_losses(2);
        for _ in 0..2 {
            let machine = self.take_any(&mut machines);
            self.hit(&machine, Blow::DataDiskFails).await;
        }
    }

    fn take_any(&mut self, machines: &mut Vec<Arc<Machine>>) -> Arc<Machine> {
        machines.swap_remove(self.story.dice.below(machines.len() as u64) as usize)
    }

    fn allow_losses(&self, failures: usize) {
        self.volumes.iter().filter(|volume| failures > volume.tolerates()).for_each(|volume| volume.allow_loss());
    }

    async fn hit(&mut self, machine: &Machine, blow: Blow) {
        self.story.note(|| format!("{}: {blow:?}", machine.name()));
        match blow {
            Blow::Killed => machine.kill(&self.fleet.executor),
            Blow::DataDiskFails => machine.storage.set_dead(true),
            _ => machine.power_off(&self.fleet.executor, &mut self.story.dice),
        }
        match blow {
            Blow::Killed | Blow::PowerLoss => {}
            Blow::ReplicaDamaged => machine.damage_replica(&mut self.story.dice).await,
            Blow::SystemDiskLost => machine.lose_system_disk(),
            Blow::DataDiskLost | Blow::DataDiskFails => machine.lose_disk(),
            Blow::Destroyed => {
                machine.lose_system_disk();
                machine.lose_disk();
            }
        }
    }
}
