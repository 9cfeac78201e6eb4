//! Which of the points that a site has received it keeps (docs/design/replication.md#history).

use crate::records::{Group, PointId, Role};
use std::collections::BTreeMap;

pub(crate) const KEEP_DAYS_MAX: u32 = 60;
const NEWEST: usize = 10;
const HOURS: usize = 24;
const HOUR_MILLIS: u64 = 3_600_000;
const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;

impl Group {
    /// Whether a point is a base, or the newest one with a volume that later points omit.
    pub fn needs(&self, id: PointId) -> bool {
        let omitted = self.points.last().into_iter().flat_map(|newest| self.marks.keys(newest.id, |it| it.is_omitted));
        let mut newest = omitted.filter_map(|key| self.points.iter().rfind(|point| point.pins.contains_key(&key)));
        self.promotion.is_some()
            || self.common == Some(id)
            || self.transfer.as_ref().is_some_and(|transfer| transfer.base == Some(id))
            || newest.any(|point| point.id == id)
    }

    /// A replica counts the hours and days in which it has received a point, so neither an outage nor a clock expires its history.
    pub fn expire_points(&mut self, now_millis: u64) {
        let received: Vec<(u64, PointId)> =
            self.points.iter().filter_map(|point| Some((point.received_millis?, point.id))).collect();
        let first_of_each = |period: u64, count: usize| {
            let firsts: BTreeMap<u64, PointId> = received.iter().rev().map(|(at, id)| (at / period, *id)).collect();
            firsts.into_values().rev().take(count)
        };
        let days = self.keep_days as usize;
        let kept: Vec<PointId> = (received.iter().rev().take(if days == 0 { 1 } else { NEWEST }).map(|(_, id)| *id))
            .chain(first_of_each(HOUR_MILLIS, if days == 0 { 0 } else { HOURS }))
            .chain(first_of_each(DAY_MILLIS, days))
            .collect();
        // A primary receives nothing that would displace them.
        let is_too_old =
            |at: u64| self.role == Role::Primary && now_millis.saturating_sub(at) >= days as u64 * DAY_MILLIS;
        let expired = received.iter().filter(|(at, id)| (!kept.contains(id) || is_too_old(*at)) && !self.needs(*id));
        let expired: Vec<PointId> = expired.map(|(_, id)| *id).collect();
        self.points.retain(|point| !expired.contains(&point.id));
    }
}
