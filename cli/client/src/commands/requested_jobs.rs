//! The subcommands of `xsan job` for jobs that a caller starts, and that have an ID.

use crate::arguments::{name, name_or_snapshot};
use crate::output::{Column, text};
use crate::{Failure, Output, output, refused};
use clap::{Args, Subcommand};
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{CreateBackup, JobInfo, JobKind, JobState, RestoreBackup, WaitQuery, command};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum RequestedCommand {
    /// Have the cluster back up a volume to a named repository.
    ///
    /// The job continues if this command is interrupted, and on another host if this one fails.
    Backup {
        /// The volume, or VOLUME@SNAPSHOT.
        #[arg(value_parser = name_or_snapshot)]
        volume: String,
        /// Name of the repository (see `xsan backup repository`).
        #[arg(long, value_name = "REPOSITORY", value_parser = name)]
        to: String,
        /// Return when the job has started.
        #[arg(long)]
        no_wait: bool,
    },
    /// Have the cluster restore a backup from a named repository to a new volume.
    Restore {
        /// ID of the backup (see `xsan backup repository show`).
        backup: String,
        /// Name of the new volume.
        #[arg(value_parser = name)]
        name: String,
        /// Name of the repository.
        #[arg(long, value_name = "REPOSITORY", value_parser = name)]
        from: String,
        /// Pool for the volume.
        #[arg(long, value_name = "NAME", value_parser = name)]
        pool: Option<String>,
        /// Storage policy.
        #[arg(long, value_name = "NAME", value_parser = name)]
        policy: Option<String>,
        /// Encrypt the volume even if the original was not encrypted.
        #[arg(long)]
        encrypt: bool,
        /// Make the volume usable at once. It reads from the backup until the job has ended.
        #[arg(long)]
        instant: bool,
        /// Return when the job has started.
        #[arg(long)]
        no_wait: bool,
    },
    /// List the running jobs, those of the last week, and each backup schedule's last success and current failure.
    History,
    /// Wait for the end of a job. Fails unless the job succeeds.
    Wait(JobId),
    /// Cancel a job.
    Cancel(JobId),
    /// Stop reporting a failed job as a health problem.
    Dismiss(JobId),
}

#[derive(Debug, Args)]
pub struct JobId {
    /// ID of the job.
    #[arg(value_parser = name)]
    id: String,
}

const COLUMNS: &[Column<JobInfo>] = &[
    text("id", |it| it.id.clone()),
    text("job", |it| it.kind.in_text().into()),
    text("subject", |it| it.subject.clone()),
    text("started", |it| time_of(it.created_millis)),
    text("by", |it| it.created_by.clone()),
    text("state", state),
];

pub(super) async fn run(client: &Client, command: RequestedCommand, output: Output) -> Result<(), Failure> {
    let (mut job, no_wait): (JobInfo, _) = match command {
        RequestedCommand::Backup { volume, to, no_wait } => {
            let (name, snapshot) =
                volume.split_once('@').map_or((&*volume, None), |(name, it)| (name, Some(it.to_owned())));
            (client.back_up_volume(name, &CreateBackup { repository: to, snapshot }).await?, no_wait)
        }
        RequestedCommand::Restore { backup, name, from, pool, policy, encrypt, instant, no_wait } => {
            let request = RestoreBackup { name, pool, policy, encrypt, instant, ..RestoreBackup::default() };
            (client.restore_backup(&from, &backup, &request).await?, no_wait)
        }
        RequestedCommand::Wait(JobId { id }) => (client.show_job(&id).await?, false),
        RequestedCommand::Cancel(JobId { id }) => (client.cancel_job(&id).await?, true),
        RequestedCommand::Dismiss(JobId { id }) => {
            let job = client.dismiss_job(&id).await?;
            output::done(output, &job, &format!("job {id} is no longer reported as a problem"));
            return Ok(());
        }
        RequestedCommand::History => {
            output::list(output, &client.list_jobs().await?, "no jobs", COLUMNS);
            return Ok(());
        }
    };
    let mut shown = String::new();
    while !no_wait && job.ended_millis.is_none() {
        if output == Output::Text && std::mem::replace(&mut shown, state(&job)) != shown {
            output::remark(&format!("job {}: {shown}", job.id));
        }
        let rest = format!("the job continues; follow it on any host with `{}`", command!("job wait {}", job.id));
        job = client
            .show_job(&job.id)
            .query(&WaitQuery { wait: 3 })
            .await
            .map_err(|error| Failure::from(error).and(&rest))?;
    }
    match job.error.clone() {
        Some(error) => return Err(Failure::Error(error)),
        None if job.state == JobState::Canceled && !no_wait => {
            return Err(refused("closed", format!("job {} was canceled", job.id), ""));
        }
        None => output::done(output, &job, &format!("job {}: {}", job.id, state(&job))),
    }
    Ok(())
}

fn state(job: &JobInfo) -> String {
    let progress = job.done_bytes.zip(job.total_bytes).filter(|_| job.state == JobState::Running);
    let parts = [
        Some(job.state.in_text().to_owned()),
        progress.map(|(done, total)| format!("{} of {}", format_bytes(done), format_bytes(total))),
        job.eta_seconds.map(|seconds| format!("{} left", output::duration(seconds))),
        job.waits_for.clone(),
        job.result.as_ref().filter(|_| job.kind == JobKind::Backup).map(|id| format!("backup {id}")),
        job.error.as_ref().map(|error| error.message.clone()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
