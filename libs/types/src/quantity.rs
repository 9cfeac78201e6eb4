//! Durations, rates and counts as people type them. Sizes are in [`crate::units`].
//!
//! The arithmetic is exact, and input with two plausible meanings (`1M` as a duration, `100Mbps`, `1,500`) is refused.
//! General-purpose parsers pick one of the meanings silently.

use crate::units::{ParseBytesError, parse_bytes};
use std::time::Duration;

const FRACTION_DIGITS_MAX: usize = 9;

/// An unsigned decimal number such as `10`, `1.5` or `.5`.
#[derive(Clone, Copy)]
pub(crate) struct Decimal {
    /// The digits without the point; saturates.
    digits: u128,
    /// Ten to the number of digits after the point.
    divisor: u128,
}

/// A [`Decimal`] multiplied by its unit.
pub(crate) struct Product {
    pub floor: u64,
    pub is_exact: bool,
}

impl Decimal {
    /// The number at the start of `text`, and the rest without leading spaces.
    pub(crate) fn split(text: &str) -> Option<(Self, &str)> {
        let (number, rest) = split_while(text, |c| c.is_ascii_digit() || c == '.');
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if fraction.len() > FRACTION_DIGITS_MAX || (whole.is_empty() && fraction.is_empty()) {
            return None;
        }
        let append = |sum: u128, digit: char| Some(sum.saturating_mul(10).saturating_add(digit.to_digit(10)?.into()));
        let digits = whole.chars().chain(fraction.chars()).try_fold(0, append)?;
        Some((Self { digits, divisor: 10u128.pow(fraction.len() as u32) }, rest))
    }

    /// `None` if the product does not fit 64 bits.
    pub(crate) fn times(self, scale: u64) -> Option<Product> {
        let product = self.digits.checked_mul(scale.into())?;
        let floor = u64::try_from(product / self.divisor).ok()?;
        Some(Product { floor, is_exact: product.is_multiple_of(self.divisor) })
    }
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    let (start, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
    (start, rest.trim_start())
}

fn unsigned(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('+').unwrap_or(text)
}

/// Why a duration, rate or count was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseQuantityError {
    /// Not a duration.
    #[error("expected a duration in w, d, h, m or s, largest unit first, for example 90s, 30min, 1h30m or 1w")]
    Duration,
    /// Months, years, or `M`, which means minutes in some tools and months in others.
    #[error("M, months and years are ambiguous; use minutes, days or weeks, for example 30min, 30d or 52w")]
    Calendar,
    /// Not a whole number of seconds.
    #[error("the duration must be a whole number of seconds, for example 90s")]
    Subsecond,
    /// More seconds than fit 64 bits.
    #[error("the duration is too long; use a shorter one, for example 30d")]
    DurationRange,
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
    let text = match text.trim().to_ascii_lowercase().as_str() {
        "hourly" | "hour" => "1h",
        "daily" | "day" => "1d",
        "weekly" | "week" => "1w",
        "monthly" | "month" | "yearly" | "year" => return Err(ParseQuantityError::Calendar),
        _ => text,
    };
    let (mut rest, mut total, mut previous) = (unsigned(text), 0u64, u64::MAX);
    loop {
        let (number, after) = Decimal::split(rest).ok_or(ParseQuantityError::Duration)?;
        let (unit, after) = split_while(after, char::is_alphabetic);
        let scale = seconds_of(unit)?;
        // `1m30m` is a typing error, not 31 minutes.
        if scale >= previous {
            return Err(ParseQuantityError::Duration);
        }
        let seconds = number.times(scale).ok_or(ParseQuantityError::DurationRange)?;
        if !seconds.is_exact {
            return Err(ParseQuantityError::Subsecond);
        }
        total = total.checked_add(seconds.floor).ok_or(ParseQuantityError::DurationRange)?;
        if after.is_empty() {
            return Ok(Duration::from_secs(total));
        }
        (rest, previous) = (after, scale);
    }
}

fn seconds_of(unit: &str) -> Result<u64, ParseQuantityError> {
    match unit.to_ascii_lowercase().as_str() {
        _ if unit == "M" => Err(ParseQuantityError::Calendar),
        "s" | "sec" | "secs" | "second" | "seconds" => Ok(1),
        "m" | "min" | "mins" | "minute" | "minutes" => Ok(60),
        "h" | "hr" | "hrs" | "hour" | "hours" => Ok(3600),
        "d" | "day" | "days" => Ok(86_400),
        "w" | "wk" | "week" | "weeks" => Ok(604_800),
        "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => Err(ParseQuantityError::Calendar),
        _ => Err(ParseQuantityError::Duration),
    }
}

/// Parses bytes per second: a size as in [`parse_bytes`], optionally followed by `/s` or `/sec`.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_rate(text: &str) -> Result<u64, ParseQuantityError> {
    let (size, per) = text.split_once('/').unwrap_or((text, "s"));
    if seconds_of(per.trim()) != Ok(1) {
        return Err(ParseQuantityError::Rate);
    }
    parse_bytes(size).map_err(|error| match error {
        ParseBytesError::Range => ParseQuantityError::RateRange,
        _ => ParseQuantityError::Rate,
    })
}

/// Parses a count: `500`, `10k`, `1.5M`. Unlike in sizes, `k` is 1000 and `M` is 1,000,000.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_count(text: &str) -> Result<u64, ParseQuantityError> {
    let (number, unit) = Decimal::split(unsigned(text)).ok_or(ParseQuantityError::Count)?;
    let scale = match unit {
        // In many countries `10.000` is ten thousand.
        "" if number.divisor == 1 => 1,
        "k" | "K" => 1000,
        "m" | "M" => 1_000_000,
        _ => return Err(ParseQuantityError::Count),
    };
    let count = number.times(scale).ok_or(ParseQuantityError::CountRange)?;
    if count.is_exact { Ok(count.floor) } else { Err(ParseQuantityError::Count) }
}
