//! The clients that have lost a volume, or the name under which they used one (docs/design/ownership.md#fencing).

use crate::attachments::{Attachment, ClientId};
use crate::error::MetaError;
use crate::format::DEFAULTS_SINCE;
use crate::name::Name;
use crate::records::{Record, Table, Transaction};

use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_types::VolumeId;

/// The most fences in the list of a volume. Older ones get a record each.
const LISTED_MAX: usize = 256;
/// The most records that one transaction deletes in order to forget fences.
const FORGOTTEN_AT_ONCE: usize = 512;
/// The most attachments that the trash keeps of a volume. They fit into one record.
const KEPT_MAX: usize = 128;
const KEPT_RECORD: &str = "trash";

/// Begins the identity of a TCP client that has no certificate.
pub const ADDRESS_PREFIX: &str = "tcp/";
/// Begins the identity of the local clients of a node that the kernel does not tell apart.
pub const LOCAL_PREFIX: &str = "unix/";

/// Whether a [fence](ClientId::fence) also concerns new clients, because they can have the same identity as the old one.
pub fn is_lasting(fence: &str) -> bool {
    let identity = fence.trim_start_matches(ClientId::READER_PREFIX);
    [ClientId::CERTIFICATE_PREFIX, ADDRESS_PREFIX, LOCAL_PREFIX].iter().any(|prefix| identity.starts_with(prefix))
}

/// How commands name the client of a fence: by its certificate, its IP address, or else its identity.
pub fn client_name(fence: &str) -> &str {
    let identity = fence.trim_start_matches(ClientId::READER_PREFIX);
    identity.strip_prefix(ClientId::CERTIFICATE_PREFIX).or(identity.strip_prefix(ADDRESS_PREFIX)).unwrap_or(identity)
}

/// The recent [fences](ClientId::fence) of a volume, the newest last. Every new fence changes it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced(pub Vec<String>);

impl Record for Fenced {
    const TABLE: Table = Table::FencedClients;
}

impl Fenced {
    /// Those of a volume.
    ///
    /// # Errors
    /// The record cannot be decoded.
    pub fn of(view: &MetaState, volume: VolumeId) -> Result<Self, MetaError> {
        Ok(view.record(Some(volume), "")?.unwrap_or_default())
    }

    /// Whether a client was fenced since the list was `earlier`.
    pub fn has_additions_since(&self, earlier: &Self) -> bool {
        let mut earlier = earlier.0.iter();
        !self.0.iter().all(|fence| earlier.any(|known| known == fence))
    }

    /// Adds a fence, and returns the one that must leave the list for it. Addresses and certificates stay the longest.
    fn add(&mut self, fence: String) -> Option<String> {
        self.0.retain(|known| *known != fence);
        let oldest = self.0.iter().position(|known| !is_lasting(known)).unwrap_or(0);
        let displaced = (self.0.len() >= LISTED_MAX).then(|| self.0.remove(oldest));
        self.0.push(fence);
        displaced
    }
}

/// A fence with a record of its own, so that their number has no limit. A record of a volume is one that has left its list. A record
/// of the cluster keeps an identity from every volume with a name, because it knows another one by that name.
#[derive(Serialize, Deserialize)]
struct Single {
    /// The volume that the client has lost.
    volume: VolumeId,
}

impl Record for Single {
    const TABLE: Table = Table::FencedClients;
}

impl Single {
    /// The name of its record. `volume_name` is empty for a record of a volume.
    fn key(volume_name: &str, fence: &str) -> String {
        format!("{volume_name}/{fence}")
    }
}

/// The attachments that a volume in the trash had under its name.
#[derive(Serialize, Deserialize)]
struct KeptClients {
    name: Name,
    clients: Vec<(ClientId, Attachment)>,
}

impl Record for KeptClients {
    const TABLE: Table = Table::Admissions;
}

impl Transaction {
    /// Adds [fences](ClientId::fence) to a volume.
    pub fn fence(&mut self, view: &MetaState, volume: VolumeId, fences: impl IntoIterator<Item = String>) {
        let mut fences = fences.into_iter().peekable();
        if fences.peek().is_none() {
            return;
        }
        let mut listed = Fenced::of(view, volume).unwrap_or_default();
        for displaced in fences.filter_map(|fence| listed.add(fence)) {
            self.put(view, Some(volume), &Single::key("", &displaced), &Single { volume });
        }
        self.put(view, Some(volume), "", &listed);
    }

