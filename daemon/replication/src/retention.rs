//! Which of the points that a site has received it keeps (docs/design/replication.md#history).

use crate::records::{Group, PointId, Role};
use std::collections::BTreeMap;

pub(crate) const KEEP_DAYS_MAX: u32 = 60;
const NEWEST: usize = 10;
const HOURS: usize = 24;
const HOUR_MILLIS: u64 = 3_600_000;
const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;

impl Group {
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
        let is_needed = |id| self.promotion.is_some() || self.common == Some(id);
        let expired = received.iter().filter(|(at, id)| (!kept.contains(id) || is_too_old(*at)) && !is_needed(*id));
        let expired: Vec<PointId> = expired.map(|(_, id)| *id).collect();
        self.points.retain(|point| !expired.contains(&point.id));
    }
}
