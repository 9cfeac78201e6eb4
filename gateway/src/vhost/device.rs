//! One guest's disk from its connection to its end. Owner: the connection's task.
//!
//! Bounds are those of an NBD connection: requests and bytes under way.
//! When one is reached the guest's requests wait in its own memory.

mod cache_mode;
mod setup;

use self::cache_mode::CacheMode;
use super::memory::{Outside, Ram};
use super::message::Header;
use super::queue::{Chain, Queue};
use super::request::{Asked, Range, Status, answer, identity};
use super::tracking::{Kept, Tracked};
use crate::admission::Account;
use crate::export::{Export, ExportError, OpenError, Outcome, ReadPiece, ready};
use crate::load::{Abandoned, Charge, Load};
use crate::nbd::transmission::{Completion, Work, finish};
use crate::server::Shared;
use crate::sessions::{Guard, Order};
use crate::turns::Turn;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use xsan_env::Stream;
use xsan_env::inflight::InFlight;
use xsan_env::shared::{Event, SharedFile, Signal};
use xsan_env::workers::LastWorker;

/// QEMU's main loop is blocked while it waits for the handshake, so a client that cannot be admitted is disconnected.
const ADMISSION_RETRIES: u32 = 5;

/// The number of request queues that a virtio disk offers.
pub const QUEUES_MAX: usize = 16;

/// What QEMU has said of a queue.
#[derive(Default)]
struct Ring {
    size: u16,
    /// Addresses as QEMU knows them: descriptors, used, available.
    place: Option<(u64, u64, u64)>,
    next: u16,
    kick: Option<Event>,
    call: Option<Signal>,
    is_on: bool,
    running: Option<Running>,
}

impl Ring {
    /// Interrupts the guest unconditionally. The previous connection may have ended between a completion and its interrupt, and
    /// with event indexes no later completion would raise one.
    fn repeat_interrupt(&self) {
        if let (Some(call), Some(_)) = (&self.call, &self.running) {
            call.notify();
        }
    }
}

struct Running {
    queue: Queue,
    tracked: Option<Tracked>,
    /// Taken, and not begun yet: those first that the process before this one did not answer.
    again: VecDeque<u16>,
    /// Of the next request.
    turn: Turn,
    under_way: usize,
    has_news: bool,
}

struct Note {
    ring: usize,
    chain: Chain,
    charge: Charge,
}

/// Why it ends.
#[derive(Debug)]
enum End {
    /// QEMU has gone.
    Left,
    /// The server wants it closed, or the volume is served elsewhere.
    Cut,
    Broken(String),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error.to_string())
    }
}

impl From<Outside> for End {
    fn from(_: Outside) -> Self {
        Self::Broken("the guest driver used an address outside guest memory".to_owned())
    }
}

/// A message on its way in.
#[derive(Default)]
struct Incoming {
    bytes: Vec<u8>,
    files: Vec<SharedFile>,
}

struct Device {
    stream: Stream,
    shared: Arc<Shared>,
    export: Arc<dyn Export>,
    /// Bytes of the disk, as QEMU was told.
    size: u64,
    guard: Arc<Guard>,
    account: Account,
    load: Load,
    incoming: Incoming,
    is_read_only: bool,
    features: u64,
    protocol_features: u64,
    cache: CacheMode,
    ram: Ram,
    /// Expires when the regions that QEMU has removed are no longer needed.
    release_timer: Option<BoxFuture<'static, ()>>,
    kept: Option<Kept>,
    rings: Vec<Ring>,
    ops: InFlight<Note, Work>,
    /// A queue that is to be stopped once it has no requests under way, and what asked for it.
    stopping: Option<(usize, Header)>,
    /// QEMU hears there that the disk has another size.
    back_channel: Option<Stream>,
    worker: LastWorker,
}

/// Serves a connection to the only export that is offered.
pub(crate) async fn serve(shared: Arc<Shared>, stream: Stream, guard: Arc<Guard>) {
    let name = shared.exports.list().await.into_iter().next().map(|(name, _)| name).unwrap_or_default();
    let mut retries = 0..ADMISSION_RETRIES;
    let export = loop {
        let export = match guard.unless_ended(guard.open(&*shared.exports, &name)).await {
            Ok(Ok(export)) => export,
            Ok(Err(OpenError::NotFound)) | Err(_) => return,
            // QEMU connects again by itself.
            Ok(Err(OpenError::Unavailable(why) | OpenError::NotYet(why))) => {
                return tracing::info!(volume = name, why, "cannot serve the volume over vhost-user");
            }
        };
        match guard.announce(&export.key(), None).await {
            Ok(true) => break export,
            Ok(false) if retries.next().is_some() => {}
            Ok(false) => return tracing::info!(volume = name, "cannot admit the vhost-user client yet"),
            Err(_) => return,
        }
    };
    if guard.enter(&export.key(), export.info().multi_conn).await.is_err() {
        return;
    }
    let worker = shared.worker_for(&*export);
    worker.run("virtio disk", transmit(shared, stream, export, name, guard)).await;
}

