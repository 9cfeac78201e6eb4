//! The fields of a query or a form.

use std::fmt::Display;
use xsan_api::client::{ClientError, escape};
use xsan_api::{ApiError, Name};
use xsan_types::{ErrorKind, parse_bytes, parse_duration};

/// Names and values, in the order of the request.
#[derive(Default)]
pub(crate) struct Fields(pub Vec<(String, String)>);

impl Fields {
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.trim())
    }

    /// The value, or `default` if the field was not sent.
    pub(crate) fn or<'a>(&'a self, name: &'a str, default: &'a str) -> &'a str {
        self.all(name).next().unwrap_or(default)
    }

    /// The value; empty if the field was not sent.
    pub(crate) fn text<'a>(&'a self, name: &'a str) -> &'a str {
        self.or(name, "")
    }

    /// The value, unless it is empty.
    pub(crate) fn optional(&self, name: &str) -> Option<String> {
        Some(self.text(name)).filter(|text| !text.is_empty()).map(str::to_owned)
    }

    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        self.all(name).filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        !self.text(name).is_empty()
    }

    /// The name of a volume, snapshot, pool or policy.
    pub(crate) fn name(&self, field: &str) -> Result<String, ClientError> {
        Ok(labelled("name", self.text(field).parse::<Name>())?.into())
    }
}

/// A size with a unit. A bare number would be bytes, which nobody means in a form.
pub(crate) fn size(label: &str, text: &str) -> Result<u64, ClientError> {
    let bytes = labelled(label, parse_bytes(text))?;
    if text.ends_with(|last: char| last.is_ascii_digit()) {
        return Err(invalid(format!("the {label} has no unit"), "add a unit, for example 100GiB"));
    }
    Ok(bytes)
}

/// A size, or a change of `current` such as `+10GiB`.
pub(crate) fn new_size(text: &str, current: u64) -> Result<u64, ClientError> {
    match text.split_at_checked(1) {
        Some(("+", more)) => Ok(current.saturating_add(size("size", more)?)),
        Some(("-", less)) => Ok(current.saturating_sub(size("size", less)?)),
        _ => size("size", text),
    }
}

/// The items of a list with commas.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// A duration of at least one second.
pub(crate) fn seconds(label: &str, text: &str) -> Result<u32, ClientError> {
    let seconds = u32::try_from(labelled(label, parse_duration(text))?.as_secs()).ok().filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| invalid(format!("the {label} is out of range"), "use a duration such as 30m"))
}

/// Names the field in the error of its parser.
pub(crate) fn labelled<T>(label: &str, parsed: Result<T, impl Display>) -> Result<T, ClientError> {
    parsed.map_err(|error| invalid(format!("invalid {label}: {error}"), ""))
}

pub(crate) fn invalid(message: impl Into<String>, next_step: &str) -> ClientError {
    ApiError::new(ErrorKind::Invalid, message, next_step).into()
}

/// A path with a query. Empty values are omitted.
pub(crate) fn address(path: &str, query: &[(&str, &str)]) -> String {
    let pairs = query.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<String> = pairs.map(|(name, value)| format!("{name}={}", escape(value))).collect();
    if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_need_a_unit_and_a_sensible_range() {
        assert_eq!((size("size", "1.5 GiB").unwrap(), seconds("time", "30m").unwrap()), (3 << 29, 1800));
        for wrong in ["", "100", "-1G", "1,5G", "99999999999T"] {
            assert!(size("size", wrong).is_err(), "{wrong:?}");
        }
        for wrong in ["", "0s", "10", "5000000d"] {
            assert!(seconds("time", wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_value_stays_inside_its_parameter() {
        assert_eq!(address("/volumes", &[("q", "a&b=#"), ("sort", "")]), "/volumes?q=a%26b%3D%23");
    }
}
