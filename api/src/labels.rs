//! Labels and descriptions of volumes and snapshots.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What users have noted about an object. Viewers can read it, so it must not contain secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Labels {
    /// Text for people, of at most 1024 characters.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub description: String,
    /// At most 32 pairs. A key has up to 128 letters, digits and `._-/`; a value has up to 256 bytes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// Changes labels or a description. What is omitted stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeLabels {
    /// The new description; empty removes it.
    #[schemars(length(max = 1024))]
    pub description: Option<String>,
    /// The labels to set. A null value removes one.
    pub labels: BTreeMap<String, Option<String>>,
}

impl Labels {
    /// Whether there is neither a label nor a description.
    pub fn is_empty(&self) -> bool {
        self.description.is_empty() && self.labels.is_empty()
    }

    /// The labels as `KEY=VALUE`.
    pub fn pairs(&self) -> impl Iterator<Item = String> {
        self.labels.iter().map(|(key, value)| format!("{key}={value}"))
    }

    /// Whether it meets all conditions of a selector such as `team=db,backup`.
    pub fn matches(&self, selector: &str) -> bool {
        selector.split(',').filter(|term| !term.is_empty()).all(|term| match term.split_once('=') {
            Some((key, value)) => self.labels.get(key).is_some_and(|found| found == value),
            None => self.labels.contains_key(term),
        })
    }
}

impl From<raft_meta::Labels> for Labels {
    fn from(raft_meta::Labels { description, labels }: raft_meta::Labels) -> Self {
        Self { description, labels }
    }
}
