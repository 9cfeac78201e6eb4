//! All hosts lose power at one instant, below ext4 and XFS. The program under test is the one that is shipped, and injects nothing.
//!
//! One life of a cluster is recorded. `XSAN_TEST_STATES` says how many of its instants are replayed.

mod guest;
mod site;

use guest::{Guest, Progress, VOLUME_BYTES};
use site::{HOSTS, Site};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::file_system::Kind;
use xsan_tests::write_log::{Record, Recorder};
use xsan_tests::{Random, eventually, tools};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Invite(usize),
    SetUp(usize),
    Start(usize),
    Pool,
    Volume,
    /// Until the small disks are so full that the cleaner moves data.
    Overwrite,
    Snapshot,
    RotateKey,
    Drain,
    Upgrade,
}

use Step::{Drain, Invite, Overwrite, Pool, RotateKey, SetUp, Snapshot, Start, Upgrade, Volume};

const BEGINNING: [Step; 10] =
    [SetUp(1), Start(1), Invite(2), SetUp(2), Start(2), Invite(3), SetUp(3), Start(3), Pool, Volume];

/// An instant, with what had been promised by then.
#[derive(Clone, Debug)]
struct Cut {
    /// The steps that had ended. The next one may have begun.
    done: usize,
    flushed: u64,
    /// Of the disk of each host.
    requests: Vec<u64>,
    begun: u64,
}

struct Life {
    steps: Vec<Step>,
    records: Vec<Record>,
    cuts: Vec<Cut>,
    /// The writes that were flushed before the snapshot, and those that were begun by its end.
    snapshot: Range<u64>,
}

/// Notes each instant at which a disk had got further, until `stops`.
fn watch(counters: &[impl Fn() -> u64], done: &AtomicUsize, progress: &Progress, stops: &AtomicBool) -> Vec<Cut> {
    let (mut cuts, count) = (Vec::<Cut>::new(), || counters.iter().map(|counter| counter()).collect::<Vec<u64>>());
    while !stops.load(SeqCst) {
        let (before, flushed, requests) = (done.load(SeqCst), progress.flushed.load(SeqCst), count());
        // Counters only grow, so two equal readings were all true at one instant.
        if count() == requests
            && done.load(SeqCst) == before
            && cuts.last().is_none_or(|last| last.requests != requests)
        {
            cuts.push(Cut { done: before, flushed, requests, begun: progress.begun.load(SeqCst) });
        }
        // tidy-allow(sleep): the interval between two samples
        std::thread::sleep(Duration::from_millis(1));
    }
    cuts
}

fn take(step: Step, site: &mut Site, random: &mut Random, guest: &mut Option<Guest>, progress: &Arc<Progress>) {
    let generate_key = format!("key generate {}", site.path("key").display());
    match step {
        Invite(host) => site.invite(host),
        SetUp(host) => {
            let outcome = site.set_up(host);
            assert_eq!(outcome.code, 0, "{outcome:?}");
        }
        Start(host) => {
            site.boot(host, random);
            site.wait_until_up();
        }
        Pool => {
            site.ok(1, &generate_key);
            HOSTS.into_iter().for_each(|host| site.name_key_file(host));
            site.ok(1, "pool create --ec 2+1");
        }
        Volume => {
            site.ok(1, &format!("volume create v --size {VOLUME_BYTES} --encrypt"));
            *guest = Some(Guest::start(site.dir(1), progress));
        }
        Overwrite => eventually("the cleaner has moved data", || {
            let mut series = crate::metrics::series(&site.dir(1)).into_iter();
            let has_copied =
                series.any(|(name, bytes)| name.starts_with("xsan_volume_copied_bytes_total") && bytes > 0.0);
            has_copied.ok_or_else(|| format!("{} writes", progress.begun.load(SeqCst)))
        }),
        Snapshot => drop(site.ok(2, "snapshot create v@s")),
        RotateKey => drop([site.ok(1, &generate_key), site.ok(1, "key rotate")]),
        Drain => {
            let (devices, new) = (site.ok(3, "device list"), site.mount_point(3).join("disk"));
            let old = devices.as_array().into_iter().flatten().find(|device| device["node"] == "h3").expect("a device");
            std::fs::File::create(&new).and_then(|file| file.set_len(128 << 20)).expect("a disk");
            [&new, &site.mount_point(3)].into_iter().for_each(|path| site::sync(path));
            site.ok(3, &format!("device replace {} {} --yes", old["id"].as_str().expect("an ID"), new.display()));
        }
        Upgrade => {
            site.program = program();
            for host in HOSTS.into_iter().rev() {
                guest.take_if(|_| host == 1).into_iter().for_each(Guest::stop);
                site.stop(host);
                site.boot(host, random);
                site.wait_until_up();
            }
            *guest = Some(Guest::start(site.dir(1), progress));
            site.ok(1, "cluster upgrade finalize --yes");
        }
    }
}

