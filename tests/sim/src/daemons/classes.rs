//! Device classes (docs/design/placement.md#device-classes).
//! Each host has one disk of each class, and the pool changes its classes between faults.

use super::fleet::{Fleet, POOL};
use super::idle::Idle;
use super::machine::Role;
use super::stalls::disks;
use super::story::Story;
use crate::executor::{Dice, Executor};
use crate::run::Options;
use raft_meta::{ClassCommand, Name};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::Scheme;

/// Of the first and the second disk of a host. Most faults strike the first.
const CLASSES: [&str; 2] = ["hdd", "ssd"];
/// For data and journals.
const CHOICES: [[&str; 2]; 5] = [CLASSES, ["ssd", "hdd"], ["hdd", "none"], ["ssd", "none"], NO_CLASSES];
const NO_CLASSES: [&str; 2] = ["any", "none"];
const IDLE_BYTES: u64 = 1 << 20;
const DETECT_EVERY: Duration = Duration::from_secs(1);
const SETTLED_WITHIN: Duration = Duration::from_secs(600);

/// Simulated daemons have no sysfs.
async fn detect(fleet: &Fleet) {
    let Some(daemon) = fleet.any() else { return };
    let (view, mut found) = (daemon.host.view(), BTreeMap::<_, Name>::new());
    for machine in fleet.hosts() {
        let classes = if let Role::Class(class) = machine.role { [class; 2] } else { CLASSES };
        found.extend(disks(&machine).zip(classes).map(|((device, _), class)| (device, class.parse().expect("a name"))));
    }
    found.retain(|device, _| view.devices.contains_key(device) && view.class_of(*device).is_none());
    if !found.is_empty() {
        fleet.env.timeout(DETECT_EVERY, daemon.host.propose(ClassCommand::Detected(found).into())).await;
    }
}

fn start_detection(fleet: &Arc<Fleet>) {
    let detected = Arc::clone(fleet);
    drop(fleet.env.spawn("detection", async move {
        loop {
            detect(&detected).await;
            detected.env.sleep(DETECT_EVERY).await;
        }
    }));
}

/// A cluster for disasters, which need one disk in each host: three have the data, and two the journals and the index.
pub(super) async fn on_separate_hosts(executor: &Executor, mut dice: Dice, options: Options) -> Story {
    const DATA: Role = Role::Class(CLASSES[0]);
    const JOURNAL: Role = Role::Class(CLASSES[1]);
    let scheme = Scheme::rs(2, 1).expect("a scheme");
    let fleet = Fleet::with_roles(executor, &mut dice, options, &[DATA, DATA, DATA, JOURNAL, JOURNAL], scheme).await;
    start_detection(&fleet);
    let story = Story::new(&fleet, dice);
    story.set_classes(CLASSES).await;
    story
        .wait_for(SETTLED_WITHIN, "the pool is on its class", || async {
            let view = fleet.view();
            view.pools
                .values()
                .all(|pool| pool.next.is_none() && pool.table.devices().iter().all(|id| view.is_eligible(pool.id, *id)))
        })
        .await;
    story
}

impl Story {
    async fn set_classes(&self, [class, journal_class]: [&str; 2]) {
        self.note(|| format!("the pool gets the class {class} and the journal class {journal_class}"));
        let body = json!({ "class": class, "journal_class": journal_class });
        self.fleet.request(&format!("POST /v1/pools/{POOL}/classes"), body).await;
    }

    /// All disks may hold everything again.
    pub(super) async fn drop_classes(&self) {
        self.set_classes(NO_CLASSES).await;
        let is_settled = || async {
            self.fleet.status().await.jobs.is_empty()
                && self.fleet.view().pools.values().all(|pool| {
                    pool.next.is_none()
                        && self.fleet.hosts().iter().all(|host| pool.table.devices().contains(&host.device()))
                })
        };
        self.wait_for(SETTLED_WITHIN, "the pool uses all disks", is_settled).await;
    }

    async fn all_is_on_its_class(&self) {
        let shards_are_placed = || async {
            let view = self.fleet.view();
            self.fleet.machines().iter().flat_map(|machine| disks(machine)).all(|(device, storage)| {
                storage.shards().into_keys().all(|shard| view.is_eligible(shard.segment.pg.pool, device))
            })
        };
        self.wait_for(SETTLED_WITHIN, "all shards are on their class", shards_are_placed).await;
        let journals_are_placed = || async {
            let view = self.fleet.view();
            self.fleet.seats().iter().filter_map(|seat| view.volume(seat.volume.id)).all(|volume| {
                let classes = view.classes_of(volume.pool);
                let (class, set) = (classes.journal.or(classes.data), &volume.register().set);
                set.iter().flat_map(|set| &set.members).all(|member| view.is_in_class(member.device, class.as_ref()))
            })
        };
        self.wait_for(SETTLED_WITHIN, "all journals are on their class", journals_are_placed).await;
    }
}

/// The idle volumes that were written after each change.
pub(super) struct ClassChanges(Vec<Idle>);

impl ClassChanges {
    pub(super) fn begin(fleet: &Arc<Fleet>) -> Self {
        start_detection(fleet);
        Self(Vec::new())
    }

    pub(super) async fn change(&mut self, story: &mut Story) {
        if !self.0.is_empty() && story.dice.chance(300) {
            story.all_is_on_its_class().await;
        }
        let choice = CHOICES[story.dice.below(CHOICES.len() as u64) as usize];
        story.set_classes(choice).await;
        let host = story.host().daemon().expect("it runs").host;
        let written = Idle::written(&story.fleet, &host, format!("round{}", self.0.len()), IDLE_BYTES).await;
        host.serving().release(written.id, true).await;
        self.0.push(written);
    }

    pub(super) async fn end(self, story: &mut Story) {
        story.set_classes(CLASSES).await;
        story.all_is_on_its_class().await;
        for idle in self.0 {
            if let Err(why) = idle.check(&story.host().daemon().expect("it runs").host).await {
                story.fleet.executor.fail(format!("{} after its pool has changed classes: {why}", idle.name));
            }
        }
    }
}
