//! Device classes (docs/design/placement.md#device-classes).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The words that stand for no class in requests. No class has such a name.
pub const NO_CLASS: [&str; 2] = ["any", "none"];

/// The devices of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClassStatus {
    /// Its name.
    pub name: String,
    /// Its devices, without those that were given up.
    pub devices: usize,
    /// The nodes that have them.
    pub nodes: usize,
    /// Their raw size, in bytes.
    pub capacity: u64,
    /// What is used of it; null while a device is offline.
    pub used: Option<u64>,
    /// The pools that may store shards on them.
    pub pools: Vec<String>,
}

/// Changes the classes of a pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SetPoolClasses {
    /// The class of its data, or `any`. Null keeps it.
    pub class: Option<String>,
    /// The class of its journals and its index, or `none`. Null keeps it.
    pub journal_class: Option<String>,
    /// Only return the plan.
    pub dry_run: bool,
}

/// Changes the class of devices.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetDeviceClass {
    /// Their IDs, or unique prefixes.
    pub devices: Vec<String>,
    /// The new class.
    pub class: String,
    /// Only return the plan.
    #[serde(default)]
    pub dry_run: bool,
}

/// The data that a change of classes moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClassPlan {
    /// One entry for each pool that has volumes and is affected.
    pub moves: Vec<PlannedMove>,
}

/// An estimate for one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedMove {
    /// Its name.
    pub pool: String,
    /// The share of its shards that moves.
    pub percent: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of devices that the pool uses afterwards.
    pub devices: usize,
    /// The pool's usable space afterwards.
    pub usable_bytes: u64,
}
