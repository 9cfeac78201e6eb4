//! The attachments of this process's clients, and the changes that bring the metadata up to date with them. No I/O.
//!
//! An entry overrides the metadata. It exists while its client is connected, or while the two may differ.

use super::identity::Identity;
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::{ATTACHMENTS_MAX, Attachment, AttachmentChange, ClientId, MetaState, Served};
use std::collections::{BTreeMap, BTreeSet};
use xsan_cluster::mapped::READER_PREFIX;
use xsan_gateway::observer::Departure;
use xsan_types::{NodeId, VolumeId};

/// Most changes in one proposal.
const BATCH_MAX: usize = 128;

pub(super) type Key = (VolumeId, ClientId);

/// The process or origin of a client.
pub(super) fn peer_of(client: &ClientId) -> &str {
    origin(client).unwrap_or(&client.key)
}

#[derive(Default)]
struct Entry {
    attachment: Option<Attachment>,
    connections: usize,
    /// The client uses the volume even without a connection.
    is_held: bool,
    /// The connection has continued the attachment of a disconnected anonymous client, but may be another client's.
    is_unconfirmed: bool,
    /// It is a process that came while one of another node was attached.
    came_second: bool,
    has_written: bool,
    /// A later client has fenced it while it was connected. It keeps its connection, and closing the volume lifts that fence.
    is_overtaken: bool,
    /// It came while a migration to this node was expected.
    is_standby: bool,
    /// The metadata has accepted it. If it is missing there later, another node has released it.
    is_recorded: bool,
    /// An insertion was proposed, and no removal has succeeded since.
    is_proposed: bool,
}

impl Entry {
    fn is_attached(&self) -> bool {
        self.connections > 0 || self.is_held
    }
}

#[derive(Default)]
pub(super) struct Table {
    own: Option<NodeId>,
    entries: BTreeMap<Key, Entry>,
    /// The fences of overtaken clients that have closed their volume, each with the owner that has seen that.
    pub needless: BTreeMap<(VolumeId, String), Option<Served>>,
}

fn recorded(view: &MetaState, volume: VolumeId) -> impl Iterator<Item = (&ClientId, &Attachment)> {
    view.attachments.get(&volume).into_iter().flatten()
}

fn is_recorded(view: &MetaState, (volume, client): &Key) -> bool {
    view.attachments.get(volume).is_some_and(|clients| clients.contains_key(client))
}

fn origin(client: &ClientId) -> Option<&str> {
    client.key.split_once(ClientId::NUMBER_SEPARATOR).map(|(origin, _)| origin)
}

impl Table {
    pub fn new(own: Option<NodeId>) -> Self {
        Self { own, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn of(&self, volume: VolumeId) -> impl Iterator<Item = (&ClientId, &Entry)> {
        let from = self.entries.range((volume, ClientId { node: None, key: String::new() })..);
        from.take_while(move |(key, _)| key.0 == volume).map(|((_, client), entry)| (client, entry))
    }

    /// Whether any of these volumes has an entry.
    pub fn has_any(&self, volumes: &BTreeSet<VolumeId>) -> bool {
        volumes.iter().any(|volume| self.of(*volume).next().is_some())
    }

    /// Whether a client uses a volume, with or without a connection.
    pub fn is_attached(&self, view: &MetaState, key: &Key) -> bool {
        self.entries.get(key).map_or(is_recorded(view, key), Entry::is_attached)
    }

    pub fn is_overtaken(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_overtaken)
    }

    /// Whether a writer of another identity, which is not known as a process, has closed the volume and still has its record.
    pub fn has_departed_rival(&self, (volume, writer): &Key) -> bool {
        let is_rival = |it: &ClientId| !it.is_process() && !it.is_reader() && it.identity() != writer.identity();
        self.of(*volume).any(|(client, entry)| entry.is_recorded && !entry.is_attached() && is_rival(client))
    }

    /// Those of the `former` writers of a volume that a write must fence now, because they have no connection here.
    pub fn displaced(&self, view: &MetaState, volume: VolumeId, mut former: Vec<&ClientId>) -> Vec<String> {
        former.retain(|client| {
            // The record of a client that has closed the volume here is removed with a delay.
            let has_left = client.node == self.own && !self.is_attached(view, &(volume, (*client).clone()));
            // Several nodes can run on one machine.
            let is_same = |other: &ClientId| other == *client || client.is_process() && other.key == client.key;
            !has_left && !self.of(volume).any(|(other, entry)| is_same(other) && entry.connections > 0)
        });
        former.into_iter().map(ClientId::fence).collect()
    }

    /// The fences of all `former` writers but the processes that are still connected. The link of any other client may have failed
    /// unnoticed. Such a client is marked, unless a lost connection of its identity makes the fence final.
    pub fn overtake(&mut self, view: &MetaState, volume: VolumeId, former: Vec<&ClientId>) -> Vec<String> {
        let (displaced, mut overtaken) = (self.displaced(view, volume, former.clone()), BTreeSet::new());
        for client in former.into_iter().filter(|client| !client.is_process() && !displaced.contains(&client.fence())) {
            if let Some(entry) = self.entries.get_mut(&(volume, client.clone())).filter(|it| it.connections > 0) {
                entry.is_overtaken = true;
                overtaken.insert(client.fence());
            }
        }
        displaced.into_iter().chain(overtaken).collect()
    }

    /// Makes the fences of the selected overtaken clients final.
    pub fn condemn(&mut self, volume: VolumeId, is_selected: impl Fn(&ClientId) -> bool) {
        let entries = self.entries.iter_mut().filter(|((of, client), _)| *of == volume && is_selected(client));
        entries.for_each(|(_, entry)| entry.is_overtaken = false);
    }

    /// The volumes to which a client has a connection here.
    pub fn volumes_of(&self, client: &ClientId) -> Vec<VolumeId> {
        let connected = self.entries.iter().filter(|(key, entry)| key.1 == *client && entry.connections > 0);
        connected.map(|(key, _)| key.0).collect()
    }

    pub fn mark_standby(&mut self, key: &Key) {
        self.entries.get_mut(key).into_iter().for_each(|entry| entry.is_standby = true);
    }

    pub fn is_standby(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_standby && entry.is_attached())
    }

