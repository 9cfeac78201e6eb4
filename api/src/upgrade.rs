//! The progress of an upgrade, and the hold on the feature version (docs/design/metadata.md#holding-the-feature-version).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The feature version of the cluster, and what its nodes support.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpgradeStatus {
    /// The cluster's feature version. A release that does not support it cannot run.
    pub feature_version: u16,
    /// The oldest release that supports it.
    pub oldest_release: String,
    /// Whether the feature version is held.
    pub held: bool,
    /// `complete`, `mixed` (some nodes support a higher feature version than others), `ready` (all support a higher one than the
    /// cluster has), `unknown` (a node does not respond) or `raising` (a raise has begun, so it is too late for a hold).
    pub state: String,
    /// The nodes.
    pub nodes: Vec<NodeRelease>,
}

/// Ends a hold, and raises the feature version.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FinalizeUpgrade {
    /// Nodes that are down and are not waited for. If one returns with an older release, it stays down.
    #[serde(default)]
    pub without: Vec<String>,
}

/// The release that a node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRelease {
    /// The name of the node.
    pub name: String,
    /// The version and commit of its daemon, if it reports them.
    pub version: Option<String>,
    /// The highest feature version that it supports; `None` if it does not respond.
    pub supported_feature_version: Option<u16>,
}

impl UpgradeStatus {
    /// Derives the state from what the nodes support.
    pub fn new(feature_version: u16, oldest_release: String, held: bool, nodes: Vec<NodeRelease>) -> Self {
        let supported = || nodes.iter().filter_map(|node| node.supported_feature_version);
        let state = match supported().min() {
            lowest if lowest != supported().max() => "mixed",
            _ if supported().count() < nodes.len() => "unknown",
            Some(lowest) if lowest > feature_version => "ready",
            _ => "complete",
        };
        Self { feature_version, oldest_release, held, state: state.to_owned(), nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_ready_or_complete_only_if_every_node_confirms_it() {
        for (supported, state) in [
            ([Some(22), Some(22)], "complete"),
            ([Some(22), Some(24)], "mixed"),
            ([Some(24), Some(24)], "ready"),
            ([Some(24), None], "unknown"),
            ([Some(22), None], "unknown"),
        ] {
            let nodes = supported.map(|it| NodeRelease { supported_feature_version: it, ..Default::default() });
            assert_eq!(UpgradeStatus::new(22, String::new(), false, nodes.into()).state, state, "{supported:?}");
        }
    }
}
