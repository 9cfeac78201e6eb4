//! A volume whose guest survives errors, and the judgement of everything that is read from it.

use crate::canary::Canary;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Daemon;
use crate::executor::Dice;
use crate::model::{Model, SECTOR, content};
use crate::world::Tally;
use raft_meta::MetaState;
use serde_json::json;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_api::Unreadable;
use xsan_env::net::Stream;
use xsan_gateway::client::{Client, ClientError};
use xsan_types::VolumeId;

pub(super) const VOLUME_BYTES: u64 = 2 << 20;
/// The longest request. It has whole rows.
const PIECE_BYTES: u64 = 256 << 10;
/// Longest pause between two requests of the guest.
const PAUSE_US: u64 = 600_000;
/// A volume that can be served is opened within it, whoever served it before.
const OPENS_WITHIN: Duration = Duration::from_secs(60);
/// A read of lost data does not wait for the I/O timeout.
const FAILS_WITHIN: Duration = Duration::from_secs(15);
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Tracked {
    pub id: VolumeId,
    pub name: String,
    fleet: Arc<Fleet>,
    model: Mutex<Model>,
    /// A command has named it, and the operator has accepted its loss.
    has_consent: AtomicBool,
    /// More data disks were destroyed than the pool tolerates. Otherwise neither consent nor a suspect mark excuses a loss.
    may_lose_data: AtomicBool,
    /// Status has called it lost.
    was_lost: AtomicBool,
    /// Status has stated that as a fact: a block in use is unreadable.
    was_confirmed: AtomicBool,
    /// The disks had too few shards of a segment. That is all that an unconfirmed loss claims.
    was_destroyed: AtomicBool,
    /// The guest has written since the owner knew of a loss, and may have replaced the lost blocks.
    was_rewritten: AtomicBool,
    /// The failures that all pools with its data tolerate.
    tolerates: AtomicUsize,
}

struct Connection {
    client: Client<Stream>,
    daemon: Daemon,
}

impl Tracked {
    fn new(fleet: &Arc<Fleet>, id: VolumeId, name: String, model: Model) -> Arc<Self> {
        Arc::new(Self {
            id,
            name,
            fleet: Arc::clone(fleet),
            model: Mutex::new(model),
            has_consent: AtomicBool::new(false),
            may_lose_data: AtomicBool::new(false),
            was_lost: AtomicBool::new(false),
            was_confirmed: AtomicBool::new(false),
            was_destroyed: AtomicBool::new(false),
            was_rewritten: AtomicBool::new(false),
            tolerates: AtomicUsize::new(1),
        })
    }

    /// A clone of a new snapshot. No guest may be writing.
    pub(super) async fn cloned(&self, name: String) -> Arc<Self> {
        let (fleet, parent) = (&self.fleet, &self.name);
        fleet.request("POST /v1/snapshots", json!({"volumes": [parent], "name": name})).await;
        fleet.request(&format!("POST /v1/volumes/{parent}/snapshots/{name}/clone"), json!({"name": name})).await;
        let id = fleet.view().volume_named(&name).expect("it was created").id;
        Self::new(fleet, id, name, self.model().clone())
    }

    /// A new volume, written and flushed from end to end.
    pub(super) async fn filled(fleet: &Arc<Fleet>, pool: &str, name: String) -> Arc<Self> {
        let id = fleet.make_volume_in(pool, &name, VOLUME_BYTES).await;
        let volume = Self::new(fleet, id, name, Model::new(VOLUME_BYTES, true));
        let mut connection = volume.open(&volume.name).await.expect("a new volume opens");
        for offset in (0..VOLUME_BYTES).step_by(PIECE_BYTES as usize) {
            volume.write(&mut connection, offset, PIECE_BYTES).await.expect("a write to a healthy pool");
        }
        volume.flush(&mut connection).await.expect("a flush in a healthy pool");
        volume
    }

    fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn allow_loss(&self) {
        self.may_lose_data.store(true, Ordering::Relaxed);
    }

    pub(super) fn give_consent(&self) {
        self.has_consent.store(true, Ordering::Relaxed);
    }

