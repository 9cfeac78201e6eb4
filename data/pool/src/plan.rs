//! Which devices carry a journal set, and which placement group a segment gets.

use crate::pool::Pool;
use crate::view::{JournalRank, Link, View};
use lsm_block::store::StoreError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_types::random::first_word;
use xsan_types::{DeviceId, PgId, VolumeId};

/// Hash of a volume and a number.
pub(crate) fn hash(a: u64, b: u64) -> u64 {
    first_word(first_word(a).rotate_left(32) ^ b)
}

/// Weighted rendezvous: the smallest score wins with a probability in proportion to the weight.
fn score(volume: VolumeId, link: &Link, most_free: u64) -> f64 {
    let bits = hash(volume.0, hash(link.device.0 as u64, (link.device.0 >> 64) as u64));
    let uniform = ((bits >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    // Free space counts only once a device has less than half of what the emptiest one has: members are small and move on.
    let share = if most_free == 0 { 1.0 } else { link.free as f64 * 2.0 / most_free as f64 };
    -uniform.ln() / share.clamp(0.001, 1.0)
}

/// Devices for a journal set of `wanted` members, at least `least`: up, in different domains, none of `avoid`, best first.
/// The class only decides the order, so it never makes a set smaller. The witness only provides a second member.
pub(crate) fn plan_set(
    view: &View,
    volume: VolumeId,
    avoid: &[DeviceId],
    wanted: usize,
    least: usize,
) -> Result<Vec<DeviceId>, StoreError> {
    let is_usable = |link: &&Arc<Link>| link.up && !link.leaving && !avoid.contains(&link.device);
    let usable = || view.links().iter().filter(is_usable);
    // Free space is compared within a class: journal disks are much smaller than the others.
    let mut most_free = BTreeMap::new();
    for link in usable() {
        most_free.entry(link.journal_rank).and_modify(|most| *most = link.free.max(*most)).or_insert(link.free);
    }
    let key = |link: &Link| (link.journal_rank, score(volume, link, most_free[&link.journal_rank]));
    let order = |a: &(JournalRank, f64), b: &(JournalRank, f64)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1));
    // One member costs no trip over the network, unless space is short there.
    let local = usable().filter(|link| link.is_local && link.free >= most_free[&link.journal_rank] / 2);
    let local = local.min_by(|a, b| order(&key(a), &key(b))).map(|link| link.device);
    let mut domains = BTreeMap::new();
    for link in usable() {
        let key = if local == Some(link.device) { (link.journal_rank, 0.0) } else { key(link) };
        let best = domains.entry(&*link.domain).or_insert((key, link));
        if key < best.0 {
            *best = (key, link);
        }
    }
    let found = domains.len();
    if found < least {
        return Err(StoreError::TooFew { found, needed: least });
    }
    let mut ranked: Vec<_> = domains.into_values().collect();
    ranked.sort_by(|a, b| order(&a.0, &b.0));
    let allowed = within_zone_limits(view, ranked.into_iter().map(|(_, link)| link));
    let members = allowed.take(wanted).enumerate().filter(|(at, link)| *at < 2 || !link.is_witness());
    Ok(members.map(|(_, link)| link.device).collect())
}

/// Skips the devices that would give a zone more than its copies. A set that lacks a zone thus stays small, and grows when the
/// zone returns.
fn within_zone_limits<'a>(
    view: &View,
    links: impl Iterator<Item = &'a Arc<Link>>,
) -> impl Iterator<Item = &'a Arc<Link>> {
    let (mut counts, most) = (BTreeMap::new(), view.map.copies_per_zone);
    links.filter(move |link| {
        link.zone.is_none_or(|zone| *counts.entry(zone).and_modify(|it| *it += 1).or_insert(1) <= most)
    })
}

/// How many failure domains could take a journal member on the preferred class.
pub(crate) fn preferred_domains(view: &View, full: &BTreeSet<DeviceId>) -> usize {
    let preferred = view.links().iter().filter(|link| link.journal_rank == JournalRank::Preferred);
    let usable = preferred.filter(|link| link.up && !link.leaving && !full.contains(&link.device));
    let domains: BTreeMap<_, _> = usable.map(|link| (&link.domain, link)).collect();
    within_zone_limits(view, domains.into_values()).count()
}

/// Under pressure, a segment goes to the emptiest of so many groups. Comparing all would send every writer to the same one.
const CHOICES_UNDER_PRESSURE: usize = 8;

impl Pool {
    /// A group for a segment: one of those with the most positions up, spread by hash. It has no full device if there is such a
    /// group, else the most space left.
    pub(crate) fn choose_pg(&self, volume: VolumeId, number: u64) -> PgId {
        let (view, full) = (self.view(), self.full.devices.lock());
        let at = (hash(volume.0, number) % view.best.len().max(1) as u64) as usize;
        let groups = || view.best.iter().copied().cycle().skip(at).take(view.best.len());
        let choices = if self.full.is_under_pressure() { CHOICES_UNDER_PRESSURE } else { 1 };
        let left = |group: &u32| self.full.left_in(&view, *group);
        let open = groups().filter(|&group| !view.lies_on(group, &full)).take(choices).max_by_key(left);
        PgId { pool: self.id(), index: open.or_else(|| groups().max_by_key(left)).unwrap_or(0) }
    }
}
