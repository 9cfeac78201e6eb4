//! Calls between processes: to a node, and to the metadata.
//!
//! A call becomes a task of the *callee's* process: it goes on when the caller dies, and ends when the callee does.
//!
//! What goes wrong: a request is delayed, held up together with those behind it, lost, or arrives after the caller gave
//! up. An answer is delayed or lost. One caller is cut off for a while, one way.
//!
//! Requests that are not late arrive in order, as over one connection: `SegmentStore` promises its caller that calls
//! start in order. Answers overtake each other. A caller without an answer is told `Unavailable` after a while, as by a
//! connection that times out.

use crate::canary::{Canary, Liar};
use crate::executor::{Dice, Executor, Owner, WORLD};
use futures::FutureExt;
use lsm_block::store::Holes;
use raft_meta::{Command, Consensus, MetaError, MetaState, Outcome};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};
use xsan_pool::{Helper, Order};
use xsan_serving::VolumeManager;
use xsan_serving::rebuild;
use xsan_types::{
    Appended, ClosedMember, DeviceId, FlushRequest, Generation, Incarnation, MemberRef, RegisterView, SealedSegment,
    SegmentName, SetId, ShardId, VolumeId,
};
use xsan_wire::node::{
    AppendMode, CreateMember, CreatedMember, DeviceStatus, HoldShard, NodeApi, NodeError, NodeResult, Priority,
    PutShard, ShardInfo, SpaceClass,
};

/// How calls fare, in thousandths; changed by the planner while the run goes on.
#[derive(Debug, Default)]
pub struct Weather {
    /// The request is lost.
    pub lost_request: AtomicU64,
    /// The answer is lost.
    pub lost_answer: AtomicU64,
    /// The caller gives up before the request arrives.
    pub late_request: AtomicU64,
    /// The request is held up on its way, and those behind it; nobody gives up.
    pub slow_request: AtomicU64,
    /// Longest usual delay one way, microseconds.
    pub delay_us: AtomicU64,
    /// What every piece of a connection takes in addition, in microseconds.
    pub distance_us: AtomicU64,
    /// The link that its connections share.
    pub bandwidth: Arc<crate::bandwidth::Bandwidth>,
    /// Bytes that their sender has discarded never arrive. By default they do, because the data path must not rely on that.
    pub drops_discarded: std::sync::atomic::AtomicBool,
}

impl Weather {
    /// No faults from now on.
    pub fn calm(&self) {
        for chance in [&self.lost_request, &self.lost_answer, &self.late_request, &self.slow_request] {
            chance.store(0, Ordering::Relaxed);
        }
    }
}

/// What does not come through between a caller and a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Nothing that the caller says, nor what is on its way.
    Requests,
    /// Nothing that it is told: it does not know what was done.
    Answers,
}

/// What a call meets.
enum Fate {
    Fine,
    LostRequest,
    LostAnswer,
    Late,
    Slow,
}

