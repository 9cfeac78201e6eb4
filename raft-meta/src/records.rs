//! Records: small values that higher layers keep in the metadata, such as grants and wrapped keys (docs/design/metadata.md#records).
//!
//! A replica never decodes a value. It only applies a [`Transaction`] if every record still has the expected value, so the rules
//! of a table are checked by the proposing host.

use crate::batch::NEW_VOLUME;
use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{CLOCKS_SINCE, GUESTS_SINCE, HISTORY_SINCE, RECORDS_SINCE};
use crate::hosts::TEXT_BYTES_MAX;
use crate::options::Target;
use crate::sharing::SharedMap;
use crate::state::MetaState;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// The largest encoded value.
pub const RECORD_BYTES_MAX: usize = 64 << 10;

/// A kind of record. Stored in the log: new variants go to the end, and need a new feature version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Table {
    /// Who may connect to volumes, in the whole cluster.
    AccessSettings,
    /// NBD clients and their certificates.
    Clients,
    /// Access to volumes.
    Grants,
    /// Hashes of the admin API's tokens.
    ApiTokens,
    /// The current certificates of nodes.
    NodeCertificates,
    /// Identifies the key that wraps volume keys.
    ClusterKeys,
    /// Wrapped volume keys.
    VolumeKeys,
    /// Encrypted volumes that may still have plain data.
    Conversions,
    /// Hosts that lack the cluster key.
    MissingKeys,
    /// The guests that backup schedules freeze and describe.
    BackupGuests,
    /// Segments that a cold tier has lost.
    ColdLosses,
    /// The progress of the scrub of cold tiers.
    ColdScrub,
    /// The time zones of schedules.
    TimeZones,
    /// Snapshot locks that a host without peers measures on its monotonic clock.
    LockTimers,
    /// The limits of pools that reserve space for a rebuild.
    PoolLimits,
    /// Processes and certificates that may not write to a volume.
    FencedClients,
    /// The class of each device.
    DeviceClasses,
    /// The classes of pools, and their index pools.
    PoolClasses,
    /// The node that is the witness.
    Witness,
    /// Labels and descriptions of volumes and snapshots.
    Labels,
    /// Requests that must have only one effect.
    Receipts,
    /// Tenants and their limits.
    Tenants,
    /// The tenants of API tokens.
    TokenTenants,
    /// Sizes that tenants have requested for their volumes.
    ReservedSizes,
    /// The grants that the new volumes of a pool or policy get.
    DefaultGrants,
    /// Backup repositories that an admin has configured.
    Repositories,
    /// Long operations.
    Jobs,
    /// Commands that a new client of their volume cancels.
    Intents,
    /// The first entries of recent Raft terms.
    Terms,
    /// The terms in which volumes were taken.
    Takes,
    /// What the disks of a discarded history may hold.
    Discarded,
    /// The admission counter of a volume, and the order of its clients.
    Admissions,
    /// Targets of notifications, what they were sent, and muted problems.
    Notifications,
    /// Peers, replication groups and their members.
    Replication,
    /// Guests and their recovery points, and the verification and the series of each schedule.
    BackupTasks,
    /// The sources of volumes that are still being copied.
    Sources,
    /// The labels that schedules select, and the months and years that they keep.
    Plans,
    /// Marks the volumes that have the state of guests, and has their keys.
    GuestStates,
}

impl Table {
    /// The feature version that introduced it.
    fn since(self) -> u16 {
        match self {
            _ if self < Self::BackupGuests => RECORDS_SINCE,
            _ if self < Self::Terms => CLOCKS_SINCE,
            _ if self < Self::Plans => HISTORY_SINCE,
            _ => GUESTS_SINCE,
        }
    }
}

/// Identifies a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordKey {
    /// The volume with which the record is deleted, if any.
    pub volume: Option<VolumeId>,
    /// Its table.
    pub table: Table,
    /// Its name, of at most 255 bytes.
    pub name: String,
}

/// The type of the values of a table. They are stored in postcard, so a changed field is a changed format.
pub trait Record: Serialize + DeserializeOwned {
    /// Where the values are stored.
    const TABLE: Table;
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Write {
    key: RecordKey,
    expected: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
}

/// A value as people may see it: empty if it can contain secrets.
fn shown<'a>(key: &RecordKey, value: &'a [u8]) -> &'a [u8] {
    if key.table == Table::Notifications || crate::copy::is_secret(key) { &[] } else { value }
}

impl std::fmt::Debug for Write {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [expected, value] =
            [&self.expected, &self.value].map(|it| it.as_ref().map(|bytes| shown(&self.key, bytes)));
        out.debug_struct("Write").field("key", &self.key).field("expected", &expected).field("value", &value).finish()
    }
}

