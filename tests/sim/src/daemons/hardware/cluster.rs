//! A cluster on modelled hardware. It is filled once without delays, and each run starts from an image of that.

use super::super::fleet::{Fleet, POOL};
use super::super::machine::{Machine, SystemImage};
use super::disk::{DiskImage, ModelDisk};
use super::ledger::Ledger;
use super::profile::{DiskProfile, LinkProfile};
use super::switch::Switch;
use crate::executor::{Dice, Executor, WORLD};
use crate::model::content;
use crate::shape::Shape;
use futures::future::join_all;
use lsm_block::Piece;
use lsm_block::segment::SEGMENT_BYTES;
use raft_meta::{ClassCommand, NodeState};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::{Buf, BufMut, Env};
use xsan_host::HostOptions;
use xsan_serving::volumes::Attached;
use xsan_types::{BLOCK_BYTES, DeviceId, Scheme, VolumeId};

pub(super) const DATA_SHARDS: u8 = 4;
pub(super) const WIDTH: u64 = DATA_SHARDS as u64 + 2;
/// Guests write to this much space behind the data of their volume.
pub(super) const SCRATCH_BYTES: u64 = 1 << 30;
const VOLUMES: u64 = 18;
const JOURNAL_DISKS: u64 = 2;
/// The fill writes so much at a time. Only the first block is not zero.
const WRITE_BYTES: u64 = 1 << 20;
/// One write in so many is read back after a job.
const VERIFY_EVERY: usize = 13;
/// By then, hosts have noticed a change, and have finished the work that follows a start.
const SETTLES_WITHIN: Duration = Duration::from_secs(12);
const POLL_EVERY: Duration = Duration::from_millis(20);

/// The hardware of all hosts.
pub(in crate::daemons) struct Rack {
    world: Env,
    pub switch: Arc<Switch>,
    ledger: Ledger,
    profile: Option<DiskProfile>,
    disks: u64,
    /// Of [`JOURNAL_DISKS`] further disks in each host.
    journal: Option<DiskProfile>,
    image: Option<Arc<Image>>,
}

impl Rack {
    /// The disks of a host, with their content in the image.
    pub(in crate::daemons) fn disks_of(&self, host: u64) -> Vec<ModelDisk> {
        let blank = DiskImage::default();
        let disk = |number| {
            let device = DeviceId(u128::from(host) << 64 | u128::from(number));
            let image = self.image.as_ref().and_then(|image| image.disks.get(&device));
            let profile = if number > self.disks { self.journal } else { self.profile };
            ModelDisk::new(&self.world, &self.ledger, device, profile, image.unwrap_or(&blank))
        };
        (1..=self.disks + self.journal.map_or(0, |_| JOURNAL_DISKS)).map(disk).collect()
    }
}

pub(super) fn host_of(device: DeviceId) -> u64 {
    (device.0 >> 64) as u64
}

/// The size of a cluster and of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Layout {
    pub hosts: u64,
    pub disks: u64,
    pub segments: u64,
    /// Two thirds of the volumes prefer the first disk of the last host to that host's other disks. A job for that disk
    /// then has enough shards, although the cluster has little data.
    pub is_focused: bool,
}

impl Layout {
    fn volumes(&self) -> u64 {
        VOLUMES.min(self.segments)
    }

    /// The number of volumes that are spread evenly. They are the first ones.
    pub(super) fn even_volumes(&self) -> usize {
        self.volumes().div_ceil(if self.is_focused { 3 } else { 1 }) as usize
    }

    pub(super) fn volume_bytes(&self) -> u64 {
        self.segments / self.volumes() * SEGMENT_BYTES
    }
}

/// A stopped cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct Image {
    layout: Layout,
    systems: Vec<SystemImage>,
    disks: BTreeMap<DeviceId, DiskImage>,
}

