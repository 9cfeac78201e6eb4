//! A pool that is 60 to 90 % full (R8). The scenario knows exactly which data is needed, and fails on any ENOSPC that this does
//! not justify, on a write that waits without end, and on unchanged data that loses redundancy in an outage (R1).

use super::fleet::{Fleet, POOL};
use super::machine::Machine;
use super::network::Breakage;
use super::redundancy::Oracle;
use super::reserve::{ENOSPC, connect};
use super::story::Story;
use crate::executor::Dice;
use futures::future::join_all;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::HealthCode;
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError};
use xsan_gateway::nbd::proto::command;
use xsan_types::random::first_word;

const PIECE_BYTES: u64 = 64 << 10;
/// ENOSPC is justified from this share of the usable space.
const FULL_PERCENT: u64 = 90;
/// With stand-ins, 2+1 on two hosts holds half as much. This leaves space for journals and garbage.
const PROTECTED_PERCENT: u64 = 39;
/// The data does not fit with stand-ins, but guests can overwrite all of it.
const WAIVED_PERCENT: u64 = 50;
/// A waiver has ended at this share, however much the index and the footers add.
const RESTORED_PERCENT: u64 = 35;
/// Up to this share, guests continue through an outage.
const UNBLOCKED_PERCENT: u64 = 45;
const CHECKED_EVERY: Duration = Duration::from_secs(2);
const ANSWERED_WITHIN: Duration = Duration::from_secs(60);
const HEALED_WITHIN: Duration = Duration::from_secs(400);
/// The volumes before the small ones.
const LARGE: usize = 0;
const COMPRESSED: usize = 1;
const RESERVED: usize = 2;
const FILLER: usize = 3;
const RESERVED_PIECES: u64 = 64;
/// Seeds with this bit end with [`Scenario::shrink_in_outage`].
const SHRINKS_BIT: u64 = 0x100;
/// One round counts as so many faults.
const FAULTS_PER_ROUND: u64 = 4;

/// The small volumes.
#[derive(Clone, Copy)]
struct Crowd {
    volumes: usize,
    pieces: u64,
    /// Each overwrites all its data with one request.
    writes_at_once: bool,
}

impl Crowd {
    fn of(seed: u64) -> Self {
        match seed >> 4 & 7 {
            // Their data is more than the device reserves hold.
            3 | 7 => Self { volumes: 8, pieces: 56, writes_at_once: true },
            // So are their open segments, even the empty ones.
            6 => Self { volumes: 32, pieces: 6, writes_at_once: true },
            _ => Self { volumes: 8, pieces: 16, writes_at_once: false },
        }
    }
}

/// The stamp of each piece that has data.
type Stamps = BTreeMap<u64, u64>;

struct Disk {
    number: usize,
    name: String,
    home: Arc<Machine>,
    client: Option<Client<Stream>>,
    dice: Dice,
    stamps: Stamps,
    snapshot: Option<Stamps>,
    writes_at_once: bool,
    longest_request: Duration,
}

impl Disk {
    /// Incompressible, except for three quarters of each block of the compressed volume.
    fn content(&self, stamp: u64) -> Vec<u8> {
        let mut bytes = vec![0; PIECE_BYTES as usize];
        for (at, word) in
            (0..).zip(bytes.as_chunks_mut::<8>().0).filter(|(at, _)| self.number != COMPRESSED || at % 512 < 128)
        {
            word.copy_from_slice(&first_word(stamp.wrapping_add(at)).to_le_bytes());
        }
        bytes
    }

    fn needed_bytes(&self) -> u64 {
        let held =
            self.snapshot.iter().flatten().filter(|(piece, stamp)| self.stamps.get(piece) != Some(stamp)).count();
        match (self.number, (self.stamps.len() + held) as u64 * PIECE_BYTES) {
            (COMPRESSED, bytes) => bytes / 4,
            (RESERVED, _) => RESERVED_PIECES * PIECE_BYTES,
            (_, bytes) => bytes,
        }
    }

