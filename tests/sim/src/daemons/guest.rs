//! A guest that uses the volume at its own host's gateway, as QEMU does: when it is cut off it connects again there,
//! and sends what was not
//! answered once more.

use super::fleet::{Fleet, TENANT};
use super::machine::Machine;
use super::reserve::connect;
use super::waits::Waits;
use crate::executor::Dice;
use crate::model::{SECTOR, Ticket, content};
use crate::volume::TestVolume;
use crate::world::Tally;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_env::net::Stream;
use xsan_env::runtime::TaskHandle;
use xsan_gateway::client::{Client, ClientError, Connect};
use xsan_gateway::nbd::proto::command;

/// Longest pause between two requests.
const PAUSE_US: u64 = 400_000;
/// A tenant is heavy after 4 MiB.
const FLOOD_BYTES: u64 = 8 << 20;
/// The same in the scenarios that wait for minutes.
const LONG_PAUSE_US: u64 = 3_000_000;
/// As QEMU, after each failure.
const AGAIN_AFTER: [u64; 5] = [0, 1, 2, 4, 8];

/// A volume, and the guest that has it.
pub(super) struct Seat {
    pub volume: Arc<TestVolume>,
    home: Mutex<(Arc<Machine>, Option<TaskHandle>)>,
    /// Requests that were answered.
    pub answered: Arc<AtomicU64>,
    pub waits: Arc<Waits>,
    stopped: Mutex<Arc<AtomicBool>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Seat {
    /// A guest starts at `home`.
    pub(super) fn taken(fleet: &Arc<Fleet>, volume: Arc<TestVolume>, home: Arc<Machine>) -> Arc<Self> {
        let home = Mutex::new((home, None));
        let seat =
            Arc::new(Self { volume, home, answered: Arc::default(), waits: Arc::default(), stopped: Mutex::default() });
        let at = seat.home();
        seat.boot(fleet, at);
        seat
    }

    pub(super) fn home(&self) -> Arc<Machine> {
        Arc::clone(&lock(&self.home).0)
    }

    /// A guest starts here. There is no other one any more.
    pub(super) fn boot(&self, fleet: &Arc<Fleet>, home: Arc<Machine>) {
        let guest = self.guest(fleet, &home);
        self.sit(fleet, guest, None, home);
    }

    /// As it is when it begins.
    pub(super) fn guest(&self, fleet: &Arc<Fleet>, home: &Arc<Machine>) -> Guest {
        let stopped = Arc::<AtomicBool>::default();
        Guest {
            fleet: Arc::clone(fleet),
            volume: Arc::clone(&self.volume),
            home: Arc::clone(home),
            answered: Arc::clone(&self.answered),
            waits: Arc::clone(&self.waits),
            stopped,
            dice: Dice::new(fleet.env.random()),
            unanswered: None,
        }
    }

    /// The guest goes on here, over a connection that it may have already.
    pub(super) fn sit(&self, fleet: &Arc<Fleet>, guest: Guest, client: Option<Client<Stream>>, home: Arc<Machine>) {
        *lock(&self.stopped) = Arc::clone(&guest.stopped);
        let task = fleet.env.spawn("guest", guest.run(client));
        *lock(&self.home) = (home, Some(task));
    }

    /// The guest restarts at `home`, and first reads its entire volume.
    pub(super) async fn verify_at(&self, fleet: &Arc<Fleet>, home: Arc<Machine>) {
        self.pause().await;
        let (guest, mut client) = (self.guest(fleet, &home), connect(fleet, &home, &self.volume.name).await);
        if let Err(error) = guest.read_at(&mut client, 0, self.volume.shape.bytes).await {
            fleet.executor.fail(format!("{} cannot read its volume: {error}", guest.name()));
        }
        self.sit(fleet, guest, Some(client), home);
    }

    /// Reads the entire volume at `host`, while its guest is paused. That may fail, but must not return wrong data.
    pub(super) async fn try_to_read(&self, fleet: &Arc<Fleet>, host: &Arc<Machine>) {
        let guest = self.guest(fleet, host);
        if let Some(mut client) = guest.connect().await {
            drop(guest.read_at(&mut client, 0, self.volume.shape.bytes).await);
        }
    }

    /// It ends at once, with its host.
    pub(super) fn lose(&self) {
        if let Some(task) = lock(&self.home).1.take() {
            task.abort();
        }
        self.waits.clear();
    }

    /// It finishes what it is at, and does nothing more.
    pub(super) async fn pause(&self) {
        lock(&self.stopped).store(true, Ordering::Relaxed);
        let task = lock(&self.home).1.take();
        if let Some(task) = task {
            task.join().await;
        }
    }
}

/// A guest.
pub(super) struct Guest {
    fleet: Arc<Fleet>,
    volume: Arc<TestVolume>,
    home: Arc<Machine>,
    answered: Arc<AtomicU64>,
    waits: Arc<Waits>,
    stopped: Arc<AtomicBool>,
    dice: Dice,
    unanswered: Option<(u64, u64, Ticket)>,
}

impl Guest {
    fn name(&self) -> String {
        format!("the guest of {} at {}", self.volume.name, self.home.name())
    }

