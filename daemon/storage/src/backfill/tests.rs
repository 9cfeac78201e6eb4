use super::queue::LaneId;
use super::*;
use crate::map::place;
use crate::testing::{POOL, TestNode, metadata, numbered_shard};
use futures::FutureExt;
use raft_meta::{Command, NodeState};
use xsan_env::file::MemoryDirectory;
use xsan_env::memory::{Fault, Operation};
use xsan_env::{Buf, BufPool, OsRuntime};
use xsan_pool::{DeviceView, PoolConfig, PoolView};
use xsan_types::{ShardId, ShardIndex};
use xsan_wire::node::{HoldShard, ShardInfo};

struct OnePeer(Arc<Node>);

impl Peers for OnePeer {
    fn storage_of(&self, _: NodeId) -> Arc<dyn NodeApi> {
        Arc::<Node>::clone(&self.0)
    }

    fn renew(&self, _: NodeId) {}
}

/// A source with shards that belong to the target.
struct Bench {
    env: Env,
    meta: Arc<dyn Consensus>,
    source: TestNode,
    target: TestNode,
    moved: Vec<ShardId>,
}

impl Bench {
    async fn new(shards: u64) -> Self {
        let env = OsRuntime::current();
        let (source, target) = (TestNode::new(&env, 1).await, TestNode::new(&env, 2).await);
        let meta = metadata(&env).await;
        let (view, pg) = (meta.view(), numbered_shard(1, 0).segment.pg);
        let index = (0..2).find(|index| place(&view, pg, ShardIndex(*index)) == Some(target.device));
        let index = index.expect("each device has a position");
        let moved: Vec<ShardId> = (1..=shards).map(|number| numbered_shard(number, index)).collect();
        for shard in &moved {
            source.put(*shard).await;
        }
        Self { env, meta, source, target, moved }
    }

    /// A pass of a source that has just started.
    fn pass(&self, kind: Kind) -> Pass {
        let (node, peers) = (Arc::clone(&self.source.node), Arc::new(OnePeer(Arc::clone(&self.target.node))));
        let backfill = Arc::new(Backfill::new(
            self.env.clone(),
            node,
            Arc::clone(&self.meta),
            peers,
            xsan_pool::WorkLimits::default().bytes,
            None,
        ));
        let view = self.meta.view();
        let work = Work::new(kind, &view.pools[&POOL], self.source.device);
        Pass::new(&backfill, view, work)
    }

    fn drain(&self) -> Pass {
        let pass = self.pass(Kind::Copy);
        Pass { work: Work { is_drained: true, ..pass.work }, ..pass }
    }

    async fn first(&self) -> (LaneId, ShardInfo) {
        let info = self.source.node.shard_info(self.source.device, self.moved[0]).await;
        (Some(self.target.device), info.expect("it is stored"))
    }
}

#[tokio::test]
async fn a_source_keeps_its_shard_until_the_target_has_verified_the_copy() {
    let bench = Bench::new(1).await;
    let (pass, (lane, info)) = (bench.pass(Kind::Free), bench.first().await);
    bench.target.disk.fault_nth(Operation::Write, 1, Fault::Lost);
    let verified = free::try_verify(&pass, lane, info).await;
    assert!(verified.is_err_and(|reason| reason.contains("corrupt on its target")));

    assert_eq!(free::free_all(&pass.backfill, pass.work).await, Ok(()));
    assert!(!bench.source.has(info.shard).await);
    assert_eq!(bench.target.node.verify_shard(bench.target.device, info.shard).await, Ok(()));
}

#[tokio::test]
async fn a_backfill_resumes_after_a_restart_without_reading_what_it_has_copied() {
    let bench = Bench::new(40).await;
    for shard in &bench.moved[..39] {
        bench.target.put(*shard).await;
    }
    let reads = || [&bench.source, &bench.target].map(|test| test.node.counters().device_reads);
    let (pass, before) = (bench.pass(Kind::Copy), reads());
    copy::copy_all(&pass).await;
    assert!(bench.target.has(bench.moved[39]).await);
    // The source reads the missing shard, and the target at most two, which fence it.
    let after = reads();
    assert!(after[0] - before[0] == 1 && after[1] - before[1] <= 2, "{before:?}, then {after:?}");
    let report = pass.progress.lock().report(bench.env.now());
    assert_eq!((report.done_bytes, report.total_bytes, report.waits_for), (40 * 8192, 40 * 8192, None));
}

