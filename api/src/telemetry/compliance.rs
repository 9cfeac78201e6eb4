//! Whether each volume meets the requirements of its pool and its policy.

use crate::{ClusterStatus, PolicyInfo, PolicyTerms, PoolStatus, VolumeInfo, command};
use ComplianceState as State;
use serde::{Deserialize, Serialize};

/// Whether a volume meets the requirements of its pool and policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ComplianceState {
    /// It does.
    Compliant,
    /// It is being moved, repaired or checked.
    Changing,
    /// It does not.
    NotCompliant,
}

impl ComplianceState {
    /// Its name in text.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Compliant => "compliant",
            Self::Changing => "changing",
            Self::NotCompliant => "not compliant",
        }
    }
}

/// The compliance of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compliance {
    /// Its name.
    pub volume: String,
    /// The policy that applies to it.
    pub policy: Option<String>,
    /// Its pool.
    pub pool: String,
    /// The verdict.
    pub state: ComplianceState,
    /// Why it is not compliant, and how to correct that.
    pub reason: Option<String>,
    /// Bytes that have moved to its pool.
    pub done_bytes: Option<u64>,
    /// Bytes to move in total.
    pub total_bytes: Option<u64>,
    /// Bytes per second.
    pub rate: Option<u64>,
    /// The time left at that rate.
    pub eta_seconds: Option<u64>,
}

impl Compliance {
    /// The compliance of all volumes, in the order of `status.volumes`.
    pub fn of_all(status: &ClusterStatus, policies: &[PolicyInfo]) -> Vec<Self> {
        status.volumes.iter().map(|volume| Self::of(volume, status, policies)).collect()
    }

    /// The compliance of one volume.
    pub fn of(volume: &VolumeInfo, status: &ClusterStatus, policies: &[PolicyInfo]) -> Self {
        let named = |name: &String| policies.iter().find(|policy| policy.name == *name);
        // A pool's policy says nothing about where its volumes are.
        let own = volume.policy.as_ref().and_then(named).map(|policy| PolicyTerms {
            pool: policy.terms.pool.clone().filter(|_| !policy.pools.contains(&volume.pool)),
            ..policy.terms.clone()
        });
        let pool = status.pools.iter().find(|pool| pool.name == volume.pool);
        let (state, reason) = judge(volume, pool, own.as_ref());
        let moves = volume.pool_move.as_ref();
        Self {
            volume: volume.name.clone(),
            policy: volume.policy.clone(),
            pool: volume.pool.clone(),
            state,
            reason,
            done_bytes: moves.and_then(|progress| Some(progress.total_bytes?.saturating_sub(progress.left_bytes?))),
            total_bytes: moves.and_then(|progress| progress.total_bytes),
            rate: moves.and_then(|progress| progress.rate),
            eta_seconds: moves.and_then(|progress| progress.eta_seconds),
        }
    }
}

/// What is not as it should be, the worst first.
fn judge(volume: &VolumeInfo, pool: Option<&PoolStatus>, terms: Option<&PolicyTerms>) -> (State, Option<String>) {
    let because = |state, why: String| (state, Some(why));
    let lacks = volume.lacking_places().join(", ");
    match volume.redundancy.as_str() {
        "lost" => {
            let verb = if volume.loss_unconfirmed { "may be" } else { "is" };
            return because(
                State::NotCompliant,
                format!("some data {verb} lost; see `{}`", command!("volume lost {}", volume.name)),
            );
        }
        "waiting" => return because(State::NotCompliant, "I/O may be blocked; see `xsan health`".to_owned()),
        "damaged" => return because(State::NotCompliant, format!("shards on {lacks} are damaged; see `xsan health`")),
        "lacking" => {
            return because(State::NotCompliant, format!("degraded: shards on {lacks} are missing; see `xsan health`"));
        }
        _ => {}
    }
    if volume.suspect.is_some() {
        return because(State::NotCompliant, "marked as suspect; see `xsan health`".to_owned());
    }
    if let Some(pool) = pool.filter(|pool| pool.worst_down > 0 && volume.redundancy != "empty") {
        let (name, offline) = (&pool.name, pool.away.join(", "));
        return because(State::NotCompliant, format!("pool {name} is degraded (missing {offline}); see `xsan health`"));
    }
    if volume.reservation_missed {
        return because(
            State::NotCompliant,
            format!("IOPS reservation not met; see `{}`", command!("explain {}", volume.name)),
        );
    }
    if volume.encryption.state == crate::EncryptionState::Encrypting {
        return match &volume.encryption.waits_for {
            Some(why) => because(State::NotCompliant, format!("not fully encrypted: {why}")),
            None => because(State::Changing, volume.encryption.to_string()),
        };
    }
    if let Some(progress) = &volume.pool_move {
        let from = progress.from.join(", ");
        return match &progress.waits_for {
            Some(why) => because(State::NotCompliant, format!("some data is still in pool {from}: {why}")),
            None => because(State::Changing, format!("moving from pool {from}")),
        };
    }
    if volume.borrowed_bytes.is_some_and(|bytes| bytes > 0) && !volume.borrowed_from.is_empty() {
        let (name, from) = (&volume.name, volume.borrowed_from.join(", "));
        let why =
            format!("the clone shares data in pool {from}; copy it with `{}`", command!("volume flatten {}", name));
        return because(State::NotCompliant, why);
    }
    let is_wanted = |wanted: Option<&String>, is: &str| wanted.is_none_or(|wanted| wanted == is);
    let terms = terms
        .filter(|terms| !is_wanted(terms.pool.as_ref(), &volume.pool) || !is_wanted(terms.ack.as_ref(), &volume.ack));
    match (terms, volume.redundancy.as_str()) {
        (Some(_), _) => because(State::Changing, "the policy is about to be applied".to_owned()),
        (None, "mending") => {
            let repair = volume.repair_waits.map_or("repair is in progress", |wait| wait.reason());
            let place = if lacks.is_empty() { String::new() } else { format!(" on {lacks}") };
            because(State::Changing, format!("shards are missing{place}; {repair}"))
        }
        (None, "unchecked") => because(State::Changing, "checking for missing shards".to_owned()),
        (None, _) => (State::Compliant, None),
    }
}
