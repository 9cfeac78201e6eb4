//! Repairs idle volumes (docs/design/placement.md#idle-volumes): the leader opens a few at a time, lets their engines find and rebuild
//! missing shards, and closes them again. Nothing is opened while all volumes are known to be healthy.

use super::{Leader, absence, cached_reports, rebalance, report_versions};
use raft_meta::raft::Status;
use raft_meta::{Consensus, ReplicaId};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::changes::Cursor;
use xsan_cluster::error::ClusterError;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Detail, Finding, PlainData, Versions, space};
use xsan_control::repair::{
    BUSY_INTERVAL, INTERVAL_MIN, Ownership, RepairProgress, RepairQueue, STALL_TIMEOUT, SilentNodes, candidates_in,
    check_spacing, is_unused, silent, wants_owner,
};
use xsan_env::Mutex;
use xsan_serving::volumes::{Attached, VolumeManager};
use xsan_types::{ErrorKind, VolumeId};

/// The interval of checks in a quiet cluster: idle volumes become due by time alone.
const QUIET_INTERVAL: Duration = Duration::from_secs(3600);
/// How often the progress of an open volume is checked.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How long devices may take to list their shards of a volume.
const ASKED_WITHIN: Duration = Duration::from_secs(600);

/// Waits until this process leads, and returns its replica; `None` when the metadata shuts down.
async fn wait_until_leader(process: &dyn Leader) -> Option<ReplicaId> {
    process.group().status().wait_for(Status::leads).await.ok()?.leader
}

/// Repairs idle volumes while this process leads. Runs until it is aborted.
pub async fn run(process: Arc<dyn Leader>) {
    let mut applied = process.group().subscribe();
    let queue = Arc::new(Mutex::new(RepairQueue::default()));
    let mut silence = SilentNodes::default();
    let mut cursor = Cursor::default();
    while let Some(leader) = wait_until_leader(&*process).await {
        applied.borrow_and_update();
        cursor.advance(&process.group().view());
        let Checked { repeats, has_new_limits, versions } = check(&*process, &queue, &mut silence).await;
        let now = process.env().now();
        for entry in std::iter::from_fn(|| queue.lock().next(now)) {
            let work = work(Arc::clone(&process), Arc::clone(&queue), entry, leader);
            drop(process.env().spawn("idle repair", work));
        }
        let due = queue.lock().next_look(now);
        // The check may have used outdated copies of the reports, and no change of the metadata need follow.
        let pause = due.unwrap_or(if repeats || versions.is_some() { BUSY_INTERVAL } else { QUIET_INTERVAL });
        // Guests may be waiting for their next allowance.
        let pause = if has_new_limits { pause.min(INTERVAL_MIN) } else { pause };
        let versions = versions.filter(|_| due.is_none());
        let changed = async {
            while applied.changed().await.is_ok() {
                let view = process.group().view();
                let is_led_by_same = process.group().status().borrow().leader == Some(leader);
                if !is_led_by_same
                    || !cursor.advance(&view).is_some_and(|ids| ids.iter().all(|id| is_unused(&view, *id)))
                {
                    break;
                }
            }
            process.env().sleep(INTERVAL_MIN).await;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = process.memory().space.awaited.notified() => {}
            () = wait_for_reports(&*process, pause, versions) => {}
        }
        let spacing = check_spacing(&process.group().view());
        process.env().sleep(now.after(spacing).since(process.env().now())).await;
    }
}

/// Waits for `pause`, and again while the reports have these `versions`, up to [`QUIET_INTERVAL`].
async fn wait_for_reports(process: &dyn Leader, pause: Duration, versions: Option<Versions>) {
    let (env, began) = (process.env(), process.env().now());
    loop {
        env.sleep(pause).await;
        let is_same = versions.is_some() && report_versions(process, &process.group().view()) == versions;
        if !is_same || env.now().since(began) >= QUIET_INTERVAL {
            return;
        }
        process.volumes().growths().repeat(env.now());
    }
}

/// When to check again.
struct Checked {
    /// Soon: a volume is served, or something else can change while the metadata does not.
    repeats: bool,
    /// The free space of a pool with a rebuild reserve has changed.
    has_new_limits: bool,
    /// While the reports have these versions and the metadata does not change, another check would find the same.
    versions: Option<Versions>,
}

