//! Requests of a link: those that wait for their turn, and those that wait for their answer. Pure; the link's lock is
//! around it.
//!
//! Requests leave in order, except that those for a device that has used up its part of the window are parked, and others pass them.
//! The deadline of a node call begins anew whenever it or an earlier request makes progress (docs/design/hosts.md#deadlines-measure-progress).

use super::Siblings;
use super::window::{Allowance, SharedWindow};
use crate::config::Limits;
use crate::error::CallError;
use crate::frame::{HEADER_BYTES, Header, Output, fits, put_head};
use crate::message::NodeAnswer;
use crate::node::NodeError;
use crate::payload::Payload;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::oneshot;
use xsan_env::Moment;
use xsan_types::DeviceId;

/// Memory for laid-out heads that is kept while nothing is queued.
const KEPT_BYTES: usize = 256 << 10;
/// A request is large if its payload or that of its answer exceeds this.
pub(crate) const SMALL_BYTES_MAX: u32 = 32 << 10;
/// The most of a connection's window that one device takes: an eighth of what a server offers.
const DEVICE_WINDOW: Window = Window { requests: 512, bytes: 32 << 20 };

/// Who waits for an answer. Dropped, it means that there will be none.
pub(crate) enum Waiting {
    Node { operation: u16, sender: oneshot::Sender<Result<NodeAnswer, NodeError>> },
    Service(oneshot::Sender<Result<Vec<u8>, CallError>>),
}

/// What the outbox must know of a call.
pub(crate) struct Request {
    /// `None`: a one-way message.
    pub(crate) waiting: Option<Waiting>,
    pub(crate) deadline: Moment,
    /// How long it still waits after progress. Zero: the deadline is fixed.
    pub(crate) renewal: Duration,
    pub(crate) answer_bytes: u32,
    /// Calls that name no device count as one more device.
    pub(crate) device: Option<DeviceId>,
}

/// A frame that waits for its turn. Its head lies in `Outbox::heads`.
struct Queued {
    /// `None`: a one-way message.
    slot: Option<u32>,
    head: usize,
    payload: Payload,
    cost: u64,
    device: Option<DeviceId>,
}

/// A frame that waits for its device, outside the queue.
struct Parked {
    /// Grows with every parked frame.
    number: u64,
    head: Vec<u8>,
    frame: Queued,
}

/// The requests for one device.
#[derive(Default)]
struct Flow {
    sent: u32,
    sent_bytes: u64,
    parked: VecDeque<Parked>,
    /// The number of the first request that was answered since [`Outbox::expire`].
    answered: Option<u64>,
}

/// Whether a frame can be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Granted,
    DeviceFull,
    ConnectionFull,
}

/// A request from its call to its answer.
#[derive(Default)]
struct Slot {
    /// Who waits; `None` after the deadline: the answer is taken and thrown away.
    waiting: Option<Waiting>,
    deadline: Moment,
    renewal: Duration,
    /// Grows with every call.
    number: u64,
    /// [`Outbox::taken_bytes`] at the end of its frame, once it is sent.
    ends_at: u64,
    cost: u64,
    is_large: bool,
    sent: bool,
    device: Option<DeviceId>,
    /// It was sent within the shared window.
    is_borrowed: bool,
}

/// How much may be unanswered: told by the server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) requests: u32,
    pub(crate) bytes: u64,
}

/// What [`Outbox::take`] moved.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moved {
    pub(crate) any: bool,
    /// A message that nobody will answer was among it.
    pub(crate) one_way: bool,
}

