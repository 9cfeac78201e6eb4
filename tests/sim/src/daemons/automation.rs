//! A program that manages volumes during the faults. It gives up on requests early, and repeats them on any host
//! (docs/design/management.md#repeated-requests).

use super::fleet::{Fleet, POOL};
use crate::executor::Dice;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const ROUNDS_MAX: usize = 6;
const ATTEMPTS_MAX: usize = 1000;
const PAUSE: Duration = Duration::from_secs(1);

struct Program<'a> {
    fleet: &'a Fleet,
    dice: Dice,
}

pub(super) async fn during(fleet: &Fleet, dice: Dice, faults: impl Future<Output = ()>) {
    let (mut program, have_faults_ended) = (Program { fleet, dice }, AtomicBool::new(false));
    let faults = async {
        faults.await;
        have_faults_ended.store(true, Ordering::Relaxed);
    };
    let rounds = async {
        let mut round = 0;
        while round < ROUNDS_MAX && !have_faults_ended.load(Ordering::Relaxed) {
            program.round(&format!("managed-{round}")).await;
            round += 1;
        }
    };
    futures::future::join(faults, rounds).await;
}

impl Program<'_> {
    async fn round(&mut self, name: &str) {
        let (path, clone) = (format!("/v1/volumes/{name}"), format!("{name}-clone"));
        let volume = self
            .change("POST /v1/volumes", json!({ "name": name, "size": 4096, "pool": POOL, "labels": { "a": "b" } }))
            .await;
        // Without a name, a second execution would create a second snapshot.
        let snapshot = self.change("POST /v1/snapshots", json!({ "volumes": [format!("id:{}", volume["id"])] })).await;
        let snapshot = format!("{path}/snapshots/id:{}", snapshot["snapshots"][0]["id"].as_str().expect("an ID"));
        self.change(&format!("POST {snapshot}/clone"), json!({ "name": clone, "size": 8192 })).await;
        let job = self.change(&format!("POST /v1/volumes/{clone}/flatten"), json!({})).await["job"]["id"].clone();
        self.wait_for(&format!("GET /v1/jobs/{}", job.as_str().expect("an ID")), "state", json!("succeeded")).await;
        self.wait_for(&format!("GET {path}"), "snapshots", json!(1)).await;
        self.change(&format!("POST {snapshot}/rollback"), json!({})).await;
        self.change(&format!("DELETE {path}"), json!({ "with_snapshots": true })).await;
    }

    /// Sends a request to a random host, and may stop waiting while that executes it.
    async fn attempt(&mut self, route: &str, headers: &str, body: &Value) -> Option<Result<Value, xsan_api::ApiError>> {
        let daemons: Vec<_> = self.fleet.hosts().iter().filter_map(|machine| machine.daemon()).collect();
        let patience = Duration::from_micros(100 << (self.dice.word() % 18));
        let Some(at) = (self.dice.word() as usize).checked_rem(daemons.len()) else {
            self.fleet.env.sleep(PAUSE).await;
            return None;
        };
        self.fleet.env.timeout(patience, daemons[at].call_with(route, headers, body)).await
    }

    async fn change(&mut self, route: &str, body: Value) -> Value {
        let headers = format!("idempotency-key: {}\r\n", self.dice.word());
        self.fleet.env.sleep(PAUSE).await;
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(route, &headers, &body).await {
                Some(Ok(response)) => return response,
                Some(Err(error)) if error.retry => self.fleet.env.sleep(PAUSE).await,
                Some(Err(error)) if error.code == "outcome_unknown" && route.ends_with("/rollback") => {
                    return Value::Null;
                }
                Some(Err(error)) => panic!("{route} was refused: {error:?}"),
                None => {}
            }
        }
        panic!("{route} never succeeds")
    }

    async fn wait_for(&mut self, route: &str, field: &str, wanted: Value) {
        for _ in 0..ATTEMPTS_MAX {
            if matches!(self.attempt(route, "", &json!({})).await, Some(Ok(found)) if found[field] == wanted) {
                return;
            }
            self.fleet.env.sleep(PAUSE).await;
        }
        panic!("{route} never has {field} = {wanted}")
    }
}
