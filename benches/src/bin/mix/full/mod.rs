//! The mix in a nearly full pool. It has steps of its own and a single client, so that the needed data is known at every request.

mod pool;

use crate::world::World;
use crate::{Options, alarms, operator, resources};
use pool::Pool;
use std::time::{Duration, Instant};
use xsan_benches::cluster::Cluster;
use xsan_benches::process::{Result, Scratch};
use xsan_types::Random;

/// Without a spare host, stand-ins take the most space.
pub const HOSTS: usize = 3;
const DISK_BYTES: u64 = 512 << 20;
const NAME: &str = "ballast";
/// The time at one fill level.
const ROUND: Duration = Duration::from_secs(45);
/// The problems that must clear after a failure. Warnings about space remain.
const OF_FAILURES: [&str; 5] =
    ["NODE_DOWN", "NODE_SILENT", "VOLUME_UNSERVED", "POSITIONS_MISSING", "WRITES_UNPROTECTED"];

pub fn start(options: &mut Options, dir: &Scratch) -> Result<Cluster> {
    options.program.settings.extend(resources::settings());
    let disks = (0..HOSTS).map(|host| dir.sparse_file(&format!("disk{host}.img"), DISK_BYTES));
    let cluster = Cluster::start(&options.program, dir.path(), &disks.collect::<Result<Vec<_>>>()?, "--ec 2+1")?;
    cluster.xsan(0, "policy create small --compress")?;
    Ok(cluster)
}

pub fn run(world: &World, options: &Options, mut random: Random) -> Result<()> {
    operator::wait_until_healthy(world)?;
    world.begin(Duration::from_secs(options.seconds));
    world.act(NAME, || {
        let mut pool = Pool::create(world, random.fork())?;
        let own = random.fork();
        std::thread::scope(|scope| {
            scope.spawn(move || world.act("operator", || fail_host(world, own)));
            world.act(NAME, || load(world, &mut pool, &mut random));
        });
        pool.verify_everything()
    });
    world.with_cluster(Cluster::check_running)
}

fn load(world: &World, pool: &mut Pool<'_>, random: &mut Random) -> Result<()> {
    // The low levels follow each other, because only a long time below 80 % tests that the trash stays.
    for (least, most) in [(71, 75), (71, 77), (80, 88)].into_iter().cycle().take_while(|_| !world.is_time_up()) {
        let (percent, began) = (random.between(least, most), Instant::now());
        while began.elapsed() < ROUND && !world.is_time_up() {
            world.pace()?;
            pool.level(percent as f64)?;
            pool.step()?;
        }
        if percent >= 80 || world.is_time_up() {
            pool.overfill()?;
            pool.level(percent as f64)?;
        }
    }
    Ok(())
}

/// Always the same host fails, so that data without stand-ins never meets a second failure.
fn fail_host(world: &World, mut random: Random) -> Result<()> {
    let host = random.index(HOSTS);
    let wait = |seconds: u64| {
        (0..seconds).take_while(|_| !world.is_time_up()).try_for_each(|_| world.pause(Duration::from_secs(1)))
    };
    loop {
        wait(random.between(20, 60))?;
        if world.is_time_up() {
            return Ok(());
        }
        let signal = random.pick(&[libc::SIGKILL, libc::SIGTERM]);
        world.note("operator", format_args!("n{host} gets signal {signal}"));
        world.set_offline(Some(host));
        let status = world.with_cluster(|cluster| cluster.stop(host, signal))?;
        if signal == libc::SIGTERM && !status.success() {
            return Err(format!("n{host} did not stop cleanly: {status}").into());
        }
        wait(random.pick(&[0, 20, 60]))?;
        world.note("operator", format_args!("n{host} returns"));
        world.with_cluster(|cluster| cluster.start_again(host))?;
        world.set_offline(None);
        world.wait_for("the recovery", || {
            let problems = alarms::problems(world, host)?;
            let left = problems.iter().find(|problem| OF_FAILURES.iter().any(|code| problem["code"] == *code));
            Ok(left.map(ToString::to_string))
        })?;
        world.set_recovered();
        world.count("outage");
    }
}