/// The way from gateways to one process; clones are the same way.
pub struct Way {
    executor: Executor,
    world: Env,
    weather: Arc<Weather>,
    dice: Mutex<Dice>,
    name: String,
    /// Callers that are cut off from it.
    cuts: Mutex<BTreeMap<Owner, Cut>>,
    /// Closed when the request before has arrived.
    before: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Way {
    /// A way named after where it leads to.
    #[must_use]
    pub fn new(executor: &Executor, world: &Env, weather: &Arc<Weather>, dice: Dice, name: &str) -> Self {
        Self {
            executor: executor.clone(),
            world: world.clone(),
            weather: Arc::clone(weather),
            dice: Mutex::new(dice),
            name: name.to_owned(),
            cuts: Mutex::default(),
            before: Mutex::new(None),
        }
    }

    fn dice(&self) -> MutexGuard<'_, Dice> {
        self.dice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cuts(&self) -> MutexGuard<'_, BTreeMap<Owner, Cut>> {
        self.cuts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn draw(&self, caller: Owner) -> (Fate, [Duration; 2], Duration) {
        let cut = self.cuts().get(&caller).copied();
        let mut dice = self.dice();
        let of = |chance: &AtomicU64| chance.load(Ordering::Relaxed);
        let fate = if cut == Some(Cut::Requests) {
            Fate::LostRequest
        } else if cut == Some(Cut::Answers) {
            Fate::LostAnswer
        } else if dice.chance(of(&self.weather.lost_request)) {
            Fate::LostRequest
        } else if dice.chance(of(&self.weather.lost_answer)) {
            Fate::LostAnswer
        } else if dice.chance(of(&self.weather.late_request)) {
            Fate::Late
        } else if dice.chance(of(&self.weather.slow_request)) {
            Fate::Slow
        } else {
            Fate::Fine
        };
        let most = of(&self.weather.delay_us).max(1);
        let delay = [1, 2].map(|_| Duration::from_micros(dice.skewed(most)));
        let patience = Duration::from_micros(dice.between(2_000, 400_000));
        (fate, delay, patience)
    }

    /// Calls: `callee` runs what it is told to in its process. `None`: nothing is known of the outcome.
    fn call<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Owner,
        what: &'static str,
        callee: Option<Env>,
        call: impl FnOnce() -> BoxFuture<'static, T> + Send + 'static,
    ) -> BoxFuture<'static, Option<T>> {
        let way = Arc::clone(self);
        let (fate, [there, back], patience) = way.draw(caller);
        let Some(callee) = callee else {
            return Box::pin(async move {
                way.world.sleep(there + back).await;
                None
            });
        };
        let (answer, answered) = oneshot::channel();
        let lose_answer = matches!(fate, Fate::LostAnswer);
        let there = match fate {
            Fate::Late => patience + there,
            Fate::Slow => there + patience * 3,
            _ => there,
        };
        match fate {
            Fate::Fine => {}
            Fate::LostRequest => way.executor.note(|| format!("{}: {what} is lost", way.name)),
            Fate::LostAnswer => way.executor.note(|| format!("{}: the answer to {what} is lost", way.name)),
            Fate::Late => way.executor.note(|| format!("{}: {what} is given up and arrives later", way.name)),
            Fate::Slow => way.executor.note(|| format!("{}: {what} is held up", way.name)),
        }
        let give_up = !matches!(fate, Fate::Fine | Fate::Slow);
        if !matches!(fate, Fate::LostRequest) {
            let (env, way) = (callee.clone(), Arc::clone(self));
            let (arrived, next) = oneshot::channel::<()>();
            let mut before = None;
            if !matches!(fate, Fate::Late) {
                before = self.before.lock().unwrap_or_else(PoisonError::into_inner).replace(next);
            }
            drop(callee.spawn("call", async move {
                env.sleep(there).await;
                if let Some(before) = before {
                    // Requests arrive in order. The wait ends with an error: the request before has arrived, or died
                    // with its process.
                    let _ = before.await;
                }
                if way.cuts().get(&caller) == Some(&Cut::Requests) {
                    return;
                }
                let running = call();
                drop(arrived);
                let outcome = running.await;
                env.sleep(back).await;
                if !lose_answer {
                    // The caller gave up or died.
                    let _ = answer.send(outcome);
                }
            }));
        }
        Box::pin(async move {
            if give_up {
                way.world.sleep(patience).await;
                return None;
            }
            answered.await.ok()
        })
    }
}

/// What runs at the end of a link.
#[derive(Clone)]
pub struct Behind {
    /// Its process.
    pub env: Env,
    /// Its storage.
    pub node: Arc<dyn NodeApi>,
    /// The pools with which it scrubs and helps, if it does.
    pub volumes: Option<VolumeManager>,
}

/// A node as one process reaches it.
pub struct NodeLink {
    caller: Owner,
    way: Arc<Way>,
    liar: Arc<Liar>,
    behind: Arc<Mutex<Option<Behind>>>,
    first_rows: Arc<Notify>,
}

impl NodeLink {
    /// As the world itself reaches it. Nothing is behind it yet.
    #[must_use]
    pub fn new(way: Way, liar: &Arc<Liar>) -> Self {
        let (behind, first_rows) = (Arc::default(), Arc::default());
        Self { caller: WORLD, way: Arc::new(way), liar: Arc::clone(liar), behind, first_rows }
    }

    /// The same node as another process reaches it.
    #[must_use]
    pub fn from(&self, caller: Owner) -> Self {
        let (way, liar, behind) = (Arc::clone(&self.way), Arc::clone(&self.liar), Arc::clone(&self.behind));
        Self { caller, way, liar, behind, first_rows: Arc::clone(&self.first_rows) }
    }

    /// Completes when the first rows of a segment are on their way to it.
    pub async fn first_rows_are_sent(&self) {
        self.first_rows.notified().await;
    }

    /// A process is cut off from it until [`NodeLink::join_again`].
    pub fn cut(&self, caller: Owner, cut: Cut) {
        self.way.cuts().insert(caller, cut);
    }

    /// Everybody reaches it again, as far as the weather lets them.
    pub fn join_again(&self) {
        self.way.cuts().clear();
    }

