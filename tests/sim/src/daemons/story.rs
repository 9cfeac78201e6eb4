//! What happens to hosts and guests, one thing after the other. After each of them every guest goes on.

use super::fleet::Fleet;
use super::guest::{Guest, Seat};
use super::machine::{Machine, Role};
use crate::canary::Canary;
use crate::executor::Dice;
use crate::world::Tally;
use raft_meta::NodeState;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_admin::{Cluster, trash};
use xsan_api::DeleteVolume;
use xsan_cluster::report::Facts;
use xsan_env::memory::Operation;
use xsan_env::net::Stream;
use xsan_gateway::client::Client;

/// Once everything is there again, a guest waits no longer than that: it asks again after 15 s at most.
const GOES_ON_WITHIN: Duration = Duration::from_secs(40);
/// The bound of a request while a link or another host fails. Volumes may be busy with other work; `liveness` has tighter bounds.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// All that was missed meanwhile is there again.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);
/// How long something is offline, at most, in milliseconds.
const OUTAGE_MS: u64 = 20_000;
/// Hosts at the end.
const HOSTS_MAX: usize = 6;
const LOOK_EVERY: Duration = Duration::from_millis(100);

pub(super) struct Story {
    pub fleet: Arc<Fleet>,
    pub dice: Dice,
}

impl Story {
    pub(super) fn new(fleet: &Arc<Fleet>, dice: Dice) -> Self {
        Self { fleet: Arc::clone(fleet), dice }
    }

    /// Another story about the same cluster.
    pub(super) fn fork(&mut self) -> Self {
        Self::new(&self.fleet, Dice::new(self.dice.word()))
    }

    pub(super) async fn tell(&mut self, events: u64) {
        self.all_go_on("at the beginning").await;
        for _ in 0..events {
            let what = self.happen().await;
            self.all_go_on(what).await;
            self.all_is_whole(what).await;
            self.no_link_is_blamed(what).await;
            let rest = self.some_time();
            self.fleet.env.sleep(rest).await;
        }
    }

    pub(super) fn some_time(&mut self) -> Duration {
        Duration::from_millis(self.dice.skewed(OUTAGE_MS))
    }

    pub(super) fn machine(&mut self) -> Arc<Machine> {
        let machines = self.fleet.machines();
        Arc::clone(&machines[self.dice.below(machines.len() as u64) as usize])
    }

    /// A machine that can serve volumes.
    pub(super) fn host(&mut self) -> Arc<Machine> {
        let hosts = self.fleet.hosts();
        Arc::clone(&hosts[self.dice.below(hosts.len() as u64) as usize])
    }

    pub(super) fn seat(&mut self) -> Arc<Seat> {
        let seats = self.fleet.seats();
        Arc::clone(&seats[self.dice.below(seats.len() as u64) as usize])
    }

    pub(super) fn note(&self, event: impl FnOnce() -> String) {
        self.fleet.executor.note(event);
    }

