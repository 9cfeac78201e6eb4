//! A seeded random mix of all features that touch data, on real daemons, against an exact model (docs/building.md).
//!
//! Several [`client`]s run the [`steps`] on volumes of their own, and [`virt`] changes a libvirt guest. Meanwhile the [`operator`]
//! changes the cluster and makes one host at a time fail, and [`alarms`] and [`resources`] watch the daemons.
//! The [`closing`] checks follow when the time is up.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it drives real processes")]

mod alarms;
mod client;
mod closing;
mod command;
mod disk_faults;
mod full;
mod guest;
mod hold;
mod hypervisor;
mod image;
mod mapped;
mod notified;
mod operator;
mod resources;
mod steps;
mod virt;
mod world;

use clap::Parser;
use hypervisor::Hypervisor;
use resources::Resources;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use world::World;
use xsan_benches::cluster::{Cluster, Program};
use xsan_benches::process::{self, Result, Scratch};
use xsan_types::Random;

/// The files are sparse. They are large enough that no pool fills up.
const DISK_BYTES: u64 = 2 << 30;

/// Use all features at random on four daemons, while one host at a time fails. Fail on a wrong byte, an unexplained error, a false
/// alarm, or growing memory or threads.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    program: Program,
    /// Directory for the devices and daemons. What is created there is removed afterwards, except the logs of a failed run.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Duration of the load. The closing checks take about a minute more.
    #[arg(long, default_value_t = 1800)]
    seconds: u64,
    /// Determines the steps and their data, but not their timing. Default: from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 3)]
    clients: usize,
    /// Pause between steps, so that all processes together use about this many cores, for example 0.5.
    #[arg(long)]
    cores: Option<f64>,
    /// Continue after a finding, and report all of them at the end.
    #[arg(long)]
    keep_going: bool,
    /// Use two hosts and a witness, with two replicas in all pools.
    #[arg(long)]
    witness: bool,
    /// Keep a small pool on three hosts 70 to 90 % full, and fail on an ENOSPC that its data does not justify.
    #[arg(long, conflicts_with_all = ["witness", "clients", "keep_going"])]
    full: bool,
}

impl Options {
    fn hosts(&self) -> usize {
        if self.full {
            full::HOSTS
        } else if self.witness {
            2
        } else {
            4
        }
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    disk_faults::prepare();
    process::main(|| mix(options))
}

fn mix(mut options: Options) -> Result<()> {
    let seed = options.seed.unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs());
    println!("seed {seed}");
    let dir = Scratch::create(&options.dir, "xsan-mix")?;
    let second_site = (!options.full).then(|| start_second_site(&options.program, &dir)).transpose()?;
    let cluster = if options.full { full::start(&mut options, &dir)? } else { start(&mut options, &dir)? };
    let world = World::new(&options, dir.path(), cluster)?;
    second_site.into_iter().try_for_each(|site| world.add_second_site(site))?;
    let mode = if options.full { full::run } else { run };
    if let Err(error) = mode(&world, &options, Random::hashed(seed)) {
        world.report("main", &error);
    }
    println!("{}", world.summary());
    let findings = world.findings();
    if findings.is_empty() {
        println!("nothing was found");
        return Ok(());
    }
    let logs = dir.path().with_file_name(format!("xsan-mix-logs-{seed}-{}", std::process::id()));
    world.save_logs(&logs)?;
    Err(format!(
        "{}\nThe logs are in {}. To repeat the steps, pass --seed {seed}.",
        findings.join("\n"),
        logs.display()
    )
    .into())
}

fn start(options: &mut Options, dir: &Scratch) -> Result<Cluster> {
    let (hosts, program) = (options.hosts(), &mut options.program);
    (program.witness, program.serves_tcp) = (options.witness.then_some(hosts), true);
    let scheme = if options.witness { "--replicas 2" } else { "--ec 2+1" };
    let key = world::key_file(dir.path());
    process::run(Command::new(&program.path).args(["key", "generate"]).arg(&key))?;
    let settings = [format!("key_file=\"{}\"", key.display())].into_iter().chain(resources::settings());
    program.settings.extend(settings);
    for hypervisor in (0..hosts).map(|host| Hypervisor::of(dir.path(), host)) {
        hypervisor.install()?;
        program.node_environments.push(hypervisor.environment());
    }
    let disks =
        (0..hosts + usize::from(options.witness)).map(|host| dir.sparse_file(&format!("disk{host}.img"), DISK_BYTES));
    let cluster = Cluster::start(program, dir.path(), &disks.collect::<Result<Vec<_>>>()?, scheme)?;
    for host in 0..hosts {
        let disk = dir.sparse_file(&format!("hdd{host}.img"), DISK_BYTES)?;
        cluster.xsan(host, &format!("device add {} --class hdd", word(&disk)))?;
    }
    for setup in [
        "pool create mirror --replicas 2 --rebuild-reserve",
        &format!("pool create safe {scheme} --encrypt --class hdd --journal-class ssd"),
        "policy create small --compress",
        "grant default deny",
        "tenant create acme --quota 1TiB --max-volumes 1000 --pool default --pool mirror --pool safe",
    ] {
        cluster.xsan(0, setup)?;
    }
    Ok(cluster)
}

/// One host with a key of its own.
fn start_second_site(program: &Program, dir: &Scratch) -> Result<Cluster> {
    let own = dir.path().join("far");
    std::fs::create_dir(&own)?;
    Cluster::start(&program.with_key(&own)?, &own, &[dir.sparse_file("far.img", DISK_BYTES)?], "--replicas 1")
}

fn run(world: &World, options: &Options, mut random: Random) -> Result<()> {
    operator::wait_until_healthy(world)?;
    let mut resources = Resources::new(world)?;
    let receiver = notified::Receiver::start(world)?;
    world.begin(Duration::from_secs(options.seconds));
    std::thread::scope(|scope| {
        let own = random.fork();
        let mut actors = vec![scope.spawn(|| world.act("operator", || operator::run(world, own)))];
        for number in 0..options.clients {
            // The volumes of every second client belong to the tenant.
            let (name, own) = (format!("{}c{number}", ["", "acme_"][number % 2]), random.fork());
            actors.push(scope.spawn(move || world.act(&name, || client::run(world, &name, own))));
        }
        let own = random.fork();
        actors.push(scope.spawn(|| world.act(virt::NAME, || virt::run(world, own))));
        scope.spawn(|| world.act("alarms", || alarms::watch(world)));
        world.act("resources", || {
            while !actors.iter().all(|actor| actor.is_finished()) {
                // Not while daemons are started.
                world.with_cluster(|_| resources.sample(world))?;
                world.pause(Duration::from_secs(1))?;
            }
            Ok(())
        });
    });
    world.act("closing", || closing::check(world));
    world.act("closing", || receiver.check(world));
    resources.check(world)
}

/// A path as a word of a command.
fn word(path: &Path) -> String {
    path.display().to_string()
}
