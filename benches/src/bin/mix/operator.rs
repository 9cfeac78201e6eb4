//! Changes to the whole cluster, and failures of one host at a time. To add one, give it a row in [`CHANGES`] or [`FAILURES`].

use crate::hold::Hold;
use crate::mapped::Mapped;
use crate::world::{POOLS, World, key_file};
use crate::{DISK_BYTES, alarms, disk_faults, word};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;
use xsan_types::Random;

const NAME: &str = "operator";
pub const SHUTDOWN: &str = "cluster-shutdown";

type Action = (&'static str, fn(&mut Operator<'_>) -> Result<()>);

const CHANGES: &[Action] = &[
    ("tier", toggle_tier),
    ("tier", toggle_tier),
    ("disk", add_or_remove_disk),
    ("disk", add_or_remove_disk),
    ("classes", set_classes),
    ("classes", set_classes),
    ("drain-host", drain_host),
    ("rotate-key", rotate_key),
    ("scrub", |operator| operator.xsan("scrub start")),
];

const FAILURES: &[Action] = &[
    ("kill", |operator| restart(operator, libc::SIGKILL)),
    ("kill", |operator| restart(operator, libc::SIGKILL)),
    ("clean-restart", |operator| restart(operator, libc::SIGTERM)),
    ("freeze", freeze),
    ("freeze", freeze),
    ("disk-fault", fail_disks),
];

const ON_REQUEST: &[Action] =
    &[("lose-host", |operator| operator.world.doomed().map_or(Ok(()), |host| fail(operator, host, libc::SIGSTOP, 0)))];

struct Operator<'a> {
    world: &'a World,
    random: Random,
    tiered: BTreeSet<&'static str>,
    /// The file of the additional disk.
    disk: Option<PathBuf>,
}

pub fn run(world: &World, random: Random) -> Result<()> {
    // A stream of its own, which leaves the other steps of a seed as they are.
    let mut hold = Hold::new(Random::hashed(random.clone().word()));
    let mut operator = Operator { world, random, tiered: BTreeSet::new(), disk: None };
    POOLS.into_iter().try_for_each(|pool| set_tier(&mut operator, pool))?;
    // Only at the beginning, because the memory of some hosts is followed from then on.
    operator.wait(10, 20)?;
    world.act(NAME, || shut_down(&mut operator).map(|()| world.count(SHUTDOWN)));
    // Errors are explained only during failures, so there are calm periods between them.
    for actions in [CHANGES, CHANGES, FAILURES].into_iter().cycle() {
        operator.wait(3, 10)?;
        world.pace()?;
        if world.is_time_up() {
            break;
        }
        world.act(NAME, || hold.step(world));
        let (name, action) = operator.random.pick(if world.doomed().is_some() { ON_REQUEST } else { actions });
        world.note(NAME, format_args!("step {name}"));
        world.act(NAME, || action(&mut operator).map(|()| world.count(name)));
    }
    Ok(())
}

impl Operator<'_> {
    fn xsan(&mut self, words: &str) -> Result<()> {
        self.world.xsan(NAME, self.random.index(self.world.hosts), words).run().map(drop)
    }

    fn wait(&mut self, least_seconds: usize, most_seconds: usize) -> Result<()> {
        let seconds = least_seconds + self.random.index(most_seconds - least_seconds + 1);
        (0..seconds).try_for_each(|_| self.world.pause(Duration::from_secs(1)))
    }
}

fn set_tier(operator: &mut Operator<'_>, pool: &'static str) -> Result<()> {
    let dir = operator.world.dir.join(format!("cold-{pool}"));
    std::fs::create_dir_all(&dir)?;
    operator.tiered.insert(pool);
    operator.xsan(&format!("pool set {pool} --tier {} --cold-after 3s", word(&dir)))
}

fn toggle_tier(operator: &mut Operator<'_>) -> Result<()> {
    let pool = operator.random.pick(&POOLS);
    if operator.tiered.remove(pool) {
        operator.xsan(&format!("pool set {pool} --no-tier"))
    } else {
        set_tier(operator, pool)
    }
}

/// The data moves to a new disk during the following steps, which can be failures.
fn add_or_remove_disk(operator: &mut Operator<'_>) -> Result<()> {
    let Some(file) = operator.disk.take() else {
        let file = operator.world.dir.join(format!("disk-{:x}.img", operator.random.word()));
        std::fs::File::create(&file)?.set_len(DISK_BYTES)?;
        operator.xsan(&format!("device add {}", word(&file)))?;
        operator.disk = Some(file);
        return Ok(());
    };
    let mut id = String::new();
    operator.world.wait_for("the added disk in `device list`", || {
        let devices = operator.world.ask("device list")?;
        let device = items(&devices).iter().find(|device| device["path"] == word(&file));
        id = device.and_then(|device| device["id"].as_str()).unwrap_or_default().to_owned();
        Ok(id.is_empty().then(|| devices.to_string()))
    })?;
    operator.xsan(&format!("device remove {id}"))
}

fn set_classes(operator: &mut Operator<'_>) -> Result<()> {
    let pool = operator.random.pick(&POOLS);
    let (class, journal) = operator.random.pick(&[("hdd", "ssd"), ("ssd", "hdd"), ("ssd", "none"), ("any", "none")]);
    operator.xsan(&format!("pool set {pool} --class {class} --journal-class {journal} --yes"))
}

fn drain_host(operator: &mut Operator<'_>) -> Result<()> {
    let host = operator.random.index(operator.world.hosts);
    // Neither of two hosts can be drained.
    if operator.world.nodes() > operator.world.hosts {
        return Ok(());
    }
    operator.xsan(&format!("node drain n{host}"))?;
    operator.xsan(&format!("node drain n{host} --cancel"))
}