    /// The attachment of a connected client.
    pub fn attachment(&self, key: &Key) -> Option<&Attachment> {
        self.entries.get(key)?.attachment.as_ref()
    }

    /// The number of connections to a volume, without those to its snapshots.
    pub fn connections(&self, volume: VolumeId) -> usize {
        self.of(volume).filter(|(client, _)| client.snapshot().is_none()).map(|(_, entry)| entry.connections).sum()
    }

    /// Whether a volume is only kept here by processes that came after a guest of another node, and have written to none of their
    /// volumes.
    pub fn is_provisional(&self, volume: VolumeId) -> bool {
        let writers = || self.of(volume).filter(|(client, entry)| entry.connections > 0 && !client.is_reader());
        let has_written =
            |process: &ClientId| self.entries.iter().any(|(key, entry)| entry.has_written && key.1 == *process);
        writers().next().is_some() && writers().all(|(client, entry)| entry.came_second && !has_written(client))
    }

    /// The number of read-only connections to each volume that has some.
    pub fn readers(&self) -> BTreeMap<VolumeId, usize> {
        let mut readers = BTreeMap::new();
        for ((volume, _), entry) in self
            .entries
            .iter()
            .filter(|(key, entry)| key.1.is_reader() && key.1.snapshot().is_none() && entry.connections > 0)
        {
            *readers.entry(*volume).or_default() += entry.connections;
        }
        readers
    }

    /// The attachments of a volume that have no connection here, including those of other nodes.
    fn unconnected(&self, view: &MetaState, volume: VolumeId) -> Vec<(ClientId, Attachment)> {
        let mut all: BTreeMap<_, _> = recorded(view, volume).collect();
        for (client, entry) in self.of(volume) {
            if entry.connections > 0 || !entry.is_held {
                all.remove(client);
            } else if let Some(attachment) = entry.attachment.as_ref().filter(|_| !entry.is_recorded) {
                all.insert(client, attachment);
            }
        }
        all.into_iter().map(|(client, attachment)| (client.clone(), attachment.clone())).collect()
    }

    /// This process's clients that use a volume without a connection.
    pub fn disconnected(&self, view: &MetaState, volume: VolumeId) -> Vec<(ClientId, Attachment)> {
        let mut all = self.unconnected(view, volume);
        all.retain(|(client, _)| client.node == self.own);
        all
    }

