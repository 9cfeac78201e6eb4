//! Two clusters replicate a group, while their daemons are killed and their link is cut, also during failovers
//! (docs/design/replication.md). Every recovery point must be a state that the group has had.

mod flaws;
mod steps;

pub use flaws::simulate_site_flaws;
pub use steps::simulate_site_step;

use super::LIMITS;
use super::beyond::recovery::recover_as;
use super::fleet::{Fleet, HOSTS};
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, Report, run_one};
use raft_meta::{Authority, Command};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ReplicationInfo, ReplicationRole, Severity};
use xsan_env::Mutex;
use xsan_gateway::nbd::proto::command;

const VOLUMES: [&str; 2] = ["data", "log"];
const BLOCKS: usize = 48;
const BLOCK: usize = 4096;
const GROUP: &str = "/v1/replication/groups/db";
const NAMES: [&str; 2] = ["east", "west"];
const WITHIN: Duration = Duration::from_secs(400);
const ATTEMPT_FOR: Duration = Duration::from_secs(20);
const RETRY_AFTER: Duration = Duration::from_millis(300);

/// The number of the last write to each block of each volume; 0 for zeroes.
type Image = [[u64; BLOCKS]; 2];

struct Sites {
    fleets: [Arc<Fleet>; 2],
    /// Every state that the group has had, and the number of writes.
    history: Mutex<(BTreeSet<Image>, u64)>,
    /// The snapshots that were verified, by site and name.
    verified: Mutex<BTreeSet<(usize, String)>>,
    /// Counts the frames between the sites.
    frames: steps::Counter,
}

/// Runs `options.faults` events.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate_sites(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let sites = Box::pin(Sites::paired(&executor, &mut dice, true)).await;
        let (mut primary, mut image) = (0, [[0; BLOCKS]; 2]);
        for event in 0..options.faults {
            let faults = Dice::new(dice.word());
            let kind = (seed.wrapping_add(event)) % 3;
            sites.during_faults(faults, Box::pin(sites.happen(kind, &mut primary, &mut image, &mut dice))).await;
            Box::pin(sites.catch_up(primary, &image)).await;
            if event > 0 && dice.chance(400) {
                let recovered = sites.recover(dice.below(2) as usize, Duration::from_millis(dice.below(2_000)));
                futures::join!(Box::pin(recovered), Box::pin(sites.write(primary, &mut image, &mut dice)));
                Box::pin(sites.write(primary, &mut image, &mut dice)).await;
                Box::pin(sites.catch_up(primary, &image)).await;
            }
        }
        sites.report()
    })
}

fn addresses(site: usize) -> Vec<String> {
    (1..=HOSTS).map(|host| format!("{}{host}:7400", NAMES[site])).collect()
}

fn new_authority(fleet: &Fleet) -> Authority {
    let ca = xsan_wire::Ca::new(fleet.view().cluster).expect("a CA");
    Authority { certificate: ca.certificate_pem().to_owned(), key: ca.key_pem() }
}

impl Sites {
    async fn paired(executor: &Executor, dice: &mut Dice, may_encrypt: bool) -> Self {
        let fleets = [Fleet::site(executor, dice, 0).await, Fleet::site(executor, dice, 1).await];
        let history = Mutex::new(([[[0; BLOCKS]; 2]].into(), 0));
        let sites = Self { fleets, history, verified: Mutex::default(), frames: steps::Counter::default() };
        Box::pin(sites.pair(dice.chance(300) && may_encrypt)).await;
        sites
    }

    fn report(&self) -> Report {
        let writes = self.history.lock().1;
        Report { writes, reads: self.verified.lock().len() as u64, ..self.fleets[0].report() }
    }

    fn note(&self, event: &str) {
        self.fleets[0].executor.note(|| event.to_owned());
    }

    fn fail(&self, why: String) {
        self.fleets[0].executor.fail(why);
    }

