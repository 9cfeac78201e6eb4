//! Options of volumes, pools and policies (docs/design/metadata.md#options).

pub mod values;

use crate::{NO_TERM, PolicyTerms};
pub use raft_meta::options::{self as option_table, parse_percent};
use raft_meta::options::{Definition, Kind, Tag};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use xsan_types::format_bytes;

/// New values by option name: text as users write it, a boolean, a number as in [`OptionInfo::number`], or null to reset.
pub type SetOptions = BTreeMap<String, Value>;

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

/// Parses the text of an option's flag or field for [`SetOptions`]. The daemon checks words and the names of pools.
pub fn parse_option(option: &Definition, text: &str) -> Result<Value, String> {
    let is = |word| values::is_word(text, word);
    let number = match option.kind {
        Kind::Flag | Kind::Choice(_) | Kind::Pool => return Ok(text.into()),
        // As in `xsan option set`, both words turn it off.
        Kind::Seconds { .. } if is("none") => Ok(0),
        Kind::Seconds { .. } => Ok(values::seconds_or_never(text)?.into()),
        _ if is("none") => return Ok(Value::Null),
        Kind::Bytes => values::size(text),
        Kind::Rate { .. } => values::rate(text),
        Kind::Count { .. } => values::count(text),
        Kind::Percent { .. } => parse_percent(text),
    };
    let number = number.map_err(|error| format!("{error}; or use `none`"))?;
    Ok(option.check(number)?.into())
}

impl From<&SetOptions> for PolicyTerms {
    fn from(options: &SetOptions) -> Self {
        let get = |tag: Tag| options.get(tag.definition().name);
        let number = |tag| get(tag).map(|value| value.as_u64().unwrap_or(0));
        let word = |tag| get(tag).map(|value| value.as_str().unwrap_or(NO_TERM).to_owned());
        Self {
            min_iops: number(option_table::MIN_IOPS),
            max_iops: number(option_table::MAX_IOPS),
            max_bandwidth: number(option_table::MAX_BANDWIDTH),
            burst_seconds: number(option_table::BURST),
            pool: word(option_table::POOL),
            ack: word(option_table::ACK),
            compress: get(option_table::COMPRESS).map(|value| *value == true),
            encrypt: get(option_table::POLICY_ENCRYPT).map(|value| *value == true),
            space_reservation_percent: number(option_table::POLICY_SPACE_RESERVATION),
        }
    }
}

impl fmt::Display for PolicyTerms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [
            self.pool.as_ref().map(|pool| format!("in pool {pool}")),
            (self.compress == Some(true)).then(|| "new data is compressed".to_owned()),
            (self.encrypt == Some(true)).then(|| "volumes are encrypted".to_owned()),
            self.space_reservation_percent.map(|percent| format!("{percent} % of each volume's size reserved")),
            self.min_iops.map(|least| format!("{least} IOPS reserved per volume")),
            self.max_iops.map(|most| format!("at most {most} IOPS")),
            self.max_bandwidth.map(|most| format!("at most {}/s", format_bytes(most))),
            self.burst_seconds.map(|time| format!("burst allowance of {}", values::duration(time))),
            self.ack.as_ref().map(|ack| format!("writes are acknowledged when they are {ack}")),
        ];
        let set = Vec::from_iter(all.into_iter().flatten()).join(", ");
        f.write_str(if set.is_empty() { "no settings" } else { &set })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_of_policies_reaches_their_routes() {
        for option in option_table::Scope::Policy.options() {
            let options = SetOptions::from([(option.name.to_owned(), parse_option(option, "none").expect("valid"))]);
            assert_ne!(PolicyTerms::from(&options), PolicyTerms::default(), "{}", option.name);
        }
    }
}