async fn transmit(shared: Arc<Shared>, stream: Stream, export: Arc<dyn Export>, name: String, guard: Arc<Guard>) {
    tracing::info!(volume = name, peer = guard.peer().address, "vhost-user client connected");
    let budget = guard.budget(&shared.admission);
    let mut device = Device {
        account: budget.account(),
        size: export.info().size,
        is_read_only: guard.describe(&*export).read_only,
        stream,
        export,
        guard: Arc::clone(&guard),
        load: Load::new(&budget),
        incoming: Incoming::default(),
        features: 0,
        protocol_features: 0,
        cache: CacheMode::default(),
        ram: Ram::default(),
        release_timer: None,
        kept: None,
        rings: std::iter::repeat_with(Ring::default).take(QUEUES_MAX).collect(),
        ops: InFlight::default(),
        stopping: None,
        back_channel: None,
        worker: LastWorker::default(),
        shared,
    };
    let end = poll_fn(|context| device.run(context).map_or_else(Poll::Ready, |()| Poll::Pending)).await;
    let Device { mut ops, export, stream, .. } = device;
    guard.depart();
    export.client_left();
    // Unanswered reads stay tracked, so they are repeated if QEMU reconnects.
    ops.retain(Work::is_change);
    guard.end();
    drop(stream);
    match end {
        End::Broken(why) => tracing::warn!(volume = name, why, unfinished = ops.len(), "vhost-user connection failed"),
        end => tracing::info!(volume = name, ?end, unfinished = ops.len(), "vhost-user client disconnected"),
    }
    finish(ops, &guard).await;
}

impl Device {
    /// Lets this worker watch the socket and the queues, so that their events need no other thread.
    fn register_here(&mut self) -> std::io::Result<()> {
        for ring in &mut self.rings {
            ring.kick = ring.kick.take().map(Event::register_here).transpose()?;
        }
        self.stream.register_here()
    }

    /// Does what there is to do.
    fn run(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        if self.worker.has_changed() {
            self.register_here()?;
        }
        loop {
            let order = self.guard.session().order(context);
            if order >= Order::Cut || order == Order::Drain && self.ops.is_empty() {
                return Err(End::Cut);
            }
            if self.guard.session().is_resized() {
                self.size = self.export.info().size;
                self.notify_qemu_of_size()?;
            }
            let mut progress = self.collect(context)?;
            self.notify_guest()?;
            if order == Order::Run {
                for ring in 0..self.rings.len() {
                    progress |= self.take_requests(context, ring)?;
                }
            }
            progress |= self.stop_queue()?;
            if self.stopping.is_none() {
                progress |= self.receive(context)?;
            }
            if !progress {
                let charges = self.ops.notes_mut().map(|note| &mut note.charge);
                let checked = self.load.check(context, &self.shared.env, &*self.export, self.guard.session(), charges);
                progress = checked.map_err(|Abandoned| End::Left)?;
            }
            if !progress {
                self.release_removed_memory(context);
                self.account.settle(self.load.bytes());
                return Ok(());
            }
        }
    }

    /// Starts what waits in a queue, and asks to be told of more.
    fn take_requests(&mut self, context: &mut Context<'_>, at: usize) -> Result<bool, End> {
        let mut progress = false;
        loop {
            let is_stopping = self.stopping.as_ref().is_some_and(|(queue, _)| *queue == at);
            let ring = &mut self.rings[at];
            let Some(running) = ring.running.as_mut() else { return Ok(progress) };
            if !self.load.admits_request(self.ops.len(), &self.shared.limits) {
                return Ok(progress);
            }
            let (is_again, head) = match running.again.front() {
                // QEMU counts it as taken, whatever it wants now.
                Some(head) => (true, Some(*head)),
                None if is_stopping || !ring.is_on => return Ok(progress),
                None => (false, running.queue.take(&self.ram)?),
            };
            if let Some(head) = head {
                let chain = running.queue.chain(&self.ram, head)?;
                let (charge, used) = (Asked::bytes(&chain), self.load.bytes());
                let is_full = !self.load.admits_bytes(0, charge, &self.shared.limits);
                let turn = running.turn.poll(context, &*self.export, Asked::moves(&chain));
                if turn.is_pending() || is_full || self.account.poll_charge(context, used, charge).is_pending() {
                    if !is_again {
                        running.again.push_front(head);
                    }
                    return Ok(progress);
                }
                running.turn.end();
                if is_again {
                    running.again.pop_front();
                }
                if let Some(tracked) = &mut running.tracked {
                    tracked.begin(head);
                }
                running.under_way += 1;
                let charge = self.load.add(charge);
                self.start(Note { ring: at, chain, charge })?;
                progress = true;
                continue;
            }
            if running.queue.request_notification(&self.ram, true)? {
                continue;
            }
            match ring.kick.as_ref().map(|kick| kick.poll_happened(context)) {
                Some(Poll::Ready(happened)) => happened?,
                _ => return Ok(progress),
            }
            running.queue.request_notification(&self.ram, false)?;
        }
    }

