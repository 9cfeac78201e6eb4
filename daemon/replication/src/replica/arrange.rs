//! Gives a replica the volumes, names, labels and definition of its primary (docs/design/replication.md#members).

use super::Runner;
use crate::protocol::{Offer, OfferedVolume, sanitized};
use crate::records::{
    DEFINITION_BYTES_MAX, Description, Group, Guest, Member, Named, Peer, Point, PointId, VOLUMES_MAX, name_at,
    volume_name,
};
use crate::{Result, definitions, invalid, refused};
use lsm_block::volume::SIZE_MAX;
use raft_meta::options::{ENCRYPT, SPACE_RESERVATION, Target};
use raft_meta::replicated::Replicated;
use raft_meta::{Batch, Command, Creation, Labels, MetaState, NEW_VOLUME, Name, NewObject, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use xsan_access::copies::{Audience, note_primary};
use xsan_access::defaults::{self, Content};
use xsan_api::{ApiError, VolumeTraits, command};
use xsan_cluster::ClusterError;
use xsan_cluster::points::{StateKey, state_volume_name};
use xsan_types::{BLOCK_BYTES, ErrorKind, PoolId, VolumeId};

/// Whether a peer's offer is within all limits. `has` are the points that it was told of.
pub(crate) fn is_valid(offer: &Offer, has: &[PointId]) -> bool {
    let is_valid = |OfferedVolume { name, size, labels, .. }: &OfferedVolume| {
        let has_size = (BLOCK_BYTES..=SIZE_MAX).contains(size) && size.is_multiple_of(BLOCK_BYTES);
        has_size && name.parse::<Name>().is_ok() && xsan_cluster::labels::check(labels).is_ok()
    };
    let is_valid_guest = |Guest { definition, disks }: &Guest| {
        let has_targets = disks.iter().all(|(target, _)| target.replace(['[', ']'], "").parse::<Name>().is_ok());
        definition.len() <= DEFINITION_BYTES_MAX && disks.len() <= VOLUMES_MAX && has_targets
    };
    let (keys, names): (BTreeSet<_>, BTreeSet<_>) = offer.volumes.iter().map(|it| (it.key, &it.name)).unzip();
    (1..=VOLUMES_MAX).contains(&offer.volumes.len())
        && [keys.len(), names.len()] == [offer.volumes.len(); 2]
        && offer.volumes.iter().all(is_valid)
        && offer.guest.iter().all(is_valid_guest)
        && offer.base.is_none_or(|base| has.contains(&base))
        // A point that has arrived is never replaced.
        && (offer.base == Some(offer.point) || !has.contains(&offer.point))
}

fn pool_of(view: &MetaState, peer: &str) -> Result<PoolId> {
    let pool = match Peer::find(view, peer)?.pool {
        Some(pool) => view.pools.get(&pool),
        None => view.default_pool(),
    };
    let next_step = format!("create one, and run `{}`", command!("replication peer set {} --pool POOL", peer));
    pool.map_or_else(
        || invalid("this site has no default pool with redundancy for the replicas", &next_step),
        |pool| Ok(pool.id),
    )
}

/// Whom a replica may still admit, if it is open and its primary has become restricted.
fn restriction(view: &MetaState, offered: &OfferedVolume, replica: VolumeId) -> Option<Audience> {
    Some(Audience::of_other_site(view, offered.grants.as_deref())).filter(|it| it.is_exceeded_by_default(view, replica))
}

/// Gives a replica the settings of its primary. Its reserved space, and a policy that it has, are decided by this site.
fn follow_settings(view: &MetaState, batch: &mut Batch, offered: &OfferedVolume, volume: VolumeId) {
    let (Some(mut wanted), own) = (offered.traits.clone(), VolumeTraits::of(view, volume)) else { return };
    let reservation = SPACE_RESERVATION.definition().name;
    wanted.options.remove(reservation);
    wanted.options.extend(own.options.get(reservation).map(|value| (reservation.to_owned(), *value)));
    let wanted = VolumeTraits { policy: own.policy.or(wanted.policy), notes: own.notes, suspect: None, ..wanted };
    wanted.commands(view, volume).0.into_iter().for_each(|command| batch.push(command));
}

/// The key of a group's state volume. A peer cannot hide any other volume.
fn state_key(group: u64, offered: &OfferedVolume) -> Option<StateKey> {
    offered.state_key.filter(|_| offered.name == state_volume_name(group))
}

/// Frees the name of a member.
pub(super) fn free_name(view: &MetaState, volume: VolumeId) -> Result<Command> {
    let name = format!("{:.40}-old-{}", volume_name(view, volume).unwrap_or_default(), volume.0).parse()?;
    Ok(Command::RenameVolume { volume, name })
}

/// Gives the volumes of a point the names that they had in it, except those that other volumes of this site have taken.
pub(super) fn restore_names(view: &MetaState, group: &Group, point: &Point, batch: &mut Batch) -> Result<()> {
    let is_member = |volume| group.members.values().any(|member| member.volume == volume);
    let holder = |name: &str| view.volume_named(name).map(|volume| volume.id);
    let names = point.pins.values().filter_map(|pin| Some((pin.volume, name_at(view, *pin)?)));
    let wrong: Vec<_> =
        names.filter(|(volume, name)| holder(name).is_none_or(|it| it != *volume && is_member(it))).collect();
    for holder in wrong.iter().filter_map(|(_, name)| holder(name)) {
        batch.push(free_name(view, holder)?);
    }
    for (volume, name) in wrong {
        batch.push(Command::RenameVolume { volume, name: name.parse()? });
    }
    Ok(())
}

impl Runner {
    /// Prepares the volumes of an offer. One that cannot be prepared is omitted, so that the others stay current.
    pub(super) async fn arrange(&self, offer: &Offer) -> Result<()> {
        let mut refused = BTreeMap::new();
        for offered in &offer.volumes {
            let Err(error) = self.arrange_one(offered).await.map_err(ApiError::from) else { continue };
            let is_disk = |it: &&OfferedVolume| it.key != offered.key && it.state_key.is_none();
            let has_others = offer.volumes.iter().filter(is_disk).any(|it| !refused.contains_key(&it.key));
            // Release 0.3.0 would take the point for a complete one.
            if error.retry || !offer.can_compare || !has_others {
                return Err(error.into());
            }
            refused.insert(offered.key, (offered.name.clone(), ClusterError::from(error).into()));
        }
        if refused != self.group()?.marks.refused {
            let noted = self.update(|_, group, _| {
                group.marks.refused.clone_from(&refused);
                Ok(())
            });
            noted.await?;
        }
        Ok(())
    }

    /// Creates or renames a volume, and encrypts and restricts it before it gets any data.
    async fn arrange_one(&self, offered: &OfferedVolume) -> Result<()> {
        if offered.is_omitted {
            return invalid(
                format!("the primary cannot open volume {}", offered.name),
                "at the primary, see `xsan health`",
            );
        }
        let (view, group) = (self.site.member().view(), self.group()?);
        let volume = group.members.get(&offered.key).map(|member| member.volume);
        let must_encrypt = offered.is_encrypted && !volume.is_some_and(|volume| view.encrypts(volume));
        if must_encrypt && let Err(error) = self.site.serving.keys().enable().await {
            let message = format!("volume {} is encrypted, but this site cannot encrypt it: {error}", offered.name);
            return Err(refused(error.kind(), message, error.next_step().unwrap_or_default()));
        }
        let must_restrict = volume.is_some_and(|volume| restriction(&view, offered, volume).is_some());
        if must_encrypt || must_restrict || volume.and_then(|volume| volume_name(&view, volume)) != Some(&offered.name)
        {
            self.update(|view, group, batch| self.provide(view, group, batch, offered)).await?;
        }
        Ok(())
    }

    fn provide(&self, view: &MetaState, group: &mut Group, batch: &mut Batch, offered: &OfferedVolume) -> Result<()> {
        let name: Name = offered.name.parse()?;
        let own = group.members.get(&offered.key).map(|it| it.volume).filter(|it| volume_name(view, *it).is_some());
        match view.volume_named(&offered.name).map(|volume| volume.id).filter(|other| Some(*other) != own) {
            // The primary has deleted or renamed it.
            Some(volume) if group.members.values().any(|member| member.volume == volume) => {
                batch.push(free_name(view, volume)?);
            }
            Some(_) => {
                let message = format!("this site has another volume named {name}, so the replica cannot be created");
                let next_step =
                    format!("rename the one at this site with `{}`", command!("volume rename {} NEW", name));
                return Err(refused(ErrorKind::Exists, message, &next_step));
            }
            None => {}
        }
        let options: raft_meta::options::Changes =
            offered.is_encrypted.then_some((ENCRYPT, Some(1))).into_iter().collect();
        if let Some(volume) = own {
            batch.push(Command::RenameVolume { volume, name });
            view.option_commands(Target::Volume(volume), options).into_iter().for_each(|command| batch.push(command));
            let mut records = Transaction::default();
            restriction(view, offered, volume).iter().try_for_each(|it| it.limit(view, &mut records, volume))?;
            batch.push(records);
            return Ok(());
        }
        let (pool, mut records) = (pool_of(view, &group.peer)?, Transaction::default());
        let object = NewObject::Volume { pool, size: offered.size, ack: None, policy: None, mark: None, address: None };
        batch.push(Creation { name, object, options });
        let grants = offered.is_restricted.then(|| offered.grants.as_deref().unwrap_or_default());
        let content = Content::Copy(Audience::of_other_site(view, grants));
        defaults::apply(view, &mut records, &offered.name, &[Target::Pool(pool)], &content, &[])?;
        let mark = Replicated { group: self.name.clone(), is_replica: true, roots: BTreeSet::new() };
        records.put(view, Some(NEW_VOLUME), "", &mark);
        state_key(group.id, offered).inspect(|key| key.put(view, &mut records, NEW_VOLUME));
        batch.push(records);
        group.members.insert(offered.key, Member { volume: view.next_volume_id(), is_selected: true, is_torn: true });
        Ok(())
    }

    /// The group has the point of `offer` now.
    pub(super) fn follow(&self, view: &MetaState, group: &mut Group, batch: &mut Batch, offer: &Offer) -> Result<()> {
        let mut records = Transaction::default();
        for (key, member) in &mut group.members {
            let offered = offer.volumes.iter().find(|offered| offered.key == *key);
            member.is_selected = offered.is_some();
            if let Some(offered) = offered {
                note_primary(view, &mut records, member.volume, offered.grants.as_deref().unwrap_or_default());
                follow_settings(view, batch, offered, member.volume);
                let key = state_key(group.id, offered).filter(|key| StateKey::of(view, member.volume) != Some(*key));
                key.inspect(|key| key.put(view, &mut records, member.volume));
            }
            let labels = offered
                .map(|it| Labels { description: it.labels.description.clone(), labels: it.labels.labels.clone() });
            if let Some(labels) = labels.filter(|labels| *labels != view.labels(member.volume, None)) {
                records.put(view, Some(member.volume), "", &labels);
            }
        }
        if let Some(guest) = &offer.guest {
            definitions::replace(view, &mut records, (&self.name, group), Some(guest), Some(offer.point))?;
        }
        batch.push(records);
        // Only the first cause is kept, which bounds the record of a long history.
        let omissions =
            offer.omissions.iter().take(1).map(|text| sanitized(text).chars().take(100).collect()).collect();
        group.marks.descriptions.insert(offer.point, Description { omissions, ..Description::default() });
        group.marks.omitted.retain(|key, _| offer.volumes.iter().any(|offered| offered.key == *key));
        // Its own later points are in the snapshots of what has diverged.
        group.points.retain(|point| point.received_millis.is_some() || point.id == offer.point);
        (group.common, group.transfer, group.fault) = (Some(offer.point), None, None);
        group.expire_points(self.site.member().time().confirmed_millis);
        Ok(())
    }
}
