//! What this process knows about the redundancy of the volumes that it has served. A finding is valid until another process takes
//! the volume over ([`xsan_cluster::redundancy`]). Findings are saved in a file, so that a restart does not check all volumes again.
#![allow(
    clippy::disallowed_methods,
    reason = "the file is a cache: if it is lost or torn, idle volumes are checked again"
)]

use super::loss_check::Blocks;
use super::{Attached, VolumeManager};
use lsm_block::VolumeStatus;
use lsm_block::store::Revisions;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_cluster::report::{Asked, Fault, Finding, Protection, Silent, layout, space};
use xsan_env::{Env, Mutex};
use xsan_placement::PgTable;
use xsan_types::{DeviceId, Epoch, ErrorKind, Generation, PgId, PoolId, VolumeId};

/// Name of the file in a node's directory.
const FILE: &str = "findings.json";
/// A larger file is ignored.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The delay before new findings are saved: a host that starts has new ones for many volumes.
const WRITTEN_AFTER: Duration = Duration::from_secs(10);
/// How long a finding still counts after the next check is due, so that a healthy cluster never has unchecked volumes.
const GRACE_MILLIS: u64 = 24 * 3600 * 1000;
/// Most combinations of devices in a finding's gaps. More are not reported, which keeps reports small.
const GAPS_MAX: usize = 32;
/// Most placement groups in a finding. Nearly every move affects a volume that has more.
const GROUPS_MAX: usize = 32;

/// The findings of this process.
pub struct Findings {
    env: Env,
    /// How often the devices are checked.
    valid_for: Duration,
    /// The findings of volumes that were closed, or could not be opened.
    last: Mutex<BTreeMap<VolumeId, Finding>>,
    /// The layout of each pool, and the epoch since which it applies.
    layouts: Mutex<BTreeMap<PoolId, Asked>>,
    /// The tables from which those layouts were computed.
    tables: Mutex<BTreeMap<PoolId, Arc<PgTable>>>,
    /// Notified when there is something to save.
    changed: Notify,
    /// A retained finding has changed since the last heartbeat.
    is_active: AtomicBool,
    /// The map that findings were last renewed for, and what a finding of each pool needed to be valid under it.
    renewed: Mutex<(Epoch, BTreeMap<PoolId, Asked>)>,
}

impl VolumeManager {
    /// Saves new findings in `dir`, so that they survive a power failure. Runs until it is aborted.
    pub(crate) async fn save_findings(self, dir: PathBuf) {
        let env = &self.0.env;
        loop {
            self.findings().changed.notified().await;
            env.sleep(WRITTEN_AFTER).await;
            let (volumes, dir) = (self.clone(), dir.clone());
            env.blocking(move || volumes.findings().save(&dir, &volumes.view())).await;
        }
    }
}

/// The fault of a volume that has segments which cannot be repaired.
fn partial_loss(attached: &Attached, status: &VolumeStatus) -> Fault {
    let blocks = attached.blocks_in_lost_segments(status);
    Fault {
        is_lost: true,
        is_unconfirmed: blocks != Blocks::Unreadable,
        why: blocks.describe(&attached.name(), status),
    }
}

/// See [`Finding::groups`].
fn groups(attached: &Attached) -> Option<BTreeSet<u32>> {
    let (pool, segments) = (attached.pool(), attached.volume.index().segments());
    let own = segments.iter().map(|record| record.sealed.name).filter(|name| name.volume == attached.id);
    let groups: BTreeSet<u32> =
        own.map(|name| (name.pg.pool == pool).then_some(name.pg.index)).collect::<Option<_>>()?;
    (groups.len() <= GROUPS_MAX).then_some(groups)
}

impl Findings {
    /// Has no findings yet. After `valid_for`, a volume must be checked again.
    pub fn new(env: &Env, valid_for: Duration) -> Self {
        Self {
            env: env.clone(),
            valid_for,
            last: Mutex::default(),
            layouts: Mutex::default(),
            tables: Mutex::default(),
            changed: Notify::new(),
            is_active: AtomicBool::new(false),
            renewed: Mutex::default(),
        }
    }

    /// Must be called with every new map, before the pools use it.
    pub fn follow(&self, view: &MetaState) {
        let mut layouts = self.layouts.lock();
        layouts.retain(|id, _| view.pools.contains_key(id));
        *self.tables.lock() = view.pools.values().map(|pool| (pool.id, Arc::clone(&pool.table))).collect();
        for pool in view.pools.values() {
            let now = Asked { epoch: view.epoch, layout: layout(view, pool) };
            let known = layouts.entry(pool.id).or_insert(now);
            if known.layout != now.layout {
                *known = now;
            }
        }
    }