/// Bounded by [`Limits`]: what waits for its turn; by [`Window`]: what waits for its answer.
#[derive(Default)]
pub(crate) struct Outbox {
    queue: VecDeque<Queued>,
    /// The cost of what is queued here and in the other lanes of the class, which share one limit.
    queued_bytes: Arc<AtomicU64>,
    heads: Vec<u8>,
    heads_taken: usize,
    slots: Vec<Slot>,
    free: Vec<u32>,
    sent: u32,
    sent_bytes: u64,
    /// Cost of the large requests, sent or not.
    large_bytes: u64,
    /// Not later than the earliest deadline.
    earliest: Option<Moment>,
    requests_max: usize,
    bytes_max: u64,
    flows: BTreeMap<Option<DeviceId>, Flow>,
    /// The number of parked frames.
    parked: usize,
    next_parked: u64,
    allowance: Allowance,
    /// The part of `sent_bytes` that is not borrowed.
    own_bytes: u64,
    shared: Arc<SharedWindow>,
    next_number: u64,
    /// The number of the first request whose bytes have moved since [`Outbox::expire`].
    progress: Option<u64>,
    /// All bytes that were moved to an output.
    taken_bytes: u64,
    /// Those of them that the socket had accepted at the last look.
    written_bytes: u64,
}

impl Outbox {
    pub(crate) fn new(limits: &Limits, siblings: &Siblings) -> Self {
        Self {
            queued_bytes: Arc::clone(&siblings.queued_bytes),
            requests_max: limits.queue_requests_max,
            bytes_max: limits.queue_bytes_max,
            allowance: Allowance::UNLIMITED,
            shared: Arc::clone(&siblings.window),
            ..Self::default()
        }
    }

    /// Uses at most so much of the server's window.
    pub(crate) fn limit_window(&mut self, allowance: Allowance) {
        self.allowance = allowance;
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queue.is_empty() || self.parked > 0
    }

    /// Requests sent and not answered.
    pub(crate) fn unanswered(&self) -> u32 {
        self.sent
    }

    /// Bytes of the large requests that are queued or unanswered, including their answers.
    pub(crate) fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    /// When [`Outbox::expire`] may have something to do.
    pub(crate) fn earliest(&self) -> Option<Moment> {
        self.earliest
    }

    /// Lays out a frame behind those that wait.
    pub(crate) fn push(
        &mut self,
        header: Header,
        payload: Payload,
        request: Request,
        meta: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), CallError> {
        let bytes = payload.bytes();
        let queued_bytes = self.queued_bytes.load(Ordering::Relaxed);
        if self.queue.len() + self.parked >= self.requests_max
            || queued_bytes.saturating_add(bytes as u64) > self.bytes_max
        {
            return Err(CallError::Full);
        }
        let slot = match &request.waiting {
            Some(_) => Some(self.free.last().copied().unwrap_or(u32::try_from(self.slots.len()).unwrap_or(u32::MAX))),
            None => None,
        };
        let start = self.heads.len();
        let header = Header { id: slot.map_or(0, u64::from), ..header };
        put_head(&mut self.heads, &header, bytes, meta);
        let head = self.heads.len() - start;
        if !fits(head - HEADER_BYTES, bytes) {
            self.heads.truncate(start);
            return Err(CallError::TooLarge);
        }
        let cost = head as u64 + bytes as u64 + u64::from(request.answer_bytes);
        let device = request.device;
        if let Some(index) = slot {
            let is_large = bytes > SMALL_BYTES_MAX as usize || request.answer_bytes > SMALL_BYTES_MAX;
            self.take_slot(index, request, cost, is_large);
        }
        self.queued_bytes.fetch_add(cost, Ordering::Relaxed);
        self.queue.push_back(Queued { slot, head, payload, cost, device });
        Ok(())
    }

    fn take_slot(&mut self, index: u32, request: Request, cost: u64, is_large: bool) {
        self.large_bytes += if is_large { cost } else { 0 };
        let Request { waiting, deadline, renewal, device, .. } = request;
        let number = self.next_number;
        self.next_number += 1;
        let slot = Slot { waiting, deadline, renewal, number, cost, is_large, device, ..Slot::default() };
        if self.free.pop().is_some() {
            self.slots[index as usize] = slot;
        } else {
            self.slots.push(slot);
        }
        self.earliest = Some(self.earliest.map_or(deadline, |earliest| earliest.min(deadline)));
    }

