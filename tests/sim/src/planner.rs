//! What goes wrong, and when, within the budget ([`crate::budget`]); all hosts together may crash or lose power at any
//! time.

use crate::budget::Budget;
use crate::executor::Dice;
use crate::guest;
use crate::idle;
use crate::invariant;
use crate::link::Cut;
use crate::meta::REPLICAS;
use crate::mix::{Fault, Mix};
use crate::operations;
use crate::snapshots;
use crate::volume::TestVolume;
use crate::world::{Host, Tally, World, read_bytes};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_placement::DeviceState;

/// Time after which a volume must be whole again when nothing goes wrong any more.
const HEAL_MAX: Duration = Duration::from_secs(120);
/// Time after which volumes must be served again whose host has died.
const SERVED_MAX: Duration = Duration::from_secs(10);
/// How long the serving host is left alive for guests to begin a segment of rows.
const FIRST_ROWS_WAIT: Duration = Duration::from_secs(2);
/// Time after which nothing of handed over volumes may be left but their shards.
const ACCOUNT_MAX: Duration = Duration::from_secs(20);
/// Time after which quiet volumes must be cleaned.
const SETTLE_MAX: Duration = Duration::from_secs(90);
/// What the last check reads at once.
const PIECE_BYTES: u64 = 256 << 10;

/// Plans and commits faults.
pub struct Planner {
    pub(crate) world: Arc<World>,
    pub(crate) dice: Dice,
    pub(crate) budget: Budget,
    mix: Mix,
    /// The host whose device is out.
    pub(crate) drained: Option<usize>,
    /// What did not hold when it was last looked at.
    broken: invariant::Broken,
}

impl Planner {
    /// A planner of the faults of `world`; `often`: one that is to come in every run.
    #[must_use]
    pub fn new(world: &Arc<World>, mut dice: Dice, often: Option<Fault>) -> Self {
        let budget = Budget::new(world.shape.tolerates(), world.beyond);
        let mix = Mix::draw_weights(&mut dice).with_often(often);
        Self { world: Arc::clone(world), dice, budget, mix, drained: None, broken: String::new() }
    }

    /// Faults, one after the other.
    pub async fn run(&mut self, faults: u64) {
        self.new_gateway();
        self.change_weather();
        for volume in &self.world.idle {
            idle::visit_soon(&self.world, volume, &mut self.dice);
        }
        for _ in 0..faults {
            let micros =
                if self.dice.chance(400) { self.dice.skewed(1_500_000) } else { self.dice.between(50_000, 2_500_000) };
            let pause = Duration::from_micros(micros);
            self.world.env.sleep(pause).await;
            Tally::count(&self.world.tally.faults);
            self.fault().await;
            self.mourn();
        }
    }

    async fn fault(&mut self) {
        if self.world.beyond && self.dice.chance(400) {
            return self.disaster().await;
        }
        match self.mix.draw(&mut self.dice) {
            Fault::GatewayCrash => self.crash_gateway().await,
            Fault::SecondGateway => self.second_gateway().await,
            Fault::HandOver => self.hand_over().await,
            Fault::Resize => operations::resize(&self.world, &mut self.dice),
            Fault::ShortLivedVolume => operations::short_lived_volume(&self.world, &mut self.dice),
            Fault::Drain => self.drain().await,
            Fault::Partition => self.cut_off(),
            Fault::LostNode => self.lose_node().await,
            Fault::Heal => self.heal().await,
            Fault::AllCrash => self.restart_everything(false).await,
            Fault::Blackout => {
                if self.dice.chance(500) {
                    self.commit_some().await;
                }
                self.restart_everything(true).await;
            }
            Fault::Metadata => self.disturb_meta().await,
            Fault::DiskStall => self.stall_disk(),
            Fault::DiskFull => self.fill_disks(),
            Fault::DiskError => self.fail_disk(),
            Fault::HostLost => self.replace_host().await,
            Fault::Rot => self.rot(),
            Fault::Weather => self.change_weather(),
            Fault::Visit => self.visit_some(),
            Fault::OneMember => self.meet_one_member().await,
            Fault::LateFlush => self.flush_after_power_loss().await,
        }
    }

