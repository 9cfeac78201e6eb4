//! The transmission phase: one task per connection takes requests, runs them and sends replies.
//!
//! No task, no channel and no queue per request: the futures of the export are polled in this task ([`InFlight`]), what
//! completes while the worker is busy leaves in one vectored write, what arrives in one read is decoded together. Each round does
//! replies first, then one read of the socket, so that neither starves the other. Bounds: requests and bytes per
//! connection ([`crate::Limits`]) and the gateway's budget (`admission`); when one is reached the socket is
//! not read until replies have left.
//!
//! The server never gives up before its client: a request whose data is offline is repeated on the open connection. Closing that
//! would also make the client repeat it, but QEMU waits up to 16 s between its attempts to reconnect.

use super::proto::{Errno, UnverifiedRequest};
use super::reply::{self, Echo, Map, Output, SLICES_MAX};
use super::request::{
    Command, Input, Maps, PayloadPlan, Refusal, Rules, payload_plan, validate, validate_status_payload,
};
use crate::admission::Account;
use crate::export::{Export, ExportError, Outcome, ReadPiece};
use crate::load::{Abandoned, Charge, Load};
use crate::server::{Limits, Shared};
use crate::sessions::{Guard, Order};
use crate::turns::Turn;
use std::future::Future;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use xsan_env::coalesce::Coalescer;
use xsan_env::inflight::InFlight;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};

/// Extents asked of an export for one reply: 1 MiB of descriptors at most. Clients ask again behind them.
const EXTENTS_PER_REPLY: usize = 1 << 16;
/// Most bytes a CACHE request reads ahead; the rest of its range is left to the reads themselves.
const CACHE_MAX: u64 = 4 << 20;

/// Charged for a request without payload: more than its reply has.
const REPLY_BYTES: u64 = 128;

/// The pause before a request is repeated. The export has usually waited for a minute, but may also fail at once.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// What the handshake has settled.
#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) rules: Rules,
    /// A request that fails as [`ExportError::Unavailable`] is not repeated.
    pub(crate) has_time_limit: bool,
}

/// Asks the export for all maps that the client wants.
fn status(export: &dyn Export, offset: u64, length: u64, extents: usize, maps: Maps) -> Outcome<Vec<Map>> {
    let allocation = maps.allocation.then(|| export.status(offset, length, extents));
    let changes = maps.changes.map(|other| export.changes(other, offset, length, extents));
    Box::pin(async move {
        let mut reported = Vec::new();
        if let Some(allocation) = allocation {
            reported.push(Map::of_allocation(&allocation.await?));
        }
        if let Some(changes) = changes {
            reported.push(Map::of_changes(&changes.await?));
        }
        Ok(reported)
    })
}

/// How a transmission came to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Everything is answered: the client said goodbye or the server stops.
    Done,
    /// The peer is gone or stuck.
    Lost,
    /// The peer does not speak the protocol.
    Malformed,
    /// The server wants it closed.
    Cut,
}

type OpResult<T> = Result<T, ExportError>;

/// An operation of the export.
pub(crate) enum Work {
    Read(Outcome<Vec<ReadPiece>>),
    Change(Outcome<()>),
    Status(Outcome<Vec<Map>>),
    /// The wait before a repetition. It ends with the connection, so a client that has left changes nothing more.
    Pause(BoxFuture<'static, ()>),
}

impl Work {
    pub(crate) fn pause(env: &Env) -> Self {
        Self::Pause(env.sleep(REPEAT_AFTER))
    }

