//! Who may raise the feature version, and the hold with which an operator prevents it (docs/design/metadata.md#holding-the-feature-version).
//!
//! The state machine cannot enforce a hold: a refused command stays in the log, where an older release would stop at it. So a
//! host first stores its intent in the record that a hold would occupy, and only one of the two can succeed.

use crate::Done;
use crate::maps::answers;
use crate::member::Member;
use crate::{ClusterError, refused};
use raft_meta::format::{FEATURE_VERSION, FEATURE_VERSION_MIN};
use raft_meta::{MetaState, NodeState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_api::command;
use xsan_types::ErrorKind;

/// The release that supports feature versions up to [`FEATURE_VERSION_MIN`].
const PREVIOUS_RELEASE: &str = "0.3.0";

const NAME: &str = "upgrade";

/// See docs/format/upgrade.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Gate {
    /// No host may propose a command above the cluster's feature version.
    Held,
    /// The log may contain commands up to this feature version.
    Raising(u16),
}

impl Record for Gate {
    // A table of its own would need a feature version above the one that is to be held.
    const TABLE: Table = Table::AccessSettings;
}

impl Gate {
    /// A record that cannot be decoded counts as a hold, which finalizing replaces.
    fn of(view: &MetaState) -> Option<Self> {
        view.record(None, NAME).unwrap_or(Some(Self::Held))
    }

    fn store(self, view: &MetaState) -> Transaction {
        let mut transaction = Transaction::default();
        if Self::of(view) != Some(self) {
            transaction.put(view, None, NAME, &self);
        }
        transaction
    }
}

/// Whether the feature version is held.
pub fn is_held(view: &MetaState) -> bool {
    Gate::of(view) == Some(Gate::Held)
}

/// The higher feature version to which a host has begun to raise the cluster's, if any.
pub fn pending_version(view: &MetaState) -> Option<u16> {
    match Gate::of(view) {
        Some(Gate::Raising(next)) if next > view.version() => Some(next),
        _ => None,
    }
}

/// The oldest release that supports a feature version.
pub fn oldest_release(version: u16) -> &'static str {
    if version <= FEATURE_VERSION_MIN { PREVIOUS_RELEASE } else { env!("CARGO_PKG_VERSION") }
}

fn check_not_held(view: &MetaState, needed: u16) -> Result<(), ClusterError> {
    (!is_held(view)).ok_or_else(|| {
        let version = view.version();
        let message = format!(
            "this operation requires feature version {needed}, but version {version} is held to allow a downgrade"
        );
        let next_step =
            "upgrade all hosts and run `xsan cluster upgrade finalize`, which rules out a downgrade; then try again";
        refused(ErrorKind::Invalid, message, next_step).with_code(xsan_api::ErrorCode::UpgradeRequired)
    })
}

/// Stores the intent to raise the feature version, in place of a hold if there is one.
fn raising(view: &MetaState, version: u16) -> Transaction {
    match Gate::of(view) {
        Some(Gate::Raising(known)) if known >= version => Transaction::default(),
        _ => Gate::Raising(version).store(view),
    }
}

fn holding(view: &MetaState) -> Result<Transaction, ClusterError> {
    let Some(next) = pending_version(view) else { return Ok(Gate::Held.store(view)) };
    Err(refused(
        ErrorKind::Invalid,
        format!("it is too late for a hold: a host has begun to raise the feature version to {next}"),
        "upgrade all hosts, then run `xsan cluster upgrade finalize`",
    ))
}