    /// The same happens to several disks at once.
    async fn disaster(&mut self) {
        let kind = self.dice.below(4);
        for _ in 0..self.dice.between(1, 4) {
            match kind {
                0 => self.fail_disk(),
                1 => self.replace_host().await,
                _ => self.rot(),
            }
        }
    }

    pub(crate) fn note(&self, event: &str) {
        self.world.executor.note(|| event.to_owned());
    }

    /// A gateway whose volume stopped by itself is replaced.
    pub(crate) fn mourn(&mut self) {
        let Some(gateway) = self.world.newest_gateway() else { return self.new_gateway() };
        let served = self.world.volumes.iter().filter_map(|volume| gateway.volume(volume.id));
        let healths: Vec<_> = served.map(|attached| attached.volume.status().health).collect();
        if healths.iter().any(lsm_block::Health::is_final) {
            self.world.executor.note(|| format!("gateway {}: {healths:?}", gateway.owner.0));
            self.world.stop_gateway(&gateway);
            self.new_gateway();
        }
    }

    pub(crate) fn new_gateway(&mut self) {
        let gateway = self.world.start_gateway();
        for volume in &self.world.volumes {
            let (world, serving, volume) = (Arc::clone(&self.world), Arc::clone(&gateway), Arc::clone(volume));
            drop(gateway.env.spawn("take-over", async move {
                if world.take_over(&serving, &volume).await {
                    guest::start(&world, &serving, &volume);
                }
            }));
        }
    }

    pub(crate) fn stop_gateways(&self) {
        for gateway in self.world.gateways() {
            self.world.stop_gateway(&gateway);
        }
    }

    async fn crash_gateway(&mut self) {
        self.note("fault: the gateway crashes");
        self.stop_gateways();
        let pause = Duration::from_micros(self.dice.skewed(300_000));
        self.world.env.sleep(pause).await;
        self.new_gateway();
    }

    /// Another gateway takes over while the first one serves on, as far as it can.
    async fn second_gateway(&mut self) {
        self.note("fault: a second gateway takes over");
        let old = self.world.gateways();
        self.new_gateway();
        let micros = if self.dice.chance(500) { self.dice.skewed(2_000_000) } else { self.dice.below(2_000_000) };
        let pause = Duration::from_micros(micros);
        self.world.env.sleep(pause).await;
        for gateway in old {
            self.world.stop_gateway(&gateway);
        }
    }

    async fn hand_over(&mut self) {
        let Some(gateway) = self.world.newest_gateway() else { return };
        self.note("the gateway hands its volumes over");
        let patience = Duration::from_micros(self.dice.skewed(4_000_000));
        if self.world.env.timeout(patience, gateway.shut_down()).await.is_none() {
            self.note("the hand-over is cut short");
        }
        self.stop_gateways();
        self.new_gateway();
    }

    pub(crate) fn draw_host(&mut self) -> usize {
        self.dice.below(self.world.hosts.len() as u64) as usize
    }

    /// A node crashes or its host loses power, within the budget; it comes back by itself or when it is healed.
    async fn lose_node(&mut self) {
        let host = self.draw_host();
        let number = self.world.hosts[host].number;
        let power = self.dice.chance(400) && self.budget.may_damage(number);
        if !self.budget.may_leave(number) {
            return;
        }
        if power {
            self.budget.damaged(number);
        } else {
            self.budget.leaves(number);
        }
        self.world.executor.note(|| format!("fault: n{number} {}", if power { "loses power" } else { "crashes" }));
        self.world.stop_node(&self.world.hosts[host], power);
        if !self.dice.chance(600) {
            return;
        }
        // Often back before anybody noticed.
        let back = Duration::from_micros(self.dice.skewed(5_000_000));
        let (world, rotten) = (Arc::clone(&self.world), self.budget.is_rotten(number));
        drop(self.world.env.spawn("a node comes back", async move {
            world.env.sleep(back).await;
            world.start_node(&world.hosts[host], rotten).await;
        }));
    }

