//! Requests that are delayed until guests use their volumes again (docs/design/ownership.md#commands).

mod fences;
mod in_flight;
mod no_quorum;

use super::LIMITS;
use super::fleet::Fleet;
use super::machine::{Daemon, Machine};
use super::network::Breakage;
use super::story::Story;
use crate::executor::Dice;
use crate::run::{Failure, Report, run_one};
use futures::FutureExt;
use futures::future::{join, join_all, join3};
use raft_meta::Command;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use xsan_serving::lease::while_awaited;

const BYTES: usize = 4096;
/// So many requests begin one after the other, so that one fault finds them at different steps.
const REQUESTS: u32 = 10;
/// The route and the body of each kind of request. The first one concerns volumes that were never opened.
const KINDS: [(&str, &str); 8] = [
    ("POST /v1/snapshots", r#"{"volumes": ["NAME"]}"#),
    ("POST /v1/volumes/NAME/snapshots/s/rollback", "{}"),
    ("POST /v1/volumes/NAME/attach", "{}"),
    ("DELETE /v1/volumes/NAME", r#"{"with_snapshots": true}"#),
    ("DELETE /v1/volumes/NAME", r#"{"with_snapshots": true, "force": true}"#),
    ("PATCH /v1/volumes/NAME", r#"{"name": "NAME-renamed"}"#),
    ("PATCH /v1/volumes/NAME", r#"{"size": 4096, "shrink": true}"#),
    ("DELETE /v1/volumes/NAME", r#"{"with_snapshots": true, "force": true, "now": true}"#),
];
const SECOND: Duration = Duration::from_secs(1);
/// How long a host that is cut off can repeat a step (docs/design/management.md#delayed-requests).
const IN_FLIGHT_MAX: Duration = Duration::from_secs(5);

/// What delays the host that has received a request.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Freeze,
    /// It also learns late that its callers have left.
    Partition,
    /// It keeps its quorum, but does not reach the owner of the volumes.
    BrokenLink,
    /// The same if it is the leader, so that the owner has no quorum.
    BrokenLeaderLink,
}
const FAULTS: [Fault; 4] = [Fault::Freeze, Fault::Partition, Fault::BrokenLink, Fault::BrokenLeaderLink];

/// Delays requests in fixed ways. Random runs combine every kind of request with every fault.
///
/// # Errors
/// As [`simulate_daemons`](super::simulate_daemons).
pub fn simulate_delayed_requests(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let mut story = Story::new(&Fleet::without_volumes(&executor, &mut dice, 1).await, dice);
        for kind in [0, 1, 2, 4, 5] {
            story.delay(kind, Fault::Freeze, 7 * SECOND).await;
        }
        for kind in [2, 3, 6] {
            story.delay(kind, Fault::Partition, SECOND * 3 / 2).await;
        }
        story.steps_are_late().await;
        story.proposal_is_cut_off().await;
        story.shrink_is_abandoned().await;
        story.fence_is_abandoned().await;
        story.caller_outlasts_a_freeze().await;
        story.takeover_is_late().await;
        story.owner_loses_the_leader().await;
        story.guest_is_displaced().await;
        story.node_is_fenced(false).await;
        story.node_is_fenced(true).await;
        Report::default()
    })
}

impl Story {
    pub(super) async fn requests_are_delayed(&mut self) {
        let (kind, seconds) = (self.dice.below(KINDS.len() as u64), self.dice.between(2, 40));
        let fault = FAULTS[self.dice.below(FAULTS.len() as u64) as usize];
        // After 30 s, the guests of a host that is cut off get errors by design.
        let seconds =
            if matches!(fault, Fault::Partition | Fault::BrokenLeaderLink) { seconds.min(16) } else { seconds };
        self.delay(kind as usize, fault, Duration::from_secs(seconds)).await;
        self.guest_is_displaced().await;
    }

    async fn delay(&mut self, kind: usize, fault: Fault, lasts: Duration) {
        let leads = if matches!(fault, Fault::BrokenLeaderLink) { Some(leader(&self.fleet).await) } else { None };
        let mut hosts = if matches!(fault, Fault::BrokenLink | Fault::BrokenLeaderLink) {
            followers(&self.fleet)
        } else {
            Vec::new()
        };
        if hosts.len() < 2 {
            hosts = self.fleet.hosts();
        }
        let [machine, other] = [(); 2].map(|()| hosts.remove(self.dice.below(hosts.len() as u64) as usize));
        let machine = leads.filter(|it| it.node() != other.node()).unwrap_or(machine);
        let [delayed, home] = [&machine, &other].map(|it| it.daemon().expect("it runs"));
        let (fleet, env, (route, body)) = (&*self.fleet, &self.fleet.env, KINDS[kind]);
        let prefix = format!("{fault:?}{kind}").to_lowercase();
        let names = volumes(fleet, (kind > 0).then_some(&home), &prefix, REQUESTS + 1).await;
        let send = async |name: &str| {
            let body: Value = serde_json::from_str(&body.replace("NAME", name)).expect("JSON");
            delayed.call::<Value>(&route.replace("NAME", name), &body).await
        };
        let began = env.now();
        send(&names[0]).await.expect("it succeeds without a fault");
        let (duration, names, send) = (env.now().since(began), &names[1..], &send);
        let requests = names.iter().zip(1..).map(|(name, number)| async move {
            // Most are still in their first steps.
            env.sleep(duration.saturating_sub(duration * number * number / REQUESTS.pow(2))).await;
            send(name).await
        });
        let mut requests = Box::pin(join_all(requests).fuse());
        env.timeout(duration, &mut requests).await;
        self.note(|| format!("{fault:?} of {} for {lasts:?} during {route} {body}", machine.name()));
        fleet.cables.weather.drops_discarded.store(true, Relaxed);
        match fault {
            Fault::Freeze => fleet.executor.freeze(delayed.owner),
            Fault::Partition => fleet.cables.cut(&machine.address()),
            Fault::BrokenLink | Fault::BrokenLeaderLink => {
                fleet.cables.break_link(&machine.address(), &other.address(), Breakage::Unrelayed);
            }
        }
        // The callers leave now. After a partition, that arrives with the latest possible retransmission.
        let noticed_after = if matches!(fault, Fault::Partition) { 2 * lasts } else { Duration::ZERO };
        let recovery = async {
            env.sleep(lasts).await;
            match fault {
                Fault::Freeze => fleet.executor.thaw(delayed.owner),
                Fault::Partition | Fault::BrokenLink | Fault::BrokenLeaderLink => fleet.cables.repair(),
            }
        };
        let until = lasts.max(noticed_after) + 3 * SECOND;
        let guests =
            names.iter().zip(0..).map(|(name, number)| guest(fleet, &home, name, SECOND, until, number % 2 == 1));
        join3(env.timeout(noticed_after, requests), recovery, join_all(guests)).await;
        self.all_is_whole("after requests were delayed").await;
    }

    async fn proposal_is_cut_off(&mut self) {
        let (machine, fleet) = (self.host(), &*self.fleet);
        let (daemon, volume) = (machine.daemon().expect("it runs"), fleet.make_volume("kept", BYTES as u64).await);
        let (member, name) = (daemon.host.serving().member(), "renamed".parse().expect("a name"));
        fleet.cables.cut(&machine.address());
        let has_quorum = || member.newest_view().map(|view| view.is_ok());
        let rename = member.propose(Command::RenameVolume { volume, name });
        let recovery = fleet.env.sleep(IN_FLIGHT_MAX).map(|()| fleet.cables.repair());
        let (outcome, ()) =
            join(while_awaited(&member.env, member.env.now(), || true, has_quorum, rename), recovery).await;
        fleet.env.sleep(3 * SECOND).await;
        assert!(outcome.is_err() && fleet.view().volume_named("kept").is_some(), "a stopped step was repeated");
        self.all_is_whole("after a partition").await;
    }

    async fn shrink_is_abandoned(&mut self) {
        let (fleet, hosts) = (&*self.fleet, followers(&self.fleet));
        let [coordinator, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        let name = &volumes(fleet, Some(home), "unshrunk", 1).await[0];
        let (serving, size) = (coordinator.host.serving(), BYTES as u64);
        serving.resize(name, 3 * size).await.expect("the hosts are connected");
        fleet.cables.break_link(&hosts[0].address(), &hosts[1].address(), Breakage::Unrelayed);
        // The first one stays in a broken connection, and the second one is repeated.
        let (route, body) = (format!("PATCH /v1/volumes/{name}"), json!({ "size": size, "shrink": true }));
        fleet.env.timeout(3 * SECOND, join(serving.resize(name, size), coordinator.call::<Value>(&route, &body))).await;
        fleet.cables.repair();
        fleet.env.sleep(3 * SECOND).await;
        assert_eq!(fleet.view().volume_named(name).map(|it| it.register().size), Some(3 * size), "a late shrink");
        self.all_is_whole("after an abandoned shrink").await;
    }

    async fn fence_is_abandoned(&mut self) {
        let (fleet, hosts) = (&*self.fleet, followers(&self.fleet));
        let [coordinator, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        fleet.make_volume("unfenced", BYTES as u64).await;
        let mut client = home.open_as("unix:guest", "unfenced").await.expect("it opens");
        client.write(0, &[1; BYTES], 0).await.expect("a write");
        fleet.env.sleep(SECOND).await;
        fleet.cables.break_link(&hosts[0].address(), &hosts[1].address(), Breakage::Unrelayed);
        let fence = async || coordinator.call::<Value>("POST /v1/volumes/unfenced/fence", &json!({})).await;
        fleet.env.timeout(SECOND / 2, fence()).await;
        fleet.env.sleep(7 * SECOND).await;
        client.write(0, &[2; BYTES], 0).await.expect("the fence has ended with its caller");
        fence().await.expect("it is repeated");
        assert!(client.write(0, &[3; BYTES], 0).await.is_err(), "a fenced client writes");
        fleet.cables.repair();
        self.all_is_whole("after an abandoned fence").await;
    }

    async fn caller_outlasts_a_freeze(&mut self) {
        let (daemon, fleet) = (&self.host().daemon().expect("it runs"), &*self.fleet);
        let (names, interval) = (volumes(fleet, None, "awaited", REQUESTS).await, Duration::from_millis(2));
        let requests = names.iter().zip(0..).map(|(name, number)| async move {
            fleet.env.sleep(interval * number).await;
            let (route, key) = (format!("DELETE /v1/volumes/{name}"), format!("idempotency-key: {name}\r\n"));
            if let Err(error) = daemon.call_with::<Value>(&route, &key, &json!({ "now": true })).await {
                assert!(
                    error.retry && error.code != "in_progress" && !error.message.contains("caller"),
                    "{name}: {error:?}"
                );
            }
        });
        let freeze = async {
            fleet.env.sleep(interval * REQUESTS).await;
            fleet.executor.freeze(daemon.owner);
            fleet.env.sleep(2 * SECOND).await;
            fleet.executor.thaw(daemon.owner);
        };
        join(join_all(requests), freeze).await;
        self.all_is_whole("after a short freeze").await;
    }

    async fn takeover_is_late(&self) {
        let (fleet, hosts) = (&*self.fleet, self.fleet.hosts());
        let [slow, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        let volume = fleet.make_volume("late", BYTES as u64).await;
        let mut takeover = Box::pin(slow.host.serving().open_for_client("late"));
        // It is suspended after its claim.
        while !slow.host.view().hosts.served.contains_key(&volume) {
            assert!(futures::poll!(&mut takeover).is_pending());
            fleet.env.sleep(Duration::from_micros(100)).await;
        }
        home.host.serving().attach("late").await.expect("it moves");
        assert!(takeover.await.is_err(), "a late takeover has fenced the first owner");
    }
}

/// After a fault, an election may still run, or the witness may lead until it has handed over.
async fn leader(fleet: &Fleet) -> Arc<Machine> {
    let leads = |machine: &Arc<Machine>| machine.daemon().is_some_and(|daemon| daemon.host.serving().member().leads());
    let began = fleet.env.now();
    loop {
        if let Some(leader) = fleet.hosts().into_iter().find(leads) {
            return leader;
        }
        assert!(fleet.env.now().since(began) < 3 * SECOND, "no host leads");
        fleet.env.sleep(SECOND / 10).await;
    }
}

/// A broken link between two of these leaves both their quorum.
fn followers(fleet: &Fleet) -> Vec<Arc<Machine>> {
    let mut hosts = fleet.hosts();
    hosts.retain(|machine| machine.daemon().is_some_and(|daemon| !daemon.host.serving().member().leads()));
    hosts
}

/// Creates volumes of two blocks, and their snapshot `s` if they get an owner.
async fn volumes(fleet: &Fleet, owner: Option<&Daemon>, prefix: &str, count: u32) -> Vec<String> {
    let names: Vec<String> = (0..count).map(|number| format!("{prefix}-{number}")).collect();
    for name in &names {
        fleet.make_volume(name, 2 * BYTES as u64).await;
        let Some(owner) = owner else { continue };
        owner
            .call::<Value>("POST /v1/snapshots", &json!({ "volumes": [name], "name": "s" }))
            .await
            .expect("a snapshot");
    }
    names
}

/// Writes to the end of a volume, unless the request has already removed that. The volume must then stay as it is.
async fn guest(fleet: &Fleet, home: &Daemon, name: &str, after: Duration, until: Duration, stays_connected: bool) {
    let run = async {
        let end = fleet.env.sleep(until);
        fleet.env.sleep(after).await;
        let mut client = loop {
            match home.open_as("unix:guest", name).await {
                Ok(client) => break client,
                Err(_) if home.host.view().volume_named(name).is_none() => return Ok(()),
                Err(_) => fleet.env.sleep(SECOND).await,
            }
        };
        let offset = client.size() - BYTES as u64;
        client.write(offset, &[7; BYTES], 0).await?;
        client.flush().await?;
        if stays_connected {
            end.await;
        } else {
            client.disconnect().await?;
            end.await;
            client = home.open_as("unix:guest", name).await?;
        }
        if client.read(offset, BYTES as u64).await? != [7; BYTES] || home.host.view().volume_named(name).is_none() {
            return Err("its write or its volume is gone".into());
        }
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(client.disconnect().await?)
    };
    if let Err(error) = run.await {
        fleet.executor.fail(format!("a delayed request has disturbed the guest of {name}: {error}"));
    }
}
