//! Guests that a hypervisor defines are edited, renamed, stopped and migrated, while hosts fail and schedules of all guests run
//! (docs/design/guests.md).

use super::LIMITS;
use super::backups::SHARED;
use super::fleet::Fleet;
use super::machine::{Daemon, Machine, Role};
use super::story::Story;
use crate::executor::{Dice, Executor};
use crate::run::{Failure, Options, Report, run_one};
use crate::world::Tally;
use futures::future::join_all;
use lsm_block::Piece;
use raft_meta::MetaState;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_api::{ApiError, Coverage, PointConsistency, Protection};
use xsan_backup::{Consistency, GuestFile};
use xsan_backup_client::{Guest, GuestVolume};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::guests::GuestId;
use xsan_cluster::points::{Point, PointKey, is_state_volume};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex, Stream};
use xsan_gateway::client::{Client, Connect};
use xsan_scheduler::{Hypervisor, Pending};
use xsan_types::{BLOCK_BYTES, ErrorKind, Scheme};

const GUESTS: usize = 2;
const TARGETS: [&str; 3] = ["vda", "vdb", "vdc"];
const EVERY_SECONDS: u32 = 60;
/// The longest pauses between two actions of a guest, and between two points that a user requests.
const ACTION_MS: u64 = 3_000;
const REQUEST_MS: u64 = 12_000;
/// Longer than a state volume may keep a write waiting.
const FULL_FOR: Duration = Duration::from_secs(45);
const RETRY_AFTER: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(100);
const SETTLES_WITHIN: Duration = Duration::from_secs(400);

/// What a guest has at one time. Each number only rises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Instant {
    /// The last write that it has sent to each of its first two disks. It sends one at a time.
    writes: [u64; 2],
    edits: u64,
    renames: u64,
    /// The content of its UEFI variables and its TPM.
    files: u64,
}

#[derive(Default)]
struct Domain {
    number: usize,
    host: u64,
    /// A migration has defined it there, paused.
    target: Option<u64>,
    is_running: bool,
    disks: usize,
    now: Instant,
    past: Vec<Instant>,
}

fn volume_name(number: usize, target: &str) -> String {
    format!("guest{number}-{target}")
}

fn uuid(number: usize) -> String {
    format!("00000000-0000-4000-8000-{number:012}")
}

impl Domain {
    fn name(&self, at: &Instant) -> String {
        format!("guest{}-{}", self.number, at.renames)
    }

    fn definition(&self, at: &Instant) -> String {
        format!(
            "<domain><name>{}</name><uuid>{}</uuid><title>{}</title><os firmware='efi'/></domain>",
            self.name(at),
            uuid(self.number),
            at.edits
        )
    }

    fn is_on(&self, host: u64) -> bool {
        self.host == host || self.target == Some(host)
    }

    fn describe(&self, view: &MetaState, host: u64, with_files: bool) -> Guest {
        let disk = |target: &&str| {
            let name = volume_name(self.number, target);
            GuestVolume { target: (*target).to_owned(), id: view.volume_named(&name).expect("a volume").id, name }
        };
        let file = |name: &str| GuestFile { name: name.into(), size: 8, content: self.now.files.to_le_bytes().into() };
        Guest {
            name: self.name(&self.now),
            definition: self.definition(&self.now),
            volumes: TARGETS[..self.disks].iter().map(disk).collect(),
            is_active: self.is_running,
            is_paused: self.target == Some(host),
            has_tpm: true,
            files: if with_files { ["nvram", "tpm/state"].map(file).into() } else { Vec::new() },
            ..Guest::default()
        }
    }
}

/// The guests of all hosts. Without any, the hosts have no hypervisor.
#[derive(Default)]
pub(super) struct Domains {
    all: Mutex<Vec<Domain>>,
    /// The points whose content was compared.
    checked: Mutex<BTreeSet<(GuestId, String)>>,
}

/// The state in a point.
struct Stored<'a> {
    definition: &'a str,
    files: Vec<&'a [u8]>,
    is_shut_off: bool,
}

impl Domains {
    fn change(&self, number: usize, change: impl FnOnce(&mut Domain)) {
        let domain = &mut self.all.lock()[number];
        domain.past.push(domain.now);
        change(domain);
    }

