//! The query parameters of operations.

use crate::{FailureDomain, HistoryRange, JobKind, JobState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Declares the query of a list: that of its page, and its own filters.
macro_rules! list_query {
    ($name:ident { $($(#[$meta:meta])* $field:ident: $kind:ty,)* }) => {
        /// Selects a page of a list.
        #[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
        pub struct $name {
            /// The most items to return. A shorter page is the last one. Without a limit, all are returned.
            #[schemars(range(min = 1, max = 1000))]
            pub limit: Option<usize>,
            /// The key of the last item of the previous page: its name, or its ID if it has none. For a snapshot, `VOLUME@NAME`.
            pub after: Option<String>,
            /// Only items whose keys start with this text.
            pub prefix: Option<String>,
            $($(#[$meta])* pub $field: Option<$kind>,)*
        }
    };
}

list_query!(JobQuery {
    /// Only the jobs in this state.
    state: JobState,
    /// Only the jobs of this kind.
    kind: JobKind,
    /// Only the jobs with this subject.
    subject: String,
});

list_query!(VolumeQuery {
    /// Only the volumes of this pool.
    pool: String,
    /// Only the volumes with this policy.
    policy: String,
    /// Only the volumes with all of these labels: `KEY=VALUE` or `KEY`, separated by commas.
    label: String,
});

list_query!(NodeQuery {
    /// Only the nodes in this state.
    state: String,
    /// Only the nodes of this rack.
    rack: String,
});

list_query!(DeviceQuery {
    /// Only the devices of this node.
    node: String,
    /// Only the devices of this class.
    class: String,
});

list_query!(PageQuery {});

impl PageQuery {
    /// Only the first item.
    pub fn first() -> Self {
        Self { limit: Some(1), ..Self::default() }
    }
}

list_query!(BackupQuery {
    /// Only the backups of volumes that had this name.
    volume: String,
    /// Only the backups of the volume with this ID.
    volume_id: u64,
});

list_query!(SnapshotQuery {
    /// Only the snapshots with all of these labels: `KEY=VALUE` or `KEY`, separated by commas.
    label: String,
});

list_query!(TrashQuery {
    /// Only the volume with this name.
    name: String,
});

/// How a device is removed.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct RemoveDeviceQuery {
    /// Copies what can still be read from a failed device, instead of giving it up at once.
    #[serde(default)]
    pub copy_first: bool,
}

/// The query of the routes that list what would be lost.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct LossQuery {
    /// Refuses the request without a quorum, because the removal would then fail even with consent.
    #[serde(default)]
    pub for_removal: bool,
}

/// How long a request waits for a job.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct WaitQuery {
    /// The seconds to wait for its end, at most 60.
    #[serde(default)]
    pub wait: u64,
}

/// How a node is removed.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct RemoveNodeQuery {
    /// Gives up the node's devices with the data that they hold.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// Where reading begins.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct UnreadableQuery {
    /// The offset in bytes.
    #[serde(default)]
    pub from: u64,
}

/// What clearing a suspect mark may discard.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClearQuery {
    /// Discards the newer data that a cluster recovery has kept.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The query of a request for events.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct EventsQuery {
    /// Only events after this number.
    #[serde(default)]
    pub after: u64,
    /// Seconds to wait for the first one.
    #[serde(default)]
    pub wait: u64,
}

/// The failure to predict.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct WhatIfQuery {
    /// Names of nodes, separated by commas.
    #[serde(default)]
    pub lose: String,
}

/// Which history is shown.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct HistoryQuery {
    /// The period.
    #[serde(default)]
    pub range: HistoryRange,
}

/// The pool for which schemes are compared.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SchemesQuery {
    /// `node`, `host`, `rack` or `zone`; by default that of a new pool.
    #[schemars(with = "Option<String>")]
    pub failure_domain: Option<FailureDomain>,
    /// Count only the devices of this class.
    pub class: Option<String>,
}
