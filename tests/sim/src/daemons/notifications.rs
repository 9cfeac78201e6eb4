//! Notifications while hosts, the leader, the quorum and receivers fail (docs/design/notifications.md).

use super::LIMITS;
use super::fleet::Fleet;
use super::story::Story;
use crate::executor::Dice;
use crate::run::{Failure, Report, run_one};
use serde_json::json;
use std::time::Duration;
use xsan_api::HealthCode;
use xsan_env::Mutex;
use xsan_env::runtime::BoxFuture;
use xsan_notify::{Change, Message, Target, Transport};

const REPORTED_WITHIN: Duration = Duration::from_secs(60);
/// A host that has flapped is held down for a while, and the repair follows.
const RESOLVED_WITHIN: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The receiver of this target never responds.
const HANGS: &str = "http://hangs.invalid/";

/// The receiver of all targets.
#[derive(Default)]
pub(super) struct Inbox(Mutex<Vec<Message>>);

impl Transport for Inbox {
    fn send<'a>(&'a self, target: &'a Target, message: Option<&'a Message>) -> BoxFuture<'a, xsan_notify::Delivery> {
        if target.address() == HANGS {
            return Box::pin(std::future::pending());
        }
        self.0.lock().extend(message.cloned());
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Inbox {
    fn about_outages(&self) -> Vec<Message> {
        self.0.lock().iter().filter(|message| message.incident == "outage").cloned().collect()
    }
}

/// Waits until the newest message about an outage passes `test`.
async fn reported(fleet: &Fleet, within: Duration, what: &str, test: impl Fn(&Message) -> bool) -> Message {
    let arrival = async {
        loop {
            match fleet.inbox.about_outages().pop().filter(&test) {
                Some(message) => return message,
                None => fleet.env.sleep(LOOK_EVERY).await,
            }
        }
    };
    let message = fleet.env.timeout(within, arrival).await;
    message
        .unwrap_or_else(|| panic!("no message says within {within:?} that {what}: {:#?}", fleet.inbox.about_outages()))
}

/// Runs one scenario: the leader or another host fails, and then sometimes the next leader, before, during or after its message.
///
/// # Errors
/// A message is late, missing or sent too often; as [`super::simulate_daemons`].
pub fn simulate_notifications(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let fleet = Fleet::without_volumes(&executor, &mut dice, 1).await;
        let mut story = Story::new(&fleet, dice);
        for (name, url) in [("a", HANGS), ("b", "http://works.invalid/")] {
            fleet.request("POST /v1/notification-targets", json!({ "name": name, "kind": "json", "url": url })).await;
        }
        fleet.env.sleep(story.some_time()).await;
        let leader = || fleet.machines().into_iter().find(|it| it.daemon().is_some_and(|it| it.host.member().leads()));
        let first = leader().filter(|_| story.dice.below(2) == 0).unwrap_or_else(|| story.machine());
        first.kill(&executor);
        let (mut killed, has_failed) = (vec![first], |message: &Message| message.change != Change::Resolved);
        match story.dice.below(3) {
            0 => fleet.env.sleep(Duration::from_millis(story.dice.below(40_000))).await,
            _ => drop(reported(&fleet, REPORTED_WITHIN, "a host has failed", has_failed).await),
        }
        killed.extend(leader().filter(|_| story.dice.below(3) > 0).inspect(|second| second.kill(&executor)));
        let names_all = |message: &Message| {
            let causes = message.problems.iter().filter(|problem| problem.code.as_str().starts_with("NODE_"));
            causes.count() == killed.len()
        };
        reported(&fleet, REPORTED_WITHIN, "these hosts have failed", names_all).await;
        fleet.env.sleep(5 * REPORTED_WITHIN).await;
        let sent = fleet.inbox.about_outages();
        assert!(sent.len() <= killed.len(), "{} hosts have failed: {sent:#?}", killed.len());
        for machine in &killed {
            fleet.start(machine).await;
        }
        reported(&fleet, RESOLVED_WITHIN, "the outage has ended", |message| message.change == Change::Resolved).await;
        let count = fleet.inbox.about_outages().len();
        fleet.env.sleep(5 * REPORTED_WITHIN).await;
        assert_eq!(fleet.inbox.about_outages().len(), count, "{:#?}", fleet.inbox.about_outages());
        let problems = fleet.status().await.problems;
        assert!(
            problems.iter().any(|it| it.code == HealthCode::NOTIFICATION_FAILED && it.subject == "a"),
            "{problems:?}"
        );
        Report::default()
    })
}