    /// Keeps the findings of healthy idle volumes valid under a new map that changes none of their groups
    /// (docs/design/placement.md#partial-checks).
    pub(crate) fn renew(&self, view: &MetaState, revisions: &Revisions) {
        let mut renewed = self.renewed.lock();
        if renewed.0 == view.epoch {
            return;
        }
        let valid = |pool: &raft_meta::Pool| (pool.id, Asked { epoch: pool.map_epoch, layout: layout(view, pool) });
        let (since, before) = std::mem::replace(&mut *renewed, (view.epoch, view.pools.values().map(valid).collect()));
        // Only an owner can delete the orphans on a returning device.
        let now: BTreeMap<_, _> = renewed.1.iter().filter(|(pool, _)| !view.has_return(**pool)).collect();
        let renewal = |finding: &Finding| {
            let pool = view.volume(finding.volume).filter(|it| !view.leaving.contains_key(&it.id))?.pool;
            let (asked, needed) = (finding.asked?, before.get(&pool)?);
            let is_untouched = |&index: &u32| {
                let group = revisions.group(PgId { pool, index });
                group.is_some_and(|group| group.changed_in <= since && group.sources.is_empty())
            };
            let was_valid = asked.layout == needed.layout && (needed.epoch..=since).contains(&asked.epoch);
            let is_healthy = finding.lacks.is_empty() && finding.silent.is_none() && finding.fault.is_none();
            let layout = now.get(&pool)?.layout;
            (was_valid && is_healthy && finding.groups.as_ref()?.iter().all(is_untouched))
                .then_some(Asked { epoch: view.epoch, layout })
        };
        for finding in self.last.lock().values_mut() {
            if let Some(asked) = renewal(finding) {
                finding.asked = Some(asked);
                self.note_change();
            }
        }
    }