    fn name(&self, number: usize) -> String {
        let domain = &self.all.lock()[number];
        domain.name(&domain.now)
    }

    /// Panics unless a guest has had the content of these snapshots and the stored state at one instant. It returns `None` if they
    /// cannot be read.
    async fn check(&self, daemon: &Daemon, id: GuestId, snapshot: &str, stored: Option<Stored<'_>>) -> Option<()> {
        let number = (0..GUESTS).find(|number| GuestId::of(&uuid(*number)) == id).expect("a guest");
        let mut writes = [0; 2];
        for (write, target) in writes.iter_mut().zip(TARGETS) {
            let volume = daemon.host.view().volume_named(&volume_name(number, target))?.id;
            let source = daemon.host.volumes().read_snapshot(volume, snapshot).await.ok()?;
            if let Some(Piece::Data(data)) = source.read(0, BLOCK_BYTES).await.ok()?.first() {
                *write = u64::from_le_bytes(*data.first_chunk().expect("a block"));
            }
        }
        let domain = &self.all.lock()[number];
        let instants = || domain.past.iter().chain([&domain.now]);
        let has_state = |at: &Instant, stored: &Stored| {
            let has_files = |it: &Instant| stored.files == [it.files.to_le_bytes(); 2];
            // The files of a running guest are read just before or after its snapshots.
            let is_near = |it: &Instant| !stored.is_shut_off && (it.edits, it.renames) == (at.edits, at.renames);
            domain.definition(at) == stored.definition
                && (has_files(at) || instants().any(|it| is_near(it) && has_files(it)))
        };
        let was_so = instants().any(|at| at.writes == writes && stored.as_ref().is_none_or(|it| has_state(at, it)));
        let state = stored.map(|it| (it.definition, it.files));
        assert!(was_so, "guest {number} never was as in {snapshot}: writes {writes:?}, state {state:?}");
        self.checked.lock().insert((id, snapshot.to_owned()));
        Some(())
    }

    /// Checks the state that a backup gets against the snapshots of its disks.
    pub(super) async fn check_backup(&self, daemon: &Daemon, snapshot: &str, guest: &Guest, consistency: Consistency) {
        let files = guest.files.iter().map(|file| &file.content[..]).collect();
        let stored = Stored { definition: &guest.definition, files, is_shut_off: consistency == Consistency::ShutOff };
        self.check(daemon, GuestId::of(&guest.identity()), snapshot, Some(stored)).await;
    }

    async fn check_point(&self, daemon: &Daemon, id: GuestId, point: &Point) -> Option<()> {
        let state = match point.state_volume(&daemon.host.view()).filter(|_| point.has_definition) {
            Some(volume) => Some(daemon.host.scheduler()?.read_state(volume, Some(&point.name)).await.ok()?),
            None => None,
        };
        let state = state.map(|state| state.shown(Vec::new()));
        let stored = state.as_ref().map(|state| Stored {
            definition: &state.definition,
            files: state.files.iter().map(|file| &file.content[..]).collect(),
            is_shut_off: point.consistency == PointConsistency::ShutOff,
        });
        assert_eq!(stored.is_some(), point.has_definition, "the state of {point:?} is gone");
        self.check(daemon, id, &point.name, stored).await
    }
}

/// The hypervisor of one host.
#[derive(Clone)]
pub(super) struct Libvirt {
    pub domains: Arc<Domains>,
    pub host: u64,
    pub env: Env,
}

impl Libvirt {
    /// Guests change while a command runs.
    async fn delay(&self) {
        self.env.sleep(Duration::from_millis(self.env.random() % 300)).await;
    }

    fn with<T>(&self, name: &str, read: impl FnOnce(&Domain) -> T) -> Result<T, ApiError> {
        let all = self.domains.all.lock();
        let domain = all.iter().find(|it| it.is_on(self.host) && it.name(&it.now) == name);
        domain.map(read).ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("there is no guest {name}"), ""))
    }
}