pub(super) struct Cluster {
    pub fleet: Arc<Fleet>,
    pub ledger: Ledger,
    pub layout: Layout,
    /// The host that jobs remove or empty: the last one. It serves no volume.
    pub subject: Arc<Machine>,
}

fn fleet(executor: &Executor, rack: Rack, options: HostOptions) -> Arc<Fleet> {
    executor.ignore_cpu_time();
    let mut dice = Dice::new(rack.world.random());
    let shape = Shape { tuning: options.tuning, shares_writes: options.shares_writes, ..Shape::draw(&mut dice) };
    Fleet::modelled(executor, &mut dice, shape, rack)
}

fn name(volume: u64) -> String {
    format!("vm{volume}")
}

fn written_at(volume: VolumeId, offset: u64) -> Buf {
    let mut data = BufMut::heap(WRITE_BYTES as usize);
    data[..BLOCK_BYTES as usize].copy_from_slice(&content(offset, BLOCK_BYTES, volume.0));
    data.freeze()
}

impl Image {
    /// Forms a cluster, fills it and stops it.
    pub(super) async fn create(executor: Executor, layout: Layout) -> Self {
        let cluster = Cluster::form(&executor, layout, None, None, HostOptions::default()).await;
        let even = layout.even_volumes() as u64;
        cluster.fill(0..even).await;
        if layout.is_focused {
            // New segments avoid the groups that have an offline disk. The failures are not part of the image.
            cluster.subject.close(&executor).await;
            cluster.subject.modelled[1..].iter().for_each(ModelDisk::fail);
            cluster.fleet.start(&cluster.subject).await;
            cluster.fleet.env.sleep(SETTLES_WITHIN).await;
            cluster.fill(even..layout.volumes()).await;
        }
        let machines = cluster.fleet.machines();
        join_all(machines.iter().map(|machine| machine.close(&executor))).await;
        let systems = join_all(machines.iter().map(|machine| machine.system_image())).await;
        Self { layout, systems, disks: cluster.disks().iter().map(|disk| (disk.device(), disk.image())).collect() }
    }

    /// Starts a copy of the cluster, and opens its volumes.
    pub(super) async fn start(self: Arc<Self>, executor: &Executor, disk: DiskProfile, link: LinkProfile) -> Cluster {
        let (world, ledger, layout) = (executor.env(WORLD, 1), Ledger::default(), self.layout);
        let (switch, image) = (Switch::new(&world, Some(link), &ledger), Some(Arc::clone(&self)));
        let rack = Rack {
            world,
            switch,
            ledger: ledger.clone(),
            profile: Some(disk),
            disks: layout.disks,
            journal: None,
            image,
        };
        let fleet = fleet(executor, rack, HostOptions::default());
        join_all(self.systems.iter().map(|system| fleet.restore(system))).await;
        let cluster = Cluster::ready(fleet, ledger, layout).await;
        cluster.volumes().await;
        cluster.fleet.env.sleep(SETTLES_WITHIN).await;
        cluster
    }
}

impl Cluster {
    /// A new cluster with an empty pool. Without `hardware`, its disks and links have no delays.
    pub(super) async fn form(
        executor: &Executor,
        layout: Layout,
        hardware: Option<(DiskProfile, LinkProfile)>,
        journal: Option<DiskProfile>,
        options: HostOptions,
    ) -> Self {
        let (world, ledger, (profile, link)) = (executor.env(WORLD, 1), Ledger::default(), hardware.unzip());
        let switch = Switch::new(&world, link, &ledger);
        let rack = Rack { world, switch, ledger: ledger.clone(), profile, disks: layout.disks, journal, image: None };
        let fleet = fleet(executor, rack, options);
        for _ in 0..layout.hosts {
            fleet.join().await;
        }
        let cluster = Self::ready(fleet, ledger, layout).await;
        let (host, scheme) = (cluster.fleet.any().expect("it runs").host, Scheme::rs(DATA_SHARDS, 2).expect("valid"));
        if let Some((data, journal)) = profile.zip(journal) {
            let class = |id: DeviceId| if id.0 as u64 > layout.disks { journal.name } else { data.name };
            let classes = host.view().devices.keys().map(|id| (*id, class(*id).parse().expect("a name"))).collect();
            cluster.fleet.command(ClassCommand::Detected(classes).into()).await;
            let pool = json!({ "name": POOL, "scheme": scheme, "class": data.name, "journal_class": journal.name });
            cluster.fleet.request("POST /v1/pools", pool).await;
        } else {
            xsan_admin::pools::create_pool(&*host, POOL, scheme, None, None).await.expect("all hosts are up");
        }
        cluster
    }