    /// Sends a request as QEMU does: again after a lost connection. Returns whether it found space.
    async fn change(&mut self, fleet: &Fleet, piece: u64, data: Option<&[u8]>) -> bool {
        let sent = async {
            loop {
                let mut client = match self.client.take() {
                    Some(client) => client,
                    None => connect(fleet, &self.home, &self.name).await,
                };
                let outcome = match data {
                    Some(data) => client.write(piece * PIECE_BYTES, data, 0).await,
                    None => client.command(command::TRIM, piece * PIECE_BYTES, PIECE_BYTES, 0).await,
                };
                if !outcome.as_ref().is_err_and(|error| error.errno().is_none()) {
                    self.client = Some(client);
                    return outcome.err().as_ref().and_then(ClientError::errno);
                }
            }
        };
        let began = fleet.env.now();
        let outcome = fleet.env.timeout(ANSWERED_WITHIN, sent).await;
        self.longest_request = self.longest_request.max(fleet.env.now().since(began));
        match outcome {
            Some(None) => true,
            Some(Some(ENOSPC)) if data.is_some() => false,
            outcome => {
                panic!("a request of {} fails or waits without end: {outcome:?}; {}", self.name, describe(fleet).await)
            }
        }
    }

    async fn write(&mut self, fleet: &Fleet, piece: u64) -> bool {
        let stamp = self.dice.word();
        let is_written = self.change(fleet, piece, Some(&self.content(stamp))).await;
        self.stamps.extend(is_written.then_some((piece, stamp)));
        is_written
    }

    async fn must_write(&mut self, fleet: &Fleet, piece: u64) {
        assert!(
            self.write(fleet, piece).await,
            "ENOSPC for data of {} that fits; {}",
            self.name,
            describe(fleet).await
        );
    }

    async fn fill(&mut self, fleet: &Fleet, pieces: u64) {
        for piece in 0..pieces {
            self.must_write(fleet, piece).await;
        }
    }

    /// Overwrites random pieces that its snapshot does not share.
    async fn overwrite(&mut self, fleet: &Fleet, percent: usize) {
        if self.writes_at_once {
            return self.overwrite_at_once(fleet).await;
        }
        let is_shared =
            |piece: &u64| self.snapshot.as_ref().is_some_and(|old| old.get(piece) == self.stamps.get(piece));
        let pieces: Vec<u64> = self.stamps.keys().copied().filter(|piece| !is_shared(piece)).collect();
        for _ in 0..(pieces.len() * percent).div_ceil(100) {
            let piece = pieces[self.dice.below(pieces.len() as u64) as usize];
            self.must_write(fleet, piece).await;
        }
    }

    async fn overwrite_at_once(&mut self, fleet: &Fleet) {
        self.stamps.values_mut().for_each(|stamp| *stamp = self.dice.word());
        let data = self.stamps.values().map(|stamp| self.content(*stamp)).collect::<Vec<_>>().concat();
        assert!(self.change(fleet, 0, Some(&data)).await, "ENOSPC for an overwrite; {}", describe(fleet).await);
    }

    /// Replaces compressed data by incompressible data while it can, and keeps those pieces out of later steps.
    async fn expand(&mut self, fleet: &Fleet) {
        while let Some((piece, stamp)) = self.stamps.pop_last() {
            let data: Vec<u8> = (0..PIECE_BYTES / 8).flat_map(|_| self.dice.word().to_le_bytes()).collect();
            if !self.change(fleet, piece, Some(&data)).await {
                self.stamps.insert(piece, stamp);
                return;
            }
        }
    }

    async fn trim_any(&mut self, fleet: &Fleet) {
        let at = self.dice.below(self.stamps.len() as u64) as usize;
        let piece = *self.stamps.keys().nth(at).expect("a piece");
        self.stamps.remove(&piece);
        self.change(fleet, piece, None).await;
    }