    /// One host at a time holds nothing; there is space for what it held if there are more hosts than positions.
    async fn drain(&mut self) {
        let next = self.draw_host();
        if let Some(before) = self.drained.take() {
            self.world.set_device(&self.world.hosts[before], DeviceState::In).await;
        } else if self.world.shape.can_drain() {
            self.drained = Some(next);
            self.world.set_device(&self.world.hosts[next], DeviceState::Out).await;
        }
    }

    /// The newest gateway does not reach some hosts, or the metadata, or is not reached by their answers. Others do.
    fn cut_off(&mut self) {
        let Some(gateway) = self.world.newest_gateway() else { return };
        let cut = if self.dice.chance(500) { Cut::Requests } else { Cut::Answers };
        let owner = gateway.owner;
        if self.dice.chance(250) {
            self.world.executor.note(|| format!("fault: gateway {} and the metadata: lost are all {cut:?}", owner.0));
            self.world.meta.link().cut(owner, cut);
        }
        for _ in 0..self.dice.below(3) {
            let host = self.draw_host();
            let host = &self.world.hosts[host];
            if self.budget.may_leave(host.number) {
                self.budget.leaves(host.number);
                self.world
                    .executor
                    .note(|| format!("fault: gateway {} and n{}: lost are all {cut:?}", owner.0, host.number));
                host.link.cut(owner, cut);
            }
        }
        let over = Duration::from_micros(self.dice.skewed(8_000_000));
        let world = Arc::clone(&self.world);
        drop(self.world.env.spawn("end of a partition", async move {
            world.env.sleep(over).await;
            world.join_again();
        }));
    }

    /// A disk does not answer for a while. Nothing is lost, but its node may be called down meanwhile.
    fn stall_disk(&mut self) {
        let host = self.draw_host();
        let number = self.world.hosts[host].number;
        if !self.budget.may_leave(number) {
            return;
        }
        self.budget.leaves(number);
        self.world.stall_disk(&self.world.hosts[host]);
        let over = Duration::from_micros(self.dice.skewed(6_000_000));
        let world = Arc::clone(&self.world);
        drop(self.world.env.spawn("end of a stall", async move {
            world.env.sleep(over).await;
            world.repair_disk(&world.hosts[host]);
        }));
    }

    /// One or some disks have no space for a while. What is written meanwhile lies on the others, or nowhere.
    fn fill_disks(&mut self) {
        for _ in 0..1 + self.dice.skewed(6) {
            let host = self.draw_host();
            let number = self.world.hosts[host].number;
            if !self.budget.may_leave(number) {
                continue;
            }
            self.budget.leaves(number);
            self.world.fill_disk(&self.world.hosts[host]);
            let over = Duration::from_micros(self.dice.skewed(6_000_000));
            let world = Arc::clone(&self.world);
            drop(self.world.env.spawn("somebody makes room", async move {
                world.env.sleep(over).await;
                world.repair_disk(&world.hosts[host]);
            }));
        }
    }

    /// A request to a disk fails; after a while somebody starts the node again.
    fn fail_disk(&mut self) {
        let host = self.draw_host();
        let number = self.world.hosts[host].number;
        // A flush that failed leaves a disk behind that does not keep what it says later.
        if !self.budget.may_rot(number) {
            return;
        }
        if self.world.fail_disk(&self.world.hosts[host]) {
            self.budget.rotten(number);
        } else {
            self.budget.damaged(number);
        }
        let restarted = Duration::from_micros(self.dice.skewed(4_000_000));
        let (world, rotten) = (Arc::clone(&self.world), self.budget.is_rotten(number));
        drop(self.world.env.spawn("a failed disk", async move {
            let host: &Host = &world.hosts[host];
            world.env.sleep(restarted).await;
            world.repair_disk(host);
            world.stop_node(host, false);
            world.start_node(host, rotten).await;
        }));
    }

    /// A host is lost for good; an empty one takes its place.
    async fn replace_host(&mut self) {
        let host = self.draw_host();
        let number = self.world.hosts[host].number;
        if !self.budget.may_damage(number) {
            return;
        }
        self.budget.damaged(number);
        let host = &self.world.hosts[host];
        self.world.replace(host).await;
        self.start_node(host).await;
    }

