//! Hypervisors whose guests the cluster can define, start, pause and destroy. They check that no two copies run.

use crate::daemons::fleet::Fleet;
use crate::world::Tally;
use raft_meta::MetaState;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;
use xsan_api::ApiError;
use xsan_backup::{Consistency, GuestFile};
use xsan_backup_client::{Guest, GuestVolume, StoredGuest};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::guests::GuestId;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex, Stream};
use xsan_gateway::client::{Client, Connect};
use xsan_scheduler::{Action, Hypervisor, Pending, Power};
use xsan_types::{BLOCK_BYTES, ErrorKind};
use xsan_virt::needs::Need;

const WRITE_EVERY: Duration = Duration::from_millis(700);
const CALL_MS: u64 = 300;
const MEMORY_BYTES: u64 = 64 << 30;

pub(super) fn name(guest: usize) -> String {
    format!("ha{guest}")
}

fn uuid(guest: usize) -> String {
    format!("00000000-0000-4000-8000-{guest:012}")
}

fn number(name_or_uuid: &str) -> usize {
    name_or_uuid.rsplit(['a', '-']).next().and_then(|digits| digits.parse().ok()).expect("a guest of the simulator")
}

fn refused(text: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, text, "")
}

/// A guest that a host defines.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Copy {
    /// The content of its UEFI variables.
    pub files: u64,
    /// Counts the starts of all guests.
    pub process: Option<u64>,
    pub is_held: bool,
}

/// The guests of all hosts.
#[derive(Default)]
pub(super) struct State {
    pub fleet: Weak<Fleet>,
    /// By host and guest.
    pub copies: BTreeMap<(u64, usize), Copy>,
    /// The guests of these hosts stand still. After a freeze they also get a moment to be paused.
    pub frozen: BTreeSet<u64>,
    pub excused: BTreeSet<u64>,
    /// For each guest: the files that it must start with, its last flushed record, and its newest process.
    pub files: BTreeMap<usize, u64>,
    flushed: BTreeMap<usize, u64>,
    newest: BTreeMap<usize, u64>,
    pub starts: u64,
    /// The calls that have changed or may change a guest.
    pub steps: u64,
    /// The host of the last one.
    pub last_host: u64,
    pub failing_starts: u64,
}

impl State {
    pub fn check(&self, guest: usize) {
        let runs = |((host, other), copy): &(&(u64, usize), &Copy)| {
            *other == guest && copy.process.is_some() && !copy.is_held && !self.excused.contains(host)
        };
        let running = Vec::from_iter(self.copies.iter().filter(runs));
        assert!(running.len() <= 1, "two copies of guest {guest} run: {running:?}");
    }
}

/// Without guests, the hosts have no such hypervisor.
#[derive(Default)]
pub(in crate::daemons) struct Servers(pub(super) Mutex<State>);

impl Servers {
    pub fn is_used(&self) -> bool {
        !self.0.lock().files.is_empty()
    }

    /// The cluster, if it has such guests.
    pub fn fleet(&self) -> Weak<Fleet> {
        Weak::clone(&self.0.lock().fleet)
    }
}

/// The hypervisor of one host.
#[derive(Clone)]
pub(in crate::daemons) struct Server {
    pub fleet: Weak<Fleet>,
    pub host: u64,
    pub env: Env,
}

