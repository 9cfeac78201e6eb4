//! Every rule of every model is needed: without it a promise breaks, with all of them none does, in every state within
//! the bounds. Larger bounds: `cargo run --release -p xsan-model -- --help`.

use xsan_model::balance::Balance;
use xsan_model::check::search;
use xsan_model::delays::Delays;
use xsan_model::history::History;
use xsan_model::holders::Holders;
use xsan_model::moves::Moves;
use xsan_model::observer::Observer;
use xsan_model::ownership::Ownership;
use xsan_model::packs::Packs;
use xsan_model::pins::Pins;
use xsan_model::reconnect::Reconnect;
use xsan_model::recovery::Recovery;
use xsan_model::replication::Replication;
use xsan_model::restart::Restart;
use xsan_model::resume::Resume;
use xsan_model::rollback::Rollback;
use xsan_model::rows::Rows;
use xsan_model::rules::{Rule, Ruled, Rules};
use xsan_model::sources::Sources;
use xsan_model::space::Space;
use xsan_model::stand_ins::StandIns;
use xsan_model::tier::Tier;
use xsan_model::unsealed::Unsealed;
use xsan_model::volume::Volume;
use xsan_model::witness::Witness;

/// More than any search here needs; one that gets there has bounds that are too wide.
const STATES_MAX: usize = 2_000_000;

fn every_rule_is_needed<M: Ruled>() {
    for rule in M::Rule::ALL {
        assert!(M::NEEDED.iter().any(|(needed, _)| needed == rule), "{}: no bounds for {}", M::NAME, rule.name());
    }
    // Rules with the same bounds share the search with all rules.
    let mut searched = std::collections::BTreeSet::new();
    for (rule, words) in M::NEEDED {
        let run = |rules| search(&M::build(&Vec::from_iter(words.split_whitespace()), rules).unwrap(), STATES_MAX);
        if searched.insert(words) {
            let with = run(Rules::all());
            let story = with.story().map_or(String::new(), ToString::to_string);
            assert!(with.is_clean(), "{}: {words}: {} states\n{story}", M::NAME, with.states);
        }
        assert!(
            run(Rules::all().without(*rule)).story().is_some(),
            "{}: nothing breaks without {}",
            M::NAME,
            rule.name()
        );
    }
}

#[test]
fn every_rule_of_a_volume_is_needed() {
    every_rule_is_needed::<Volume>();
}

#[test]
fn every_rule_of_moves_is_needed() {
    every_rule_is_needed::<Moves>();
}

#[test]
fn every_rule_of_holders_is_needed() {
    every_rule_is_needed::<Holders>();
}

#[test]
fn every_rule_of_resuming_a_backfill_is_needed() {
    every_rule_is_needed::<Resume>();
}

#[test]
fn found_a_restarted_source_trusts_an_incomplete_shard_in_a_rebuilt_index() {
    let model = Resume::build(&["nodes=2", "plan=1", "tear=1", "restart=1"], Rules::all()).unwrap();
    assert!(search(&model, STATES_MAX).story().is_some());
}

#[test]
fn every_rule_of_rows_is_needed() {
    every_rule_is_needed::<Rows>();
}

#[test]
fn every_rule_of_ownership_is_needed() {
    every_rule_is_needed::<Ownership>();
}

#[test]
fn every_rule_of_replication_is_needed() {
    every_rule_is_needed::<Replication>();
}

#[test]
fn every_rule_of_delayed_requests_is_needed() {
    every_rule_is_needed::<Delays>();
}

#[test]
fn every_rule_of_cluster_recovery_is_needed() {
    every_rule_is_needed::<Recovery>();
}

#[test]
fn every_rule_of_restored_hosts_is_needed() {
    every_rule_is_needed::<History>();
}

#[test]
fn every_rule_of_an_observer_is_needed() {
    every_rule_is_needed::<Observer>();
}

#[test]
fn every_rule_of_pins_is_needed() {
    every_rule_is_needed::<Pins>();
}

