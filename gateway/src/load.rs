//! What the requests of one connection hold of its limits and of the gateway's budget.
//!
//! A read of cold data can wait for hours, and has no buffer meanwhile. Such a *stalled* read returns its charge, so that it delays
//! no other request. Stalled reads have their own limits for each connection; at these, only that connection waits.
//! The same holds for a write that waits for space, whose export accounts for its buffer.
//!
//! Any other request that takes seconds, as when its hosts are offline, is *parked*. It may hold a buffer, so it still counts against
//! the limits of its connection, and against a second budget of the gateway instead of the main one.

use crate::admission::{Admission, Parked};
use crate::export::Export;
use crate::server::Limits;
use crate::sessions::Session;
use std::task::Context;
use std::time::Duration;
use xsan_env::Env;
use xsan_env::runtime::BoxFuture;

/// A request that is in flight at two consecutive checks is slow.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// After so many checks a request is parked.
const CHECKS_BEFORE_PARKING: u8 = 10;
const STALLED_REQUESTS_MAX: usize = 2048;
const STALLED_BYTES_MAX: u64 = 256 << 20;

enum Age {
    /// It has not begun.
    Ignored,
    New,
    /// It was in flight at so many checks.
    Checked(u8),
    Stalled,
    Parked {
        _share: Parked,
    },
}

/// The share of one request.
pub(crate) struct Charge {
    bytes: u64,
    age: Age,
    is_read: bool,
}

/// The client has closed a connection that has a slow read, for which nobody waits any more.
pub(crate) struct Abandoned;

pub(crate) struct Load {
    admission: Admission,
    bytes: u64,
    parked_bytes: u64,
    watched: usize,
    stalled_requests: usize,
    stalled_bytes: u64,
    timer: Option<BoxFuture<'static, ()>>,
}

impl Load {
    pub(crate) fn new(admission: &Admission) -> Self {
        let admission = admission.clone();
        Self { admission, bytes: 0, parked_bytes: 0, watched: 0, stalled_requests: 0, stalled_bytes: 0, timer: None }
    }

    /// The bytes that count against the gateway's main budget.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether another request may begin while `in_flight` are unfinished.
    pub(crate) fn admits_request(&self, in_flight: usize, limits: &Limits) -> bool {
        in_flight.saturating_sub(self.stalled_requests) < limits.requests_max
            && self.stalled_requests < STALLED_REQUESTS_MAX
            && self.stalled_bytes < STALLED_BYTES_MAX
    }

    /// Whether the connection has space for a request of `bytes` beside `unsent` bytes of replies. A single request always fits.
    pub(crate) fn admits_bytes(&self, unsent: u64, bytes: u64, limits: &Limits) -> bool {
        let used = self.bytes + self.parked_bytes + unsent;
        used == 0 || used + bytes <= limits.connection_bytes_max
    }

    pub(crate) fn add(&mut self, bytes: u64) -> Charge {
        self.bytes += bytes;
        Charge { bytes, age: Age::Ignored, is_read: false }
    }

    /// Marks a request that has begun. One that is repeated keeps its age.
    pub(crate) fn watch(&mut self, charge: &mut Charge, is_read: bool) {
        if matches!(charge.age, Age::Ignored) {
            (charge.age, charge.is_read) = (Age::New, is_read);
            self.watched += 1;
        }
    }

    pub(crate) fn remove(&mut self, Charge { bytes, age, .. }: Charge) {
        self.watched -= usize::from(!matches!(age, Age::Ignored));
        match age {
            Age::Stalled => {
                self.stalled_requests -= 1;
                self.stalled_bytes -= bytes;
            }
            Age::Parked { .. } => self.parked_bytes -= bytes,
            Age::Ignored | Age::New | Age::Checked(_) => self.bytes -= bytes,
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
            has_slow |= charge.is_read && !matches!(charge.age, Age::Ignored | Age::New);
            match charge.age {
                Age::New => charge.age = Age::Checked(1),
                Age::Checked(_) if may_stall => {
                    charge.age = Age::Stalled;
                    self.bytes -= charge.bytes;
                    self.stalled_requests += 1;
                    self.stalled_bytes += charge.bytes;
                }
                Age::Checked(checks @ ..CHECKS_BEFORE_PARKING) => charge.age = Age::Checked(checks + 1),
                Age::Checked(_) => {
                    let Some(share) = self.admission.park(charge.bytes) else { continue };
                    charge.age = Age::Parked { _share: share };
                    self.bytes -= charge.bytes;
                    self.parked_bytes += charge.bytes;
                }
                Age::Ignored | Age::Stalled | Age::Parked { .. } => {}
            }
        }
        // A connection at its limits does not read its socket, and would not notice the end.
        if has_slow && session.has_hung_up() { Err(Abandoned) } else { Ok(true) }
    }
}
