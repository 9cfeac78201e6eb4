//! The time zones of schedules. Their rules are built into the program, so they do not depend on the files of a host.

use crate::{ClusterError, refused};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use raft_meta::{MetaState, ScheduleId};
use xsan_types::{ErrorKind, VolumeId};

const HOUR_MILLIS: u64 = 3_600_000;
const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;

/// A time zone; UTC by default. Local times are milliseconds since 1970-01-01 00:00 on the zone's clocks.
#[derive(Clone, Debug, Default)]
pub struct Zone(Option<TimeZone>);

impl Zone {
    /// Finds a zone of the IANA database, in any letter case.
    ///
    /// # Errors
    /// No zone has that name.
    pub fn parse(name: &str) -> Result<Self, ClusterError> {
        if name.eq_ignore_ascii_case("UTC") {
            return Ok(Self::default());
        }
        match TimeZone::get(name) {
            Ok(zone) if zone.iana_name().is_some() => Ok(Self(Some(zone))),
            _ => Err(refused(
                ErrorKind::Invalid,
                format!("{name:?} is not a known time zone"),
                "use a name such as Europe/Berlin or UTC; `timedatectl list-timezones` lists them",
            )),
        }
    }

    /// A zone that only a newer release knows counts as UTC until this host is upgraded.
    fn of(view: &MetaState, schedule: ScheduleId) -> Self {
        view.time_zone(schedule).and_then(|name| Self::parse(&name).ok()).unwrap_or_default()
    }

    /// The zone of a volume's snapshot schedule.
    pub fn of_snapshots(view: &MetaState, volume: VolumeId) -> Self {
        Self::of(view, ScheduleId::Snapshots(volume))
    }

    /// The zone of the backup schedule with this ID.
    pub fn of_backups(view: &MetaState, id: u32) -> Self {
        Self::of(view, ScheduleId::Backups(id))
    }

    /// Its name; `None` for UTC.
    pub fn name(&self) -> Option<&str> {
        self.0.as_ref()?.iana_name()
    }

    fn offset_millis(&self, millis: u64) -> i64 {
        let at = i64::try_from(millis / 1000).ok().and_then(|second| Timestamp::from_second(second).ok());
        self.0.as_ref().zip(at).map_or(0, |(zone, at)| i64::from(zone.to_offset(at).seconds()) * 1000)
    }

    /// The local time at an instant.
    pub fn local(&self, millis: u64) -> u64 {
        millis.saturating_add_signed(self.offset_millis(millis))
    }

    /// The instant of a local time: the first one if clocks show it twice, and one after the change if they skip it.
    fn instant(&self, local: u64) -> u64 {
        let by_offset_at = |millis| local.saturating_add_signed(-self.offset_millis(millis));
        let [before, after] = [local.saturating_sub(DAY_MILLIS), local.saturating_add(DAY_MILLIS)].map(by_offset_at);
        if self.local(before) != local && self.local(after) == local { after } else { before }
    }

    /// The first instant after `millis` at which the local time is `phase` plus a multiple of `every`, which is not 0.
    pub fn next(&self, millis: u64, phase: u64, every: u64) -> u64 {
        let local = self.local(millis);
        let wait = every - (local % every + every - phase % every) % every;
        // Short intervals continue while an hour is repeated.
        if every <= HOUR_MILLIS {
            return millis.saturating_add(wait);
        }
        match self.instant(local.saturating_add(wait)) {
            next if next > millis => next,
            _ => self.instant(local.saturating_add(wait).saturating_add(every)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_api::text::time_of;

    /// Noon UTC before the days on which summer time begins and ends in 2026.
    const MARCH_28: u64 = 1_774_699_200_000;
    const OCTOBER_24: u64 = 1_792_843_200_000;

    #[test]
    fn a_time_of_day_comes_once_on_every_day_on_which_clocks_change() {
        let berlin = Zone::parse("europe/berlin").expect("a zone");
        assert_eq!(berlin.name(), Some("Europe/Berlin"));
        let half_past_two = |after| berlin.next(after, 5 * HOUR_MILLIS / 2, DAY_MILLIS);
        let two_runs = |from| [half_past_two(from), half_past_two(half_past_two(from))].map(time_of);
        assert_eq!(two_runs(MARCH_28), ["2026-03-29 01:30:00Z", "2026-03-30 00:30:00Z"]);
        assert_eq!(two_runs(OCTOBER_24), ["2026-10-25 00:30:00Z", "2026-10-26 01:30:00Z"]);
        // At 02:00 for the second time.
        assert_eq!(time_of(half_past_two(OCTOBER_24 + 13 * HOUR_MILLIS)), "2026-10-26 01:30:00Z");
        for hour in (0..24).map(|hour| OCTOBER_24 + hour * HOUR_MILLIS) {
            assert_eq!(berlin.next(hour, 0, HOUR_MILLIS), hour + HOUR_MILLIS);
        }
    }

    #[test]
    fn unknown_zones_are_refused_and_no_time_is_out_of_range() {
        for name in ["", "Berlin", "Etc/Unknown", "../../etc/passwd", "+02:00"] {
            assert!(Zone::parse(name).is_err(), "{name}");
        }
        assert_eq!(Zone::parse("utc").expect("a zone").name(), None);
        let zone = Zone::parse("America/Los_Angeles").expect("a zone");
        assert!(zone.next(0, 0, DAY_MILLIS) > 0 && zone.next(u64::MAX, 0, DAY_MILLIS) == u64::MAX);
    }
}
