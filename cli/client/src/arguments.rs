//! Parsers for the arguments that several commands share.

use clap::builder::{PossibleValuesParser, TypedValueParser};
pub use xsan_api::values::*;
use xsan_api::{FailureDomain, Name, OnFull, UnprotectedWrites};
use xsan_types::{Scheme, SchemeError};

/// The name of a volume, pool or node.
pub fn name(text: &str) -> Result<String, String> {
    text.parse::<Name>().map(Into::into).map_err(|error| error.to_string())
}

/// `VOLUME@SNAPSHOT`.
#[derive(Clone, Debug)]
pub struct SnapshotName {
    /// The name of the volume.
    pub volume: String,
    /// The name of the snapshot.
    pub snapshot: String,
}

impl std::fmt::Display for SnapshotName {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}@{}", self.volume, self.snapshot)
    }
}

/// Parses `VOLUME@SNAPSHOT`.
pub fn snapshot_name(text: &str) -> Result<SnapshotName, String> {
    let (volume, snapshot) =
        text.split_once('@').ok_or_else(|| format!("expected VOLUME@SNAPSHOT, for example {text}@first"))?;
    Ok(SnapshotName { volume: name(volume)?, snapshot: name(snapshot)? })
}

/// `VOLUME` or `VOLUME@NAME`.
pub fn name_or_snapshot(text: &str) -> Result<String, String> {
    text.splitn(2, '@').try_for_each(|part| name(part).map(drop))?;
    Ok(text.to_owned())
}

/// What happens to writes while a pool is full.
pub fn on_full() -> impl TypedValueParser<Value = OnFull> {
    PossibleValuesParser::new(["error", "wait"]).map(|text| if text == "wait" { OnFull::Wait } else { OnFull::Error })
}

/// What happens to writes during an outage that find no space for their redundancy.
pub fn unprotected_writes() -> impl TypedValueParser<Value = UnprotectedWrites> {
    let setting = |text: String| if text == "wait" { UnprotectedWrites::Wait } else { UnprotectedWrites::Allow };
    PossibleValuesParser::new(["allow", "wait"]).map(setting)
}

/// Parses a failure domain.
pub fn failure_domain() -> impl TypedValueParser<Value = FailureDomain> {
    PossibleValuesParser::new(["node", "host", "rack", "zone"]).try_map(|name| name.parse::<FailureDomain>())
}

/// Parses an erasure coding scheme.
pub fn erasure_scheme(text: &str) -> Result<Scheme, String> {
    match text.parse::<Scheme>() {
        Ok(scheme) if !scheme.is_replica() => Ok(scheme),
        Ok(_) | Err(SchemeError::Form) => {
            Err("expected K+M, for example 4+2; for replication, use --replicas N".into())
        }
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_name_never_reaches_a_request() {
        assert_eq!(name("vm1"), Ok("vm1".into()));
        for wrong in ["", "vm1/", "p1?x", "a b", "..", "%70"] {
            assert!(name(wrong).is_err(), "{wrong:?}");
        }
    }
}
