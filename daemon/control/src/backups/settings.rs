//! Turns a request into the settings of a schedule.

use raft_meta::register::PINS_MAX;
use raft_meta::{BackupCommand, BackupSettings, Command, MetaState, Periods, Schedule};
use xsan_api::SetBackupSchedule;
use xsan_cluster::ClusterError;
use xsan_cluster::schedule::Rule;
use xsan_types::VolumeId;

const EVERY_SECONDS_MIN: u32 = 60;
const DAY_SECONDS: u64 = 86_400;

fn invalid<T>(message: &str) -> Result<T, ClusterError> {
    Err(ClusterError::Invalid(message.to_owned()))
}

/// The time of day of a run, unless the interval moves it from day to day.
pub(super) fn at_seconds(settings: &BackupSettings) -> Option<u32> {
    let (every, day) = (settings.rule.every_seconds, DAY_SECONDS as u32);
    (every.is_multiple_of(day) || day.is_multiple_of(every)).then_some(settings.offset_seconds % day)
}

/// Refuses the rule of a snapshot schedule if it is out of range.
///
/// # Errors
/// It is.
pub fn check_snapshot_rule(rule: &Rule) -> Result<(), ClusterError> {
    let (kept, most) = (rule.counts().into_iter().map(u64::from).sum::<u64>(), PINS_MAX as u64 / 2);
    if rule.every_seconds < EVERY_SECONDS_MIN || rule.keep == 0 || kept > most {
        return invalid(&format!(
            "a schedule must have an interval of at least one minute and keep 1 to {most} snapshots"
        ));
    }
    Ok(())
}

/// Applies a request to the settings `old`, and to its `periods`. The caller checks the location, and fills in the repository's identity.
/// `has_selector`: a label or guests select its volumes. `now_millis` is the local time in the schedule's time zone.
///
/// # Errors
/// A volume or node does not exist, or a value is missing or out of range.
pub fn merge(
    view: &MetaState,
    old: Option<&BackupSettings>,
    request: SetBackupSchedule,
    (periods, has_selector): (&mut Periods, bool),
    now_millis: u64,
) -> Result<BackupSettings, ClusterError> {
    let now = now_millis / 1000;
    let seconds = |time: u64| u32::try_from(time).unwrap_or(u32::MAX);
    let mut settings = old.cloned().unwrap_or_else(|| BackupSettings {
        volumes: [].into(),
        place: String::new(),
        repository: String::new(),
        key_file: None,
        rule: Schedule { every_seconds: 0, keep: 0, daily: 0, weekly: 0 },
        offset_seconds: seconds(now),
        nodes: [].into(),
    });
    if let Some(names) = request.volumes {
        let find = |name: String| view.volume_named(&name).map(|it| it.id).ok_or(ClusterError::NoVolume(name));
        settings.volumes = names.into_iter().map(find).collect::<Result<_, _>>()?;
    }
    if let Some(names) = request.nodes {
        let find = |name: String| view.node_named(&name).map(|it| it.id).ok_or(ClusterError::NoNode(name));
        settings.nodes = names.into_iter().map(find).collect::<Result<_, _>>()?;
    }
    if let Some(path) = request.key_file {
        settings.key_file = Some(path).filter(|path| !path.is_empty());
    }
    if let Some(at) = request.at_seconds.map(u64::from) {
        if at >= DAY_SECONDS {
            return invalid("the time of day must be between 00:00 and 23:59");
        }
        settings.offset_seconds = seconds(now + (at + DAY_SECONDS - now % DAY_SECONDS) % DAY_SECONDS);
    }
    let lacks_place = old.is_none() && request.place.is_none();
    settings.place = request.place.unwrap_or(settings.place);
    let rule = &mut settings.rule;
    rule.every_seconds = request.every_seconds.unwrap_or(rule.every_seconds);
    rule.daily = request.daily.unwrap_or(rule.daily);
    rule.weekly = request.weekly.unwrap_or(rule.weekly);
    *periods = Periods {
        monthly: request.monthly.unwrap_or(periods.monthly),
        yearly: request.yearly.unwrap_or(periods.yearly),
    };
    // Any retention keeps the newest backup.
    rule.keep = request
        .keep
        .unwrap_or(rule.keep)
        .max(u32::from(rule.daily > 0 || rule.weekly > 0 || *periods != Periods::default()));
    let lacks_volumes = !has_selector && settings.volumes.is_empty();
    if lacks_volumes || lacks_place || (old.is_none() && request.every_seconds.is_none()) {
        return invalid("a backup schedule needs volumes, a label or guests, a repository and an interval");
    }
    if settings.rule.every_seconds < EVERY_SECONDS_MIN {
        return invalid("the interval of a backup schedule must be at least one minute");
    }
    if settings.key_file.as_ref().is_some_and(|path| !path.starts_with('/')) {
        return invalid("the path of the key file must be absolute");
    }
    Ok(settings)
}

/// Moves the schedules of a volume to the volume that replaces it.
pub fn replace_volume(view: &MetaState, old: VolumeId, new: VolumeId) -> impl Iterator<Item = Command> {
    view.backup_schedules.iter().filter_map(move |(name, schedule)| {
        let mut settings = schedule.settings.clone();
        settings.volumes.take(&old)?;
        settings.volumes.insert(new);
        let (name, id, now_millis) = (name.clone(), schedule.id, schedule.since_millis);
        Some(BackupCommand::Set { name, id, settings, now_millis }.into())
    })
}
