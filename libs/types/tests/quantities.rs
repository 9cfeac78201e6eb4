//! The parsers of sizes, durations, rates and counts.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use xsan_types::units::ParseBytesError;
use xsan_types::{ParseQuantityError as E, parse_bytes, parse_count, parse_duration, parse_rate};

fn seconds(text: &str) -> Result<u64, E> {
    parse_duration(text).map(|time| time.as_secs())
}

#[test]
fn values_are_accepted_as_people_type_them() {
    let times = ["1w", "1h30m", "30min", "1.5h", " 2 Days 1 hour ", "+5m"];
    assert_eq!(times.map(seconds), [604_800, 5400, 1800, 5400, 176_400, 300].map(Ok));
    assert_eq!(["1H", "hourly", "Daily", "1 week"].map(seconds), [3600, 3600, 86_400, 604_800].map(Ok));
    assert_eq!(["100MB/s", "100Mi", "100 MiB / sec"].map(parse_rate), [Ok(100 << 20); 3]);
    assert_eq!(["500", "10k", "2.5K", "1.5M", "+7"].map(parse_count), [500, 10_000, 2500, 1_500_000, 7].map(Ok));
}

#[test]
fn ambiguous_values_are_refused() {
    assert_eq!(["1M", "1mo", "1y"].map(seconds), [Err(E::Calendar); 3]);
    assert_eq!(["", "10", "1h30", "1m30m", "30m1h", "-1m", "1h ago", "1,000h"].map(seconds), [Err(E::Duration); 8]);
    assert_eq!(["0.5s", "5ms"].map(seconds), [Err(E::Subsecond); 2]);
    assert_eq!(["100Mbps", "1Gbit/s", "1G/h", "1G/", "1,5G"].map(parse_rate), [Err(E::Rate); 5]);
    assert_eq!(["10,000", "10.000", "10kB", "10Ki", "-1", "k"].map(parse_count), [Err(E::Count); 6]);
    assert_eq!(parse_bytes("1,5G"), Err(ParseBytesError::Comma));
}

/// Numbers of every magnitude, so that about half of the products overflow.
fn number() -> impl Strategy<Value = u128> {
    (any::<u128>(), 56..128u32).prop_map(|(bits, shift)| bits >> shift)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2048, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn sizes_and_rates_are_rounded_to_bytes_or_too_large(
        thousandths in number(),
        (prefix, shift) in select(vec![("k", 10), ("M", 20), ("G", 30), ("t", 40), ("P", 50)]),
        suffix in select(vec!["", "B", "i", "iB"]),
    ) {
        let text = format!("{}.{:03}{prefix}{suffix}", thousandths / 1000, thousandths % 1000);
        let bytes = u64::try_from(((thousandths << shift) + 500) / 1000);
        prop_assert_eq!(parse_bytes(&text), bytes.map_err(|_| ParseBytesError::Range));
        prop_assert_eq!(parse_rate(&format!("{text}/s")), bytes.map_err(|_| E::RateRange));
    }

    #[test]
    fn a_duration_is_the_sum_of_its_parts(weeks in 0..10_000u64, hours in 0..1_000_000u64, rest in 0..1u64 << 32) {
        prop_assert_eq!(seconds(&format!("{weeks}w{hours}h {rest} sec")), Ok(weeks * 604_800 + hours * 3600 + rest));
    }

    #[test]
    fn a_count_is_exact_or_too_large(number in number()) {
        let count = u64::try_from(number).map_err(|_| E::CountRange);
        prop_assert_eq!(parse_count(&number.to_string()), count);
        prop_assert_eq!(parse_count(&format!("{}.{:03}k", number / 1000, number % 1000)), count);
    }

    #[test]
    fn any_text_gives_a_value_or_an_error_with_an_example(
        parts in prop::collection::vec(
            select(vec!["0", "7", "99999999999999999999", ".", ",", " ", "+", "/", "s", "M", "i", "h", "µ", "٣"]),
            0..8,
        ),
    ) {
        let text = parts.concat();
        let errors = [seconds(&text), parse_rate(&text), parse_count(&text)].into_iter().filter_map(Result::err);
        let size = parse_bytes(&text).err().map(|error| error.to_string());
        for message in errors.map(|error| error.to_string()).chain(size) {
            prop_assert!(message.contains("for example"), "{message}");
        }
    }
}
