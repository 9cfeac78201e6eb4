//! Guests: NBD clients that write, zero, trim, flush and read at random places, many of them in the same few, and tell
//! the model.
//!
//! A guest outlives its gateway. When its connection ends it goes to whoever serves the volume then and sends again
//! what was not answered, as QEMU does, or it is never heard of again.

use crate::executor::Dice;
use crate::gateway::Gateway;
use crate::model::{Broken, ReadTicket, SECTOR, Ticket, content};
use crate::volume::TestVolume;
use crate::world::{Tally, World};
use lsm_block::AckPolicy;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use xsan_env::net::Stream;
use xsan_gateway::Transport;
use xsan_gateway::client::{Client, ClientError, Connect, Reply, Request};
use xsan_gateway::nbd::proto::{Style, command, command_flag, state};
use xsan_types::BLOCK_BYTES;

/// The hot part, where guests meet.
const HOT_BYTES: u64 = 128 << 10;
/// Until a guest asks again who serves its volume.
const ASK_AGAIN: Duration = Duration::from_millis(20);
/// Between requests once the faults have stopped: healing takes long, and many requests tell nothing new.
const HEALING_PAUSE: Duration = Duration::from_millis(50);

/// Starts the guests of a volume that was taken over.
///
/// Now and then all of them only read: such a gateway learns of its successor by nothing but the confirmation of reads
/// (P8).
pub fn start(world: &Arc<World>, gateway: &Arc<Gateway>, volume: &Arc<TestVolume>) {
    let reads_only = Dice::new(gateway.env.random()).chance(350);
    if let Some(attached) = gateway.volume(volume.id).filter(|_| world.is_hot) {
        attached.volume.always_separate_lifetimes();
    }
    for _ in 0..volume.shape.guests {
        volume.guests.fetch_add(1, Ordering::Relaxed);
        let guest = Guest {
            world: Arc::clone(world),
            volume: Arc::clone(volume),
            dice: Dice::new(gateway.env.random()),
            reads_only,
            asked: BTreeMap::new(),
        };
        drop(world.env.spawn("guest", guest.run(Arc::clone(gateway))));
    }
}

struct Guest {
    world: Arc<World>,
    volume: Arc<TestVolume>,
    dice: Dice,
    reads_only: bool,
    /// What is not answered yet, by cookie.
    asked: BTreeMap<u64, Asked>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Write,
    Zero,
    Trim,
}

enum Asked {
    Change { change: Change, offset: u64, length: u64, fua: bool, ticket: Ticket },
    Flush { began: u64 },
    Read(Reading),
    Map(Reading),
}

impl Guest {
    async fn run(mut self, mut gateway: Arc<Gateway>) {
        loop {
            let owner = gateway.owner.0;
            match self.use_volume(&gateway).await {
                Ok(()) => break,
                Err(error) => self.note(|| format!("a guest of gateway {owner} is cut off: {error}")),
            }
            drop(gateway);
            let others = self.volume.guests.load(Ordering::Relaxed) > self.volume.shape.guests;
            if others || self.dice.chance(200) {
                break;
            }
            self.asked.retain(|_, asked| matches!(asked, Asked::Change { .. }));
            match self.find_owner().await {
                Some(found) => gateway = found,
                None => break,
            }
        }
        self.volume.guests.fetch_sub(1, Ordering::Relaxed);
    }

    fn note(&self, event: impl FnOnce() -> String) {
        self.world.executor.note(event);
    }

    fn is_remote(&self) -> bool {
        self.volume.shape.transport != Transport::Unix
    }

    fn is_over(&self) -> bool {
        self.world.quiet.load(Ordering::Relaxed)
    }

    async fn find_owner(&self) -> Option<Arc<Gateway>> {
        while !self.is_over() {
            let newest = self.world.newest_gateway();
            if let Some(gateway) = newest.filter(|gateway| gateway.volume(self.volume.id).is_some()) {
                return Some(gateway);
            }
            self.world.env.sleep(ASK_AGAIN).await;
        }
        None
    }