    /// Whether it must finish although its connection has ended (P12).
    pub(crate) fn is_change(&self) -> bool {
        matches!(self, Self::Change(_))
    }
}

/// Its result.
pub(crate) enum Completion {
    Read(OpResult<Vec<ReadPiece>>),
    Change(OpResult<()>),
    Status(OpResult<Vec<Map>>),
    Paused,
}

impl Completion {
    /// Whether the request has no result, because its data is offline.
    pub(crate) fn is_unavailable(&self) -> bool {
        use ExportError::Unavailable;
        matches!(
            self,
            Self::Read(Err(Unavailable))
                | Self::Change(Err(Unavailable))
                | Self::Status(Err(Unavailable))
                | Self::Paused
        )
    }
}

impl Future for Work {
    type Output = Completion;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Completion> {
        match self.get_mut() {
            Work::Read(future) => future.as_mut().poll(context).map(Completion::Read),
            Work::Change(future) => future.as_mut().poll(context).map(Completion::Change),
            Work::Status(future) => future.as_mut().poll(context).map(Completion::Status),
            Work::Pause(future) => future.as_mut().poll(context).map(|()| Completion::Paused),
        }
    }
}

/// Waits for the changes of a connection that has ended. Its place is free only when none of them can take effect any more (P12).
pub(crate) async fn finish<N>(mut changes: InFlight<N, Work>, guard: &Guard) {
    std::future::poll_fn(|context| {
        while changes.poll_next(context).is_ready() {}
        let is_over = changes.is_empty() || guard.session().order(context) == Order::Kill;
        if is_over { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// What is needed to answer a request, or to repeat it.
pub(crate) struct Note {
    echo: Echo,
    command: Command,
    payload: Buf,
    charge: Charge,
}

/// A request whose payload is on its way, to be kept or not.
struct Current {
    echo: Echo,
    verdict: Result<Command, Refusal>,
    charge: Charge,
    payload: u32,
}

/// Why no further request was taken.
enum Stop {
    /// More bytes are needed.
    Hungry,
    /// A limit is reached; something wakes the task when that changes.
    Full,
}

/// One connection in its transmission phase.
pub(crate) struct Transmission<'a, S> {
    io: &'a mut S,
    env: Env,
    export: Arc<dyn Export>,
    guard: Arc<Guard>,
    rules: Rules,
    has_time_limit: bool,
    limits: Limits,
    account: Account,
    input: Input,
    current: Option<Current>,
    /// Of the next request.
    turn: Turn,
    ops: InFlight<Note, Work>,
    output: Output,
    coalescer: Coalescer,
    unflushed: bool,
    /// Of the operations that are not answered yet.
    load: Load,
    /// The client said goodbye or its side of the stream ended: answer what is there, then close.
    closing: bool,
    /// The server wants it to end: the same, but nobody is told of failures that may come from that.
    draining: bool,
    /// The volume is served elsewhere: nothing more is answered.
    moved_away: bool,
    /// Counts transfers either way, to see a peer that is stuck.
    moved: u64,
    stall: Option<(u64, BoxFuture<'static, ()>)>,
    /// Requests taken off the stream.
    begun: u64,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin + Send> Transmission<'a, S> {
    pub(crate) fn new(
        io: &'a mut S,
        shared: &Shared,
        export: Arc<dyn Export>,
        guard: Arc<Guard>,
        Terms { rules, has_time_limit }: Terms,
    ) -> Self {
        let budget = guard.budget(&shared.admission);
        Self {
            io,
            env: shared.env.clone(),
            export,
            guard,
            rules,
            has_time_limit,
            limits: shared.limits,
            account: budget.account(),
            input: Input::new(rules.style, shared.pool.clone()),
            current: None,
            turn: Turn::default(),
            ops: InFlight::default(),
            output: Output::default(),
            coalescer: Coalescer::default(),
            unflushed: false,
            load: Load::new(&budget),
            closing: false,
            draining: false,
            moved_away: false,
            moved: 0,
            stall: None,
            begun: 0,
        }
    }

    /// Serves until the end. What was begun may still be under way then: see [`Transmission::into_unfinished`].
    pub(crate) fn poll_run(&mut self, context: &mut Context<'_>) -> Poll<End> {
        if let Err(end) = self.run(context) {
            return Poll::Ready(end);
        }
        let answered = self.ops.is_empty() && self.output.is_empty() && !self.unflushed;
        if answered && (self.closing || self.draining) {
            return Poll::Ready(End::Done);
        }
        self.account.settle(self.used());
        if self.coalescer.is_waiting() { Poll::Pending } else { self.poll_stall(context) }
    }

    /// Does all that is possible without waiting.
    fn run(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let mut order = self.guard.session().order(context);
        while order < Order::Cut {
            self.draining = order == Order::Drain;
            let mut progress = self.collect(context)?;
            progress |= self.send(context)?;
            if !self.closing && !self.draining {
                progress |= self.receive(context)?;
            }
            if !progress {
                let charges = self.ops.notes_mut().map(|note| &mut note.charge);
                let checked = self.load.check(context, &self.env, &*self.export, self.guard.session(), charges);
                if !checked.map_err(|Abandoned| End::Lost)? && !self.moved_away {
                    return Ok(());
                }
            }
            order = self.guard.session().order_now();
        }
        Err(End::Cut)
    }

    /// The changes that are still in flight. Nobody waits for their answers, so reads are dropped.
    pub(crate) fn into_unfinished(mut self) -> InFlight<Note, Work> {
        self.export.client_left();
        self.ops.retain(Work::is_change);
        self.ops
    }

    /// Bytes this connection must hold of the budget.
    fn used(&self) -> u64 {
        self.load.bytes() + self.output.len() as u64
    }

    fn lost(&self, error: &std::io::Error) -> End {
        self.guard.session().note_error(error);
        End::Lost
    }

    /// Answers what has completed.
    fn collect(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let mut progress = false;
        while let Poll::Ready((note, outcome)) = self.ops.poll_next(context) {
            self.answer(note, outcome);
            progress = true;
        }
        if self.moved_away { Err(End::Cut) } else { Ok(progress) }
    }

    /// Sends what is queued, as far as the socket takes it. While requests are running, other tasks may first complete more.
    fn send(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let mut progress = false;
        while !self.output.is_empty() {
            if self.coalescer.poll_ready(context, self.output.len(), !self.ops.is_empty()).is_pending() {
                return Ok(progress);
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = self.output.slices(&mut slices);
            match Pin::new(&mut *self.io).poll_write_vectored(context, &slices[..count]) {
                Poll::Pending => return Ok(progress),
                Poll::Ready(Ok(sent)) if sent > 0 => {
                    self.output.advance(sent);
                    self.moved += 1;
                    self.unflushed = true;
                    progress = true;
                }
                Poll::Ready(Ok(_)) => return Err(End::Lost),
                Poll::Ready(Err(error)) => return Err(self.lost(&error)),
            }
        }
        self.coalescer.reset();
        if self.unflushed {
            match Pin::new(&mut *self.io).poll_flush(context) {
                Poll::Pending => {}
                Poll::Ready(Ok(())) => self.unflushed = false,
                Poll::Ready(Err(error)) => return Err(self.lost(&error)),
            }
        }
        Ok(progress)
    }

    /// Starts the requests that are there, reads the socket once, starts what came. `true`: there was any.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let begun = self.begun;
        let stop = self.take_requests(context)?;
        let progress = self.begun != begun || self.closing;
        if self.closing || matches!(stop, Stop::Full) {
            return Ok(progress);
        }
        let mut space = ReadBuf::new(self.input.space());
        match Pin::new(&mut *self.io).poll_read(context, &mut space) {
            Poll::Pending => return Ok(progress),
            Poll::Ready(Err(error)) => return Err(self.lost(&error)),
            Poll::Ready(Ok(())) => {}
        }
        let count = space.filled().len();
        if count == 0 {
            self.closing = true;
            self.guard.leave();
            self.guard.end();
            self.export.client_left();
            return Ok(true);
        }
        self.moved += 1;
        self.input.filled(count);
        self.take_requests(context)?;
        Ok(true)
    }

    fn take_requests(&mut self, context: &mut Context<'_>) -> Result<Stop, End> {
        while !self.closing {
            if self.input.wasting() {
                return Ok(Stop::Hungry);
            }
            if let Some(current) = &self.current {
                let Some(payload) = self.input.payload(current.payload) else { return Ok(Stop::Hungry) };
                if let Some(current) = self.current.take() {
                    self.launch(current, payload);
                }
                continue;
            }
            let Some(request) = self.input.header().map_err(|_| End::Malformed)? else { return Ok(Stop::Hungry) };
            if let Some(stop) = self.begin(context, &request)? {
                return Ok(stop);
            }
        }
        Ok(Stop::Hungry)
    }

    /// Admits a request and starts on its payload; `Some`: it must wait.
    fn begin(&mut self, context: &mut Context<'_>, request: &UnverifiedRequest) -> Result<Option<Stop>, End> {
        let verdict = validate(request, &self.rules);
        if verdict == Ok(Command::Disconnect) {
            self.closing = true;
            self.guard.leave();
            return Ok(None);
        }
        let echo = Echo { cookie: request.cookie, offset: request.offset };
        let plan = payload_plan(request, verdict.is_ok(), &self.rules);
        let payload = match plan {
            PayloadPlan::Keep(bytes) => bytes,
            PayloadPlan::Swallow(_) => 0,
            PayloadPlan::Close => return Err(End::Malformed),
        };
        let charge = verdict.map_or(0, |command| charge(&command));
        let moves = verdict.map_or(0, |command| moves(&command));
        if self.turn.poll(context, &*self.export, moves).is_pending() || !self.admit(context, charge) {
            return Ok(Some(Stop::Full));
        }
        if !self.input.begin(plan) {
            return Ok(Some(Stop::Hungry));
        }
        self.turn.end();
        self.begun += 1;
        let charge = self.load.add(charge);
        self.current = Some(Current { echo, verdict, charge, payload });
        Ok(None)
    }

    /// Whether limits and budget allow one more request of `charge` bytes now.
    fn admit(&mut self, context: &mut Context<'_>, charge: u64) -> bool {
        let used = self.used();
        // Alone, any request goes. Also one that moves no data pays a little, so that the replies waiting in `output`
        // are always covered by the budget.
        if !self.load.admits_bytes(self.output.len() as u64, charge, &self.limits) {
            return false;
        }
        self.load.admits_request(self.ops.len(), &self.limits)
            && self.account.poll_charge(context, used, charge.max(REPLY_BYTES)).is_ready()
    }

    fn launch(&mut self, current: Current, payload: Buf) {
        let Current { echo, verdict, charge, .. } = current;
        let chosen = verdict.and_then(|command| match command {
            Command::StatusChoice { offset, one } => validate_status_payload(&payload, offset, one, &self.rules),
            _ => Ok(command),
        });
        match chosen {
            Ok(command) => self.start(Note { echo, command, payload, charge }),
            Err(refusal) => {
                self.load.remove(charge);
                self.refuse(echo, refusal);
            }
        }
    }

    /// Calls the export.
    fn start(&mut self, mut note: Note) {
        let (export, echo) = (&self.export, note.echo);
        let work = match note.command {
            // A read of nothing is answered in the style of reads, but no export needs to know such a thing.
            Command::Read { length: 0, .. } => {
                self.load.remove(note.charge);
                return reply::read(&mut self.output, self.rules.style, echo, 0, true, Vec::new());
            }
            Command::Read { offset, length, .. } => Work::Read(export.read(offset, length)),
            Command::Cache { offset, length } => {
                let length = u32::try_from(length.min(CACHE_MAX)).unwrap_or(0);
                Work::Read(export.read(offset, length))
            }
            Command::Write { offset, fua, .. } => {
                let payload = note.payload.clone();
                self.change(move |export| export.write(offset, payload, fua))
            }
            Command::Flush => Work::Change(export.flush()),
            Command::Trim { offset, length, fua } => self.change(move |export| export.trim(offset, length, fua)),
            Command::Zero { offset, length, fua } => self.change(move |export| export.zero(offset, length, fua)),
            Command::Status { offset, length, one, maps } => {
                let extents = if one { 1 } else { EXTENTS_PER_REPLY };
                Work::Status(status(&**export, offset, length, extents, maps))
            }
            Command::Nothing | Command::StatusChoice { .. } | Command::Disconnect => {
                self.load.remove(note.charge);
                return reply::done(&mut self.output, self.rules.style, echo);
            }
        };
        self.load.watch(&mut note.charge, !work.is_change());
        self.wait_for(note, work);
    }

    /// The first poll is done here: what is ready at once costs no place in the set.
    fn wait_for(&mut self, note: Note, work: Work) {
        if let Some((note, outcome)) = self.ops.start(note, work) {
            self.answer(note, outcome);
        }
    }

    fn change(&self, change: impl FnOnce(&dyn Export) -> Outcome<()> + Send + 'static) -> Work {
        Work::Change(self.guard.change(&self.export, change))
    }

    /// Whether the client still waits for data that is offline. A connection at its limits would not read the end of its stream.
    fn is_patient(&self) -> bool {
        !(self.has_time_limit || self.closing || self.draining || self.guard.session().has_hung_up())
    }

    fn answer(&mut self, note: Note, outcome: Completion) {
        if outcome.is_unavailable() && self.is_patient() {
            return match outcome {
                Completion::Paused => self.start(note),
                _ => self.wait_for(note, Work::pause(&self.env)),
            };
        }
        let Note { echo, command, charge, .. } = note;
        self.load.remove(charge);
        let (output, style) = (&mut self.output, self.rules.style);
        let result = match (outcome, command) {
            (Completion::Read(Ok(pieces)), Command::Read { length, fragment, .. }) => {
                if reply::pieces_fit(&pieces, length) {
                    return reply::read(output, style, echo, length, fragment, pieces);
                }
                tracing::error!(offset = echo.offset, length, "the export returned the wrong length for a read");
                Err(ExportError::Io)
            }
            (Completion::Status(Ok(maps)), Command::Status { length, one, .. }) => {
                if reply::status(output, style, echo, length, one, maps) {
                    return;
                }
                tracing::error!(
                    offset = echo.offset,
                    length,
                    "the export returned no extents for a block status request"
                );
                Err(ExportError::Io)
            }
            (Completion::Read(result), _) => result.map(drop),
            (Completion::Status(result), _) => result.map(drop),
            (Completion::Change(result), _) => result,
            (Completion::Paused, _) => Err(ExportError::Unavailable),
        };
        match result {
            Ok(()) => reply::done(output, style, echo),
            // Who connects again sends it again.
            Err(_) if self.draining => {}
            Err(error) => match refusal_of(error) {
                Some(refusal) => self.refuse(echo, refusal),
                None => self.moved_away = true,
            },
        }
    }

    fn refuse(&mut self, echo: Echo, refusal: Refusal) {
        tracing::debug!(offset = echo.offset, errno = refusal.errno as u32, reason = refusal.reason, "request refused");
        reply::error(&mut self.output, self.rules.style, echo, refusal);
    }

    /// Gives up a peer that neither reads its replies nor sends the rest of a payload, or that waits for another one to
    /// end, while others wait for the bytes it holds. A peer that only disturbs itself (a stopped guest) is left alone.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<End> {
        if self.output.is_empty() && self.current.is_none() && !self.guard.session().waits() {
            return Poll::Pending;
        }
        loop {
            let moved = self.moved;
            let (seen, timer) = self.stall.get_or_insert_with(|| (moved, self.env.sleep(self.limits.stall_for)));
            ready!(timer.as_mut().poll(context));
            let stuck = *seen == moved;
            self.stall = None;
            if stuck && self.account.is_contended() {
                tracing::info!("closing a stalled client whose buffers other clients need");
                return Poll::Ready(End::Lost);
            }
        }
    }
}

/// Bytes that a command reads or writes.
fn moves(command: &Command) -> u64 {
    match command {
        Command::Read { length, .. } | Command::Write { length, .. } => u64::from(*length),
        Command::Cache { length, .. } => (*length).min(CACHE_MAX),
        _ => 0,
    }
}

/// Bytes of the budget a command needs from its admission to its reply's departure.
fn charge(command: &Command) -> u64 {
    match command {
        // 16 bytes of descriptor and 24 of the export's answer each, at the usual few extents.
        Command::Status { .. } | Command::StatusChoice { .. } => 64 << 10,
        _ => moves(command),
    }
}

/// What a client is told of an error; `None`: nothing, its connection ends.
fn refusal_of(error: ExportError) -> Option<Refusal> {
    let (errno, reason) = match error {
        ExportError::Invalid => (Errno::Inval, "invalid request"),
        ExportError::NoSpace => (Errno::NoSpc, "no space left"),
        ExportError::ReadOnly => (Errno::Perm, "the export is read-only"),
        ExportError::Io | ExportError::Unavailable => (Errno::Io, "input/output error"),
        ExportError::Taken => (Errno::Perm, "another client is writing to the volume"),
        ExportError::Moved => return None,
    };
    Some(Refusal { errno, reason })
}