#[tokio::test]
async fn a_drain_replaces_a_damaged_copy_at_its_target_and_verifies_nothing_twice() {
    let bench = Bench::new(20).await;
    for shard in &bench.moved[..19] {
        bench.target.put(*shard).await;
    }
    bench.target.disk.fault_nth(Operation::Write, 1, Fault::Lost);
    bench.target.put(bench.moved[19]).await;
    let verify = || bench.target.node.verify_shard(bench.target.device, bench.moved[19]);
    assert!(verify().await.is_err());
    let (pass, directory) = (bench.drain(), MemoryDirectory::default());
    copy::copy_all(&pass).await;
    assert_eq!(verify().await, Ok(()));

    pass.backfill.cursors.save(&directory).await.expect("saved");
    let (restarted, before) = (bench.drain(), bench.target.node.counters().device_reads);
    restarted.backfill.cursors.load(&directory).await;
    copy::copy_all(&restarted).await;
    assert!(bench.target.node.counters().device_reads - before <= 2, "only the reads that fence it");
}

#[tokio::test]
async fn a_target_cannot_free_under_an_older_map_what_a_source_has_found_there() {
    let bench = Bench::new(1).await;
    bench.target.put(bench.moved[0]).await;
    let pass = bench.pass(Kind::Copy);
    copy::copy_all(&pass).await;
    let older = Epoch(pass.work.map_epoch.0 - 1);
    assert!(bench.target.node.free_misplaced(bench.target.device, bench.moved.clone(), older).await.is_err());
}

#[tokio::test]
async fn a_listed_copy_is_verified_if_a_put_of_an_earlier_pass_was_not_confirmed() {
    let bench = Bench::new(2).await;
    let (earlier, (lane, info)) = (bench.pass(Kind::Copy), bench.first().await);
    // A new map ends the pass while it sends the shard, and the target is left with an incomplete copy.
    let transfer = transfer::Transfer::new(&earlier, lane, info).expect("it has a target");
    earlier.backfill.is_paused.send_replace(true);
    assert!(transfer.send().now_or_never().is_none());
    earlier.backfill.is_paused.send_replace(false);
    bench.target.disk.fault_nth(Operation::Write, 1, Fault::Lost);
    bench.target.put(info.shard).await;
    assert!(bench.target.node.verify_shard(bench.target.device, info.shard).await.is_err());

    let pass = Pass::new(&earlier.backfill, bench.meta.view(), earlier.work);
    let fence = ShardInfo { shard: bench.moved[1], ..info };
    for info in [fence, info] {
        assert_eq!(copy::try_copy(&pass, lane, info).await, Ok(progress::Outcome::Sent));
    }
    assert_eq!(bench.target.node.verify_shard(bench.target.device, info.shard).await, Ok(()));
}