    /// Lifts the selected fences of a volume, of its name and of its snapshots, and returns them. It also replaces a list that cannot be decoded.
    pub fn unfence(&mut self, view: &MetaState, volume: VolumeId, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
        let mut lifted = self.lift_own(view, volume, &is_selected);
        let Some(name) = view.volume(volume).map(|volume| volume.name.as_str()) else { return lifted };
        let of_name = view.singles(None, name).map(|identity| (identity.to_owned(), Single::key(name, identity)));
        let of_snapshots = view.snapshot_fences(volume).into_iter().map(|(fence, key)| (fence, key.to_owned()));
        for (fence, key) in of_name.chain(of_snapshots).filter(|(fence, _)| is_selected(fence)) {
            self.delete::<Single>(view, None, &key);
            lifted.retain(|known| *known != fence);
            lifted.push(fence);
        }
        lifted
    }

    /// Removes the fences of a volume, or else some of all names, whose identities can never return.
    pub fn forget_fences(&mut self, view: &MetaState, volume: Option<VolumeId>, is_gone: impl Fn(&str) -> bool) {
        match volume {
            Some(volume) if Fenced::of(view, volume).is_err() => {}
            Some(volume) => {
                // An attachment without its fence would be fenced again.
                let is_attached = |fence: &str| view.clients_of(volume).any(|client| client.fence() == fence);
                self.lift_own(view, volume, |fence| {
                    is_gone(fence.trim_start_matches(ClientId::READER_PREFIX)) && !is_attached(fence)
                });
            }
            None => {
                let keys = view.records::<Single>(None).map(|(key, _)| key);
                let gone = keys.filter(|key| key.split_once('/').is_some_and(|(_, identity)| is_gone(identity)));
                gone.take(FORGOTTEN_AT_ONCE).for_each(|key| self.delete::<Single>(view, None, key));
            }
        }
    }

    fn lift_own(&mut self, view: &MetaState, volume: VolumeId, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
        let is_invalid = Fenced::of(view, volume).is_err();
        let Fenced(mut kept) = Fenced::of(view, volume).unwrap_or_default();
        let mut lifted = Vec::from_iter(kept.extract_if(.., |fence| is_selected(fence)));
        if is_invalid || !lifted.is_empty() {
            self.put(view, Some(volume), "", &Fenced(kept));
        }
        for fence in view.singles(Some(volume), "").filter(|fence| is_selected(fence)) {
            self.delete::<Single>(view, Some(volume), &Single::key("", fence));
            lifted.retain(|listed| listed != fence);
            lifted.push(fence.to_owned());
        }
        lifted
    }
}

impl MetaState {
    /// Whether every host would enforce the fence of a client.
    pub fn can_fence(&self, client: &ClientId) -> bool {
        let is_known_exactly = client.is_process() || client.identity().starts_with(ClientId::CERTIFICATE_PREFIX);
        self.version() >= DEFAULTS_SINCE || (is_known_exactly && !client.is_reader())
    }

    /// Whether a client is fenced from a volume or from its name. A record that cannot be decoded fences every client.
    pub fn is_fenced(&self, volume: VolumeId, client: &ClientId) -> bool {
        let fence = client.fence();
        Fenced::of(self, volume).map_or(true, |Fenced(listed)| listed.contains(&fence))
            || self.has_single(Some(volume), "", &fence)
            || self.is_fenced_from_name(volume, client)
    }

    /// Whether a client knows another volume by the name that this one has.
    pub fn is_fenced_from_name(&self, volume: VolumeId, client: &ClientId) -> bool {
        self.volumes.get(&volume).is_some_and(|it| self.has_single(None, it.name.as_str(), client.identity()))
    }