/// `None`: this machine cannot.
fn record(site: &mut Site, steps: &[Step], random: &mut Random) -> Option<Life> {
    if !tools::installed(&["qemu-nbd", "nbdfuse", "nbdcopy", "losetup", "unshare", "mkfs.ext4", "mkfs.xfs"]) {
        return None;
    }
    let mut kinds = [Kind::Ext4, Kind::Xfs].into_iter().cycle().skip(random.below(2) as usize);
    let mount = |host| {
        Recorder::mount(kinds.next().expect("a kind"), site.path(&format!("disk{host}")), site.mount_point(host))
    };
    let recorders: Vec<Recorder> =
        HOSTS.into_iter().map(mount).collect::<Result<_, _>>().inspect_err(|why| tools::skipped(why)).ok()?;
    let (done, stops, progress) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)), Arc::default());
    let shared =
        (Vec::from_iter(recorders.iter().map(Recorder::counter)), done.clone(), Arc::clone(&progress), stops.clone());
    let watcher = std::thread::spawn(move || watch(&shared.0, &shared.1, &shared.2, &shared.3));
    // The daemons must end before their disks do, also if a step fails.
    let mut site = std::mem::DropGuard::new(site, Site::kill_all);
    let (mut guest, mut snapshot) = (None, 0..0);
    for &step in steps {
        let flushed = progress.flushed.load(SeqCst);
        take(step, &mut site, random, &mut guest, &progress);
        if step == Snapshot {
            snapshot = flushed..progress.begun.load(SeqCst);
        }
        done.fetch_add(1, SeqCst);
    }
    guest.into_iter().for_each(Guest::stop);
    stops.store(true, SeqCst);
    drop(site);
    let (cuts, records) = (watcher.join().expect("no panic"), recorders.into_iter().map(Recorder::finish).collect());
    Some(Life { steps: steps.to_vec(), records, cuts, snapshot })
}

/// Reads an export as a new process.
fn read(site: &Site, export: &str) -> Vec<u8> {
    let (uri, file) =
        (format!("nbd+unix:///{export}?socket={}", site.dir(2).join("nbd.sock").display()), site.path("image"));
    eventually(&format!("{export} is served without help"), || {
        let copied = outcome(tools::tool("timeout").args(["60", "nbdcopy", &uri]).arg(&file));
        if copied.code == 0 { Ok(()) } else { Err(format!("{copied:?} {}", site.run(2, "health").stdout)) }
    });
    std::fs::read(file).expect("the copy")
}

