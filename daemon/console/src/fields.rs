//! The fields of a query or a form.

use std::fmt::Display;
use xsan_api::client::{ClientError, escape};
use xsan_api::{ApiError, values};
use xsan_types::ErrorKind;

/// Names and values, in the order of the request.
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

    pub(crate) fn is_set(&self, name: &str) -> bool {
        !self.text(name).is_empty()
    }
}

/// The name of a volume, snapshot, pool or policy.
pub(crate) fn name(text: &str) -> Result<String, ClientError> {
    labelled("Name", values::name(text))
}

/// The items of a list with commas.
pub(crate) fn items(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Names the field in the error of its parser.
pub(crate) fn labelled<T>(label: &str, parsed: Result<T, impl Display>) -> Result<T, ClientError> {
    parsed.map_err(|error| invalid(format!("invalid value for {label:?}: {error}"), ""))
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
    fn a_value_stays_inside_its_parameter() {
        assert_eq!(address("/volumes", &[("q", "a&b=#"), ("sort", "")]), "/volumes?q=a%26b%3D%23");
    }
}
