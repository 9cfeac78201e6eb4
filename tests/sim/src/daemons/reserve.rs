//! A pool at the limit of its rebuild reserve (docs/design/space.md#the-rebuild-reserve).
//! Its guest overwrites as fast as cleaning allows (docs/design/space.md#pressure), while daemons are killed and a host is lost.

use super::fleet::{Fleet, POOL};
use super::machine::Machine;
use super::story::Story;
use crate::executor::Dice;
use crate::model::content;
use futures::future::{join, join_all};
use raft_meta::Command;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::reserve::Limit;
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError};

const NAME: &str = "large";
const PIECE_BYTES: u64 = 256 << 10;
pub(super) const ENOSPC: u32 = 28;
const REBUILT_WITHIN: Duration = Duration::from_secs(300);
/// One round of overwrites counts as so many faults.
const FAULTS_PER_ROUND: u64 = 6;

/// With one of its seeds in so many, guests on all hosts fill the pool together.
const ALL_HOSTS_EVERY: u64 = 4;

/// A guest that knows the stamp of each piece that it has written.
struct Writer {
    client: Client<Stream>,
    stamps: Vec<u64>,
}

impl Writer {
    async fn write(&mut self, piece: u64, stamp: u64) -> Result<(), ClientError> {
        let offset = piece * PIECE_BYTES;
        self.client.write(offset, &content(offset, PIECE_BYTES, stamp), 0).await
    }

    /// Returns the bytes that fit.
    async fn fill(&mut self) -> u64 {
        loop {
            match self.write(self.stamps.len() as u64, 1).await {
                Ok(()) => self.stamps.push(1),
                Err(error) if error.errno() == Some(ENOSPC) => return self.stamps.len() as u64 * PIECE_BYTES,
                Err(error) => panic!("a write fails while the pool is filled: {error}"),
            }
        }
    }

    async fn overwrite(&mut self, dice: &mut Dice, percent: usize, when: &str) {
        for _ in 0..self.stamps.len() * percent / 100 {
            let piece = dice.below(self.stamps.len() as u64);
            self.stamps[piece as usize] += 1;
            let written = self.write(piece, self.stamps[piece as usize]).await;
            written.unwrap_or_else(|error| panic!("an overwrite fails {when}: {error}"));
        }
    }

    async fn check(&mut self) {
        for (offset, stamp) in (0..).step_by(PIECE_BYTES as usize).zip(&self.stamps) {
            let read = self.client.read(offset, PIECE_BYTES).await.expect("the pool tolerates one loss");
            assert!(read == content(offset, PIECE_BYTES, *stamp), "{NAME} is wrong at {offset}");
        }
    }
}

pub(super) async fn connect(fleet: &Fleet, machine: &Machine, name: &str) -> Client<Stream> {
    loop {
        match machine.daemon().expect("it runs").open(name).await {
            Ok(client) => return client,
            Err(_) => fleet.env.sleep(Duration::from_secs(1)).await,
        }
    }
}

pub(super) async fn run(mut story: Story, seed: u64, faults: u64) {
    let fleet = Arc::clone(&story.fleet);
    let executor = &fleet.executor;
    let (home, pool) = (story.machine(), fleet.view().pool_named(POOL).expect("it was made").id);
    let id = fleet.make_volume(NAME, 1 << 30).await;
    fleet.request(&format!("PATCH /v1/options/pool/{POOL}"), json!({ "rebuild-reserve": "true" })).await;
    let limit = || Limit::of(&fleet.view(), pool).map(|limit| limit.limit_bytes);
    story.wait_for(REBUILT_WITHIN, "the limit is set", || async { limit().is_some() }).await;
    let limit = limit().expect("it is set");

    let mut writer = Writer { client: connect(&fleet, &home, NAME).await, stamps: Vec::new() };
    let (mut others, has_others) = (Vec::new(), (seed >> 4).is_multiple_of(ALL_HOSTS_EVERY));
    for machine in fleet.machines().iter().filter(|machine| has_others && machine.number != home.number) {
        fleet.make_volume(&machine.name(), 1 << 30).await;
        others.push(Writer { client: connect(&fleet, machine, &machine.name()).await, stamps: Vec::new() });
    }
    let (own, of_others) = join(writer.fill(), join_all(others.iter_mut().map(Writer::fill))).await;
    let written = own + of_others.iter().sum::<u64>();
    drop(others);
    story.note(|| format!("{written} bytes fit, with a limit of {limit}"));
    assert!((limit / 10 * 9..=limit / 98 * 100).contains(&written), "{written} bytes, with a limit of {limit}");
    writer.overwrite(&mut story.dice, 30, "at the limit").await;

    for _ in 0..faults / FAULTS_PER_ROUND {
        let (machine, offline_for) = (story.machine(), story.some_time());
        story.note(|| format!("the daemon of {} is killed, for {offline_for:?}", machine.name()));
        machine.kill(executor);
        fleet.env.sleep(offline_for).await;
        fleet.start(&machine).await;
        if machine.number == home.number {
            writer.client = connect(&fleet, &home, NAME).await;
        }
        writer.overwrite(&mut story.dice, 20, "after a daemon was killed").await;
    }
    let is_redundant = || async {
        let serving = home.daemon().and_then(|daemon| daemon.host.volumes().serving(id));
        let status = serving.map(|attached| attached.volume.status());
        status.is_some_and(|it| it.members.len() == it.members_wanted && it.segments_with_holes == 0 && !it.unchecked)
    };
    story.wait_for(REBUILT_WITHIN, "redundancy is restored", is_redundant).await;

    fleet.command(Command::SetRebuildAfter { pool, seconds: 5 }).await;
    story.choose_priority().await;
    let lost = story.other_than(&home);
    story.note(|| format!("{} is lost", lost.name()));
    lost.power_off(executor, &mut story.dice);
    writer.overwrite(&mut story.dice, 20, "while a host is lost").await;
    let is_rebuilt = || async { !fleet.view().is_in_use(lost.device()) && is_redundant().await };
    story.wait_for(REBUILT_WITHIN, "the host is rebuilt into the reserve", is_rebuilt).await;
    writer.overwrite(&mut story.dice, 20, "after the rebuild").await;
    writer.check().await;
}
