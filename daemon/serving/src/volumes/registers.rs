//! The volume registers (P2) for the engine, stored in the metadata.

use super::outage;
use crate::guard::Guard;
use crate::power_cut::Witness;
use lsm_block::Registers;
use lsm_block::store::Outage;
use raft_meta::{
    Batch, ClientId, Command, Consensus, MetaError, MetaState, RegisterClient, SafeguardCommand, Transaction,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex};
use xsan_pool::{Pools, VolumeStore};
use xsan_types::{
    ChangeToken, CheckpointRef, Generation, NodeId, Register, RegisterChange, RegisterError, SetMember, VolumeId,
};

/// The registers of one attached volume.
pub(super) struct MetaRegisters {
    pub env: Env,
    pub meta: Arc<dyn Consensus>,
    pub pools: Pools,
    /// The store of that volume.
    pub store: Arc<VolumeStore>,
    pub witness: Option<Arc<Witness>>,
    /// The hosts whose loss of power the takeover has proven.
    pub lost_power: Arc<Mutex<BTreeSet<NodeId>>>,
    pub take_only_if: TakeCondition,
}

/// When a takeover fails instead of fencing the owner.
#[derive(Default)]
pub(crate) struct TakeCondition {
    /// The owner is newer than this.
    pub seen: Option<Generation>,
    /// One of these steps fails. They also precede a rollback.
    pub before: Vec<Command>,
    /// This step fails, which records the owner.
    pub claim: Option<Command>,
}

impl TakeCondition {
    /// Fences no newer owner than that of `record`, and no client that the running command does not expect.
    pub(super) fn after(record: Option<&raft_meta::Volume>) -> Self {
        let before = record.and_then(|record| Guard::current(record.id)).map(Guard::condition).into_iter().collect();
        Self { seen: record.map(|record| record.register().generation), before, claim: None }
    }
}

/// Directs a volume's new data to the pool that the metadata names. Returns false if one of its pools is not open here yet.
pub(super) fn follow_pool(store: &VolumeStore, pools: &Pools, view: &MetaState, volume: VolumeId) -> bool {
    let Some(record) = view.volume(volume) else { return true };
    let Some(pool) = pools.get(record.pool) else { return false };
    store.move_to(pool, view.epoch);
    view.pools_of(record).filter_map(|pool| view.index_pool(pool)).all(|index| pools.get(index).is_some())
}

