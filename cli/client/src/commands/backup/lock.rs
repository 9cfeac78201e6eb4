//! `xsan backup lock`.

use super::list::{BackupInfo, infos, table};
use super::place::Repository;
use crate::commands::arguments::seconds;
use crate::commands::consent::confirm;
use crate::commands::image::{Progress, unless_interrupted};
use crate::commands::{Failure, Output, output};
use clap::Args;
use serde::Serialize;
use xsan_api::client::Client;
use xsan_api::text::{exact_duration, in_words};
use xsan_backup::{LockMode, LockPolicy};
use xsan_backup_client::{Catalog, lock_mode, lock_policy};

#[derive(Debug, Args)]
#[command(mut_arg("place", |arg| arg.help("The repository: its name or `s3://BUCKET/PREFIX`")))]
pub struct LockArgs {
    #[command(flatten)]
    pub(super) repository: Repository,
    /// Lock each new backup for at least this long, for example `30d`. Creates the repository if there is none.
    #[arg(long, value_parser = period, value_name = "DURATION")]
    period: Option<u64>,
    /// Use governance mode, whose locks privileged users can remove. By default, nobody can.
    #[arg(long, requires = "period")]
    governance: bool,
    /// Stop setting and renewing locks. Existing locks stay until they expire.
    #[arg(long, conflicts_with_all = ["period", "renew"])]
    off: bool,
    /// Lock all existing backups as if they were new.
    #[arg(long)]
    renew: bool,
    /// Read the lock of every object, and correct the dates that are shown.
    #[arg(long)]
    check: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

fn period(text: &str) -> Result<u64, String> {
    let (period, range) = (u64::from(seconds(text)?), LockPolicy::SECONDS);
    let refusal =
        || format!("the period must be from {} to {}", exact_duration(*range.start()), exact_duration(*range.end()));
    range.contains(&period).then_some(period).ok_or_else(refusal)
}

#[derive(Serialize)]
struct Status {
    /// Absent if backups are not locked.
    period_seconds: Option<u64>,
    mode: Option<&'static str>,
    warnings: Vec<String>,
    backups: Vec<BackupInfo>,
}

pub(super) async fn lock(client: Option<&Client>, mut args: LockArgs, output: Output) -> Result<(), Failure> {
    let location = args.repository.locate(client).await?;
    let mode = if args.governance { LockMode::Governance } else { LockMode::Compliance };
    let policy = args.period.map(|seconds| LockPolicy { mode, seconds });
    let store = match policy {
        Some(policy) => {
            // A refused command must not create a repository.
            location.check_can_lock().await?;
            let who = if args.governance { "Only privileged users" } else { "Nobody" };
            let which = if args.renew { "existing and new" } else { "new" };
            let longest = in_words(policy.seconds + policy.margin());
            confirm(args.yes, &format!("Lock {which} backups? {who} can delete their data for up to {longest}."))?;
            location.create().await?
        }
        None => location.open().await?,
    };
    let failed = |cause| store.error(&cause);
    if args.off {
        confirm(args.yes, "Stop locking new backups?")?;
    } else if args.renew && policy.is_none() {
        confirm(args.yes, "Lock all existing backups for another period?")?;
    }
    if policy.is_some() || args.off {
        store.repository.set_lock_policy(policy).await.map_err(failed)?;
    }
    let catalog = Catalog::read(&store).await?;
    if args.renew || args.check {
        let total = catalog.list.backups.iter().fold(0u64, |sum, backup| sum.saturating_add(backup.bytes));
        let progress = Progress::new(total);
        let on_part = |part: f64| progress.set((total as f64 * part) as u64, total);
        let checking = async { Ok(store.repository.check_locks(args.renew, &on_part).await.map_err(failed)?) };
        unless_interrupted(progress.during(checking)).await?;
    }
    let settings = store.repository.lock_settings().await.map_err(failed)?;
    let locks = store.repository.locks(&[]).await.map_err(failed)?;
    let status = Status {
        period_seconds: settings.policy.map(|policy| policy.seconds),
        mode: settings.policy.map(|policy| lock_mode(policy.mode)),
        warnings: store.warnings_of(&settings),
        backups: infos(&catalog.list, &locks),
    };
    output::show(output, &status, || {
        output::put(&format!("lock period at {}: {}", store.place, lock_policy(settings.policy)));
        if !catalog.list.backups.is_empty() {
            table(&catalog.list, Some(&locks), &catalog.list.backups);
        }
        if policy.is_some() && catalog.list.backups.iter().any(|backup| !locks.contains_key(&backup.id)) {
            output::put(&format!("to lock the existing backups too, run `{} --renew`", store.commands.lock()));
        }
        status.warnings.iter().for_each(|warning| output::warning!("{warning}"));
    });
    Ok(())
}
