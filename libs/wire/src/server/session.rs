//! The server's side of a connection at work. Owner: the connection's task.
//!
//! Requests begin in the order in which they came; they end in any. Nothing that was begun is dropped: when the connection
//! is lost, the task goes on until the last call has ended.

use super::dispatch::{self, Outcome, Running};
use super::{Entry, Shared};
use crate::error::ConnectError;
use crate::frame::{FrameError, Header, Input, Kind, Output};
use crate::handshake::Class;
use crate::identity::Validity;
use crate::payload::Payload;
use crate::service::{PeerInfo, ServiceId, Status};
use crate::timer::Timer;
use crate::transport::Transport;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use xsan_env::Moment;
use xsan_env::inflight::InFlight;
use xsan_env::workers::LastWorker;

/// A request under way.
struct Job {
    id: u64,
    service: u8,
    /// Bytes it holds until its answer is queued.
    bytes: u64,
}

struct Session<'a> {
    shared: &'a Shared,
    entry: &'a Entry,
    peer: PeerInfo,
    transport: Transport,
    input: Input,
    output: Output,
    /// Not polled yet. The node gets all requests that arrived together first, so that it can merge them.
    arrived: Vec<(Job, Running)>,
    jobs: InFlight<Job, Running>,
    job_bytes: u64,
    /// The client will send no more.
    ended: bool,
    said_goodbye: bool,
    /// Counts sends that moved something.
    sends: u64,
    /// `sends` at the last look, and when to look again: a client that takes nothing is given up.
    stalled: Option<(u64, Moment)>,
    /// Since when requests have been arriving while nothing was sent.
    receiving_since: Option<Moment>,
    timer: Timer,
    worker: LastWorker,
}

/// Serves a peer until the connection has ended and nothing it began is under way.
pub(super) async fn run(
    shared: &Arc<Shared>,
    entry: &Entry,
    transport: Transport,
    mut input: Input,
    peer: PeerInfo,
) -> Result<(), ConnectError> {
    let check = transport.payload_check();
    input.set_check(check);
    let mut session = Session {
        shared,
        entry,
        peer,
        transport,
        input,
        output: Output::new(check),
        arrived: Vec::new(),
        jobs: InFlight::default(),
        job_bytes: 0,
        ended: false,
        said_goodbye: false,
        sends: 0,
        stalled: None,
        receiving_since: None,
        timer: Timer::new(&shared.endpoint.env),
        worker: LastWorker::default(),
    };
    let end = poll_fn(|context| session.poll_run(context)).await;
    shared.set_quiet(entry);
    session.start_arrived();
    let Session { mut jobs, mut transport, .. } = session;
    if end.is_ok() {
        transport.shut_down(&shared.endpoint.env).await;
    }
    drop(transport);
    while !jobs.is_empty() {
        poll_fn(|context| jobs.poll_next(context)).await;
    }
    end
}