    /// Connects; `None`: it is refused, or nobody is there.
    pub(super) async fn connect(&self) -> Option<Client<Stream>> {
        let stream = self.home.connect(&self.name())?;
        let client = Client::connect(stream, &Connect::to(&self.volume.name)).await;
        client.inspect_err(|error| self.fleet.executor.note(|| format!("{} is refused: {error}", self.name()))).ok()
    }

    /// Until it is stopped. An error of a request is one too many.
    async fn run(mut self, mut client: Option<Client<Stream>>) {
        let mut failures = 0;
        while !self.stopped.load(Ordering::Relaxed) {
            self.waits.begin(self.fleet.executor.elapsed());
            if client.is_none() {
                client = self.connect().await;
            }
            let Some(mut open) = client.take() else {
                let pause = AGAIN_AFTER[failures.min(AGAIN_AFTER.len() - 1)];
                failures += 1;
                self.fleet.env.sleep(Duration::from_secs(pause)).await;
                continue;
            };
            failures = 0;
            match self.use_volume(&mut open).await {
                Ok(()) => drop(open.disconnect().await),
                Err(error) if error.errno().is_some() => {
                    self.fleet.executor.fail(format!("{} sees an error: {error}", self.name()));
                }
                Err(error) => {
                    Tally::count(&self.fleet.disconnects);
                    self.fleet.executor.note(|| format!("{} is cut off: {error}", self.name()));
                }
            }
        }
        self.waits.end(self.fleet.executor.elapsed());
    }

    async fn use_volume(&mut self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        while !self.stopped.load(Ordering::Relaxed) {
            self.waits.begin(self.fleet.executor.elapsed());
            let steady_pause_us = self.fleet.steady_pause_us.load(Ordering::Relaxed);
            match self.unanswered.take() {
                Some((offset, length, ticket)) => {
                    let ticket = self.volume.model().begin_again(ticket, false);
                    self.write(client, offset, length, ticket).await?;
                }
                None if steady_pause_us > 0 && self.dice.chance(200) => client.flush().await?,
                None if self.volume.name.starts_with(TENANT) && self.dice.chance(10) => self.flood(client).await?,
                None if self.dice.chance(400) => self.read(client).await?,
                None => {
                    let (offset, length) = self.place();
                    // Zeroes must hide the content of a source.
                    let is_zeroing = self.fleet.archive.is_used() && self.dice.chance(300);
                    let ticket = self.volume.model().begin(offset, length, is_zeroing);
                    self.write(client, offset, length, ticket).await?;
                }
            }
            self.answered.fetch_add(1, Ordering::Relaxed);
            self.waits.end(self.fleet.executor.elapsed());
            let pause_us = match steady_pause_us {
                0 => self.dice.skewed(if self.fleet.has_chassis { LONG_PAUSE_US } else { PAUSE_US }),
                most => self.dice.below(most),
            };
            self.fleet.env.sleep(Duration::from_micros(pause_us)).await;
        }
        Ok(())
    }

    /// Reads enough to be throttled, if other guests are late.
    async fn flood(&self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        let length = self.volume.shape.bytes.min(1 << 20);
        for _ in 0..FLOOD_BYTES / length {
            self.read_at(client, 0, length).await?;
        }
        Ok(())
    }

    fn place(&mut self) -> (u64, u64) {
        let length = SECTOR * self.dice.between(1, 64);
        (self.dice.below((self.volume.shape.bytes - length) / SECTOR + 1) * SECTOR, length)
    }

    async fn write(
        &mut self,
        client: &mut Client<Stream>,
        offset: u64,
        length: u64,
        ticket: Ticket,
    ) -> Result<(), ClientError> {
        self.unanswered = Some((offset, length, ticket));
        match ticket.stamp {
            0 => client.command(command::WRITE_ZEROES, offset, length, 0).await?,
            stamp => client.write(offset, &content(offset, length, stamp), 0).await?,
        }
        self.unanswered = None;
        Tally::count(&self.fleet.tally.writes);
        self.judge(self.volume.model().acknowledge(ticket, false));
        Ok(())
    }

    pub(super) async fn read(&mut self, client: &mut Client<Stream>) -> Result<(), ClientError> {
        let (offset, length) = self.place();
        self.read_at(client, offset, length).await
    }

    async fn read_at(&self, client: &mut Client<Stream>, offset: u64, length: u64) -> Result<(), ClientError> {
        let ticket = self.volume.model().reading(offset);
        let bytes = match client.read(offset, length).await {
            Ok(bytes) => bytes,
            Err(error) => {
                self.volume.model().not_read(&ticket);
                return Err(error);
            }
        };
        Tally::count(&self.fleet.tally.reads);
        self.judge(self.volume.model().read(&ticket, &bytes));
        Ok(())
    }

    fn judge(&self, judged: Result<(), crate::model::Broken>) {
        if let Err(broken) = judged {
            self.fleet.executor.fail(format!("{}: {broken}", self.name()));
        }
    }
}