#[tokio::test]
async fn a_shard_that_is_deleted_no_longer_waits_for_its_target() {
    let bench = Bench::new(1).await;
    let (pass, (lane, info)) = (bench.pass(Kind::Copy), bench.first().await);
    bench.target.node.remove_device(bench.target.device).await;
    assert!(copy::try_copy(&pass, lane, info).await.is_err());
    bench.source.node.delete_segments(vec![info.shard.segment]).await.expect("deleted");
    assert_eq!(copy::try_copy(&pass, lane, info).await, Ok(progress::Outcome::Gone));
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_its_target_has_deleted_first_is_not_copied_back() {
    let bench = Bench::new(1).await;
    let (pass, (lane, info)) = (bench.pass(Kind::Free), bench.first().await);
    let deletion = async {
        bench.env.sleep(Duration::from_millis(100)).await;
        bench.source.node.delete_segments(vec![info.shard.segment]).await
    };
    assert_eq!(futures::future::join(free::try_verify(&pass, lane, info), deletion).await, (Ok(false), Ok(())));
    assert!(!bench.target.has(info.shard).await);
}

#[tokio::test]
async fn a_shard_that_is_sealed_after_the_listing_is_copied_too() {
    let bench = Bench::new(1).await;
    let (node, device, late) = (&bench.source.node, bench.source.device, numbered_shard(2, bench.moved[0].index.0));
    let incarnation = node.devices().await.expect("listed")[0].incarnation;
    let data = Buf::copied(&[9; 8192]);
    let hash = *blake3::hash(&data).as_bytes();
    node.append_shard(device, incarnation, late, 0, vec![data], xsan_wire::node::SpaceClass::Free)
        .await
        .expect("appended");
    let pass = bench.pass(Kind::Copy);
    let seal = async {
        let waits_for = || pass.progress.lock().report(bench.env.now()).waits_for;
        while !waits_for().is_some_and(|reason| reason.contains("unsealed data of vm1")) {
            bench.env.sleep(Duration::from_millis(1)).await;
        }
        assert!(bench.target.has(bench.moved[0]).await, "sealed shards do not wait");
        node.finish_shard(device, incarnation, late, 8192, hash).await.expect("sealed");
    };
    futures::future::join(copy::copy_all(&pass), seal).await;
    let held = HoldShard { device: bench.target.device, shard: late, epoch: Epoch(0), hash };
    assert_eq!(bench.target.node.hold_shard(held).await, Ok(()));
}

#[tokio::test]
async fn an_unrelated_change_of_the_metadata_does_not_restart_the_work() {
    let bench = Bench::new(0).await;
    let devices = [(bench.source.device, false)];
    let before = bench.meta.view();
    bench.meta.propose(Command::SetNodeState { node: NodeId(2), state: NodeState::Down }).await.expect("accepted");
    let [before, after] = [before, bench.meta.view()].map(|view| due_work(&view, NodeId(1), &devices).0);
    assert!(!before.is_empty() && before == after);
}

#[tokio::test]
async fn copying_starts_over_when_a_target_is_lost_though_the_map_stays() {
    let bench = Bench::new(0).await;
    let mut view = MetaState::clone(&bench.meta.view());
    let pool = view.pools.get_mut(&POOL).expect("it exists");
    let mut next = (*pool.table).clone();
    next.positions[0].reverse();
    pool.next = Some(Arc::new(next));
    let copies = |view: &MetaState| {
        due_work(view, NodeId(1), &[(bench.source.device, false)]).0.into_iter().find(|work| work.kind == Kind::Copy)
    };
    let before = copies(&view).expect("its position moves");
    view.lost_devices.insert(bench.target.device);
    assert!(copies(&view).is_some_and(|after| after != before));
}

struct OnePool(Arc<MetaState>, Arc<xsan_pool::Pool>);

impl PoolAccess for OnePool {
    fn view(&self) -> Arc<MetaState> {
        Arc::clone(&self.0)
    }

    fn pool(&self, _: PoolId) -> Option<Arc<xsan_pool::Pool>> {
        Some(Arc::clone(&self.1))
    }
}

/// Moves one of two replicas, each of which has a bad sector in one of its two blocks. Returns what the target has.
async fn move_with_bad_blocks(bad: [u64; 2]) -> (Bench, Buf) {
    let bench = Bench::new(1).await;
    let (other, shard) = (TestNode::new(&bench.env, 3).await, bench.moved[0]);
    other.put(numbered_shard(1, shard.index.0 ^ 1)).await;
    for (test, block) in [&bench.source, &other].into_iter().zip(bad) {
        let first = (0..).step_by(4096).find(|at| test.disk.peek(*at, 8) == [7; 8]).expect("the shard");
        test.disk.damage(first + block * 4096..first + block * 4096 + 1);
    }
    let table = |holder: &TestNode| {
        vec![[0, 1].map(|at| Some(if at == shard.index.0 { holder } else { &other }.device)).to_vec()]
    };
    let devices = [&bench.source, &bench.target, &other].map(|test| {
        let (node, domain) = (Arc::<Node>::clone(&test.node), test.device.to_string().into());
        let view = DeviceView {
            node,
            domain,
            up: true,
            leaving: false,
            free: 0,
            is_full: false,
            is_local: false,
            helper: None,
        };
        (test.device, view)
    });
    let (meta, before) = (bench.meta.view(), vec![table(&bench.source)]);
    let view = PoolView {
        epoch: meta.epoch,
        table: table(&bench.target),
        before,
        devices: devices.into(),
        ..PoolView::default()
    };
    let config = PoolConfig::new(POOL, "p", meta.pools[&POOL].scheme);
    let pool = xsan_pool::Pool::new(bench.env.clone(), config, Arc::new(view), BufPool::new(0, 0)).expect("a pool");
    let pass = bench.drain();
    pass.backfill.pools.get_or_init(|| Box::new(OnePool(meta, Arc::new(pool))));
    copy::copy_all(&pass).await;
    let moved = bench.target.node.read_shard(bench.target.device, shard, 0, 8192).await.expect("it has moved");
    (bench, moved)
}

#[tokio::test]
async fn a_move_loses_no_block_that_any_replica_can_read() {
    assert!(*move_with_bad_blocks([0, 1]).await.1 == [7; 8192]);
    let (bench, moved) = move_with_bad_blocks([0, 0]).await;
    assert!(moved[4096..] == [7; 4096]);
    assert!(bench.target.node.next_damaged().now_or_never().is_some(), "the target reports the damage");
}
