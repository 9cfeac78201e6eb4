//! The types of options: how values are parsed, checked and shown.

use super::Definition;
use crate::state::MetaState;
use xsan_types::{BLOCK_BYTES, format_bytes, parse_bytes, parse_count, parse_duration, parse_rate};

/// The type of an option. Every value is stored as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `false` is 0, `true` is 1.
    Flag,
    /// One of these words, stored as its index.
    Choice(&'static [&'static str]),
    /// A size, rounded up to blocks.
    Bytes,
    /// Bytes per second.
    Rate {
        /// The smallest value.
        min: u64,
    },
    /// A number.
    Count {
        /// The smallest value.
        min: u64,
    },
    /// A duration; 0 is `never`.
    Seconds {
        /// The largest value.
        max: u32,
    },
    /// A pool, stored as its ID.
    Pool,
    /// A percentage.
    Percent {
        /// The largest value.
        max: u32,
    },
}

const FLAG_WORDS: &[&str] = &["false", "true"];

/// Parses a whole percentage, with or without the sign.
///
/// # Errors
/// A message with an example.
pub fn parse_percent(text: &str) -> Result<u64, String> {
    let number = text.trim().strip_suffix('%').unwrap_or(text);
    number.trim().parse().map_err(|_| "use a whole percentage, for example 100".to_owned())
}

impl Definition {
    /// The accepted values, for help and error messages.
    pub fn syntax(&self) -> String {
        let values = match self.kind {
            Kind::Flag => FLAG_WORDS.join(" or "),
            Kind::Choice(words) => words.join(" or "),
            Kind::Bytes => format!("a size of at least {}", format_bytes(BLOCK_BYTES)),
            Kind::Rate { min } => format!("a rate of at least {}/s", format_bytes(min)),
            Kind::Count { min } => format!("a number of at least {min}"),
            Kind::Seconds { max: u32::MAX } => "a duration, or never".to_owned(),
            Kind::Seconds { max } => format!("a duration of at most {max} s, or never"),
            Kind::Pool => "the name of a pool".to_owned(),
            Kind::Percent { max } => format!("a percentage from 0 to {max}"),
        };
        if self.default.is_none() { format!("{values}, or none") } else { values }
    }

    fn invalid(&self) -> String {
        format!("{} must be {}", self.name, self.syntax())
    }

    /// Checks the range of a value, and returns what to store: `None` for the default.
    ///
    /// # Errors
    /// A message that names the accepted values.
    pub fn check(&self, value: u64) -> Result<Option<u64>, String> {
        let checked = match self.kind {
            Kind::Flag => (value <= 1).then_some(value),
            Kind::Choice(words) => (value < words.len() as u64).then_some(value),
            Kind::Bytes => value.checked_next_multiple_of(BLOCK_BYTES).filter(|bytes| *bytes > 0),
            Kind::Rate { min } | Kind::Count { min } => (value >= min).then_some(value),
            Kind::Seconds { max } | Kind::Percent { max } => (value <= max.into()).then_some(value),
            Kind::Pool => Some(value),
        };
        let value = checked.ok_or_else(|| self.invalid())?;
        Ok(Some(value).filter(|value| Some(*value) != self.default))
    }

    /// As [`Self::check`], for a value as users write it.
    ///
    /// # Errors
    /// A message that names the accepted values.
    pub fn parse(&self, text: &str, state: &MetaState) -> Result<Option<u64>, String> {
        let word = text.trim().to_ascii_lowercase();
        let index = |words: &[&str]| words.iter().position(|known| *known == word).map(|index| index as u64);
        let value = match self.kind {
            _ if text == "none" && self.default.is_none() => return Ok(None),
            Kind::Flag => index(FLAG_WORDS),
            Kind::Choice(words) => index(words),
            // A small number without a unit is a mistake, which rounding up would hide.
            Kind::Bytes if word.parse::<u64>().is_ok_and(|bytes| (1..1 << 20).contains(&bytes)) => {
                return Err(format!("{} needs a unit, for example {word}GiB", self.name));
            }
            Kind::Bytes => parse_bytes(text).ok(),
            Kind::Rate { .. } => parse_rate(text).ok(),
            Kind::Count { .. } => parse_count(text).ok(),
            Kind::Seconds { .. } if word == "never" || word == "none" => Some(0),
            Kind::Seconds { .. } => match parse_duration(text).map(|time| time.as_secs()) {
                Ok(0) | Err(_) => return Err(format!("{}, not {text:?}; the shortest duration is 1s", self.invalid())),
                Ok(seconds) => Some(seconds),
            },
            Kind::Pool => state.pool_named(text).map(|pool| pool.id.0.into()),
            Kind::Percent { .. } if word == "none" => return Ok(None),
            Kind::Percent { .. } => parse_percent(text).ok(),
        };
        self.check(value.ok_or_else(|| format!("{}, not {text:?}", self.invalid()))?)
    }

    /// A value as users read it.
    pub fn format(&self, value: Option<u64>, state: &MetaState) -> String {
        let Some(value) = value else { return "none".to_owned() };
        let word = |words: &[&str]| Some((*words.get(usize::try_from(value).ok()?)?).to_owned());
        let pool = || state.pools.values().find(|pool| u64::from(pool.id.0) == value);
        let text = match self.kind {
            Kind::Flag => word(FLAG_WORDS),
            Kind::Choice(words) => word(words),
            Kind::Bytes => Some(format_bytes(value)),
            Kind::Rate { .. } => Some(format!("{}/s", format_bytes(value))),
            Kind::Count { .. } => None,
            Kind::Seconds { .. } if value == 0 => Some("never".to_owned()),
            Kind::Seconds { .. } if value.is_multiple_of(60) => Some(format!("{}m", value / 60)),
            Kind::Seconds { .. } => Some(format!("{value}s")),
            Kind::Pool => pool().map(|pool| pool.name.to_string()),
            Kind::Percent { .. } => Some(format!("{value}%")),
        };
        text.unwrap_or_else(|| value.to_string())
    }
}
