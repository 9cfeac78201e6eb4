//! The guests' volumes are still being restored from a pruned backup while the faults happen (docs/design/sources.md).

use super::backups;
use super::fleet::{POOL, VOLUMES};
use super::story::Story;
use crate::executor::Dice;
use crate::model::{Model, content};
use raft_meta::{Command, Job};
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_api::HealthCode;
use xsan_backup::{Backup, Change, GIVEN_UP_AFTER, Source};
use xsan_backup_client::Location;
use xsan_cluster::sources::job_of;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex};
use xsan_objects::{Listed, Objects, Place, StoreError};
use xsan_types::{BLOCK_BYTES, BlockRange, ClusterId, ErrorKind, Lba, VolumeId};

pub(super) const PLACE: &str = "/archive";
/// Guests touch only a part of it during the faults.
const VOLUME_BYTES: u64 = 4 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(20);
const BYTES_PER_SECOND: f64 = 1e6;
const NOTICED_WITHIN: Duration = Duration::from_secs(60);
const COPIED_WITHIN: Duration = Duration::from_secs(180);

/// The server of the repository.
pub(super) struct Archive {
    env: Env,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    is_offline: AtomicBool,
}

impl Archive {
    pub fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self { env: env.clone(), objects: Mutex::default(), is_offline: AtomicBool::new(false) })
    }

    /// Whether this run has volumes with a source.
    pub fn is_used(&self) -> bool {
        !self.objects.lock().is_empty()
    }

    pub fn location(self: &Arc<Self>, env: &Env) -> Location {
        Location::with_objects(env.clone(), Place::Directory(PLACE.into()), Arc::<Self>::clone(self), None)
    }

    fn call<T: Send + 'static>(
        &self,
        bytes: u64,
        act: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> T + Send + 'static,
    ) -> BoxFuture<'_, Result<T, StoreError>> {
        Box::pin(async move {
            self.env.sleep(ROUND_TRIP + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
            if self.is_offline.load(Ordering::Relaxed) {
                let (name, kind) = (PLACE.to_owned(), ErrorKind::Unavailable);
                return Err(StoreError { action: "reach", name, kind, source: "connection refused".into() });
            }
            Ok(act(&mut self.objects.lock()))
        })
    }
}

impl Objects for Archive {
    fn put(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.call(0, |objects| drop(objects.insert(name, bytes)))
    }

    fn create(&self, name: String, bytes: Vec<u8>) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.call(0, |objects| !objects.contains_key(&name) && objects.insert(name, bytes).is_none())
    }

    fn get(
        &self,
        name: String,
        part: Option<Range<u64>>,
        _: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, StoreError>> {
        self.call(part.as_ref().map_or(0, |part| part.end - part.start), move |objects| {
            let (bytes, part) = (objects.get(&name)?, part.unwrap_or(0..u64::MAX));
            let [start, end] = [part.start, part.end].map(|at| at.min(bytes.len() as u64) as usize);
            Some(bytes[start..end].to_vec())
        })
    }

    fn list(&self, prefix: String) -> BoxFuture<'_, Result<Vec<Listed>, StoreError>> {
        let written_at = self.env.wall_millis();
        self.call(0, move |objects| {
            let found = objects.iter().filter(|(name, _)| name.starts_with(&prefix));
            found.map(|(name, bytes)| Listed { name: name.clone(), bytes: bytes.len() as u64, written_at }).collect()
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), StoreError>> {
        self.call(0, move |objects| objects.retain(|name, _| !names.contains(name)))
    }
}

/// The volume that was backed up: its ranges with data, and their stamps.
struct Original(Vec<(BlockRange, u64)>);

impl Original {
    fn draw(dice: &mut Dice) -> (Self, Model) {
        let (mut model, mut ranges, mut at) = (Model::new(VOLUME_BYTES, false), Vec::new(), 0);
        while at < VOLUME_BYTES / BLOCK_BYTES {
            let end = (at + dice.between(1, 100)).min(VOLUME_BYTES / BLOCK_BYTES);
            if dice.chance(750) {
                let ticket = model.begin(at * BLOCK_BYTES, (end - at) * BLOCK_BYTES, false);
                model.acknowledge(ticket, true).expect("nothing is lost");
                ranges.push((BlockRange::between(at, end), ticket.stamp));
            }
            at = end;
        }
        (Self(ranges), model)
    }
}

impl Source for Original {
    fn bytes(&self) -> u64 {
        VOLUME_BYTES
    }

    fn changes(&self, from: Lba) -> BoxFuture<'_, std::io::Result<Vec<Change>>> {
        let rest = self.0.iter().filter(|(range, _)| range.end() > from);
        let change = |(range, _): &(BlockRange, u64)| Change {
            range: BlockRange::between(range.start.max(from).0, range.end().0),
            has_data: true,
        };
        Box::pin(std::future::ready(Ok(rest.map(change).collect())))
    }

    fn read(&self, wanted: BlockRange) -> BoxFuture<'_, std::io::Result<Vec<u8>>> {
        let stamp = |block| self.0.iter().find(|(range, _)| block < range.end().0).map_or(0, |(_, stamp)| *stamp);
        let blocks = (wanted.start.0..wanted.end().0).map(|it| content(it * BLOCK_BYTES, BLOCK_BYTES, stamp(it)));
        Box::pin(std::future::ready(Ok(blocks.collect::<Vec<_>>().concat())))
    }
}