#[test]
fn every_rule_of_the_witness_is_needed() {
    every_rule_is_needed::<Witness>();
}

#[test]
fn every_rule_of_stand_ins_is_needed() {
    every_rule_is_needed::<StandIns>();
}

#[test]
fn every_rule_of_connections_is_needed() {
    every_rule_is_needed::<Reconnect>();
}

#[test]
fn every_rule_of_cold_segments_is_needed() {
    every_rule_is_needed::<Tier>();
}

#[test]
fn every_rule_of_sources_is_needed() {
    every_rule_is_needed::<Sources>();
}

#[test]
fn sources_keep_their_promises_when_failures_combine() {
    for words in ["trim=1 patch=1 fills=2 late=1 power=1", "trim=1 read=1 take=1 power=1 snap=1"] {
        let model = Sources::build(&Vec::from_iter(words.split_whitespace()), Rules::all()).unwrap();
        let report = search(&model, STATES_MAX);
        assert!(report.is_clean(), "{words}: {report:?}");
    }
}

#[test]
fn every_rule_of_packs_is_needed() {
    every_rule_is_needed::<Packs>();
}

#[test]
fn every_rule_of_space_is_needed() {
    every_rule_is_needed::<Space>();
}

#[test]
fn every_rule_of_turns_is_needed() {
    every_rule_is_needed::<Unsealed>();
}

#[test]
fn every_rule_of_balance_is_needed() {
    every_rule_is_needed::<Balance>();
}

#[test]
fn balance_makes_the_usable_space_writable_in_every_topology() {
    for words in [["2of3", "w=3"], ["3of4", "w=2"], ["unequal", "w=1"], ["disks", "w=1"], ["ring", "second=1"]] {
        let report = search(&Balance::build(&words, Rules::all()).unwrap(), STATES_MAX);
        assert!(report.is_clean(), "{words:?}: {report:?}");
    }
}

#[test]
fn copies_leave_some_group_with_space_for_moves() {
    let model = Balance::build(&["full=6", "reserve=1", "second=0", "copy=6"], Rules::all()).unwrap();
    assert!(search(&model, STATES_MAX).is_clean());
}

#[test]
fn found_two_hosts_balance_without_end_while_a_write_waits() {
    let model = Balance::build(&["open", "apart", "churn"], Rules::all()).unwrap();
    assert!(search(&model, STATES_MAX).story().is_some_and(|story| story.broken.contains("do not end")));
}

#[test]
fn found_balance_is_stuck_if_no_group_has_space_for_copies() {
    let model = Balance::build(&["full=6", "reserve=1", "overdrawn=1", "second=0"], Rules::all()).unwrap();
    assert!(search(&model, STATES_MAX).story().is_some_and(|story| story.broken.contains("refused")));
}

#[test]
fn every_rule_of_a_restart_is_needed() {
    every_rule_is_needed::<Restart>();
    let report = search(&Restart::build(&["faults=3"], Rules::all()).unwrap(), STATES_MAX);
    assert!(report.is_clean(), "{}", report.story().map_or_default(ToString::to_string));
}

#[test]
fn every_rule_of_a_rollback_is_needed() {
    every_rule_is_needed::<Rollback>();
}

#[test]
fn a_rollback_keeps_its_promises_when_failures_combine() {
    for words in [&["back=2", "start=1", "undo", "added", "full"][..], &["back=2", "cut=1"]] {
        let report = search(&Rollback::build(words, Rules::all()).unwrap(), STATES_MAX);
        assert!(report.is_clean(), "{words:?}: {}", report.story().map_or_default(ToString::to_string));
    }
}

#[test]
fn found_a_point_misses_what_changes_between_two_reads_of_its_guest() {
    for words in [&["back=0", "start=2", "cut=1"][..], &["back=2", "cut=1", "undo"]] {
        let report = search(&Rollback::build(words, Rules::all()).unwrap(), STATES_MAX);
        assert!(report.story().is_some_and(|story| story.broken.contains("a point")), "{words:?}");
    }
}
