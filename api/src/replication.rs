//! Replication to a second site (docs/design/replication.md).

use crate::text::in_words;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xsan_types::format_bytes;

/// Invites another cluster to replicate groups of this one.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InviteSite {
    /// The name by which this cluster knows the other one.
    pub name: String,
    /// Where the other cluster reaches this one, as `HOST:PORT`. Default: the addresses of its hosts.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// How long the invitation can be accepted. Default: a day.
    pub valid_seconds: Option<u32>,
}

/// An invitation. It is shown only once.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct SiteInvitation {
    /// The secret text that the other cluster accepts.
    pub invitation: String,
    /// The addresses in it.
    pub addresses: Vec<String>,
    /// When it expires, in milliseconds since 1970.
    pub expires_millis: u64,
}

/// Accepts an invitation. This cluster then keeps replicas of the groups that the other one offers.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AcceptSite {
    /// The name by which this cluster knows the other one.
    pub name: String,
    /// The text of the invitation.
    pub invitation: String,
    /// Where the other cluster reaches this one. Default: the addresses of its hosts.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Further settings.
    #[serde(default)]
    pub settings: ChangeSite,
}

/// Changes the settings of a peer. What is omitted stays.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeSite {
    /// The pool of new replicas.
    pub pool: Option<String>,
    /// The bytes per second that this cluster receives from the peer at most; 0: no limit.
    pub limit_bytes: Option<u64>,
    /// Where this cluster reaches the peer.
    pub peer_addresses: Option<Vec<String>>,
    /// For each network or bridge of the peer's guests, the one that they get here. They replace the previous ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<std::collections::BTreeMap<String, String>>,
    /// Whether this site starts the guests that the peer hands over, without a command here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepts_handovers: Option<bool>,
}

/// Another cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SiteInfo {
    /// Its name here.
    pub name: String,
    /// Whether an invitation has been accepted.
    pub is_paired: bool,
    /// Whether it has responded to the last contact.
    pub is_reached: bool,
    /// Where it is reached.
    pub addresses: Vec<String>,
    /// Whether this cluster creates replicas of its groups.
    pub accepts_groups: bool,
    /// The pool of new replicas; null: the default pool.
    pub pool: Option<String>,
    /// The bytes per second that this cluster receives from it at most.
    pub limit_bytes: Option<u64>,
    /// See [`ChangeSite::networks`].
    pub networks: std::collections::BTreeMap<String, String>,
    /// See [`ChangeSite::accepts_handovers`].
    pub accepts_handovers: bool,
    /// Why the last contact failed.
    pub error: Option<String>,
}

/// Starts to replicate a group. It has either volumes, a label, a guest or all guests.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CreateReplication {
    /// Its name on both sites.
    pub name: String,
    /// The peer that gets the replica.
    pub peer: String,
    /// Its members and settings.
    #[serde(default)]
    pub settings: ChangeReplication,
}

/// Changes a group. What is omitted stays. Only the history can be changed at the replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChangeReplication {
    /// The names of all its volumes.
    pub volumes: Option<Vec<String>>,
    /// A selector such as `app=shop`. The group has the volumes that match it.
    pub label: Option<String>,
    /// A guest. The group has its disks, its definition, its UEFI variables and its TPM state.
    pub guest: Option<String>,
    /// Give every guest, including future ones, a group of its own, whose name begins with this one's.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub all_guests: bool,
    /// The guests that `all_guests` omits. They replace the previous list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub excluded_guests: Option<Vec<String>>,
    /// The time between two rounds. Default: 60.
    pub every_seconds: Option<u32>,
    /// The age from which health warns. Default: 300 more than twice the interval.
    pub warn_seconds: Option<u32>,
    /// For how many days this site keeps the points that it has received. Default: 7.
    pub keep_days: Option<u32>,
    /// For how many months it keeps the first point of each.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_months: Option<u32>,
    /// For how many years it keeps the first point of each.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_years: Option<u32>,
}

/// The role of a site in a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReplicationRole {
    /// Guests use the volumes.
    Primary,
    /// It was the primary, refuses guests, and waits for the other site to take over.
    Demoted,
    /// It receives recovery points.
    #[default]
    Replica,
}

impl std::fmt::Display for ReplicationRole {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
}

/// A replication group, as this site knows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicationInfo {
    /// Its name.
    pub name: String,
    /// The other site.
    pub peer: String,
    /// The role of this site.
    pub role: ReplicationRole,
    /// A promotion has begun.
    pub is_promoting: bool,
    /// It rises with each promotion.
    pub epoch: u64,
    /// The role of the other site; null: it cannot be reached, or does not have the group.
    pub peer_role: Option<ReplicationRole>,
    /// Its volumes.
    pub volumes: Vec<String>,
    /// The selector of its volumes, if it has one.
    pub label: Option<String>,
    /// Its guest, if it has one.
    pub guest: Option<String>,
    /// The disks of that guest that are no volumes of this cluster. Only in the response that creates the group.
    pub skipped_disks: Vec<String>,
    /// The guest has neither run nor been updated at this site since its promotion.
    #[serde(default)]
    pub awaits_guest: bool,
    /// Why the other site will not get all of the guest's present state. Only in the response to a demotion that has accepted that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<String>,
    /// The time between two rounds.
    pub every_seconds: u32,
    /// The age from which health warns.
    pub warn_seconds: u32,
    /// For how many days this site keeps the points that it has received.
    pub keep_days: u32,
    /// See [`ChangeReplication::keep_months`].
    pub keep_months: u32,
    /// See [`ChangeReplication::keep_years`].
    pub keep_years: u32,
    /// It only creates a group for each guest, and has no volumes or points of its own.
    pub all_guests: bool,
    /// The guests that it omits.
    pub excluded_guests: Vec<String>,
    /// The groups that it has created.
    pub groups: Vec<String>,
    /// A forced failover would lose the writes of at most so many seconds; null: the replica has no recovery point yet.
    pub age_seconds: Option<u64>,
    /// On a primary, the space that all snapshots of its volumes keep, including those held for the peer. Only in lists.
    pub held_bytes: Option<u64>,
    /// The recovery points of this site, the oldest first. Not in lists.
    pub points: Vec<RecoveryPoint>,
    /// The snapshots with writes that only this site has, as `VOLUME@SNAPSHOT`.
    pub diverged: Vec<String>,
    /// The transfer that the replica has begun.
    pub transfer: Option<ReplicationTransfer>,
    /// Why replication does not proceed.
    pub error: Option<String>,
    /// What to do about that.
    pub next_step: Option<String>,
}

