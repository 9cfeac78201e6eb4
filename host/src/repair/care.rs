//! Looks after volumes that nobody serves: takes them over a few at a time, has missing parts found and filled, and hands them over again.
//! The process that leads the metadata does it. Nothing is done while everything is known to be whole.

use crate::error::ClusterError;
use crate::events::Watch;
use crate::keeper::Keeper;
use crate::moves;
use crate::repair::absence;
use crate::repair::condition::Known;
use crate::serving::volumes::{Attached, VolumeManager};
use lsm_block::SegmentStore;
use raft_meta::raft::Status;
use raft_meta::{Consensus, ReplicaId};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_cluster::report::{Finding, space};
use xsan_control::repair::{LOOK_AFTER, LOOK_EVERY, PATIENCE, Seen, Silence, Turns, candidates, silent, wants_owner};
use xsan_env::Moment;
use xsan_types::VolumeId;

/// How often they are asked though nothing happens: what was known of idle volumes grows old.
const LOOK_RARELY: Duration = Duration::from_secs(3600);
/// How often it is looked whether a volume is whole that is looked after.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How long devices may take to say what they hold of a volume.
const ASKED_WITHIN: Duration = Duration::from_secs(600);

/// Who leads, once it is this process's duty to look after volumes. Who stands in for an older leader changes with the map. `None`: the
/// metadata ends.
async fn duty(keeper: &dyn Keeper) -> Option<ReplicaId> {
    let (mut status, mut applied) = (keeper.group().status(), keeper.group().subscribe());
    loop {
        let epoch = keeper.group().view().epoch;
        let leader = status.borrow_and_update().leader;
        if let Some(leader) = leader
            && (leader == keeper.group().replica() || keeper.stands_in(leader).await)
        {
            return Some(leader);
        }
        let is_same = |status: &Status| status.leader == leader && keeper.group().view().epoch == epoch;
        while is_same(&status.borrow_and_update()) {
            let changed = tokio::select! {
                biased;
                changed = status.changed() => changed,
                changed = applied.changed() => changed,
            };
            changed.ok()?;
        }
    }
}

/// Looks after volumes until it is aborted, while that is this process's duty.
pub async fn run(keeper: Arc<dyn Keeper>) {
    let mut applied = keeper.group().subscribe();
    let turns = Arc::new(Mutex::new(Turns::default()));
    let (mut watch, mut silence) = (Watch::default(), Silence::default());
    while let Some(leader) = duty(&*keeper).await {
        applied.borrow_and_update();
        let look_soon = look(&*keeper, &turns, &mut watch, &mut silence).await;
        let now = keeper.env().now();
        while let Some(turn) = next(&turns, now) {
            let work = work(Arc::clone(&keeper), Arc::clone(&turns), turn, leader);
            drop(keeper.env().spawn("care", work));
        }
        let due = lock(&turns).next_look(now);
        let pause = due.unwrap_or(if look_soon { LOOK_EVERY } else { LOOK_RARELY });
        if keeper.env().timeout(pause, applied.changed()).await.is_some() {
            keeper.env().sleep(LOOK_AFTER).await;
        }
    }
}

fn lock(turns: &Mutex<Turns>) -> MutexGuard<'_, Turns> {
    turns.lock().unwrap_or_else(PoisonError::into_inner)
}

fn next(turns: &Mutex<Turns>, now: Moment) -> Option<(VolumeId, Seen)> {
    lock(turns).next(now)
}

/// Learns who needs somebody. Answers whether it has to be looked again soon: something is served, or somebody is away.
async fn look(keeper: &dyn Keeper, turns: &Mutex<Turns>, watch: &mut Watch, silence: &mut Silence) -> bool {
    let view = keeper.group().view();
    let reports = keeper.reports(Arc::clone(&view)).await;
    absence::look(keeper, &view, &reports).await;
    for step in view.policy_steps() {
        if let Err(error) = keeper.propose(step.clone()).await {
            tracing::info!(?step, %error, "cannot apply a policy to a volume yet; will retry");
        }
    }
    let since = moves::rebuilt_since(keeper, &view, &reports);
    let now = keeper.env().now();
    silence.learn(now, &silent(&view, &reports));
    let words = reports.all().flat_map(|report| &report.findings).filter(|finding| finding.is_last);
    // Whoever said it may be started again, and have forgotten it.
    words.for_each(|word| keeper.volumes().findings().note(word.clone()));
    let mut known = Known::new(&view, reports.all());
    keeper.tell(watch.news(&view, &known, &reports));
    keeper.volumes().growths().look(now, &view, &known);
    since.into_iter().for_each(|(pool, epoch)| known.since(pool, epoch));
    // A device that returns has what was deleted meanwhile, and needs the room. Only owners know what that is.
    for pool in view.pools.values().filter(|pool| view.has_return(pool.id)) {
        known.since(pool.id, pool.map_epoch);
    }
    let needy = candidates(&view, &known, &reports, silence, now, keeper.env().wall_millis());
    lock(turns).learn(now, view.epoch, &needy);
    let any_away = keeper.memory().absences.lock().unwrap_or_else(PoisonError::into_inner).any();
    any_away || view.volumes.values().any(|volume| !volume.is_deleted() && volume.register().set.is_some())
}