    pub(crate) async fn start_node(&self, host: &Host) {
        self.world.start_node(host, self.budget.is_rotten(host.number)).await;
    }

    fn rot(&mut self) {
        let host = self.draw_host();
        let number = self.world.hosts[host].number;
        if !self.budget.may_rot(number) {
            return;
        }
        self.budget.rotten(number);
        if self.dice.chance(400) {
            self.world.lie_disk(&self.world.hosts[host]);
        } else {
            self.world.rot(&self.world.hosts[host]);
        }
    }

    /// Some replicas of the metadata end or lose power, or do not hear each other for a while: what it answered, it
    /// keeps.
    async fn disturb_meta(&mut self) {
        let pause = Duration::from_micros(self.dice.skewed(4_000_000));
        if self.dice.chance(300) {
            for _ in 0..self.dice.between(1, 4) {
                let (from, to) = (self.dice.below(REPLICAS as u64), self.dice.below(REPLICAS as u64));
                self.world.executor.note(|| format!("fault: replica {from} of the metadata is not heard by {to}"));
                self.world.meta.cut(from as usize, to as usize);
            }
        } else {
            let power = self.dice.chance(300);
            let (first, count) = (self.dice.below(REPLICAS as u64), 1 + self.dice.skewed(2));
            for at in first..first + count {
                let at = at as usize % REPLICAS;
                self.world.executor.note(|| format!("fault: replica {at} of the metadata crashes (power: {power})"));
                self.world.stop_meta_replica(at, power);
            }
        }
        let world = Arc::clone(&self.world);
        drop(self.world.env.spawn("the metadata comes back", async move {
            world.env.sleep(pause).await;
            world.start_meta().await;
        }));
    }

    /// All processes end, or all hosts lose power; they come back in any order.
    async fn restart_everything(&mut self, power: bool) {
        self.note(if power { "fault: all power goes" } else { "fault: all processes crash" });
        self.stop_gateways();
        self.world.stop_meta(power);
        for host in &self.world.hosts {
            self.world.stop_node(host, power);
        }
        if power {
            self.world.written().for_each(|volume| volume.model().power_loss());
        }
        self.world.start_meta().await;
        // A host that was offline before may stay offline for longer.
        let mut hosts: Vec<usize> = (0..self.world.hosts.len()).collect();
        let early = self.dice.below(hosts.len() as u64 + 1);
        // Beside a rotten disk the take-over waits for all others: none of them may miss what it seals.
        let early = if self.budget.has_rotten() { hosts.len() as u64 } else { early };
        for started in 0..hosts.len() {
            let host = hosts.swap_remove(self.dice.below(hosts.len() as u64) as usize);
            let number = self.world.hosts[host].number;
            let stays_offline =
                self.budget.is_touched(number) && self.dice.chance(300) && self.budget.may_leave(number);
            if started as u64 == early {
                self.new_gateway();
            }
            // The take-over seals without the hosts that come later than the gateway.
            if started as u64 >= early {
                self.budget.leaves(number);
            }
            if stays_offline {
                continue;
            }
            self.start_node(&self.world.hosts[host]).await;
            let pause = Duration::from_micros(self.dice.skewed(100_000));
            self.world.env.sleep(pause).await;
        }
        if self.world.newest_gateway().is_none() {
            self.new_gateway();
        }
    }

    fn change_weather(&mut self) {
        let bad = self.dice.chance(500);
        let mut draw = |most: u64| if bad { self.dice.skewed(most) } else { 0 };
        let weather = &self.world.weather;
        weather.lost_request.store(draw(8), Ordering::Relaxed);
        weather.lost_answer.store(draw(8), Ordering::Relaxed);
        weather.late_request.store(draw(8), Ordering::Relaxed);
        weather.slow_request.store(draw(8), Ordering::Relaxed);
        let delay = [20, 200, 2_000, 20_000][self.dice.below(4) as usize];
        weather.delay_us.store(delay, Ordering::Relaxed);
        self.world.executor.note(|| format!("weather: {weather:?}"));
    }

