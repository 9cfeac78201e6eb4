//! A volume beyond the table of rules: two failures, everything at once, and promises that break with all rules.

use xsan_model::check::{Outcome, Walks, search, walk};
use xsan_model::rules::{Ruled, Rules};
use xsan_model::volume::{Volume, VolumeRule};

fn volume(words: &str, rules: Rules<VolumeRule>) -> Volume {
    let words: Vec<&str> = words.split_whitespace().collect();
    Volume::build(&words, rules).unwrap()
}

#[test]
fn two_failures_are_tolerated_by_a_scheme_for_two() {
    for words in [
        "f=2 w=1 take=1 lost=2",
        "f=2 w=1 take=1 power=2",
        "f=2 w=1 take=1 disk=1 lost=1",
        "f=2 w=1 take=1 pc=2",
        "f=2 w=2 take=1",
        "f=2 w=1 seal=1 take=1",
        "f=2 w=1 seal=1 ck=1 clean=1 lost=2",
    ] {
        let report = search(&volume(words, Rules::all()), 600_000);
        assert!(report.is_clean(), "{words}: {} states {:?}", report.states, report.story());
    }
}

#[test]
fn a_scheme_for_two_needs_the_rules_too() {
    for (rule, words) in [
        (VolumeRule::Incarnations, "f=2 w=1 flush=1 power=1 lost=1 take=1"),
        (VolumeRule::UnknownIsLost, "f=2 w=1 disk=1 take=1"),
        (VolumeRule::CopyFirst, "f=2 w=1 sc=1 take=1"),
        (VolumeRule::WholeMember, "f=2 w=1 power=1 take=1"),
        (VolumeRule::StraysIgnored, "f=2 w=1 seal=1 lost=1 take=1"),
    ] {
        let report = search(&volume(words, Rules::all().without(rule)), 600_000);
        assert!(report.story().is_some(), "{words}: nothing breaks without {rule:?}");
    }
}

/// Everything may happen, but for the failures: those are given.
const EVERYTHING: &str =
    "w=4 trim=1 blocks=2 take=3 oc=2 pc=1 sc=2 seal=3 flush=2 ck=2 clean=2 over=1 reads inflight slow discard";

#[test]
fn walks_through_everything_break_nothing() {
    for failures in [
        "f=1 power=2 reopen=2 lost=1",
        "f=1 blackout=1",
        "f=1 disk=1 garbage stop=3",
        "f=2 lost=2",
        "f=2 power=2 window",
    ] {
        let model = volume(&format!("{EVERYTHING} {failures}"), Rules::all());
        let report = walk(&model, Walks { count: 1_000, steps_max: 200, seed: 1 });
        if let Outcome::Violation(story) = report.outcome {
            panic!("{failures}\n{story}");
        }
    }
}

#[test]
fn a_power_cut_loses_no_flushed_write_although_a_member_stays_silent() {
    let report = search(&volume("outage w=1 flush=1 power=2 take=1", Rules::all()), 3_000_000);
    assert!(report.is_clean(), "{} states {:?}", report.states, report.story());
}

#[test]
fn clean_stops_lose_nothing_and_leave_no_doubt() {
    for words in ["few w=1 stop=2 take=1", "few w=1 stop=1 rot=1 take=1", "few outage w=1 stop=1 power=1 take=1"] {
        let report = search(&volume(words, Rules::all()), 600_000);
        assert!(report.is_clean(), "{words}: {} states {:?}", report.states, report.story());
    }
}

#[test]
fn a_set_of_one_fences_the_old_owner_and_keeps_flushed_writes() {
    for words in ["alone w=1 sc=1 take=1 reads slow", "alone w=1 sc=1 flush=1 power=1 take=1"] {
        let report = search(&volume(words, Rules::all()), 3_000_000);
        assert!(report.is_clean(), "{words}: {} states {:?}", report.states, report.story());
    }
}

#[test]
fn rot_on_a_restarted_member_loses_nothing() {
    let report = search(&volume("w=1 flush=1 rot=1 pc=1 take=1", Rules::all()), 600_000);
    assert!(report.is_clean(), "{} states {:?}", report.states, report.story());
}

#[test]
fn an_abandoned_copy_may_be_deleted_at_once() {
    let report = search(&volume("w=1 seal=1 ck=1 clean=2 discard", Rules::all()), 600_000);
    assert!(report.is_clean(), "{} states {:?}", report.states, report.story());
}

/// A set that was made smaller for a node that is only down: two nodes are lost before it grows again, and with them
/// the set, though the scheme tolerates two and the third has all its bytes.
#[test]
fn found_a_smaller_set_tolerates_fewer_losses() {
    let report = search(&volume("f=2 w=1 sc=1 pc=1 lost=2 take=1 shrink", Rules::all()), 600_000);
    assert!(report.story().is_some_and(|story| story.broken.contains("journal set")));
}