    async fn trim_all(&mut self, fleet: &Fleet) {
        for piece in std::mem::take(&mut self.stamps).into_keys() {
            self.change(fleet, piece, None).await;
        }
    }

    async fn check(&mut self, fleet: &Fleet) {
        let snapshot = self.snapshot.clone().map(|stamps| (format!("{}@s", self.name), stamps));
        for (name, stamps) in snapshot.into_iter().chain([(self.name.clone(), self.stamps.clone())]) {
            let mut client = connect(fleet, &self.home, &name).await;
            for (piece, stamp) in stamps {
                let read = client.read(piece * PIECE_BYTES, PIECE_BYTES).await.expect("nothing is lost");
                assert!(read == self.content(stamp), "{name} is wrong in piece {piece}");
            }
        }
    }

    async fn disconnect(&mut self) {
        if let Some(client) = self.client.take() {
            drop(client.disconnect().await);
        }
    }
}

async fn describe(fleet: &Fleet) -> String {
    let facts = fleet.any().expect("a daemon runs").host.facts().await;
    let devices = facts
        .reports()
        .flat_map(|report| &report.devices)
        .map(|device| format!("{} of {}", device.used, device.capacity));
    let findings = facts.reports().flat_map(|report| &report.findings);
    let volumes = findings.map(|it| {
        format!(
            "{} closed {} {:?}",
            it.volume,
            it.is_last,
            it.space.map(|space| (space.stored_bytes, space.stored_segments, space.live_bytes, space.account))
        )
    });
    devices.chain(volumes).collect::<Vec<_>>().join("\n")
}

/// Checks a pool during an outage.
struct Watch {
    fleet: Arc<Fleet>,
    oracle: Oracle,
    may_wait: bool,
}

impl Watch {
    /// Applies the oracle until health says that guests wait for the end of the outage.
    async fn until_writes_wait(&self) {
        let fleet = &self.fleet;
        while fleet.status().await.problems.iter().all(|it| it.code != HealthCode::WRITES_WAIT_FOR_REDUNDANCY) {
            self.oracle.check(fleet).await;
            fleet.env.sleep(CHECKED_EVERY).await;
        }
        assert!(self.may_wait, "guests wait although their data fits; {}", describe(fleet).await);
    }

    /// Runs the guests' `writes`, and the `end` of the outage if they wait for it.
    async fn during(&self, writes: impl Future<Output = ()>, end: impl Future<Output = ()>) {
        let mut writes = std::pin::pin!(writes);
        tokio::select! {
            biased;
            () = &mut writes => {}
            () = self.until_writes_wait() => drop(futures::join!(end, writes)),
        }
        self.oracle.check(&self.fleet).await;
    }
}

struct Scenario {
    story: Story,
    fleet: Arc<Fleet>,
    disks: Vec<Disk>,
    usable_bytes: u64,
}

impl Scenario {
    fn percent(&self) -> u64 {
        self.disks.iter().map(Disk::needed_bytes).sum::<u64>() * 100 / self.usable_bytes
    }

    async fn create_volumes(&mut self, crowd: Crowd) {
        let fleet = &self.fleet;
        for number in 0..=FILLER + crowd.volumes {
            let (name, home, dice) = (format!("d{number}"), self.story.machine(), Dice::new(self.story.dice.word()));
            fleet.make_volume(&name, if number == RESERVED { RESERVED_PIECES * PIECE_BYTES } else { 1 << 30 }).await;
            self.disks.push(Disk {
                number,
                name,
                home,
                client: None,
                dice,
                stamps: Stamps::new(),
                snapshot: None,
                writes_at_once: number > FILLER && crowd.writes_at_once,
                longest_request: Duration::ZERO,
            });
        }
        fleet.request("POST /v1/policies", json!({ "name": "small", "compress": true })).await;
        fleet.request(&format!("POST /v1/volumes/d{COMPRESSED}/policy"), json!({ "policy": "small" })).await;
        fleet.request(&format!("PATCH /v1/options/volume/d{RESERVED}"), json!({ "space-reservation": "100" })).await;
        self.disks[COMPRESSED].fill(fleet, self.usable_bytes / 10 / PIECE_BYTES).await;
        for disk in &mut self.disks[FILLER + 1..] {
            disk.fill(fleet, crowd.pieces).await;
        }
    }

