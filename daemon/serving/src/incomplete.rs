//! The writers of incomplete volumes: only they may open them (docs/design/ownership.md#incomplete-volumes).

use raft_meta::{MetaError, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xsan_api::{TOKEN_SEPARATOR, command};
use xsan_cluster::{ClusterError, Member, replicas};
use xsan_env::process::Process;
use xsan_env::{Moment, Mutex};
use xsan_gateway::OpenError;
use xsan_types::VolumeId;

/// How long a client waits for the newest metadata before it is refused.
const NEWEST_FOR: Duration = Duration::from_secs(5);

/// How long after its last request a writer counts as running if its process cannot be checked.
const EXPECTED_FOR: Duration = Duration::from_secs(10);
/// How many writers are remembered. Further ones count as running only while they are connected.
const WRITERS_MAX: usize = 4096;

/// The writers that have set or removed a mark through this host, by token, with the time of that request.
#[derive(Default)]
pub(crate) struct Writers(Mutex<BTreeMap<u64, (Option<Process>, Moment)>>);

impl Writers {
    pub fn expect(&self, token: u64, process: Option<&str>, now: Moment) {
        let mut writers = self.0.lock();
        if writers.len() < WRITERS_MAX || writers.contains_key(&token) {
            writers.insert(token, (process.and_then(Process::parse), now));
        }
    }

    /// The tokens of the writers that are running. The others are forgotten.
    pub fn running(&self, view: &MetaState, now: Moment) -> BTreeSet<u64> {
        let mut writers = self.0.lock();
        writers.retain(|token, (process, at)| {
            let is_recent = now.since(*at) < EXPECTED_FOR;
            let has_mark = || view.incomplete.values().any(|mark| mark.token == *token);
            (is_recent || has_mark()) && process.as_ref().and_then(Process::is_running).unwrap_or(is_recent)
        });
        writers.keys().copied().collect()
    }
}

/// An export name without the writer's token.
pub(crate) fn without_token(export: &str) -> &str {
    export.split_once(TOKEN_SEPARATOR).map_or(export, |(name, _)| name)
}

/// Refuses an export name unless it has the token of the volume's mark, or neither exists. A replica has no such token.
pub(crate) fn check(view: &MetaState, export: &str) -> Result<(), OpenError> {
    let name = without_token(export);
    if let Some(Err(error)) = view.volume_named(name).map(|volume| replicas::refuse(view, volume.id)) {
        return Err(OpenError::Unavailable(format!("{error}; {}", error.next_step().unwrap_or_default())));
    }
    if view.volume_named(name).is_some_and(|volume| xsan_cluster::points::is_state_volume(view, volume.id)) {
        return Err(OpenError::NotFound);
    }
    let mark = view.volume_named(name).and_then(|volume| view.incomplete(volume.id));
    match mark {
        None if name == export => Ok(()),
        None => Err(OpenError::NotFound),
        Some(mark) if export == format!("{name}{TOKEN_SEPARATOR}{}", mark.token) => Ok(()),
        Some(mark) => Err(OpenError::Unavailable(format!(
            "volume {name} is incomplete: its {} has not finished; see `{}`",
            mark.operation,
            command!("volume stat {}", name)
        ))),
    }
}

/// Refuses to pin a volume in the middle of a guest's rollback. Its owner checks this, because the mark may be gone again when
/// the pin gets its name.
pub(crate) fn check_pin(view: &MetaState, volume: VolumeId) -> Result<(), ClusterError> {
    let is_marked = view.incomplete(volume).is_some_and(|mark| mark.operation == xsan_api::GUEST_ROLLBACK);
    (!is_marked).ok_or_else(|| MetaError::Incomplete(volume).into())
}

/// Like [`check`], before a volume is opened. Returns the name without the token.
pub(crate) async fn admit(member: &Member, export: &str) -> Result<String, OpenError> {
    if check(&member.view(), export).is_err() {
        // The mark may have just been set or removed through another host.
        member.env.timeout(NEWEST_FOR, member.newest_view()).await;
        check(&member.view(), export)?;
    }
    Ok(without_token(export).to_owned())
}
