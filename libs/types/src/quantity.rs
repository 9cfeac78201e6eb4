//! Durations, rates and counts as people type them. Sizes are in [`crate::units`].
//!
//! Input with two plausible meanings (`1M` as a duration, `100Mbps`, `1,500`) is refused.

use crate::units::{ParseBytesError, parse_bytes, parse_number};
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use parse_size::{Config, Error::PosOverflow};
use std::time::Duration;

/// Why a duration, rate or count was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseQuantityError {
    /// Not a duration, or one of many thousand years.
    #[error("expected a duration in w, d, h, m or s, largest unit first, for example 90s, 30min, 1h30m or 1w")]
    Duration,
    /// Months, years, or `M`, which means minutes in some tools and months in others.
    #[error("M, months and years are ambiguous; use minutes, days or weeks, for example 30min, 30d or 52w")]
    Calendar,
    /// Not a whole number of seconds.
    #[error("the duration must be a whole number of seconds, for example 90s")]
    Subsecond,
    /// Not a rate. Bits per second are refused: `Mbps` and `MBps` differ only in case.
    #[error("expected bytes (not bits) per second, for example 100MB/s or 1.5GiB/s")]
    Rate,
    /// More bytes per second than fit 64 bits.
    #[error("the rate is too large; use a smaller one, for example 100MB/s")]
    RateRange,
    /// Not a whole number.
    #[error("expected a whole number without separators, for example 500, 10k (10000) or 1.5M (1500000)")]
    Count,
    /// Does not fit 64 bits.
    #[error("the number is too large; use a smaller one, for example 10k")]
    CountRange,
}

/// Parses a duration of whole seconds: `90s`, `30min`, `1.5h`, `1h30m`, `2 days`, `1w`, `daily`. Every number needs a unit.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_duration(text: &str) -> Result<Duration, ParseQuantityError> {
    let span = match text.trim().to_ascii_lowercase().as_str() {
        "hourly" | "hour" => return Ok(Duration::from_hours(1)),
        "daily" | "day" => return Ok(Duration::from_hours(24)),
        "weekly" | "week" => return Ok(Duration::from_hours(7 * 24)),
        "monthly" | "month" | "yearly" | "year" => return Err(ParseQuantityError::Calendar),
        _ if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") => {
            return Err(ParseQuantityError::Calendar);
        }
        // jiff would read `1,000h` as one hour.
        _ if text.contains(',') => return Err(ParseQuantityError::Duration),
        text => SpanParser::new().parse_span(text).map_err(|_| ParseQuantityError::Duration)?,
    };
    let time = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| ParseQuantityError::Calendar)?;
    (time.subsec_nanos() == 0).ok_or(ParseQuantityError::Subsecond)?;
    time.try_into().map_err(|_| ParseQuantityError::Duration)
}

/// Parses bytes per second: a size as in [`parse_bytes`], optionally followed by `/s` or `/sec`.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_rate(text: &str) -> Result<u64, ParseQuantityError> {
    let (size, per) = text.split_once('/').unwrap_or((text, "s"));
    matches!(&*per.trim().to_ascii_lowercase(), "s" | "sec" | "second").ok_or(ParseQuantityError::Rate)?;
    parse_bytes(size).map_err(|error| match error {
        ParseBytesError::Range => ParseQuantityError::RateRange,
        _ => ParseQuantityError::Rate,
    })
}

/// Parses a count: `500`, `10k`, `1.5M`. Unlike in sizes, `k` is 1000 and `M` is 1,000,000. The result is rounded.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_count(text: &str) -> Result<u64, ParseQuantityError> {
    let text = text.trim().trim_start_matches('+');
    // In many countries `10.000` is ten thousand.
    let is_count = text.ends_with(['k', 'K', 'm', 'M']) || text.bytes().all(|byte| byte.is_ascii_digit());
    match parse_number(&Config::new(), text) {
        Ok(count) if is_count => Ok(count),
        Err(PosOverflow) => Err(ParseQuantityError::CountRange),
        _ => Err(ParseQuantityError::Count),
    }
}
