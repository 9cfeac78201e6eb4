//! Parses the values that users type, on the command line and in the console. Each error has an example.

use crate::Name;
use crate::text::counted;
use xsan_types::{format_bytes, parse_bytes, parse_count, parse_duration, parse_rate};

/// A number without a unit is bytes, as in other tools. Below this size, the unit was probably forgotten.
const UNITLESS_BYTES_MIN: u64 = 1 << 20;

/// A network of another site, and the one that its guests get here.
pub fn network_pair(text: &str) -> Result<(String, String), String> {
    let (theirs, ours) = text.split_once('=').ok_or("write the peer's network and this site's, such as prod=dr")?;
    Ok((theirs.to_owned(), ours.to_owned()))
}

/// A time in UTC, as XSAN prints it or with less precision, or a duration before `now_millis`. In milliseconds since 1970.
pub fn time_before(text: &str, now_millis: u64) -> Result<u64, String> {
    let date = || {
        let civil = || jiff::tz::Offset::UTC.to_timestamp(text.parse()?);
        u64::try_from(text.parse::<jiff::Timestamp>().or_else(|_| civil()).ok()?.as_millisecond()).ok()
    };
    let of_duration = || Some(now_millis.saturating_sub(u64::from(seconds(text).ok()?) * 1000));
    // Times are printed in whole seconds.
    let time =
        date().filter(|millis| *millis <= now_millis).map(|millis| millis / 1000 * 1000 + 999).or_else(of_duration);
    time.ok_or_else(|| {
        "write a past time in UTC, such as '2027-01-08 14:00', or how long ago it was, such as 6h".to_owned()
    })
}

/// A size, for example `100GiB`.
pub fn size(text: &str) -> Result<u64, String> {
    with_unit(text, parse_bytes(text).map_err(|error| error.to_string())?, "GiB")
}

/// An amount of memory, for example `512MiB` or `4GiB`.
pub fn memory_size(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text).map_err(|error| error.to_string())?;
    with_unit(text, bytes, if bytes < 128 { "GiB" } else { "MiB" })
}

/// Bytes per second, for example `100MB/s`.
pub fn rate(text: &str) -> Result<u64, String> {
    with_unit(text, parse_rate(text).map_err(|error| error.to_string())?, "MiB/s")
}

/// Refuses a small number of `bytes` if `text` has no unit: the unit was probably forgotten.
fn with_unit(text: &str, bytes: u64, example: &str) -> Result<u64, String> {
    let number = text.trim().trim_end_matches("/s");
    if (1..UNITLESS_BYTES_MIN).contains(&bytes) && number.ends_with(|last: char| last.is_ascii_digit()) {
        let (counted, number) = (counted(bytes, "byte"), if bytes < 10_000 { number } else { "100" });
        return Err(format!("that is only {counted}; add a unit, for example {number}{example}"));
    }
    Ok(bytes)
}

/// The argument of a resize.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewSize {
    /// This size.
    Exactly(u64),
    /// Larger by this much.
    Plus(u64),
    /// Smaller by this much.
    Minus(u64),
}

impl NewSize {
    /// The new size of a volume that has `current` bytes.
    pub fn applied_to(self, current: u64) -> Result<u64, String> {
        let now = format_bytes(current);
        match self {
            Self::Exactly(size) => Ok(size),
            Self::Plus(more) => {
                current.checked_add(more).ok_or_else(|| format!("{now} plus {} is too large", format_bytes(more)))
            }
            Self::Minus(less) => (current.checked_sub(less).filter(|left| *left > 0))
                .ok_or_else(|| format!("cannot shrink a volume of {now} by {}", format_bytes(less))),
        }
    }
}

/// A size, or a change of size: `200GiB`, `+10G`, `-10G`.
pub fn new_size(text: &str) -> Result<NewSize, String> {
    match text.trim().split_at_checked(1) {
        Some(("+", more)) => size(more).map(NewSize::Plus),
        Some(("-", less)) => size(less).map(NewSize::Minus),
        _ => size(text).map(NewSize::Exactly),
    }
}

/// The name of a volume, pool or node.
pub fn name(text: &str) -> Result<String, String> {
    text.parse::<Name>().map(Into::into).map_err(|error| error.to_string())
}

/// A count that fits `T`, for example `500` or `10k`.
pub fn count<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let count = parse_count(text).map_err(|error| error.to_string())?;
    T::try_from(count).map_err(|_| format!("{count} is too large; use a smaller number, for example 100"))
}

/// A duration of at least one second, for example `90s`, `1h30m` or `1w`.
pub fn seconds(text: &str) -> Result<u32, String> {
    match u32::try_from(parse_duration(text).map_err(|error| error.to_string())?.as_secs()) {
        Ok(0) => Err("the duration must be at least one second, for example 90s".to_owned()),
        Ok(seconds) => Ok(seconds),
        Err(_) => Err(format!("the duration is too long; use at most {}d", u32::MAX / 86400)),
    }
}

/// A configured duration, without rounding and in a form that flags accept: `90s` is `1m30s`.
pub fn duration(seconds: u64) -> String {
    let parts = [(seconds / 86_400, 'd'), (seconds / 3600 % 24, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
    let text: String =
        parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count}{unit}")).collect();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// As [`seconds`], or `never`: 0.
pub fn seconds_or_never(text: &str) -> Result<u32, String> {
    if is_word(text, "never") { Ok(0) } else { seconds(text).map_err(|error| format!("{error}; or use `never`")) }
}

/// Whether `text` is the keyword `word`, in any case.
pub(super) fn is_word(text: &str, word: &str) -> bool {
    text.trim().eq_ignore_ascii_case(word)
}

/// `HH:MM`, in seconds after midnight.
pub fn time_of_day(text: &str) -> Result<u32, String> {
    let number = |text: &str, limit| text.parse::<u32>().ok().filter(|number| *number < limit);
    let time = text.trim().split_once(':').and_then(|(hour, minute)| number(hour, 24).zip(number(minute, 60)));
    time.map(|(hour, minute)| hour * 3600 + minute * 60).ok_or_else(|| "expected a time from 00:00 to 23:59".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_size_neither_overflows_nor_empties_a_volume() {
        let resized = |text: &str| new_size(text)?.applied_to(10 << 30);
        assert_eq!(["1T", "+10G", "-1Gi"].map(resized), [Ok(1 << 40), Ok(20 << 30), Ok(9 << 30)]);
        for wrong in ["+10", "++1G", "+", "-10G", "-11G", "+18446744073709551615"] {
            assert!(resized(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn times_have_a_unit() {
        for (text, time) in [("90s", 90), ("10m", 600), ("2h", 7200), ("1d", 86400)] {
            assert_eq!(seconds(text), Ok(time));
        }
        for wrong in ["", "m", "0m", "10", "-1m", "99999999999s", "5000000d", "µ"] {
            assert!(seconds(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(seconds_or_never("never"), Ok(0));
    }

    #[test]
    fn so_few_bytes_that_nobody_means_them_are_asked_for_their_unit() {
        assert_eq!(size(" 100 ").expect_err("100 of what?"), "that is only 100 bytes; add a unit, for example 100GiB");
        for (text, bytes) in [("100GiB", 100 << 30), ("1048576", 1 << 20), ("5000B", 5000), ("8k", 8192)] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
    }
}