    /// Repeats `attempt` until it succeeds.
    async fn until<T, F: Future<Output = Result<T, String>>>(&self, what: &str, attempt: impl Fn() -> F) -> T {
        let env = &self.fleets[0].env;
        let began = env.now();
        loop {
            let cause = match env.timeout(ATTEMPT_FOR, attempt()).await {
                Some(Ok(done)) => return done,
                Some(Err(cause)) => cause,
                None => "no answer".to_owned(),
            };
            if env.now().since(began) > WITHIN {
                self.fail(format!("{what} does not succeed within {WITHIN:?}: {cause}"));
                return pending().await;
            }
            env.sleep(RETRY_AFTER).await;
        }
    }

    async fn call<T: DeserializeOwned>(&self, site: usize, route: &str, body: Value) -> T {
        let attempt = || async {
            let daemon = self.fleets[site].any().ok_or("no daemon runs")?;
            daemon.call(route, &body).await.map_err(|error| error.message)
        };
        self.until(&format!("{route} at {}", NAMES[site]), attempt).await
    }

    async fn group_until(&self, site: usize, what: &str, test: impl Fn(&ReplicationInfo) -> bool) -> ReplicationInfo {
        let attempt = || async {
            let daemon = self.fleets[site].any().ok_or("no daemon runs")?;
            let group = daemon.call(&format!("GET {GROUP}"), &json!({})).await.map_err(|error| error.message)?;
            if test(&group) { Ok(group) } else { Err(format!("{group:?}")) }
        };
        self.until(&format!("{what} at {}", NAMES[site]), attempt).await
    }

    async fn pair(&self, is_encrypted: bool) {
        for (site, fleet) in self.fleets.iter().enumerate() {
            fleet.command(Command::SetAuthority(new_authority(fleet))).await;
            for (machine, address) in fleet.machines().into_iter().zip(addresses(site)) {
                let listener = self.fleets[1 - site].cables.listen(&address);
                let frames = self.frames.clone();
                drop(fleet.env.spawn("site port", async move {
                    while let Ok(stream) = listener.accept().await {
                        let Some(daemon) = machine.daemon() else { continue };
                        let frames = frames.clone();
                        drop(daemon.env.clone().spawn("site handshake", async move {
                            let Some(key) = daemon.host.sites().key() else { return };
                            key.accept(&daemon.env, stream)
                                .await
                                .into_iter()
                                .for_each(|it| daemon.host.sites().serve(frames.watch(it)));
                        }));
                    }
                }));
            }
        }
        for name in VOLUMES {
            // Large enough for long runs of holes.
            self.call::<Value>(
                0,
                "POST /v1/volumes",
                json!({ "name": name, "size": 8 << 20, "encrypt": is_encrypted }),
            )
            .await;
        }
        self.invite().await;
        let group = json!({ "name": "db", "peer": NAMES[1], "settings": { "volumes": VOLUMES, "every_seconds": 1 } });
        self.call::<Value>(0, "POST /v1/replication/groups", group).await;
        self.group_until(1, "the first copy", |group| !group.points.is_empty()).await;
    }

    async fn invite(&self) {
        let invited: Value = self
            .call(0, "POST /v1/replication/invitations", json!({ "name": NAMES[1], "addresses": addresses(0) }))
            .await;
        let accept = json!({ "name": NAMES[0], "invitation": invited["invitation"], "addresses": addresses(1) });
        self.call::<Value>(1, "POST /v1/replication/peers", accept).await;
    }

    /// All system disks of a site are lost after a while, and it is recovered from its data disks.
    async fn recover(&self, site: usize, after: Duration) {
        let fleet = &self.fleets[site];
        fleet.env.sleep(after).await;
        self.note(&format!("{} is recovered from its disks", NAMES[site]));
        let authority = new_authority(fleet);
        for machine in fleet.machines() {
            machine.kill(&fleet.executor);
            machine.lose_system_disk();
        }
        recover_as(fleet, authority).await;
        self.group_until(1 - site, "the report of another key", |group| group.peer_role.is_none()).await;
        self.invite().await;
        // The copy of the metadata may have been outdated. The checks of the data still apply afterwards.
        for volume in fleet.status().await.volumes.iter().filter(|volume| volume.suspect.is_some()) {
            self.call::<Value>(site, &format!("DELETE /v1/volumes/{}/suspect", volume.name), json!({})).await;
        }
        self.until("the repair after a recovery", || self.is_intact(site)).await;
    }

