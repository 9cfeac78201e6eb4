//! The state of the cluster at one moment, from which all polled routes are answered.

use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ClusterStatus, Overview};
use xsan_cluster::report::Facts;
use xsan_env::Moment;

/// How long requests share a snapshot. Clients that poll at this interval cause the traffic of one.
pub const MAX_AGE: Duration = Duration::from_secs(2);
/// The time between two baselines. Latencies are measured over one or two such periods.
const BASELINE_EVERY: Duration = Duration::from_secs(10);
/// An older baseline no longer describes the present.
const BASELINE_MAX_AGE: Duration = Duration::from_secs(30);

/// One fetch from all hosts, and what was computed from it.
pub struct Snapshot {
    /// When the fetch began.
    pub taken: Moment,
    /// The metadata and the reports.
    pub facts: Facts,
    /// The response to a request for the overview, except for its age.
    pub overview: Overview,
    /// At most two, oldest first.
    baselines: Vec<(Moment, Arc<ClusterStatus>)>,
}

impl Snapshot {
    /// Creates the successor of `previous`.
    pub fn new(taken: Moment, facts: Facts, overview: Overview, previous: Option<&Self>) -> Self {
        let mut baselines = previous.map_or_else(Vec::new, |previous| previous.baselines.clone());
        baselines.retain(|(at, _)| taken.since(*at) <= BASELINE_MAX_AGE);
        if baselines.last().is_none_or(|(at, _)| taken.since(*at) >= BASELINE_EVERY) {
            baselines.push((taken, Arc::new(overview.status.clone())));
        }
        baselines.drain(..baselines.len().saturating_sub(2));
        Self { taken, facts, overview, baselines }
    }

    /// An earlier status to compare counters with, and the time since then.
    pub fn baseline(&self) -> Option<(Duration, &ClusterStatus)> {
        let (at, status) = self.baselines.first().filter(|(at, _)| *at < self.taken)?;
        Some((self.taken.since(*at), status))
    }
}