    /// The fences of a volume's name and snapshots, and then its own.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn fences(&self, volume: VolumeId) -> Result<Vec<String>, MetaError> {
        let Fenced(listed) = Fenced::of(self, volume)?;
        let of_name = self.volumes.get(&volume).into_iter().flat_map(|it| self.singles(None, it.name.as_str()));
        let mut others = BTreeSet::from_iter(of_name.chain(self.singles(Some(volume), "")).map(str::to_owned));
        others.extend(self.snapshot_fences(volume).into_iter().map(|(fence, _)| fence));
        let others = Vec::from_iter(others.into_iter().filter(|fence| !listed.contains(fence)));
        Ok([others, listed].concat())
    }

    fn has_single(&self, volume: Option<VolumeId>, name: &str, fence: &str) -> bool {
        !matches!(self.record::<Single>(volume, &Single::key(name, fence)), Ok(None))
    }

    fn singles<'a>(&'a self, volume: Option<VolumeId>, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let prefix = Single::key(name, "");
        self.records_from::<Single>(volume, &prefix).map_while(move |(key, _)| key.strip_prefix(prefix.as_str()))
    }

    /// A recovery may have discarded writes that were acknowledged to the recorded writers of a volume.
    pub(crate) fn fence_writers(&mut self, volume: VolumeId) {
        let writers = self.clients_of(volume).filter(|it| !it.is_reader() && self.version() >= DEFAULTS_SINCE);
        let mut changes = Transaction::default();
        changes.fence(self, volume, writers.map(ClientId::fence));
        // It fails only for a volume that does not exist.
        drop(self.apply_records(&changes));
    }

    /// A volume gives up its name. Its clients, and those that had lost it before, must not reach the next volume of that name.
    pub(crate) fn fence_name(&mut self, volume: VolumeId) {
        let Some(name) = self.volumes.get(&volume).filter(|_| self.version() >= DEFAULTS_SINCE).map(|it| &it.name)
        else {
            return;
        };
        let Fenced(listed) = Fenced::of(self, volume).unwrap_or_default();
        let lost = listed.iter().map(String::as_str).chain(self.singles(Some(volume), ""));
        let lost = lost.map(|fence| fence.trim_start_matches(ClientId::READER_PREFIX));
        // The writer of an incomplete volume opens it with a token, which no other volume accepts.
        let attached = self.clients_of(volume).filter(|_| !self.incomplete.contains_key(&volume));
        let identities = lost.chain(attached.map(ClientId::identity));
        for key in Vec::from_iter(identities.map(|identity| Single::key(name.as_str(), identity))) {
            self.insert_record(None, &key, &Single { volume });
        }
    }

    /// Ends the attachments of a volume that goes to the trash, and keeps them for a restore.
    pub(crate) fn set_clients_aside(&mut self, volume: VolumeId, name: Name) {
        self.fence_name(volume);
        let attached = self.attachments.get(&volume).into_iter().flatten().filter(|(it, _)| it.snapshot().is_none());
        let clients = Vec::from_iter(attached.take(KEPT_MAX).map(|(client, it)| (client.clone(), it.clone())));
        if !clients.is_empty() && self.version() >= DEFAULTS_SINCE {
            self.insert_record(Some(volume), KEPT_RECORD, &KeptClients { name, clients });
        }
        self.attachments.remove(&volume);
    }

    /// A volume that is restored under its name gets its clients back, so that they continue, or a later write fences them.
    pub(crate) fn restore_clients(&mut self, volume: VolumeId, name: &Name) {
        let Ok(Some(kept)) = self.record::<KeptClients>(Some(volume), KEPT_RECORD) else { return };
        self.remove_record::<KeptClients>(Some(volume), KEPT_RECORD);
        if kept.name != *name {
            return;
        }
        for identity in kept.clients.iter().map(|(client, _)| client.identity()) {
            let key = Single::key(name.as_str(), identity);
            // If another volume has fenced a shared identity since, it may stand for a client of that one.
            let is_own = matches!(self.record(None, &key), Ok(Some(Single { volume: lost })) if lost == volume);
            if is_own || !is_lasting(identity) {
                self.remove_record::<Single>(None, &key);
            }
        }
        self.attachments.insert(volume, kept.clients.into_iter().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ownership::tests::{VOLUME, client, record};
    use crate::{ATTACHMENT_TEXT_MAX, ATTACHMENTS_MAX, Command, TrashCommand};
    use xsan_types::{ChangeToken, Generation, PoolId, RegisterChange};

    const PUT: TrashCommand = TrashCommand::Put { volume: VOLUME, now_millis: 0, seconds: 1 };

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    /// The volume `v` has a guest and a reader, and has fenced an address.
    fn cluster(version: u16) -> MetaState {
        let (mut state, mut fence) = (crate::ownership::tests::cluster(), Transaction::default());
        state.apply(&Command::RaiseVersion { version }).unwrap();
        ["guest", "ro/tcp/10.0.0.2,client=app#0"].into_iter().for_each(|key| record(&mut state, 1, key, true));
        fence.fence(&state, VOLUME, ["tcp/10.0.0.1".to_owned()]);
        state.apply(&fence.into()).unwrap();
        state
    }

    fn create(state: &mut MetaState, text: &str) -> VolumeId {
        state.apply(&Command::CreateVolume { name: name(text), pool: PoolId(1), size: 4096, ack: None }).unwrap();
        state.volume_named(text).unwrap().id
    }

    fn are_fenced(state: &MetaState, volume: VolumeId) -> [bool; 5] {
        ["guest", "ro/guest", "tcp/10.0.0.7,client=app#1", "tcp/10.0.0.1#0", "other"]
            .map(|key| state.is_fenced(volume, &client(2, key)))
    }

    #[test]
    fn every_kind_of_client_has_an_identity() {
        for (key, fence, name, lasts) in [
            ("b:1:2:3", "b:1:2:3", "b:1:2:3", false),
            ("ro/b:1:2:3@7", "ro/b:1:2:3", "b:1:2:3", false),
            ("unix/n1,pidfd=b:9#0", "pidfd=b:9", "pidfd=b:9", false),
            ("unix/n1#0", "unix/n1", "unix/n1", true),
            ("ro/tcp/fd00::1#2", "ro/tcp/fd00::1", "fd00::1", true),
            ("tcp/127.0.0.1,tcp/10.0.0.1#0", "tcp/10.0.0.1", "10.0.0.1", true),
            ("tcp/10.0.0.1,client=app#0", "client=app", "app", true),
        ] {
            let found = client(1, key).fence();
            assert_eq!((found.as_str(), client_name(&found), is_lasting(&found)), (fence, name, lasts));
        }
    }

    #[test]
    fn no_client_of_a_volume_reaches_the_next_one_of_its_name_until_it_is_unfenced() {
        let (generation, token, change) = (Generation(0), ChangeToken(1), RegisterChange::Retire);
        let retire = Command::ChangeRegister { volume: VOLUME, generation, version: 0, token, change };
        for command in [PUT.into(), retire, Command::RenameVolume { volume: VOLUME, name: name("w") }] {
            let (mut state, mut older) = (cluster(DEFAULTS_SINCE), cluster(DEFAULTS_SINCE - 1));
            assert_eq!(are_fenced(&state, VOLUME), [false, false, false, true, false]);
            state.apply(&command).unwrap();
            let (next, mut unfence) = (create(&mut state, "v"), Transaction::default());
            assert_eq!(are_fenced(&state, next), [true, true, true, true, false], "{command:?}");
            assert_eq!(unfence.unfence(&state, next, |fence| client_name(fence) == "app"), ["client=app"]);
            state.apply(&unfence.into()).unwrap();
            assert_eq!(state.fences(next).unwrap(), ["guest", "tcp/10.0.0.1"]);
            older.apply(&command).unwrap();
            assert!(older.records::<Single>(None).next().is_none(), "replicas of 0.3.0 would differ");
        }
    }

    #[test]
    fn a_volume_gets_its_clients_back_only_under_its_name() {
        for (restored, clients) in [("v", 2), ("w", 0)] {
            let mut state = cluster(DEFAULTS_SINCE);
            state.apply(&PUT.into()).unwrap();
            state.apply(&TrashCommand::Restore { volume: VOLUME, name: name(restored) }.into()).unwrap();
            assert_eq!(state.clients_of(VOLUME).count(), clients);
            assert_eq!(are_fenced(&state, VOLUME), [false, false, false, true, false]);
        }
    }

    fn change(state: &mut MetaState, decide: impl FnOnce(&MetaState, &mut Transaction)) {
        let mut changes = Transaction::default();
        decide(state, &mut changes);
        state.apply(&changes.into()).unwrap();
    }

    #[test]
    fn no_number_of_later_fences_or_names_lets_a_fenced_client_return() {
        let (mut state, key) = (cluster(DEFAULTS_SINCE), |number: usize| format!("{number:0ATTACHMENT_TEXT_MAX$}"));
        for first in (0..600).step_by(100) {
            change(&mut state, |view, changes| changes.fence(view, VOLUME, (first..first + 100).map(key)));
        }
        let is_fenced = |state: &MetaState, volume, number| state.is_fenced(volume, &client(1, &key(number)));
        assert!((0..=600).all(|number| is_fenced(&state, VOLUME, number) == (number < 600)));
        assert_eq!(state.fences(VOLUME).unwrap().len(), 601);
        change(&mut state, |view, changes| assert_eq!(changes.unfence(view, VOLUME, |it| it == key(1)), [key(1)]));
        state.apply(&Command::RenameVolume { volume: VOLUME, name: name("w") }).unwrap();
        change(&mut state, |view, changes| drop(changes.unfence(view, VOLUME, |_| true)));
        for number in 0..1100 {
            state.apply(&Command::RenameVolume { volume: VOLUME, name: name(&format!("v{number}")) }).unwrap();
        }
        let next = create(&mut state, "v");
        assert_eq!([0, 1, 599].map(|number| is_fenced(&state, next, number)), [true, false, true]);
    }

    #[test]
    fn only_the_fences_of_clients_that_are_gone_are_forgotten() {
        let mut state = cluster(DEFAULTS_SINCE);
        change(&mut state, |view, changes| changes.fence(view, VOLUME, ["ro/a", "guest", "b"].map(String::from)));
        state.apply(&Command::RenameVolume { volume: VOLUME, name: name("w") }).unwrap();
        let (next, before) = (create(&mut state, "v"), Fenced::of(&state, VOLUME).unwrap());
        for scope in [Some(VOLUME), None] {
            change(&mut state, |view, changes| changes.forget_fences(view, scope, |it| ["a", "guest"].contains(&it)));
        }
        assert_eq!(state.fences(VOLUME).unwrap(), ["tcp/10.0.0.1", "guest", "b"], "the guest is still attached");
        assert_eq!(state.fences(next).unwrap(), ["b", "client=app", "tcp/10.0.0.1"]);
        let after = Fenced::of(&state, VOLUME).unwrap();
        assert!(!after.has_additions_since(&before) && before.has_additions_since(&after));
    }

    #[test]
    fn readers_cannot_keep_a_writer_from_being_recorded_and_fenced() {
        let mut state = cluster(DEFAULTS_SINCE);
        (0..ATTACHMENTS_MAX).for_each(|number| record(&mut state, 1, &format!("ro/{number}"), true));
        record(&mut state, 1, "second", true);
        assert_eq!(state.former_writers(VOLUME, &client(1, "guest"), false), [&client(1, "second")]);
        assert_eq!(state.clients_of(VOLUME).count(), ATTACHMENTS_MAX + 1);
    }

    #[test]
    fn records_have_their_specified_bytes() {
        let fenced = Fenced(vec!["b:1:2:3".into()]);
        assert_eq!(postcard::to_vec(&(Fenced::TABLE, fenced)).unwrap(), b"\x0f\x01\x07b:1:2:3");
        let single = (Single::TABLE, Single::key("v", "b:1:2:3"), Single { volume: VolumeId(7) });
        assert_eq!(postcard::to_vec(&single).unwrap(), b"\x0f\x09v/b:1:2:3\x07");
        let clients = vec![(client(2, "k"), Attachment { description: "d".into(), since_millis: 5 })];
        let kept = postcard::to_vec(&(KeptClients::TABLE, KeptClients { name: name("v"), clients })).unwrap();
        assert_eq!(kept, b"\x1f\x01v\x01\x01\x02\x01k\x01d\x05");
    }
}