/// Starts the hosts as they were at an instant. Returns what is lost.
fn replay(site: &mut Site, life: &mut Life, cut: &Cut, random: &mut Random) -> Result<(), String> {
    let (done, rest) = life.steps.split_at(cut.done);
    let states = life.records.iter_mut().zip(HOSTS).zip(&cut.requests);
    let _mounted = Vec::from_iter(
        states.map(|((record, host), count)| record.mount_after(*count, random, site.mount_point(host))),
    );
    let mut site = std::mem::DropGuard::new(site, Site::kill_all);
    HOSTS.into_iter().filter(|host| done.contains(&SetUp(*host))).for_each(|host| site.boot(host, random));
    // The user repeats a command that has not returned.
    if let Some(&SetUp(host)) = rest.first() {
        eventually("the interrupted command can be repeated", || match site.is_set_up(host) {
            true => Ok(()),
            false => Some(site.set_up(host)).filter(|it| it.code != 0).map_or(Ok(()), |it| Err(it.stderr)),
        });
        site.boot(host, random);
    }
    site.wait_until_up();
    if done.contains(&Pool) {
        assert_eq!(site.ok(1, "pool list")[0]["scheme"], "rs(2,1)");
    }
    if done.contains(&Volume) {
        guest::check(&read(&site, "v"), cut.flushed, cut.begun)?;
    }
    if done.contains(&Snapshot) {
        guest::check(&read(&site, "v@s"), life.snapshot.start, life.snapshot.end)
            .map_err(|loss| format!("the snapshot: {loss}"))?;
    }
    Ok(())
}

/// Replays instants of the steps in `chosen`, about as many of each. Returns the first loss.
fn cut_power(mut site: Site, steps: &[Step], chosen: &[Step], usual: u64) -> Option<Result<(), String>> {
    let mut random = Random::of_test();
    let mut life = record(&mut site, steps, &mut random)?;
    let count = std::env::var("XSAN_TEST_STATES").map_or(usual, |text| text.parse().expect("a number"));
    let of_step =
        |step: &Step| Vec::from_iter((0..life.cuts.len()).filter(|at| steps.get(life.cuts[*at].done) == Some(step)));
    let instants: Vec<Vec<usize>> = chosen.iter().map(of_step).filter(|instants| !instants.is_empty()).collect();
    // Few cuts still reach both early and late steps.
    let (first, stride) = (random.below(instants.len() as u64) as usize, (instants.len() / count as usize).max(1));
    let turns = instants.iter().cycle().skip(first).step_by(stride).take(count as usize);
    let mut cuts = Vec::from_iter(turns.map(|instants| instants[random.below(instants.len() as u64) as usize]));
    cuts.sort_unstable();
    println!("{count} of {} instants", life.cuts.len());
    Some(cuts.into_iter().try_for_each(|at| {
        let cut = life.cuts[at].clone();
        println!("{:?}: {cut:?}", steps[cut.done]);
        replay(&mut site, &mut life, &cut, &mut random)
    }))
}

#[test]
fn the_hosts_start_without_help_and_have_every_flushed_write() {
    let steps = [&BEGINNING[..], &[Overwrite, Snapshot, RotateKey, Drain]].concat();
    cut_power(Site::new(program(), "none"), &steps, &steps, 4).transpose().expect("nothing is lost");
}

mod previous_release {
    use super::*;

    #[test]
    #[ignore = "needs the previous release: run scripts/test-upgrade"]
    fn a_power_cut_during_an_upgrade_loses_no_flushed_write() {
        let steps = [&BEGINNING[..], &[Snapshot, Upgrade]].concat();
        let site = Site::new(xsan_tests::cluster::previous_program(), "none");
        cut_power(site, &steps, &[Upgrade], 2).transpose().expect("nothing is lost");
    }
}

mod soak {
    use super::*;

    #[test]
    fn a_member_that_omits_the_flush_of_its_journal_is_caught() {
        let site = Site::new(xsan_tests::cluster::broken_program(), "flush");
        if let Some(result) = cut_power(site, &[&BEGINNING[..], &[Overwrite]].concat(), &[Overwrite], 20) {
            println!("{}", result.expect_err("every flushed write was there"));
        }
    }
}
