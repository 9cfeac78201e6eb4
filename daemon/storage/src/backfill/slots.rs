//! Which of a host's shards may be in flight. [`Ledger`] decides, and is pure; [`Slots`] lets tasks wait for it.
//!
//! A shard takes all that it needs at once, so one that waits holds nothing. No disk and no host may hold more memory than is still free,
//! so one that stalls leaves some to the others.

use std::collections::BTreeMap;
use tokio::sync::oneshot;
use xsan_env::Mutex;
use xsan_types::{DeviceId, NodeId, ShardId};

/// Shards that are being read from one disk. Its scheduler decides how fast.
const SOURCE_SHARDS: usize = 4;
/// Shards that all hosts together should have in flight to one disk. More would only wait there, and time out beside guests.
const TARGET_SHARDS: usize = 16;
/// For that limit, a larger shard counts as several.
const SHARD_BYTES_MAX: u64 = 8 << 20;
/// Memory for each disk of the host. More would only lengthen the queues of the network.
const DISK_BYTES: u64 = 32 << 20;
/// A host with fewer disks gets the memory of this many, because one disk needs several of the largest shards.
const DISKS_MIN: usize = 4;

/// What a host may have in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// The last shard may exceed it.
    bytes: u64,
    /// To one target disk.
    target_shards: usize,
}

impl Limits {
    /// For a host with so many `disks` that may use `memory_bytes`, while `source_hosts` copy shards.
    pub(super) fn new(memory_bytes: u64, disks: usize, source_hosts: usize) -> Self {
        Self {
            bytes: (DISK_BYTES * disks.max(DISKS_MIN) as u64).min(memory_bytes),
            target_shards: TARGET_SHARDS.div_ceil(source_hosts.max(2)).max(2),
        }
    }
}

/// What copying one shard needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    pub(super) shard: ShardId,
    pub(super) bytes: u64,
    pub(super) source: DeviceId,
    pub(super) target: DeviceId,
    pub(super) host: NodeId,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Source(DeviceId),
    Pair(DeviceId, DeviceId),
    Target(DeviceId),
    Host(NodeId),
    Memory,
}

impl Claim {
    /// The source is last, because it is released first.
    fn resources(&self) -> Vec<Resource> {
        let Self { source, target, host, .. } = *self;
        vec![
            Resource::Memory,
            Resource::Host(host),
            Resource::Target(target),
            Resource::Pair(source, target),
            Resource::Source(source),
        ]
    }
}

#[derive(Clone, Copy, Default)]
struct Held {
    shards: usize,
    bytes: u64,
}

/// Claims are granted in the order of their shards' names. Names are spread evenly over disks, so all disks then finish together.
type Ticket = (Claim, u64);

/// The claims of a host. `W` stands for whoever waits.
struct Ledger<W> {
    limits: Limits,
    tickets: u64,
    /// By source and target host, so that a busy one is passed over in one step.
    waiting: BTreeMap<(DeviceId, NodeId), BTreeMap<Ticket, W>>,
    granted: BTreeMap<Ticket, Vec<Resource>>,
    held: BTreeMap<Resource, Held>,
}

impl<W> Ledger<W> {
    fn new(limits: Limits) -> Self {
        Self { limits, tickets: 0, waiting: BTreeMap::new(), granted: BTreeMap::new(), held: BTreeMap::new() }
    }

    fn held(&self, resource: Resource) -> Held {
        self.held.get(&resource).copied().unwrap_or_default()
    }

    fn free_bytes(&self) -> u64 {
        self.limits.bytes.saturating_sub(self.held(Resource::Memory).bytes)
    }

    fn is_route_free(&self, source: DeviceId, host: NodeId, free_bytes: u64) -> bool {
        let reading = self.held(Resource::Source(source));
        reading.shards < SOURCE_SHARDS
            && reading.bytes < free_bytes
            && self.held(Resource::Host(host)).bytes < free_bytes
    }