    async fn fill_to(&mut self, percent: u64) {
        while self.percent() < percent {
            let large = &mut self.disks[LARGE];
            large.must_write(&self.fleet, large.stamps.len() as u64).await;
        }
    }

    /// All guests write at once, unless their host is down.
    async fn overwrite(&mut self, percent: usize) {
        let running = self.disks.iter_mut().filter(|disk| disk.home.daemon().is_some());
        let writes: Vec<_> = running.map(|disk| disk.overwrite(&self.fleet, percent)).collect();
        join_all(writes).await;
        let longest = self.disks.iter_mut().map(|disk| std::mem::take(&mut disk.longest_request)).max();
        self.story.note(|| format!("the longest request took {:.1?}", longest.unwrap_or_default()));
    }

    async fn heal(&self) {
        let keeps_garbage = |machine: &Arc<Machine>| {
            machine.daemon().is_some_and(|daemon| daemon.host.member().group.may_be_outdated())
        };
        let is_healed = || async {
            self.fleet.status().await.pools.iter().all(|pool| pool.survives == Some(1))
                && !self.fleet.machines().iter().any(keeps_garbage)
        };
        self.story.wait_for(HEALED_WITHIN, "redundancy is restored", is_healed).await;
    }

    /// The small volumes of one host are closed with their garbage.
    async fn restart(&mut self) {
        let machine = self.story.machine();
        for disk in &mut self.disks[FILLER + 1..] {
            disk.overwrite(&self.fleet, 150).await;
            disk.disconnect().await;
        }
        self.stop(&machine).await;
        self.fleet.start(&machine).await;
        self.heal().await;
    }

    /// Most of the pool's data then has no owner that could clean or move it.
    async fn close_large(&mut self) {
        let home = Arc::clone(&self.disks[LARGE].home);
        self.disks[LARGE].disconnect().await;
        self.stop(&home).await;
        self.fleet.start(&home).await;
        self.heal().await;
    }

    async fn stop(&mut self, machine: &Machine) {
        let is_killed = self.story.dice.chance(500);
        self.story.note(|| format!("the daemon of {} stops; killed: {is_killed}", machine.name()));
        if is_killed { machine.kill(&self.fleet.executor) } else { machine.close(&self.fleet.executor).await }
    }

    async fn outage(&mut self, percent: usize) {
        let home = Arc::clone(&self.disks[LARGE].home);
        let machine = self.story.other_than(&home);
        let (fleet, watch) = (Arc::clone(&self.fleet), self.watch().await);
        self.stop(&machine).await;
        watch.during(self.overwrite(percent), fleet.start(&machine)).await;
        if self.percent() <= PROTECTED_PERCENT {
            let problems = self.fleet.status().await.problems;
            assert!(
                problems.iter().all(|it| it.code != HealthCode::WRITES_UNPROTECTED),
                "stand-ins fit; {}",
                describe(&self.fleet).await
            );
        }
        if machine.daemon().is_none() {
            self.fleet.start(&machine).await;
        }
        self.overwrite(5).await;
        self.heal().await;
    }

    async fn watch(&self) -> Watch {
        let oracle = Oracle::of(&self.fleet, self.usable_bytes / xsan_types::BLOCK_BYTES).await;
        Watch { fleet: Arc::clone(&self.fleet), oracle, may_wait: self.percent() > UNBLOCKED_PERCENT }
    }