impl Server {
    fn fleet(&self) -> Arc<Fleet> {
        self.fleet.upgrade().expect("it outlives its tasks")
    }

    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.fleet().servers.0.lock())
    }

    fn own(&self) -> Vec<(usize, Copy)> {
        self.with(|state| {
            state.copies.iter().filter(|(key, _)| key.0 == self.host).map(|(key, copy)| (key.1, *copy)).collect()
        })
    }

    /// Faults can happen before the call takes effect.
    async fn step(&self) {
        self.with(|state| (state.steps, state.last_host) = (state.steps + 1, self.host));
        self.env.sleep(Duration::from_millis(self.env.random() % CALL_MS)).await;
    }

    async fn connect(&self, guest: usize) -> Option<Client<Stream>> {
        let machine = self.fleet().machines().into_iter().find(|machine| machine.number == self.host)?;
        Client::connect(machine.connect(&format!("unix:{}", name(guest)))?, &Connect::to(&name(guest))).await.ok()
    }

    pub(super) async fn start(&self, guest: usize) -> Result<(), ApiError> {
        let mut client = self.connect(guest).await.ok_or_else(|| refused("its disk does not open"))?;
        let flushed = self.with(|state| state.flushed.get(&guest).copied().unwrap_or(0));
        let block = client.read(0, BLOCK_BYTES).await.map_err(|_| refused("its disk cannot be read"))?;
        let record = u64::from_le_bytes(*block.first_chunk().expect("a block"));
        assert!(record >= flushed, "guest {guest} starts with record {record}, but has flushed {flushed}");
        let process = self.with(|state| {
            state.starts += 1;
            let copy = state.copies.get_mut(&(self.host, guest)).ok_or_else(|| refused("it is not defined"))?;
            assert_eq!(copy.files, state.files[&guest], "guest {guest} starts with other files");
            (copy.process, copy.is_held) = (Some(state.starts), false);
            state.newest.insert(guest, state.starts);
            state.check(guest);
            Ok::<_, ApiError>(state.starts)
        })?;
        let (fleet, host) = (self.fleet(), self.host);
        fleet.executor.note(|| format!("guest {guest} starts on n{host}"));
        drop(
            fleet
                .env
                .spawn("guest", Self { env: fleet.env.clone(), ..self.clone() }.live(guest, process, client, record)),
        );
        Ok(())
    }

    /// Writes numbered records, and flushes each.
    async fn live(self, guest: usize, process: u64, client: Client<Stream>, mut record: u64) {
        let copy = || {
            self.with(|state| state.copies.get(&(self.host, guest)).copied()).filter(|it| it.process == Some(process))
        };
        let (mut client, mut block) = (Some(client), vec![0; BLOCK_BYTES as usize]);
        let writing = async {
            loop {
                self.env.sleep(WRITE_EVERY).await;
                if copy().is_none_or(|it| it.is_held) || self.with(|state| state.frozen.contains(&self.host)) {
                    continue;
                }
                let Some(open) = &mut client else {
                    client = self.connect(guest).await;
                    continue;
                };
                let is_newest = self.with(|state| state.newest[&guest] == process);
                block[..8].copy_from_slice(&(record + 1).to_le_bytes());
                if open.write(0, &block, 0).await.is_err() || open.flush().await.is_err() {
                    client = None;
                    continue;
                }
                assert!(is_newest, "an old copy of guest {guest} writes on n{}", self.host);
                record += 1;
                self.with(|state| state.flushed.insert(guest, record));
                Tally::count(&self.fleet().tally.writes);
            }
        };
        let ending = async {
            while copy().is_some() {
                self.env.sleep(WRITE_EVERY / 7).await;
            }
        };
        tokio::select! {
            biased;
            () = ending => {}
            () = writing => {}
        }
    }

    pub(super) fn flushed(&self, guest: usize) -> u64 {
        self.with(|state| state.flushed.get(&guest).copied().unwrap_or(0))
    }
}

