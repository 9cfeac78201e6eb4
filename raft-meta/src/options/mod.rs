//! Options: the tagged settings of volumes, pools and policies (docs/design/metadata.md#options). `table.rs` declares them.

mod table;
mod typed;
mod value;

pub use table::*;
pub use typed::{OnFull, UnprotectedWrites};
pub use value::{Kind, parse_percent};

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::name::Name;
use crate::policies::{PolicyCommand, Term, Terms};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::{PoolId, RegisterError, VolumeId};

/// Identifies an option in commands and snapshots. Only the tags of [`TABLE`] can be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u16")]
pub struct Tag(u16);

impl TryFrom<u16> for Tag {
    type Error = &'static str;

    fn try_from(tag: u16) -> Result<Self, Self::Error> {
        TABLE.iter().map(|option| option.tag).find(|known| known.0 == tag).ok_or("unknown option")
    }
}

impl Tag {
    /// Its row in the table.
    pub fn definition(self) -> &'static Definition {
        TABLE.iter().find(|option| option.tag == self).expect("every tag comes from the table")
    }

    fn term(self) -> Option<Term> {
        TERMS.into_iter().find_map(|(tag, term)| (tag == self).then_some(term))
    }
}

/// The policy options that are older than version 19, and the terms that store them.
pub(crate) const TERMS: [(Tag, Term); 7] = [
    (MAX_IOPS, Term::MaxIops),
    (MAX_BANDWIDTH, Term::MaxBandwidth),
    (BURST, Term::Burst),
    (POOL, Term::Pool),
    (ACK, Term::Ack),
    (MIN_IOPS, Term::MinIops),
    (COMPRESS, Term::Compress),
];

/// A row of [`TABLE`].
#[derive(Debug)]
pub struct Definition {
    /// Identifies it in stored data.
    pub tag: Tag,
    /// Identifies it for users; unique within its scope.
    pub name: &'static str,
    /// The kind of object that has it.
    pub scope: Scope,
    /// Its type.
    pub kind: Kind,
    /// Its value unless it is set; `None`: it has no value then.
    pub default: Option<u64>,
    /// The feature version that introduced it.
    pub since: u16,
    /// What it does, for users.
    pub description: &'static str,
}

/// The kind of object that an option belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Volumes.
    Volume,
    /// Pools.
    Pool,
    /// Policies.
    Policy,
}

impl Scope {
    /// The options of this scope.
    pub fn options(self) -> impl Iterator<Item = &'static Definition> {
        TABLE.iter().filter(move |option| option.scope == self)
    }
}

/// An object that has options. Stored in the log and in snapshots: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    /// A volume.
    Volume(VolumeId),
    /// A pool.
    Pool(PoolId),
    /// A policy.
    Policy(Name),
}

impl Target {
    /// The scope of its options.
    pub fn scope(&self) -> Scope {
        match self {
            Self::Volume(_) => Scope::Volume,
            Self::Pool(_) => Scope::Pool,
            Self::Policy(_) => Scope::Policy,
        }
    }
}

/// New values of options; `None` resets an option to its default.
pub type Changes = BTreeMap<Tag, Option<u64>>;

/// The terms of a policy after `changes`.
pub fn changed_terms(mut terms: Terms, changes: &Changes) -> Terms {
    for (tag, value) in changes {
        if let Some(term) = tag.term() {
            // Some terms take effect by their presence, so a default is never stored.
            put(&mut terms, term, value.filter(|_| *value != tag.definition().default));
        }
    }
    terms
}

/// Inserts `value`, or removes the key if there is none.
pub(crate) fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl MetaState {
    /// The value of an option: the one that was set, or its default.
    pub fn option(&self, target: Target, tag: Tag) -> Option<u64> {
        let stored = match (&target, tag.term()) {
            (Target::Policy(name), Some(term)) => self.policies.named.get(name).and_then(|terms| terms.get(&term)),
            // An index pool is protected and repaired like its data.
            (Target::Pool(pool), _) if [REBUILD_AFTER, UNPROTECTED_WRITES, REBUILD_PRIORITY].contains(&tag) => {
                self.options.get(&(Target::Pool(self.data_pool(*pool).unwrap_or(*pool)), tag))
            }
            _ => self.options.get(&(target, tag)),
        };
        stored.copied().or(tag.definition().default)
    }

    /// Whether an option has a value other than 0: a flag is `true`, or a choice is not the first word.
    pub fn flag(&self, target: Target, tag: Tag) -> bool {
        self.option(target, tag).is_some_and(|value| value != 0)
    }

    /// The commands that make `changes`.
    pub fn option_commands(&self, target: Target, changes: Changes) -> Vec<Command> {
        if changes.is_empty() {
            return Vec::new();
        }
        // The version is raised first, because a refused command stays in the log without raising it.
        let command = Command::SetOptions { target, changes };
        self.raise_command(command.version()).into_iter().chain([command]).collect()
    }

    /// Refuses an object that does not exist, and an option of another scope.
    pub(crate) fn check_option(&self, target: &Target, tag: Tag) -> Result<(), MetaError> {
        match target {
            Target::Volume(id) if self.volume(*id).is_none() => Err(MetaError::NoVolume(*id)),
            Target::Pool(id) if !self.pools.contains_key(id) => Err(MetaError::NoPool(*id)),
            Target::Policy(name) if !self.policies.named.contains_key(name) => Err(MetaError::NoPolicy),
            _ if tag.definition().scope != target.scope() => Err(RegisterError::Invalid.into()),
            _ => Ok(()),
        }
    }

    pub(crate) fn set_options(&mut self, target: &Target, changes: &Changes) -> Result<Outcome, MetaError> {
        changes.keys().try_for_each(|tag| self.check_option(target, *tag))?;
        self.check_encryption(target, changes)?;
        if let Target::Policy(name) = target {
            let terms = changed_terms(self.policies.named.get(name).cloned().unwrap_or_default(), changes);
            self.change_policies(&PolicyCommand::Change { name: name.clone(), terms })?;
        }
        if let (Target::Volume(id), Some(Some(1..))) = (target, changes.get(&ENCRYPT)) {
            self.start_encryption(*id);
        }
        for (tag, value) in changes.iter().filter(|(tag, _)| tag.term().is_none()) {
            self.options.put((target.clone(), *tag), *value);
        }
        self.export_options(target);
        Ok(Outcome::Done)
    }

    /// Deletes the options of an object that is deleted.
    pub(crate) fn remove_options(&mut self, target: &Target) {
        for option in target.scope().options() {
            self.options.remove(&(target.clone(), option.tag));
        }
        self.export_options(target);
    }
}