    /// Each disaster is judged anew, by the pools that hold its data then.
    pub(super) fn expect_disaster(&self, view: &MetaState) {
        self.may_lose_data.store(false, Ordering::Relaxed);
        self.has_consent.store(false, Ordering::Relaxed);
        for flag in [&self.was_lost, &self.was_confirmed, &self.was_destroyed, &self.was_rewritten] {
            flag.store(false, Ordering::Relaxed);
        }
        let volume = view.volume(self.id).expect("it was not purged");
        let pools = view.pools_of(volume).chain(view.pools_read_by(volume));
        let tolerates = pools.map(|pool| view.pools[&pool].scheme.tolerates()).min().expect("it has a pool");
        self.tolerates.store(tolerates, Ordering::Relaxed);
    }

    pub(super) fn tolerates(&self) -> usize {
        self.tolerates.load(Ordering::Relaxed)
    }

    /// Status calls it lost.
    pub(super) fn note_lost(&self, is_confirmed: bool, has_destroyed_segment: bool) {
        self.was_confirmed.fetch_or(is_confirmed, Ordering::Relaxed);
        self.was_destroyed.fetch_or(has_destroyed_segment, Ordering::Relaxed);
        self.was_lost.store(true, Ordering::Relaxed);
        if !self.may_lose_data.load(Ordering::Relaxed) {
            self.fleet.executor.fail(format!("{} has lost data, although enough data disks have survived", self.name));
        }
    }

    /// All surviving disks are back, and status says whether it `is_lost`.
    pub(super) fn judge_loss(&self, is_lost: bool) {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        let may_end = is_set(&self.was_destroyed) && (!is_set(&self.was_confirmed) || is_set(&self.was_rewritten));
        if !is_lost && is_set(&self.was_lost) && !may_end {
            self.fleet.executor.fail(format!("{} was reported as lost, and its data has returned", self.name));
        } else if is_lost && !self.has_consent.load(Ordering::Relaxed) {
            self.fleet.executor.fail(format!("{} has lost data, and no command has asked for consent", self.name));
        }
    }

    /// The cluster has marked the volume as suspect.
    pub(super) fn note_suspicion(&self) {
        if self.may_lose_data.load(Ordering::Relaxed) {
            self.model().mark_suspect();
        }
    }

    /// Connects to an export on any daemon that runs.
    async fn connect(&self, export: &str) -> Result<Connection, String> {
        let machines = self.fleet.hosts();
        let machine = &machines[(self.fleet.env.random() % machines.len() as u64) as usize];
        let daemon = machine.daemon().ok_or_else(|| format!("{} does not run", machine.name()))?;
        let client = daemon.open(export).await?;
        // The owner may be a new one, whose flush does not cover the writes of the last.
        self.model().settle(&[]).expect("nothing is judged");
        Ok(Connection { client, daemon })
    }

    async fn open(&self, export: &str) -> Result<Connection, String> {
        let mut refusal = "no answer".to_owned();
        let connected = async {
            loop {
                match self.connect(export).await {
                    Ok(connection) => return connection,
                    Err(why) => refusal = why,
                }
                self.fleet.env.sleep(RETRY_AFTER).await;
            }
        };
        let connection = self.fleet.env.timeout(OPENS_WITHIN, connected).await;
        connection.ok_or(refusal)
    }

    /// Uses the volume until it is aborted. After an error it starts again on any host.
    pub(super) async fn run_guest(self: Arc<Self>) {
        let mut dice = Dice::new(self.fleet.env.random());
        // That canary shows only if the first request to fail is a read.
        let kinds = if self.fleet.canary == Canary::ErrorsAreZeroes { 2 } else { 10 };
        loop {
            let Ok(mut connection) = self.open(&self.name).await else { continue };
            loop {
                let length = if dice.chance(200) { PIECE_BYTES } else { SECTOR * dice.between(1, 64) };
                let offset = dice.below((VOLUME_BYTES - length) / SECTOR + 1) * SECTOR;
                let done = match dice.below(kinds) {
                    0..2 => self.read(&mut connection, offset, length).await,
                    2..5 => self.flush(&mut connection).await,
                    _ => self.write(&mut connection, offset, length).await,
                };
                self.fleet.env.sleep(Duration::from_micros(dice.skewed(PAUSE_US))).await;
                if done.is_err() {
                    break;
                }
            }
        }
    }

