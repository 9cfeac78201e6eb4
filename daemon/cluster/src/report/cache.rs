//! The leader's copies of the reports of hosts. A copy is used while heartbeats confirm its version (docs/design/hosts.md#reports).

use super::{NodeReport, ReportVersion, Reports};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_env::{Moment, Mutex};
use xsan_types::NodeId;

/// How long a heartbeat confirms a version.
const CONFIRMED_FOR: Duration = Duration::from_secs(1);
/// Older copies are not used: findings expire without a new version.
const AGE_MAX: Duration = Duration::from_secs(1800);

/// How much of the reports a caller needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Which devices are served, have failed or are full. Nothing else is returned.
    Devices,
    /// All that [`ReportVersion::all`] covers.
    All,
}

/// A process, and the version of its report.
type Stamp = (u64, ReportVersion);

/// The versions of the reports of several nodes at one time.
#[derive(PartialEq, Eq)]
pub struct Versions(Vec<(NodeId, Stamp)>);

struct Fetched {
    /// The version that was announced before the request, so the report is at least that new.
    stamp: Stamp,
    at: Moment,
    report: NodeReport,
}

struct Entry {
    announced: Stamp,
    heard_at: Moment,
    fetched: Option<Fetched>,
}

impl Entry {
    fn stamp(&self, now: Moment) -> Option<Stamp> {
        (now.since(self.heard_at) < CONFIRMED_FOR).then_some(self.announced)
    }

    fn current(&self, detail: Detail, now: Moment) -> Option<&NodeReport> {
        let (instance, version) = self.stamp(now)?;
        let Fetched { stamp: (fetched_from, known), at, report } = self.fetched.as_ref()?;
        let is_same = match detail {
            Detail::Devices => known.devices == version.devices,
            // The version does not cover these two.
            Detail::All => *known == version && report.away.is_empty() && report.taking.is_empty(),
        };
        (is_same && *fetched_from == instance && now.since(*at) < AGE_MAX).then_some(report)
    }
}

/// At most one report for each node.
#[derive(Default)]
pub struct ReportCache(Mutex<BTreeMap<NodeId, Entry>>);

impl ReportCache {
    /// A heartbeat of the process `instance` has arrived. The last one of a stopping host has no version.
    pub fn heard(&self, node: NodeId, instance: u64, version: Option<ReportVersion>, at: Moment) {
        let mut entries = self.0.lock();
        let fetched = entries.remove(&node).and_then(|entry| entry.fetched);
        entries.extend(version.map(|version| (node, Entry { announced: (instance, version), heard_at: at, fetched })));
    }

    /// Forgets everything, when this process stops leading.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// Whether no heartbeat has carried a version.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// The versions that these nodes confirm now; `None` if one of them does not.
    pub fn versions(&self, nodes: &[NodeId], now: Moment) -> Option<Versions> {
        let entries = self.0.lock();
        let stamps = nodes.iter().map(|node| Some((*node, entries.get(node)?.stamp(now)?)));
        stamps.collect::<Option<_>>().map(Versions)
    }

    /// The reports of these nodes. Those without a current copy are fetched, and are missing if that fails.
    pub async fn reports<F>(
        &self,
        nodes: &[NodeId],
        detail: Detail,
        now: Moment,
        fetch: impl Fn(NodeId) -> F,
    ) -> Reports
    where
        F: Future<Output = Option<NodeReport>>,
    {
        let part = |report: &NodeReport| match detail {
            Detail::Devices => NodeReport { devices: report.devices.clone(), ..NodeReport::default() },
            Detail::All => report.clone(),
        };
        let (mut reports, mut outdated) = (Reports::default(), Vec::new());
        {
            let mut entries = self.0.lock();
            entries.retain(|_, entry| now.since(entry.heard_at) < AGE_MAX);
            for &node in nodes {
                let entry = entries.get(&node);
                match entry.and_then(|entry| entry.current(detail, now)) {
                    Some(report) => drop(reports.nodes.insert(node, part(report))),
                    None => outdated.push((node, entry.and_then(|entry| entry.stamp(now)))),
                }
            }
        }
        let requests: Vec<F> = outdated.iter().map(|(node, _)| fetch(*node)).collect();
        let answers = futures::future::join_all(requests).await;
        let mut entries = self.0.lock();
        for ((node, stamp), report) in outdated.into_iter().zip(answers) {
            reports.nodes.extend(report.as_ref().map(|report| (node, part(report))));
            if let Some(entry) = entries.get_mut(&node) {
                entry.fetched = stamp.zip(report).map(|(stamp, report)| Fetched { stamp, at: now, report });
            }
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::cell::Cell;

    const NODE: NodeId = NodeId(1);

    #[test]
    fn a_report_is_fetched_unless_a_recent_heartbeat_confirms_the_copy() {
        let cache = ReportCache::default();
        let at = |seconds| Moment(0).after(Duration::from_secs(seconds));
        let hear = |instance, devices, all| cache.heard(NODE, instance, Some(ReportVersion { devices, all }), at(0));
        let is_fetched = |detail, seconds| {
            let was_fetched = Cell::new(false);
            let fetch = |_| {
                was_fetched.set(true);
                std::future::ready(Some(NodeReport::default()))
            };
            let reports = cache.reports(&[NODE], detail, at(seconds), fetch).now_or_never().expect("ready");
            assert_eq!(reports.nodes.len(), 1);
            was_fetched.get()
        };
        hear(1, 1, 1);
        assert_eq!([is_fetched(Detail::All, 0), is_fetched(Detail::All, 0)], [true, false]);
        hear(1, 1, 2);
        assert_eq!([is_fetched(Detail::Devices, 0), is_fetched(Detail::All, 0)], [false, true]);
        hear(2, 1, 2);
        assert!(is_fetched(Detail::Devices, 0), "the host has restarted");
        assert!(is_fetched(Detail::Devices, 1), "its heartbeats have stopped");
        cache.heard(NODE, 3, None, at(0));
        assert_eq!([is_fetched(Detail::All, 0), is_fetched(Detail::All, 0)], [true; 2], "no version");
    }
}
