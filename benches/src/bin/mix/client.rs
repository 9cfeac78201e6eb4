//! A client: its volumes and backups with their expected content, and the loop that runs its steps. Clients share only the cluster.

use crate::command::Xsan;
use crate::guest::Guest;
use crate::image::Image;
use crate::steps::{self, STEPS};
use crate::world::World;
use std::time::{Duration, Instant};
use xsan_benches::process::Result;
use xsan_types::Random;

pub struct Client<'a> {
    pub world: &'a World,
    pub name: &'a str,
    pub random: Random,
    pub volumes: Vec<Volume<'a>>,
    /// The volume that was deleted last, if it can be restored.
    pub trashed: Option<Volume<'a>>,
    pub backups: Vec<Backup>,
    names_used: u64,
}

pub struct Volume<'a> {
    pub name: String,
    pub image: Image,
    pub snapshots: Vec<Snapshot>,
    /// The number of clones between it and an ordinary volume.
    pub depth: usize,
    pub guest: Guest<'a>,
    /// When `volume attach` last reserved it for a host.
    pub attached: Option<Instant>,
}

#[derive(Clone)]
pub struct Snapshot {
    pub name: String,
    pub image: Image,
}

pub struct Backup {
    pub id: String,
    pub image: Image,
}

pub fn run(world: &World, name: &str, random: Random) -> Result<()> {
    let mut client =
        Client { world, name, random, volumes: Vec::new(), trashed: None, backups: Vec::new(), names_used: 0 };
    let weighted: Vec<&steps::Step> = STEPS.iter().flat_map(|step| std::iter::repeat_n(step, step.weight)).collect();
    while !world.is_time_up() {
        world.pace()?;
        while world.are_clients_held() {
            world.pause(Duration::from_millis(50))?;
        }
        let step = client.random.pick(&weighted);
        world.note(name, format_args!("step {}", step.name));
        match steps::balance(&mut client).and_then(|()| (step.run)(&mut client)) {
            Ok(()) => world.count(step.name),
            Err(error) => {
                world.report(name, &error);
                // The model may no longer apply, so --keep-going continues with new volumes.
                client.volumes.clear();
                client.trashed = None;
            }
        }
    }
    world.note(name, "final verification");
    steps::verify_everything(&mut client)
}

impl<'a> Client<'a> {
    /// A command at a random host.
    pub fn xsan(&mut self, words: String) -> Xsan<'a> {
        self.world.xsan(self.name, self.random.index(self.world.hosts), words)
    }

    /// A client of an export at a random host.
    pub fn guest(&mut self, export: &str) -> Result<Guest<'a>> {
        Guest::new(self.world, self.name, self.random.index(self.world.hosts), export)
    }

    /// Names are never reused, so that what a daemon keeps by name grows.
    pub fn new_name(&mut self, kind: &str) -> String {
        self.names_used += 1;
        format!("{}-{kind}{}", self.name, self.names_used)
    }

    /// The index of a random volume. There are always at least two.
    pub fn pick_volume(&mut self) -> usize {
        self.random.index(self.volumes.len())
    }

    /// Adds a new volume to the model, and verifies it.
    pub fn adopt(&mut self, name: String, image: Image, depth: usize) -> Result<()> {
        let mut guest = self.guest(&name)?;
        guest.verify(&image)?;
        self.volumes.push(Volume { name, image, snapshots: Vec::new(), depth, guest, attached: None });
        Ok(())
    }
}