    /// Moves frames to `output`, as far as the windows allow. A single request always goes when nothing else is on its way.
    /// `task` is woken when another lane releases what this one waits for.
    pub(crate) fn take(&mut self, window: Window, output: &mut Output, task: &Waker) -> Moved {
        let mut moved = Moved::default();
        let has_space = self.parked == 0 || self.take_parked(window, output, task, &mut moved);
        while has_space && let Some(&Queued { slot, device, .. }) = self.queue.front() {
            let follows_parked = self.parked > 0 && self.flows.get(&device).is_some_and(|flow| !flow.parked.is_empty());
            let admission = if follows_parked { Admission::DeviceFull } else { self.admit(slot, window, output, task) };
            if admission == Admission::ConnectionFull {
                break;
            }
            let Some(frame) = self.queue.pop_front() else { break };
            let head = self.heads_taken..self.heads_taken + frame.head;
            self.heads_taken = head.end;
            if admission == Admission::DeviceFull {
                let parked = Parked { number: self.next_parked, head: self.heads[head].to_vec(), frame };
                self.flows.entry(device).or_default().parked.push_back(parked);
                self.parked += 1;
                self.next_parked += 1;
            } else if self.dequeued(&frame, &mut moved) {
                output.push_laid_out(&self.heads[head], frame.payload);
            }
        }
        self.tidy_heads();
        moved
    }

    /// Moves parked frames, the oldest first. Returns `false` if the connection's window is full.
    fn take_parked(&mut self, window: Window, output: &mut Output, task: &Waker, moved: &mut Moved) -> bool {
        let first = |flow: &Flow| flow.parked.front().map(|next| (next.number, (next.frame.slot, next.frame.device)));
        let mut candidates: BTreeMap<_, _> = self.flows.values().filter_map(first).collect();
        while let Some((_, (slot, device))) = candidates.pop_first() {
            match self.admit(slot, window, output, task) {
                Admission::Granted => {}
                Admission::DeviceFull => continue,
                Admission::ConnectionFull => return false,
            }
            let flow = self.flows.entry(device).or_default();
            let Some(Parked { head, frame, .. }) = flow.parked.pop_front() else { continue };
            candidates.extend(first(flow));
            self.parked -= 1;
            if self.dequeued(&frame, moved) {
                output.push_laid_out(&head, frame.payload);
            }
        }
        true
    }

    /// Counts a request as sent if the windows allow it.
    fn admit(&mut self, slot: Option<u32>, window: Window, output: &Output, task: &Waker) -> Admission {
        // One-way messages are in no window: what a stuck socket does not take stays in the queue, which is bounded.
        if output.bytes() as u64 >= window.bytes.clamp(1, DEVICE_WINDOW.bytes) {
            return Admission::ConnectionFull;
        }
        let Some(slot) = slot.map(|index| &mut self.slots[index as usize]).filter(|slot| slot.waiting.is_some()) else {
            return Admission::Granted;
        };
        let (cost, device) = (slot.cost, slot.device);
        let fits =
            |window: Window, sent: u32, bytes: u64| sent == 0 || sent < window.requests && bytes + cost <= window.bytes;
        let flow = self.flows.entry(device).or_default();
        if !fits(DEVICE_WINDOW, flow.sent, flow.sent_bytes) {
            return Admission::DeviceFull;
        }
        if !fits(window, self.sent, self.sent_bytes) {
            return Admission::ConnectionFull;
        }
        // The last request may exceed the allowance. Otherwise a shard that is larger than the shared window would wait until the lane
        // is empty, and so for orders to the peer, which may be waiting for such a shard from this host.
        if self.own_bytes < self.allowance.own_bytes.max(1) {
            self.own_bytes += cost;
        } else if self.shared.borrow(device, cost, self.allowance.shared_bytes, task) {
            slot.is_borrowed = true;
        } else {
            return Admission::DeviceFull;
        }
        slot.sent = true;
        (flow.sent, flow.sent_bytes) = (flow.sent + 1, flow.sent_bytes + cost);
        (self.sent, self.sent_bytes) = (self.sent + 1, self.sent_bytes + cost);
        Admission::Granted
    }

