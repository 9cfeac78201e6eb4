//! Failovers, handovers and drills of many guests (docs/recover/site.md).

use super::output::{self, Column, number, or_dash, text};
use super::{Failure, Output, refused};
use crate::arguments::{name, seconds};
use crate::consent::confirm;
use clap::{Args, Subcommand};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::{exact_duration, in_words, time_of};
use xsan_api::{
    DrillSchedule, JobState, RecoveryInfo, RecoveryItem, RecoveryKind, RecoveryStage, StartRecovery, command,
};
use xsan_env::os::OsRuntime;

const POLL_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub enum SiteCommand {
    /// Take over all groups, and start their guests in their order.
    ///
    /// Shows the plan and the age of the data, and asks before it begins. The cluster continues if the command is interrupted.
    /// Repeat it to follow the job, or to retry what has failed.
    #[command(after_help = "Examples:
  xsan replication failover --force                              # the other site is lost
  xsan replication failover --force --before '2027-01-08 14:00'  # its data was attacked")]
    Failover {
        #[command(flatten)]
        which: Groups,
        /// Take over without the other site. What it has not sent yet is missing here.
        #[arg(long)]
        force: bool,
        /// Use the last recovery points before this time (UTC), or before so long ago, such as 6h.
        #[arg(long, value_name = "TIME", requires = "force")]
        before: Option<String>,
    },
    /// Shut the guests of all groups down, and give the groups to the other site, which starts them. Nothing is lost.
    ///
    /// At a site that returns after the other one has taken over, it makes this site the replica.
    Handover {
        #[command(flatten)]
        which: Groups,
        /// How long a guest may take to shut down. One that takes longer stays at this site. Default: 5m.
        #[arg(long, value_name = "DURATION", value_parser = seconds)]
        wait: Option<u32>,
    },
    /// Show the last failover or handover of this site.
    Report,
}

