//! `xsan snapshot schedule` and `xsan snapshot schedules`.

use super::arguments::{count, name, seconds, word};
use super::output::{self, Column, text};
use super::{Failure, Output, retention};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{
    BackupScheduleInfo, ChangeSchedule, CommandLine, FreezeMode, SetSchedule, SetSnapshotSchedule, command,
};

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("selection").required(true).args(["volumes", "label", "guest", "all_guests"]),
    group = ArgGroup::new("change").required(true).multiple(true).args([
        "every", "keep", "daily", "weekly", "monthly", "yearly", "time_zone", "none", "excluded", "exclude_none", "freeze",
    ]),
)]
pub struct ScheduleArgs {
    /// The volumes, which get their snapshots at one instant.
    #[arg(value_parser = name, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The volumes that have this label at each run.
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Option<String>,
    /// A guest, with its definition, UEFI variables and TPM state.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    guest: Option<String>,
    /// Every guest of every host, including future ones.
    #[arg(long)]
    all_guests: bool,
    /// Omit this guest from --all-guests. Repeat the option for each; they replace the previous list.
    #[arg(long = "exclude", value_parser = NonEmptyStringValueParser::new(), value_name = "GUEST", requires = "all_guests")]
    excluded: Vec<String>,
    /// Omit no guest from --all-guests.
    #[arg(long, conflicts_with = "excluded", requires = "all_guests")]
    exclude_none: bool,
    /// Whether to freeze guests. With `if-possible`, the default, one that cannot be frozen gets crash-consistent snapshots.
    #[arg(long, value_parser = word::<FreezeMode>(&["if-possible", "required", "never"]), value_name = "MODE")]
    #[arg(conflicts_with_all = ["volumes", "label"])]
    freeze: Option<FreezeMode>,
    /// Interval between snapshots, for example 30min, 1h or daily. Required for a new schedule.
    #[arg(long, value_parser = seconds, value_name = "TIME")]
    every: Option<u32>,
    /// Number of most recent snapshots to keep. Default for a new schedule: 24.
    #[arg(long, value_name = "COUNT", value_parser = count::<u32>)]
    keep: Option<u32>,
    #[command(flatten)]
    periods: retention::Periods,
    /// Time zone of those periods, for example Europe/Berlin. Default for a new schedule: UTC.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Remove the schedule. Existing snapshots are kept.
    #[arg(long, conflicts_with_all = ["every", "time_zone"])]
    none: bool,
}

const COLUMNS: &[Column<BackupScheduleInfo>] = &[
    text("selection", BackupScheduleInfo::selection),
    text("every", |it| output::duration(it.every_seconds.into())),
    text("retention", |it| it.rule().retention_in_text()),
    text("last run", |it| it.last_success.as_ref().map_or("never".into(), |run| time_of(run.started_millis))),
    text("state", super::backup_schedule::state),
];

pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let none = "no snapshot schedules of guests, labels or several volumes";
    output::list(output, &client.list_snapshot_schedules().await?, none, COLUMNS);
    Ok(())
}

fn describe(subject: &str, rule: SetSchedule, zone: Option<&str>) -> String {
    let (every, kept) = (output::duration(rule.every_seconds.into()), rule.retention_in_text());
    format!("{subject} now gets a snapshot every {every}; {kept} are kept ({})", zone.unwrap_or("UTC"))
}

pub(super) async fn set(client: &Client, args: ScheduleArgs, output: Output) -> Result<(), Failure> {
    let rule = match args.none {
        true => ChangeSchedule { every_seconds: Some(0), ..ChangeSchedule::default() },
        false if args.every == Some(0) => {
            return Err(Failure::usage("the interval is 0", "to remove the schedule, pass --none"));
        }
        false => args.periods.with(args.every, args.keep, args.time_zone),
    };
    if let [volume] = &args.volumes[..] {
        return set_of_volume(client, volume, &rule, output).await;
    }
    let request = SetSnapshotSchedule {
        volumes: Some(args.volumes).filter(|volumes| !volumes.is_empty()),
        volume_label: args.label,
        guest: args.guest,
        all_guests: args.all_guests,
        excluded_guests: Some(args.excluded).filter(|guests| args.exclude_none || !guests.is_empty()),
        freeze: args.freeze,
        rule,
    };
    let before = client.list_snapshot_schedules().await?;
    let done = client.set_selected_schedule(&request).await?;
    let settings =
        |it: &BackupScheduleInfo| (it.name.clone(), it.rule(), it.time_zone.clone(), it.selection(), it.freeze);
    let mut after = client.list_snapshot_schedules().await?.into_iter();
    let Some(new) = after.find(|new| before.iter().all(|old| settings(old) != settings(new))) else {
        output::done(
            output,
            &done,
            if args.none { "the schedule is removed; its snapshots are kept" } else { "the schedule is unchanged" },
        );
        return Ok(());
    };
    if let Some(old) = before.iter().find(|old| old.name == new.name) {
        let zones = [old.time_zone.as_deref(), new.time_zone.as_deref()];
        retention::warn_of_change("snapshots", &new.command(), [old.rule(), new.rule()], zones);
    }
    output::done(
        output,
        &done,
        &describe(&format!("the selection ({})", new.selection()), new.rule(), new.time_zone.as_deref()),
    );
    Ok(())
}

async fn set_of_volume(client: &Client, volume: &str, change: &ChangeSchedule, output: Output) -> Result<(), Failure> {
    let before = client.volume(volume).await?;
    if change.applied_to(before.schedule).is_none() {
        let advice = "specify one, for example --every 1h";
        return Err(Failure::usage(format!("the snapshot schedule of volume {volume} needs an interval"), advice));
    }
    let done = client.set_snapshot_schedule(volume, change).await?;
    let after = client.volume(volume).await?;
    let (Some(new), zone) = (after.schedule, after.schedule_time_zone.as_deref()) else {
        output::done(output, &done, &format!("volume {volume} no longer has a snapshot schedule"));
        return Ok(());
    };
    if let Some(old) = before.schedule {
        let command = CommandLine::new("snapshot schedule").argument(volume);
        retention::warn_of_change("snapshots", &command, [old, new], [before.schedule_time_zone.as_deref(), zone]);
    }
    output::done(output, &done, &describe(&format!("volume {volume}"), new, zone));
    if before.state == "idle" {
        output::remark(&format!(
            "no node serves volume {volume}, so the schedule starts when a client connects or you run `{}`",
            command!("volume attach {}", volume)
        ));
    }
    Ok(())
}
