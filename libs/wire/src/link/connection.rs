//! The client's side of a connection at work. Owner: the link's task.

use super::Shared;
use super::outbox::{Moved, Waiting, Window};
use crate::codec::{Reader, decode};
use crate::error::{CallError, ConnectError};
use crate::frame::{Frame, FrameError, Header, Input, Kind, Output};
use crate::handshake::{Class, Welcome};
use crate::identity::Validity;
use crate::message::NodeAnswer;
use crate::node::NodeError;
use crate::payload::Payload;
use crate::service::{ServiceId, Status};
use crate::timer::Timer;
use crate::transport::Transport;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use xsan_env::Moment;
use xsan_types::NodeId;

/// A busy connection on a former route holds back new requests in one of this many periods.
const DRAIN_ONE_IN: u128 = 8;

/// Serves the link until the connection ends. `None`: in order.
pub(super) async fn run(
    shared: &Shared,
    transport: Transport,
    mut input: Input,
    welcome: &Welcome,
    relay: Option<NodeId>,
) -> Option<ConnectError> {
    let check = transport.payload_check();
    input.set_check(check);
    let mut connection = Connection {
        shared,
        transport,
        input,
        output: Output::new(check),
        window: Window { requests: welcome.requests_max.max(1), bytes: welcome.bytes_max },
        leaving: false,
        reconnect_by: None,
        relay,
        rerouted_at: None,
        silence: None,
        unproved: false,
        pinged_at: shared.endpoint.env.now(),
        idle: true,
        greeted: None,
        arriving: None,
        timer: Timer::new(&shared.endpoint.env),
    };
    let end = poll_fn(|context| connection.poll_run(context)).await;
    if matches!(end, Ok(())) {
        connection.transport.shut_down(&shared.endpoint.env).await;
    } else {
        // Its requests fail now, so they must not be delivered when the network returns.
        connection.transport.stream_mut().discard_on_close();
    }
    // After a rotation the server may close first. Queued calls must still go over the next connection.
    end.err().filter(|_| connection.reconnect_by.is_none())
}

/// Watches for signs of life while something is unanswered.
struct Silence {
    /// When to look again.
    look_at: Moment,
    heard: bool,
    asked: bool,
}

struct Connection<'a> {
    shared: &'a Shared,
    transport: Transport,
    input: Input,
    output: Output,
    window: Window,
    /// The server said goodbye, or a certificate was rotated: nothing new is sent here.
    leaving: bool,
    /// After a rotation, when outstanding requests are given up so that new ones can proceed.
    reconnect_by: Option<Moment>,
    /// The node that it passes through.
    relay: Option<NodeId>,
    /// Since when the peer has another route.
    rerouted_at: Option<Moment>,
    /// `None` when nothing was unanswered for a while: an idle connection costs nothing.
    silence: Option<Silence>,
    /// Nothing was heard since a ping followed a one-way message.
    unproved: bool,
    /// When that ping was sent, or the connection was made.
    pinged_at: Moment,
    /// There was nothing to listen for at the last look.
    idle: bool,
    /// The revision of the last greeting.
    greeted: Option<u64>,
    /// The request whose answer has partly arrived since the last look.
    arriving: Option<u64>,
    timer: Timer,
}

