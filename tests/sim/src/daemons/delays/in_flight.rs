//! Steps that were sent before their operation stopped, and arrive after a guest has started.

use super::{BYTES, KINDS, SECOND, followers, guest, volumes};
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Daemon;
use crate::daemons::network::Breakage;
use crate::daemons::story::Story;
use futures::future::{join, poll_fn};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_meta::Command;
use serde_json::{Value, json};
use std::task::Poll;
use std::time::Duration;
use xsan_serving::guard::Guard;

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
        last_step_is_late(fleet, coordinator, home).await;
        fleet.cables.repair();
        fleet.env.sleep(3 * SECOND).await;
        for kind in 1..KINDS.len() {
            request_is_late(fleet, coordinator, home, kind).await;
        }
        self.all_is_whole("after late steps").await;
    }
}

async fn each_step_is_late(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, operation: Operation) {
    let (serving, env) = (coordinator.host.serving(), &fleet.env);
    let names = volumes(fleet, None, &format!("{operation:?}").to_lowercase(), STEPS).await;
    let runs = names.iter().zip(1..).map(|(name, steps)| async move {
        let volume = home.host.serving().attach(name).await.expect("it opens").id;
        // One after the other, because every change of the metadata wakes an operation.
        env.sleep(PAUSE + Duration::from_millis(170) * steps).await;
        let state = || fleet.view().volume(volume).map(|it| (it.register().size, it.register().generation));
        let run = async {
            match operation {
                Operation::Shrink => drop(serving.resize(name, BYTES as u64).await),
                Operation::Retire => {
                    let guard = Guard::new(volume, coordinator.host.view().admissions(volume));
                    drop(guard.apply_to(serving.retire(volume)).await);
                }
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

/// A guest comes and goes on a host that the command does not reach, so only the counter stops the step.
async fn last_step_is_late(fleet: &Fleet, coordinator: &Daemon, home: &Daemon) {
    let (id, serving) = (fleet.make_volume("last", BYTES as u64).await, coordinator.host.serving());
    let deletion = async {
        guest(fleet, home, "last", Duration::ZERO, Duration::ZERO, false).await;
        fleet.env.sleep(3 * SECOND).await;
        serving.retire(id).await
    };
    let view = serving.member().newest_view().await.expect("there is a quorum");
    let volume = view.volume(id).expect("it was created");
    let outcome = serving.run_if_unused(volume, |_| panic!("it has no client yet"), deletion).await;
    assert!(outcome.is_err_and(|error| error.to_string().contains("a client has opened")), "the step is applied");
}

/// The request arrives after a guest has come and gone, and its caller still waits.
async fn request_is_late(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, kind: usize) {
    let name = &volumes(fleet, Some(home), &format!("late{kind}"), 1).await[0];
    let [route, body] = <[_; 2]>::from(KINDS[kind]).map(|text| text.replace("NAME", name));
    let body: Value = serde_json::from_str(&body).expect("JSON");
    let header = async || {
        let counter = coordinator.call::<Value>(&format!("GET /v1/volumes/{name}/admissions"), &json!({})).await;
        format!("xsan-if-admissions: {}\r\n", counter.expect("a counter")["admissions"])
    };
    let outdated = header().await;
    guest(fleet, home, name, Duration::ZERO, Duration::ZERO, false).await;
    let error = coordinator.call_with::<Value>(&route, &outdated, &body).await.expect_err("it ignores the guest");
    assert!(error.message.contains("a client has opened"), "{route}: {error:?}");
    coordinator.call_with::<Value>(&route, &header().await, &body).await.expect("nobody has opened it since");
}

/// The rename is applied during the takeover, or while the client of an open volume is recorded.
async fn rename_overtakes_a_client(fleet: &Fleet, home: &Daemon, name: &str) {
    let volume = fleet.make_volume(name, BYTES as u64).await;
    if name == "open" {
        home.host.serving().attach(name).await.expect("it opens");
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