    /// A second host stops before the first returns. What was not written meanwhile must be readable without the second.
    async fn overlapping_outages(&mut self) {
        let (fleet, watch, home) = (Arc::clone(&self.fleet), self.watch().await, Arc::clone(&self.disks[LARGE].home));
        let first = self.story.other_than(&home);
        let second = fleet.hosts().into_iter().find(|it| ![home.number, first.number].contains(&it.number));
        let (second, before) = (second.expect("three hosts"), self.disks[LARGE].stamps.clone());
        self.stop(&first).await;
        // A piece whose write still waits at the end is written again afterwards.
        let (large, mut touched) = (&mut self.disks[LARGE], Vec::new());
        let writes = async {
            for _ in 0..if large.snapshot.is_some() { 0 } else { before.len() / 2 } {
                let piece = large.dice.below(before.len() as u64);
                touched.push(piece);
                large.must_write(&fleet, piece).await;
            }
        };
        tokio::select! {
            biased;
            () = writes => {}
            () = watch.until_writes_wait() => {}
        }
        watch.oracle.check(&fleet).await;
        self.stop(&second).await;
        fleet.start(&first).await;
        let large = &mut self.disks[LARGE];
        let mut reader = connect(&fleet, &home, &large.name).await;
        for (piece, stamp) in before.iter().filter(|(piece, _)| !touched.contains(piece)) {
            let read = fleet.env.timeout(ANSWERED_WITHIN, reader.read(piece * PIECE_BYTES, PIECE_BYTES)).await;
            let is_right = matches!(&read, Some(Ok(bytes)) if *bytes == large.content(*stamp));
            assert!(is_right, "piece {piece} was not written, but needs {}", second.name());
        }
        drop(reader.disconnect().await);
        fleet.start(&second).await;
        if let Some(piece) = touched.pop() {
            large.must_write(&fleet, piece).await;
        }
        self.heal().await;
    }

    /// The large volume's host cannot reach another one, although both reach the leader, and no host relays.
    async fn broken_link(&mut self) {
        let leads = |machine: &Machine| {
            machine.daemon().is_some_and(|daemon| {
                let group = xsan_host::leader::Leader::group(&*daemon.host);
                group.status().borrow().leader == Some(group.replica())
            })
        };
        let home = Arc::clone(&self.disks[LARGE].home);
        let other = self.story.other_than(&home);
        if !leads(&home) && !leads(&other) {
            let watch = self.watch().await;
            self.fleet.cables.break_link(&home.address(), &other.address(), Breakage::Unrelayed);
            watch.during(self.disks[LARGE].overwrite(&self.fleet, 30), async { self.fleet.cables.repair() }).await;
            self.fleet.cables.repair();
            self.heal().await;
        }
    }

    async fn toggle_snapshot(&mut self) {
        let (percent, large) = (self.percent(), &mut self.disks[LARGE]);
        if large.snapshot.take().is_some() {
            return self.fleet.request(&format!("DELETE /v1/volumes/{}/snapshots/s", large.name), json!({})).await;
        }
        self.fleet.request("POST /v1/snapshots", json!({ "volumes": [large.name], "name": "s" })).await;
        large.snapshot = Some(large.stamps.clone());
        for _ in 0..(FULL_PERCENT - 1).saturating_sub(percent) * self.usable_bytes / 100 / PIECE_BYTES {
            let piece = large.dice.below(large.stamps.len() as u64);
            large.must_write(&self.fleet, piece).await;
        }
    }

    /// One guest takes all that it can get. The others go on.
    async fn fill_up(&mut self) {
        let shown = self.fleet.status().await.pools[0].space.free_bytes.unwrap_or(0);
        let filler = &mut self.disks[FILLER];
        while filler.write(&self.fleet, filler.stamps.len() as u64).await {}
        let (written, percent) = (filler.needed_bytes(), self.percent());
        self.story.note(|| format!("ENOSPC at {percent} %, after {written} bytes; {shown} were shown as free"));
        assert!(percent >= FULL_PERCENT, "ENOSPC at {percent} %; {}", describe(&self.fleet).await);
        assert!(written + PIECE_BYTES >= shown, "{shown} bytes were shown as free, and {written} fit");
        self.disks[COMPRESSED].expand(&self.fleet).await;
        self.disks[RESERVED].fill(&self.fleet, RESERVED_PIECES).await;
        self.overwrite(6).await;
        let fleet = &self.fleet;
        let trims: Vec<_> = self.disks[FILLER + 1..].iter_mut().map(|disk| disk.trim_any(fleet)).collect();
        join_all(trims).await;
        self.disks[FILLER].trim_all(&self.fleet).await;
    }

