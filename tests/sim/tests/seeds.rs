//! The simulator's own promises: it repeats, fresh seeds hold, and it finds what is broken on purpose.

use xsan_sim::daemons::{
    simulate_drain_after_changes, simulate_features, simulate_missed_report, simulate_two_failed_disks,
};
use xsan_sim::{Canary, Options, Report, first_seen, simulate, simulate_failed_disk};

const SMALL: Options = Options {
    faults: 4,
    canary: Canary::Off,
    beyond: false,
    snapshots: false,
    homes: false,
    compress: false,
    encrypt: false,
    hot: false,
    print: false,
};

/// Runs complete daemons with exactly these features.
fn daemons(seed: u64, faults: u64, features: &str) -> Report {
    simulate_features(seed, Options { faults, ..SMALL }, features.parse().expect("features")).unwrap_or_else(|failure| {
        panic!("{failure}\nagain: cargo xtask sim --daemons --features {features} --seed {seed:#x} --faults {faults} --trace")
    })
}

#[test]
fn the_same_seed_twice_gives_the_same_trace() {
    let (mut writes, mut takeovers) = (0, 0);
    let traces = [1, 2].map(|seed| {
        let first = simulate(seed, SMALL).expect("a run that holds");
        let second = simulate(seed, SMALL).expect("a run that holds");
        assert_eq!(first, second, "seed {seed:#x} is two runs");
        writes += first.writes;
        takeovers += first.takeovers;
        first.trace
    });
    assert!(writes > 100 && takeovers > 3, "too little happened: {writes} writes, {takeovers} take-overs");
    assert_ne!(traces[0], traces[1], "the trace says nothing");
}

#[test]
fn fresh_seeds_hold() {
    let mut copied = 0;
    for seed in 100..103 {
        match simulate(seed, SMALL) {
            Ok(report) => copied += report.copied,
            Err(failure) => panic!("{failure}\nagain: cargo xtask sim --seed {seed:#x} --faults 4 --trace"),
        }
    }
    assert!(copied > 0, "no segment was cleaned");
}

#[test]
fn volumes_change_their_pool_whatever_happens() {
    if let Err(failure) = simulate(1, Options { homes: true, ..SMALL }) {
        panic!("{failure}\nagain: cargo xtask sim --homes --seed 1 --faults 4 --trace");
    }
}

#[test]
fn snapshots_and_clones_hold_whatever_happens() {
    let run = |seed| match simulate(seed, Options { snapshots: true, ..SMALL }) {
        Ok(report) => report.packed,
        Err(failure) => panic!("{failure}\nagain: cargo xtask sim --snapshots --seed {seed:#x} --faults 4 --trace"),
    };
    assert!((300..304).any(|seed| run(seed) > 0), "no pinned segment was packed");
}

#[test]
fn encrypted_data_holds_whatever_happens() {
    if let Err(failure) = simulate(410, Options { encrypt: true, snapshots: true, ..SMALL }) {
        panic!("{failure}\nagain: cargo xtask sim --encrypt --snapshots --seed 410 --faults 4");
    }
}

#[test]
fn compressed_data_holds_whatever_happens() {
    let run = |seed| match simulate(seed, Options { compress: true, snapshots: true, ..SMALL }) {
        Ok(report) => report.saved,
        Err(failure) => panic!("{failure}\nagain: cargo xtask sim --compress --snapshots --seed {seed:#x} --faults 4"),
    };
    assert!((400..406).any(|seed| run(seed) > 0), "nothing was compressed");
}

#[test]
fn data_in_the_hot_stream_holds_whatever_happens() {
    let run = |seed| match simulate(seed, Options { hot: true, ..SMALL }) {
        Ok(report) => report.hot,
        Err(failure) => panic!("{failure}\nagain: cargo xtask sim --hot --seed {seed:#x} --faults 4"),
    };
    assert!((400..410).any(|seed| run(seed) > 0), "nothing was hot");
}

#[test]
fn under_strict_isolation_a_flood_from_another_host_at_most_triples_the_latency_of_a_light_guest() {
    use xsan_sim::daemons::hardware::{DiskProfile, LinkProfile, Selection, measure_isolation};
    let selection = Selection { disks: 4, link: LinkProfile { gigabits: 10 }, ..Selection::default() };
    let row = measure_isolation(&selection, DiskProfile::SSD, false, &["strict", "off"])
        .unwrap_or_else(|failure| panic!("{failure}"));
    assert!(row.modes["off"].0 > 3.0 * row.quiet_ms && row.modes["strict"].0 <= 3.0 * row.quiet_ms, "{row}");
}