impl Connection<'_> {
    fn poll_run(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        // Before looking: a call in between is not missed.
        self.shared.task.register(context.waker());
        self.transport.begin_slice();
        loop {
            let is_overdue = self.follow_rotation();
            let drains = self.follow_route();
            let (moved, unanswered) = {
                let mut state = self.shared.state.lock();
                let can_move = self.rerouted_at.is_some() && state.outbox.unanswered() == 0 && self.output.is_empty();
                if state.closed || can_move {
                    return Poll::Ready(Ok(()));
                }
                let moved = if self.leaving || drains {
                    Moved::default()
                } else {
                    // Under the lock, so that no request is newer than the greeting.
                    self.greet_if_due();
                    state.outbox.take(self.window, &mut self.output, context.waker())
                };
                (moved, state.outbox.unanswered())
            };
            if is_overdue || self.leaving && unanswered == 0 {
                return Poll::Ready(Ok(()));
            }
            if moved.one_way {
                self.ping_if_due();
            }
            let expects_more = self.shared.class == Class::Guest && unanswered > 1;
            let sent = self.transport.send(context, &mut self.output, expects_more).map_err(ConnectError::Io)?;
            let received = self.receive(context)?;
            if moved.any || sent || received {
                continue;
            }
            if self.transport.is_coalescing() {
                // The task runs again soon in any case, so further calls need not wake it.
                drop(self.shared.task.take());
                return Poll::Pending;
            }
            if !self.look(context)? {
                return Poll::Pending;
            }
        }
    }

    fn greet_if_due(&mut self) {
        let Some(greeter) = self.shared.endpoint.greeter.get() else { return };
        let revision = greeter.revision();
        if self.greeted.replace(revision) != Some(revision) {
            let header = Header { service: ServiceId::GREETING.0, code: 1, ..Header::of(Kind::OneWay) };
            self.output.push(&header, Payload::None, |out| out.extend(greeter.greeting()));
        }
    }

    /// Leaves the connection once one of its certificates was rotated (docs/design/security.md#node-certificates).
    /// Returns whether it has waited long enough for outstanding requests. While there are any, the timer of `silence` repeats this check.
    fn follow_rotation(&mut self) -> bool {
        if self.transport.validity() == Validity::Current {
            return false;
        }
        let endpoint = &self.shared.endpoint;
        // Heartbeats wait behind the requests of a control connection.
        let is_control = self.shared.class == Class::Control;
        let grace = if is_control { endpoint.limits.silence_for } else { endpoint.limits.bulk_silence_for };
        let now = endpoint.env.now();
        self.leaving = true;
        now >= *self.reconnect_by.get_or_insert(now.after(grace))
    }

    /// Returns whether new requests are held back, so that the connection becomes idle and can move to a new route. That is
    /// intermittent, because one slow request must neither block the others nor be given up. Heartbeats are never held back.
    fn follow_route(&mut self) -> bool {
        let Shared { route, endpoint, class, .. } = self.shared;
        if route.is(self.relay) {
            self.rerouted_at = None;
            return false;
        }
        if self.rerouted_at.is_none() && *class == Class::Bulk {
            // Begins again with the shorter limit.
            self.silence = None;
        }
        let (now, period) = (endpoint.env.now(), endpoint.limits.silence_for(*class));
        let periods = now.since(*self.rerouted_at.get_or_insert(now)).as_nanos() / period.as_nanos().max(1);
        *class != Class::Control && periods.is_multiple_of(DRAIN_ONE_IN)
    }

    /// Nobody would notice that one-way messages are lost. A ping in the same write does not wake the peer again, and its
    /// pong arrives before a timer fires.
    fn ping_if_due(&mut self) {
        let endpoint = &self.shared.endpoint;
        let now = endpoint.env.now();
        if now.since(self.pinged_at) >= endpoint.limits.silence_for(self.shared.class).saturating_mul(2) {
            self.output.push(&Header::of(Kind::Ping), Payload::None, |_| {});
            (self.pinged_at, self.unproved) = (now, true);
        }
    }

    /// Reads what is there, until the turn is over. `true`: there was any.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, ConnectError> {
        let mut progress = false;
        loop {
            match self.transport.poll_receive(context, &mut self.input) {
                Poll::Pending => return Ok(progress),
                Poll::Ready(Ok(0)) => return Err(ConnectError::Ended),
                Poll::Ready(Ok(_)) => progress = true,
                Poll::Ready(Err(error)) => return Err(ConnectError::Io(error)),
            }
            self.unproved = false;
            if let Some(silence) = &mut self.silence {
                silence.heard = true;
            }
            while let Some(frame) = self.input.next_frame()? {
                match frame.header.kind {
                    Kind::Answer => answer(self.shared, frame)?,
                    Kind::Pong => {}
                    Kind::Goodbye => self.leaving = true,
                    _ => return Err(FrameError::Unexpected.into()),
                }
            }
            self.arriving = self.input.arriving().map(|header| header.id);
        }
    }

    /// Looks at deadlines and silence. `true`: something changed.
    fn look(&mut self, context: &mut Context<'_>) -> Result<bool, ConnectError> {
        let env = &self.shared.endpoint.env;
        let (unanswered, earliest) = {
            let state = self.shared.state.lock();
            (state.outbox.unanswered(), state.outbox.earliest())
        };
        // A route that was left for a relay has probably failed, and guests may wait for the seals on it.
        let is_doubted = self.rerouted_at.is_some() && !self.shared.route.is(None);
        let class = match self.shared.class {
            _ if is_doubted => Class::Guest,
            Class::Guest if self.shared.route.may_be_congested.load(Ordering::Relaxed) => Class::Bulk,
            class => class,
        };
        let half = self.shared.endpoint.limits.silence_for(class) / 2;
        let listens = unanswered > 0 || self.unproved || !self.output.is_empty();
        match &mut self.silence {
            // Guest calls follow each other closely. For others, a timer that is left to fire would wake an idle host.
            Some(_) if !listens && self.shared.class != Class::Guest => self.silence = None,
            // What was asked a moment ago has a whole period yet. The timer is not touched: it is one for many requests.
            Some(silence) if self.idle && listens => (silence.heard, silence.asked) = (true, false),
            None if listens => {
                self.silence = Some(Silence { look_at: env.now().after(half), heard: false, asked: false });
            }
            _ => {}
        }
        self.idle = !listens;
        let look_at = self.silence.as_ref().map(|silence| silence.look_at);
        let due = look_at.into_iter().chain(earliest).min();
        if !self.timer.poll(context, due) {
            return Ok(false);
        }
        let now = env.now();
        let expired = {
            let outbox = &mut self.shared.state.lock().outbox;
            outbox.note_unsent(self.output.bytes());
            if let Some(id) = self.arriving.take() {
                outbox.note_arriving(id);
            }
            outbox.expire(now)
        };
        if !expired.is_empty() {
            tracing::debug!(node = %self.shared.target, calls = expired.len(), "requests timed out");
        }
        drop(expired);
        if self.idle {
            // Nothing to listen for: the next request begins anew.
            self.silence = None;
        } else if let Some(silence) = self.silence.as_mut().filter(|silence| silence.look_at <= now) {
            if !silence.heard && silence.asked {
                return Err(ConnectError::Silent);
            }
            silence.asked = !silence.heard;
            silence.heard = false;
            silence.look_at = now.after(half);
            if silence.asked {
                self.output.push(&Header::of(Kind::Ping), Payload::None, |_| {});
            }
        }
        Ok(true)
    }
}