/// Snapshots of one instant.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RecoveryPoint {
    /// The name of its snapshots.
    pub name: String,
    /// That instant, in milliseconds since 1970.
    pub millis: u64,
    /// The time since the primary was last known to have this content.
    pub age_seconds: u64,
    /// Its volumes.
    pub volumes: Vec<String>,
    /// The volumes of the group that it lacks, because they could not be sent or received.
    pub omitted: Vec<String>,
    /// Its volumes that may have outdated blocks.
    pub suspect: Vec<String>,
    /// Its volumes that may have unreadable blocks at this site.
    pub damaged: Vec<String>,
    /// Why it lacks a part of its guest, or has an older definition, UEFI variables or TPM state than its disks.
    #[serde(default)]
    pub omissions: Vec<String>,
}

impl RecoveryPoint {
    /// Its flaws, for people.
    pub fn flaws_in_text(&self) -> Option<String> {
        let flaws = [("lacks", &self.omitted), ("suspect:", &self.suspect), ("may be damaged:", &self.damaged)];
        let of_guest = [("the guest's state is incomplete or outdated:", &self.omissions)];
        let flaws = flaws.iter().chain(&of_guest).filter(|(_, names)| !names.is_empty());
        flaws.map(|(what, names)| format!("{what} {}", names.join(", "))).reduce(|all, next| format!("{all}; {next}"))
    }
}

/// The progress of a transfer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicationTransfer {
    /// The part of the volumes that is complete, including what is unchanged or empty.
    pub done_bytes: u64,
    /// The size of the volumes.
    pub total_bytes: u64,
    /// The time left, if the rest of the volumes is like this part.
    pub eta_seconds: Option<u64>,
}

/// What a demotion may give up.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DemoteQuery {
    /// Continue although the other site will not get all of the guest's present state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
}

/// Makes this site the primary of a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PromoteReplication {
    /// Do not wait for the other site. Its writes since the recovery point stay there.
    pub force: bool,
    /// With `force`, the name of the recovery point. Default: the newest.
    pub point: Option<String>,
}

/// Clones the volumes of a recovery point.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TestReplication {
    /// Its name. Default: the newest.
    pub point: Option<String>,
    /// What the name of a clone adds to that of its volume. Default: `-test`.
    pub suffix: Option<String>,
}

/// The clones of a test.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TestedReplication {
    /// Their source.
    pub point: RecoveryPoint,
    /// Their names.
    pub clones: Vec<String>,
}

/// Selects a recovery point.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PointQuery {
    /// Its name. Default: the newest, or the one that was promoted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<String>,
}

impl ReplicationInfo {
    /// The role of this site, for people.
    pub fn role_in_text(&self) -> String {
        if self.is_promoting { "promoting".to_owned() } else { self.role.to_string() }
    }

    /// The other site and its role, for people.
    pub fn peer_in_text(&self) -> String {
        if self.all_guests {
            return self.peer.clone();
        }
        format!("{} ({})", self.peer, self.peer_role.map_or_else(|| "unknown".to_owned(), |role| role.to_string()))
    }

    /// The age of the newest recovery point, for people.
    pub fn age_in_text(&self) -> String {
        self.age_seconds.map_or_else(|| if self.all_guests { "-" } else { "none yet" }.to_owned(), in_words)
    }

    /// What it is doing, or why it does not proceed.
    pub fn state_in_text(&self) -> String {
        let progress = self.transfer.filter(|it| it.done_bytes > 0).map(|transfer| {
            let left = transfer.eta_seconds.map(|seconds| format!(", about {} left", in_words(seconds)));
            let percent = u128::from(transfer.done_bytes) * 100 / u128::from(transfer.total_bytes.max(1));
            format!("{percent} % of {}{}", format_bytes(transfer.total_bytes), left.unwrap_or_default())
        });
        match (&self.error, progress, self.age_seconds) {
            _ if self.role == ReplicationRole::Primary && self.peer_role == Some(self.role) => {
                "two primaries".to_owned()
            }
            (None, ..) if self.all_guests => {
                format!("all guests, in {}", crate::text::counted(self.groups.len(), "group"))
            }
            (Some(error), Some(progress), _) => format!("{error} (copied {progress})"),
            (Some(error), ..) => error.clone(),
            (_, Some(progress), _) => format!("copying, {progress}"),
            (_, _, age) if age.is_none() || self.transfer.is_some() => "copying".to_owned(),
            _ if self.is_promoting => "taking over".to_owned(),
            (_, _, Some(age)) if age > self.warn_seconds.into() => "late".to_owned(),
            _ => "ok".to_owned(),
        }
    }
}
