//! The settings and marks of a volume that its recovery points keep (docs/design/guest-backups.md#settings-and-marks).

use crate::Labels;
use raft_meta::options::{Definition, ENCRYPT, Scope, Target};
use raft_meta::{AckPolicy, Command, MetaState, Name, PolicyCommand, SafeguardCommand, Term, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_types::VolumeId;

/// XSAN's own labels begin with these. They tie a volume to a storage, a repository or a group.
const OWN_LABELS: [&str; 3] = ["backup/", "proxmox/", "replication/"];

/// The settings and marks of a volume. Its pool, encryption, grants, address and schedules belong to its cluster instead.
// Stored as JSON, which other releases read: fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeTraits {
    /// The options that are set, by name, with their exact values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, u64>,
    /// Its own policy, not that of its pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Its writes are acknowledged only when they are durable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub persisted: bool,
    /// Its labels and its description.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub notes: Labels,
    /// Why it may lack flushed writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspect: Option<String>,
}

/// The response to adding [`VolumeTraits`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AddedTraits {
    /// What the volume did not get, and why.
    pub dropped: Vec<String>,
}

fn options() -> impl Iterator<Item = &'static Definition> {
    Scope::Volume.options().filter(|option| option.tag != ENCRYPT)
}

fn is_own(label: &str) -> bool {
    OWN_LABELS.iter().any(|prefix| label.starts_with(prefix))
}

impl VolumeTraits {
    /// Those that a volume has.
    pub fn of(view: &MetaState, volume: VolumeId) -> Self {
        let value = |option: &Definition| {
            let value = view.option(Target::Volume(volume), option.tag).filter(|it| Some(*it) != option.default)?;
            Some((option.name.to_owned(), value))
        };
        let mut notes = Labels::from(view.labels(volume, None));
        notes.labels.retain(|key, _| !is_own(key));
        Self {
            options: options().filter_map(value).collect(),
            policy: view.policies.of_volumes.get(&volume).map(Name::to_string),
            persisted: view.volume(volume).is_some_and(|it| it.ack == AckPolicy::Persisted),
            notes,
            suspect: view.suspicion(volume).map(str::to_owned),
        }
    }

    /// The commands that give a volume these traits and no others, and what it cannot get. They never move or encrypt its data,
    /// weaken its ack mode, or clear its suspect mark. The caller checks the limits of labels, and that reserved space fits.
    pub fn commands(&self, view: &MetaState, volume: VolumeId) -> (Vec<Command>, Vec<String>) {
        let (has, mut after, mut commands, mut dropped) =
            (Self::of(view, volume), view.clone(), Vec::new(), Vec::new());
        let mut add = |what: String, command: Result<Command, String>| {
            let tried = command.and_then(|command| {
                let mut next = after.clone();
                next.apply(&command).map_err(|error| error.to_string())?;
                let pool =
                    |state: &MetaState| state.volume(volume).map(|it| state.pool_of_policy(volume).unwrap_or(it.pool));
                if pool(&next) != pool(view) || next.encrypts(volume) != view.encrypts(volume) {
                    return Err("it would move or encrypt the volume".into());
                }
                after = next;
                Ok(command)
            });
            match tried {
                Ok(command) => commands.push(command),
                Err(why) => dropped.push(format!("{what}: {why}")),
            }
        };
        if let (Some(reason), None) = (&self.suspect, &has.suspect) {
            let reason = reason.replace(char::is_control, " ");
            add("the suspect mark".into(), Ok(Command::Safeguard(SafeguardCommand::MarkSuspect { volume, reason })));
        }
        for option in options().filter(|option| self.options.get(option.name) != has.options.get(option.name)) {
            let value = self.options.get(option.name).map_or(Ok(None), |value| option.check(*value));
            let set =
                |value| Command::SetOptions { target: Target::Volume(volume), changes: [(option.tag, value)].into() };
            add(format!("option {}", option.name), value.map(set));
        }
        for name in self.options.keys().filter(|name| options().all(|option| option.name != *name)) {
            add(format!("option {name:?}"), Err("this release does not have it".into()));
        }
        let policy = self.policy.as_ref().map(|name| view.policies.named.get_key_value(name.as_str()));
        if self.policy != has.policy {
            let set = PolicyCommand::OfVolume { volume, policy: policy.flatten().map(|(name, _)| name.clone()) };
            let set = if policy == Some(None) { Err("this cluster does not have it".into()) } else { Ok(set.into()) };
            add(format!("policy {:?}", self.policy.as_deref().unwrap_or("none")), set);
        }
        let policy = policy.flatten().or(view.policy_of(volume));
        if self.persisted && !has.persisted && policy.is_none_or(|(_, terms)| !terms.contains_key(&Term::Ack)) {
            add("the ack mode".into(), Ok(Command::SetVolumePolicy { volume, ack: AckPolicy::Persisted }));
        }
        if self.notes != has.notes {
            let (mut new, mut records) = (view.labels(volume, None), Transaction::default());
            new.description.clone_from(&self.notes.description);
            new.labels.retain(|key, _| is_own(key));
            new.labels.extend(self.notes.labels.clone().into_iter().filter(|(key, _)| !is_own(key)));
            records.put(view, Some(volume), &raft_meta::Labels::name(None), &new);
            add("the labels".into(), Ok(records.into()));
        }
        (commands, dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_traits_keep_their_form_and_may_have_unknown_fields() {
        let stored = r#"{"options":{"shared":1},"policy":"p","persisted":true,"notes":{"description":"d","labels":{"a":"b"}},"suspect":"s"}"#;
        let read: VolumeTraits = serde_json::from_str(&stored.replacen('{', r#"{"later":[],"#, 1)).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);
        assert_eq!(serde_json::to_string(&VolumeTraits::default()).unwrap(), "{}");
    }
}