    fn behind(&self) -> MutexGuard<'_, Option<Behind>> {
        self.behind.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node runs.
    pub fn start(&self, behind: Behind) {
        *self.behind() = Some(behind);
    }

    /// The node is gone.
    pub fn stop(&self) {
        let gone = self.behind().take();
        drop(gone);
    }

    /// Whether the node runs.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.behind().is_some()
    }

    fn call<T: Send + 'static>(
        &self,
        what: &'static str,
        call: impl FnOnce(&dyn NodeApi) -> NodeResult<T> + Send + 'static,
    ) -> NodeResult<T> {
        let (env, node) = match &*self.behind() {
            Some(Behind { env, node, .. }) => (Some(env.clone()), Some(Arc::clone(node))),
            None => (None, None),
        };
        let answer = self.way.call(self.caller, what, env, move || match node {
            Some(node) => call(&*node),
            None => Box::pin(std::future::ready(Err(NodeError::Unavailable))),
        });
        Box::pin(async move { answer.await.unwrap_or(Err(NodeError::Unavailable)) })
    }

    fn read(
        &self,
        shard: ShardId,
        read: impl FnOnce(&dyn NodeApi) -> NodeResult<Buf> + Send + 'static,
    ) -> NodeResult<Buf> {
        if self.liar.has_forgotten(shard.segment) {
            return Box::pin(std::future::ready(Err(NodeError::NotFound)));
        }
        let liar = Arc::clone(&self.liar);
        Box::pin(self.call("read_shard", read).map(move |answer| liar.looks_for(answer)))
    }
}

impl Helper for NodeLink {
    fn repair(&self, order: Order, _: Duration) -> BoxFuture<'static, Option<Holes>> {
        if self.liar.canary == Canary::HelperLies {
            return Box::pin(std::future::ready(Some(Holes::default())));
        }
        let (env, volumes) = self.behind().clone().map(|behind| (behind.env, behind.volumes)).unzip();
        let help = async move { rebuild::execute(&volumes??, order).await };
        Box::pin(self.way.call(self.caller, "fill", env, || Box::pin(help)).map(Option::flatten))
    }
}

