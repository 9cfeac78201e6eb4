//! The clients that have lost a volume, or the name under which they used one (docs/design/ownership.md#fencing).

use crate::attachments::{ATTACHMENTS_MAX, Attachment, ClientId};
use crate::error::MetaError;
use crate::format::{AUTOMATION_SINCE, DEFAULTS_SINCE, OWNERSHIP_SINCE};
use crate::name::Name;
use crate::records::{Record, Table, Transaction};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// The most names that have fenced clients. Those that have only processes are forgotten first, and of these the oldest.
const NAMES_MAX: usize = 1024;
/// The most attachments that the trash keeps of a volume. They fit into one record.
const KEPT_MAX: usize = 128;
const KEPT_RECORD: &str = "trash";

/// Begins the identity of a TCP client that has no certificate.
pub const ADDRESS_PREFIX: &str = "tcp/";
/// Begins the identity of the local clients of a node that the kernel does not tell apart.
pub const LOCAL_PREFIX: &str = "unix/";

/// Whether a [fence](ClientId::fence) also concerns new clients, because they can have the same identity as the old one.
#[must_use]
pub fn is_lasting(fence: &str) -> bool {
    let identity = fence.trim_start_matches(ClientId::READER_PREFIX);
    [ClientId::CERTIFICATE_PREFIX, ADDRESS_PREFIX, LOCAL_PREFIX].iter().any(|prefix| identity.starts_with(prefix))
}

/// How commands name the client of a fence: by its certificate, its IP address, or else its identity.
#[must_use]
pub fn client_name(fence: &str) -> &str {
    let identity = fence.trim_start_matches(ClientId::READER_PREFIX);
    identity.strip_prefix(ClientId::CERTIFICATE_PREFIX).or(identity.strip_prefix(ADDRESS_PREFIX)).unwrap_or(identity)
}

/// The [fences](ClientId::fence) of a volume, the newest last.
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

    /// Adds fences. The oldest processes are forgotten first: every migration leaves one that has exited.
    fn with(mut self, fences: impl IntoIterator<Item = String>) -> Self {
        for fence in fences {
            self.0.retain(|known| *known != fence);
            if self.0.len() >= ATTACHMENTS_MAX {
                self.0.remove(self.0.iter().position(|known| !is_lasting(known)).unwrap_or(0));
            }
            self.0.push(fence);
        }
        self
    }
}

/// The identities that may not open any volume with a name, because they know another one by it. A record of the cluster.
#[derive(Serialize, Deserialize)]
struct FormerClients {
    /// The last volume that has added some.
    volume: VolumeId,
    identities: Fenced,
}

impl Record for FormerClients {
    const TABLE: Table = Table::FencedClients;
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
        if fences.peek().is_some() {
            self.put(view, Some(volume), "", &Fenced::of(view, volume).unwrap_or_default().with(fences));
        }
    }

    /// Lifts the selected fences of a volume and of its name, and returns them. It also replaces records that cannot be decoded.
    pub fn unfence(&mut self, view: &MetaState, volume: VolumeId, is_selected: impl Fn(&str) -> bool) -> Vec<String> {
        let is_invalid = Fenced::of(view, volume).is_err();
        let Fenced(mut kept) = Fenced::of(view, volume).unwrap_or_default();
        let mut lifted = Vec::from_iter(kept.extract_if(.., |fence| is_selected(fence)));
        if is_invalid || !lifted.is_empty() {
            self.put(view, Some(volume), "", &Fenced(kept));
        }
        let Some(name) = view.volume(volume).map(|volume| volume.name.as_str()) else { return lifted };
        match view.record::<FormerClients>(None, name) {
            Ok(Some(mut former)) if former.identities.0.iter().any(|identity| is_selected(identity)) => {
                for identity in former.identities.0.extract_if(.., |identity| is_selected(identity)) {
                    lifted.retain(|fence| *fence != identity);
                    lifted.push(identity);
                }
                match former.identities.0.is_empty() {
                    true => self.delete::<FormerClients>(view, None, name),
                    false => self.put(view, None, name, &former),
                }
            }
            Ok(_) => {}
            Err(_) => self.delete::<FormerClients>(view, None, name),
        }
        lifted
    }
}

impl MetaState {
    /// Whether every host would enforce the fence of a client.
    #[must_use]
    pub fn can_fence(&self, client: &ClientId) -> bool {
        self.version()
            >= match client.fence() {
                _ if client.is_reader() => DEFAULTS_SINCE,
                _ if client.is_process() => AUTOMATION_SINCE,
                fence if fence.starts_with(ClientId::CERTIFICATE_PREFIX) => OWNERSHIP_SINCE,
                _ => DEFAULTS_SINCE,
            }
    }

    /// Whether a client is fenced from a volume or from its name. A record that cannot be decoded fences every client.
    #[must_use]
    pub fn is_fenced(&self, volume: VolumeId, client: &ClientId) -> bool {
        Fenced::of(self, volume).map_or(true, |Fenced(all)| all.contains(&client.fence()))
            || self.is_fenced_from_name(volume, client)
    }

    /// Whether a client knows another volume by the name that this one has.
    #[must_use]
    pub fn is_fenced_from_name(&self, volume: VolumeId, client: &ClientId) -> bool {
        self.former_clients(volume).map_or(true, |Fenced(all)| all.iter().any(|identity| identity == client.identity()))
    }

