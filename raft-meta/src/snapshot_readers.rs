//! Which snapshot each client knows by an export's name (docs/design/ownership.md#snapshots).

use crate::attachments::ClientId;
use crate::records::{Record, Table, Transaction};
use crate::snapshots::PinId;
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// The snapshot that a connection has opened.
#[derive(Serialize, Deserialize)]
struct Opened(PinId);

impl Record for Opened {
    const TABLE: Table = Table::FencedClients;
}

/// A connection to a snapshot.
pub struct SnapshotReader {
    /// The name of its record.
    pub key: String,
    snapshot: PinId,
}

impl SnapshotReader {
    /// It takes the first record of its client and node that `is_free`, so a reconnect continues that of its lost connection.
    /// Returns `None` if the snapshot does not exist.
    pub fn new(
        view: &MetaState,
        snapshot: PinId,
        client: &ClientId,
        is_free: impl Fn(&String) -> bool,
    ) -> Option<Self> {
        let (export, node) = (view.snapshot_export(snapshot)?, client.node.unwrap_or_default().0);
        let key = (0_u64..).map(|number| format!("{export}#{node}.{number}/{}", client.identity())).find(is_free)?;
        Some(Self { key, snapshot })
    }

    /// The change that creates its record, or deletes it if the client `has_closed` the connection; empty if none is due.
    pub fn changes(&self, view: &MetaState, has_closed: bool) -> Transaction {
        let mut changes = Transaction::default();
        match (view.record::<Opened>(None, &self.key), has_closed) {
            (Ok(None), false) => changes.put(view, None, &self.key, &Opened(self.snapshot)),
            // Any other snapshot is that of an earlier connection, whose fence must stay.
            (Ok(Some(Opened(opened))), true) if opened == self.snapshot => {
                changes.delete::<Opened>(view, None, &self.key)
            }
            _ => {}
        }
        changes
    }
}

impl MetaState {
    /// `VOLUME@SNAPSHOT`.
    pub fn snapshot_export(&self, PinId { volume, root }: PinId) -> Option<String> {
        let snapshot = self.pins.get(&volume)?.get(&root)?.snapshot.as_ref()?;
        Some(format!("{}@{}", self.volume(volume)?.name, snapshot.name))
    }

    /// The fence of a client of a snapshot, if it knows another snapshot by that name.
    pub fn snapshot_fence(&self, volume: VolumeId, client: &ClientId) -> Option<String> {
        let snapshot = PinId { volume, root: client.snapshot()? };
        let mut readers = self.readers_from(format!("{}#", self.snapshot_export(snapshot)?));
        readers.find(|it| it.identity == client.identity() && it.opened != Some(snapshot)).map(|it| it.fence())
    }

    /// The fences from the names of a volume's snapshots, each with the name of its record.
    pub(crate) fn snapshot_fences(&self, volume: VolumeId) -> Vec<(String, &str)> {
        let Some(name) = self.volume(volume).map(|volume| &volume.name) else { return Vec::new() };
        let is_lost = |reader: &Recorded<'_>| {
            let present = self.snapshot_named(volume, reader.snapshot_name);
            present.is_none_or(|(pin, _)| reader.opened != Some(PinId { volume, root: pin.segment.number }))
        };
        self.readers_from(format!("{name}@")).filter(is_lost).map(|reader| (reader.fence(), reader.key)).collect()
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

impl Recorded<'_> {
    /// It names the snapshot, so that lifting it admits no client to the volume itself.
    fn fence(&self) -> String {
        format!("{}{}{}{}", ClientId::READER_PREFIX, self.identity, ClientId::SNAPSHOT_SEPARATOR, self.snapshot_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_has_its_specified_bytes() {
        let snapshot = PinId { volume: VolumeId(7), root: 9 };
        let reader = SnapshotReader { key: "v@s#1.0/tcp/::1".into(), snapshot };
        let changes = reader.changes(&MetaState::new(xsan_types::ClusterId(1), false), false);
        assert_eq!(postcard::to_vec(&changes).unwrap(), b"\x01\x00\x0f\x0fv@s#1.0/tcp/::1\x00\x01\x02\x07\x09");
    }
}
