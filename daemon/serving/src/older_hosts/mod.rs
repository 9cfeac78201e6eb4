//! What hosts of release 0.2.0 expect, and the rules below feature version 25 (docs/design/ownership.md#older-hosts).

pub(crate) mod exclusion;
pub mod intent;

use crate::lock;
use raft_meta::format::OWNERSHIP_SINCE;
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Command, Consensus, MetaError, MetaState, Served};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::Member;
use xsan_env::Moment;
use xsan_types::{Generation, VolumeId};

/// How long an older host may take from announcing itself as the owner to its take.
const ANNOUNCED_FOR: Duration = Duration::from_secs(3);

/// The exclusions and intents that concern the clients of this process.
pub(crate) struct OlderHosts {
    member: Member,
    /// Until when each command, identified by its ticket, keeps new clients out of a volume.
    exclusions: Mutex<BTreeMap<(VolumeId, u64), Moment>>,
    exclusion_ended: Notify,
}

impl OlderHosts {
    pub fn new(member: &Member) -> Arc<Self> {
        let (exclusions, exclusion_ended) = Default::default();
        Arc::new(Self { member: member.clone(), exclusions, exclusion_ended })
    }

    /// Makes new clients of a volume wait for a limited time, or until [`OlderHosts::end_exclusion`].
    pub fn exclude(&self, volume: VolumeId, ticket: u64) {
        let (mut exclusions, now) = (lock(&self.exclusions), self.member.env.now());
        exclusions.retain(|_, until| *until > now);
        exclusions.insert((volume, ticket), now.after(exclusion::EXCLUDE_FOR));
    }

    pub fn end_exclusion(&self, volume: VolumeId, ticket: u64) {
        lock(&self.exclusions).remove(&(volume, ticket));
        self.exclusion_ended.notify_waiters();
    }

    /// How long new clients of a volume are still kept out.
    pub fn excluded_for(&self, volume: VolumeId) -> Option<Duration> {
        let (exclusions, now) = (lock(&self.exclusions), self.member.env.now());
        let ends = exclusions.range((volume, 0)..=(volume, u64::MAX)).map(|(_, until)| *until);
        ends.max().filter(|until| *until > now).map(|until| until.since(now))
    }

    pub async fn wait_for_exclusion(&self, volume: VolumeId) {
        loop {
            let mut ended = pin!(self.exclusion_ended.notified());
            ended.as_mut().enable();
            let Some(left) = self.excluded_for(volume) else { return };
            self.member.env.timeout(left, ended).await;
        }
    }

    /// Returns a view in which no intent concerns a new client of a volume.
    pub async fn revoke_intents(&self, volume: VolumeId, may_write: bool) -> Result<Arc<MetaState>, MetaError> {
        loop {
            let view = self.member.view();
            let Some(revocation) = intent::revocation(&view, volume, may_write) else { return Ok(view) };
            // A command that still runs has priority.
            if self.excluded_for(volume).is_some() {
                self.wait_for_exclusion(volume).await;
                continue;
            }
            match self.member.group.propose(revocation.into()).await {
                Ok(_) | Err(MetaError::RecordChanged | MetaError::NoVolume(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether the owner record can name another host than the one that serves the volume.
pub(crate) fn may_overwrite(view: &MetaState) -> bool {
    view.version() < OWNERSHIP_SINCE
}

/// The step that records an owner in place of the one in `view`. Older versions check only that no newer one is recorded.
pub(crate) fn claim(view: &MetaState, volume: VolumeId, owner: Served) -> Command {
    match may_overwrite(view) {
        true => Command::VolumeServed { volume, generation: owner.generation, node: Some(owner.node) },
        false => OwnershipCommand::Claim { volume, owner, expected: view.hosts.served.get(&volume).copied() }.into(),
    }
}

/// Called by the owner of `generation` after every change of a volume. It ends abandoned intents, and restores its record after
/// an older host has lost or abandoned a takeover, if it still `serves` the volume.
pub(crate) fn correct_records(
    member: &Member,
    view: &MetaState,
    volume: VolumeId,
    generation: Generation,
    serves: impl Fn() -> bool + Send + 'static,
) {
    intent::expire(member, view, volume);
    let served = view.hosts.served.get(&volume).copied();
    let Some(own) = member.own().filter(|own| served.is_none_or(|served| served.node != *own)) else { return };
    let (env, group) = (member.env.clone(), member.group.clone());
    drop(member.env.spawn("correct owner", async move {
        let recorded = served.map_or(generation, |served| served.generation.max(generation));
        if recorded > generation {
            env.sleep(ANNOUNCED_FOR).await;
        }
        let view = group.view();
        let is_newest = view.volume(volume).is_some_and(|it| it.register().generation == generation);
        if view.hosts.served.get(&volume).copied() == served && is_newest && serves() {
            // A record is never replaced by one of an older generation. Both proposals are sent at once.
            let records = [(recorded, None), (generation, Some(own))].into_iter().skip((recorded == generation).into());
            let propose = |(generation, node)| group.propose(Command::VolumeServed { volume, generation, node });
            futures::future::join_all(records.map(propose).collect::<Vec<_>>()).await;
        }
    }));
}
