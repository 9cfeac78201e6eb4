//! Options of volumes, pools and policies (docs/design/metadata.md#options).

pub use raft_meta::options::parse_percent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// New values by option name: text as users write it, a boolean, a number as in [`OptionInfo::number`], or null to reset.
pub type SetOptions = BTreeMap<String, serde_json::Value>;

/// An option of one volume, pool or policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OptionInfo {
    /// The name of the option.
    pub name: String,
    /// The value as text; sizes are rounded.
    pub value: String,
    /// The exact value, in bytes, seconds or as a count; `None` if the option has no value.
    pub number: Option<u64>,
    /// The default as text.
    pub default: String,
    /// The accepted values, in words.
    pub values: String,
    /// What the option does.
    pub description: String,
}