/// Looks after one volume after the other, as long as some wait for their turn and the same process leads.
async fn work(keeper: Arc<dyn Keeper>, turns: Arc<Mutex<Turns>>, turn: (VolumeId, Seen), leader: ReplicaId) {
    let (mut id, mut seen) = turn;
    loop {
        let got_on = match look_after(&*keeper, id, seen).await {
            Ok(got_on) => got_on,
            Err(ClusterError::Closing) => false,
            Err(error) => {
                tracing::warn!(volume = %id, %error, "cannot check or repair an idle volume");
                false
            }
        };
        let now = keeper.env().now();
        lock(&turns).ended(now, id, got_on);
        let is_led_by_same = keeper.group().status().borrow().leader == Some(leader);
        let Some(another) = is_led_by_same.then(|| next(&turns, now)).flatten() else { return };
        (id, seen) = another;
    }
}

/// Takes a volume over, waits until nothing more can be done for it, and hands it over again, unless a client has come meanwhile. Nothing is
/// done if somebody has had it since it was `seen`. Answers whether data was moved for it.
async fn look_after(keeper: &dyn Keeper, id: VolumeId, seen: Seen) -> Result<bool, ClusterError> {
    keeper.group().read_barrier().await?;
    let view = keeper.group().view();
    if view.volume(id).is_none_or(|volume| Seen::of(&view, volume) != seen) {
        return Ok(false);
    }
    let (env, volumes) = (keeper.env(), keeper.volumes());
    let began = env.now();
    let attached = volumes.attach_for_care(id).await?;
    // Room that is given back counts from the next checkpoint on.
    let has_tier = view.volume(id).is_some_and(|volume| view.tiers.contains_key(&volume.pool));
    let mut copied = 0;
    let (mut least, mut since, mut filled) = (u64::MAX, began, has_tier || wants_owner(&view, id));
    while attached.is_in_care() && !attached.volume.status().health.is_final() {
        let status = attached.volume.status();
        let view = volumes.view();
        let is_held = |volume| space(&status).is_held_elsewhere(volume);
        let moves = view.leaving.contains_key(&id) && !view.volume(id).is_some_and(is_held);
        let has_wish = status.cooling_bytes > 0 || moves || wants_owner(&view, id);
        let left = status.borrowed_bytes + status.cooling_bytes + status.elsewhere.live_bytes;
        let wished = if has_wish { left } else { 0 };
        let missing = status.segments_with_holes as u64 + wished;
        let finding = volumes.findings().of(&attached, false);
        let patience = if finding.asked.is_some() { PATIENCE } else { ASKED_WITHIN };
        filled |= missing > 0;
        // What was copied counts only from the next checkpoint on.
        let now_copied = status.counters.copied_blocks;
        if missing < least || now_copied > copied {
            (least, copied, since) = (missing.min(least), now_copied, env.now());
        }
        if (is_done(volumes, &attached, &finding) && !has_wish) || env.now().since(since) > patience {
            // Else the next owner would look for them again.
            if filled && let Err(error) = attached.volume.prepare_close().await {
                tracing::info!(volume = attached.name(), %error, "cannot write a checkpoint after repairing an idle volume");
            }
            let took = env.now().since(began);
            if volumes.end_care(id).await? {
                tracing::info!(volume = attached.name(), ?took, filled, "finished background work on an idle volume");
            }
            return Ok(copied > 0);
        }
        env.sleep(CHECK_EVERY).await;
    }
    Ok(copied > 0)
}

/// Whether all devices that answer have what they should have, but for segments that are lost.
fn is_done(volumes: &VolumeManager, attached: &Attached, finding: &Finding) -> bool {
    let present = volumes.pools().get(attached.pool()).map(|pool| pool.devices()).unwrap_or_default();
    let only_losses_are_left = finding.fault.is_some() && finding.has_filled_all;
    finding.asked.is_some() && (only_losses_are_left || !finding.lacks.iter().any(|device| present.contains(device)))
}
