//! Restarts of guests on other hosts (docs/design/restarts.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The order of a rule that names none.
pub const DEFAULT_ORDER: u16 = 100;

/// Turns restarts on or off, and gives the order of guests. Exactly one of the first three fields is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartRule {
    /// A guest.
    pub guest: Option<String>,
    /// The guests that have a volume with this label, as `KEY` or `KEY=VALUE`.
    pub volume_label: Option<String>,
    /// Every guest, including future ones.
    pub all_guests: bool,
    /// Whether they are restarted. Null removes the rule.
    pub enabled: Option<bool>,
    /// Guests with a lower order are started first, also by a failover. Default: their present order, or 100.
    pub order: Option<u16>,
}

impl RestartRule {
    /// What it selects, for people.
    pub fn selection(&self) -> String {
        let of_label = || Some(format!("label {}", self.volume_label.as_ref()?));
        self.guest
            .as_ref()
            .map(|guest| format!("guest {guest}"))
            .or_else(of_label)
            .unwrap_or_else(|| "all guests".into())
    }
}

/// Whether a guest would be restarted, or how far that is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RestartState {
    /// It would be started on another host if its own failed now.
    Ready,
    /// It is shut off, or its host is in maintenance mode or was stopped.
    Off,
    /// The hosts have not checked it yet, or its own does not respond.
    Unknown,
    /// It could not be started on another host.
    Blocked,
    /// It must be started, but something prevents that.
    Waiting,
    /// A host is starting it, or will next.
    Starting,
    /// All attempts to start it have failed.
    Failed,
}

impl std::fmt::Display for RestartState {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(out)
    }
}

/// The restarts of a guest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RestartInfo {
    /// Guests with a lower order are started first.
    pub order: u16,
    /// Its state.
    pub state: RestartState,
    /// The cause of that state.
    pub reason: Option<String>,
    /// The node that is starting it, or would.
    pub successor: Option<String>,
    /// Its recent attempts, the oldest first.
    pub attempts: Vec<RestartAttempt>,
}

/// An attempt to start a guest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RestartAttempt {
    /// The node.
    pub node: String,
    /// When it ended, or else began, in milliseconds since 1970.
    pub millis: u64,
    /// Whether it has succeeded; null while it runs.
    pub succeeded: Option<bool>,
    /// Why not.
    pub error: Option<String>,
}

impl std::fmt::Display for RestartAttempt {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let result = self.error.as_deref().unwrap_or(if self.succeeded.is_some() { "started" } else { "starting" });
        write!(out, "on {}: {result}", self.node)
    }
}

/// What the deputy of a daemon knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeputyLease {
    /// See [`GuardOrders::expiry_nanos`].
    pub expiry_nanos: u64,
}

/// What the deputy of a daemon needs in order to continue its lease (docs/design/restarts.md#the-lease).
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GuardOrders {
    /// When the lease expires, in nanoseconds of the host's monotonic clock.
    pub expiry_nanos: u64,
    /// The ID and the address of every node.
    pub nodes: Vec<(u32, String)>,
    /// The IDs of the voters.
    pub voters: Vec<u32>,
    /// The IDs of the guests to pause without a lease.
    pub guests: Vec<u64>,
}