    async fn ready(fleet: Arc<Fleet>, ledger: Ledger, layout: Layout) -> Self {
        let subject = fleet.machines().into_iter().max_by_key(|machine| machine.number).expect("there are hosts");
        let cluster = Self { fleet, ledger, layout, subject };
        let is_ready = || {
            let view = cluster.fleet.view();
            view.devices.len() == cluster.disks().len() && view.nodes.values().all(|node| node.state == NodeState::Up)
        };
        cluster.until(is_ready).await;
        cluster.fleet.env.sleep(SETTLES_WITHIN / 4).await;
        cluster
    }

    pub(super) async fn until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.fleet.env.sleep(POLL_EVERY).await;
        }
    }

    pub(super) fn disks(&self) -> Vec<ModelDisk> {
        self.fleet.machines().iter().flat_map(|machine| machine.modelled.clone()).collect()
    }

    pub(super) fn machine(&self, number: u64) -> Arc<Machine> {
        self.fleet.machines().into_iter().find(|machine| machine.number == number).expect("a host of the cluster")
    }

    fn owner(&self, volume: u64) -> Arc<xsan_host::Host> {
        self.machine(1 + volume % (self.layout.hosts - 1)).daemon().expect("it runs").host
    }

    async fn open(&self, volume: u64) -> Arc<Attached> {
        let opened = self.owner(volume).serving().attach(&name(volume)).await;
        opened.unwrap_or_else(|error| panic!("{} does not open: {error}", name(volume)))
    }

    /// All volumes, each open on its host.
    pub(super) async fn volumes(&self) -> Vec<Arc<Attached>> {
        join_all((0..self.layout.volumes()).map(|volume| self.open(volume))).await
    }

    /// The volumes take turns, as in a real cluster. Otherwise a disk could read the shards of each without a seek.
    async fn fill(&self, volumes: Range<u64>) {
        let (bytes, mut open) = (self.layout.volume_bytes(), Vec::new());
        for volume in volumes.clone() {
            self.fleet.make_volume(&name(volume), bytes + SCRATCH_BYTES).await;
            open.push(self.open(volume).await);
        }
        for segment in (0..bytes).step_by(SEGMENT_BYTES as usize) {
            for attached in &open {
                for offset in (segment..segment + SEGMENT_BYTES).step_by(WRITE_BYTES as usize) {
                    let written = attached.volume.write(offset, written_at(attached.id, offset), false);
                    written.await.expect("a write to a healthy pool");
                }
            }
        }
        for (volume, attached) in volumes.zip(open) {
            self.owner(volume).serving().release(attached.id, true).await;
        }
    }

    /// Reads a sample of the data.
    pub(super) async fn verify(&self) {
        let verify = |attached: Arc<Attached>| async move {
            for offset in (0..self.layout.volume_bytes()).step_by(VERIFY_EVERY * WRITE_BYTES as usize) {
                let pieces = attached.volume.read(offset, BLOCK_BYTES).await.expect("a read after a job");
                let expected = content(offset, BLOCK_BYTES, attached.id.0);
                let is_right = matches!(&pieces[..], [Piece::Data(data)] if **data == *expected);
                assert!(is_right, "volume {} is wrong at {offset}", attached.id);
            }
        };
        join_all(self.volumes().await.into_iter().map(verify)).await;
    }
}
