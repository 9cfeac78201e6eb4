//! Requests that are delayed until guests use their volumes again (RFCs 0047 and 0085).

use super::LIMITS;
use super::fleet::Fleet;
use super::machine::Daemon;
use super::network::Breakage;
use super::story::Story;
use crate::executor::Dice;
use crate::run::{Failure, Report, run_one};
use futures::future::{join, join_all};
use raft_meta::Command;
use serde_json::{Value, json};
use std::time::Duration;

const BYTES: usize = 4096;
/// So many requests begin one after the other, so that one fault finds them at different steps.
const REQUESTS: u32 = 10;
/// The route and the body of each kind of request. The first one concerns volumes that were never opened.
const KINDS: [(&str, &str); 7] = [
    ("POST /v1/snapshots", r#"{"volumes": ["NAME"]}"#),
    ("POST /v1/volumes/NAME/snapshots/s/rollback", "{}"),
    ("POST /v1/volumes/NAME/attach", "{}"),
    ("DELETE /v1/volumes/NAME", r#"{"with_snapshots": true}"#),
    ("DELETE /v1/volumes/NAME", r#"{"with_snapshots": true, "force": true}"#),
    ("PATCH /v1/volumes/NAME", r#"{"name": "NAME-renamed"}"#),
    ("PATCH /v1/volumes/NAME", r#"{"size": 4096, "shrink": true}"#),
];
const SECOND: Duration = Duration::from_secs(1);

/// Freezes a host during each kind of request, and then lets one miss an exclusion.
///
/// # Errors
/// As [`simulate_daemons`](super::simulate_daemons).
pub fn simulate_delayed_requests(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let mut story = Story::new(&Fleet::without_volumes(&executor, &mut dice, 1).await, dice);
        for kind in 0..KINDS.len() {
            story.freeze_during(kind, 7 * SECOND).await;
        }
        story.caller_outlasts_a_freeze().await;
        story.takeover_is_abandoned().await;
        story.takeover_is_late().await;
        story.exclusion_is_missed().await;
        Report::default()
    })
}

impl Story {
    pub(super) async fn requests_are_delayed(&mut self) {
        let (kind, seconds) = (self.dice.below(KINDS.len() as u64), self.dice.between(2, 40));
        self.freeze_during(kind as usize, Duration::from_secs(seconds)).await;
    }

    async fn freeze_during(&mut self, kind: usize, frozen_for: Duration) {
        let machine = self.host();
        let [frozen, home] = [&machine, &self.other_than(&machine)].map(|it| it.daemon().expect("it runs"));
        let (fleet, env, (route, body)) = (&*self.fleet, &self.fleet.env, KINDS[kind]);
        let names = volumes(fleet, (kind > 0).then_some(&home), &format!("delayed{kind}"), REQUESTS + 1).await;
        let send = async |name: &str| {
            let body: Value = serde_json::from_str(&body.replace("NAME", name)).expect("JSON");
            let response = frozen.call::<Value>(&route.replace("NAME", name), &body).await;
            response.unwrap_or_else(|error| panic!("{name}: {error:?}"));
        };
        let began = env.now();
        send(&names[0]).await;
        let (duration, names, send) = (env.now().since(began), &names[1..], &send);
        let requests = names.iter().zip(1..).map(|(name, number)| async move {
            // Most are still in their first steps.
            env.sleep(duration.saturating_sub(duration * number * number / REQUESTS.pow(2))).await;
            send(name).await;
        });
        env.timeout(duration, join_all(requests)).await;
        self.note(|| format!("{} is frozen for {frozen_for:?} during {route} {body}", machine.name()));
        fleet.executor.freeze(frozen.owner);
        let thaw = async {
            env.sleep(frozen_for).await;
            fleet.executor.thaw(frozen.owner);
        };
        let until = frozen_for + 3 * SECOND;
        let guests =
            names.iter().zip(0..).map(|(name, number)| guest(fleet, &home, name, SECOND, until, number % 2 == 1));
        join(thaw, join_all(guests)).await;
        self.all_is_whole("after a host was frozen").await;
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

    async fn exclusion_is_missed(&self) {
        let (fleet, mut hosts) = (&*self.fleet, self.fleet.hosts());
        hosts.retain(|machine| machine.daemon().is_some_and(|daemon| !daemon.host.serving().member().leads()));
        let [coordinator, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        let (id, view) = (fleet.make_volume("missed", BYTES as u64).await, fleet.view());
        fleet.cables.break_link(&hosts[0].address(), &hosts[1].address(), Breakage::Blocked);
        let operation = async {
            let _client = home.open_as("unix:guest", "missed").await.expect("its host knows no exclusion");
            fleet.env.sleep(SECOND).await;
            Ok(())
        };
        let volume = view.volume(id).expect("it was created");
        let outcome =
            coordinator.host.serving().while_unused(volume, |_| panic!("it has no client yet"), operation).await;
        assert!(outcome.is_err_and(|error| error.to_string().contains("a client has opened")), "the command continues");
    }

    async fn takeover_is_late(&self) {
        let (fleet, hosts) = (&*self.fleet, self.fleet.hosts());
        let [slow, home] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        let volume = fleet.make_volume("late", BYTES as u64).await;
        let mut takeover = Box::pin(slow.host.serving().open_for_client("late"));
        // It is suspended between its record and its take.
        while !slow.host.view().hosts.served.contains_key(&volume) {
            assert!(futures::poll!(&mut takeover).is_pending());
            fleet.env.sleep(Duration::from_micros(100)).await;
        }
        home.host.attach("late").await.expect("it moves");
        assert!(takeover.await.is_err(), "a late takeover has fenced the first owner");
    }

    async fn takeover_is_abandoned(&self) {
        let (fleet, hosts) = (&*self.fleet, self.fleet.hosts());
        let volume = fleet.make_volume("abandoned", BYTES as u64).await;
        let _client = hosts[0].daemon().expect("it runs").open("abandoned").await.expect("it opens");
        fleet.env.sleep(SECOND).await;
        let owner = || fleet.view().hosts.served.get(&volume).copied().expect("it has an owner");
        let (before, node) = (owner(), Some(hosts[1].node()));
        fleet.command(Command::VolumeServed { volume, generation: before.generation.next(), node }).await;
        fleet.env.sleep(4 * SECOND).await;
        assert_eq!(owner(), before, "the owner does not restore its record");
    }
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
