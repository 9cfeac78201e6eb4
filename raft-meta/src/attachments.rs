//! The clients that use each volume (docs/design/ownership.md#clients). The table survives restarts and failovers.

use crate::command::Outcome;
use crate::format::DEFAULTS_SINCE;
use crate::sharing::SharedMap;
use crate::state::MetaState;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use xsan_types::{NodeId, VolumeId};

/// Most attachments of one volume. Further ones are not recorded. From feature version 26, only writers count against a writer.
pub const ATTACHMENTS_MAX: usize = 256;
/// Longest key or description, in bytes. An attachment with a longer one is not recorded.
pub const ATTACHMENT_TEXT_MAX: usize = 160;

/// Identifies a client across its connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientId {
    /// The node that it connected to; `None` in `xsan dev`.
    pub node: Option<NodeId>,
    /// Its process or TCP address.
    pub key: String,
}

impl ClientId {
    /// Precedes the root of the snapshot in the key of its client (docs/format/mappings.md).
    pub const SNAPSHOT_SEPARATOR: char = '@';

    /// Begins the key of a client that may not write.
    pub const READER_PREFIX: &str = "ro/";
    /// Separates the origin of a client that is not known as a process from its number.
    pub const NUMBER_SEPARATOR: char = '#';
    /// Precedes the name of a client's certificate, in its origin and as an [identity](Self::identity).
    pub const CERTIFICATE_PREFIX: &str = "client=";

    /// Whether it may not write.
    pub fn is_reader(&self) -> bool {
        self.key.starts_with(Self::READER_PREFIX)
    }

    /// Whether it is recognized exactly when it reconnects.
    pub fn is_process(&self) -> bool {
        !self.key.contains(Self::NUMBER_SEPARATOR)
    }

    /// What a fence records of it: its process, its certificate or its address. It is the last part of its origin.
    pub fn identity(&self) -> &str {
        let origin = self.key.split([Self::SNAPSHOT_SEPARATOR, Self::NUMBER_SEPARATOR]).next().unwrap_or_default();
        origin.trim_start_matches(Self::READER_PREFIX).rsplit(',').next().unwrap_or_default()
    }

    /// Its entry in the [fences](crate::fences::Fenced) of a volume. A reader is fenced apart from the writers of its identity.
    pub fn fence(&self) -> String {
        [if self.is_reader() { Self::READER_PREFIX } else { "" }, self.identity()].concat()
    }

    /// The root of the snapshot that it reads; `None` for a client of the volume itself.
    pub fn snapshot(&self) -> Option<u64> {
        self.key.split_once(Self::SNAPSHOT_SEPARATOR)?.1.split('#').next()?.parse().ok()
    }
}

/// A client's use of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The client, for the operator.
    pub description: String,
    /// When it attached, in milliseconds since 1970.
    pub since_millis: u64,
}

/// Adds, replaces or removes an attachment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentChange {
    /// The volume.
    pub volume: VolumeId,
    /// The client.
    pub client: ClientId,
    /// `None` removes it.
    pub attachment: Option<Attachment>,
}

impl MetaState {
    /// Skips what cannot be recorded, so that one change does not block the others of its batch.
    pub(crate) fn change_attachments(&mut self, changes: &[AttachmentChange]) -> Outcome {
        // The same command may remove the record that a client had at another node.
        let inherited = Vec::from_iter(changes.iter().map(|it| self.inherited_admission(it.volume, &it.client)));
        for (AttachmentChange { volume, client, attachment }, inherited) in changes.iter().zip(inherited) {
            if self.open_volume(*volume).is_err() {
                continue;
            }
            // A writer without a record could not be fenced.
            let ignores_readers = !client.is_reader() && self.version() >= DEFAULTS_SINCE;
            let clients = self.attachments.get_or_insert(*volume, BTreeMap::new());
            let was_recorded = clients.contains_key(client);
            match attachment {
                Some(attachment) => {
                    let fits = client.key.len().max(attachment.description.len()) <= ATTACHMENT_TEXT_MAX;
                    let counted = clients.keys().filter(|it| !(ignores_readers && it.is_reader())).count();
                    if fits && (counted < ATTACHMENTS_MAX || was_recorded) {
                        clients.insert(client.clone(), attachment.clone());
                    }
                }
                None => drop(clients.remove(client)),
            }
            let is_recorded = clients.contains_key(client);
            if clients.is_empty() {
                self.attachments.remove(volume);
            }
            match (was_recorded, is_recorded) {
                (false, true) => self.note_admission(*volume, client, inherited),
                (true, false) => self.note_departure(*volume, client),
                _ => {}
            }
        }
        Outcome::Done
    }
}

/// Encodes the clients of a volume as a list of pairs: the same bytes as a map in postcard, and valid in JSON, whose keys are text.
pub(crate) fn as_pairs<S: Serializer>(
    table: &SharedMap<VolumeId, BTreeMap<ClientId, Attachment>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(table.iter().map(|(volume, clients)| (volume, clients.iter().collect::<Vec<_>>())))
}