impl NodeApi for NodeLink {
    fn devices(&self) -> NodeResult<Vec<DeviceStatus>> {
        self.call("devices", |node| node.devices())
    }
    fn create_member(&self, request: CreateMember) -> NodeResult<CreatedMember> {
        request.manifest.iter().for_each(|sealed| self.liar.notes_in_manifest(sealed.name));
        self.call("create_member", |node| node.create_member(request))
    }
    fn append(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        let answer = self.append_with(member, segment, offset, data, AppendMode { space, flush: false });
        Box::pin(answer.map(|answer| Ok(answer?.length)))
    }
    fn append_with(
        &self,
        member: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        let end = offset + data.len() as u64;
        if self.liar.drops_append(segment, offset) {
            return Box::pin(std::future::ready(Ok(Appended::unflushed(end))));
        }
        let data = self.liar.copies(&member, data);
        let answer = self.call("append", move |node| node.append_with(member, segment, offset, data, mode));
        let liar = Arc::clone(&self.liar);
        Box::pin(answer.map(move |answer| liar.takes(answer, end)))
    }
    fn flush(&self, request: FlushRequest) -> NodeResult<()> {
        if self.liar.drops_flush() {
            return Box::pin(std::future::ready(Ok(())));
        }
        let (answer, liar) = (self.call("flush", |node| node.flush(request)), Arc::clone(&self.liar));
        Box::pin(answer.map(move |answer| liar.has_flushed(answer)))
    }
    fn confirm(&self, member: MemberRef) -> NodeResult<()> {
        if self.liar.canary == Canary::ConfirmLies {
            return Box::pin(std::future::ready(Ok(())));
        }
        self.call("confirm", move |node| node.confirm(member))
    }
    fn close(&self, device: DeviceId, volume: VolumeId, generation: Generation) -> NodeResult<Vec<ClosedMember>> {
        let answer = self.call("close", move |node| node.close(device, volume, generation));
        let liar = Arc::clone(&self.liar);
        Box::pin(answer.map(move |answer| answer.map(|members| liar.vouches(volume, members))))
    }
    fn read_replica(
        &self,
        device: DeviceId,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> NodeResult<Buf> {
        if self.liar.hides_record(segment, offset) {
            return Box::pin(std::future::ready(Ok(Buf::copied(&vec![0; length as usize]))));
        }
        self.call("read_replica", move |node| node.read_replica(device, volume, set, segment, offset, length))
    }
    fn sealed(&self, member: MemberRef, segment: SealedSegment) -> NodeResult<()> {
        self.liar.notes_in_manifest(segment.name);
        self.call("sealed", move |node| node.sealed(member, segment))
    }
    fn trim_manifest(&self, member: MemberRef, border: u64, undecided: Vec<u64>) -> NodeResult<()> {
        self.call("trim_manifest", move |node| node.trim_manifest(member, border, undecided))
    }
    fn registered(&self, view: RegisterView) -> NodeResult<()> {
        self.call("registered", move |node| node.registered(view))
    }
    fn put_shard(&self, request: PutShard) -> NodeResult<()> {
        self.put_shard_with(request, Priority::Writes)
    }
    fn put_shard_with(&self, request: PutShard, priority: Priority) -> NodeResult<()> {
        self.liar.notes_shard(&request);
        if self.liar.refuses_shard(request.shard) {
            return Box::pin(std::future::ready(Err(NodeError::NoSpace)));
        }
        if self.liar.drops_shard(request.shard) {
            return Box::pin(std::future::ready(Ok(())));
        }
        self.call("put_shard", move |node| node.put_shard_with(request, priority))
    }
    fn hold_shard(&self, request: HoldShard) -> NodeResult<()> {
        self.call("hold_shard", move |node| node.hold_shard(request))
    }
    fn read_shard(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        self.read(shard, move |node| node.read_shard(device, shard, offset, length))
    }
    fn read_shard_in_bulk(&self, device: DeviceId, shard: ShardId, offset: u64, length: u32) -> NodeResult<Buf> {
        self.read(shard, move |node| node.read_shard_in_bulk(device, shard, offset, length))
    }
    fn read_shard_with(
        &self,
        device: DeviceId,
        shard: ShardId,
        offset: u64,
        length: u32,
        priority: Priority,
    ) -> NodeResult<Buf> {
        self.read(shard, move |node| node.read_shard_with(device, shard, offset, length, priority))
    }
    fn repair_shard(&self, device: DeviceId, shard: ShardId, offset: u64, data: Buf) -> NodeResult<()> {
        self.call("repair_shard", move |node| node.repair_shard(device, shard, offset, data))
    }
    fn shard_info(&self, device: DeviceId, shard: ShardId) -> NodeResult<ShardInfo> {
        let liar = Arc::clone(&self.liar);
        let answer = self.call("shard_info", move |node| liar.tells_of(node, device, shard));
        let liar = Arc::clone(&self.liar);
        Box::pin(answer.map(move |answer| liar.looks_for(answer)))
    }
    fn verify_shard(&self, device: DeviceId, shard: ShardId) -> NodeResult<()> {
        self.call("verify_shard", move |node| node.verify_shard(device, shard))
    }
    fn delete_segments(&self, mut segments: Vec<SegmentName>) -> NodeResult<()> {
        segments.extend(self.liar.deletes_too());
        self.call("delete_segments", |node| node.delete_segments(segments))
    }
    fn list_shards(
        &self,
        device: DeviceId,
        volume: VolumeId,
        after: Option<ShardId>,
        limit: u32,
    ) -> NodeResult<Vec<ShardInfo>> {
        let answer = self.call("list_shards", move |node| node.list_shards(device, volume, after, limit));
        // The search for stand-ins would notice the silence that the canary hides from reads.
        if self.liar.canary != Canary::OfflineIsAbsent || after.is_none_or(|after| after.index.0 != u8::MAX) {
            return answer;
        }
        Box::pin(answer.map(|answer| answer.or(Ok(Vec::new()))))
    }
    fn append_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        let answer =
            self.append_shard_with(device, incarnation, shard, offset, data, AppendMode { space, flush: false });
        Box::pin(answer.map(|answer| Ok(answer?.length)))
    }
    fn append_shard_with(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        offset: u64,
        data: Vec<Buf>,
        mode: AppendMode,
    ) -> NodeResult<Appended> {
        if offset == 0 && !data.is_empty() {
            self.first_rows.notify_waiters();
        }
        let data = self.liar.bands(offset, data);
        self.call("append_shard", move |node| node.append_shard_with(device, incarnation, shard, offset, data, mode))
    }
    fn finish_shard(
        &self,
        device: DeviceId,
        incarnation: Incarnation,
        shard: ShardId,
        bytes: u64,
        hash: [u8; 32],
    ) -> NodeResult<()> {
        self.call("finish_shard", move |node| node.finish_shard(device, incarnation, shard, bytes, hash))
    }
}