/// `supported`: the name of each host, and its highest feature version if it responds.
fn check_supported(supported: &[(String, Option<u16>)], version: u16) -> Result<(), ClusterError> {
    let names = |is_meant: &dyn Fn(Option<u16>) -> bool| {
        let meant = supported.iter().filter(|(_, highest)| is_meant(*highest));
        meant.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let older = names(&|highest: Option<u16>| highest.is_some_and(|highest| highest < version));
    let silent = names(&|highest: Option<u16>| highest.is_none());
    if !older.is_empty() {
        let message =
            format!("this operation requires the new release on all hosts, but these run an older one: {older}");
        let refusal = refused(ErrorKind::Unavailable, message, "upgrade those hosts one at a time, then try again");
        return Err(refusal.with_code(xsan_api::ErrorCode::UpgradeRequired));
    }
    silent.is_empty().ok_or(ClusterError::SilentHosts(silent))
}

impl Member {
    /// Checks that a feature version may be used (docs/design/metadata.md#feature-versions):
    /// a replica stops at a command that it does not know.
    ///
    /// # Errors
    /// A lower version is held; hosts are older or do not respond; there is no quorum.
    pub async fn check_all_know(&self, version: u16) -> Result<(), ClusterError> {
        // A version in use was checked when it was enabled, and older hosts cannot join since.
        if version <= self.view().version() {
            return Ok(());
        }
        let view = self.newest_view().await?;
        if version <= view.version() {
            return Ok(());
        }
        check_not_held(&view, version)?;
        check_supported(&self.supported_versions(&view).await, version)
    }

    /// Must precede every proposal whose feature version the cluster may not have yet. No hold can be set afterwards, until the
    /// cluster has that version.
    ///
    /// # Errors
    /// A host is older or does not respond; the version is held; there is no quorum.
    pub async fn permit(&self, version: u16) -> Result<(), ClusterError> {
        self.check_all_know(version).await?;
        if version <= self.view().version().max(FEATURE_VERSION_MIN) {
            return Ok(());
        }
        self.change_gate(|view| match version > view.version() {
            true => check_not_held(view, version).map(|()| raising(view, version)),
            false => Ok(Transaction::default()),
        })
        .await
    }

    /// Holds the feature version until [`Member::finalize_upgrade`].
    ///
    /// # Errors
    /// The version is being raised; there is no quorum.
    pub async fn hold_feature_version(&self) -> Result<(), ClusterError> {
        self.change_gate(holding).await
    }

    /// Ends a hold, and raises the feature version to that of this release.
    ///
    /// # Errors
    /// The hosts differ in their feature versions; one does not respond and is not in `without`; there is no quorum.
    pub async fn finalize_upgrade(&self, without: &[String]) -> Result<(), ClusterError> {
        let view = self.newest_view().await?;
        for name in without {
            let node = view.node_named(name).ok_or_else(|| ClusterError::NoNode(name.clone()))?;
            // A node whose join was never completed is not marked down.
            if answers(node.state) {
                return Err(ClusterError::Invalid(format!("node {name} is not down, so it cannot be left out")));
            }
        }
        let mut supported = self.supported_versions(&view).await;
        supported.retain(|(name, highest)| highest.is_some() || !without.contains(name));
        // If another host is newer than this one, the hold is meant for that upgrade.
        let newest = supported.iter().filter_map(|(_, highest)| *highest).fold(FEATURE_VERSION, u16::max);
        check_supported(&supported, newest).map_err(|error| match &error {
            ClusterError::SilentHosts(names) => refused(
                ErrorKind::Unavailable,
                error.to_string(),
                format!(
                    "bring the hosts back and try again; if they will not return, run `{}`",
                    command!("cluster upgrade finalize --without {}", names.replace(' ', ""))
                ),
            ),
            _ => error,
        })?;
        self.change_gate(|view| Ok(raising(view, FEATURE_VERSION))).await?;
        if let Some(raise) = self.view().raise_command(FEATURE_VERSION) {
            self.consensus.propose(raise).await?;
            tracing::info!(version = FEATURE_VERSION, "finalized the upgrade, which rules out a downgrade");
        }
        Ok(())
    }

    async fn supported_versions(&self, view: &MetaState) -> Vec<(String, Option<u16>)> {
        let nodes = view.nodes.values().filter(|node| node.state != NodeState::Removed);
        futures::future::join_all(nodes.map(|node| async move {
            let highest = match self.is(node.id) {
                true => Some(FEATURE_VERSION),
                false => self.report_of(node.id).await.map(|report| report.metadata_version),
            };
            (node.name.to_string(), highest)
        }))
        .await
    }

    /// The future is boxed because a transaction calls [`Member::permit`], which returns at once for this record's version.
    fn change_gate<'a>(
        &'a self,
        decide: impl Fn(&MetaState) -> Result<Transaction, ClusterError> + Send + 'a,
    ) -> Done<'a, ()> {
        Box::pin(self.transact(move |view, changes| decide(view).map(|decided| *changes = decided)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::{Command, MetaError};
    use xsan_types::ClusterId;

    fn state(version: u16) -> MetaState {
        let mut state = MetaState::new(ClusterId(1), false);
        state.apply(&Command::RaiseVersion { version }).expect("raised");
        state
    }

    #[test]
    fn of_a_concurrent_hold_and_raise_only_the_first_succeeds() {
        let before = state(FEATURE_VERSION_MIN);
        let hold = Command::from(holding(&before).expect("allowed"));
        let raise = Command::from(raising(&before, FEATURE_VERSION));
        assert!(hold.version().max(raise.version()) <= FEATURE_VERSION_MIN, "the previous release can apply both");

        let mut held = before.clone();
        held.apply(&hold).expect("first");
        assert_eq!(held.apply(&raise), Err(MetaError::RecordChanged));
        assert!(
            matches!(check_not_held(&held, FEATURE_VERSION), Err(ClusterError::Api(it)) if it.code == "upgrade_required")
        );

        let mut raised = before;
        raised.apply(&raise).expect("first");
        assert_eq!(raised.apply(&hold), Err(MetaError::RecordChanged));
        assert!(holding(&raised).is_err_and(|error| error.to_string().contains("too late")));
        raised.apply(&Command::RaiseVersion { version: FEATURE_VERSION }).expect("raised");
        raised.apply(&holding(&raised).expect("for the next upgrade").into()).expect("held");
        assert!(is_held(&raised));
    }

    #[test]
    fn the_record_keeps_its_bytes() {
        for (gate, value) in [(Gate::Held, &[1, 1, 0][..]), (Gate::Raising(24), &[1, 2, 1, 24][..])] {
            let command = raft_meta::format::encode_command(&gate.store(&state(FEATURE_VERSION_MIN)).into());
            // No volume, table 0, the name, no expected value; then the new value with its length.
            assert!(command.ends_with(&[&b"\0\0\x07upgrade\0"[..], value].concat()), "{command:?}");
        }
    }
}