fn pause(paused: bool) -> Command {
    Command::PauseJob { job: Job::Fetch, paused }
}

/// Gives guests volumes that are being restored, and prunes the backup.
pub(super) async fn seat_guests(story: &mut Story) {
    let (fleet, (original, model)) = (Arc::clone(&story.fleet), Original::draw(&mut story.dice));
    let store = fleet.archive.location(&fleet.env).create().await.expect("the archive is empty");
    let (repository, name) = (store.repository.with_pack_blocks(256), "original".to_owned());
    let (cluster, volume, snapshot) = (ClusterId(1), VolumeId(1), format!("{name}@1"));
    let new = Backup { cluster, volume, name, snapshot, made_at: fleet.env.wall_millis(), ..Backup::default() };
    let backup = repository.back_up(Arc::new(original), new, Arc::new(drop)).await.expect("the archive works").id;
    for machine in fleet.machines().iter().filter(|_| fleet.share.is_none()) {
        backups::start(machine, &fleet);
    }
    fleet.request("PATCH /v1/jobs/fetch", json!({ "paused": true })).await;
    // Snapshot schedules need an ordinary volume.
    fleet.seat_guest(0).await;
    for number in 1..VOLUMES {
        let (name, source) =
            (fleet.guest_name(number), json!({ "kind": "backup", "place": PLACE, "id": backup.to_string() }));
        fleet.request("POST /v1/imports", json!({ "name": name, "pool": POOL, "source": source })).await;
        fleet.seat(number, fleet.view().volume_named(&name).expect("it was created").id, model.clone());
    }
    repository.prune(&[backup], &[], GIVEN_UP_AFTER).await.expect("the archive works");
    if story.dice.chance(500) {
        source_is_offline(story).await;
    }
}

/// Guests wait without an error, also if their daemon is killed meanwhile, and health says why.
async fn source_is_offline(story: &mut Story) {
    let (fleet, machine, outage) = (Arc::clone(&story.fleet), story.host(), story.some_time());
    story.note(|| format!("the source is away, and the daemon of {} is killed", machine.name()));
    fleet.archive.is_offline.store(true, Ordering::Relaxed);
    fleet.command(pause(false)).await;
    let is_reported = || async {
        let problems = fleet.status().await.problems;
        problems.iter().any(|it| it.code == HealthCode::VOLUME_FETCH_WAITS && it.message.contains("connection refused"))
    };
    story.wait_for(NOTICED_WITHIN, "health reports the source", is_reported).await;
    fleet.command(pause(true)).await;
    machine.kill(&fleet.executor);
    fleet.env.sleep(outage).await;
    fleet.start(&machine).await;
    fleet.env.sleep(story.some_time()).await;
    fleet.archive.is_offline.store(false, Ordering::Relaxed);
    story.all_go_on("after the source has returned").await;
    story.all_is_whole("after the source has returned").await;
}

/// The copy runs in short bursts during `faults`, and then ends. Afterwards no volume needs the source, and no hold is left.
pub(super) async fn during(mut story: Story, faults: impl Future<Output = ()>) {
    let (fleet, mut dice) = (Arc::clone(&story.fleet), Dice::new(story.dice.word()));
    let bursts = async {
        loop {
            for (paused, longest_ms) in [(true, 30_000), (false, 1_500)] {
                if let Some(daemon) = fleet.any() {
                    fleet.env.timeout(Duration::from_secs(5), daemon.host.propose(pause(paused))).await;
                }
                fleet.env.sleep(Duration::from_millis(dice.below(longest_ms))).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = faults => {}
        () = bursts => {}
    }
    let left = || fleet.seats().iter().filter(|seat| job_of(&fleet.view(), seat.volume.id).is_some()).count();
    story.note(|| format!("{} volumes still have a source", left()));
    let has_ended = || async {
        // An abandoned pause may be applied late.
        if fleet.view().is_paused(Job::Fetch) {
            fleet.command(pause(false)).await;
        }
        left() == 0 && !fleet.archive.objects.lock().keys().any(|name| name.starts_with("drafts/"))
    };
    story.wait_for(COPIED_WITHIN, "all copies and their holds have ended", has_ended).await;
    fleet.archive.is_offline.store(true, Ordering::Relaxed);
    story.verify_all_volumes().await;
    story.all_is_whole("after the copy").await;
}
