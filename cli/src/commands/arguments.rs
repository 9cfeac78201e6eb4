//! Words of a command line that several commands take.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use raft_meta::{Name, OnFull, UnprotectedWrites};
use xsan_types::parse_bytes;

/// A number without a unit is bytes, as in other tools. So few of them nobody means.
const BYTES_UNSAID_MIN: u64 = 1 << 20;

/// A size, for example `100GiB`.
pub(super) fn size(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text).map_err(|error| error.to_string())?;
    let number = text.trim();
    if (1..BYTES_UNSAID_MIN).contains(&bytes) && number.ends_with(|last: char| last.is_ascii_digit()) {
        return Err(format!("that is {bytes} bytes; say the unit, for example {number}GiB"));
    }
    Ok(bytes)
}

/// The name of a volume, pool or node. Nothing else may come into the path of a request.
pub(super) fn name(text: &str) -> Result<String, String> {
    text.parse::<Name>().map(Into::into).map_err(|error| error.to_string())
}

/// What becomes of writes while a pool is full.
pub(super) fn on_full() -> impl TypedValueParser<Value = OnFull> {
    PossibleValuesParser::new(["error", "wait"]).map(|text| if text == "wait" { OnFull::Wait } else { OnFull::Error })
}

/// What becomes of writes during an outage that find no space for their redundancy.
pub(super) fn unprotected_writes() -> impl TypedValueParser<Value = UnprotectedWrites> {
    let setting = |text: String| if text == "wait" { UnprotectedWrites::Wait } else { UnprotectedWrites::Allow };
    PossibleValuesParser::new(["allow", "wait"]).map(setting)
}

/// A time in seconds, for example `90s`, `10m` or `2h`.
pub(super) fn seconds(text: &str) -> Result<u32, String> {
    let known = || format!("{text:?} is no time: say 90s, 10m, 2h or 1d");
    let (number, unit) = text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(known)?;
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86400,
        _ => return Err(known()),
    };
    let number = number.parse::<u32>().ok().filter(|number| *number > 0).ok_or_else(known)?;
    number.checked_mul(unit).ok_or_else(|| format!("{text:?} is too long: say {}d at most", u32::MAX / 86400))
}

/// As [`seconds`], or `never`: 0.
pub(super) fn seconds_or_never(text: &str) -> Result<u32, String> {
    if text == "never" { Ok(0) } else { seconds(text).map_err(|error| format!("{error}, or never")) }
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

    #[test]
    fn times_have_a_unit() {
        for (text, time) in [("90s", 90), ("10m", 600), ("2h", 7200), ("1d", 86400)] {
            assert_eq!(seconds(text), Ok(time));
        }
        for wrong in ["", "m", "0m", "10", "-1m", "1.5h", "10 m", "99999999999s", "5000000d", "µ"] {
            assert!(seconds(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(seconds_or_never("never"), Ok(0));
    }

    #[test]
    fn so_few_bytes_that_nobody_means_them_are_asked_for_their_unit() {
        assert_eq!(size(" 100 ").expect_err("100 of what?"), "that is 100 bytes; say the unit, for example 100GiB");
        for (text, bytes) in [("100GiB", 100 << 30), ("1048576", 1 << 20), ("5000B", 5000), ("8k", 8192)] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
    }
}