    pub(crate) async fn start_nodes(&self) {
        self.world.join_again();
        for host in &self.world.hosts {
            self.world.repair_disk(host);
            self.start_node(host).await;
        }
    }

    /// All hosts come back, and the volume gets all its redundancy back, or does not in time.
    pub(crate) async fn heal(&mut self) {
        self.start_nodes().await;
        let patience = Duration::from_micros(self.dice.skewed(8_000_000));
        let world = Arc::clone(&self.world);
        if world.env.timeout(patience, self.whole()).await.is_some() {
            self.note("all is whole again");
            self.budget.healed();
        }
    }

    /// Completes when all of [`crate::invariant`] holds.
    async fn whole(&mut self) {
        loop {
            self.mourn();
            let step = Duration::from_millis(50);
            self.world.env.sleep(step).await;
            match invariant::at_rest(&self.world).await {
                Ok(()) => return,
                Err(broken) => {
                    if self.broken != broken {
                        self.world.executor.note(|| format!("not yet: {broken}"));
                    }
                    self.broken = broken;
                }
            }
        }
    }

    /// Nothing goes wrong any more: the volume must become whole and hold what it must.
    pub async fn finish(&mut self) {
        self.note("the faults stop");
        self.world.healing.store(true, Ordering::Relaxed);
        self.world.weather.calm();
        for host in &self.world.hosts {
            self.world.repair_disk(host);
        }
        self.world.start_meta().await;
        self.mourn();
        self.start_nodes().await;
        if self.dice.chance(500) && self.drained.is_some() {
            self.drain().await;
        }
        if !self.world.beyond && !self.use_full_pool().await {
            return;
        }
        // Short-lived volumes that nobody serves keep a device from being emptied. On real hosts the leader takes them
        // over.
        operations::delete_rest(&self.world).await;
        if !self.becomes_whole("after the faults").await && !self.world.beyond {
            return;
        }
        // Beside a rotten disk a take-over may need all others.
        let may_lose = self.world.shape.tolerates() > 0 && !self.world.beyond && !self.budget.has_rotten();
        if may_lose && !(self.lose_for_long().await && self.lose_for_good().await && self.return_late().await) {
            return;
        }
        if !self.world.beyond {
            crate::encryption::check_converted(&self.world).await;
        }
        self.world.quiet.store(true, Ordering::Relaxed);
        operations::delete_rest(&self.world).await;
        if may_lose {
            self.rot_in_too_many_shards().await;
        }
        self.check_all().await;
        // Once more from the disks.
        let power = self.dice.chance(700);
        self.restart_everything(power).await;
        self.start_nodes().await;
        if !self.becomes_whole("after the last restart").await && !self.world.beyond {
            return;
        }
        if self.world.has_snapshots {
            self.settle_space().await;
        }
        self.check_all().await;
        snapshots::check_all(&self.world).await;
        self.end_gateways().await;
    }

    /// Cleaners must reclaim the garbage in pinned segments, also in those from before an upgrade.
    async fn settle_space(&mut self) {
        self.world.upgrade().await;
        let until = self.world.env.now().after(SETTLE_MAX);
        while let Err(broken) = invariant::settled::holds(&self.world).await {
            if self.world.env.now() > until {
                return self.world.missing(format!("the space does not settle within {SETTLE_MAX:?}: {broken}"));
            }
            self.world.env.sleep(Duration::from_secs(2)).await;
            self.mourn();
        }
    }

    /// The serving host dies in the middle of what guests write, perhaps with others, and stays offline. The volumes must
    /// be served elsewhere in time.
    async fn lose_for_long(&mut self) -> bool {
        let pause = Duration::from_micros(self.dice.skewed(1_000_000));
        self.world.env.sleep(pause).await;
        let lost = self.dice.between(1, self.world.shape.tolerates() as u64);
        let first = self.draw_host();
        let lost: Vec<usize> = (0..lost as usize).map(|at| (first + at) % self.world.hosts.len()).collect();
        self.lose_last_requests().await;
        self.world.executor.note(|| format!("the serving host dies, and so do {lost:?}"));
        self.stop_gateways();
        for &host in &lost {
            self.world.stop_node(&self.world.hosts[host], false);
        }
        self.new_gateway();
        if !self.are_served(SERVED_MAX, "of the death of its host").await {
            return false;
        }
        if !self.read_idle("while hosts are away").await {
            return false;
        }
        self.start_nodes().await;
        self.becomes_whole("after hosts were away for long").await
    }

