//! What every new volume gets, whether it is empty, a clone or restored: its pool, policy, labels and default grants.

use crate::cluster::Cluster;
use crate::commit::{commit, prepare, preview};
use crate::handler::{find_policy, find_volume};
use crate::{jobs, labels, objects, pools, tenants};
use lsm_block::volume::SIZE_MAX;
use raft_meta::options::Target;
use raft_meta::{
    Batch, Command, Creation, MetaError, MetaState, NEW_VOLUME, Name, NewObject, Outcome, ReservedSize, Transaction,
    Volume,
};
use xsan_access::copies::Audience;
use xsan_access::defaults::{self, Content};
use xsan_api::{ApiError, Caller, ErrorCode, Grant, Labels, Role, VolumeSummary, command};
use xsan_cluster::{ClusterError, refused};
use xsan_https::guard;
use xsan_types::{BLOCK_BYTES, ErrorKind, PoolId, VolumeId, format_bytes};

/// Rounds a size up to blocks. The metadata accepts larger sizes than a host can serve.
pub(crate) fn volume_bytes(asked: u64) -> Result<u64, ClusterError> {
    let sizes = BLOCK_BYTES..=SIZE_MAX;
    let size = asked.checked_next_multiple_of(BLOCK_BYTES).filter(|size| sizes.contains(size));
    let range =
        || format!("the size of a volume must be between {} and {}", format_bytes(BLOCK_BYTES), format_bytes(SIZE_MAX));
    size.ok_or_else(|| ClusterError::Invalid(range()))
}