    fn start(&mut self, mut note: Note) -> Result<(), End> {
        let asked = match Asked::parse(&self.ram, &note.chain, self.size, &self.shared.pool)? {
            Ok(asked) => asked,
            Err(status) => return self.finish(note, status, &[]),
        };
        self.cache.has_flushed |= matches!(asked, Asked::Flush);
        let (export, fua) = (&self.export, self.cache.is_write_through());
        let work = match asked {
            Asked::Read(Range { offset, length }) => Work::Read(export.read(offset, length as u32)),
            Asked::Identity => return self.finish(note, Status::Done, &[ReadPiece::Data(identity(&export.key()))]),
            Asked::Flush => Work::Change(export.flush()),
            Asked::Write(offset, data) => self.change(move |export| export.write(offset, data, fua)),
            Asked::Trim(ranges) => {
                self.change_each(ranges, move |export, range| export.trim(range.offset, range.length, fua))
            }
            Asked::Zero(ranges) => {
                self.change_each(ranges, move |export, range| export.zero(range.offset, range.length, fua))
            }
        };
        self.load.watch(&mut note.charge, !work.is_change());
        self.wait_for(note, work)
    }

    fn wait_for(&mut self, note: Note, work: Work) -> Result<(), End> {
        match self.ops.start(note, work) {
            Some((note, outcome)) => self.answer(note, outcome),
            None => Ok(()),
        }
    }

    fn change(&self, change: impl FnOnce(&dyn Export) -> Outcome<()> + Send + 'static) -> Work {
        // A read-only client must not become the writer, for whom others would wait.
        Work::Change(if self.is_read_only {
            ready(Err(ExportError::ReadOnly))
        } else {
            self.guard.change(&self.export, change)
        })
    }

    fn change_each(
        &self,
        ranges: Vec<Range>,
        change: impl Fn(&dyn Export, Range) -> Outcome<()> + Send + 'static,
    ) -> Work {
        self.change(move |export| {
            let all: Vec<_> = ranges.into_iter().map(|range| change(export, range)).collect();
            Box::pin(async move { futures::future::try_join_all(all).await.map(drop) })
        })
    }

    fn collect(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let mut progress = false;
        while let Poll::Ready((note, outcome)) = self.ops.poll_next(context) {
            self.answer(note, outcome)?;
            progress = true;
        }
        Ok(progress)
    }

    fn answer(&mut self, note: Note, outcome: Completion) -> Result<(), End> {
        let result = match outcome {
            // QEMU repeats it on its next connection.
            _ if outcome.is_unavailable() && self.guard.session().order_now() != Order::Run => return Err(End::Cut),
            Completion::Paused => return self.start(note),
            Completion::Read(result) => result,
            Completion::Change(result) => result.map(|()| Vec::new()),
            Completion::Status(result) => result.map(|_| Vec::new()),
        };
        match result {
            Ok(data) => self.finish(note, Status::Done, &data),
            // Whoever serves it now does it once QEMU has connected there.
            Err(ExportError::Moved) => Err(End::Cut),
            Err(ExportError::Unavailable) => self.wait_for(note, Work::pause(&self.shared.env)),
            Err(_) => self.finish(note, Status::Failed, &[]),
        }
    }

    /// The guest has its answer; it is told of it with others.
    fn finish(&mut self, note: Note, status: Status, data: &[ReadPiece]) -> Result<(), End> {
        let Note { ring, chain, charge } = note;
        self.load.remove(charge);
        let written = answer(&self.ram, &chain, status, data)?;
        let Some(running) = &mut self.rings[ring].running else { return Ok(()) };
        if let Some(tracked) = &running.tracked {
            tracked.answers(chain.head);
        }
        running.queue.give_back(&self.ram, chain.head, written)?;
        if let Some(tracked) = &running.tracked {
            tracked.answered(chain.head, running.queue.next_used);
        }
        running.under_way -= 1;
        running.has_news = true;
        Ok(())
    }

    fn notify_guest(&mut self) -> Result<(), End> {
        for ring in &mut self.rings {
            let Some(running) = ring.running.as_mut().filter(|running| running.has_news) else { continue };
            running.has_news = false;
            if running.queue.wants_notification(&self.ram)?
                && let Some(call) = &ring.call
            {
                call.notify();
            }
        }
        Ok(())
    }
}