    async fn write(&self, connection: &mut Connection, offset: u64, length: u64) -> Result<(), ClientError> {
        let ticket = self.model().begin(offset, length, false);
        connection.client.write(offset, &content(offset, length, ticket.stamp), 0).await?;
        Tally::count(&self.fleet.tally.writes);
        let owner = connection.daemon.host.volumes().serving(self.id);
        self.was_rewritten.fetch_or(owner.is_some_and(|it| it.volume.status().segments_lost > 0), Ordering::Relaxed);
        self.model().acknowledge(ticket, false).expect("only flushed writes must survive");
        Ok(())
    }

    async fn flush(&self, connection: &mut Connection) -> Result<(), ClientError> {
        let began = self.model().flushing();
        connection.client.flush().await?;
        self.model().flushed(began);
        Ok(())
    }

    async fn read(&self, connection: &mut Connection, offset: u64, length: u64) -> Result<(), ClientError> {
        let bytes = match connection.client.read(offset, length).await {
            Err(_) if self.fleet.canary == Canary::ErrorsAreZeroes => vec![0; length as usize],
            read => read?.to_vec(),
        };
        Tally::count(&self.fleet.tally.reads);
        if connection.daemon.host.view().suspicion(self.id).is_some() {
            self.note_suspicion();
        }
        // The volume has one client, which sends one request at a time: nothing was written during the read.
        let mut model = self.model();
        let ticket = model.reading(offset);
        if let Err(broken) = model.read(&ticket, &bytes) {
            self.fleet.executor.fail(format!("{} returns wrong data: {broken}", self.name));
        }
        Ok(())
    }

    /// Exactly the ranges in `unreadable` must fail.
    pub(super) async fn must_read(&self, unreadable: &Unreadable, when: &str) {
        if let Err(why) = self.read_all(unreadable).await {
            self.fleet.executor.fail(format!("{} is reported as readable, and is not {when}: {why}", self.name));
        }
    }

    pub(super) async fn read_all(&self, unreadable: &Unreadable) -> Result<(), String> {
        let mut connection = self.open(&self.name).await?;
        let mut offset = 0;
        let lost = unreadable.ranges.iter().map(|range| (range.offset, range.bytes));
        for (end, skipped) in lost.chain([(VOLUME_BYTES, 0)]) {
            for at in (offset..end).step_by(PIECE_BYTES as usize) {
                let read = self.read(&mut connection, at, PIECE_BYTES.min(end - at)).await;
                read.map_err(|error| format!("at {at}: {error}"))?;
            }
            offset = end + skipped;
        }
        for range in &unreadable.ranges {
            let what = match self.fleet.env.timeout(FAILS_WITHIN, connection.client.read(range.offset, SECTOR)).await {
                Some(Err(_)) => continue,
                Some(Ok(_)) => "has returned",
                None => "waits instead of failing",
            };
            self.fleet.executor.fail(format!("byte {} of {} is reported as lost, and {what}", range.offset, self.name));
        }
        Ok(())
    }

    /// Reads a salvaged copy. In its `doubtful` ranges it may hold zeroes or older data, and elsewhere only the flushed data.
    ///
    /// `daemon` has written it. No other host can take it over while its pool has too few disks to seal a segment.
    pub(super) async fn check_copy(&self, daemon: &Daemon, copy: &str, doubtful: &[Range<u64>]) {
        let check = async {
            let mut client = self.fleet.env.timeout(OPENS_WITHIN, daemon.open(copy)).await.ok_or("no answer")??;
            self.model().settle(&[]).expect("nothing is judged");
            for at in (0..VOLUME_BYTES).step_by(PIECE_BYTES as usize) {
                let bytes = client.read(at, PIECE_BYTES).await.map_err(|error| error.to_string())?;
                for (offset, sector) in (at..).step_by(SECTOR as usize).zip(bytes.chunks(SECTOR as usize)) {
                    let may_be_old = doubtful.iter().any(|range| range.contains(&offset));
                    self.model().check_copy(offset, sector, may_be_old).map_err(|broken| broken.to_string())?;
                }
            }
            Ok::<(), String>(())
        };
        if let Err(why) = check.await {
            self.fleet.executor.fail(format!("{copy} differs from the report of its salvage: {why}"));
        }
    }

    /// Whatever can be read must be right.
    pub(super) async fn try_to_read(&self) {
        const STEP: u64 = 64 << 10;
        let Ok(mut connection) = self.connect(&self.name).await else { return };
        for offset in (0..VOLUME_BYTES).step_by(STEP as usize) {
            self.read(&mut connection, offset, STEP).await.ok();
        }
    }
}