    /// The volumes that may have disconnected clients.
    pub fn volumes<'a>(&'a self, view: &'a MetaState) -> impl Iterator<Item = VolumeId> {
        let own = view.attachments.iter().filter(|(_, clients)| clients.keys().any(|client| client.node == self.own));
        self.entries.keys().map(|(volume, _)| *volume).chain(own.map(|(volume, _)| *volume))
    }

    /// Adds a connection. Returns its key, and whether the metadata has its attachment already.
    pub fn connect(
        &mut self,
        view: &MetaState,
        volume: VolumeId,
        identity: Identity,
        mut attachment: Attachment,
    ) -> (Key, bool) {
        let (node, mut is_unconfirmed) = (self.own, false);
        let key = match identity {
            Identity::Process(key) => {
                // Several nodes can run on one machine.
                let moved = recorded(view, volume).filter(|(client, _)| client.key == key && client.node != node);
                moved.for_each(|(client, _)| self.release((volume, client.clone())));
                // Its grant was reduced, or an older release has recorded it, which did not mark readers.
                let writer = key.strip_prefix(READER_PREFIX).map(|key| ClientId { node, key: key.to_owned() });
                if let Some(writer) =
                    writer.filter(|it| self.disconnected(view, volume).iter().any(|(client, _)| client == it))
                {
                    self.release((volume, writer));
                }
                (volume, ClientId { node, key })
            }
            Identity::Anonymous(from) => {
                // It continues an attachment of its origin, so that a client that only reads does not leave one record per restart.
                let is_owner = view.hosts.served.get(&volume).is_none_or(|served| Some(served.node) == node);
                // Only its device opens a snapshot under this origin, at any node.
                let is_snapshot = from.contains(ClientId::SNAPSHOT_SEPARATOR);
                let earlier = self.unconnected(view, volume).into_iter();
                let earlier = earlier
                    .filter(|(client, _)| {
                        origin(client) == Some(&from) && (client.node == node || is_owner || is_snapshot)
                    })
                    .min_by_key(|(client, _)| client.node != node);
                is_unconfirmed = earlier.is_some() && !is_snapshot;
                match earlier {
                    Some((client, earlier)) if client.node == node => {
                        attachment = earlier;
                        (volume, client)
                    }
                    moved => {
                        if let Some((client, earlier)) = moved {
                            attachment.since_millis = earlier.since_millis;
                            self.release((volume, client));
                        }
                        self.free_key(view, volume, &from, &mut attachment)
                    }
                }
            }
        };
        let is_known = is_recorded(view, &key);
        let is_second = || self.overwritten_by(view, &key).iter().any(|(client, _)| client.node != node);
        let came_second = !is_known && origin(&key.1).is_none() && is_second();
        let inherited = || Entry { is_held: is_known, is_recorded: is_known, came_second, ..Entry::default() };
        let entry = self.entries.entry(key.clone()).or_insert_with(inherited);
        entry.connections += 1;
        entry.is_unconfirmed = is_unconfirmed;
        entry.is_held |= is_unconfirmed;
        entry.is_recorded &= is_known;
        entry.attachment.get_or_insert(attachment);
        (key, entry.is_recorded)
    }

    /// A free key that still has its record, so that a client that reconnects needs no write, or else the lowest one. Adds the number
    /// to the description of all but the first.
    fn free_key(&self, view: &MetaState, volume: VolumeId, origin: &str, attachment: &mut Attachment) -> Key {
        let is_reusable = |(client, entry): &(&ClientId, &Entry)| {
            entry.is_recorded && !entry.is_attached() && client.node == self.own && self::origin(client) == Some(origin)
        };
        if let Some((client, _)) = self.of(volume).find(is_reusable) {
            return (volume, client.clone());
        }
        let numbered =
            |n: u64| (volume, ClientId { node: self.own, key: format!("{origin}{}{n}", ClientId::NUMBER_SEPARATOR) });
        let number =
            (0..).find(|n| !self.is_attached(view, &numbered(*n))).expect("there are more numbers than clients");
        if number > 0 {
            attachment.description = format!("{} (connection {})", attachment.description, number + 1);
        }
        numbered(number)
    }

    /// The disconnected processes whose cached data a writer invalidates.
    pub fn overwritten_by(&self, view: &MetaState, (volume, writer): &Key) -> Vec<(ClientId, Attachment)> {
        let mut others = self.unconnected(view, *volume);
        others.retain(|(client, _)| origin(client).is_none() && client.key != writer.key && !view.is_shared(*volume));
        others.retain(|(client, _)| !client.is_reader());
        others
    }

    /// A writer replaces the disconnected anonymous clients of its identity, and those that it has fenced. On a shared volume it
    /// replaces only the one that it has continued. A reader replaces none, because it may be any tool. Returns whether a record must
    /// be removed.
    pub fn writes(&mut self, view: &MetaState, (volume, writer): &Key) -> bool {
        let is_shared = view.is_shared(*volume);
        let is_same = |client: &ClientId| client.identity() == writer.identity();
        for ((_, client), entry) in self.entries.iter_mut().filter(|((of, client), _)| of == volume && is_same(client))
        {
            entry.has_written |= client == writer;
            if entry.connections > 0 && entry.is_unconfirmed && (!is_shared || client == writer) {
                (entry.is_unconfirmed, entry.is_held) = (false, false);
            }
        }
        let is_replaced = |client: &ClientId| {
            is_same(client) || client.is_reader() || view.is_fenced(*volume, client) || view.version() < DEFAULTS_SINCE
        };
        let mut earlier = self.unconnected(view, *volume);
        earlier.retain(|(it, _)| origin(it).is_some() && it.snapshot().is_none() && !is_shared && is_replaced(it));
        let has_replaced = !earlier.is_empty();
        earlier.into_iter().for_each(|(client, _)| self.release((*volume, client)));
        has_replaced
    }

    /// Records how a connection that was served has ended.
    pub fn ended(&mut self, view: &MetaState, key: &Key, departure: Departure) {
        let is_held = departure == Departure::Interrupted && self.unconnected(view, key.0).len() < ATTACHMENTS_MAX;
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.is_held = is_held || entry.is_unconfirmed;
        if !std::mem::take(&mut entry.is_overtaken) {
            return;
        }
        let (volume, fence) = (key.0, key.1.fence());
        if entry.is_held || departure == Departure::Interrupted {
            // Until the fence is recorded, the attachment must make the writer repeat it.
            entry.is_held &= !view.is_fenced(volume, &key.1);
            self.condemn(volume, |client| client.fence() == fence);
        } else if !self.of(volume).any(|(client, entry)| entry.is_overtaken && client.fence() == fence) {
            self.needless.insert((volume, fence), view.hosts.served.get(&volume).copied());
        }
    }

    /// Removes a connection.
    pub fn disconnect(&mut self, view: &MetaState, key: &Key) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.connections -= 1;
        if !entry.is_attached() && !entry.is_proposed && !is_recorded(view, key) {
            self.entries.remove(key);
        }
    }

    /// Ends an attachment, unless its client is connected here.
    pub fn release(&mut self, key: Key) {
        self.entries.entry(key).or_default().is_held = false;
    }

    /// Forgets the entries that the metadata agrees with, and returns the changes to propose for the others. The caller must not
    /// call this while an earlier proposal is pending.
    pub fn changes(&mut self, view: &MetaState, with_own_removals: bool) -> Vec<AttachmentChange> {
        let mut changes = Vec::new();
        self.entries.retain(|key, entry| {
            let (volume, client) = key;
            if view.volume(*volume).is_none() || view.is_trashed(*volume) {
                return entry.connections > 0;
            }
            // Another node cannot know that the client is connected. After a failover, however, a writer's connection is the stale one.
            let is_owner = view.hosts.served.get(volume).is_none_or(|served| Some(served.node) == self.own);
            if entry.connections > 0
                && (is_owner || client.is_reader())
                && !is_recorded(view, key)
                && recorded(view, *volume).count() < ATTACHMENTS_MAX
            {
                entry.is_recorded = false;
            }
            let (is_due, attachment) = match entry.is_attached() {
                true if entry.is_recorded => return entry.connections > 0,
                true => (true, entry.attachment.as_ref()),
                false if !entry.is_proposed && !is_recorded(view, key) => return false,
                false => (with_own_removals || client.node != self.own, None),
            };
            if is_due && changes.len() < BATCH_MAX {
                changes.push(AttachmentChange {
                    volume: *volume,
                    client: client.clone(),
                    attachment: attachment.cloned(),
                });
                (entry.is_proposed, entry.is_recorded) = (true, false);
            }
            true
        });
        changes
    }

    /// The metadata has applied `changes`.
    pub fn applied(&mut self, changes: Vec<AttachmentChange>) {
        for AttachmentChange { volume, client, attachment } in changes {
            let is_added = attachment.is_some();
            self.entries.entry((volume, client)).and_modify(|entry| {
                (entry.is_proposed, entry.is_recorded) = (is_added, is_added);
            });
        }
    }
}
