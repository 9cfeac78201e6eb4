//! Everything that happened, in one order over all disks, guests and the register. What it says up to any moment is
//! what a loss of power at that moment finds.

use futures::FutureExt;
use lsm_block::Registers;
use lsm_block::memory_store::MemoryRegisters;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xsan_env::memory::{Keep, MemoryDisk};
use xsan_env::os_disk::{Call, Witness};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Disk, Geometry, IoFuture};
use xsan_sim::Model;
use xsan_sim::model::Ticket;
use xsan_types::{ChangeToken, Generation, Register, RegisterChange, RegisterError, VolumeId};

/// Something that happened.
enum Event {
    /// A system call to a disk begins.
    Begins(usize, Call),
    /// One that began as this event is answered: of a write so many bytes are done. `None`: it failed, and is tried
    /// again.
    Answered(usize, usize, Option<usize>),
    Guest(Reported),
    Registered(VolumeId, Generation, u64, ChangeToken, RegisterChange),
}

/// What the model is told.
#[derive(Clone)]
pub enum Reported {
    Begin {
        offset: u64,
        length: u64,
        zeroes: bool,
    },
    Acknowledged(Ticket, bool),
    Flushing,
    Flushed(u64),
    /// A new owner has read all of the volume.
    Settled(Arc<Vec<u8>>),
}

#[derive(Default)]
struct Events {
    all: Vec<Event>,
    /// Positions behind which a loss of power is most telling: a flush of a disk or of a guest has just been answered.
    borders: Vec<usize>,
}

/// The story of a cluster; clones tell the same one.
#[derive(Clone)]
pub struct Story {
    events: Arc<Mutex<Events>>,
    model: Arc<Mutex<Model>>,
    registers: MemoryRegisters,
}

/// One disk's part in it.
struct Reporter {
    story: Story,
    disk: usize,
}

/// What flushes are worth in a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushes {
    Done,
    /// The last one of each disk was answered and not done.
    LastOneLost,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Tells the model; a write's ticket, a flush's number.
fn tell(model: &mut Model, reported: &Reported) -> (Option<Ticket>, u64) {
    match reported {
        Reported::Begin { offset, length, zeroes } => return (Some(model.begin(*offset, *length, *zeroes)), 0),
        Reported::Acknowledged(ticket, durable) => {
            model.acknowledge(*ticket, *durable).expect("not found missing before")
        }
        Reported::Flushing => return (None, model.flushing()),
        Reported::Flushed(began) => model.flushed(*began),
        Reported::Settled(image) => model.settle(image).expect("no power was lost"),
    }
    (None, 0)
}

impl Story {
    /// Of a volume that is all zeroes.
    pub fn new(volume: VolumeId, bytes: u64) -> Self {
        let registers = MemoryRegisters::default();
        registers.create(volume, bytes);
        Self { events: Arc::default(), model: Arc::new(Mutex::new(Model::new(bytes, false))), registers }
    }

    /// Reports what the disk of this number is asked to do.
    pub fn witness(&self, disk: usize) -> Arc<dyn Witness> {
        Arc::new(Reporter { story: self.clone(), disk })
    }

    /// A guest tells the model.
    pub fn guest(&self, reported: Reported) -> (Option<Ticket>, u64) {
        let mut events = lock(&self.events);
        let answer = tell(&mut lock(&self.model), &reported);
        let is_flushed = matches!(reported, Reported::Flushed(_));
        events.all.push(Event::Guest(reported));
        if is_flushed {
            let now = events.all.len();
            events.borders.push(now);
        }
        answer
    }

    /// Events so far.
    pub fn now(&self) -> usize {
        lock(&self.events).all.len()
    }

    /// Moments just after a flush.
    pub fn borders(&self) -> Vec<usize> {
        lock(&self.events).borders.clone()
    }

    /// What was promised to guests up to a moment.
    pub fn model(&self, until: usize, bytes: u64) -> Model {
        let mut model = Model::new(bytes, false);
        for event in &lock(&self.events).all[..until] {
            if let Event::Guest(reported) = event {
                tell(&mut model, reported);
            }
        }
        model
    }