impl Session<'_> {
    fn poll_run(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        self.entry.task.register(context.waker());
        if self.worker.has_changed() {
            self.transport.stream_mut().register_here().map_err(ConnectError::Io)?;
        }
        self.transport.begin_slice();
        loop {
            if self.entry.is_cut() {
                return Poll::Ready(Ok(()));
            }
            let drains = self.shared.is_stopping() || self.transport.validity() == Validity::PeerRetired;
            if drains && !std::mem::replace(&mut self.said_goodbye, true) {
                self.output.push(&Header::of(Kind::Goodbye), Payload::None, |_| {});
            }
            let received = !self.ended && self.has_space() && self.receive(context)?;
            let progress = received | self.collect(context);
            self.pong_if_due(received);
            let expects_more = self.peer.class == Class::Guest && !self.jobs.is_empty();
            let sent = self.transport.send(context, &mut self.output, expects_more).map_err(ConnectError::Io)?;
            self.sends += u64::from(sent);
            if progress || sent {
                continue;
            }
            if self.transport.is_coalescing() {
                return Poll::Pending;
            }
            if self.jobs.is_empty() && self.has_sent_all() && (self.ended || self.said_goodbye) {
                return Poll::Ready(Ok(()));
            }
            return if self.is_stalled(context) { Poll::Ready(Err(ConnectError::Silent)) } else { Poll::Pending };
        }
    }

    /// The client's ping waits behind its data. On a congested link it would give up a working connection, and its owners would
    /// send that data again.
    fn pong_if_due(&mut self, has_received: bool) {
        if !self.output.is_empty() || self.jobs.is_empty() && self.input.is_between_frames() {
            self.receiving_since = None;
        } else if has_received {
            let endpoint = &self.shared.endpoint;
            let now = endpoint.env.now();
            if now.since(*self.receiving_since.get_or_insert(now)) >= endpoint.limits.silence_for(self.peer.class) / 4 {
                self.output.push(&Header::of(Kind::Pong), Payload::None, |_| {});
                self.receiving_since = Some(now);
            }
        }
    }

    fn has_sent_all(&self) -> bool {
        self.output.is_empty() && self.transport.is_flushed()
    }

    /// Polls the calls that have arrived, and queues the answers of those that have ended.
    fn collect(&mut self, context: &mut Context<'_>) -> bool {
        self.start_arrived();
        let mut progress = false;
        while let Poll::Ready((job, outcome)) = self.jobs.poll_next(context) {
            self.answer(&job, outcome);
            progress = true;
        }
        progress
    }

    fn start_arrived(&mut self) {
        let mut arrived = std::mem::take(&mut self.arrived);
        for (job, running) in arrived.drain(..) {
            if let Some((job, outcome)) = self.jobs.start(job, running) {
                self.answer(&job, outcome);
            }
        }
        self.arrived = arrived;
    }

    fn answer(&mut self, job: &Job, outcome: Outcome) {
        self.job_bytes -= job.bytes;
        dispatch::answer(&mut self.output, job.service, job.id, outcome);
    }

    /// Whether another request may be read. Clients keep to half of this; one that does not is not read from, which
    /// bounds what it can make us hold.
    fn has_space(&self) -> bool {
        let limits = &self.shared.endpoint.limits;
        let bytes = self.job_bytes + self.output.bytes() as u64;
        self.jobs.len() + self.arrived.len() < 2 * limits.requests_max as usize && bytes < 2 * limits.bytes_max
    }

    /// Reads what is there and begins what it asks. `true`: there was any.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, ConnectError> {
        // Also without reading: frames may have waited for space, and what begins now must be polled.
        let mut progress = false;
        loop {
            progress |= self.take_frames()?;
            if !self.has_space() {
                return Ok(progress);
            }
            match self.transport.poll_receive(context, &mut self.input) {
                Poll::Pending => return Ok(progress),
                Poll::Ready(Ok(0)) if self.input.is_between_frames() => {
                    self.ended = true;
                    return Ok(true);
                }
                Poll::Ready(Ok(0)) => return Err(ConnectError::Ended),
                Poll::Ready(Ok(_)) => progress = true,
                Poll::Ready(Err(error)) => return Err(ConnectError::Io(error)),
            }
        }
    }

    /// Begins what has come, as far as there is space. `true`: there was any.
    fn take_frames(&mut self) -> Result<bool, ConnectError> {
        let mut taken = false;
        while self.has_space()
            && let Some(frame) = self.input.next_frame()?
        {
            taken = true;
            let Header { kind, service, id, .. } = frame.header;
            match kind {
                Kind::Request => {
                    let begun = if self.said_goodbye {
                        Err(Status::Unavailable)
                    } else {
                        dispatch::begin(&self.shared.services, &self.peer, frame, &self.shared.endpoint.pool)
                    };
                    match begun {
                        Ok((running, bytes)) => {
                            self.job_bytes += bytes;
                            self.arrived.push((Job { id, service, bytes }, running));
                        }
                        Err(status) => dispatch::answer(&mut self.output, service, id, Outcome::Refused(status)),
                    }
                }
                Kind::OneWay if self.transport.validity() == Validity::PeerRetired => {}
                Kind::OneWay if (service, frame.header.code) == (ServiceId::GREETING.0, 1) => {
                    let greeter = self.shared.endpoint.greeter.get();
                    if greeter.is_some_and(|greeter| !greeter.accepts(self.peer.node, frame.meta)) {
                        return Err(ConnectError::Ended);
                    }
                }
                Kind::OneWay => dispatch::message(&self.shared.services, &self.peer, &frame),
                Kind::Ping => {
                    self.output.push(&Header::of(Kind::Pong), Payload::None, |_| {});
                }
                _ => return Err(FrameError::Unexpected.into()),
            }
        }
        Ok(taken)
    }

    /// Gives up a client that takes nothing of what waits for it.
    fn is_stalled(&mut self, context: &mut Context<'_>) -> bool {
        let env = &self.shared.endpoint.env;
        let limit = self.shared.endpoint.limits.stall_for;
        if self.has_sent_all() {
            self.stalled = None;
        } else if self.stalled.is_none() {
            self.stalled = Some((self.sends, env.now().after(limit)));
        }
        loop {
            let due = self.stalled.as_ref().map(|(_, at)| *at);
            if !self.timer.poll(context, due) {
                return false;
            }
            if self.stalled.is_some_and(|(before, _)| self.sends == before) {
                return true;
            }
            self.stalled = Some((self.sends, env.now().after(limit)));
        }
    }
}