#[test]
fn every_recovery_point_is_a_state_of_the_group_through_faults_and_failovers() {
    let options = xsan_sim::Options { faults: 2, ..xsan_sim::Options::default() };
    let report = xsan_sim::daemons::simulate_sites(1, options).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.writes > 20 && report.reads > 4, "too little happened: {report:?}");
}

#[test]
fn every_recovery_point_is_an_instant_of_its_guest() {
    let report = xsan_sim::daemons::simulate_guests(1, Options { faults: 2, ..SMALL })
        .unwrap_or_else(|failure| panic!("{failure}\nagain: cargo xtask sim --guests --seed 1 --faults 2 --trace"));
    assert!(report.writes > 20 && report.reads > 6, "too little happened: {report:?}");
}

#[test]
fn the_guests_of_a_failed_host_run_exactly_once() {
    let report = xsan_sim::daemons::simulate_restarts(1, Options { faults: 2, ..SMALL })
        .unwrap_or_else(|failure| panic!("{failure}\nagain: cargo xtask sim --restarts --seed 1 --faults 2 --trace"));
    assert!(report.takeovers > 5, "no guest was restarted: {report:?}");
}

#[test]
fn only_the_isolation_of_a_host_restarts_its_guest() {
    for name in ["three/killed:1", "three/cut:1-2", "witness/isolated:2"] {
        let case = xsan_sim::daemons::Case::matching(name).next().expect("a case");
        xsan_sim::daemons::simulate_needless_restarts(case, 1, false)
            .unwrap_or_else(|failure| panic!("{name}: {failure}"));
    }
}

