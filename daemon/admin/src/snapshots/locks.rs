//! Explains why a snapshot is still locked although its date has passed (docs/design/metadata.md#the-clusters-time).

use super::{Which, name_of_time};
use crate::cluster::Cluster;
use xsan_api::text::{counted, in_words};
use xsan_api::{HealthCode, Problem, Severity};
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind;

/// Why a lock whose date has passed by this host's clock still holds, and what to do.
fn cause(cluster: &dyn Cluster, until_millis: u64) -> (String, String) {
    let timed_millis = cluster.serving().map_or(0, |serving| serving.member().timed_lock_millis(until_millis));
    if timed_millis == 0 {
        let advice = "check the clocks, and that all hosts are online; see docs/operate/clocks.md";
        return ("no second clock confirms that the time has passed".into(), advice.into());
    }
    let left = in_words(timed_millis.div_ceil(1000));
    (
        format!("this host's clock was set or the host was off, so the lock lasts for another {left} of running time"),
        "check this host's clock, and wait until the lock expires; see docs/operate/clocks.md".into(),
    )
}

/// The refusal to delete a snapshot that is locked until this time.
pub(super) fn locked(cluster: &dyn Cluster, which: &Which, until_millis: u64) -> ClusterError {
    let (Which { volume, snapshot }, until) = (which.clone(), name_of_time(until_millis).replace('.', ":"));
    let mut message = format!("snapshot {volume}@{snapshot} is locked until {until}");
    let mut next_step = "wait until the lock expires; it cannot be removed earlier".to_owned();
    if until_millis <= cluster.env().wall_millis() {
        let (cause, advice) = cause(cluster, until_millis);
        (message, next_step) = (format!("{message}; {cause}"), advice);
    }
    refused(ErrorKind::Invalid, message, next_step).with_code(xsan_api::ErrorCode::Locked)
}

/// Reports the locks that hold although their dates have passed by the cluster's time, or by the later of two clocks.
pub(crate) fn prolonged(cluster: &dyn Cluster) -> Option<Problem> {
    let (view, time) = (cluster.view(), cluster.time());
    let now_millis = if time.skew_millis(time.millis).is_some() { time.latest_millis } else { time.millis };
    if time.confirmed_millis >= now_millis {
        return None;
    }
    let snapshots = view.volumes.values().flat_map(|volume| view.snapshots_of(volume.id).map(move |it| (volume, it.2)));
    let dates = time.confirmed_millis + 1..=now_millis;
    let held: Vec<_> = snapshots.filter(|(_, snapshot)| dates.contains(&snapshot.locked_until_millis)).collect();
    let (volume, last) = held.iter().max_by_key(|(_, snapshot)| snapshot.locked_until_millis)?;
    let (cause, advice) = cause(cluster, last.locked_until_millis);
    let (subject, count) = (format!("{}@{}", volume.name, last.name), counted(held.len(), "snapshot"));
    let message = format!("the lock of {count} holds beyond its date, longest for {subject}: {cause}");
    Some(Problem::new(HealthCode::LOCK_PROLONGED, Severity::Info, &subject, message, advice))
}