impl Hypervisor for Libvirt {
    fn stamp(&self) -> BoxFuture<'_, Option<u64>> {
        let all = self.domains.all.lock();
        let own = all.iter().filter(|it| it.is_on(self.host));
        let own = Vec::from_iter(own.map(|it| (it.definition(&it.now), it.disks, it.target, it.is_running)));
        Box::pin(std::future::ready((!all.is_empty()).then(|| GuestId::of(&format!("{own:?}")).0)))
    }

    fn list(&self) -> Pending<'_, Option<Vec<String>>> {
        let all = self.domains.all.lock();
        let names = all.iter().filter(|it| it.is_on(self.host)).map(|it| it.name(&it.now));
        Box::pin(std::future::ready(Ok((!all.is_empty()).then(|| names.collect()))))
    }

    fn describe(
        &self,
        view: Arc<MetaState>,
        names: Vec<String>,
        with_files: bool,
    ) -> Pending<'_, Vec<Result<Guest, ApiError>>> {
        Box::pin(async move {
            self.delay().await;
            Ok(names.iter().map(|name| self.with(name, |it| it.describe(&view, self.host, with_files))).collect())
        })
    }

    fn while_frozen<'a>(&'a self, guest: &'a ScheduledGuest, snapshots: Pending<'a, ()>) -> Pending<'a, Consistency> {
        Box::pin(async move {
            self.delay().await;
            let was_running = self.with(&guest.domain, |it| it.is_running)?;
            snapshots.await?;
            let is_running = self.with(&guest.domain, |it| it.is_running)?;
            Ok(if was_running || is_running { Consistency::Crash } else { Consistency::ShutOff })
        })
    }
}

/// The life of a guest. It outlasts a failure of its host, and repeats each write until that succeeds.
struct Life {
    story: Story,
    number: usize,
    home: Arc<Machine>,
    clients: [Option<Client<Stream>>; 2],
}

impl Life {
    fn change(&self, change: impl FnOnce(&mut Domain)) {
        self.story.fleet.domains.change(self.number, change);
    }

    async fn pause(&mut self) {
        self.story.fleet.env.sleep(Duration::from_millis(self.story.dice.skewed(ACTION_MS))).await;
    }

    async fn write(&mut self, disk: usize) {
        let (name, mut block) = (volume_name(self.number, TARGETS[disk]), vec![0; BLOCK_BYTES as usize]);
        self.change(|it| {
            it.now.writes[disk] += 1;
            block[..8].copy_from_slice(&it.now.writes[disk].to_le_bytes());
        });
        loop {
            let client = &mut self.clients[disk];
            if let Some(stream) = client.is_none().then(|| self.home.connect(&name)).flatten() {
                *client = Client::connect(stream, &Connect::to(&name)).await.ok();
            }
            if let Some(open) = client
                && open.write(0, &block, 0).await.is_ok()
            {
                return Tally::count(&self.story.fleet.tally.writes);
            }
            *client = None;
            self.story.fleet.env.sleep(RETRY_AFTER).await;
        }
    }

    async fn close(&mut self) {
        for client in self.clients.iter_mut().filter_map(Option::take) {
            drop(client.disconnect().await);
        }
    }

    async fn stop(&mut self) {
        self.close().await;
        self.change(|it| it.is_running = false);
    }

    async fn act(&mut self) {
        self.pause().await;
        match self.story.dice.below(20) {
            0 => self.change(|it| it.now.edits += 1),
            1 => self.change(|it| it.now.files += 1),
            2 => {
                let target = self.story.other_than(&self.home);
                self.story.note(|| format!("guest {} migrates to {}", self.number, target.name()));
                self.change(|it| it.target = Some(target.number));
                self.pause().await;
                self.close().await;
                self.change(|it| (it.host, it.target) = (target.number, None));
                self.home = target;
            }
            3 | 4 => {
                self.stop().await;
                let is_renamed = self.story.dice.chance(300);
                self.change(|it| it.now.renames += u64::from(is_renamed));
                self.story.fleet.env.sleep(Duration::from_millis(self.story.dice.below(REQUEST_MS))).await;
                self.change(|it| (it.is_running, it.now.files) = (true, it.now.files + 1));
            }
            _ => {}
        }
        self.write(0).await;
        self.write(1).await;
    }
}

/// Runs one seed. Of `options`, it uses only the number of faults and whether events are printed.
///
/// # Errors
/// A point is not of one instant, a guest stays unprotected, or a pin or a state volume is left; as [`super::simulate_daemons`].
pub fn simulate_guests(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| Box::pin(run(executor, seed, options.faults)))
}