fn site_flaws(case: u64) {
    xsan_sim::daemons::simulate_site_flaws(case, Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_damaged_replica_is_reported_at_both_sites_and_repaired_before_a_planned_failover() {
    site_flaws(0);
}

#[test]
fn an_unreadable_block_of_the_primary_makes_points_suspect_until_it_is_overwritten() {
    site_flaws(1);
}

#[test]
fn without_a_base_only_the_blocks_that_differ_are_replicated() {
    site_flaws(2);
}

#[test]
fn rounds_of_replication_leave_no_events_and_no_index_pages() {
    site_flaws(3);
}

#[test]
fn a_failover_and_a_failback_complete_although_a_site_is_killed_in_the_middle() {
    for seed in [2_030, 6_040] {
        let report = xsan_sim::daemons::simulate_site_step(seed, xsan_sim::Options::default());
        assert_eq!(report.unwrap_or_else(|failure| panic!("{failure}")).kills, 1);
    }
}

#[test]
fn guests_go_on_and_pools_heal_whatever_happens_to_daemons() {
    let run = || daemons(2, 6, "rebuilds");
    let report = run();
    assert_eq!(report, run(), "two runs of one seed");
    assert!(report.writes > 100, "too little happened");
}

#[test]
fn idling_and_failures_cost_no_more_than_in_proportion_to_the_cluster() {
    use xsan_sim::daemons::{Cost, Purpose, simulate_scale};
    let [small, large] = [4, 10].map(|hosts| {
        let (sender, costs) = std::sync::mpsc::sync_channel(8);
        let report = move |cost| sender.send(cost).expect("the receiver outlives the run");
        simulate_scale(1, hosts, hosts * 5, report).unwrap_or_else(|failure| panic!("{failure}"));
        costs.try_iter().skip(1).collect::<Vec<Cost>>()
    });
    let idle: Vec<_> = large[0].traffic.keys().copied().collect();
    assert_eq!(idle, [Purpose::Detection, Purpose::Metadata], "an idle cluster polls: {}", large[0]);
    // A broadcast has 3 times as many receivers. What every host or volume sends to every host grows by a factor of 7.5.
    for (small, large) in small.iter().zip(&large) {
        let calls = |cost: &Cost, purpose| cost.traffic.get(&purpose).map_or(0, |count| count.calls);
        for purpose in [Purpose::Metadata, Purpose::Reports, Purpose::Devices, Purpose::Listings, Purpose::Data] {
            assert!(
                calls(large, purpose) <= 6 * calls(small, purpose),
                "{purpose:?} grows too fast:\n{small}\n{large}"
            );
        }
    }
}

#[test]
fn a_slow_link_to_the_witness_costs_one_copy_of_the_journal_and_none_in_a_planned_stop() {
    xsan_sim::daemons::simulate_slow_witness(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn the_next_check_deletes_what_a_former_owner_has_left_on_the_witness() {
    xsan_sim::daemons::simulate_late_stand_in(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn guests_pause_no_longer_with_a_witness_than_with_a_third_host() {
    let measure =
        |witness| xsan_sim::daemons::simulate_pauses(1, witness).unwrap_or_else(|failure| panic!("{failure}"));
    let (with, without) = (measure(true), measure(false));
    println!("with a witness: {with:?}\nwith three hosts: {without:?}");
    // The round trips to the witness, and the randomness of elections.
    let distance = std::time::Duration::from_millis(750);
    assert!(with.peer_lost <= without.peer_lost + distance && with.failover <= without.failover + distance);
    assert!(with.link_broken <= without.failover);
    assert!(with.witness_lost.as_millis() < 20, "a guest has waited for the witness");
}

#[test]
fn shards_and_journals_follow_the_classes_of_their_pool_through_faults() {
    daemons(0xc, 4, "classes,rebuilds,workers");
}

#[test]
fn a_write_succeeds_whenever_its_data_fits() {
    daemons(9, 4, "space,workers");
}

#[test]
fn the_trash_gives_up_no_more_than_guests_need_and_a_write_waits_without_a_limit() {
    xsan_sim::daemons::simulate_full_pool(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_mapped_device_outlasts_outages_and_never_writes_after_its_fence() {
    daemons(0xd, 6, "witness,mapped");
}

#[test]
fn a_volume_that_is_being_restored_survives_the_faults_of_daemons() {
    daemons(1, 3, "sources");
}

#[test]
fn a_backup_schedule_survives_the_faults_of_daemons() {
    daemons(3, 4, "snapshots,workers");
}

#[test]
fn disks_that_fail_for_a_while_return_without_a_restart() {
    if let Err(failure) = xsan_sim::daemons::simulate_passing_faults(12, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --passing --seed 12 --faults 4 --trace");
    }
}

#[test]
fn a_host_that_is_restored_from_an_image_undoes_no_write() {
    for seed in [4, 10] {
        if let Err(failure) = xsan_sim::daemons::simulate_images(seed, SMALL) {
            panic!("{failure}\nagain: cargo xtask sim --images --seed {seed} --faults 4 --trace");
        }
    }
}

#[test]
fn a_delayed_request_does_not_disturb_a_later_guest() {
    if let Err(failure) = xsan_sim::daemons::simulate_delayed_requests(2) {
        panic!("{failure}");
    }
}

#[test]
fn open_rows_on_a_failed_disk_do_not_block_its_drain() {
    if let Err(failure) = simulate_failed_disk(1) {
        panic!("{failure}");
    }
}

#[test]
fn a_stalled_disk_goes_offline_alone_and_is_rebuilt_alone() {
    xsan_sim::daemons::simulate_stalled_disk(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_drain_ends_after_any_change_of_an_open_volume() {
    simulate_drain_after_changes(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn an_idle_volume_is_opened_although_the_leader_has_missed_a_report() {
    simulate_missed_report(1).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_failure_is_reported_once_within_a_minute_also_without_its_leader_or_its_quorum() {
    let seeds = std::env::var("XSAN_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(2);
    for seed in 1..=seeds {
        xsan_sim::simulate_notifications(seed).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn two_failed_disks_can_be_given_up_while_they_are_attached() {
    for (seed, has_spares) in [(1, false), (2, true)] {
        simulate_two_failed_disks(seed, has_spares).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn following_the_advice_of_health_loses_nothing_without_consent() {
    // A power cut that two of four hosts survive, without spares; a power cut with a clone and the trash; a reinstalled host.
    for (seed, features) in [(2, "beyond"), (6, "beyond,workers"), (14, "beyond")] {
        daemons(seed, 4, features);
    }
}

#[test]
fn beyond_what_is_tolerated_nothing_wrong_is_given() {
    for seed in 200..203 {
        if let Err(failure) = simulate(seed, Options { beyond: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --seed {seed:#x} --faults 4 --beyond --trace");
        }
    }
}

/// Seeds that are tried for a rule if the noted one no longer detects it. `cargo xtask sim --canaries` finds a new one.
const TRIED: u64 = 60;

fn are_seen(rules: impl Fn(Canary) -> bool) {
    let missed: Vec<Canary> = Canary::SEEN
        .into_iter()
        .filter(|&(canary, likely)| {
            let others = (1..=TRIED).filter(|&seed| seed != likely);
            rules(canary) && first_seen(canary, std::iter::once(likely).chain(others)).is_none()
        })
        .map(|(canary, _)| canary)
        .collect();
    assert!(missed.is_empty(), "nobody noticed: {missed:?}");
}

/// Shows that each mode of the simulator detects damage. Most seeds detect these rules, so the test stays short when a change of
/// the code makes every seed take another path.
#[test]
fn each_mode_detects_a_broken_rule() {
    use Canary::{AppendLies, ClosedTakes, DeletesListed, ErrorsAreZeroes, SealLies, WritesNeverAge};
    are_seen(|canary| {
        [AppendLies, SealLies, DeletesListed, ClosedTakes, WritesNeverAge, ErrorsAreZeroes].contains(&canary)
    });
}

#[test]
fn a_member_that_hides_its_restart_is_detected() {
    are_seen(|canary| canary == Canary::RestartedFlushes);
}

/// Long searches, which only scripts/soak runs.
mod soak {
    use super::{Canary, Options, SMALL, are_seen, daemons, simulate};

    #[test]
    fn a_waiting_write_gets_the_garbage_of_a_host_that_has_just_died() {
        daemons(0x1_1ab3_2af8_052e, 4, "space");
    }

    /// The care of idle volumes overtakes a gateway's take-over, and frees what that one is about to read.
    #[test]
    fn a_successor_that_is_overtaken_calls_nothing_lost() {
        if let Err(failure) = simulate(0x1_6400_3004, Options { faults: 12, snapshots: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --snapshots --seed 0x164003004 --faults 12 --trace");
        }
    }

    #[test]
    fn health_does_not_advise_to_confirm_the_history_without_a_quorum() {
        daemons(0x5_0768_e822, 9, "beyond,workers");
    }

    #[test]
    fn a_move_that_a_lost_volume_blocks_ends_as_advised() {
        daemons(0x66, 4, "beyond,workers");
    }

    #[test]
    fn seeds_that_once_failed_hold() {
        let mut count = 0;
        for line in include_str!("../seeds/found.txt").lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split(' ').collect();
            let [seed, faults, mode @ ..] = words.as_slice() else { panic!("no seed and faults in `{line}`") };
            let seed = u64::from_str_radix(seed.trim_start_matches("0x"), 16).expect("a seed");
            let faults = faults.parse().expect("a number of faults");
            match mode {
                [] => drop(simulate(seed, Options { faults, ..SMALL }).unwrap_or_else(|failure| {
                    panic!("{failure}\nagain: cargo xtask sim --seed {seed:#x} --faults {faults} --trace")
                })),
                ["--daemons", "--features", features] => drop(daemons(seed, faults, features)),
                _ => panic!("unknown options in `{line}`"),
            }
            count += 1;
        }
        assert!(count > 10, "the seeds were not read");
    }

    #[test]
    fn broken_rules_are_seen() {
        are_seen(|canary| canary.ordeal().is_none() && !canary.is_of_daemons());
    }

    #[test]
    fn broken_rules_of_daemons_are_seen() {
        are_seen(|canary| canary.is_of_daemons() && !canary.is_beyond());
    }

    #[test]
    fn wrong_reads_false_reports_and_losses_without_consent_are_detected() {
        are_seen(Canary::is_beyond);
    }

    #[test]
    fn broken_rules_that_matter_only_in_a_certain_order_are_seen() {
        are_seen(|canary| canary.ordeal().is_some());
    }
}

#[test]
fn a_drain_on_modelled_hardware_keeps_its_data_and_is_no_faster_than_its_bound() {
    use xsan_sim::daemons::hardware::{DiskProfile, ImageStore, Job, Selection, Variant, measure};

    struct NoImages;
    impl ImageStore for NoImages {
        fn load(&self, _: &str) -> Option<Vec<u8>> {
            None
        }
        fn save(&self, _: &str, _: &[u8]) {}
    }

    let (profiles, jobs, variants) = (vec![DiskProfile::SSD], vec![Job::DrainDisk], vec![Variant::Quiet]);
    let selection = Selection { profiles, jobs, variants, disks: 4, segments: Some(6), ..Selection::default() };
    let mut rows = Vec::new();
    measure(&selection, &NoImages, |row| rows.push(row));
    assert!(matches!(&rows[..], [row] if row.value.is_some_and(|ratio| ratio >= 1.0)), "{rows:?}");
}

mod cold_tier {
    use xsan_sim::daemons::{BucketFault, simulate_returning_objects, sweep_cold_tier};

    #[test]
    fn no_run_of_wrong_answers_fails_a_read_or_stops_the_tier() {
        for (first, fault) in (0..).zip(BucketFault::ALL) {
            sweep_cold_tier(fault, 4, (first..).step_by(7)).unwrap_or_else(|failure| panic!("{failure}"));
        }
    }

    #[test]
    fn objects_that_counted_as_lost_are_used_when_they_return() {
        simulate_returning_objects(1).unwrap_or_else(|failure| panic!("{failure}"));
    }

    mod soak {
        use super::*;

        #[test]
        fn no_run_from_any_request_fails_a_read_or_stops_the_tier() {
            for length in [1, 2, 3, 4, 6, 10, u64::MAX] {
                for fault in BucketFault::ALL {
                    sweep_cold_tier(fault, length, 0..).unwrap_or_else(|failure| panic!("{failure}"));
                }
            }
        }
    }
}

mod liveness {
    use std::time::Duration;
    use xsan_sim::daemons::{Case, simulate_liveness};

    /// `scripts/soak` runs all cases, and for longer. The first machine leads.
    fn holds(name: &str, seconds: u64) {
        let case = Case::matching(name).next().expect("a case");
        if let Err(failure) = simulate_liveness(case, 1, Duration::from_secs(seconds), false) {
            panic!("{}\nagain: cargo xtask sim --liveness --cases {name} --lasts {seconds} --trace", failure.what);
        }
    }

    #[test]
    fn guests_run_and_start_however_long_a_link_to_the_leader_is_broken() {
        holds("three/cut:1-2", 90);
        holds("witness/flapping:1-2", 20);
        holds("seven/oneway:7-1", 10);
    }

    #[test]
    fn guests_run_and_start_while_a_host_or_a_disk_does_not_respond() {
        holds("witness/frozen:1", 10);
        holds("three/hung:2", 10);
        holds("three/thin:2", 15);
    }

    #[test]
    fn one_dead_host_and_one_interruption_keep_no_garbage_and_stop_no_guest() {
        for case in ["three/killed:3+restart:2", "three/isolated:1+freeze:2", "witness/killed:2+maintenance:1"] {
            holds(case, 10);
        }
    }

    #[test]
    fn guests_run_and_start_on_a_leader_whose_system_disk_is_full() {
        holds("witness/system-full:1", 10);
    }
}

mod options {
    use xsan_sim::Canary;
    use xsan_sim::arguments::Arguments;
    use xsan_sim::daemons::{Coverage, Features};

    #[test]
    fn seeds_draw_every_pair_of_features_that_can_run_together_and_no_other() {
        let mut coverage = Coverage::default();
        for seed in 0..2_000 {
            let features = Features::default().with_drawn(seed, Canary::Off);
            assert_eq!(features.to_string().parse().and_then(Features::checked), Ok(features));
            coverage.add(features);
        }
        assert_eq!(coverage.missing(), []);
    }

    #[test]
    fn an_option_without_effect_is_refused() {
        for (options, reason) in [
            ("--hold --encrypt", "--encrypt has no effect"),
            ("--daemons --idle", "--idle has no effect"),
            ("--daemons --passing", "--daemons has no effect"),
            ("--daemons --seed 1 --canary AppendLies", "--canary has no effect"),
            ("--daemons --beyond --homes", "beyond cannot run with homes"),
            ("--features witness", "--features has no effect"),
            ("--seed 1 --seeds 2", "--seeds has no effect"),
            ("--liveness --faults 1", "--faults has no effect"),
            ("--seed 1 --seed 2", "twice"),
        ] {
            let error = Arguments::parse(options.split(' ').map(String::from)).err().unwrap_or_default();
            assert!(error.contains(reason), "{options}: {error}");
        }
    }
}
