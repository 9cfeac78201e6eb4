//! The roles of a group, and the points that its primary holds (docs/design/replication.md#roles). The model is `replication`.

use crate::protocol::Summary;
use crate::records::{Group, Point, PointId, Promotion, Role, Seen};
use crate::{Result, overtaken};

impl Group {
    /// The point that the peer has not confirmed yet.
    pub fn offer(&self) -> Option<&Point> {
        self.points.last().filter(|point| point.received_millis.is_none() && Some(point.id) != self.common)
    }

    /// The peer has these points. Releases this site's own older ones.
    pub fn confirm(&mut self, has: &[PointId]) {
        let newest = self.points.iter().rposition(|point| has.contains(&point.id));
        self.common = newest.map(|at| self.points[at].id);
        let common_millis = newest.map(|at| self.points[at].current_millis);
        self.marks.released.take_if(|it| !has.contains(&it.id) || common_millis >= Some(it.current_millis));
        // A late request must not release the real base, so whatever is newer than the confirmed point stays.
        let older: Vec<PointId> = self.points[..newest.unwrap_or(0)].iter().map(|point| point.id).collect();
        self.points.retain(|point| point.received_millis.is_some() || !older.contains(&point.id));
    }

    /// The newest point that the peer is known to have. This site may have released its snapshots.
    pub fn confirmed(&self) -> Option<&Point> {
        self.marks.released.as_ref().or(self.point(self.common))
    }

    /// Releases points to free their space.
    pub fn release(&mut self, points: &[PointId]) {
        if self.common.is_some_and(|common| points.contains(&common)) {
            (self.marks.released, self.common) = (self.confirmed().cloned(), None);
        }
        self.points.retain(|point| !points.contains(&point.id));
    }

    /// Gives up the offer, so that the next round cuts another point.
    pub fn drop_offer(&mut self, point: PointId) {
        if self.offer().is_some_and(|offer| offer.id == point) {
            self.points.pop();
        }
    }

    /// Handles the peer's request for the handover.
    pub fn hand_over(&mut self, point: PointId) -> Result<()> {
        match self.role {
            Role::Demoted { last } if last == Some(point) => {
                (self.role, self.epoch) = (Role::Replica { handed_over: last }, self.epoch.saturating_add(1));
                Ok(())
            }
            Role::Replica { handed_over } if handed_over == Some(point) => Ok(()),
            _ => Err(overtaken()),
        }
    }

    /// Takes note of the peer's state, which was read while this site had its current role and epoch.
    pub fn observe(&mut self, peer: Option<&Summary>) {
        self.seen = peer.map(|peer| Seen { role: peer.role, epoch: peer.epoch, fault: peer.fault.clone() });
        let Some(peer) = peer else { return };
        match (self.role, peer.role, self.promotion) {
            (Role::Demoted { .. }, Role::Primary, _) => (self.role, self.epoch) = (Role::REPLICA, peer.epoch),
            (Role::Replica { .. }, Role::Replica { handed_over: Some(point) }, Some(Promotion::Planned))
                if peer.epoch > self.epoch && self.point(Some(point)).is_some() =>
            {
                self.promotion = Some(Promotion::Decided { point, epoch: peer.epoch });
            }
            (Role::Replica { .. }, Role::Primary, Some(Promotion::Planned)) => self.promotion = None,
            _ => {}
        }
        if self.role.is_replica() && !peer.role.is_replica() && peer.epoch >= self.epoch {
            (self.role, self.epoch, self.settings) = (Role::REPLICA, peer.epoch, peer.settings.clone());
        }
    }

    /// Whether a demoted site may become the primary again without force.
    pub fn may_resume(&self) -> bool {
        self.seen.as_ref().is_none_or(|seen| seen.role.is_replica())
    }

    /// The epoch of a promotion without a handover.
    pub fn next_epoch(&self) -> u64 {
        self.seen.as_ref().map_or(0, |seen| seen.epoch).max(self.epoch).saturating_add(1)
    }

    /// Whether the peer serves an epoch that this replica has left behind.
    pub fn has_outdated_primary(&self) -> bool {
        self.role.is_replica()
            && self.seen.as_ref().is_some_and(|seen| !seen.role.is_replica() && seen.epoch < self.epoch)
    }

    pub fn become_primary(&mut self, epoch: u64) {
        (self.role, self.epoch) = (Role::Primary, epoch);
        // Only a peer that answers afterwards is a second primary.
        self.seen.take_if(|seen| !seen.role.is_replica());
        (self.received_under, self.runner, self.transfer, self.promotion, self.fault) = Default::default();
    }
}
