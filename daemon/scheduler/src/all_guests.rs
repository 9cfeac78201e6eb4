//! The attempt of a schedule that has all guests (docs/design/guest-backups.md#all-guests). It stores one guest after the other,
//! and records each result, so a later attempt continues where it has ended.

use crate::attempt::{self, Attempt, Outcome, StoredGuest, describe};
use crate::guests::{Detail, Found, Host, Listed};
use raft_meta::{BackupAttempt, MetaError, MetaState, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, GuestRun, message};
use xsan_cluster::maps::node_name;
use xsan_control::backups::guests as rules;
use xsan_types::{ErrorKind, NodeId, VolumeId};

/// The most omissions that are recorded for a guest.
const OMISSIONS_MAX: usize = 32;
/// The hosts are asked again after the backups, because a guest that migrates can be missing from both of their lists.
const SURVEYS: usize = 2;

struct Round<'a> {
    attempt: &'a Attempt<'a>,
    running: BackupAttempt,
    all: AllGuests,
    /// The guests that this attempt has seen.
    seen: BTreeSet<String>,
    /// The volumes whose snapshot of this attempt belongs to one of them.
    taken: BTreeSet<VolumeId>,
    sent_bytes: u64,
    /// Whether any guest has its current backup.
    has_backup: bool,
}

pub(crate) async fn run(attempt: &Attempt<'_>, all: AllGuests) -> Result<Outcome, ApiError> {
    let running = attempt.schedule.running.ok_or(ClusterError::from(MetaError::Outdated))?;
    let (seen, taken) = (BTreeSet::new(), BTreeSet::new());
    Round { attempt, running, all, seen, taken, sent_bytes: 0, has_backup: false }.run().await
}

