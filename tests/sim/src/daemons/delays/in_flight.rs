//! Steps that were sent before their operation stopped, and arrive after a guest has started.

use super::{BYTES, KINDS, SECOND, followers, guest, leader, volumes};
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Daemon;
use crate::daemons::network::Breakage;
use crate::daemons::story::Story;
use futures::future::{join, poll_fn};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_meta::{Command, Consensus, MetaState, Table};
use serde_json::Value;
use std::task::Poll;
use std::time::Duration;
use xsan_types::VolumeId;

/// Each operation has taken effect after so many steps.
const STEPS: u32 = 14;
/// A guest starts within this time, and a freeze of this length is no outage.
const PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Shrink,
    Retire,
    Attach,
    /// An attach that does not reach the owner.
    Takeover,
}

impl Story {
    pub(super) async fn steps_are_late(&mut self) {
        let (fleet, hosts) = (&*self.fleet, followers(&self.fleet));
        let [coordinator, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        rename_overtakes_a_client(fleet, home, "closed").await;
        rename_overtakes_a_client(fleet, home, "open").await;
        for operation in [Operation::Shrink, Operation::Retire, Operation::Attach] {
            each_step_is_late(fleet, coordinator, home, operation).await;
        }
        fleet.cables.break_link(&hosts[0].address(), &hosts[1].address(), Breakage::Unrelayed);
        each_step_is_late(fleet, coordinator, home, Operation::Takeover).await;
        for kind in [4, 5, 7] {
            let mut names = (0..5).map(|attempt| format!("last{kind}-{attempt}"));
            while !last_step_is_late(fleet, coordinator, home, kind, &names.next().expect("a step is delayed")).await {}
        }
        fleet.cables.mend();
        intent_is_abandoned(fleet, home).await;
        self.all_is_whole("after late steps").await;
    }
}

async fn each_step_is_late(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, operation: Operation) {
    let (serving, env) = (coordinator.host.serving(), &fleet.env);
    let names = volumes(fleet, None, &format!("{operation:?}").to_lowercase(), STEPS).await;
    let runs = names.iter().zip(1..).map(|(name, steps)| async move {
        let volume = home.host.attach(name).await.expect("it opens").id;
        // One after the other, because every change of the metadata wakes an operation.
        env.sleep(PAUSE + Duration::from_millis(170) * steps).await;
        let state = || fleet.view().volume(volume).map(|it| (it.register().size, it.register().generation));
        let run = async {
            match operation {
                Operation::Shrink => drop(serving.resize(name, BYTES as u64).await),
                Operation::Retire => drop(serving.retire(volume).await),
                Operation::Attach | Operation::Takeover => drop(serving.attach(name).await),
            }
        };
        let (before, mut run, mut left) = (state(), Box::pin(run.fuse()), 0..steps);
        poll_fn(|cx| left.next().map_or(Poll::Ready(()), |_| run.poll_unpin(cx))).await;
        env.sleep(PAUSE).await;
        assert!(steps < STEPS || state() != before, "{operation:?} has more steps");
        // The guest's host cannot ask the new owner for the volume.
        if matches!(operation, Operation::Takeover) && state() != before {
            return env.timeout(SECOND, run).await.unwrap_or_default();
        }
        let late_step = async move {
            env.sleep(PAUSE).await;
            let _ = futures::poll!(&mut run);
            env.sleep(PAUSE).await;
            drop(run);
        };
        join(guest(fleet, home, name, Duration::ZERO, SECOND, true), late_step).await;
    });
    // Each has its own waker, so it is polled once for each step.
    runs.collect::<FuturesUnordered<_>>().count().await;
}

/// The owner misses the exclusion and does not record its client, so only the intent stops the request. Returns false if the
/// step was sent before the coordinator froze.
async fn last_step_is_late(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, kind: usize, name: &str) -> bool {
    let env = &fleet.env;
    let volume = fleet.make_volume(name, BYTES as u64).await;
    home.host.attach(name).await.expect("it opens");
    let [route, body] = <[_; 2]>::from(KINDS[kind]).map(|text| text.replace("NAME", name));
    let body: Value = serde_json::from_str(&body).expect("JSON");
    let (leader, before) =
        (leader(fleet).daemon().expect("it runs").host.serving().member().group.clone(), fleet.view());
    let interference = async {
        // The coordinator learns later that its intent is declared.
        let mut applied = leader.subscribe();
        while !has_intent(&leader.view(), &before, volume) {
            applied.changed().await.expect("the leader runs");
        }
        fleet.executor.freeze(coordinator.owner);
        env.sleep(PAUSE).await;
        let is_opened = home.open(name).await.is_ok();
        fleet.executor.thaw(coordinator.owner);
        is_opened
    };
    let (outcome, is_opened) =
        join(coordinator.call::<Value>(&route, &body), env.timeout(20 * SECOND, interference)).await;
    if is_opened == Some(false) {
        return false;
    }
    let error = outcome.expect_err("the request ignores the new client");
    assert!(error.message.contains("a client has opened"), "{route}: {error:?}");
    assert!(fleet.view().volume_named(name).is_some() && !has_intent(&fleet.view(), &before, volume), "{route}");
    true
}

/// The rename is applied during the takeover, or while the client of an open volume is recorded.
async fn rename_overtakes_a_client(fleet: &Fleet, home: &Daemon, name: &str) {
    let volume = fleet.make_volume(name, BYTES as u64).await;
    if name == "open" {
        home.host.attach(name).await.expect("it opens");
    }
    let rename = async {
        while !home.host.view().hosts.served.contains_key(&volume) {
            fleet.env.sleep(Duration::from_micros(100)).await;
        }
        let rename = Command::RenameVolume { volume, name: format!("{name}-renamed").parse().expect("a name") };
        home.host.serving().member().propose(rename).await.expect("it is renamed");
    };
    assert!(join(home.open_as("unix:guest", name), rename).await.0.is_err(), "a client uses a former name");
}

async fn intent_is_abandoned(fleet: &Fleet, home: &Daemon) {
    let (volume, before) = (fleet.make_volume("intended", BYTES as u64).await, fleet.view());
    home.host.attach("intended").await.expect("it opens");
    let _intent = home.host.serving().declare_intent(volume).await.expect("there is a quorum");
    assert!(has_intent(&home.host.view(), &before, volume));
    fleet.env.sleep(32 * SECOND).await;
    assert!(!has_intent(&fleet.view(), &before, volume), "an abandoned intent stays");
}

fn has_intent(view: &MetaState, before: &MetaState, volume: VolumeId) -> bool {
    view.changed_records(before).any(|key| key.table == Table::Intents && key.volume == Some(volume))
}
