//! `xsan backup schedule`: backups that the cluster runs (docs/use/backup-schedules.md).

use super::arguments::{count, name, seconds, seconds_or_never, time_of_day, word};
use super::output::{self, Column, line, text};
use super::{Failure, Output, refused};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::{counted, in_words, time_of};
use xsan_api::{
    BackupRun, BackupScheduleInfo, FreezeMode, HealthCode, ScheduledGuestInfo, SetBackupSchedule, VerificationInfo,
    VerificationResult, VerifyDepth, command,
};
use xsan_backup_client::Commands;
use xsan_env::os;
use xsan_types::format_bytes;

/// The interval of `run --wait`.
const POLL_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create or change a schedule. Options that you omit keep their values.
    ///
    /// Every node that may run the schedule must reach the repository and have the key file; this command checks that.
    /// For S3, the daemons use the credentials in /etc/xsan/s3.env.
    #[command(after_help = "Examples:
  xsan backup schedule set nightly vm1 --to /mnt/nas/xsan --every 1d --at 02:00 --daily 7 --weekly 8
  xsan backup schedule set db db-data db-log --to s3://bucket/xsan --every 1h --keep 48 --key-file /etc/xsan/backup.key
  xsan backup schedule set web --guest web1 --to /mnt/nas/xsan --every 1d --keep 14
  xsan backup schedule set guests --all-guests --exclude scratch --to /mnt/nas/xsan --every 1d --daily 7
  xsan backup schedule set nightly --weekly 12 --verify-every 4w --verify-depth full")]
    Set(Box<SetArgs>),
    /// List schedules.
    List,
    /// Show a schedule and the results of its last runs.
    Show {
        /// Schedule name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Run a schedule now, unless it is already running.
    Run {
        /// Schedule name.
        #[arg(value_parser = name)]
        name: String,
        /// Wait for the backup, and fail if it does.
        #[arg(long)]
        wait: bool,
    },
    /// Verify the backups of a schedule now, unless that is in progress.
    Verify {
        /// Schedule name.
        #[arg(value_parser = name)]
        name: String,
        /// Wait for the result, and fail if a backup is damaged.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a schedule and its snapshots. Its backups are kept.
    Remove {
        /// Schedule name.
        #[arg(value_parser = name)]
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Schedule name.
    #[arg(value_parser = name)]
    name: String,
    /// The volumes, which are backed up from one instant. They replace the previous list.
    #[arg(value_parser = name, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The repository: its name, `s3://BUCKET/PREFIX`, or a directory that the nodes share.
    #[arg(long = "to", value_name = "PLACE")]
    place: Option<String>,
    /// Interval between backups, for example 1h, 1d or 1w.
    #[arg(long, value_parser = seconds, value_name = "TIME")]
    every: Option<u32>,
    /// Time of day of a backup, in the schedule's time zone. Without it, a new schedule starts at once.
    #[arg(long, value_parser = time_of_day, value_name = "HH:MM")]
    at: Option<u32>,
    /// Time zone of --at and of the retention, for example Europe/Berlin. Default for a new schedule: UTC.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Keep this many of the newest backups. Without any retention option, all are kept.
    #[arg(long, value_parser = count::<u32>, value_name = "COUNT")]
    keep: Option<u32>,
    #[command(flatten)]
    periods: super::retention::Periods,
    /// Stop deleting old backups.
    #[arg(long, conflicts_with_all = ["keep", "daily", "weekly", "monthly", "yearly"])]
    keep_all: bool,
    /// File with the encryption key, at the same path on every node.
    #[arg(long, value_parser = absolute, value_name = "FILE")]
    key_file: Option<String>,
    /// Stop using a key file, for a new repository without encryption.
    #[arg(long, conflicts_with = "key_file")]
    no_key_file: bool,
    /// Permit storing encrypted volumes, and the TPMs of guests, in this repository although it is not encrypted.
    #[arg(long)]
    allow_plain: bool,
    /// Run backups only on these nodes. Repeat the option, or separate the names with commas.
    #[arg(long = "node", value_parser = name, value_delimiter = ',', value_name = "NODE")]
    nodes: Vec<String>,
    /// Run backups on any node. This is the default.
    #[arg(long, conflicts_with = "nodes")]
    all_nodes: bool,
    /// Back up the volumes that have this label at each run, from one instant.
    #[arg(long, value_name = "KEY[=VALUE]", conflicts_with_all = ["volumes", "guest", "all_guests"])]
    label: Option<String>,
    /// Back up this guest, with the disks that it has at each run. The schedule follows it when it is renamed or restored.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "GUEST")]
    guest: Option<String>,
    /// Back up only the volumes from now on.
    #[arg(long, conflicts_with_all = ["guest", "freeze"])]
    no_guest: bool,
    /// Back up every guest of every host, including future ones, instead of a list of volumes.
    #[arg(long, conflicts_with_all = ["volumes", "guest", "no_guest"])]
    all_guests: bool,
    /// Omit this guest from --all-guests. Repeat the option for each; they replace the previous list.
    #[arg(long = "exclude", value_parser = NonEmptyStringValueParser::new(), value_name = "GUEST")]
    excluded: Vec<String>,
    /// Omit no guest from --all-guests.
    #[arg(long, conflicts_with = "excluded")]
    exclude_none: bool,
    /// Whether to freeze the guest. With `if-possible`, the default, a guest that cannot be frozen gets a crash-consistent
    /// backup; with `required`, the backup fails.
    #[arg(long, value_parser = word::<FreezeMode>(&["if-possible", "required", "never"]), value_name = "MODE")]
    freeze: Option<FreezeMode>,
    /// Interval between verifications of the schedule's backups, or `never`. Default for a new schedule: 1w.
    #[arg(long, value_parser = seconds_or_never, value_name = "TIME")]
    verify_every: Option<u32>,
    /// With `quick`, the default, a verification reads the indexes and checks that all data is present. With `full`, it
    /// reads every byte.
    #[arg(long, value_parser = word::<VerifyDepth>(&["quick", "full"]), value_name = "DEPTH")]
    verify_depth: Option<VerifyDepth>,
}

fn absolute(text: &str) -> Result<String, String> {
    std::path::absolute(text).map(|path| path.display().to_string()).map_err(|error| error.to_string())
}

/// The daemon parses URLs, and explains mistakes such as `nas:/backups`.
fn place(text: &str) -> Result<String, String> {
    if text.split('/').next().is_some_and(|first| first.contains(':')) { Ok(text.to_owned()) } else { absolute(text) }
}

pub(super) async fn run(client: &Client, command: ScheduleCommand, output: Output) -> Result<(), Failure> {
    match command {
        ScheduleCommand::Set(args) => set(client, *args, output).await?,
        ScheduleCommand::List => {
            output::list(output, &client.list_backup_schedules().await?, "no backup schedules", COLUMNS);
        }
        ScheduleCommand::Show { name } => {
            let info = find(client, &name).await?;
            output::show(output, &info, || show(&info));
        }
        ScheduleCommand::Run { name, wait } => {
            let requested = client.run_backup_schedule(&name).await?;
            if requested.already_running {
                output::remark(&format!(
                    "schedule {name} is already running, so no second backup is started; for the latest writes, run it again afterwards"
                ));
            }
            if wait {
                let run = wait_for(client, &name, requested.attempt).await?;
                let infos = client.list_backup_schedules().await.unwrap_or_default();
                for skipped in infos.iter().filter(|info| info.name == name).flat_map(|info| &info.skipped) {
                    output::warning!("volume {} is skipped: it is {}", skipped.name, skipped.reason);
                }
                output::done(output, &run, &format!("schedule {name} stored a backup: {}", summary(&run)));
            } else {
                let state = if requested.already_running { "is running" } else { "will run now" };
                output::done(output, &requested, &format!("schedule {name} {state}; follow it with `xsan job watch`"));
            }
        }
        ScheduleCommand::Verify { name, wait } => verify(client, &name, wait, output).await?,
        ScheduleCommand::Remove { name } => {
            let done = client.delete_backup_schedule(&name).await?;
            output::done(output, &done, &format!("backup schedule {name} removed; its backups stay in the repository"));
        }
    }
    Ok(())
}

async fn set(client: &Client, args: SetArgs, output: Output) -> Result<(), Failure> {
    let excluded_guests = Some(args.excluded).filter(|guests| args.exclude_none || !guests.is_empty());
    let reset = args.keep_all.then_some(0);
    let (location, named_key) = match args.place {
        None => (None, None),
        Some(text) => match super::repository::named(client, &text).await? {
            // The key of another repository must not stay.
            Some((location, key_file)) => (Some(location), Some(key_file.unwrap_or_default())),
            None => (Some(place(&text).map_err(|error| Failure::usage(error, ""))?), None),
        },
    };
    let request = SetBackupSchedule {
        volumes: Some(args.volumes).filter(|volumes| !volumes.is_empty()),
        place: location,
        every_seconds: args.every,
        at_seconds: args.at,
        time_zone: args.time_zone,
        // As in `backup prune`, the newest backup is always kept.
        keep: args.keep.map(|keep| keep.max(1)).or(reset),
        daily: args.periods.daily.or(reset),
        weekly: args.periods.weekly.or(reset),
        monthly: args.periods.monthly.or(reset),
        yearly: args.periods.yearly.or(reset),
        volume_label: args.label,
        key_file: args.key_file.or(args.no_key_file.then(String::new)).or(named_key),
        allow_plain: args.allow_plain.then_some(true),
        nodes: Some(args.nodes).filter(|nodes| args.all_nodes || !nodes.is_empty()),
        guest: args.guest.or(args.no_guest.then(String::new)),
        freeze: args.freeze,
        all_guests: args.all_guests.then_some(true),
        excluded_guests,
        verify_every_seconds: args.verify_every,
        verify_depth: args.verify_depth,
    };
    let old = client.list_backup_schedules().await?.into_iter().find(|info| info.name == args.name);
    let set = client.set_backup_schedule(&args.name, &request).await?;
    if let Some(old) = old {
        let command = command!("backup schedule set {}", args.name);
        let zones = [old.time_zone.as_deref(), set.schedule.time_zone.as_deref()];
        super::retention::warn_of_change(
            "backups",
            &command,
            [&old, &set.schedule].map(BackupScheduleInfo::rule),
            zones,
        );
    }
    output::show(output, &set, || show(&set.schedule));
    super::warnings::warn_of(client, HealthCode::BACKUP_UNENCRYPTED, &args.name).await;
    if args.all_guests && set.schedule.key_file.is_none() && !set.schedule.allow_plain {
        output::remark(
            "note: without --key-file or --allow-plain, guests with a TPM or an encrypted volume are not backed up",
        );
    }
    if !set.unchecked_nodes.is_empty() {
        let (nodes, name) = (set.unchecked_nodes.join(", "), args.name);
        output::warning!(
            "offline nodes were not checked ({nodes}); when they are back, run `{}`",
            command!("backup schedule set {}", name)
        );
    }
    Ok(())
}

async fn find(client: &Client, name: &str) -> Result<BackupScheduleInfo, Failure> {
    let found = client.list_backup_schedules().await?.into_iter().find(|info| info.name == name);
    Ok(found.ok_or_else(|| xsan_api::ApiError::not_found("backup schedule", name))?)
}

/// Waits until an attempt with at least this number has ended.
async fn wait_for(client: &Client, name: &str, attempt: u64) -> Result<BackupRun, Failure> {
    let mut announced = None;
    loop {
        let info = find(client, name).await?;
        let advice = format!("the cluster will try again; see `{}`", command!("backup schedule show {}", name));
        if let Some(BackupRun { node, error: Some(error), .. }) = info.last_failure.filter(|it| it.attempt >= attempt) {
            return Err(refused("unavailable", format!("schedule {name} failed on node {node}: {error}"), &advice));
        }
        let is_complete = !info.guests.iter().any(|guest| guest.waits);
        if let Some(success) = info.last_success.filter(|it| is_complete && it.attempt >= attempt) {
            return Ok(success);
        }
        if info.volumes.is_empty() && info.freeze.is_none() && info.volume_label.is_none() {
            return Err(refused("unavailable", format!("schedule {name} has no volume left"), "see `xsan health`"));
        }
        if let Some(reason) = info.waits_for.as_ref().filter(|_| info.next_millis.is_none()) {
            return Err(refused("unavailable", format!("schedule {name} cannot run: {reason}"), "see `xsan health`"));
        }
        if let Some(reason) = info.waits_for.as_ref().filter(|_| announced != info.waits_for) {
            output::remark(&format!("waiting: {reason}"));
        }
        announced = info.waits_for;
        os::OsRuntime::current().sleep(POLL_EVERY).await;
    }
}

async fn verify(client: &Client, name: &str, wait: bool, output: Output) -> Result<(), Failure> {
    let requested = client.verify_backup_schedule(name).await?;
    if !wait {
        let state = if requested.already_running { "is running" } else { "will run now" };
        let text = format!("the verification of schedule {name} {state}; follow it with `xsan job watch`");
        output::done(output, &requested, &text);
        return Ok(());
    }
    loop {
        let info = find(client, name).await?;
        let off = || refused("unavailable", format!("the verification of schedule {name} was turned off"), "");
        let VerificationInfo { last_result, last_failure, .. } = info.verification.ok_or_else(off)?;
        if let Some(result) = last_result.filter(|it| it.attempt >= requested.attempt) {
            output::done(output, &result, &format!("schedule {name}: {}", verdict(&result)));
            if result.damaged == 0 {
                return Ok(());
            }
            let commands = Commands::new(&info.place, info.key_file.as_ref().map(AsRef::as_ref));
            output::remark(&format!("`{}` shows the damage and how to remove it", commands.verify()));
            return Err(Failure::Unhealthy);
        }
        if let Some(BackupRun { node, error: Some(error), .. }) =
            last_failure.filter(|it| it.attempt >= requested.attempt)
        {
            let advice = format!("the cluster will try again; see `{}`", command!("backup schedule show {}", name));
            return Err(refused("unavailable", format!("the verification failed on node {node}: {error}"), &advice));
        }
        os::OsRuntime::current().sleep(POLL_EVERY).await;
    }
}

fn verdict(result: &VerificationResult) -> String {
    let (time, checked) = (time_of(result.started_millis), counted(result.backups, "backup"));
    let found = if result.damaged == 0 { "no damage".to_owned() } else { counted(result.damaged, "damaged backup") };
    format!("the {} verification of {checked} at {time} found {found}", result.depth)
}

pub(super) fn state(info: &BackupScheduleInfo) -> String {
    let activity = match (&info.running, &info.waits_for, info.next_millis) {
        (Some(run), ..) => format!("running on {}", run.node),
        (_, Some(reason), _) => format!("waiting: {reason}"),
        (.., Some(next)) => format!("next at {}", time_of(next)),
        _ => "no volume to back up".to_owned(),
    };
    let late = info.late_seconds.map_or_else(String::new, |late| format!("{} late; ", in_words(late)));
    let unverified = match &info.verification {
        Some(it) if it.last_result.as_ref().is_some_and(|result| result.damaged > 0) => "damaged backups; ",
        Some(it) if it.last_failure.is_some() => "verification failed; ",
        Some(it) if it.late_seconds.is_some() => "verification late; ",
        _ => "",
    };
    format!("{unverified}{late}{}{activity}", if info.last_failure.is_some() { "failed; " } else { "" })
}

fn summary(run: &BackupRun) -> String {
    let sent = |bytes| if bytes == 0 { "no new data to send".into() } else { format!("{} sent", format_bytes(bytes)) };
    let result = run.error.clone().or(run.sent_bytes.map(sent));
    let took = in_words(run.seconds.unwrap_or(0).into());
    format!("started {} on {}, took {took}, {}", time_of(run.started_millis), run.node, result.unwrap_or_default())
}

fn show(info: &BackupScheduleInfo) {
    line!("schedule      {}", info.name);
    if !info.all_guests {
        line!("volumes       {}", info.volumes.join(", "));
    }
    info.volume_label.iter().for_each(|label| line!("label         {label}"));
    info.skipped.iter().for_each(|volume| line!("skipped       {} ({})", volume.name, volume.reason));
    let frozen = match info.freeze.unwrap_or_default() {
        FreezeMode::IfPossible => "frozen if possible",
        FreezeMode::Required => "must be frozen",
        FreezeMode::Never => "not frozen",
    };
    info.guest.iter().for_each(|guest| line!("guest         {guest} ({frozen})"));
    match info.excluded_guests.join(", ") {
        _ if !info.all_guests => {}
        excluded if excluded.is_empty() => line!("guests        all ({frozen})"),
        excluded => line!("guests        all except {excluded} ({frozen})"),
    }
    line!("repository    {} (labels {}#…)", info.place, info.label);
    let plain = if info.allow_plain {
        "none; even encrypted data is stored in plain text"
    } else {
        "none; backups are not encrypted"
    };
    line!("key file      {}", info.key_file.as_deref().unwrap_or(plain));
    line!("every         {}", output::duration(info.every_seconds.into()));
    if let Some(at) = info.at_seconds {
        line!("at            {:02}:{:02}", at / 3600, at / 60 % 60);
    }
    line!("time zone     {}", info.time_zone.as_deref().unwrap_or("UTC"));
    match info.keep {
        0 => line!("retention     all backups are kept"),
        _ => line!("retention     {}", info.rule().retention_in_text()),
    }
    line!("nodes         {}", if info.nodes.is_empty() { "all".to_owned() } else { info.nodes.join(", ") });
    line!("state         {}", state(info));
    line!("last backup   {}", info.last_success.as_ref().map_or_else(|| "never".to_owned(), summary));
    if info.last_success.is_some() {
        line!("              `xsan backup list` shows the time of its snapshot, which follows the start");
    }
    info.last_failure.iter().for_each(|failure| line!("last failure  {}", summary(failure)));
    match &info.verification {
        Some(verification) => show_verification(verification),
        None => line!(
            "verification  off; `{}` turns it on",
            command!("backup schedule set {} --verify-every 1w", info.name)
        ),
    }
    if !info.guests.is_empty() {
        output::put("");
        output::rows(&info.guests, GUEST_COLUMNS);
    }
}

fn show_verification(verification: &VerificationInfo) {
    let activity = match (&verification.running, verification.next_millis) {
        (Some(run), _) => format!("running on {}", run.node),
        (_, Some(next)) => format!("next at {}", time_of(next)),
        _ => "no backup to verify yet".to_owned(),
    };
    let late = verification.late_seconds.map_or_else(String::new, |late| format!("{} late; ", in_words(late)));
    let every = output::duration(verification.every_seconds.into());
    line!("verification  {}, every {every}; {late}{activity}", verification.depth);
    line!("integrity     {}", verification.last_result.as_ref().map_or_else(|| "not verified yet".to_owned(), verdict));
    verification
        .last_failure
        .iter()
        .for_each(|failure| line!("              the last attempt failed: {}", summary(failure)));
}

const COLUMNS: &[Column<BackupScheduleInfo>] = &[
    text("schedule", |it| it.name.clone()),
    text("volumes", |it| if it.all_guests { "those of all guests".into() } else { it.volumes.join(", ") }),
    text("repository", |it| it.place.clone()),
    text("every", |it| output::duration(it.every_seconds.into())),
    text("last backup started", |it| {
        it.last_success.as_ref().map_or("never".into(), |run| time_of(run.started_millis))
    }),
    text("state", state),
];

const GUEST_COLUMNS: &[Column<ScheduledGuestInfo>] = &[
    text("guest", |it| it.name.clone()),
    text("node", |it| it.node.clone()),
    text("volumes", |it| it.volumes.join(", ")),
    text("last backup", |it| it.last_success_millis.map_or("never".into(), time_of)),
    text("remarks", |it| [it.error.as_slice(), &it.omissions].concat().join("; ")),
];
