//! Which snapshot each client knows by an export's name (docs/design/ownership.md#snapshots).

use crate::attachments::ClientId;
use crate::records::{Record, Table, Transaction};
use crate::snapshots::PinId;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// The number of the one record that stands for all interrupted connections of an identity.
const INTERRUPTED: u64 = 0;

/// The snapshot that a connection has opened.
#[derive(PartialEq, Serialize, Deserialize)]
struct Opened(PinId);

impl Record for Opened {
    const TABLE: Table = Table::FencedClients;
}

/// What has become of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// It is open.
    Connected,
    /// Its client may reconnect.
    Interrupted,
    /// Its client has closed it.
    Closed,
}

/// A connection to a snapshot.
pub struct SnapshotReader {
    export: String,
    identity: String,
    number: u64,
    snapshot: PinId,
}

impl SnapshotReader {
    /// `random` tells it from the other connections of its client. Returns `None` if the snapshot does not exist.
    #[must_use]
    pub fn new(view: &MetaState, snapshot: PinId, client: &ClientId, random: u64) -> Option<Self> {
        let (export, identity) = (view.snapshot_export(snapshot)?, client.identity().to_owned());
        Some(Self { export, identity, number: random.max(INTERRUPTED + 1), snapshot })
    }

    /// The changes that bring its records up to date.
    #[must_use]
    pub fn changes(&self, view: &MetaState, reading: Reading) -> Transaction {
        let key = |number: u64| format!("{}#{number:x}/{}", self.export, self.identity);
        let exists = |number| !matches!(view.record::<Opened>(None, &key(number)), Ok(None));
        let needed = match reading {
            Reading::Connected => Some(self.number),
            Reading::Interrupted => Some(INTERRUPTED),
            Reading::Closed => None,
        };
        let mut changes = Transaction::default();
        if let Some(number) = needed.filter(|number| !exists(*number)) {
            changes.put(view, None, &key(number), &Opened(self.snapshot));
        }
        if reading != Reading::Connected && exists(self.number) {
            changes.delete::<Opened>(view, None, &key(self.number));
        }
        changes
    }
}

impl MetaState {
    /// `VOLUME@SNAPSHOT`.
    #[must_use]
    pub fn snapshot_export(&self, PinId { volume, root }: PinId) -> Option<String> {
        let snapshot = self.pins.get(&volume)?.get(&root)?.snapshot.as_ref()?;
        Some(format!("{}@{}", self.volume(volume)?.name, snapshot.name))
    }

    /// Whether an identity knows another snapshot by the name that this one has.
    pub(crate) fn has_lost_snapshot(&self, snapshot: PinId, identity: &str) -> bool {
        let Some(export) = self.snapshot_export(snapshot) else { return false };
        self.readers_from(format!("{export}#")).any(|it| it.identity == identity && it.opened != Some(snapshot))
    }

    /// The fences from the snapshots of a volume, each with the name of its record.
    pub(crate) fn snapshot_fences(&self, volume: VolumeId) -> Vec<(String, &str)> {
        let Some(name) = self.volume(volume).map(|volume| &volume.name) else { return Vec::new() };
        let is_lost = |reader: &Recorded<'_>| {
            let present = self.snapshot_named(volume, reader.snapshot_name);
            present.is_some_and(|(pin, _)| reader.opened != Some(PinId { volume, root: pin.segment.number }))
        };
        let lost = self.readers_from(format!("{name}@")).filter(is_lost);
        lost.map(|reader| (format!("{}{}", ClientId::READER_PREFIX, reader.identity), reader.key)).collect()
    }

    fn readers_from(&self, prefix: String) -> impl Iterator<Item = Recorded<'_>> {
        let records = self.records_from::<Opened>(None, &prefix).take_while(move |(key, _)| key.starts_with(&prefix));
        records.filter_map(|(key, value)| {
            let (snapshot_name, rest) = key.split_once('@')?.1.split_once('#')?;
            Some(Recorded { key, snapshot_name, identity: rest.split_once('/')?.1, opened: value.ok().map(|it| it.0) })
        })
    }
}

struct Recorded<'a> {
    key: &'a str,
    snapshot_name: &'a str,
    identity: &'a str,
    /// `None` if the record cannot be decoded, which fences its client.
    opened: Option<PinId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_its_specified_bytes() {
        let snapshot = PinId { volume: VolumeId(7), root: 9 };
        let reader = SnapshotReader { export: "v@s".into(), identity: "tcp/::1".into(), number: 26, snapshot };
        let changes = reader.changes(&MetaState::new(xsan_types::ClusterId(1), false), Reading::Connected);
        assert_eq!(postcard::to_vec(&changes).unwrap(), b"\x01\x00\x0f\x0ev@s#1a/tcp/::1\x00\x01\x02\x07\x09");
    }
}
