//! The records of notifications (docs/format/notifications.md). A changed field is a changed format.

use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{MailSecurity, NotificationKind};

/// A type of the table. The names of its records have a common start.
pub(crate) trait Stored: Record {
    const PREFIX: &str;

    fn find(view: &MetaState, name: &str) -> Option<Self> {
        view.record(None, &format!("{}{name}", Self::PREFIX)).ok()?
    }

    fn all(view: &MetaState) -> impl Iterator<Item = (&str, Self)> {
        let records = view.records_from::<Self>(None, Self::PREFIX);
        let own = records.map_while(|(name, value)| Some((name.strip_prefix(Self::PREFIX)?, value)));
        own.filter_map(|(name, value)| Some((name, value.ok()?)))
    }

    fn put(&self, view: &MetaState, records: &mut Transaction, name: &str) {
        records.put(view, None, &format!("{}{name}", Self::PREFIX), self);
    }

    fn delete(view: &MetaState, records: &mut Transaction, name: &str) {
        records.delete::<Self>(view, None, &format!("{}{name}", Self::PREFIX));
    }
}

macro_rules! stored {
    ($($name:ident = $prefix:literal),*) => {$(
        impl Record for $name {
            const TABLE: Table = Table::Notifications;
        }

        impl Stored for $name {
            const PREFIX: &str = $prefix;
        }
    )*};
}
stored!(
    Target = "target/",
    Sent = "sent/",
    Failure = "failure/",
    Mute = "mute/",
    MutedObject = "muted/",
    ClusterName = "name/"
);

/// Where messages go. It has no `Debug`, because it contains secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub(crate) id: u64,
    pub(crate) kind: NotificationKind,
    /// The URL, or the host name of the mail server.
    pub(crate) address: String,
    pub(crate) secret: Option<String>,
    pub(crate) ca: Option<String>,
    pub(crate) mail: Option<Mail>,
    pub(crate) errors_only: bool,
    /// The delay, or the interval of a heartbeat.
    pub(crate) seconds: u32,
}

impl Target {
    /// Its URL, or the host name of its mail server.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The same with other recipients.
    pub(crate) fn to(&self, to: Vec<String>) -> Self {
        Self { mail: self.mail.clone().map(|mail| Mail { to, ..mail }), ..self.clone() }
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mail {
    pub port: u16,
    pub security: MailSecurity,
    pub user: Option<String>,
    pub from: String,
    pub to: Vec<String>,
}

/// What a target was last told, by the key of the incident.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sent(pub BTreeMap<String, Entry>);

/// Of two entries, the greater one is the newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub number: u64,
    pub sent_millis: u64,
    /// `None`: the incident has ended.
    pub open: Option<Open>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Open {
    pub title: String,
    pub since_millis: u64,
    pub signs: BTreeSet<Sign>,
}

/// A cause of an incident, or one of its states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sign(u32);

impl Sign {
    pub fn named(name: &str) -> Self {
        Self(xsan_types::crc32c(name.as_bytes()).0)
    }

    /// The incident has an error.
    pub fn error() -> Self {
        Self::named("error")
    }

    /// It blocks requests.
    pub fn stall() -> Self {
        Self::named("stall")
    }

    /// It has too many causes to list.
    pub fn many() -> Self {
        Self::named("many")
    }

    /// Only consequences are left.
    pub fn aftermath() -> Self {
        Self::named("aftermath")
    }
}

impl Sent {
    pub fn merge(&mut self, entries: impl IntoIterator<Item = (String, Entry)>) {
        for (key, entry) in entries {
            let own = self.0.entry(key).or_default();
            *own = entry.max(std::mem::take(own));
        }
    }
}

/// Deliveries to a target fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub since_millis: u64,
    pub node: String,
    pub reason: String,
}

/// What the titles for a target call the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterName(pub String);

/// When a problem is reported again. Its name is `CODE/SUBJECT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mute(pub u64);

/// The ID of the node, pool or volume that a [`Mute`] of the same name is meant for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MutedObject(pub u64);
