//! The keeper changes one libvirt guest at random, and consults the [`oracle`] after each step. To add a step, list it in [`STEPS`].

mod changes;
mod disks;
mod model;
mod oracle;
mod recovery;
mod restarts;
mod schedule;

use crate::command::Answer;
use crate::guest::Guest;
use crate::hypervisor::Hypervisor;
use crate::world::World;
use model::{Domain, History, Volume};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use xsan_benches::process::Result;
use xsan_types::Random;

pub use schedule::EXPECTED_PROBLEMS;

pub const NAME: &str = "keeper";

/// Returns false if it does not apply now.
type Step = fn(&mut Keeper<'_>) -> Result<bool>;

/// With their shares of all steps.
const STEPS: &[(&str, usize, Step)] = &[
    ("guest-work", 5, changes::work),
    ("guest-stop", 1, changes::stop),
    ("guest-rename", 2, changes::rename),
    ("guest-edit", 3, changes::edit),
    ("guest-migrate", 3, changes::migrate),
    ("guest-replace", 1, changes::replace),
    ("guest-add-disk", 2, disks::add),
    ("guest-detach-disk", 2, disks::detach),
    ("guest-replace-disk", 2, disks::replace),
    ("guest-rename-disk", 2, disks::rename),
    ("guest-trash-disk", 2, disks::trash),
    ("guest-repair-disk", 10, disks::repair),
    ("guest-damage-disk", 1, disks::damage),
    ("guest-snapshot", 2, recovery::snapshot),
    ("guest-rollback", 3, recovery::roll_back_to_snapshot),
    ("guest-rollback-backup", 3, recovery::roll_back_to_backup),
    ("guest-restore", 2, recovery::delete_and_restore),
    ("guest-restart", 1, restarts::lose_host),
    ("guest-drill", 2, restarts::drill),
    ("guest-run", 7, schedule::run),
    ("guest-run-unattended", 2, schedule::request),
    ("guest-damage-backup", 1, schedule::damage_backup),
];

struct Keeper<'a> {
    world: &'a World,
    random: Random,
    domain: Domain,
    host: usize,
    is_running: bool,
    /// Its ID in XSAN, once that is known.
    id: Option<String>,
    history: History,
    /// The name of each volume that the keeper has created, by its ID. It includes those in the trash.
    volumes: BTreeMap<u64, String>,
    /// The volumes that disks have lost to the trash or to a rename, by target device.
    lost: BTreeMap<&'static str, Volume>,
    /// The name of the schedule, and of its repository's directory.
    schedule: String,
    /// A recovery point in snapshots, by its name.
    snapshot: Option<(String, Domain)>,
    /// The last backup whose exact content the oracle has confirmed, by its ID.
    backup: Option<(String, Domain)>,
    /// The time of the last point that the oracle has restored.
    restored_millis: u64,
    names_used: u64,
}

pub fn run(world: &World, random: Random) -> Result<()> {
    let mut keeper = Keeper {
        world,
        random,
        domain: Domain::default(),
        host: 0,
        is_running: false,
        id: None,
        history: History::default(),
        volumes: BTreeMap::new(),
        lost: BTreeMap::new(),
        schedule: String::new(),
        snapshot: None,
        backup: None,
        restored_millis: 0,
        names_used: 0,
    };
    changes::create(&mut keeper)?;
    schedule::renew(&mut keeper)?;
    let weighted = Vec::from_iter(STEPS.iter().flat_map(|step| std::iter::repeat_n(step, step.1)));
    while !world.is_time_up() {
        world.pace()?;
        while world.are_clients_held() {
            world.pause(Duration::from_millis(50))?;
        }
        let (name, _, step) = keeper.random.pick(&weighted);
        world.note(NAME, format_args!("step {name}"));
        if step(&mut keeper)? {
            oracle::consult(&mut keeper)?;
            disks::purge_unused(&mut keeper)?;
            world.count(name);
        }
    }
    while disks::repair(&mut keeper)? {}
    schedule::close(&mut keeper)?;
    keeper.undefine()
}

fn now_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl<'a> Keeper<'a> {
    fn new_name(&mut self, kind: &str) -> String {
        self.names_used += 1;
        format!("{kind}{}", self.names_used)
    }

    fn any_host(&mut self) -> usize {
        self.world.online(self.random.index(self.world.hosts))
    }

    /// Runs a command at a random host. It waits while an unattended run uses a volume.
    fn xsan(&mut self, words: &str, done_if: &'static str) -> Result<Answer> {
        let (world, host, mut answer) = (self.world, self.any_host(), None);
        world.wait_for(words, || match world.xsan(NAME, host, words).done_if(done_if).run() {
            Err(error) if error.to_string().contains("\"in_use\"") => Ok(Some(error.to_string())),
            outcome => outcome.map(|it| answer = Some(it)).map(|()| None),
        })?;
        Ok(answer.ok_or("no answer")?)
    }

    fn hypervisor(&self, host: usize) -> Hypervisor {
        Hypervisor::of(&self.world.dir, host)
    }

    /// Lends a connection to a volume.
    fn with_disk<T>(&self, host: usize, name: &str, work: impl FnOnce(&mut Guest<'a>) -> Result<T>) -> Result<T> {
        let mut client = Guest::new(self.world, NAME, host, name)?;
        let result = work(&mut client)?;
        client.close().map(|()| result)
    }

    /// Makes the guest's host match the model, and adds the model to the history. Files come before the definition that uses them.
    fn apply(&mut self) -> Result<()> {
        let (host, domain) = (self.hypervisor(self.host), &self.domain);
        let xml = domain.xml(&self.world.host_dir(self.host).join("nbd.sock"), &host.nvram(&domain.name));
        let mut files = [
            (host.nvram(&domain.name), domain.nvram.as_deref()),
            (host.tpm(&domain.uuid), domain.tpm.as_deref()),
            (host.process(&domain.name), self.is_running.then_some(&[][..])),
            (host.definition(&domain.name), Some(xml.as_bytes())),
        ];
        files.sort_by_key(|(_, content)| content.is_none());
        files.iter().try_for_each(|(file, content)| host.set(file, *content))?;
        self.history.record(domain, now_millis());
        Ok(())
    }

    fn undefine(&self) -> Result<()> {
        self.hypervisor(self.host).undefine(&self.domain.name, &self.domain.uuid)
    }
}