/// Serializes all records. People get pairs, because the keys of JSON must be text.
pub(crate) fn without_secrets_if_shown<S: serde::Serializer>(
    records: &SharedMap<RecordKey, Vec<u8>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match serializer.is_human_readable() {
        true => serializer.collect_seq(records.iter().map(|(key, value)| (key, shown(key, value)))),
        false => records.serialize(serializer),
    }
}

/// Changes of records, applied all or none. It fails with [`MetaError::RecordChanged`] unless each record that it names still has
/// the value that it had in the view from which the transaction was built.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction(Vec<Write>);

impl Transaction {
    /// Creates or replaces a record.
    pub fn put<R: Record>(&mut self, view: &MetaState, volume: Option<VolumeId>, name: &str, value: &R) {
        self.write(view, key::<R>(volume, name), Some(encode(value)));
    }

    /// Deletes a record, if it exists.
    pub fn delete<R: Record>(&mut self, view: &MetaState, volume: Option<VolumeId>, name: &str) {
        self.write(view, key::<R>(volume, name), None);
    }

    /// Replaces or deletes a record. If it stays as it is, nothing is added, so that a change without effect can be recognized.
    pub fn set<R: Record>(&mut self, view: &MetaState, volume: Option<VolumeId>, name: &str, value: Option<&R>) {
        let (key, value) = (key::<R>(volume, name), value.map(encode));
        if view.records.get(&key) != value.as_ref() {
            self.write(view, key, value);
        }
    }

    /// Requires that a record is unchanged, or still absent.
    pub fn require<R: Record>(&mut self, view: &MetaState, volume: Option<VolumeId>, name: &str) {
        let key = key::<R>(volume, name);
        if self.0.iter().all(|write| write.key != key) {
            self.write(view, key.clone(), view.records.get(&key).cloned());
        }
    }

    /// Whether it names no record.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it names a record of `table`.
    pub fn names(&self, table: Table) -> bool {
        self.0.iter().any(|write| write.key.table == table)
    }

    pub(crate) fn has_secret(&self) -> bool {
        self.0.iter().any(|write| crate::copy::is_secret(&write.key))
    }

    /// The feature version that all hosts must support: that of the newest table that it names.
    pub fn version(&self) -> u16 {
        self.0.iter().map(|write| write.key.table.since()).fold(RECORDS_SINCE, u16::max)
    }

    /// A copy in which [`NEW_VOLUME`] is `volume`. It replaces the records with which that was created.
    pub(crate) fn of_new(&self, volume: VolumeId, state: &MetaState) -> Self {
        let mut copy = self.clone();
        for write in copy.0.iter_mut().filter(|write| write.key.volume == Some(NEW_VOLUME)) {
            write.key.volume = Some(volume);
            write.expected = state.records.get(&write.key).cloned();
        }
        copy
    }

    fn write(&mut self, view: &MetaState, key: RecordKey, value: Option<Vec<u8>>) {
        self.0.push(Write { expected: view.records.get(&key).cloned(), key, value });
    }
}

impl From<Transaction> for Command {
    fn from(transaction: Transaction) -> Self {
        Self::Records(transaction)
    }
}

/// The name of a record of the cluster that describes an object.
pub fn name_of(target: &Target) -> String {
    match target {
        Target::Volume(volume) => format!("volume/{}", volume.0),
        Target::Pool(pool) => format!("pool/{}", pool.0),
        Target::Policy(name) => format!("policy/{name}"),
    }
}

fn key<R: Record>(volume: Option<VolumeId>, name: &str) -> RecordKey {
    RecordKey { volume, table: R::TABLE, name: name.to_owned() }
}

fn encode<R: Record>(value: &R) -> Vec<u8> {
    postcard::to_vec(value).expect("every record can be encoded")
}

fn decode<R: Record>(bytes: &[u8]) -> Result<R, MetaError> {
    postcard::from_bytes(bytes).map_err(|_| MetaError::RecordInvalid(R::TABLE))
}

impl MetaState {
    /// A record of a volume, or of the cluster.
    ///
    /// # Errors
    /// The value cannot be decoded. This must not be treated as absence where absence permits something.
    pub fn record<R: Record>(&self, volume: Option<VolumeId>, name: &str) -> Result<Option<R>, MetaError> {
        self.records.get(&key::<R>(volume, name)).map(|bytes| decode(bytes)).transpose()
    }

    /// The records of a table that belong to a volume, or to the cluster, ordered by name.
    pub fn records<R: Record>(&self, volume: Option<VolumeId>) -> impl Iterator<Item = (&str, Result<R, MetaError>)> {
        self.records_from(volume, "")
    }