    async fn happen(&mut self) -> &'static str {
        match self.dice.below(13) {
            0 => self.daemon_is_killed().await,
            1 => self.daemon_is_restarted().await,
            2 => self.host_loses_power().await,
            3 => self.host_is_cut_off().await,
            4 => self.volume_is_moved().await,
            5 => self.guest_migrates().await,
            6 => self.migration_is_cut_short().await,
            7 => self.volume_is_wanted_twice().await,
            8 => self.volume_is_deleted().await,
            9 if self.fleet.disks_per_host > 1 => self.one_disk_stalls().await,
            9 => self.disk_hangs().await,
            10 => self.link_breaks().await,
            11 => self.port_drops_large_packets().await,
            _ => self.host_joins().await,
        }
    }

    async fn daemon_is_killed(&mut self) -> &'static str {
        let (machine, outage) = (self.machine(), self.some_time());
        self.note(|| format!("the daemon of {} is killed, for {outage:?}", machine.name()));
        machine.kill(&self.fleet.executor);
        self.without_pauses(Some(&machine), self.fleet.env.sleep(outage)).await;
        self.fleet.start(&machine).await;
        "after a daemon was killed"
    }

    async fn daemon_is_restarted(&mut self) -> &'static str {
        let (machine, outage) = (self.machine(), self.some_time());
        self.note(|| format!("the daemon of {} is stopped, for {outage:?}", machine.name()));
        self.without_pauses(Some(&machine), machine.close(&self.fleet.executor)).await;
        self.without_pauses(Some(&machine), self.fleet.env.sleep(outage)).await;
        self.fleet.start(&machine).await;
        "after a daemon was restarted"
    }

    async fn host_loses_power(&mut self) -> &'static str {
        let (machine, outage) = (self.machine(), self.some_time());
        self.note(|| format!("{} loses power, for {outage:?}", machine.name()));
        self.power_off(&machine).await;
        self.fleet.env.sleep(outage).await;
        self.fleet.start(&machine).await;
        "after a host lost power"
    }

    /// Its guests start on another host.
    pub(super) async fn power_off(&mut self, machine: &Machine) {
        machine.power_off(&self.fleet.executor, &mut self.dice);
        self.restart_guests_elsewhere(machine);
        self.all_go_on("while a host is away").await;
    }

    pub(super) fn restart_guests_elsewhere(&mut self, machine: &Machine) {
        for seat in self.fleet.seats().into_iter().filter(|seat| seat.home().number == machine.number) {
            seat.lose();
            let home = self.other_than(machine);
            seat.boot(&self.fleet, home);
        }
    }

    pub(super) fn other_than(&mut self, machine: &Machine) -> Arc<Machine> {
        loop {
            let other = self.host();
            if other.number != machine.number {
                return other;
            }
        }
    }

    async fn host_is_cut_off(&mut self) -> &'static str {
        let (machine, outage) = (self.machine(), self.some_time());
        self.note(|| format!("{} is cut off for {outage:?}", machine.name()));
        self.fleet.cables.cut(&machine.address());
        self.without_pauses(Some(&machine), self.fleet.env.sleep(outage)).await;
        self.fleet.cables.repair();
        "after a host was cut off"
    }

    /// That of a guest's own host: it has a member of the guest's journal. A take-over meanwhile must not wait for it either.
    pub(super) async fn disk_hangs(&mut self) -> &'static str {
        let (machine, outage) = (self.seat().home(), self.some_time());
        // By a copy of the dice: seeds that were found before mean what they meant.
        let only_writes = self.dice.clone().chance(400) || self.fleet.canary == Canary::WritesNeverAge;
        let what = if only_writes { Operation::Write } else { Operation::Any };
        self.note(|| {
            format!("the disk of {} hangs ({what:?}), for {outage:?} and until all guests go on", machine.name())
        });
        machine.storage.hang(what);
        self.fleet.env.sleep(outage).await;
        self.all_go_on("while a disk hangs").await;
        let env = self.fleet.env.clone();
        if env.timeout(GOES_ON_WITHIN, self.volume_is_moved()).await.is_none() {
            self.fleet.executor.fail("a volume is not moved while a disk hangs".to_owned());
        }
        self.all_go_on("after a move while a disk hangs").await;
        self.is_called_down(&machine).await;
        self.all_are_said_to_be_served().await;
        machine.storage.repair();
        "after a disk hung"
    }

    /// A host with a single disk cannot take it offline alone (docs/design/disks.md#stalled-disks).
    /// If the host stayed up, its data would never be rebuilt.
    async fn is_called_down(&self, machine: &Machine) {
        let is_down = || {
            let view = self.fleet.any().map(|daemon| daemon.host.view());
            view.is_some_and(|view| view.node_named(&machine.name()).is_some_and(|node| node.state == NodeState::Down))
        };
        let waiting = async {
            while !is_down() {
                self.fleet.env.sleep(LOOK_EVERY).await;
            }
        };
        if self.fleet.env.timeout(GOES_ON_WITHIN, waiting).await.is_none() {
            self.fleet.executor.fail(format!("{} is not called down though its disk hangs", machine.name()));
        }
    }

    /// Whoever reads that a host serves nothing any more may switch it off.
    async fn all_are_said_to_be_served(&self) {
        let Some(daemon) = self.fleet.any() else { return };
        let are_served = |facts: Facts| self.fleet.seats().iter().all(|seat| facts.volume(seat.volume.id).is_some());
        let waiting = async {
            while !are_served(daemon.host.facts().await) {
                self.fleet.env.sleep(LOOK_EVERY).await;
            }
        };
        if self.fleet.env.timeout(GOES_ON_WITHIN, waiting).await.is_none() {
            self.fleet.executor.fail("status does not know who serves a guest while a disk hangs".to_owned());
        }
    }

    /// By somebody who does not use it there.
    pub(super) async fn volume_is_moved(&mut self) -> &'static str {
        let (seat, machine) = (self.seat(), self.machine());
        let Some(daemon) = machine.daemon() else { return "" };
        let moved = daemon.host.serving().attach(&seat.volume.name).await.map(drop);
        self.note(|| format!("{} is moved to {}: {moved:?}", seat.volume.name, machine.name()));
        "after a volume was moved"
    }

    /// Two people move it at the same moment.
    async fn volume_is_wanted_twice(&mut self) -> &'static str {
        let (seat, one, other) = (self.seat(), self.machine(), self.machine());
        let name = &seat.volume.name;
        self.note(|| format!("{name} is moved to {} and to {}", one.name(), other.name()));
        let (Some(one), Some(other)) = (one.daemon(), other.daemon()) else { return "" };
        let moved = futures::join!(one.host.serving().attach(name), other.host.serving().attach(name));
        // A note is made under the executor's lock, which dropping a volume needs too.
        let moved = (moved.0.map(drop), moved.1.map(drop));
        self.note(|| format!("both moves have ended: {moved:?}"));
        "after a volume was moved to two hosts at once"
    }

    /// By mistake, while its guest runs: somebody else wants it back.
    async fn volume_is_deleted(&mut self) -> &'static str {
        let (seat, one, other, outage) = (self.seat(), self.machine(), self.machine(), self.some_time());
        let name = &seat.volume.name;
        let (Some(one), Some(other)) = (one.daemon(), other.daemon()) else { return "" };
        let how = DeleteVolume { force: true, ..DeleteVolume::default() };
        let deleted = trash::delete(&*one.host, name, how).await;
        self.note(|| format!("{name} is deleted, for {outage:?}: {deleted:?}"));
        self.fleet.env.sleep(outage).await;
        Cluster::catch_up(&*other.host).await;
        let restored = trash::restore(&*other.host, name, Default::default()).await;
        self.note(|| format!("{name} is restored: {restored:?}"));
        "after a volume was deleted and restored"
    }

    async fn guest_migrates(&mut self) -> &'static str {
        let seat = self.seat();
        let source = seat.home();
        let target = self.other_than(&source);
        let Some((guest, client)) = self.open_at_target(&seat, &target).await else { return "" };
        seat.pause().await;
        seat.sit(&self.fleet, guest, Some(client), target);
        "after a guest migrated"
    }

    /// The source's host is lost before the guest has moved. It starts where it was to go.
    async fn migration_is_cut_short(&mut self) -> &'static str {
        let (seat, outage) = (self.seat(), self.some_time());
        let source = seat.home();
        let target = self.other_than(&source);
        let Some(opened) = self.open_at_target(&seat, &target).await else { return "" };
        self.note(|| format!("{} loses power in the middle, for {outage:?}", source.name()));
        for lost in self.fleet.seats().iter().filter(|seat| seat.home().number == source.number) {
            lost.lose();
            // Those that did not migrate start there, too.
            lost.boot(&self.fleet, Arc::clone(&target));
        }
        source.power_off(&self.fleet.executor, &mut self.dice);
        drop(opened);
        self.all_go_on("while the source of a migration is away").await;
        self.fleet.env.sleep(outage).await;
        self.fleet.start(&source).await;
        "after the source of a migration was lost"
    }

    /// The disk is opened at the target, and read, before the source lets it go.
    async fn open_at_target(&self, seat: &Seat, target: &Arc<Machine>) -> Option<(Guest, Client<Stream>)> {
        let (name, to) = (&seat.volume.name, target.name());
        self.note(|| format!("the guest of {name} migrates from {} to {to}", seat.home().name()));
        if let Err(error) = target.daemon()?.host.serving().stand_by(name).await {
            self.fleet.executor.fail(format!("{name} cannot migrate: {error}"));
        }
        let mut guest = seat.guest(&self.fleet, target);
        let Some(mut client) = guest.connect().await else {
            self.fleet.executor.fail(format!("{to} does not let the guest of {name} in that migrates there"));
            return None;
        };
        if let Err(error) = guest.read(&mut client).await {
            self.fleet.executor.fail(format!("{name} cannot be read on standby: {error}"));
        }
        Some((guest, client))
    }

    pub(super) async fn host_joins(&mut self) -> &'static str {
        if self.fleet.machines().len() < HOSTS_MAX && !self.fleet.roles.contains(&Role::Witness) {
            self.fleet.join().await;
        }
        "after a host joined"
    }

    /// Else the next thing that happens is one too many.
    pub(super) async fn all_is_whole(&self, when: &str) {
        let is_intact = async {
            while self.fleet.lacks().is_some() {
                self.fleet.env.sleep(LOOK_EVERY).await;
            }
        };
        if self.fleet.env.timeout(WHOLE_WITHIN, is_intact).await.is_none() {
            let lacks = self.fleet.lacks().unwrap_or_default();
            self.fleet.executor.fail(format!("{lacks}, {WHOLE_WITHIN:?} {when}"));
        }
    }

    /// While a fault lasts, no guest may wait for long, except on the `failed` host. Otherwise its end would hide the pause.
    pub(super) async fn without_pauses(&self, failed: Option<&Machine>, fault: impl Future<Output = ()>) {
        let mut seats = self.fleet.seats();
        // A new cluster has a single voter at first, whose failure it does not tolerate.
        seats.retain(|seat| self.fleet.voters() > 2 && failed.is_none_or(|it| it.number != seat.home().number));
        for seat in &seats {
            seat.waits.take_longest(self.fleet.executor.elapsed());
        }
        fault.await;
        let longest = self.check_waits(&seats, PAUSE_MAX, "during a single fault");
        self.note(|| format!("the longest request took {longest:.2?}"));
    }

    /// Returns the longest wait of these guests since the last check, and fails if it exceeds `bound`.
    pub(super) fn check_waits(&self, seats: &[Arc<Seat>], bound: Duration, when: &str) -> Duration {
        let waits = seats.iter().map(|seat| (seat.waits.take_longest(self.fleet.executor.elapsed()), seat));
        let Some((longest, seat)) = waits.max_by_key(|(wait, _)| *wait) else { return Duration::ZERO };
        if longest > bound {
            let (name, home) = (&seat.volume.name, seat.home().name());
            self.fleet.executor.fail(format!("the guest of {name} at {home} waits for {longest:.2?} {when}"));
        }
        longest
    }

    pub(super) async fn all_go_on(&mut self, when: &str) {
        let seats = self.fleet.seats();
        let before: Vec<u64> = seats.iter().map(|seat| seat.answered.load(Ordering::Relaxed)).collect();
        for (seat, before) in seats.iter().zip(before) {
            let goes_on = async {
                // The first answer may be to what was asked before.
                while seat.answered.load(Ordering::Relaxed) < before + 2 {
                    self.fleet.env.sleep(LOOK_EVERY).await;
                }
            };
            if self.fleet.env.timeout(GOES_ON_WITHIN, goes_on).await.is_none() {
                let (name, home) = (&seat.volume.name, seat.home().name());
                self.fleet.executor.fail(format!("the guest of {name} at {home} does not go on {when}"));
            }
        }
        Tally::count(&self.fleet.tally.takeovers);
    }
}