async fn run(executor: Executor, seed: u64, faults: u64) -> Report {
    let (mut dice, options) = (Dice::new(seed), Options { snapshots: true, ..Options::default() });
    let scheme = Scheme::rs(2, 1).expect("a scheme");
    let fleet = Fleet::with_roles(&executor, &mut dice, options, &[Role::Host; 4], scheme).await;
    fleet.seat_guest(0).await;
    let (mut story, mut lives) = (Story::new(&fleet, dice), Vec::new());
    for number in 0..GUESTS {
        for target in TARGETS {
            fleet.make_volume(&volume_name(number, target), 1 << 20).await;
        }
        lives.push(Life { number, home: story.host(), story: story.fork(), clients: [None, None] });
    }
    let domain =
        |it: &Life| Domain { number: it.number, host: it.home.number, is_running: true, disks: 2, ..Domain::default() };
    fleet.domains.all.lock().extend(lives.iter().map(domain));
    let rule = json!({ "every_seconds": EVERY_SECONDS, "keep": 2 });
    fleet.request("POST /v1/snapshot-schedules", json!({ "all_guests": true, "rule": rule })).await;
    let backups = json!({ "all_guests": true, "place": SHARED, "every_seconds": EVERY_SECONDS, "allow_plain": true });
    fleet.request("POST /v1/backup-schedules/all", backups).await;

    let (has_ended, user) = (AtomicBool::new(false), story.fork());
    let has_ended = &has_ended;
    let living = join_all(lives.iter_mut().map(|life| async move {
        while !has_ended.load(Ordering::Relaxed) {
            life.act().await;
        }
    }));
    let failing = async {
        Box::pin(inject(&mut story, faults)).await;
        has_ended.store(true, Ordering::Relaxed);
    };
    tokio::select! {
        biased;
        _ = futures::future::join(failing, living) => {}
        () = request_points(user) => {}
    }
    // The rest takes minutes, in which that guest would only cost CPU time.
    fleet.seats()[0].pause().await;
    let ended_millis = fleet.env.wall_millis();
    // The points of users appear as a plan without a name, which nothing renews.
    let is_current = |it: &Coverage| it.plan.is_empty() || it.gaps.is_empty() && it.point_millis > Some(ended_millis);
    let are_protected = || async {
        let guests = fleet.status().await.guests;
        let is_protected = |number| {
            let found = guests.iter().find(|it| it.name == fleet.domains.name(number));
            found.is_some_and(|it| it.protection == Protection::Protected && it.plans.iter().all(is_current))
        };
        fleet.env.sleep(RETRY_AFTER).await;
        guests.len() == GUESTS && (0..GUESTS).all(is_protected)
    };
    story.wait_for(SETTLES_WITHIN, "all guests are protected by new points", are_protected).await;
    fleet.request("POST /v1/snapshot-schedules", json!({ "all_guests": true, "rule": { "every_seconds": 0 } })).await;
    fleet.request("DELETE /v1/backup-schedules/all", json!({})).await;
    // Runs and requests that have begun still end.
    fleet.env.sleep(ANSWERS_WITHIN / 4).await;
    story.wait_for(SETTLES_WITHIN, "all points can be read", || check_points(&fleet)).await;
    Box::pin(rollback_is_undone(&mut lives[0])).await;
    Box::pin(nothing_is_left(&story)).await;
    Report { reads: fleet.domains.checked.lock().len() as u64, ..fleet.report() }
}

async fn inject(story: &mut Story, faults: u64) {
    let (fleet, full_at) = (Arc::clone(&story.fleet), story.dice.below(2 * faults.max(1)));
    for fault in 0..faults {
        story.tell(1).await;
        check_points(&fleet).await;
        if fault == full_at {
            story.note(|| "all disks are full".to_owned());
            // That guest tolerates no error.
            story.pause_guests().await;
            fleet.machines().iter().for_each(|machine| machine.storage.fill());
            fleet.env.sleep(FULL_FOR).await;
            fleet.machines().iter().for_each(|machine| machine.storage.repair());
            story.wait_for(SETTLES_WITHIN, "the disks return", || async { fleet.lacks().is_none() }).await;
            fleet.seats().iter().for_each(|seat| seat.boot(&fleet, seat.home()));
        }
    }
}