    /// Uses the volume until the run is over or the connection.
    async fn use_volume(&mut self, gateway: &Gateway) -> Result<(), ClientError> {
        let stream = gateway.connect(&self.world.env, &self.world.weather, &mut self.dice, &self.volume);
        let style = [Style::Simple, Style::Structured, Style::Extended][self.dice.below(3) as usize];
        let mut client = Client::connect(stream, &Connect::in_style(&self.volume.name, style)).await?;
        self.ask_again(&mut client).await?;
        while !self.is_over() {
            let pause = Duration::from_micros(self.dice.skewed(30_000));
            let rest = if self.world.healing.load(Ordering::Relaxed) { HEALING_PAUSE } else { Duration::ZERO };
            self.world.env.sleep(pause + rest).await;
            let at_once = if self.dice.chance(300) { self.dice.between(2, 5) } else { 1 };
            for _ in 0..at_once {
                self.ask(&mut client).await?;
            }
            if !self.reads_only && self.dice.chance(60) {
                self.write_back(&mut client).await?;
            }
            // A guest on the network loses its connection now and then, and its gateway does not know.
            if self.is_remote() && self.dice.chance(10) {
                return Err(ClientError::Io(std::io::ErrorKind::ConnectionReset.into()));
            }
            while !self.asked.is_empty() {
                let (cookie, reply) = client.wait_any().await?;
                self.answered(cookie, reply)?;
            }
        }
        Ok(())
    }

    fn place(&mut self, unit: u64, most: u64) -> (u64, u64) {
        let length = unit * self.dice.between(1, most);
        let bytes = self.volume.shape.bytes;
        let space = if self.dice.chance(600) && length < HOT_BYTES { HOT_BYTES } else { bytes };
        (self.dice.below((space - length) / unit + 1) * unit, length)
    }

    async fn ask(&mut self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        let asked = match self.dice.below(100) {
            25..=89 if !self.reads_only => self.draw_change(),
            90..=97 if !self.reads_only => Asked::Flush { began: self.volume.model().flushing() },
            98.. if client.has_status() => Asked::Map(self.draw_reading()),
            _ => Asked::Read(self.draw_reading()),
        };
        self.send(client, asked).await
    }

    /// Many small writes of whole blocks at once, as of a page cache: they are gathered (docs/design/writes.md#rows-and-bands).
    async fn write_back(&mut self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        for _ in 0..self.dice.between(4, 16) {
            let asked = self.draw(Change::Write, BLOCK_BYTES, 4);
            self.send(client, asked).await?;
        }
        Ok(())
    }

    fn draw_reading(&mut self) -> Reading {
        let (offset, length) = self.place(SECTOR, 256);
        let ticket = Some(self.volume.model().reading(offset));
        Reading { volume: Arc::clone(&self.volume), offset, length, ticket }
    }

    fn draw_change(&mut self) -> Asked {
        let (change, unit, most) = match self.dice.below(20) {
            0..=6 => (Change::Write, SECTOR, 16),
            7..=13 => (Change::Write, BLOCK_BYTES, 16),
            14..=15 => (Change::Write, 64 << 10, 12),
            16 => (Change::Zero, SECTOR, 100),
            17..=18 => (Change::Zero, BLOCK_BYTES, 100),
            _ => (Change::Trim, SECTOR, 400),
        };
        self.draw(change, unit, most)
    }

    fn draw(&mut self, change: Change, unit: u64, most: u64) -> Asked {
        let (offset, length) = self.place(unit, most);
        let fua = self.dice.chance(100);
        // A trim rounds inward to whole blocks.
        let (from, to) = match change {
            Change::Trim => (offset.next_multiple_of(BLOCK_BYTES), (offset + length) / BLOCK_BYTES * BLOCK_BYTES),
            _ => (offset, offset + length),
        };
        let ticket = self.volume.model().begin(from, to.saturating_sub(from), !matches!(change, Change::Write));
        Asked::Change { change, offset, length, fua, ticket }
    }