#[derive(Debug, Args)]
pub struct Groups {
    /// Only these groups.
    #[arg(value_parser = name, value_name = "GROUP")]
    names: Vec<String>,
    /// Only show the plan.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Subcommand)]
pub enum DrillCommand {
    /// Start copies of the replicated guests on an isolated network, report whether they boot, and delete them.
    ///
    /// A guest has booted when its QEMU guest agent responds.
    #[command(after_help = "Examples:
  xsan drill run                        # at the replica
  xsan drill run --backups nightly web1")]
    Run {
        #[command(flatten)]
        drill: Drill,
        /// Use the last recovery points before this time (UTC), or before so long ago, such as 6h.
        #[arg(long, value_name = "TIME", conflicts_with = "backups")]
        before: Option<String>,
        /// Only show the plan.
        #[arg(long)]
        dry_run: bool,
    },
    /// Repeat a drill. Health reports one that has failed.
    Schedule {
        #[command(flatten)]
        drill: Drill,
        /// Its interval, such as 1w.
        #[arg(long, value_name = "DURATION", value_parser = seconds, required_unless_present = "remove")]
        every: Option<u32>,
        /// Remove the schedule.
        #[arg(long, conflicts_with = "every")]
        remove: bool,
    },
    /// List the schedules, and the drills of the last week.
    List,
    /// Show a drill.
    Show {
        /// The ID of its job. Default: the newest.
        job: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct Drill {
    /// Only these replication groups or, with --backups, these guests.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Use the newest backups of this schedule instead of replicas.
    #[arg(long, value_name = "SCHEDULE", value_parser = name)]
    backups: Option<String>,
    /// An isolated network of libvirt that all hosts have, or bridge:NAME. By default, copies reach only those of their host.
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// How long a guest may take to boot. Default: 5m.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    wait: Option<u32>,
}

impl From<Drill> for StartRecovery {
    fn from(Drill { names, backups, network, wait }: Drill) -> Self {
        Self {
            kind: RecoveryKind::Drill,
            names,
            backup_schedule: backups,
            network,
            wait_seconds: wait,
            ..Self::default()
        }
    }
}

const COLUMNS: &[Column<RecoveryItem>] = &[
    text("source", |it| it.source.clone()),
    text("guest", |it| or_dash(it.guest.as_deref())),
    number("order", |it| it.order.to_string()),
    text("data of", |it| or_dash(it.data_millis.map(time_of))),
    text("node", |it| or_dash(it.node.as_deref())),
    text("state", RecoveryItem::state_in_text),
    text("remarks", RecoveryItem::remarks),
];

const DRILLS: &[Column<RecoveryInfo>] = &[
    text("job", |it| it.job.as_ref().map_or_default(|job| job.id.clone())),
    text("began", |it| it.job.as_ref().map_or_default(|job| time_of(job.created_millis))),
    text("of", |it| it.job.as_ref().map_or_default(|job| job.subject.clone())),
    text("state", |it| it.job.as_ref().map_or_default(|job| job.state.in_text().to_owned())),
    number("booted", |it| count(it, RecoveryStage::Booted)),
    number("without agent", |it| count(it, RecoveryStage::Started)),
    number("failed", |it| count(it, RecoveryStage::Failed)),
];

fn count(drill: &RecoveryInfo, stage: RecoveryStage) -> String {
    drill.items.iter().filter(|item| item.stage == stage).count().to_string()
}

const SCHEDULES: &[Column<DrillSchedule>] = &[
    text("schedule", DrillSchedule::subject),
    text("every", |it| exact_duration(it.every_seconds.into())),
    text("next", |it| time_of(it.last_millis.saturating_add(u64::from(it.every_seconds) * 1000))),
];

fn past_time(text: Option<String>) -> Result<Option<u64>, Failure> {
    let millis = text.map(|text| xsan_api::values::time_before(&text, OsRuntime::current().wall_millis()));
    millis.transpose().map_err(|error| refused("invalid", format!("invalid value for --before: {error}"), ""))
}

/// Prints a recovery, and fails if it has.
fn report(recovery: &RecoveryInfo, output: Output) -> Result<(), Failure> {
    output::show(output, recovery, || {
        output::rows(&recovery.items, COLUMNS);
        if let Some(job) = &recovery.job {
            let took = job
                .ended_millis
                .map_or_default(|end| format!(" after {}", in_words(end.saturating_sub(job.created_millis) / 1000)));
            output::put(&format!(
                "{} of {} (job {}): {}{took}",
                recovery.kind,
                time_of(job.created_millis),
                job.id,
                job.state.in_text()
            ));
        }
    });
    let has_failed =
        recovery.job.as_ref().is_some_and(|job| [JobState::Failed, JobState::Canceled].contains(&job.state));
    (!has_failed).ok_or(Failure::Unhealthy)
}

async fn follow(client: &Client, mut recovery: RecoveryInfo, output: Output) -> Result<(), Failure> {
    while let Some(id) = recovery.job.as_ref().filter(|job| job.ended_millis.is_none()).map(|job| job.id.clone()) {
        OsRuntime::current().sleep(POLL_EVERY).await;
        let newer = client.show_recovery(&id).await?;
        for (item, _) in newer
            .items
            .iter()
            .zip(&recovery.items)
            .filter(|(new, old)| (new.stage, &new.waits_for) != (old.stage, &old.waits_for))
        {
            let why = item.waits_for.as_ref().map_or_default(|why| format!(": {why}"));
            output::remark(&format!("{}: {}{why}", item.guest.as_ref().unwrap_or(&item.source), item.state_in_text()));
        }
        recovery = newer;
    }
    report(&recovery, output)
}

/// Shows the plan, asks unless `is_confirmed`, and follows the job.
async fn carry_out(client: &Client, request: StartRecovery, is_confirmed: bool, output: Output) -> Result<(), Failure> {
    let (kind, plan) =
        (request.kind, client.start_recovery(&StartRecovery { dry_run: true, ..request.clone() }).await?);
    if let Some(job) = &plan.job {
        output::remark(&format!(
            "{kind} job {} is already running; `{}` cancels it",
            job.id,
            command!("job cancel {}", job.id)
        ));
        return if request.dry_run { report(&plan, output) } else { follow(client, plan, output).await };
    }
    if plan.items.is_empty() {
        let next_step = if request.backup_schedule.is_some() {
            "see `xsan backup schedule list`"
        } else {
            "see `xsan replication list`"
        };
        return Err(refused("not_found", format!("this site has no group or guest for a {kind}"), next_step));
    }
    if request.dry_run || output == Output::Text {
        report(&plan, output)?;
    }
    plan.warnings.iter().for_each(|warning| output::remark(warning));
    if let Some(oldest) = plan.items.iter().filter_map(|item| item.data_millis).min() {
        output::remark(&format!(
            "The data is up to {} old.",
            in_words(OsRuntime::current().wall_millis().saturating_sub(oldest) / 1000)
        ));
    }
    if let Some(first) =
        plan.items.first().filter(|_| plan.items.iter().all(|item| item.stage == RecoveryStage::Failed))
    {
        return Err(refused("invalid", format!("nothing was changed: {}", first.remarks()), ""));
    }
    if request.dry_run {
        return Ok(());
    }
    confirm(is_confirmed, &format!("Begin the {kind}?"))?;
    let started = client.start_recovery(&request).await?;
    if let Some(job) = &started.job {
        let cancel = command!("job cancel {}", job.id);
        output::remark(&format!("The {kind} continues if you interrupt this command; `{cancel}` cancels it."));
    }
    follow(client, started, output).await
}

async fn newest(client: &Client, is_drill: bool, output: Output) -> Result<(), Failure> {
    let found = client.list_recoveries().await?.into_iter().find(|it| (it.kind == RecoveryKind::Drill) == is_drill);
    let what = if is_drill { "drill" } else { "failover or handover" };
    report(
        &found.ok_or_else(|| refused("not_found", format!("this site has had no {what} in the last week"), ""))?,
        output,
    )
}

pub(super) async fn site(client: &Client, command: SiteCommand, output: Output) -> Result<(), Failure> {
    let (Groups { names, dry_run, yes }, request) = match command {
        SiteCommand::Failover { which, force, before } => (
            which,
            StartRecovery {
                kind: RecoveryKind::Failover,
                force,
                before_millis: past_time(before)?,
                ..StartRecovery::default()
            },
        ),
        SiteCommand::Handover { which, wait } => {
            (which, StartRecovery { kind: RecoveryKind::Handover, wait_seconds: wait, ..StartRecovery::default() })
        }
        SiteCommand::Report => return newest(client, false, output).await,
    };
    carry_out(client, StartRecovery { names, dry_run, ..request }, yes, output).await
}

/// `xsan drill`
pub async fn drill(client: &Client, command: DrillCommand, output: Output) -> Result<(), Failure> {
    match command {
        DrillCommand::Run { drill, before, dry_run } => {
            carry_out(
                client,
                StartRecovery { before_millis: past_time(before)?, dry_run, ..drill.into() },
                true,
                output,
            )
            .await
        }
        DrillCommand::Schedule { drill, every, .. } => {
            let schedule = DrillSchedule { drill: drill.into(), every_seconds: every.unwrap_or(0), last_millis: 0 };
            let (done, subject) = (client.set_drill_schedule(&schedule).await?, schedule.subject());
            let when = every.map_or_else(
                || "is no longer repeated".to_owned(),
                |every| format!("runs every {}", exact_duration(every.into())),
            );
            output::done(output, &done, &format!("the drill of the {subject} {when}"));
            Ok(())
        }
        DrillCommand::List => {
            let (schedules, mut drills) = (client.list_drill_schedules().await?, client.list_recoveries().await?);
            drills.retain(|it| it.kind == RecoveryKind::Drill);
            output::show(output, &serde_json::json!({ "schedules": schedules, "drills": drills }), || {
                if !schedules.is_empty() {
                    output::rows(&schedules, SCHEDULES);
                    output::put("");
                }
                output::list(output, &drills, "no drill has run in the last week; see `xsan drill run --help`", DRILLS);
            });
            Ok(())
        }
        DrillCommand::Show { job: Some(id) } => report(&client.show_recovery(&id).await?, output),
        DrillCommand::Show { job: None } => newest(client, true, output).await,
    }
}