    async fn is_intact(&self, site: usize) -> Result<(), String> {
        let problems = self.fleets[site].status().await.problems;
        let problem = problems
            .into_iter()
            .find(|it| !it.code.as_str().starts_with("REPLICATION_") && it.severity != Severity::Info);
        problem.map_or(Ok(()), |problem| Err(problem.message))
    }

    /// At most one daemon of each site is offline at a time.
    async fn during_faults(&self, mut dice: Dice, work: impl Future<Output = ()>) {
        let is_done = std::sync::atomic::AtomicBool::new(false);
        let runs = || !is_done.load(std::sync::atomic::Ordering::Relaxed);
        let faults = |site: usize, mut dice: Dice| async move {
            let fleet = &self.fleets[site];
            while runs() {
                fleet.env.sleep(Duration::from_millis(dice.below(6_000))).await;
                let (machine, outage) =
                    (&fleet.machines()[dice.below(HOSTS) as usize], Duration::from_millis(dice.skewed(12_000)));
                let kind = dice.below(4);
                self.note(&format!("fault {kind} at {} of {} for {outage:?}", machine.name(), NAMES[site]));
                match kind {
                    0 => machine.kill(&fleet.executor),
                    1 => machine.power_off(&fleet.executor, &mut dice),
                    2 => fleet.cables.cut(&machine.address()),
                    _ => addresses(1 - site).iter().for_each(|address| fleet.cables.cut(address)),
                }
                fleet.env.sleep(outage).await;
                fleet.cables.repair();
                if kind < 2 {
                    fleet.start(machine).await;
                }
                fleet.env.sleep(Duration::from_secs(2)).await;
                self.until("the repair after a fault", || self.is_intact(site)).await;
            }
        };
        let work = async {
            work.await;
            is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        };
        futures::join!(work, Box::pin(faults(0, Dice::new(dice.word()))), Box::pin(faults(1, Dice::new(dice.word()))));
    }

    /// Writes to the volumes in turns, so that a point shows whether they were cut at one instant.
    async fn write(&self, site: usize, image: &mut Image, dice: &mut Dice) {
        self.write_blocks(site, image, dice.between(4, 30), dice).await;
    }

    async fn write_blocks(&self, site: usize, image: &mut Image, count: u64, dice: &mut Dice) {
        for _ in 0..count {
            let (number, block, is_trim) =
                (self.history.lock().1 + 1, dice.below(BLOCKS as u64) as usize, dice.chance(150));
            let volume = (number % 2) as usize;
            image[volume][block] = if is_trim { 0 } else { number };
            self.history.lock().0.insert(*image);
            self.history.lock().1 = number;
            let (data, offset) = (number.to_le_bytes().repeat(BLOCK / 8), (block * BLOCK) as u64);
            let host = Mutex::new(Dice::new(dice.word()));
            let attempt = || async {
                let machine = host.lock().below(HOSTS) as usize;
                let daemon = self.fleets[site].machines()[machine].daemon().ok_or("it is down")?;
                let mut client = daemon.open(VOLUMES[volume]).await?;
                let written = if is_trim {
                    client.command(command::TRIM, offset, BLOCK as u64, 0).await
                } else {
                    client.write(offset, &data, 0).await
                };
                let flushed = written.and(client.flush().await).map_err(|error| error.to_string());
                drop(client.disconnect().await);
                flushed
            };
            self.until("a write", attempt).await;
            self.fleets[site].env.sleep(Duration::from_millis(dice.skewed(1_000))).await;
        }
    }

