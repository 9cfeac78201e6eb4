//! What the requests of one connection hold of its limits and of the gateway's budget.
//!
//! A read of cold data can wait for hours, and has no buffer meanwhile. Such a *stalled* read returns its charge, so that it delays
//! no other request. Stalled reads have their own limits for each connection; at these, only that connection waits.
//! The same holds for a write that waits for space, whose export accounts for its buffer.

use crate::export::Export;
use crate::server::Limits;
use crate::sessions::Session;
use std::task::Context;
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

/// A request that is in flight at two consecutive checks is slow.
const CHECK_EVERY: Duration = Duration::from_millis(200);
const STALLED_REQUESTS_MAX: usize = 2048;
const STALLED_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    /// It has not begun.
    Ignored,
    New,
    Checked,
    Stalled,
}

/// The share of one request.
pub(crate) struct Charge {
    bytes: u64,
    age: Age,
    is_read: bool,
}

/// The client has closed a connection that has a slow read, for which nobody waits any more.
pub(crate) struct Abandoned;

#[derive(Default)]
pub(crate) struct Load {
    bytes: u64,
    watched: usize,
    stalled_requests: usize,
    stalled_bytes: u64,
    timer: Option<BoxFuture<'static, ()>>,
}

impl Load {
    /// The bytes that count against the limits.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether another request may begin while `in_flight` are unfinished.
    pub(crate) fn admits_request(&self, in_flight: usize, limits: &Limits) -> bool {
        in_flight.saturating_sub(self.stalled_requests) < limits.requests_max
            && self.stalled_requests < STALLED_REQUESTS_MAX
            && self.stalled_bytes < STALLED_BYTES_MAX
    }

    pub(crate) fn add(&mut self, bytes: u64) -> Charge {
        self.bytes += bytes;
        Charge { bytes, age: Age::Ignored, is_read: false }
    }

    /// Marks a request that has begun.
    pub(crate) fn watch(&mut self, charge: &mut Charge, is_read: bool) {
        (charge.age, charge.is_read) = (Age::New, is_read);
        self.watched += 1;
    }

    pub(crate) fn remove(&mut self, Charge { bytes, age, .. }: Charge) {
        self.watched -= usize::from(age != Age::Ignored);
        if age == Age::Stalled {
            self.stalled_requests -= 1;
            self.stalled_bytes -= bytes;
        } else {
            self.bytes -= bytes;
        }
    }

    /// Looks for slow requests among `charges` if that is due. Returns whether it did; the caller then calls again.
    pub(crate) fn check<'a>(
        &mut self,
        context: &mut Context<'_>,
        env: &Env,
        export: &dyn Export,
        session: &Session,
        charges: impl Iterator<Item = &'a mut Charge>,
    ) -> Result<bool, Abandoned> {
        // The timer outlives its requests, so that a busy connection does not create one for each.
        if self.watched == 0
            || self.timer.get_or_insert_with(|| env.sleep(CHECK_EVERY)).as_mut().poll(context).is_pending()
        {
            return Ok(false);
        }
        self.timer = None;
        let (reads_stall, writes_stall, mut has_slow) = (export.reads_may_stall(), export.writes_may_stall(), false);
        for charge in charges {
            let may_stall = if charge.is_read { reads_stall } else { writes_stall };
            has_slow |= charge.is_read && matches!(charge.age, Age::Checked | Age::Stalled);
            match charge.age {
                Age::New => charge.age = Age::Checked,
                Age::Checked if may_stall => {
                    charge.age = Age::Stalled;
                    self.bytes -= charge.bytes;
                    self.stalled_requests += 1;
                    self.stalled_bytes += charge.bytes;
                }
                _ => {}
            }
        }
        // A connection at its limits does not read its socket, and would not notice the end.
        if has_slow && session.has_hung_up() { Err(Abandoned) } else { Ok(true) }
    }
}