    /// The fences of a volume's name, and then its own.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn fences(&self, volume: VolumeId) -> Result<Vec<String>, MetaError> {
        let (Fenced(mut all), Fenced(own)) = (self.former_clients(volume)?, Fenced::of(self, volume)?);
        all.retain(|identity| !own.contains(identity));
        Ok([all, own].concat())
    }

    fn former_clients(&self, volume: VolumeId) -> Result<Fenced, MetaError> {
        let Some(volume) = self.volumes.get(&volume) else { return Ok(Fenced::default()) };
        Ok(self.record::<FormerClients>(None, volume.name.as_str())?.map(|it| it.identities).unwrap_or_default())
    }

    /// A volume gives up its name. Its clients, and those that had lost it before, must not reach the next volume of that name.
    pub(crate) fn fence_name(&mut self, volume: VolumeId) {
        let Some(name) = self.volumes.get(&volume).map(|it| it.name.clone()) else { return };
        let Fenced(lost) = Fenced::of(self, volume).unwrap_or_default();
        let lost = lost.iter().map(|fence| fence.trim_start_matches(ClientId::READER_PREFIX));
        // The writer of an incomplete volume opens it with a token, which no other volume accepts.
        let attached = self.clients_of(volume).filter(|_| !self.incomplete.contains_key(&volume));
        let added = Vec::from_iter(lost.chain(attached.map(ClientId::identity)).map(str::to_owned));
        if added.is_empty() || self.version() < DEFAULTS_SINCE {
            return;
        }
        let identities = self.former_clients(volume).unwrap_or_default().with(added);
        self.remove_record::<FormerClients>(None, name.as_str());
        let rank = |former: FormerClients| (former.identities.0.iter().any(|it| is_lasting(it)), former.volume);
        let names = Vec::from_iter(self.records::<FormerClients>(None).map(|(name, it)| (it.ok().map(rank), name)));
        if let Some(oldest) = names.iter().min().filter(|_| names.len() >= NAMES_MAX).map(|(_, name)| name.to_string())
        {
            self.remove_record::<FormerClients>(None, &oldest);
        }
        self.insert_record(None, name.as_str(), &FormerClients { volume, identities });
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
        // If another volume has added identities since, the same ones may be those of its clients.
        if let Ok(Some(mut former)) = self.record::<FormerClients>(None, name.as_str()) {
            let is_own = |identity: &str| former.volume == volume || !is_lasting(identity);
            let is_back =
                |identity: &str| is_own(identity) && kept.clients.iter().any(|it| it.0.identity() == identity);
            former.identities.0.retain(|identity| !is_back(identity));
            match former.identities.0.is_empty() {
                true => self.remove_record::<FormerClients>(None, name.as_str()),
                false => self.insert_record(None, name.as_str(), &former),
            }
        }
        self.attachments.insert(volume, kept.clients.into_iter().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ownership::tests::{VOLUME, client, record};
    use crate::records::RECORD_BYTES_MAX;
    use crate::{ATTACHMENT_TEXT_MAX, Command, TrashCommand};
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
            let (mut state, mut older) = (cluster(DEFAULTS_SINCE), cluster(OWNERSHIP_SINCE));
            assert_eq!(are_fenced(&state, VOLUME), [false, false, false, true, false]);
            state.apply(&command).unwrap();
            let (next, mut unfence) = (create(&mut state, "v"), Transaction::default());
            assert_eq!(are_fenced(&state, next), [true, true, true, true, false], "{command:?}");
            assert_eq!(unfence.unfence(&state, next, |fence| client_name(fence) == "app"), ["client=app"]);
            state.apply(&unfence.into()).unwrap();
            assert_eq!(state.fences(next).unwrap(), ["tcp/10.0.0.1", "guest"]);
            older.apply(&command).unwrap();
            assert!(older.records::<FormerClients>(None).next().is_none(), "replicas of 0.3.0 would differ");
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

    #[test]
    fn records_and_their_number_are_bounded() {
        let key = |number: usize| format!("{number:0ATTACHMENT_TEXT_MAX$}");
        let fenced = Fenced::default().with((0..300).chain([100]).map(key));
        assert_eq!((fenced.0.len(), &fenced.0[0], fenced.0.last()), (ATTACHMENTS_MAX, &key(44), Some(&key(100))));
        assert!(postcard::to_vec(&fenced).unwrap().len() <= RECORD_BYTES_MAX);
        let mut state = cluster(DEFAULTS_SINCE);
        for number in 0..=NAMES_MAX {
            state.apply(&Command::RenameVolume { volume: VOLUME, name: name(&format!("v{number}")) }).unwrap();
        }
        assert_eq!(state.records::<FormerClients>(None).count(), NAMES_MAX);
    }

    #[test]
    fn records_have_their_specified_bytes() {
        let fenced = || Fenced(vec!["b:1:2:3".into()]);
        assert_eq!(postcard::to_vec(&(Fenced::TABLE, fenced())).unwrap(), b"\x0f\x01\x07b:1:2:3");
        let former = FormerClients { volume: VolumeId(7), identities: fenced() };
        assert_eq!(postcard::to_vec(&(FormerClients::TABLE, former)).unwrap(), b"\x0f\x07\x01\x07b:1:2:3");
        let clients = vec![(client(2, "k"), Attachment { description: "d".into(), since_millis: 5 })];
        let kept = postcard::to_vec(&(KeptClients::TABLE, KeptClients { name: name("v"), clients })).unwrap();
        assert_eq!(kept, b"\x1f\x01v\x01\x01\x02\x01k\x01d\x05");
    }
}
