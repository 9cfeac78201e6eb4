//! Parsers for the arguments that several commands share.

use crate::Failure;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use xsan_api::FailureDomain;
pub use xsan_api::values::*;
use xsan_types::{Scheme, SchemeError};

/// A path that does not depend on the working directory, which the daemon does not share.
pub fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(Failure::io(format!("cannot resolve {}", path.display())))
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

/// One of these words, which are the API's names for the variants of `T`.
pub fn word<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    words: &[&'static str],
) -> impl TypedValueParser<Value = T> + use<T> {
    PossibleValuesParser::new(words).try_map(|word| serde_json::from_value(word.into()))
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
        assert_eq!(name_or_snapshot("vm1@monday"), Ok("vm1@monday".into()));
        for wrong in ["", "@monday", "vm1@", "a/b@monday"] {
            assert!(name_or_snapshot(wrong).is_err(), "{wrong:?}");
        }
    }
}