impl Registers for MetaRegisters {
    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        RegisterClient::new(Arc::clone(&self.meta)).read(volume)
    }

    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<CheckpointRef> {
        self.meta.view().volume(volume)?.register().checkpoint
    }

    fn source_blocks(&self, volume: VolumeId) -> u64 {
        // The volume was found in this view or an older one, and is created together with that record.
        xsan_cluster::sources::initial_blocks(&self.meta.view(), volume)
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let takes = matches!(change, RegisterChange::Take);
        // A version other than 0 makes the condition apply to generation 0 too.
        let (generation, version) =
            self.take_only_if.seen.filter(|_| takes).map_or((generation, version), |seen| (seen, 1));
        let is_guarded = takes || matches!(change, RegisterChange::RollBack { .. });
        let before = if is_guarded { self.take_only_if.before.clone() } else { Vec::new() };
        let claim = self.take_only_if.claim.clone().filter(|_| takes);
        let has_steps = !before.is_empty() || claim.is_some();
        let client = RegisterClient::new(Arc::clone(&self.meta));
        let guarded = client.clone().between(before, claim.into_iter().collect());
        let answer = guarded.change(volume, generation, version, token, change.clone());
        let (meta, pools, store) = (Arc::clone(&self.meta), self.pools.clone(), Arc::clone(&self.store));
        Box::pin(async move {
            let has_changed = |now: &Register| if takes { now.generation > generation } else { now.version > version };
            let register = match answer.await {
                // The change may be a repetition of one that was applied before its steps began to fail. The register knows.
                Err(RegisterError::NewerOwner { .. })
                    if has_steps && meta.view().volume(volume).is_some_and(|it| has_changed(it.register())) =>
                {
                    client.change(volume, generation, version, token, change).await?
                }
                answer => answer?,
            };
            // The volume may have migrated while the proposal was pending, and its former pool may be gone.
            if takes && !follow_pool(&store, &pools, &meta.view(), volume) {
                // The engine repeats the request.
                return Err(RegisterError::NoAnswer);
            }
            Ok(register)
        })
    }

    fn outage(&self, volume: VolumeId, members: Vec<SetMember>) -> BoxFuture<'static, Outage> {
        let (env, witness, view) = (self.env.clone(), self.witness.clone(), self.meta.view());
        let lost_power = Arc::clone(&self.lost_power);
        Box::pin(async move {
            let Some(witness) = witness else { return Outage::default() };
            let (outage, nodes) = outage::assess(&env, &witness, &view, volume, &members).await;
            *lost_power.lock() = nodes;
            outage
        })
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        let command = Command::Safeguard(SafeguardCommand::MarkSuspect { volume, reason: reason.to_owned() });
        // A client that has kept running would continue without writes that were acknowledged to it.
        let (view, mut fences) = (self.meta.view(), Transaction::default());
        fences.fence(&view, volume, outage::survivors(&view, volume, &self.lost_power.lock()).map(ClientId::fence));
        let answer = self.meta.propose(Batch::from_iter([command, fences.into()]).into());
        Box::pin(async move {
            match answer.await {
                Ok(_) => Ok(()),
                Err(MetaError::NoVolume(_)) => Err(RegisterError::NotFound),
                Err(_) => Err(RegisterError::NoAnswer),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

    use super::*;
    use lsm_block::SegmentStore;
    use raft_meta::{AckPolicy, Outcome, PoolCommand};
    use tokio::sync::watch;
    use xsan_env::BufPool;
    use xsan_env::os::OsRuntime;
    use xsan_pool::{Pool, PoolConfig, PoolView};
    use xsan_types::{PoolId, Scheme};

    /// A replica without a disk.
    struct Meta(Mutex<MetaState>);

    impl Consensus for Meta {
        fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
            let outcome = self.0.lock().apply(&command);
            Box::pin(async move { outcome })
        }
        fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
            Box::pin(async { Ok(0) })
        }
        fn view(&self) -> Arc<MetaState> {
            Arc::new(self.0.lock().clone())
        }
        fn subscribe(&self) -> watch::Receiver<u64> {
            watch::Sender::new(0).subscribe()
        }
    }

    fn pool(number: u32, view: &MetaState) -> Arc<Pool> {
        let config = PoolConfig::new(PoolId(number), "p", Scheme::replica(1).expect("a scheme"));
        let table = vec![vec![None]];
        let map = PoolView { epoch: view.epoch, table, ..PoolView::default() };
        Arc::new(Pool::new(OsRuntime::current(), config, Arc::new(map), BufPool::new(0, 0)).expect("a pool"))
    }

    #[tokio::test]
    async fn who_takes_a_volume_over_places_nothing_in_a_pool_that_it_has_left() {
        let mut state = crate::testing::cluster(1, "replica(1)");
        let (scheme, ack) = (Scheme::replica(1).expect("a scheme"), AckPolicy::Replicated);
        for name in ["b", "c"].map(|name| name.parse().expect("a name")) {
            state
                .apply(&Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(1), ack })
                .expect("a pool");
        }
        let (volume, before) = (VolumeId(1), state.clone());

        let meta: Arc<dyn Consensus> = Arc::new(Meta(Mutex::new(state)));
        let pools = Pools::default();
        [1, 2].into_iter().for_each(|number| pools.add(pool(number, &before)));
        let store = Arc::new(VolumeStore::new(pools.clone(), pool(1, &before), before.epoch));
        let registers = MetaRegisters {
            env: OsRuntime::current(),
            meta: Arc::clone(&meta),
            pools: pools.clone(),
            store: Arc::clone(&store),
            witness: None,
            lost_power: Arc::default(),
            take_only_if: TakeCondition::default(),
        };
        let take = |token| registers.change(volume, Generation(0), 0, ChangeToken(token), RegisterChange::Take);
        meta.propose(PoolCommand::Change { volume, pool: PoolId(2) }.into()).await.expect("it moves");
        assert_eq!(store.target_pool().pool, PoolId(1), "nobody has told this host");
        take(1).await.expect("taken");
        assert_eq!(store.target_pool().pool, PoolId(2));

        meta.propose(PoolCommand::Change { volume, pool: PoolId(3) }.into()).await.expect("it moves");
        assert_eq!(take(2).await, Err(RegisterError::NoAnswer), "that pool is not known here yet");
        pools.add(pool(3, &before));
        take(2).await.expect("the same request again");
        assert_eq!(store.target_pool().pool, PoolId(3));
    }
}
