//! What this process reports about the volumes that it serves.

use super::VolumeManager;
use lsm_block::StoreError;
use lsm_block::volume::{FREEING_SPACE, Health, VolumeStatus};
use std::sync::Arc;
use xsan_cluster::report::{NodeReport, WaitCause, volume_report};
use xsan_types::VolumeId;

impl VolumeManager {
    /// Adds what this process knows of one volume, which it need not serve.
    pub(crate) fn report_one(&self, report: &mut NodeReport, id: VolumeId, clients: usize) {
        let attached = self.0.attached.lock().get(&id).cloned();
        if let Some(attached) = attached {
            self.report_served(report, id, &attached.volume.status(), clients);
        }
        report.in_transition.extend(self.is_in_transition(id).then_some(id));
        report.findings.extend(self.0.findings.retained_of(&self.view(), id));
        report.findings.extend(self.serving(id).map(|attached| self.0.findings.of(&attached, false)));
    }

    /// Whether the volume is being opened or closed here. An operation that holds or awaits its lock has a reference to it.
    fn is_in_transition(&self, id: VolumeId) -> bool {
        let is_closing = *self.0.closing.borrow();
        self.0.locks.lock().get(&id).is_some_and(|held| is_closing || Arc::strong_count(held) > 1)
    }

    fn report_served(&self, report: &mut NodeReport, id: VolumeId, status: &VolumeStatus, clients: usize) {
        report.counters.guest_read_bytes += status.counters.read_bytes;
        report.counters.guest_write_bytes += status.counters.write_bytes;
        let mut base = volume_report(status, clients);
        if let Some(attached) = self.serving(id) {
            base.is_idle_repair = attached.is_for_repair();
            base.latency_us = attached.latency.report(&attached.qos);
            base.reservation_missed = attached.qos.is_missed();
            base.exceeds_quota = attached.exceeds_quota();
            base.home_move = attached.migration_report();
            base.space = base.space.map(|space| space.with_unclassified(&attached.volume, status.size));
            // The engine knows only that devices are full. Whether a write is refused is decided here.
            base.is_refused = attached.is_refused();
            if base.is_refused && (status.lacks_space || status.health == Health::Serving && clients > 0) {
                base.state = "waiting".into();
                base.wait_for(WaitCause::NoSpace, &StoreError::NoSpace.to_string());
            } else if status.lacks_space {
                let outage = attached.awaits_devices().then_some("the disks that are online are full");
                base.wait_for(WaitCause::Reclaiming, outage.unwrap_or(FREEING_SPACE));
            }
        }
        report.volumes.insert(id, base);
    }

    /// Adds the volumes of this process; `clients` counts those of a volume.
    pub fn report_all(&self, report: &mut NodeReport, clients: impl Fn(VolumeId) -> usize) {
        for (id, status) in self.statuses() {
            self.report_served(report, id, &status, clients(id));
        }
        let used: Vec<VolumeId> = self.0.locks.lock().keys().copied().collect();
        report.in_transition = used.into_iter().filter(|id| self.is_in_transition(*id)).collect();
        report.take_overs_waiting = self.take_overs_waiting();
        let served = self.all_attached();
        report.findings = self.0.findings.retained(&self.view());
        report.findings.extend(served.iter().map(|attached| self.0.findings.of(attached, false)));
        report.growths = self.0.growths.reported(self.env().now());
    }
}