    /// What the last connection left without an answer is done once more, in the same order.
    async fn ask_again(&mut self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        // The gateway finishes or drops all of it before it makes the first change of this connection, unless several
        // may share the volume.
        let ended = self.is_remote();
        for (_, asked) in std::mem::take(&mut self.asked) {
            if let Asked::Change { change, offset, length, fua, ticket } = asked {
                let ticket = self.volume.model().begin_again(ticket, ended);
                self.send(client, Asked::Change { change, offset, length, fua, ticket }).await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, client: &mut Client<Stream>, asked: Asked) -> Result<(), ClientError> {
        let mut payload = Vec::new();
        let (command, offset, length, flags) = match &asked {
            Asked::Change { change, offset, length, fua, ticket } => {
                let command = match change {
                    Change::Write => {
                        payload = content(*offset, *length, ticket.stamp);
                        command::WRITE
                    }
                    Change::Zero => command::WRITE_ZEROES,
                    Change::Trim => command::TRIM,
                };
                (command, *offset, *length, if *fua { command_flag::FUA } else { 0 })
            }
            Asked::Flush { .. } => (command::FLUSH, 0, 0, 0),
            Asked::Read(reading) => (command::READ, reading.offset, reading.length, 0),
            Asked::Map(reading) => (command::BLOCK_STATUS, reading.offset, reading.length, 0),
        };
        let request = match command {
            command::WRITE => client.write_request(offset, &payload, flags),
            _ => Request { command, flags, offset, length, payload: &[] },
        };
        // Known before it is sent: who is cut off half-way does not know how much of it arrived.
        let cookie = client.next_cookie();
        self.asked.insert(cookie, asked);
        client.send(request).await?;
        Ok(())
    }

    fn answered(&mut self, cookie: u64, reply: Reply) -> Result<(), ClientError> {
        let Some(asked) = self.asked.remove(&cookie) else {
            return Err(ClientError::Protocol("an answer to a request"));
        };
        if let Some((errno, message)) = reply.error {
            Tally::count(&self.world.tally.errors);
            self.note(|| format!("a guest is told: error {errno} {message}"));
            // What was refused was not done, or will be by nobody else.
            return Ok(());
        }
        let (tally, mut model) = (&self.world.tally, self.volume.model());
        let judged = match asked {
            Asked::Change { fua, ticket, .. } => {
                Tally::count(&tally.writes);
                model.acknowledge(ticket, fua || self.volume.shape.ack != AckPolicy::Replicated)
            }
            Asked::Flush { began } => {
                Tally::count(&tally.flushes);
                model.flushed(began);
                Ok(())
            }
            Asked::Read(reading) => {
                drop(model);
                Tally::count(&tally.reads);
                reading.done(&reply.data)
            }
            Asked::Map(reading) => {
                drop(model);
                reading.mapped(&reply.extents)
            }
        };
        if let Err(broken) = judged {
            self.world.executor.fail(format!("{}: {broken}", self.volume.name));
        }
        Ok(())
    }
}

/// A read under way; the model is told when it ends in whatever way.
struct Reading {
    volume: Arc<TestVolume>,
    offset: u64,
    length: u64,
    ticket: Option<ReadTicket>,
}

impl Reading {
    fn done(mut self, bytes: &[u8]) -> Result<(), Broken> {
        match self.ticket.take() {
            Some(ticket) => self.volume.model().read(&ticket, bytes),
            None => Ok(()),
        }
    }

    /// What an allocation map says is zero must be: tools that copy a volume do not read it.
    fn mapped(self, extents: &[(u64, u64)]) -> Result<(), Broken> {
        let Some(ticket) = &self.ticket else { return Ok(()) };
        let (mut offset, end) = (self.offset, self.offset + self.length);
        for &(length, found) in extents {
            let next = (offset + length).min(end);
            if found & u64::from(state::ZERO) != 0 {
                self.volume.model().is_zero(ticket, offset, next - offset)?;
            }
            offset = next;
        }
        Ok(())
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.volume.model().not_read(&ticket);
        }
    }
}