impl Power for Server {
    fn active(&self) -> Pending<'_, Vec<String>> {
        Box::pin(ready(Ok(self
            .own()
            .iter()
            .filter(|(_, copy)| copy.process.is_some())
            .map(|(guest, _)| uuid(*guest))
            .collect())))
    }

    fn act<'a>(&'a self, uuid: &'a str, action: Action) -> Pending<'a, ()> {
        let (guest, key) = (number(uuid), (self.host, number(uuid)));
        Box::pin(async move {
            self.fleet().executor.note(|| format!("n{} is asked for {action:?} of guest {guest}", self.host));
            self.step().await;
            if action == Action::Start {
                let fails =
                    self.with(|state| state.failing_starts.checked_sub(1).map(|left| state.failing_starts = left));
                return if fails.is_some() { Err(refused("it does not start")) } else { self.start(guest).await };
            }
            self.with(|state| {
                match (state.copies.get_mut(&key), action) {
                    (Some(copy), Action::Destroy) => copy.process = None,
                    _ => drop(state.copies.remove(&key)),
                }
                state.check(guest);
            });
            Ok(())
        })
    }

    fn hold<'a>(&'a self, is_held: bool, is_selected: &'a (dyn Fn(&str) -> bool + Sync)) -> Pending<'a, ()> {
        let changes = move |(guest, copy): &(usize, Copy)| {
            copy.process.is_some() && copy.is_held != is_held && is_selected(&uuid(*guest))
        };
        Box::pin(async move {
            if self.own().iter().any(changes) {
                self.step().await;
            }
            for (guest, _) in self.own().into_iter().filter(changes) {
                self.fleet().executor.note(|| format!("n{} holds guest {guest}: {is_held}", self.host));
                self.with(|state| {
                    state.copies.entry((self.host, guest)).and_modify(|copy| copy.is_held = is_held);
                    state.check(guest);
                });
            }
            Ok(())
        })
    }

    fn memory_bytes(&self) -> Pending<'_, u64> {
        Box::pin(ready(Ok(MEMORY_BYTES)))
    }

    fn check<'a>(&'a self, _: &'a Need) -> Pending<'a, ()> {
        Box::pin(ready(Ok(())))
    }

    fn files_stamp(&self, _: String) -> BoxFuture<'_, u64> {
        Box::pin(ready(self.own().iter().map(|(_, copy)| copy.files).sum()))
    }

    fn install(&self, stored: StoredGuest) -> Pending<'_, ()> {
        Box::pin(async move {
            self.step().await;
            let files = u64::from_le_bytes(*stored.files[0].content.first_chunk().expect("its variables"));
            let old = self.with(|state| {
                state.copies.insert((self.host, number(&stored.name)), Copy { files, ..Copy::default() })
            });
            assert!(old.is_none_or(|old| old.process.is_none()), "a running guest is defined again");
            Ok(())
        })
    }
}

impl Hypervisor for Server {
    fn stamp(&self) -> BoxFuture<'_, Option<u64>> {
        let states = Vec::from_iter(self.own().iter().map(|(guest, copy)| (*guest, copy.process, copy.is_held)));
        Box::pin(ready(Some(GuestId::of(&format!("{states:?}")).0)))
    }

    fn list(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(ready(Ok(Some(self.own().iter().map(|(guest, _)| name(*guest)).collect()))))
    }

    fn describe(
        &self,
        view: Arc<MetaState>,
        names: Vec<String>,
        with_files: bool,
    ) -> Pending<'_, Vec<Result<Guest, ApiError>>> {
        let describe = |name: String| {
            let (guest, copy) = self
                .own()
                .into_iter()
                .find(|(guest, _)| *guest == number(&name))
                .ok_or_else(|| refused("no such guest"))?;
            let volume = GuestVolume {
                target: "vda".into(),
                id: view.volume_named(&name).expect("a volume").id,
                name: name.clone(),
            };
            let file = GuestFile { name: "nvram".into(), size: 8, content: copy.files.to_le_bytes().into() };
            Ok(Guest {
                definition: format!(
                    "<domain><name>{name}</name><uuid>{}</uuid><memory>1048576</memory><os firmware='efi'/></domain>",
                    uuid(guest)
                ),
                name,
                volumes: vec![volume],
                is_active: copy.process.is_some(),
                files: with_files.then_some(file).into_iter().collect(),
                ..Guest::default()
            })
        };
        let described = names.into_iter().map(describe).collect();
        // The result may be outdated when it is used.
        Box::pin(async move {
            self.env.sleep(Duration::from_millis(self.env.random() % CALL_MS)).await;
            Ok(described)
        })
    }

    fn while_frozen<'a>(&'a self, _: &'a ScheduledGuest, snapshots: Pending<'a, ()>) -> Pending<'a, Consistency> {
        Box::pin(async { snapshots.await.map(|()| Consistency::Crash) })
    }
}