/// Hands an answer to who waits.
fn answer(shared: &Shared, frame: Frame<'_>) -> Result<(), ConnectError> {
    let waiting = {
        let mut state = shared.state.lock();
        state.failures = 0;
        state.outbox.answered(frame.header.id).map_err(|()| FrameError::Unexpected)?
    };
    let status = Status::from_number(frame.header.code).ok_or(FrameError::Header)?;
    match waiting {
        // Too late: its caller was told otherwise, and nothing must follow from it any more.
        None => {}
        Some(Waiting::Node { operation, sender }) => {
            let outcome = match status {
                Status::Done => Ok(NodeAnswer::get(operation, Reader::new(frame.meta), frame.payload)?),
                Status::Failed => Err(decode(frame.meta)?),
                Status::NotOffered | Status::Unavailable => Err(NodeError::Unavailable),
                Status::Malformed | Status::TooLarge => Err(NodeError::Invalid),
            };
            // The caller may have gone.
            drop(sender.send(outcome));
        }
        Some(Waiting::Service(sender)) => {
            let outcome = match status {
                Status::Done => Ok(frame.meta.to_vec()),
                Status::NotOffered => Err(CallError::NotOffered),
                Status::Malformed => Err(CallError::Malformed),
                Status::TooLarge => Err(CallError::TooLarge),
                Status::Unavailable | Status::Failed => Err(CallError::Unavailable),
            };
            drop(sender.send(outcome));
        }
    }
    Ok(())
}