/// Replicas that run, by number, with their processes.
type Replicas = BTreeMap<usize, (Env, Arc<dyn Consensus>)>;

/// The newest state of the metadata that anybody saw.
pub(crate) type Seen = Arc<Mutex<Arc<MetaState>>>;

/// The metadata as one process reaches it: a call goes to any replica that runs.
pub struct MetaLink {
    caller: Owner,
    way: Arc<Way>,
    liar: Arc<Liar>,
    behind: Arc<Mutex<Replicas>>,
    /// The last command that any replica has applied.
    applied: Arc<watch::Sender<u64>>,
    /// The newest state seen. It is shown while no replica runs, or only replicas that are behind.
    seen: Seen,
}

impl MetaLink {
    /// Shows the state `seen` until a replica runs.
    #[must_use]
    pub fn new(way: Way, liar: &Arc<Liar>, seen: Arc<MetaState>) -> Self {
        let (liar, seen) = (Arc::clone(liar), Arc::new(Mutex::new(seen)));
        liar.knows(&seen);
        let (behind, applied) = (Arc::default(), Arc::default());
        Self { caller: WORLD, way: Arc::new(way), liar, behind, applied, seen }
    }

    /// The same metadata as another process reaches it.
    #[must_use]
    pub fn from(&self, caller: Owner) -> Self {
        let (way, behind, seen) = (Arc::clone(&self.way), Arc::clone(&self.behind), Arc::clone(&self.seen));
        let (liar, applied) = (Arc::clone(&self.liar), Arc::clone(&self.applied));
        Self { caller, way, liar, behind, applied, seen }
    }

    /// A process is cut off from it until [`MetaLink::join_again`]; it goes on to see the map.
    pub fn cut(&self, caller: Owner, cut: Cut) {
        self.way.cuts().insert(caller, cut);
    }

    /// Everybody reaches it again, as far as the weather lets them.
    pub fn join_again(&self) {
        self.way.cuts().clear();
    }

    fn behind(&self) -> MutexGuard<'_, Replicas> {
        self.behind.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The replica `at` runs, in the process of `env`.
    pub fn start(&self, at: usize, env: Env, replica: Arc<dyn Consensus>) {
        let (mut heard, applied) = (replica.subscribe(), Arc::clone(&self.applied));
        drop(env.spawn("applied", async move {
            while heard.changed().await.is_ok() {
                let last = *heard.borrow_and_update();
                applied.send_if_modified(|known| std::mem::replace(known, last.max(*known)) < last);
            }
        }));
        self.behind().insert(at, (env, replica));
    }

    /// The replica `at` is gone.
    pub fn stop(&self, at: usize) {
        // Notes the newest state that it knew.
        self.view();
        let gone = self.behind().remove(&at);
        drop(gone);
    }

    /// The replica that has applied most.
    fn newest(&self) -> Option<Arc<dyn Consensus>> {
        let behind = self.behind();
        let newest = behind.values().max_by_key(|(_, replica)| *replica.subscribe().borrow());
        newest.map(|(_, replica)| Arc::clone(replica))
    }

    fn call<T: Send + 'static>(
        &self,
        what: &'static str,
        call: impl FnOnce(&dyn Consensus) -> BoxFuture<'static, Result<T, MetaError>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, MetaError>> {
        let chosen = {
            let behind = self.behind();
            let at = self.way.dice().below(behind.len() as u64) as usize;
            behind.values().nth(at).cloned()
        };
        let (env, replica) = chosen.unzip();
        let answer = self.way.call(self.caller, what, env, move || match replica {
            Some(replica) => call(&*replica),
            None => Box::pin(std::future::ready(Err(MetaError::NoAnswer))),
        });
        Box::pin(async move { answer.await.unwrap_or(Err(MetaError::NoAnswer)) })
    }
}

impl Consensus for MetaLink {
    fn propose(&self, command: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
        let (asked, liar) = (command.clone(), Arc::clone(&self.liar));
        let command = self.liar.asks_for(command, &self.view());
        let answer = self.call("propose", move |replica| replica.propose(command));
        let seen = self.from(self.caller);
        Box::pin(answer.map(move |answer| liar.is_done(&asked, answer, &seen.view())))
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
        self.call("read_barrier", |replica| replica.read_barrier())
    }

    fn view(&self) -> Arc<MetaState> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(replica) = self.newest() {
            let view = replica.view();
            // The map never goes back.
            if view.epoch >= seen.epoch {
                *seen = view;
            }
        }
        Arc::clone(&seen)
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }
}