    /// A stalled target leaves memory to the other disks of its host, and a stalled source leaves a slot of each target.
    fn is_target_free(&self, claim: &Claim, free_bytes: u64) -> bool {
        let (limit, held) = (self.limits.target_shards, self.held(Resource::Target(claim.target)));
        held.shards < limit
            && held.bytes < free_bytes.div_ceil(2).min(limit as u64 * SHARD_BYTES_MAX)
            && self.held(Resource::Pair(claim.source, claim.target)).shards < limit - 1
    }

    fn grant(&mut self, ticket: Ticket) {
        let resources = ticket.0.resources();
        for resource in &resources {
            let held = self.held.entry(*resource).or_default();
            *held = Held { shards: held.shards + 1, bytes: held.bytes + ticket.0.bytes };
        }
        self.granted.insert(ticket, resources);
    }

    /// Returns `waiter` if the claim is granted at once.
    fn request(&mut self, claim: Claim, waiter: W) -> (Ticket, Option<W>) {
        self.tickets += 1;
        let (ticket, free_bytes) = ((claim, self.tickets), self.free_bytes());
        if self.is_route_free(claim.source, claim.host, free_bytes) && self.is_target_free(&claim, free_bytes) {
            self.grant(ticket);
            return (ticket, Some(waiter));
        }
        self.waiting.entry((claim.source, claim.host)).or_default().insert(ticket, waiter);
        (ticket, None)
    }

    /// The first waiting claim that fits.
    fn next_ticket(&self) -> Option<Ticket> {
        let free_bytes = self.free_bytes();
        let routes = self.waiting.iter().filter(|((source, host), _)| self.is_route_free(*source, *host, free_bytes));
        let fits = |ticket: &Ticket| self.is_target_free(&ticket.0, free_bytes);
        routes.filter_map(|(_, waiting)| waiting.keys().copied().find(fits)).min()
    }

    fn take_waiter(&mut self, ticket: Ticket) -> Option<W> {
        let route = (ticket.0.source, ticket.0.host);
        let waiting = self.waiting.get_mut(&route)?;
        let waiter = waiting.remove(&ticket);
        if waiting.is_empty() {
            self.waiting.remove(&route);
        }
        waiter
    }

    /// Grants the waiting claims that fit, and returns their waiters.
    fn grant_waiting(&mut self) -> Vec<W> {
        let mut waiters = Vec::new();
        while let Some(ticket) = self.next_ticket() {
            self.grant(ticket);
            waiters.extend(self.take_waiter(ticket));
        }
        waiters
    }

    /// Ends the read of a claim: a shard that waits for its target does not keep its source from reading others.
    fn release_source(&mut self, ticket: Ticket) -> Vec<W> {
        let resources = self.granted.get_mut(&ticket);
        let source = resources.and_then(|resources| resources.pop_if(|last| matches!(last, Resource::Source(_))));
        self.give_back(ticket.0.bytes, source)
    }

    /// Ends a claim, granted or not.
    fn release(&mut self, ticket: Ticket) -> Vec<W> {
        self.take_waiter(ticket);
        self.granted.remove(&ticket).map(|resources| self.give_back(ticket.0.bytes, resources)).unwrap_or_default()
    }

    fn give_back(&mut self, bytes: u64, resources: impl IntoIterator<Item = Resource>) -> Vec<W> {
        for resource in resources {
            match self.held(resource) {
                Held { shards: ..=1, .. } => self.held.remove(&resource),
                held => self.held.insert(resource, Held { shards: held.shards - 1, bytes: held.bytes - bytes }),
            };
        }
        self.grant_waiting()
    }
}

type Waiter = oneshot::Sender<()>;

fn wake(waiters: impl IntoIterator<Item = Waiter>) {
    for waiter in waiters {
        // One that has stopped waiting releases its claim itself.
        let _ = waiter.send(());
    }
}

/// The shards in flight of one host. The queues of its devices bound how many wait.
pub(super) struct Slots(Mutex<Ledger<Waiter>>);

/// A claim, until it is dropped.
pub(super) struct Slot<'a> {
    slots: &'a Slots,
    ticket: Ticket,
}