/// The pool of a new volume. `inherited` is that of a clone's parent.
pub(crate) fn pool(
    view: &MetaState,
    caller: &Caller,
    asked: Option<&str>,
    policy: Option<&str>,
    inherited: Option<PoolId>,
) -> Result<PoolId, ClusterError> {
    if view.pools.is_empty() {
        let next_step = format!("create a pool first: `{}`", pools::first_pool_command(view));
        return Err(refused(ErrorKind::NotFound, "the cluster has no pool yet, and a volume needs one", next_step));
    }
    match (asked, tenants::of(view, caller)?) {
        (Some(name), _) => tenants::usable_pool(view, caller, name),
        (None, None) => {
            let pool = inherited.or_else(|| view.pool_selected_by(policy?)).or_else(|| Some(view.default_pool()?.id));
            let message = "the default pool has no redundancy, so a disk failure would lose the volume";
            let next_step = "name a pool with --pool; `xsan pool list` shows them";
            Ok(pool.ok_or_else(|| ApiError::new(ErrorKind::Invalid, message, next_step))?)
        }
        (None, Some(tenant)) => {
            let mut pools = inherited.iter().chain(&tenant.pools).copied();
            let usable = pools.find(|pool| tenant.pools.contains(pool) && view.pools.contains_key(pool));
            let next_step = format!("an admin can run `{}`", command!("tenant set {} --pool POOL", tenant.name()));
            Ok(usable.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the tenant has no pool", &next_step))?)
        }
    }
}

/// The policy of a new volume. A tenant cannot choose one, because policies hold its I/O limits and reservations.
pub(crate) fn policy(view: &MetaState, caller: &Caller, asked: Option<&str>) -> Result<Option<Name>, ClusterError> {
    let own = tenants::of(view, caller)?.and_then(|tenant| tenant.policy);
    match asked.filter(|asked| own.as_ref().is_none_or(|own| own.as_str() != *asked)) {
        None => Ok(own),
        Some(asked) => {
            guard::refuse_tenant(caller, "choose a policy")?;
            find_policy(view, asked).map(Some)
        }
    }
}

/// Counts a new size against the space reservation of a volume and the quota of a tenant, while
/// `change` has the volume's owner apply it.
pub(crate) async fn with_reserved_size<T>(
    cluster: &dyn Cluster,
    caller: &Caller,
    volume: VolumeId,
    size: u64,
    change: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let view = cluster.view();

    let (mut records, volume) = (Transaction::default(), Some(volume));
    if caller.tenant.is_none() {
        view.records::<ReservedSize>(volume).for_each(|(name, _)| records.delete::<ReservedSize>(&view, volume, name));
        if !view.has_space_reservations() {
            prepare(cluster, records.into()).await?;
            return change.await;
        }
    }
    // Each request has its own record, so that it cannot release the size of a concurrent one.
    let name = format!("{:x}", cluster.env().random());
    records.put(&view, volume, &name, &ReservedSize(size));
    prepare(cluster, records.into()).await?;
    let result = change.await;
    let (view, mut records) = (cluster.view(), Transaction::default());
    records.delete::<ReservedSize>(&view, volume, &name);
    // The unnamed record has the largest size that an owner may still apply after its request has failed.
    if view.record(volume, "")?.is_none_or(|ReservedSize(unsettled)| unsettled <= size) {
        match &result {
            Ok(_) => records.delete::<ReservedSize>(&view, volume, ""),
            Err(error) if error.kind() == ErrorKind::Unavailable => records.put(&view, volume, "", &ReservedSize(size)),
            Err(_) => {}
        }
    }
    if let Err(error) = prepare(cluster, records.into()).await {
        tracing::info!(%error, "cannot release a reserved size");
    }
    result
}

/// The content of a restored volume. If neither the cluster nor the backup knows who could open the original, only an admin
/// may open the copy to the hosts.
pub(crate) fn restored(
    view: &MetaState,
    caller: &Caller,
    original: Option<VolumeId>,
    was_restricted: Option<bool>,
) -> Content {
    Content::Copy(Audience::of_backup(view, original, was_restricted.unwrap_or(caller.role != Role::Admin)))
}

/// A volume that is to be created.
pub(crate) struct NewVolume {
    pub creation: Creation,
    pub content: Content,
    /// Those that the request adds to the default grants.
    pub grants: Vec<Grant>,
    pub labels: Labels,
    /// The ID of the backup that is restored to it.
    pub backup: Option<String>,
    /// The volume of which that is a backup.
    pub original: Option<VolumeId>,
}

impl NewVolume {
    pub fn new(creation: Creation, content: Content, labels: Labels) -> Self {
        Self { creation, content, grants: Vec::new(), labels, backup: None, original: None }
    }

    /// The volume as it would be, and the records to create with it.
    pub fn plan(&self, view: &MetaState) -> Result<(VolumeSummary, Transaction), ClusterError> {
        labels::check(&self.labels)?;
        let name = self.creation.name.as_str();
        if let Some(existing) = view.volume_named(name) {
            let error = ClusterError::VolumeExists(name.to_owned());
            let is_same = self.describes(view, existing.id).unwrap_or(false);
            return Err(if is_same { error } else { error.with_code(ErrorCode::ExistsWithOtherParameters) });
        }
        let (after, mut records) = (preview(view, &self.creation.clone().into())?, Transaction::default());
        let volume = find_volume(&after, name)?;
        let policy = after.policy_of(volume.id).map(|(policy, _)| Target::Policy(policy.clone()));
        let pool = Target::Pool(after.pool_of_policy(volume.id).unwrap_or(volume.pool));
        let targets: Vec<Target> = policy.into_iter().chain([pool]).collect();
        defaults::apply(view, &mut records, name, &targets, &self.content, &self.grants)?;
        labels::put(view, &mut records, NEW_VOLUME, None, self.labels.clone());
        self.original.inspect(|original| xsan_cluster::guests::RestoredFrom(*original).put(view, &mut records));
        Ok((VolumeSummary { labels: self.labels.clone(), ..objects::volume(&after, volume) }, records))
    }

    /// Whether creating it in place of `existing` would give the same volume.
    fn describes(&self, view: &MetaState, existing: VolumeId) -> Option<bool> {
        // The trash frees its name, its address and its reservation.
        let removal = raft_meta::TrashCommand::Put { volume: existing, now_millis: 0, seconds: 0 };
        let steps: [Command; 2] = [removal.into(), self.creation.clone().into()];
        let after = preview(view, &Batch::from_iter(steps).into()).ok()?;
        let (old, new) = (view.volume(existing)?, after.volume_named(self.creation.name.as_str())?);
        let settings = |view: &MetaState, volume: &Volume| {
            let summary = objects::volume(view, volume);
            let pool = view.pool_of_policy(volume.id).unwrap_or(volume.pool);
            // The earlier restore may have finished.
            let incomplete = summary.incomplete && self.backup.is_none();
            (
                VolumeSummary {
                    id: 0,
                    incomplete,
                    snapshots: 0,
                    pool: String::new(),
                    labels: Labels::default(),
                    ..summary
                },
                pool,
                volume.ack,
            )
        };
        let has_source = match &self.creation.object {
            NewObject::Clone { volume, snapshot, .. } => {
                let root = view.snapshot_named(*volume, snapshot.as_str())?.0.segment.number;
                view.clones_of(raft_meta::PinId { volume: *volume, root }).any(|clone| clone == existing)
                    && view.parents_of(existing).eq(after.parents_of(new.id))
            }
            _ => self.backup == jobs::restored_backup(view, existing),
        };
        Some(
            has_source
                && settings(view, old) == settings(&after, new)
                && self.labels == view.labels(existing, None).into(),
        )
    }

    pub async fn create(&self, cluster: &dyn Cluster) -> Result<VolumeSummary, ClusterError> {
        let (summary, records) = self.plan(&cluster.view())?;
        let steps: [Command; 2] = [self.creation.clone().into(), records.into()];
        match commit(cluster, Batch::from_iter(steps), &summary).await {
            Ok(Outcome::Volume(id)) => Ok(VolumeSummary { id: id.0, ..summary }),
            Ok(_) => Ok(summary),
            // A concurrent request came first.
            Err(error @ ClusterError::Meta(MetaError::NameTaken)) => self.plan(&cluster.view()).and(Err(error)),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{SIZE_MAX, volume_bytes};

    #[test]
    fn a_volume_that_could_not_be_served_is_not_made() {
        assert_eq!(volume_bytes(5000).expect("a size"), 8192);
        assert_eq!(volume_bytes(SIZE_MAX).expect("a size"), SIZE_MAX);
        for asked in [0, SIZE_MAX + 1, u64::MAX] {
            let error = volume_bytes(asked).expect_err("refused").to_string();
            assert_eq!(error, "the size of a volume must be between 4 KiB and 1048576 TiB");
        }
    }
}