    /// Accounts for an admitted frame. Returns `false` if its caller gave up before it was sent.
    fn dequeued(&mut self, frame: &Queued, moved: &mut Moved) -> bool {
        self.queued_bytes.fetch_sub(frame.cost, Ordering::Relaxed);
        if let Some(index) = frame.slot.filter(|index| !self.slots[*index as usize].sent) {
            drop(self.give_back(index));
            return false;
        }
        self.taken_bytes += (frame.head + frame.payload.bytes()) as u64;
        if let Some(index) = frame.slot {
            self.slots[index as usize].ends_at = self.taken_bytes;
        }
        moved.any = true;
        moved.one_way |= frame.slot.is_none();
        true
    }

    fn tidy_heads(&mut self) {
        if self.queue.is_empty() {
            self.heads.clear();
            self.heads.shrink_to(KEPT_BYTES);
            self.heads_taken = 0;
        } else if self.heads_taken > KEPT_BYTES {
            self.heads.drain(..self.heads_taken);
            self.heads_taken = 0;
        }
    }

    fn give_back(&mut self, index: u32) -> Slot {
        let slot = std::mem::take(&mut self.slots[index as usize]);
        self.large_bytes -= if slot.is_large { slot.cost } else { 0 };
        if slot.sent {
            let flow = self.flows.entry(slot.device).or_default();
            (flow.sent, flow.sent_bytes) = (flow.sent - 1, flow.sent_bytes - slot.cost);
            (self.sent, self.sent_bytes) = (self.sent - 1, self.sent_bytes - slot.cost);
            match slot.is_borrowed {
                true => self.shared.release(slot.device, slot.cost),
                false => self.own_bytes -= slot.cost,
            }
        }
        self.free.push(index);
        if self.free.len() == self.slots.len() {
            (self.earliest, self.progress) = (None, None);
        }
        slot
    }

    /// The answer to `id` has come. `Err`: nothing of that id was asked. `Ok(None)`: nobody waits for it any more.
    pub(crate) fn answered(&mut self, id: u64) -> Result<Option<Waiting>, ()> {
        let index = u32::try_from(id).map_err(|_| ())?;
        self.slots.get(index as usize).filter(|slot| slot.sent).ok_or(())?;
        let slot = self.give_back(index);
        let first = &mut self.flows.entry(slot.device).or_default().answered;
        *first = Some(first.map_or(slot.number, |first| first.min(slot.number)));
        Ok(slot.waiting)
    }

    /// A part of the answer to `id` has arrived.
    pub(crate) fn note_arriving(&mut self, id: u64) {
        let slot = usize::try_from(id).ok().and_then(|index| self.slots.get(index)).filter(|slot| slot.sent);
        self.note_progress(slot.map(|slot| slot.number));
    }

    /// The output still has so many bytes. If the socket has accepted others, the requests among them make progress.
    pub(crate) fn note_unsent(&mut self, bytes: usize) {
        let written = self.taken_bytes.saturating_sub(bytes as u64);
        if std::mem::replace(&mut self.written_bytes, written) < written {
            let leaving = self.slots.iter().filter(|slot| slot.ends_at > written);
            self.note_progress(leaving.map(|slot| slot.number).min());
        }
    }

    fn note_progress(&mut self, number: Option<u64>) {
        self.progress = self.progress.into_iter().chain(number).min();
    }