    /// A host that dies takes with it what it has not sent yet: one other host never hears its last requests.
    /// Often they are the first rows of a segment. That host has nothing of the segment then (P9).
    async fn lose_last_requests(&mut self) {
        let host = self.draw_host();
        let link = &self.world.hosts[host].link;
        if self.dice.chance(500) {
            self.world.env.timeout(FIRST_ROWS_WAIT, link.first_rows_are_sent()).await;
        }
        for gateway in self.world.gateways() {
            link.cut(gateway.owner, Cut::Requests);
        }
    }

    /// Whether all volumes are served in time, and were read as a whole; the run fails if not.
    pub(crate) async fn are_served(&mut self, most: Duration, since: &str) -> bool {
        let (mut until, pause) = (self.world.env.now().after(most), Duration::from_millis(50));
        while let Some(volume) = self.unserved() {
            if self.world.env.now() > until {
                self.world.missing(format!("{volume} is not served within {most:?} {since}"));
                return false;
            }
            self.world.env.sleep(pause).await;
            // Cold data cannot be read meanwhile, wherever the volume is served.
            if self.world.bucket.is_failing() {
                until = until.after(pause);
            }
            self.mourn();
        }
        true
    }

    fn unserved(&self) -> Option<&str> {
        let gateway = self.world.newest_gateway();
        let serves = |volume: &TestVolume| gateway.as_ref().is_some_and(|gateway| gateway.volume(volume.id).is_some());
        self.world.volumes.iter().find(|volume| !serves(volume)).map(|volume| volume.name.as_str())
    }

    /// All volumes are handed over: from then on every byte of every device is accounted for.
    async fn end_gateways(&mut self) {
        for gateway in self.world.gateways() {
            self.world.count_packed(&gateway);
            gateway.shut_down().await;
        }
        let until = self.world.env.now().after(ACCOUNT_MAX);
        while let Err(broken) = invariant::space::holds(&self.world).await {
            if self.world.env.now() > until {
                return self.world.missing(broken);
            }
            self.world.env.sleep(Duration::from_millis(50)).await;
        }
    }

    /// Whether the volume is whole in time; the run fails if it is not.
    pub(crate) async fn becomes_whole(&mut self, when: &str) -> bool {
        let world = Arc::clone(&self.world);
        if world.env.timeout(HEAL_MAX, self.whole()).await.is_some() {
            return true;
        }
        world.missing(format!("{when} not whole within {HEAL_MAX:?}: {}", self.broken));
        false
    }

    async fn check_all(&self) {
        for volume in &self.world.volumes {
            self.check(volume).await;
        }
    }

    /// Reads everything, piece by piece: one that cannot be had hides no other one.
    async fn check(&self, volume: &TestVolume) {
        let served = self.world.newest_gateway().and_then(|gateway| gateway.volume(volume.id));
        let Some(attached) = served else { return };
        let status = attached.volume.status();
        self.world.tally.copied.fetch_add(status.counters.copied_blocks, Ordering::Relaxed);
        self.world.tally.hot.fetch_add(status.counters.hot_bytes, Ordering::Relaxed);
        self.world.tally.saved.fetch_add(status.saved_bytes, Ordering::Relaxed);
        let bytes = attached.volume.size();
        for offset in (0..bytes).step_by(PIECE_BYTES as usize) {
            let ticket = volume.model().reading(offset);
            match read_bytes(&attached.volume, offset, PIECE_BYTES.min(bytes - offset)).await {
                Ok(image) => {
                    let judged = volume.model().read(&ticket, &image);
                    if let Err(broken) = judged {
                        self.world.executor.fail(format!("{}: {broken}", volume.name));
                    }
                }
                Err(error) => {
                    volume.model().not_read(&ticket);
                    self.world.missing(format!("the last read of {} at {offset} fails: {error}", volume.name));
                }
            }
        }
    }
}
