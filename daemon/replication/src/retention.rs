//! Which of the points that a site has received it keeps (docs/design/replication.md#history).

use crate::records::{Group, PointId, Role};
use raft_meta::Periods;
use std::collections::BTreeMap;
use xsan_cluster::schedule::periods_of;

pub(crate) const KEEP_DAYS_MAX: u32 = 60;
/// With these, the points of a group still fit into its record.
pub(crate) const PERIODS_MAX: Periods = Periods { monthly: 24, yearly: 10 };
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
        let first_of_each = |period: fn(u64) -> u64, count: usize| {
            let firsts: BTreeMap<u64, PointId> = received.iter().rev().map(|(at, id)| (period(*at), *id)).collect();
            firsts.into_values().rev().take(count)
        };
        let days = self.keep_days as usize;
        let kept: Vec<PointId> = (received.iter().rev().take(if days == 0 { 1 } else { NEWEST }).map(|(_, id)| *id))
            .chain(first_of_each(|at| at / HOUR_MILLIS, if days == 0 { 0 } else { HOURS }))
            .chain(first_of_each(|at| periods_of(at)[0], days))
            .chain(first_of_each(|at| periods_of(at)[2], self.marks.periods.monthly as usize))
            .chain(first_of_each(|at| periods_of(at)[3], self.marks.periods.yearly as usize))
            .collect();
        let Periods { monthly, yearly } = self.marks.periods;
        let span_days = u64::from(self.keep_days.max(monthly * 31).max(yearly * 366));
        // A primary receives nothing that would displace them.
        let is_too_old =
            |at: u64| self.role == Role::Primary && now_millis.saturating_sub(at) >= span_days * DAY_MILLIS;
        let expired = received.iter().filter(|(at, id)| (!kept.contains(id) || is_too_old(*at)) && !self.needs(*id));
        let expired: Vec<PointId> = expired.map(|(_, id)| *id).collect();
        self.points.retain(|point| !expired.contains(&point.id));
    }
}