    /// Takes out those whose deadline has passed. A request that was sent keeps its place in the window until its answer
    /// comes: the server still works on it. One that is queued releases its payload, which its caller no longer accounts for.
    #[must_use]
    pub(crate) fn expire(&mut self, now: Moment) -> Vec<Waiting> {
        let mut expired = Vec::new();
        self.earliest = None;
        let progress = self.progress.take();
        for slot in self.slots.iter_mut().filter(|slot| slot.waiting.is_some()) {
            // Later requests and the answers of other disks do not count, or a busy connection would hide a stalled disk.
            let answered = self.flows.get(&slot.device).and_then(|flow| flow.answered);
            if progress.into_iter().chain(answered).any(|first| first <= slot.number) {
                slot.deadline = slot.deadline.max(now.after(slot.renewal));
            }
            if slot.deadline <= now {
                expired.extend(slot.waiting.take());
            } else {
                let earliest = self.earliest.map_or(slot.deadline, |earliest| earliest.min(slot.deadline));
                self.earliest = Some(earliest);
            }
        }
        for queued in &mut self.queue {
            if queued.slot.is_some_and(|index| self.slots[index as usize].waiting.is_none()) {
                queued.payload = Payload::None;
                self.queued_bytes.fetch_sub(std::mem::take(&mut queued.cost), Ordering::Relaxed);
            }
        }
        // A stalled device admits nothing, so its expired requests would fill the queue for the others.
        let mut abandoned = Vec::new();
        for flow in self.flows.values_mut() {
            flow.answered = None;
            flow.parked.retain(|Parked { frame, .. }| {
                let slot = frame.slot.filter(|index| self.slots[*index as usize].waiting.is_none());
                abandoned.extend(slot.map(|index| (index, frame.cost)));
                slot.is_none()
            });
        }
        for (index, cost) in abandoned {
            self.parked -= 1;
            self.queued_bytes.fetch_sub(cost, Ordering::Relaxed);
            drop(self.give_back(index));
        }
        expired
    }

    /// Forgets everything; the caller drops those who waited.
    #[must_use]
    pub(crate) fn fail_all(&mut self) -> Vec<Waiting> {
        let mut failed = self.fail_sent();
        let parked = std::mem::take(&mut self.flows).into_values().flat_map(|flow| flow.parked).map(|it| it.frame);
        let cost = self.queue.drain(..).chain(parked).map(|queued| queued.cost).sum();
        self.queued_bytes.fetch_sub(cost, Ordering::Relaxed);
        self.tidy_heads();
        self.free.clear();
        (self.parked, self.large_bytes, self.earliest, self.progress) = (0, 0, None, None);
        failed.extend(std::mem::take(&mut self.slots).into_iter().filter_map(|slot| slot.waiting));
        failed
    }