impl Round<'_> {
    /// Returns the bytes sent, and the errors of guests and hosts.
    async fn run(&mut self) -> Result<Outcome, ApiError> {
        let (member, id) = (self.attempt.member, self.attempt.schedule.id);
        let mut listed = Vec::new();
        for _ in 0..SURVEYS {
            listed = self.attempt.scheduler.survey_guests().await?;
            self.back_up_listed(&listed).await?;
        }
        self.record_absent(&listed).await?;
        let view = member.newest_view().await?;
        let guests = GuestRun::all(&view, id);
        let of_host = |(node, response): &Listed| {
            let (host, error) = (self.attempt.scheduler.host_name(*node), response.as_ref().err()?);
            Some(format!("the guests of {host} cannot be listed: {}", describe(error)))
        };
        let unlisted = Vec::from_iter(listed.iter().filter_map(of_host));
        // A host that cannot be asked may have new guests. They are looked for at the slowest rate of retries.
        let retry = rules::retry(&guests).or((!unlisted.is_empty()).then_some(u32::MAX));
        self.change(|view, records| {
            let all = AllGuests::of(view, id).map(|all| AllGuests { retry, ..all });
            AllGuests::set(view, records, id, all.as_ref());
        })
        .await?;
        match rules::error(&guests).into_iter().chain(unlisted).reduce(|all, next| format!("{all}; {next}")) {
            Some(error) if !self.has_backup => Err(ApiError::new(ErrorKind::Invalid, error, "")),
            error => Ok((self.sent_bytes, error)),
        }
    }

    async fn back_up_listed(&mut self, listed: &[Listed]) -> Result<(), ApiError> {
        let (member, schedule) = (self.attempt.member, &self.attempt.schedule);
        let known = GuestRun::all(&*member.newest_view().await?, schedule.id);
        let mut known: BTreeMap<String, GuestRun> = known.into_iter().map(|run| (run.name.clone(), run)).collect();
        let (mut runs, mut hosts) = (Vec::new(), Vec::new());
        for (node, response) in listed {
            let Ok(Some(names)) = response else { continue };
            hosts.push(*node);
            for name in names.iter().filter(|name| !self.all.excluded.contains(*name)) {
                if self.seen.insert(name.clone()) {
                    runs.push(known.remove(name).unwrap_or_else(|| GuestRun::new(name, self.node(*node))));
                }
            }
        }
        // A guest that keeps failing must not keep a volume that it shares from the others.
        runs.sort_by_key(|run| (!run.is_deferred, run.failures, run.success.map(|attempt| attempt.number)));
        for mut run in runs {
            if !rules::is_due(&member.view(), schedule, &run, self.running.started_millis) {
                self.has_backup = true;
                continue;
            }
            run.is_deferred = false;
            let result = self.back_up(&mut run, hosts.clone()).await;
            if let Err(error) = &result {
                tracing::warn!(schedule = %self.attempt.name, guest = run.name, error = error.message, "cannot back up a guest");
                (run.failures, run.error) = (run.failures.saturating_add(1), Some(message(&describe(error))));
            }
            self.record(&run).await?;
            // If the repository is gone, the other guests would be frozen in vain.
            if result.is_err() {
                attempt::open(self.attempt.scheduler, self.attempt.name, schedule).await?;
            }
        }
        Ok(())
    }

    /// Backs up one guest, and notes in `run` what it has found.
    async fn back_up(&mut self, run: &mut GuestRun, hosts: Vec<Host>) -> Result<(), ApiError> {
        let member = self.attempt.member;
        let (found, namesakes) = self.attempt.scheduler.search(hosts, &run.name, Detail::Any, &[]).await?;
        let guest = &found.guest;
        run.node = self.node(found.node);
        guest.check_unlocked()?;
        let disks = guest.volumes.iter().map(|volume| (volume.target.as_str(), volume.id));
        let (volumes, unusable) = rules::usable(&member.view(), disks);
        let omissions = guest.omissions().into_iter().chain(unusable).take(OMISSIONS_MAX);
        run.omissions = omissions.map(|text| message(&text)).collect();
        if volumes.is_empty() {
            // Volumes that were only renamed stay recorded, so they keep their snapshots as the next base.
            if let Some(fault) = guest.naming_fault(&[]) {
                return Err(fault);
            }
            (run.volumes, run.failures, run.error, run.has_tpm) = (volumes, 0, None, false);
            return Ok(());
        }
        (run.volumes, run.has_tpm) = (volumes, guest.has_tpm);
        // A volume has one snapshot in each attempt, and this guest needs one of its own instant.
        run.is_deferred = !self.taken.is_disjoint(&run.volumes);
        if run.is_deferred {
            return Ok(());
        }
        self.taken.extend(&run.volumes);
        self.record(run).await?;
        let alone = Attempt { schedule: rules::alone(&self.attempt.schedule, run), ..self.attempt.clone() };
        self.sent_bytes += alone.complete_interrupted().await?;
        let group = alone.own_group(&member.view())?;
        let scheduled = ScheduledGuest { domain: run.name.clone(), freeze: self.all.freeze };
        let stored = alone.store_guest(&scheduled, &found, &group).await?;
        self.sent_bytes += stored.sent_bytes;
        let fault = match stored {
            StoredGuest { has_record: false, fault: Some(fault), .. } => return Err(fault),
            StoredGuest { fault, .. } => fault.or_else(|| self.other_guest(&found, &namesakes)),
        };
        self.has_backup = true;
        (run.success, run.failures) = (Some(self.running), 0);
        run.error = fault.map(|fault| message(&format!("it was backed up, but {}", describe(&fault))));
        Ok(())
    }

    /// libvirt's names are unique only on one host, but backups know a guest by its name.
    fn other_guest(&self, found: &Found, namesakes: &[Found]) -> Option<ApiError> {
        let own = &found.guest.volumes;
        let has_other_volumes = |other: &&Found| {
            let volumes = &other.guest.volumes;
            !volumes.is_empty() && volumes.iter().all(|volume| own.iter().all(|it| it.id != volume.id))
        };
        let host = self.attempt.scheduler.host_name(namesakes.iter().find(has_other_volumes)?.node);
        let text = format!("another guest with this name, on {host}, was not");
        Some(ApiError::new(ErrorKind::Exists, text, "rename that one with `virsh domrename`, or undefine it"))
    }

    /// A guest that no host has listed is gone only if its own host has responded. Its backups stay.
    async fn record_absent(&self, listed: &[Listed]) -> Result<(), ApiError> {
        let (member, schedule) = (self.attempt.member, &self.attempt.schedule);
        let view = member.newest_view().await?;
        for mut run in GuestRun::all(&view, schedule.id).into_iter().filter(|run| !self.seen.contains(&run.name)) {
            let is_host = |node: Host| node.map_or(member.is(run.node), |node| node == run.node);
            if view.node(run.node).is_none() || listed.iter().any(|(node, it)| is_host(*node) && it.is_ok()) {
                tracing::info!(schedule = %self.attempt.name, guest = run.name, "a guest is gone; its backups are kept");
                self.change(|view, records| run.remove(view, records, schedule.id)).await?;
            } else if (run.failures > 0 || !run.volumes.is_empty())
                && rules::is_due(&view, schedule, &run, self.running.started_millis)
            {
                run.error = Some(format!("its host {} does not respond", node_name(&view, run.node)));
                (run.failures, run.is_deferred) = (run.failures.saturating_add(1), false);
                self.record(&run).await?;
            }
        }
        Ok(())
    }

    fn node(&self, host: Host) -> NodeId {
        host.unwrap_or(self.running.node)
    }

    async fn record(&self, run: &GuestRun) -> Result<(), ApiError> {
        self.change(|view, records| run.put(view, records, self.attempt.schedule.id)).await
    }

    /// Changes records, unless the attempt was replaced.
    async fn change(&self, change: impl Fn(&MetaState, &mut Transaction) + Send + Sync) -> Result<(), ApiError> {
        let changed = self.attempt.member.transact(|view, records| {
            self.attempt.is_current(view).ok_or(MetaError::Outdated)?;
            change(view, records);
            Ok(())
        });
        Ok(changed.await?)
    }
}
