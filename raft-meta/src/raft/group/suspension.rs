//! Notices that a host was suspended, as it is when it is restored with its memory (docs/design/history.md#keeping-garbage).

use crate::raft::message::{Body, Kind, Message};
use std::time::Duration;
use xsan_env::{Env, Moment};

/// The hardware clock counts whole seconds, so a suspension of one second more is always noticed.
const JUMP_MAX_MILLIS: i64 = 2000;
/// Often enough that the drift between the clocks does not matter.
const READ_EVERY: Duration = Duration::from_secs(1);

/// How far the hardware clock and the wall clock are ahead of the steady one, which stops while a virtual machine is suspended.
#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    at: Moment,
    /// Bounds, because the thread may be preempted between the clocks.
    least_millis: [i64; 2],
    pub most_millis: [i64; 2],
}

impl ClockReading {
    pub fn take(env: &Env) -> Self {
        let (before, clocks, at) = (env.now(), [env.hardware_millis(), env.wall_millis()], env.now());
        let ahead_of = |steady: Moment| clocks.map(|millis| millis.wrapping_sub(steady.0 / 1_000_000).cast_signed());
        Self { at, least_millis: ahead_of(at), most_millis: ahead_of(before) }
    }

    pub fn is_old(&self, now: Moment) -> bool {
        now.since(self.at) >= READ_EVERY
    }

    /// Whether the host may have been suspended between the two readings.
    pub fn has_jumped_since(&self, last: &Self) -> bool {
        self.gains_since(last.most_millis)[0]
    }

    /// The same if the hardware clock may have been restored too, so that only the correction of the wall clock shows it.
    pub fn has_stepped_since(&self, most_millis: [i64; 2]) -> bool {
        self.gains_since(most_millis).contains(&true)
    }

    fn gains_since(&self, most_millis: [i64; 2]) -> [bool; 2] {
        [0, 1].map(|clock| self.least_millis[clock].saturating_sub(most_millis[clock]) > JUMP_MAX_MILLIS)
    }
}

/// Whether a message begins no entry, vote or read. Those are most messages, and reading the hardware clock takes a system call.
pub(super) fn is_routine(message: &Message) -> bool {
    let Body::Agreement(agreement) = &message.body else { return false };
    match agreement.kind {
        Kind::Heartbeat => agreement.context.is_empty(),
        Kind::HeartbeatResponse | Kind::AppendResponse => true,
        _ => false,
    }
}