fn rotate_key(operator: &mut Operator<'_>) -> Result<()> {
    let (world, file) = (operator.world, key_file(&operator.world.dir));
    operator.xsan(&format!("key generate {}", word(&file)))?;
    world.wait_for("the rotation to reach all disks", || {
        let answer = world.xsan(NAME, 0, "key rotate").answer()?;
        Ok(answer.is_negative.then(|| answer.json().to_string()))
    })?;
    // The old key is no longer needed. Hosts may read the file at any time, and the copy has its mode.
    let (keys, new) = (std::fs::read_to_string(&file)?, file.with_extension("new"));
    std::fs::copy(&file, &new)?;
    std::fs::write(&new, format!("{}\n", keys.lines().last().unwrap_or_default()))?;
    Ok(std::fs::rename(new, file)?)
}

fn wait_until_dispensable(operator: &mut Operator<'_>, host: usize) -> Result<()> {
    let world = operator.world;
    // While clients keep creating and moving volumes, some are always unchecked, and `what-if` has no answer.
    world.hold_clients(true);
    let is_ready = world.wait_for("full redundancy", || {
        let answer = world.xsan("", 0, format!("what-if --lose n{host}")).answer()?;
        Ok(answer.is_negative.then(|| answer.json().to_string()))
    });
    world.hold_clients(false);
    is_ready?;
    world.pause(Duration::from_millis(operator.random.index(1500) as u64))
}

/// Takes a host offline as soon as the cluster says that it can do without it, and waits for the recovery afterwards.
fn fail(operator: &mut Operator<'_>, host: usize, begin: libc::c_int, seconds_max: usize) -> Result<()> {
    let world = operator.world;
    let mut mapped = Mapped::on(world, host % world.hosts, &mut operator.random)?;
    wait_until_dispensable(operator, host)?;
    world.note(NAME, format_args!("n{host} gets signal {begin}"));
    world.set_offline(Some(host));
    if begin == libc::SIGSTOP {
        world.with_cluster(|cluster| cluster.signal(host, begin))?;
    } else {
        let status = world.with_cluster(|cluster| cluster.stop(host, begin))?;
        if begin == libc::SIGTERM && !status.success() {
            world.report(NAME, &format!("n{host} did not stop cleanly: {status}"));
        }
    }
    let is_needed = || Ok((world.doomed() == Some(host)).then(String::new));
    let waited = operator.wait(0, seconds_max).and_then(|()| world.wait_for("the restart of the guest", is_needed));
    if waited.is_ok() && operator.random.one_in(2) && host < world.hosts {
        world.act(NAME, || mapped.fence());
    }
    world.note(NAME, format_args!("n{host} returns"));
    // Also in a run that is stopping, in which commands may wait for this host.
    world.with_cluster(|cluster| match begin {
        libc::SIGSTOP => cluster.signal(host, libc::SIGCONT),
        _ => cluster.start_again(host),
    })?;
    waited?;
    world.set_offline(None);
    let recovered = wait_until_healthy(world);
    world.set_recovered();
    world.note(NAME, "the cluster has recovered");
    recovered.and_then(|()| mapped.verify_and_delete(&mut operator.random))
}

fn restart(operator: &mut Operator<'_>, signal: libc::c_int) -> Result<()> {
    let lasting = operator.world.lasting_hosts();
    let host = lasting + operator.random.index(operator.world.nodes() - lasting);
    fail(operator, host, signal, 10)
}

/// Stops all daemons under running clients, and starts them in a random order.
fn shut_down(operator: &mut Operator<'_>) -> Result<()> {
    let (world, random) = (operator.world, &mut operator.random);
    let (coordinator, first) = (random.index(world.hosts), random.index(world.hosts));
    world.note(NAME, format_args!("n{coordinator} shuts the cluster down"));
    world.set_offline(Some(coordinator));
    world.with_cluster(|cluster| {
        cluster.xsan(coordinator, "cluster shutdown --force --yes")?;
        let hosts = Vec::from_iter((first..first + world.hosts).map(|host| host % world.hosts));
        cluster.start_after_shutdown(&hosts, Duration::from_millis(random.index(3000) as u64))
    })?;
    world.set_offline(None);
    let recovered = wait_until_healthy(world);
    world.set_recovered();
    recovered
}

fn freeze(operator: &mut Operator<'_>) -> Result<()> {
    let host = operator.random.index(operator.world.nodes());
    fail(operator, host, libc::SIGSTOP, 12)
}

/// The data disks and the system disk of a host reject writes. It must recover without a restart.
fn fail_disks(operator: &mut Operator<'_>) -> Result<()> {
    let (world, host) = (operator.world, operator.random.index(operator.world.nodes()));
    wait_until_dispensable(operator, host)?;
    world.note(NAME, format_args!("the disks of n{host} reject writes"));
    world.set_offline(Some(host));
    let is_repeated = world.begin_disk_fault(host)?;
    disk_faults::set_writable(world, host, false)?;
    let waited = operator.wait(1, 12);
    world.note(NAME, format_args!("the disks of n{host} work again"));
    disk_faults::set_writable(world, host, true).and(waited)?;
    world.set_offline(None);
    if is_repeated {
        disk_faults::end_backoff(world, host)?;
    }
    let recovered = wait_until_healthy(world);
    world.set_recovered();
    world.note(NAME, "the cluster has recovered");
    recovered.and(world.end_disk_fault(host))
}

/// Until no host reports a warning or an error.
pub fn wait_until_healthy(world: &World) -> Result<()> {
    world.wait_for("a healthy cluster", || {
        for host in 0..world.nodes() {
            if let Some(problem) = alarms::problems(world, host)?.first() {
                return Ok(Some(problem.to_string()));
            }
        }
        Ok(None)
    })
}