impl Slots {
    pub(super) fn new(limits: Limits) -> Self {
        Self(Mutex::new(Ledger::new(limits)))
    }

    pub(super) fn set_limits(&self, limits: Limits) {
        let mut ledger = self.0.lock();
        if std::mem::replace(&mut ledger.limits, limits) != limits {
            wake(ledger.grant_waiting());
        }
    }

    pub(super) async fn acquire(&self, claim: Claim) -> Slot<'_> {
        let (waiter, granted) = oneshot::channel();
        let (ticket, waiter) = self.0.lock().request(claim, waiter);
        let slot = Slot { slots: self, ticket };
        wake(waiter);
        // It cannot fail: the ledger keeps the sender as long as `slot` lives.
        let _ = granted.await;
        slot
    }
}

impl Slot<'_> {
    /// The shard has been read.
    pub(super) fn release_source(&self) {
        let waiters = self.slots.0.lock().release_source(self.ticket);
        wake(waiters);
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let waiters = self.slots.0.lock().release(self.ticket);
        wake(waiters);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::numbered_shard;

    const SHARD_BYTES: u64 = 4 << 20;
    const CLAIMS: usize = 6 * 12 * 3;

    /// Six sources, each with three shards for each of the four disks of three hosts. Returns how many are copied.
    fn copy(memory_bytes: u64, read_stalls: impl Fn(&Claim) -> bool, put_stalls: impl Fn(&Claim) -> bool) -> usize {
        let limits = Limits::new(memory_bytes, 6, 1);
        let (mut ledger, mut running, mut copied) = (Ledger::new(limits), Vec::new(), 0);
        for number in 0..CLAIMS as u32 {
            let (source, target) = (number % 6, 100 + number / 6 % 12);
            let claim = Claim {
                shard: numbered_shard(number.into(), 0),
                bytes: SHARD_BYTES,
                source: DeviceId(source.into()),
                target: DeviceId(target.into()),
                host: NodeId(target % 3),
            };
            running.extend(ledger.request(claim, (claim, u64::from(number) + 1)).1);
        }
        while let Some(ticket @ (claim, _)) = running.pop() {
            assert!(ledger.held(Resource::Memory).bytes < limits.bytes + SHARD_BYTES);
            assert!(ledger.held(Resource::Source(claim.source)).shards <= SOURCE_SHARDS);
            assert!(ledger.held(Resource::Target(claim.target)).shards <= limits.target_shards);
            if !read_stalls(&claim) {
                running.extend(ledger.release_source(ticket));
                if !put_stalls(&claim) {
                    running.extend(ledger.release(ticket));
                    copied += 1;
                }
            }
        }
        assert!(copied < CLAIMS || ledger.held.is_empty() && ledger.granted.is_empty() && ledger.waiting.is_empty());
        copied
    }

    #[test]
    fn a_stalled_disk_or_host_holds_up_only_its_own_shards() {
        for memory_bytes in [32 << 20, 1 << 30] {
            assert_eq!(copy(memory_bytes, |_| false, |_| false), CLAIMS);
            assert_eq!(copy(memory_bytes, |claim| claim.source == DeviceId(0), |_| false), CLAIMS / 6 * 5);
            assert_eq!(copy(memory_bytes, |_| false, |claim| claim.target == DeviceId(100)), CLAIMS / 12 * 11);
            assert_eq!(copy(memory_bytes, |_| false, |claim| claim.host == NodeId(1)), CLAIMS / 3 * 2);
        }
    }

    #[test]
    fn a_shard_that_is_larger_than_the_limit_is_copied_alone() {
        assert_eq!(copy(SHARD_BYTES / 2, |_| false, |_| false), CLAIMS);
    }

    #[test]
    fn the_limits_grow_with_the_disks_and_are_shared_among_the_source_hosts() {
        let limits = |disks, hosts| Limits::new(1 << 30, disks, hosts);
        assert_eq!(limits(24, 1).bytes, 2 * limits(12, 1).bytes);
        assert_eq!([1, 6, 100].map(|hosts| limits(12, hosts).target_shards), [8, 3, 2]);
    }
}
