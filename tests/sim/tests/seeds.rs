//! The simulator's own promises: it repeats, fresh seeds hold, and it finds what is broken on purpose.

use xsan_sim::daemons::{simulate_drain_after_changes, simulate_missed_report, simulate_two_failed_disks};
use xsan_sim::{Canary, Options, first_seen, simulate, simulate_daemons, simulate_failed_disk};

const SMALL: Options = Options {
    faults: 4,
    canary: Canary::Off,
    beyond: false,
    snapshots: false,
    homes: false,
    compress: false,
    encrypt: false,
    print: false,
};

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
    for seed in 1..=3 {
        if let Err(failure) = simulate(seed, Options { homes: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --homes --seed {seed:#x} --faults 4 --trace");
        }
    }
}

#[test]
fn snapshots_and_clones_hold_whatever_happens() {
    let run = |seed| match simulate(seed, Options { snapshots: true, ..SMALL }) {
        Ok(report) => report.packed,
        Err(failure) => panic!("{failure}\nagain: cargo xtask sim --snapshots --seed {seed:#x} --faults 4 --trace"),
    };
    assert!((300..302).map(run).sum::<u64>() > 0, "no pinned segment was packed");
}

#[test]
fn encrypted_data_holds_whatever_happens() {
    for seed in 410..412 {
        if let Err(failure) = simulate(seed, Options { encrypt: true, snapshots: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --encrypt --snapshots --seed {seed:#x} --faults 4");
        }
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
fn guests_go_on_and_pools_heal_whatever_happens_to_daemons() {
    let options = Options { faults: 6, ..SMALL };
    let run = |seed| match simulate_daemons(seed, options) {
        Ok(report) => report,
        Err(failure) => panic!("{failure}\nagain: cargo xtask sim --daemons --seed {seed:#x} --faults 6 --trace"),
    };
    let report = run(2);
    assert_eq!(report, run(2), "two runs of one seed");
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
    if let Err(failure) = simulate_daemons(0xc, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --daemons --seed 0xc --faults 4 --trace");
    }
}

#[test]
fn a_write_succeeds_whenever_its_data_fits() {
    if let Err(failure) = simulate_daemons(9, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --daemons --seed 9 --faults 4 --trace");
    }
}

#[test]
fn a_mapped_device_outlasts_outages_and_never_writes_after_its_fence() {
    if let Err(failure) = simulate_daemons(0xd, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --daemons --seed 0xd --faults 4 --trace");
    }
}

#[test]
fn a_backup_schedule_survives_the_faults_of_daemons() {
    if let Err(failure) = simulate_daemons(3, Options { snapshots: true, ..SMALL }) {
        panic!("{failure}\nagain: cargo xtask sim --daemons --snapshots --seed 3 --faults 4 --trace");
    }
}

#[test]
fn disks_that_fail_for_a_while_return_without_a_restart() {
    if let Err(failure) = xsan_sim::daemons::simulate_passing_faults(12, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --passing --seed 12 --faults 4 --trace");
    }
}

#[test]
fn a_host_that_is_restored_from_an_image_undoes_no_write() {
    if let Err(failure) = xsan_sim::daemons::simulate_images(4, SMALL) {
        panic!("{failure}\nagain: cargo xtask sim --images --seed 4 --faults 4 --trace");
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
fn two_failed_disks_can_be_given_up_while_they_are_attached() {
    for (seed, has_spares) in [(1, false), (2, true)] {
        simulate_two_failed_disks(seed, has_spares).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn following_the_advice_of_health_loses_nothing_without_consent() {
    // A power cut that two of four hosts survive, without spares; a power cut with a clone and the trash; a reinstalled host.
    for seed in [2, 6, 14] {
        if let Err(failure) = simulate_daemons(seed, Options { beyond: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --beyond --daemons --seed {seed:#x} --faults 4 --trace");
        }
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

/// Long searches, which only scripts/soak runs.
mod soak {
    use super::{Canary, Options, SMALL, are_seen, simulate, simulate_daemons};

    /// The care of idle volumes overtakes a gateway's take-over, and frees what that one is about to read.
    #[test]
    fn a_taker_that_is_overtaken_calls_nothing_lost() {
        if let Err(failure) = simulate(0x1_6400_3004, Options { faults: 12, snapshots: true, ..SMALL }) {
            panic!("{failure}\nagain: cargo xtask sim --snapshots --seed 0x164003004 --faults 12 --trace");
        }
    }

    #[test]
    fn a_move_that_a_lost_volume_blocks_ends_as_advised() {
        simulate_daemons(0x66, Options { beyond: true, ..SMALL }).unwrap_or_else(|failure| panic!("{failure}"));
    }

    #[test]
    fn seeds_that_once_failed_hold() {
        let mut count = 0;
        for line in include_str!("../seeds/found.txt").lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split(' ').collect();
            let [seed, faults, mode @ ..] = words.as_slice() else { panic!("no seed and faults in `{line}`") };
            let seed = u64::from_str_radix(seed.trim_start_matches("0x"), 16).expect("a seed");
            let faults = faults.parse().expect("a number of faults");
            let result = match mode {
                [] => simulate(seed, Options { faults, ..SMALL }),
                ["--daemons"] => simulate_daemons(seed, Options { faults, ..SMALL }),
                ["--beyond", "--daemons"] => simulate_daemons(seed, Options { faults, beyond: true, ..SMALL }),
                _ => panic!("unknown options in `{line}`"),
            };
            if let Err(failure) = result {
                let mode = mode.join(" ");
                panic!("{failure}\nagain: cargo xtask sim --seed {seed:#x} --faults {faults} --trace {mode}");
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