    /// As [`MetaState::records`], starting at the name `first`.
    pub fn records_from<'a, R: Record>(
        &'a self,
        volume: Option<VolumeId>,
        first: &str,
    ) -> impl Iterator<Item = (&'a str, Result<R, MetaError>)> + use<'a, R> {
        let records = self.records.range(key::<R>(volume, first)..);
        let records = records.take_while(move |(key, _)| key.volume == volume && key.table == R::TABLE);
        records.map(|(key, bytes)| (key.name.as_str(), decode(bytes)))
    }

    /// The bytes of all records of a volume.
    pub fn record_bytes(&self, volume: VolumeId) -> usize {
        self.records_of(volume).map(|(key, value)| key.name.len() + value.len()).sum()
    }

    /// The name of the tenant that owns the volume or the client with this name (docs/design/security.md#tenants).
    pub fn tenant_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        let (tenant, _) = name.split_once('_')?;
        let key = RecordKey { volume: None, table: Table::Tenants, name: tenant.to_owned() };
        self.records.contains_key(&key).then_some(tenant)
    }

    /// Whether there is any tenant.
    pub fn has_tenants(&self) -> bool {
        let first = RecordKey { volume: None, table: Table::Tenants, name: String::new() };
        self.records.range(first..).next().is_some_and(|(key, _)| key.volume.is_none() && key.table == Table::Tenants)
    }

    /// Whether no tenant was created or deleted since `before`.
    pub fn same_tenants(&self, before: &Self) -> bool {
        let mut changed = self.changed_records(before).filter(|key| key.table == Table::Tenants);
        changed.all(|key| self.records.contains_key(key) == before.records.contains_key(key))
    }

    fn records_of(&self, volume: VolumeId) -> impl Iterator<Item = (&RecordKey, &Vec<u8>)> {
        let first = RecordKey { volume: Some(volume), table: Table::AccessSettings, name: String::new() };
        self.records.range(first..).take_while(move |(key, _)| key.volume == Some(volume))
    }

    /// The records that were created, changed or deleted since `before`.
    pub fn changed_records<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a RecordKey> {
        self.records.changed_keys(&before.records).into_iter()
    }

    pub(crate) fn apply_records(&mut self, Transaction(writes): &Transaction) -> Result<Outcome, MetaError> {
        for Write { key, expected, value } in writes {
            if let Some(volume) = key.volume.filter(|volume| self.volume(*volume).is_none()) {
                return Err(MetaError::NoVolume(volume));
            }
            if key.name.len() > TEXT_BYTES_MAX {
                return Err(MetaError::TextTooLong);
            }
            if let Some(bytes) = value.as_ref().map(Vec::len).filter(|bytes| *bytes > RECORD_BYTES_MAX) {
                return Err(MetaError::RecordTooLarge { bytes });
            }
            if self.records.get(key) != expected.as_ref() {
                return Err(MetaError::RecordChanged);
            }
        }
        for Write { key, value, .. } in writes {
            match value {
                Some(value) if self.records.get(key) == Some(value) => {}
                Some(value) => drop(self.records.insert(key.clone(), value.clone())),
                None => drop(self.records.remove(key)),
            }
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn insert_record<R: Record>(&mut self, volume: Option<VolumeId>, name: &str, value: &R) {
        self.records.insert(key::<R>(volume, name), encode(value));
    }

    pub(crate) fn remove_record<R: Record>(&mut self, volume: Option<VolumeId>, name: &str) {
        self.records.remove(&key::<R>(volume, name));
    }

    /// Gives a new clone an empty list of grants if its parent has a list, so that it is never open (docs/design/security.md#grants).
    pub(crate) fn restrict_clone(&mut self, parent: VolumeId, clone: VolumeId) {
        let grants = |volume| RecordKey { volume: Some(volume), table: Table::Grants, name: String::new() };
        if self.records.contains_key(&grants(parent)) {
            self.records.insert(grants(clone), vec![0]);
        }
    }

    /// Removes the records of the cluster whose names begin with `prefix`.
    pub(crate) fn remove_prefixed(&mut self, table: Table, prefix: &str) {
        let keys = self.records.range(RecordKey { volume: None, table, name: prefix.to_owned() }..).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.volume.is_none() && key.table == table && key.name.starts_with(prefix));
        for key in keys.cloned().collect::<Vec<_>>() {
            self.records.remove(&key);
        }
    }

    /// A later policy of the same name must not inherit them.
    pub(crate) fn remove_default_grants(&mut self, target: &Target) {
        self.records.remove(&RecordKey { volume: None, table: Table::DefaultGrants, name: name_of(target) });
    }

    pub(crate) fn remove_records(&mut self, volume: VolumeId) {
        for key in self.records_of(volume).map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.records.remove(&key);
        }
    }
}
