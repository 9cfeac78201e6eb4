//! Orders the claims of hosts, the admission of clients, fences, and the commands that must not harm a client
//! (docs/design/ownership.md).

use crate::attachments::ClientId;
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{DEFAULTS_SINCE, OWNERSHIP_SINCE};
use crate::hosts::Served;
use crate::records::{Record, Table};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::VolumeId;

/// Each fails with [`MetaError::RecordChanged`], and changes nothing, unless the volume is in the state that it names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnershipCommand {
    /// Records the owner of the newest generation. It follows the take in a batch, or confirms the owner for other steps.
    Claim {
        /// The volume.
        volume: VolumeId,
        /// The new owner, and the generation that it has taken.
        owner: Served,
        /// The record that it may replace, besides none and its own.
        expected: Option<Served>,
    },
    /// Marks a recorded client as the destination of a migration. It never fails.
    Standby {
        /// The volume.
        volume: VolumeId,
        /// The client.
        client: ClientId,
    },
    /// Only a condition for the other steps of its batch.
    Expect {
        /// The volume.
        volume: VolumeId,
        /// Its admission counter.
        admissions: u64,
        /// It must also have no client.
        is_unused: bool,
    },
}

impl From<OwnershipCommand> for Command {
    fn from(command: OwnershipCommand) -> Self {
        Self::Ownership(command)
    }
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Admissions {
    counter: u64,
    /// The attached writers.
    clients: BTreeMap<ClientId, Admission>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Admission {
    /// The value to which it, or the attachment that it continues, has raised the counter.
    number: u64,
    is_standby: bool,
}

impl Record for Admissions {
    const TABLE: Table = Table::Admissions;
}

impl Admission {
    /// A migration's source still writes after its destination has opened the volume.
    fn is_destination_of(&self, source: Option<&Self>) -> bool {
        self.is_standby && self.follows(source)
    }

    fn follows(&self, other: Option<&Self>) -> bool {
        other.is_none_or(|other| other.number <= self.number)
    }
}

impl MetaState {
    fn admissions_of(&self, volume: VolumeId) -> Admissions {
        // Callers name a volume by its name, so the counter of an earlier volume must not match.
        let initial = || Admissions { counter: volume.0 << 20, clients: BTreeMap::new() };
        self.record(Some(volume), "").ok().flatten().unwrap_or_else(initial)
    }

    /// The admission counter of a volume.
    pub fn admissions(&self, volume: VolumeId) -> u64 {
        self.admissions_of(volume).counter
    }

    /// The recorded clients of a volume, without those of its snapshots.
    pub fn clients_of(&self, volume: VolumeId) -> impl Iterator<Item = &ClientId> {
        let recorded = self.attachments.get(&volume).into_iter().flatten();
        recorded.map(|(client, _)| client).filter(|client| client.snapshot().is_none())
    }

    /// The writers that have opened a volume as the destination of a migration.
    pub fn standby_clients(&self, volume: VolumeId) -> impl Iterator<Item = ClientId> + use<> {
        self.admissions_of(volume).clients.into_iter().filter(|(_, it)| it.is_standby).map(|(client, _)| client)
    }

    /// Whether `client` has opened a volume as the destination of a migration from `source`.
    pub fn is_destination(&self, volume: VolumeId, client: &ClientId, source: &ClientId) -> bool {
        let admitted = self.admissions_of(volume).clients;
        admitted.get(client).is_some_and(|it| it.is_destination_of(admitted.get(source)))
    }

    /// The clients that lose a volume when `writer` writes to it, unless they are connected to its owner.
    pub fn former_writers(&self, volume: VolumeId, writer: &ClientId, is_migrating: bool) -> Vec<&ClientId> {
        let admitted = self.admissions_of(volume).clients;
        let since = |client: &ClientId| self.attachments.get(&volume)?.get(client).map(|it| it.since_millis);
        let is_former = |client: &&ClientId| match (admitted.get(*client), admitted.get(writer)) {
            (Some(other), own) if client.is_process() => !other.is_destination_of(own),
            // A migration at a service address needs no permission, so any later client may be its destination.
            (Some(other), own) => !other.follows(own),
            (None, Some(_)) => true,
            // Both were admitted below feature version 25.
            (None, None) => is_migrating && since(client) < since(writer),
        };
        let others = self.clients_of(volume).filter(|it| it.identity() != writer.identity() && !self.is_shared(volume));
        let writers = others.filter(|it| !it.is_reader() && (it.is_process() || self.version() >= DEFAULTS_SINCE));
        writers.filter(is_former).filter(|client| !self.is_fenced(volume, client)).collect()
    }

    /// Whether a volume meets the conditions of [`OwnershipCommand::Expect`].
    pub fn is_as_expected(&self, volume: VolumeId, admissions: u64, is_unused: bool) -> bool {
        self.admissions_of(volume).counter == admissions && !(is_unused && self.clients_of(volume).next().is_some())
    }

    pub(crate) fn apply_ownership(&mut self, command: &OwnershipCommand) -> Result<Outcome, MetaError> {
        let (OwnershipCommand::Claim { volume, .. }
        | OwnershipCommand::Standby { volume, .. }
        | OwnershipCommand::Expect { volume, .. }) = *command;
        let generation = self.volume(volume).map(|it| it.register().generation).ok_or(MetaError::NoVolume(volume));
        let require = |holds: bool| holds.then_some(()).ok_or(MetaError::RecordChanged);
        match *command {
            OwnershipCommand::Claim { owner, expected, .. } => {
                let present = self.hosts.served.get(&volume).copied();
                require(generation? == owner.generation)?;
                require(present.is_none_or(|present| present.node == owner.node) || present == expected)?;
                self.hosts.served.insert(volume, owner);
            }
            OwnershipCommand::Standby { ref client, .. } => self.change_admissions(volume, |admissions| {
                admissions.clients.get_mut(client).into_iter().for_each(|admission| admission.is_standby = true);
            }),
            OwnershipCommand::Expect { admissions, is_unused, .. } => {
                generation?;
                require(self.is_as_expected(volume, admissions, is_unused))?;
            }
        }
        Ok(Outcome::Done)
    }

    /// The number of the oldest attachment that a client may continue under a new key, as it does after a failover.
    pub(crate) fn inherited_admission(&self, volume: VolumeId, client: &ClientId) -> Option<u64> {
        if client.is_process() || self.version() < DEFAULTS_SINCE {
            return None;
        }
        let admitted = self.admissions_of(volume).clients;
        let same = self.clients_of(volume).filter(|other| other.identity() == client.identity());
        same.filter_map(|other| Some(admitted.get(other)?.number)).min()
    }

    /// An attachment was added that did not exist.
    pub(crate) fn note_admission(&mut self, volume: VolumeId, client: &ClientId, inherited: Option<u64>) {
        if self.version() >= OWNERSHIP_SINCE && !client.is_reader() {
            self.change_admissions(volume, |admissions| {
                admissions.counter = admissions.counter.wrapping_add(1);
                let number = inherited.unwrap_or(admissions.counter);
                admissions.clients.insert(client.clone(), Admission { number, is_standby: false });
            });
        }
    }

    pub(crate) fn note_departure(&mut self, volume: VolumeId, client: &ClientId) {
        self.change_admissions(volume, |admissions| admissions.clients.retain(|other, _| other != client));
    }

    fn change_admissions(&mut self, volume: VolumeId, change: impl FnOnce(&mut Admissions)) {
        let mut admissions = self.admissions_of(volume);
        change(&mut admissions);
        if admissions != self.admissions_of(volume) {
            self.insert_record(Some(volume), "", &admissions);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{AckPolicy, Attachment, AttachmentChange, Batch, NodeState};
    use xsan_types::{ChangeToken, ClusterId, DeviceId, Generation, NodeId, PoolId, RegisterChange};

    pub(crate) const VOLUME: VolumeId = VolumeId(1);

    pub(crate) fn cluster() -> MetaState {
        let (mut state, node) = (MetaState::new(ClusterId(1), true), NodeId(1));
        let (scheme, ack) = ("replica(1)".parse().unwrap(), AckPolicy::Replicated);
        let name = |text: &str| text.parse().unwrap();
        for command in [
            Command::AddNode { name: name("n1"), host: name("h1"), rack: None, zone: None },
            Command::AddDevice { device: DeviceId(1), node, capacity: 100 << 30 },
            Command::SetNodeState { node, state: NodeState::Up },
            Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack },
            Command::CreateVolume { name: name("v"), pool: PoolId(1), size: 1 << 20, ack: None },
            Command::RaiseVersion { version: OWNERSHIP_SINCE },
        ] {
            state.apply(&command).unwrap();
        }
        state
    }

    fn served(node: u32, generation: u64) -> Served {
        Served { node: NodeId(node), generation: Generation(generation) }
    }

    fn claim(state: &mut MetaState, owner: Served, expected: Option<Served>) -> bool {
        let (generation, token) = (Generation(owner.generation.0 - 1), ChangeToken(owner.node.0.into()));
        let take =
            Command::ChangeRegister { volume: VOLUME, generation, version: 1, token, change: RegisterChange::Take };
        let claim = OwnershipCommand::Claim { volume: VOLUME, owner, expected };
        state.apply(&Batch::from_iter([take, claim.into()]).into()).is_ok()
    }

    pub(crate) fn client(node: u32, key: &str) -> ClientId {
        ClientId { node: Some(NodeId(node)), key: key.into() }
    }

    pub(crate) fn record(state: &mut MetaState, node: u32, key: &str, is_attached: bool) {
        let attachment = is_attached.then(|| Attachment { description: String::new(), since_millis: 0 });
        let change = AttachmentChange { volume: VOLUME, client: client(node, key), attachment };
        state.apply(&Command::Attachments(vec![change])).unwrap();
    }

    #[test]
    fn a_claim_that_loses_changes_nothing() {
        let mut state = cluster();
        assert!(claim(&mut state, served(1, 1), None));
        let before = state.clone();
        assert!(!claim(&mut state, served(2, 1), None), "the generation is taken");
        assert!(!claim(&mut state, served(2, 2), None), "the owner was not asked");
        assert!(claim(&mut state, served(1, 1), None), "a repetition succeeds");
        assert!(state == before);

        let successor = Command::VolumeServed { volume: VOLUME, generation: Generation(1), node: Some(NodeId(2)) };
        state.apply(&successor).unwrap();
        assert!(!claim(&mut state, served(3, 2), Some(served(1, 1))), "it was handed to another node");
        assert!(claim(&mut state, served(2, 2), Some(served(1, 1))));
    }

    #[test]
    fn a_write_displaces_all_other_processes_except_the_destination_of_its_migration() {
        let mut state = cluster();
        for key in ["source", "ro/reader", "tcp/10.0.0.1#0"] {
            record(&mut state, 1, key, true);
        }
        for (node, key) in [(2, "destination"), (3, "next")] {
            record(&mut state, node, key, true);
            state.apply(&OwnershipCommand::Standby { volume: VOLUME, client: client(node, key) }.into()).unwrap();
        }
        let former = |state: &MetaState, node, key| {
            state.former_writers(VOLUME, &client(node, key), false).iter().map(|it| it.key.clone()).collect::<Vec<_>>()
        };
        assert_eq!(former(&state, 1, "source"), [""; 0]);
        assert_eq!(former(&state, 2, "destination"), ["source"]);
        assert_eq!(former(&state, 3, "next"), ["source", "destination"]);
        record(&mut state, 3, "tool", true);
        assert_eq!(former(&state, 1, "source"), ["tool"]);
    }

    #[test]
    fn a_write_displaces_earlier_addresses_but_neither_its_own_nor_a_later_one_even_after_a_failover() {
        let mut state = cluster();
        state.apply(&Command::RaiseVersion { version: DEFAULTS_SINCE }).unwrap();
        for key in ["tcp/10.0.0.1#0", "tcp/10.0.0.2#0", "tcp/10.0.0.2#1", "ro/tcp/10.0.0.9#0", "tcp/10.0.0.3#0"] {
            record(&mut state, 1, key, true);
        }
        let moved = [("tcp/10.0.0.2#0", 1, false), ("tcp/10.0.0.2#1", 1, false), ("tcp/10.0.0.2#0", 2, true)];
        let changes = moved.map(|(key, node, is_attached)| AttachmentChange {
            volume: VOLUME,
            client: client(node, key),
            attachment: is_attached.then(|| Attachment { description: String::new(), since_millis: 0 }),
        });
        let former = |state: &MetaState, node, key| {
            Vec::from_iter(state.former_writers(VOLUME, &client(node, key), false).iter().map(|it| it.fence()))
        };
        assert_eq!(former(&state, 1, "tcp/10.0.0.2#1"), ["tcp/10.0.0.1"]);
        state.apply(&Command::Attachments(changes.into())).unwrap();
        assert_eq!(former(&state, 2, "tcp/10.0.0.2#0"), ["tcp/10.0.0.1"]);
        assert_eq!(former(&state, 1, "tcp/10.0.0.3#0"), ["tcp/10.0.0.1", "tcp/10.0.0.2"]);
    }

    #[test]
    fn a_step_fails_after_a_writer_has_come_and_gone() {
        let mut state = cluster();
        let initial = state.admissions(VOLUME);
        assert_ne!(state.admissions(VolumeId(2)), initial, "a later volume of the same name");
        let holds = |state: &mut MetaState, admitted: u64, is_unused| {
            let admissions = initial + admitted;
            state.apply(&OwnershipCommand::Expect { volume: VOLUME, admissions, is_unused }.into()).is_ok()
        };
        record(&mut state, 1, "ro/reader", true);
        assert!(holds(&mut state, 0, false) && !holds(&mut state, 0, true));
        record(&mut state, 1, "ro/reader", false);
        record(&mut state, 1, "ro/device@7", true);
        assert!(holds(&mut state, 0, true), "a snapshot's device does not use the volume");
        for is_attached in [true, true, false] {
            record(&mut state, 1, "guest", is_attached);
        }
        assert!(!holds(&mut state, 0, true) && holds(&mut state, 1, true));
    }

    #[test]
    fn commands_and_records_have_their_specified_bytes() {
        let (volume, owner) = (VolumeId(7), served(2, 3));
        let commands = [
            OwnershipCommand::Claim { volume, owner, expected: Some(served(1, 2)) },
            OwnershipCommand::Standby { volume, client: client(2, "k") },
            OwnershipCommand::Expect { volume, admissions: 5, is_unused: true },
        ];
        let bytes = commands.map(|command| postcard::to_vec(&Command::from(command)).unwrap());
        assert_eq!(bytes, [&[58, 0, 7, 2, 3, 1, 1, 2][..], &[58, 1, 7, 1, 2, 1, b'k'], &[58, 2, 7, 5, 1]]);
        let clients = BTreeMap::from([(client(2, "k"), Admission { number: 4, is_standby: true })]);
        let admissions = postcard::to_vec(&(Admissions::TABLE, Admissions { counter: 5, clients })).unwrap();
        assert_eq!(admissions, b"\x1f\x05\x01\x01\x02\x01k\x04\x01");
    }
}