    /// Forgets what was sent; what waits for its turn stays.
    #[must_use]
    pub(crate) fn fail_sent(&mut self) -> Vec<Waiting> {
        let sent = (0..).zip(&self.slots).filter_map(|(index, slot)| slot.sent.then_some(index));
        Vec::from_iter(sent).into_iter().filter_map(|index| self.give_back(index).waiting).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Kind;
    use xsan_env::Buf;

    const RENEWAL: Duration = Duration::from_nanos(10);

    /// Queues a request with 4 KiB of payload.
    fn push(outbox: &mut Outbox, deadline: u64) -> Result<(), CallError> {
        let waiting = Some(Waiting::Service(oneshot::channel().0));
        let request = Request { waiting, deadline: Moment(deadline), renewal: RENEWAL, answer_bytes: 0, device: None };
        outbox.push(Header::of(Kind::Request), Payload::One(Buf::copied(&[1; 4096])), request, |_| {})
    }

    #[test]
    fn lanes_share_one_queue_limit_of_which_expired_requests_take_nothing() {
        let (limits, siblings) = (Limits { queue_bytes_max: 10_000, ..Limits::default() }, Siblings::default());
        let [mut first, mut second] = [(); 2].map(|()| Outbox::new(&limits, &siblings));
        assert!(push(&mut first, 1).is_ok() && push(&mut first, 2).is_ok());
        assert!(matches!(push(&mut second, 2), Err(CallError::Full)));
        assert_eq!(first.expire(Moment(1)).len(), 1);
        assert_eq!(first.queue[0].payload.bytes(), 0);
        assert!(push(&mut second, 2).is_ok());

        let mut output = Output::default();
        first.take(Window { requests: 8, bytes: 1 << 20 }, &mut output, Waker::noop());
        assert_eq!((first.unanswered(), output.bytes()), (1, HEADER_BYTES + 4096));
        drop(second.fail_all());
        assert_eq!(siblings.queued_bytes.load(Ordering::Relaxed), 0);
    }

    /// Three requests with the deadline 10, and the bytes of their frames.
    fn three_sent() -> (Outbox, usize) {
        let (mut outbox, mut output) = (Outbox::new(&Limits::default(), &Siblings::default()), Output::default());
        (0..3).for_each(|_| assert!(push(&mut outbox, 10).is_ok()));
        outbox.take(Window { requests: 8, bytes: 1 << 20 }, &mut output, Waker::noop());
        (outbox, output.bytes())
    }

    #[test]
    fn an_answer_renews_the_deadlines_of_later_requests_only() {
        let (mut outbox, _) = three_sent();
        assert!(outbox.answered(1).is_ok());
        assert_eq!([10, 19, 20].map(|now| outbox.expire(Moment(now)).len()), [1, 0, 1]);
    }

    #[test]
    fn a_request_does_not_expire_while_its_bytes_or_those_of_its_answer_move() {
        let (mut outbox, bytes) = three_sent();
        for step in 1..=5 {
            outbox.note_unsent(bytes - step);
            assert!(outbox.expire(Moment(9 * step as u64)).is_empty());
        }
        outbox.note_unsent(bytes - 5);
        outbox.note_arriving(2);
        assert_eq!([55, 65].map(|now| outbox.expire(Moment(now)).len()), [2, 1]);
    }

    /// Queues reads of 1 MiB for a device, sends what the windows allow, and returns the number of unanswered requests.
    fn read(outbox: &mut Outbox, device: u128, count: usize, task: &Waker) -> u32 {
        for _ in 0..count {
            let (waiting, device) = (Some(Waiting::Service(oneshot::channel().0)), Some(DeviceId(device)));
            let answer_bytes = (1 << 20) - HEADER_BYTES as u32;
            let request = Request { waiting, deadline: Moment(1), renewal: Duration::ZERO, answer_bytes, device };
            assert!(outbox.push(Header::of(Kind::Request), Payload::None, request, |_| {}).is_ok());
        }
        outbox.take(Window { requests: 4096, bytes: 256 << 20 }, &mut Output::default(), task);
        outbox.unanswered()
    }

    #[test]
    fn requests_for_a_stalled_disk_keep_their_order_and_hold_up_no_others() {
        let (mut outbox, task) = (Outbox::new(&Limits::default(), &Siblings::default()), Waker::noop());
        assert_eq!(read(&mut outbox, 1, 300, task), 32);
        assert_eq!(read(&mut outbox, 2, 5, task), 37);
        assert!(outbox.answered(0).is_ok());
        assert_eq!(read(&mut outbox, 1, 1, task), 37);
        assert!(outbox.answered(33).is_err() && outbox.answered(32).is_ok());
        drop(outbox.expire(Moment(1)));
        assert!(!outbox.has_queued() && outbox.queued_bytes.load(Ordering::Relaxed) == 0);
    }

    #[test]
    fn a_request_that_exceeds_both_windows_does_not_wait_for_small_ones() {
        let mut lane = Outbox::new(&Limits::default(), &Siblings::default());
        lane.limit_window(Allowance { own_bytes: 64 << 10, shared_bytes: 256 << 10 });
        assert!(push(&mut lane, 1).is_ok());
        assert_eq!(read(&mut lane, 1, 2, Waker::noop()), 2);
    }

    #[test]
    fn lanes_borrow_from_one_bounded_window_and_are_woken_when_it_has_space() {
        struct Wakes(AtomicU64);
        impl std::task::Wake for Wakes {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let (siblings, wakes) = (Siblings::default(), Arc::new(Wakes(AtomicU64::new(0))));
        let [mut first, mut second] = [(); 2].map(|()| {
            let mut lane = Outbox::new(&Limits::default(), &siblings);
            lane.limit_window(Allowance { own_bytes: 1 << 20, shared_bytes: 16 << 20 });
            lane
        });
        let task = Waker::from(Arc::clone(&wakes));
        assert_eq!(read(&mut first, 1, 20, Waker::noop()), 1 + 8, "one disk gets half");
        assert_eq!(read(&mut second, 1, 20, &task), 1, "on all lanes together");
        assert_eq!(read(&mut second, 2, 20, &task), 1 + 4);
        drop(first.fail_all());
        assert!(wakes.0.load(Ordering::Relaxed) > 0);
        assert!(read(&mut second, 1, 0, &task) > 8);
    }
}