/// Collects reports and updates the queue.
async fn check(process: &dyn Leader, queue: &Mutex<RepairQueue>, silence: &mut SilentNodes) -> Checked {
    let view = process.group().view();
    let versions = report_versions(process, &view);
    let reports = cached_reports(process, &view, Detail::All).await;
    absence::update(process, &view, &reports).await;
    let steps = view.policy_steps();
    for step in &steps {
        if let Err(error) = process.propose(step.clone()).await {
            tracing::info!(?step, %error, "cannot apply a policy to a volume yet; will retry");
        }
    }
    let since = rebalance::rebuilds(process, &view, &reports).since();
    let now = process.env().now();
    let silent = silent(&view, &reports);
    silence.learn(now, &silent);
    silence.is_awaited =
        view.pools.keys().any(|pool| process.memory().space.spaces.lock().round_began(*pool, now).is_some());
    if silence.gives_up_a_server(now, &view) {
        // The version of a cached report does not cover its links.
        silence.hear(now, &process.reports(Arc::clone(&view)).await);
    }
    let findings = reports.all().flat_map(|report| &report.findings).filter(|finding| finding.is_last);
    // The last owner may restart and forget its finding.
    findings.for_each(|finding| process.volumes().findings().note(finding.clone()));
    let mut known = Known::new(&view, reports.all());
    process.volumes().growths().look(now, &view, &known);
    let limits = xsan_cluster::reserve::update(&view, &known);
    let has_new_limits = limits.is_some();
    if let Some(command) = limits
        && let Err(error) = process.propose(command).await
    {
        tracing::info!(%error, "cannot record the limits of pools with a rebuild reserve; will retry");
    }
    since.into_iter().for_each(|(pool, epoch)| known.since(pool, epoch));
    // A returning device still holds deleted shards and needs their space. Only owners know which they are.
    for pool in view.pools.values().filter(|pool| view.has_return(pool.id)) {
        known.since(pool.id, pool.map_epoch);
    }
    known.recheck_before(process.volumes().findings().due_before_millis());
    let mut spaces = process.memory().space.spaces.lock();
    spaces.note_pressure(&view, &known);
    let candidates = match process.volumes().refuse_on_witness() {
        Ok(()) => candidates_in(&spaces, &view, &known, &reports, silence, now, process.env().wall_millis()),
        // It leads for long only while the hosts cannot exchange data, so nothing could be repaired.
        Err(_) => Default::default(),
    };
    spaces.note_queued(&view, candidates.iter().filter(|(_, need)| need.is_awaited).map(|(id, _)| *id).collect(), now);
    drop(spaces);
    queue.lock().set_devices(view.devices.len());
    queue.lock().learn(now, view.epoch, &candidates);
    let any_offline = process.memory().absences.lock().any();
    let is_taking_over = reports.all().any(|report| !report.taking.is_empty());
    let has_work = has_new_limits || !steps.is_empty() || !view.auto_out.is_empty();
    let is_unsettled = any_offline || is_taking_over || !silent.is_empty() || has_work;
    let is_serving = view.live_volumes().any(|volume| volume.register().set.is_some() || known.is_served(volume));
    // Idle data becomes cold by time alone.
    let needs_time = is_unsettled || is_serving && !view.tiers.is_empty();
    Checked { repeats: is_unsettled || is_serving, has_new_limits, versions: versions.filter(|_| !needs_time) }
}

/// Repairs one volume after another, while the queue has due entries and the leader stays the same.
async fn work(
    process: Arc<dyn Leader>,
    queue: Arc<Mutex<RepairQueue>>,
    entry: (VolumeId, Ownership),
    leader: ReplicaId,
) {
    let (mut id, mut seen) = entry;
    loop {
        process.memory().space.spaces.lock().note_opened(id, process.env().now());
        let only_reclaims = queue.lock().only_reclaims(id);
        let outcome = repair_volume(&*process, id, seen, only_reclaims).await;
        process.memory().space.spaces.lock().note_tried(id, outcome.is_err(), process.env().now());
        let made_progress = match outcome {
            Ok(made_progress) => made_progress,
            Err(ClusterError::Closing) => false,
            // A client was faster.
            Err(error) if error.kind() == ErrorKind::Fenced => false,
            Err(error) => {
                tracing::warn!(volume = %id, %error, "cannot check or repair an idle volume");
                false
            }
        };
        let now = process.env().now();
        queue.lock().ended(now, id, made_progress);

        let is_led_by_same = process.group().status().borrow().leader == Some(leader);
        let Some(another) = is_led_by_same.then(|| queue.lock().next(now)).flatten() else { return };
        (id, seen) = another;
    }
}