    fn note_change(&self) {
        self.is_active.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    /// Whether a retained finding has changed since the last call.
    pub(super) fn take_activity(&self) -> bool {
        self.is_active.swap(false, Ordering::AcqRel)
    }

    /// The finding of a volume that is attached, or was until now (`is_last`).
    pub fn of(&self, attached: &Attached, is_last: bool) -> Finding {
        let view = attached.meta.view();
        let pools = view.volume(attached.id).map_or_else(|| vec![attached.pool()], |it| view.pools_of(it).collect());
        let layouts = self.layouts.lock();
        let since = Asked::of_all(pools.iter().map(|pool| layouts.get(pool).copied()));
        drop(layouts);
        let since = since.unwrap_or(Asked { epoch: Epoch(u64::MAX), layout: 0 });
        let asked = attached.volume.lacks(since.epoch);
        let status = attached.volume.status();
        let (epoch, devices) = attached.volume.asked_last();
        let lost = (status.segments_lost > 0).then(|| partial_loss(attached, &status));
        let protection = Protection::of(attached.store.protection(), &status, asked.is_some());
        if protection.unprotected > 0 {
            attached.renew_waiver();
        }
        Finding {
            volume: attached.id,
            generation: status.generation,
            protection: Protection {
                is_waiting: protection.is_waiting || attached.awaits_devices(),
                stand_in_bytes: attached.store.stand_in_bytes(),
                single_copy_bytes: asked
                    .is_some()
                    .then(|| if status.segments_with_holes > 0 { attached.store.single_copy_bytes() } else { 0 }),
                ..protection
            },
            asked: asked.as_ref().map(|&(epoch, _)| Asked { epoch, ..since }),
            lacks: asked.map(|(_, lacks)| lacks).unwrap_or_default(),
            silent: (!devices.is_empty()).then_some(Silent { epoch, devices }),
            noted_millis: None,
            is_last,
            space: Some(space(&status).with_unclassified(&attached.volume, status.size)),
            fault: lost,
            has_filled_all: !status.unchecked && status.segments_with_holes <= status.segments_lost,
            gaps: self.gaps(attached),
            groups: is_last.then(|| groups(attached)).flatten(),
        }
    }

    fn gaps(&self, attached: &Attached) -> Option<BTreeSet<BTreeSet<DeviceId>>> {
        let (missing, tables) = (attached.volume.index().missing(), self.tables.lock());
        let mut groups: BTreeMap<PgId, BTreeSet<DeviceId>> = BTreeMap::new();
        for (pg, index) in missing {
            let group = tables.get(&pg.pool)?.positions.get(pg.index as usize)?;
            groups.entry(pg).or_default().extend(*group.get(usize::from(index.0))?);
        }
        Some(groups.into_values().collect::<BTreeSet<_>>()).filter(|gaps| gaps.len() <= GAPS_MAX)
    }

    /// Retains the finding of a closed volume, made by this process or another.
    pub fn note(&self, mut finding: Finding) {
        let mut last = self.last.lock();
        let known = last.get(&finding.volume);
        if known.is_none_or(|known| finding.replaces(known)) {
            let known =
                known.filter(|known| known.generation == finding.generation).and_then(|known| known.noted_millis);
            finding.noted_millis = finding.noted_millis.or(known).or_else(|| Some(self.env.wall_millis()));
            let before = last.insert(finding.volume, finding.clone());
            if before.as_ref() != Some(&finding) {
                self.note_change();
            }
        }
    }

    /// Records that a volume could not be opened.
    pub fn note_fault(&self, volume: VolumeId, generation: Generation, kind: ErrorKind, why: String) {
        let fault = Some(Fault { is_lost: kind == ErrorKind::Corrupt, is_unconfirmed: false, why });
        self.note(Finding { volume, generation, fault, ..Finding::default() });
    }

    /// The retained findings that are still valid.
    pub fn retained(&self, view: &MetaState) -> Vec<Finding> {
        let mut last = self.last.lock();
        last.retain(|_, finding| !finding.is_outdated(view));
        for finding in last.values_mut().filter(|finding| self.has_expired(finding)) {
            // Its space usage remains valid.
            (finding.asked, finding.silent) = (None, None);
        }
        last.values().cloned().collect()
    }

    /// As [`Findings::retained`], for one volume.
    pub fn retained_of(&self, view: &MetaState, volume: VolumeId) -> Option<Finding> {
        let finding = self.last.lock().get(&volume).filter(|finding| !finding.is_outdated(view))?.clone();
        Some(if self.has_expired(&finding) { Finding { asked: None, silent: None, ..finding } } else { finding })
    }

    /// A volume with a fault is reopened after a backoff instead. If its finding expired meanwhile, a rebuild might never see all
    /// volumes checked at the same time.
    fn has_expired(&self, finding: &Finding) -> bool {
        finding.fault.is_none() && finding.noted_millis < Some(self.due_before_millis().saturating_sub(GRACE_MILLIS))
    }

    /// Volumes with older findings are due for their periodic check.
    pub fn due_before_millis(&self) -> u64 {
        self.env.wall_millis().saturating_sub(self.valid_for.as_millis() as u64)
    }

    /// Loads the findings that the previous process saved. Without them, idle volumes are checked again.
    pub fn load(&self, dir: &Path) {
        let text = xsan_env::input::read(dir.join(FILE), FILE_BYTES_MAX).unwrap_or_default();
        serde_json::from_slice::<Vec<Finding>>(&text).into_iter().flatten().for_each(|finding| self.note(finding));
    }

    /// Saves the retained findings.
    pub fn save(&self, dir: &Path, view: &MetaState) {
        let retained = self.retained(view);
        let written = serde_json::to_vec(&retained).map(|text| std::fs::write(dir.join(FILE), text));
        if !matches!(written, Ok(Ok(()))) {
            tracing::warn!(
                ?written,
                "cannot save the state of idle volumes; they will be checked again after the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_env::os::OsRuntime;

    #[tokio::test]
    async fn what_was_known_of_an_idle_volume_grows_old_and_what_it_takes_does_not() {
        let ((state, volume), env) = ((crate::testing::cluster(1, "replica(1)"), VolumeId(1)), OsRuntime::current());
        let (minute, now) = (60_000, env.wall_millis());
        let findings = Findings::new(&env, Duration::from_millis(10 * minute));
        let (asked, space) = (Some(Asked { epoch: Epoch(3), layout: 1 }), Some(Default::default()));
        let finding =
            |noted_millis| Finding { volume, asked, noted_millis, is_last: true, space, ..Finding::default() };
        let reported = |noted_millis| {
            findings.note(finding(noted_millis));
            findings.retained(&state).pop().expect("a last word")
        };
        assert!(reported(None).asked.is_some(), "noted now");
        assert!(findings.due_before_millis() > now - 11 * minute);
        assert!(reported(Some(now - 11 * minute)).asked.is_some(), "it counts until the due check has run");
        let old = reported(Some(now - GRACE_MILLIS - 11 * minute));
        assert_eq!((old.asked, old.space), (None, Some(Default::default())));
        let fault = Some(Fault { is_lost: true, ..Fault::default() });
        findings.note(Finding { fault, ..finding(Some(now - GRACE_MILLIS - 11 * minute)) });
        assert!(findings.retained(&state)[0].asked.is_some(), "the backoff decides when it is checked again");
    }

    #[tokio::test]
    async fn a_finding_is_renewed_only_while_no_map_changes_its_groups() {
        let (mut state, volume) = (crate::testing::cluster(1, "replica(1)"), VolumeId(1));
        let findings = Findings::new(&OsRuntime::current(), Duration::from_secs(3600));
        let asked = Some(Asked { epoch: state.epoch, layout: layout(&state, &state.pools[&PoolId(1)]) });
        findings.note(Finding { volume, asked, is_last: true, groups: Some([0].into()), ..Finding::default() });
        let mut changed_in = [state.epoch; 2];
        findings.renew(&state, &Revisions::default());
        let is_renewed = [1, 0, 1].map(|group| {
            state.epoch = state.epoch.next();
            changed_in[group] = state.epoch;
            state.pools.values_mut().for_each(|pool| pool.map_epoch = changed_in[group]);
            let group = |changed_in| lsm_block::store::GroupRevision { changed_in, targets: vec![], sources: vec![] };
            let groups = [(PoolId(1), changed_in.map(group).into())].into();
            findings.renew(&state, &Revisions { groups, ..Revisions::default() });
            findings.retained(&state)[0].asked.is_some_and(|asked| asked.epoch == state.epoch)
        });
        assert_eq!(is_renewed, [true, false, false]);
    }
}