    /// The content of the volumes, or of their snapshots.
    async fn read(&self, site: usize, snapshot: Option<&str>) -> Result<Image, String> {
        let (daemon, mut image) = (self.fleets[site].any().ok_or("no daemon runs")?, [[0; BLOCKS]; 2]);
        for (volume, stamps) in VOLUMES.iter().zip(&mut image) {
            let mut client = daemon.open(&snapshot.map_or(volume.to_string(), |it| format!("{volume}@{it}"))).await?;
            let bytes = client.read(0, (BLOCKS * BLOCK) as u64).await.map_err(|error| error.to_string())?;
            drop(client.disconnect().await);
            for (block, stamp) in bytes.chunks(BLOCK).zip(stamps) {
                *stamp = u64::from_le_bytes(block[..8].try_into().expect("eight bytes"));
                if *block != stamp.to_le_bytes().repeat(BLOCK / 8) {
                    self.fail(format!("{volume} at {} has a block that was never written", NAMES[site]));
                }
            }
        }
        Ok(image)
    }

    async fn promote(&self, site: usize, force: bool) -> Image {
        self.call::<Value>(site, &format!("POST {GROUP}/promote"), json!({ "force": force })).await;
        self.group_until(site, "the promotion", |group| group.role == ReplicationRole::Primary).await;
        self.until("a read", || self.read(site, None)).await
    }

    async fn happen(&self, kind: u64, primary: &mut usize, image: &mut Image, dice: &mut Dice) {
        let (old, new) = (*primary, 1 - *primary);
        self.write(old, image, dice).await;
        match kind {
            0 => return self.write(old, image, dice).await,
            1 => self.fail_over_as_planned(old, image).await,
            _ => {
                let mut diverged = std::mem::replace(image, self.force(new).await);
                self.write(new, image, dice).await;
                self.write(old, &mut diverged, dice).await;
                self.follow_again(old, &diverged).await;
            }
        }
        *primary = new;
        self.write(new, image, dice).await;
    }

    async fn fail_over_as_planned(&self, old: usize, image: &Image) {
        self.note("a planned failover");
        self.call::<Value>(old, &format!("POST {GROUP}/demote"), json!({})).await;
        if self.promote(1 - old, false).await != *image {
            self.fail("a planned failover has lost a write".to_owned());
        }
    }

    async fn force(&self, site: usize) -> Image {
        self.note("a forced failover");
        let image = self.promote(site, true).await;
        if !self.history.lock().0.contains(&image) {
            self.fail("a forced failover gives a state that the group never had".to_owned());
        }
        image
    }

    /// Demotes the former primary after a forced failover.
    async fn follow_again(&self, old: usize, diverged: &Image) {
        let has_two = |group: &ReplicationInfo| group.peer_role == Some(ReplicationRole::Primary);
        let before = self.group_until(old, "the report of two primaries", has_two).await.diverged;
        self.call::<Value>(old, &format!("POST {GROUP}/demote"), json!({})).await;
        let after = self.group_until(old, "the snapshot of what diverged", |it| it.diverged.len() > before.len()).await;
        let kept = after.diverged.iter().find(|it| !before.contains(it)).and_then(|it| it.split_once('@'));
        if self.until("a read", || self.read(old, kept.map(|(_, name)| name))).await != *diverged {
            self.fail("writes that diverged are lost".to_owned());
        }
    }

    /// Waits until the replica has `image`, and verifies all points of both sites.
    async fn catch_up(&self, primary: usize, image: &Image) {
        let attempt = || async {
            let group = self.group_until(1 - primary, "a point", |group| !group.points.is_empty()).await;
            let newest = self.read(1 - primary, group.points.last().map(|point| point.name.as_str())).await?;
            if newest == *image { Ok(()) } else { Err(format!("{group:?}")) }
        };
        self.until("the replication of the last write", attempt).await;
        for (site, name) in NAMES.iter().enumerate() {
            for point in self.group_until(site, "a list", |_| true).await.points {
                if !self.verified.lock().insert((site, point.name.clone())) {
                    continue;
                }
                // A point may expire meanwhile.
                if self.read(site, Some(&point.name)).await.is_ok_and(|image| !self.history.lock().0.contains(&image)) {
                    self.fail(format!("{} at {name} is a state that the group never had", point.name));
                }
            }
        }
    }
}