    /// The register at a moment. (What the metadata has answered is durable: its files are the simulator's matter.)
    pub fn registers(&self, until: usize, volume: VolumeId, bytes: u64) -> MemoryRegisters {
        let registers = MemoryRegisters::default();
        registers.create(volume, bytes);
        for event in &lock(&self.events).all[..until] {
            if let Event::Registered(volume, generation, version, token, change) = event {
                // A refusal is repeated as well.
                let _ = registers.change(*volume, *generation, *version, *token, change.clone()).now_or_never();
            }
        }
        registers
    }

    /// A disk as a loss of power at a moment leaves it: with all that a flush has covered, and of the rest what `keep`
    /// keeps.
    pub fn disk(&self, number: usize, geometry: Geometry, until: usize, flushes: Flushes, keep: Keep) -> MemoryDisk {
        let disk = MemoryDisk::new(geometry.bytes, geometry.sector);
        let events = lock(&self.events);
        let events = &events.all[..until];
        let covered = covered(events, number, flushes);
        let mut open = BTreeMap::new();
        let write = |offset: u64, data| at_once(disk.write(offset, data));
        for (at, event) in events.iter().enumerate() {
            if at == covered {
                at_once(disk.flush());
            }
            match event {
                Event::Begins(of, call) if *of == number => drop(open.insert(at, call)),
                Event::Answered(of, began, done) if *of == number => match (open.remove(began), done) {
                    (Some(Call::Write { offset, data }), Some(bytes)) => write(*offset, data.slice(..*bytes)),
                    (Some(Call::Discard { offset, bytes }), Some(_)) => at_once(disk.discard(*offset, *bytes)),
                    _ => {}
                },
                _ => {}
            }
        }
        // Any part of what was under way may be there.
        for call in open.into_values() {
            if let Call::Write { offset, data } = call {
                write(*offset, data.clone());
            }
        }
        disk.power_off(keep);
        disk
    }
}

/// What a disk in memory without delays has done. (tokio would make a task wait that does a lot at once.)
fn at_once(request: IoFuture<()>) {
    let done = tokio::task::unconstrained(request).now_or_never();
    done.expect("memory answers at once").expect("as on the real disk");
}

/// The beginning of the last flush of a disk that is done: what was done before it is stable.
fn covered(events: &[Event], disk: usize, flushes: Flushes) -> usize {
    let began = events.iter().filter_map(|event| match event {
        Event::Answered(of, began, Some(_)) if *of == disk => Some(*began),
        _ => None,
    });
    let mut began: Vec<usize> = began.filter(|&at| matches!(events[at], Event::Begins(_, Call::Flush))).collect();
    began.sort_unstable();
    if flushes == Flushes::LastOneLost {
        began.pop();
    }
    began.last().copied().unwrap_or_default()
}

impl Witness for Reporter {
    fn begins(&self, call: Call) -> u64 {
        let mut events = lock(&self.story.events);
        events.all.push(Event::Begins(self.disk, call));
        events.all.len() as u64 - 1
    }

    fn answered(&self, number: u64, answer: i32) {
        let mut events = lock(&self.story.events);
        let began = number as usize;
        let is_flush = matches!(events.all[began], Event::Begins(_, Call::Flush));
        events.all.push(Event::Answered(self.disk, began, usize::try_from(answer).ok()));
        if is_flush {
            let now = events.all.len();
            events.borders.push(now);
        }
    }
}

impl Registers for Story {
    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<xsan_types::CheckpointRef> {
        self.registers.last_known_checkpoint(volume)
    }

    fn source_blocks(&self, volume: VolumeId) -> u64 {
        self.registers.source_blocks(volume)
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        self.registers.mark_suspect(volume, reason)
    }

    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        self.registers.read(volume)
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        // Decided in the call, so that the order told is the order of decisions.
        let mut events = lock(&self.events);
        events.all.push(Event::Registered(volume, generation, version, token, change.clone()));
        self.registers.change(volume, generation, version, token, change)
    }
}