    /// Stand-ins are waived, and then trims make the data fit with them. The garbage is scattered, so the devices stay full.
    async fn shrink_in_outage(&mut self) {
        if self.disks[LARGE].snapshot.is_some() {
            self.toggle_snapshot().await;
        }
        let (home, trimmed) = (Arc::clone(&self.disks[LARGE].home), Arc::clone(&self.disks[FILLER].home));
        // Only a new owner can free what that host has just trimmed.
        let machine = if trimmed.number == home.number { self.story.other_than(&home) } else { trimmed };
        while self.percent() > WAIVED_PERCENT && self.disks[LARGE].stamps.len() > 1 {
            self.disks[LARGE].trim_any(&self.fleet).await;
        }
        self.stop(&machine).await;
        self.disks[LARGE].overwrite(&self.fleet, 50).await;
        let longest = self.disks[LARGE].longest_request;
        self.story.note(|| format!("the longest request took {longest:.1?}"));
        while self.percent() > RESTORED_PERCENT && self.disks[LARGE].stamps.len() > 1 {
            self.disks[LARGE].trim_any(&self.fleet).await;
        }
        let began = self.fleet.env.now();
        while self.percent() <= RESTORED_PERCENT
            && self.fleet.status().await.problems.iter().any(|it| it.code == HealthCode::WRITES_UNPROTECTED)
        {
            assert!(
                self.fleet.env.now().since(began) < HEALED_WITHIN,
                "stand-ins fit; {}",
                describe(&self.fleet).await
            );
            self.disks[LARGE].overwrite(&self.fleet, 2).await;
            self.fleet.env.sleep(Duration::from_secs(2)).await;
        }
        let waited = self.fleet.env.now().since(began);
        self.story.note(|| format!("at {} %, after {waited:.0?}", self.percent()));
        self.fleet.start(&machine).await;
        self.heal().await;
    }
}

pub(super) async fn run(story: Story, seed: u64, faults: u64) {
    let fleet = Arc::clone(&story.fleet);
    let status = fleet.status().await;
    let usable_bytes =
        status.pools.iter().find(|pool| pool.name == POOL).and_then(|pool| pool.space.usable_bytes).expect("a pool");
    let mut scenario = Scenario { story, fleet: Arc::clone(&fleet), disks: Vec::new(), usable_bytes };
    scenario.create_volumes(Crowd::of(seed)).await;
    if scenario.story.dice.chance(300) {
        scenario.fill_to(PROTECTED_PERCENT).await;
        scenario.overwrite(200).await;
        scenario.outage(200).await;
    }
    let percent = scenario.story.dice.between(60, FULL_PERCENT - 2);
    scenario.fill_to(percent).await;
    scenario.overwrite(40).await;
    for _ in 0..faults / FAULTS_PER_ROUND {
        let kind = scenario.story.dice.below(6);
        scenario.story.note(|| format!("round of kind {kind} at {} %", scenario.percent()));
        match kind {
            0 => scenario.outage(30).await,
            1 => scenario.broken_link().await,
            2 => scenario.restart().await,
            3 => scenario.overlapping_outages().await,
            _ => {
                scenario.toggle_snapshot().await;
                scenario.overwrite(20).await;
            }
        }
    }
    if scenario.story.dice.chance(400) {
        scenario.close_large().await;
    }
    scenario.fill_up().await;
    if seed & SHRINKS_BIT != 0 {
        scenario.shrink_in_outage().await;
    }
    for disk in &mut scenario.disks {
        disk.check(&fleet).await;
    }
}