/// Opens a volume, waits until nothing more can be repaired, and closes it unless a client has connected. Does nothing if its
/// ownership has changed since `seen`. Returns whether data was copied or repaired.
async fn repair_volume(
    process: &dyn Leader,
    id: VolumeId,
    seen: Ownership,
    only_reclaims: bool,
) -> Result<bool, ClusterError> {
    process.group().read_barrier().await?;
    let view = process.group().view();
    if view.volume(id).is_none_or(|volume| Ownership::of(&view, volume) != seen) {
        return Ok(false);
    }
    let (env, volumes) = (process.env(), process.volumes());
    let began = env.now();
    let was_unprotected = volumes.findings().retained_of(&view, id).is_some_and(|it| it.protection.unprotected > 0);
    let attached = volumes.attach_for_repair(id).await?;
    // Freed space counts only from the next checkpoint on.
    let has_tier = view.volume(id).is_some_and(|volume| view.tiers.contains_key(&volume.pool));
    let (mut copied, mut scanned, mut stand_ins, mut progress) = (0, 0, 0, RepairProgress::default());
    let (mut least, mut since, mut filled) = (u64::MAX, began, has_tier || wants_owner(&view, id));
    while attached.is_for_repair() && !attached.volume.status().health.is_final() {
        let status = attached.volume.status();
        let view = volumes.view();
        let is_held = |volume| space(&status).is_held_elsewhere(volume);
        let moves = view.leaving.contains_key(&id) && !view.volume(id).is_some_and(is_held);
        let shortage =
            view.volume(id).and_then(|volume| process.memory().space.spaces.lock().shortage(&view, volume, env.now()));
        let reclaims = space(&status)
            .account
            .zip(shortage)
            .is_some_and(|(account, shortage)| !account.is_stuck && account.has_work(shortage));
        if reclaims {
            attached.volume.reclaim();
        }
        let cleans = (reclaims || !space(&status).is_settled) && status.segments_lost == 0;
        let plain = PlainData::of(&attached.volume).unwrap_or_default();
        let encrypts = view.is_converting(id) && !view.volume(id).is_some_and(|volume| plain.is_held(&view, volume));
        let has_work = status.cooling_bytes > 0 || moves || encrypts || cleans || wants_owner(&view, id);
        let left = status.borrowed_bytes + status.cooling_bytes + status.elsewhere.live_bytes + plain.live_bytes;
        let work_left = if has_work { left } else { 0 };
        let missing = status.segments_with_holes as u64 + work_left;
        let finding = volumes.findings().of(&attached, false);
        // The cleaner begins only when the volume has been open for about that timeout.
        let stall_timeout = if cleans { 2 * STALL_TIMEOUT } else { STALL_TIMEOUT };
        let patience = if finding.asked.is_some() { stall_timeout } else { ASKED_WITHIN };
        filled |= missing > 0;
        // What was copied counts only from the next checkpoint on.
        let now_copied = status.counters.copied_blocks + status.counters.packed_segments;
        let scans = std::mem::replace(&mut scanned, status.counters.scanned_slices) < scanned;
        // Until the stand-ins are complete, or have run out of space again.
        let tolerates = view.pools.get(&attached.pool()).map(|pool| pool.scheme.tolerates());
        let is_exposed = status.segments_with_holes > 0 && finding.protection.survives < tolerates;
        let protects = was_unprotected && is_exposed && finding.protection.unprotected == 0;
        if protects && std::mem::replace(&mut stand_ins, finding.protection.stand_in_bytes) < stand_ins {
            since = env.now();
        }
        let repairs = progress.advances(finding.asked.is_some(), status.segments_with_holes);
        if repairs || scans || missing < least || now_copied > copied {
            (least, copied, since) = (missing.min(least), now_copied, env.now());
        }
        let is_finished = match only_reclaims {
            true => finding.asked.is_some() && !reclaims && view.unneeded_pins(id).is_empty(),
            false => is_done(volumes, &attached, &finding) && !has_work && !protects,
        };
        if is_finished || env.now().since(since) > patience {
            // Otherwise the next owner would look for the missing shards again.
            if filled && let Err(error) = attached.volume.prepare_close().await {
                tracing::info!(volume = attached.name(), %error, "cannot write a checkpoint after repairing an idle volume");
            }
            if attached.volume.status().counters.useful_passes > 0 {
                process.memory().space.spaces.lock().note_reclaimed(&view, id);
            }
            let took = env.now().since(began);
            if volumes.end_repair(id).await? {
                tracing::info!(volume = attached.name(), ?took, filled, "finished background work on an idle volume");
            }
            return Ok(copied > 0 || progress.has_repaired());
        }
        env.sleep(CHECK_EVERY).await;
    }
    Ok(copied > 0 || progress.has_repaired())
}

/// Whether all responding devices hold their shards, except those of lost segments, whose blocks have been checked.
fn is_done(volumes: &VolumeManager, attached: &Attached, finding: &Finding) -> bool {
    let present = volumes.pools().get(attached.pool()).map(|pool| pool.devices()).unwrap_or_default();
    let only_losses_are_left = finding.fault.is_some() && finding.has_filled_all;
    let is_repaired = only_losses_are_left || !finding.lacks.iter().any(|device| present.contains(device));
    finding.asked.is_some() && is_repaired && !attached.is_checking_loss()
}