/// A user requests far more points than the schedules create, so most faults meet one.
async fn request_points(mut story: Story) {
    loop {
        story.fleet.env.sleep(Duration::from_millis(story.dice.below(REQUEST_MS))).await;
        let name = story.fleet.domains.name(story.dice.below(GUESTS as u64) as usize);
        let (Some(daemon), route) = (story.host().daemon(), format!("POST /v1/guests/{name}/points")) else { continue };
        let created = story.fleet.env.timeout(ANSWERS_WITHIN, daemon.call::<Value>(&route, &json!({}))).await;
        story.note(|| format!("{route}: {created:?}"));
    }
}

/// Checks the points that are new, and returns whether all could be read.
async fn check_points(fleet: &Fleet) -> bool {
    let (daemon, mut has_read_all) = (fleet.any().expect("a daemon runs"), true);
    for (key, point) in Point::local(&daemon.host.view(), None) {
        let id = key.subject().expect("a guest");
        if !point.is_pending() && !fleet.domains.checked.lock().contains(&(id, point.name.clone())) {
            let checked = fleet.env.timeout(ANSWERS_WITHIN, fleet.domains.check_point(&daemon, id, &point)).await;
            has_read_all &= checked.flatten().is_some();
        }
    }
    has_read_all
}

/// An interrupted rollback can be undone, although the guest has got a disk since its target.
async fn rollback_is_undone(life: &mut Life) {
    let fleet = Arc::clone(&life.story.fleet);
    let (daemon, guest) = (fleet.any().expect("a daemon runs"), format!("POST /v1/guests/{}", fleet.domains.name(0)));
    let call = async |route: &str, body: Value| {
        daemon.call::<Value>(&format!("{guest}/{route}"), &body).await.unwrap_or_else(|it| panic!("{route}: {it:?}"))
    };
    call("points", json!({ "name": "target" })).await;
    life.write(0).await;
    life.stop().await;
    life.change(|it| (it.disks, it.now.edits) = (3, it.now.edits + 1));
    let before = call("rollback", json!({ "point": "target" })).await["before"].clone();
    assert!(daemon.open(&volume_name(0, TARGETS[2])).await.is_err(), "a disk opens during a rollback");
    let (serving, disks) = (daemon.host.serving(), TARGETS.map(|target| volume_name(0, target)));
    for pinned in [serving.pin(&disks[0]).await.map(drop), serving.pin_group(&disks).await.map(drop)] {
        assert!(pinned.is_err(), "a disk is pinned during a rollback");
    }
    let token = call("rollback", json!({ "point": before })).await["token"].clone();
    call("rollback/finish", json!({ "token": token })).await;
    // Only the present content matches the present definition.
    call("points", json!({ "name": "undone" })).await;
    assert!(check_points(&fleet).await, "the points of the rollback cannot be read");
}

/// Deletes all points, including the interrupted ones, which the leader would delete after an hour.
async fn nothing_is_left(story: &Story) {
    let (fleet, daemon) = (&story.fleet, story.fleet.any().expect("a daemon runs"));
    let keys: Vec<PointKey> = Point::local(&fleet.view(), None).into_iter().map(|(key, _)| key).collect();
    for key in keys {
        daemon.host.scheduler().expect("a host has one").delete_point(&key).await.expect("a point is deleted");
    }
    let pins = || {
        let view = fleet.view();
        let pinned = view.volumes.values().filter(|volume| !volume.register().pins.is_empty());
        Vec::from_iter(
            pinned.map(|it| (it.name.to_string(), it.register().pins.len(), view.snapshots_of(it.id).count())),
        )
    };
    let released = async {
        while !pins().is_empty() {
            fleet.env.sleep(RETRY_AFTER).await;
        }
    };
    assert!(
        fleet.env.timeout(SETTLES_WITHIN, released).await.is_some(),
        "volumes, with the numbers of pins and snapshots that are left: {:?}",
        pins()
    );
    let view = fleet.view();
    let state_volumes = view.volumes.keys().filter(|volume| is_state_volume(&view, **volume)).count();
    assert!(state_volumes <= GUESTS, "{GUESTS} guests have {state_volumes} state volumes");
}
