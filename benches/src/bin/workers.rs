//! How the rate of 4 KiB random writes grows with the number of workers: `workers WORKERS SECONDS`.
//!
//! One process runs six nodes on disks in memory, an rs(4,2) pool, the volumes and their load. It prints one JSON object. Segments
//! are encoded on further threads, so one worker uses more than one CPU unless `taskset` restricts the process.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a measurement reads the real clock")]

use futures::future::join_all;
use lsm_block::memory_store::MemoryRegisters;
use lsm_block::{AckPolicy, Tuning, Volume, VolumeConfig};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use xsan_benches::cpu_seconds;
use xsan_env::workers::{self, Work};
use xsan_env::{Buf, BufMut, BufPool, Disk, Env, Geometry, IoFuture};
use xsan_node::{DeviceHandle, DeviceIdentity, MemoryIndex, Node, NodeConfig};
use xsan_pool::{DeviceView, Pool, PoolConfig, PoolView, Pools, VolumeStore};
use xsan_types::{BLOCK_BYTES, ClusterId, DeviceId, Epoch, NodeId, PoolId, VolumeId};

const NODES: u32 = 6;
const VOLUMES: u64 = 4;
const DEPTH: usize = 32;
const VOLUME_BLOCKS: u64 = 1 << 16;
const DISK_BYTES: u64 = 1 << 40;
/// Regions of a disk that are this far apart share their memory, so that a long run fits. Nothing reads them: checkpoints,
/// cleaning and reconciliation are turned off.
const STORED_BYTES: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const NEVER: Duration = Duration::from_secs(86_400);
const WARM_UP: Duration = Duration::from_millis(500);

/// Copies what it is given, as a RAM disk does. `MemoryDisk` models power loss under one lock, which would dominate the result.
struct RamDisk(Vec<Mutex<Vec<u8>>>);

impl RamDisk {
    fn new() -> Self {
        Self((0..STORED_BYTES / CHUNK_BYTES).map(|_| Mutex::new(vec![0; CHUNK_BYTES])).collect())
    }

    /// Calls `access` with each stored piece of a request, and with its range in the request.
    fn pieces(&self, offset: u64, bytes: usize, mut access: impl FnMut(&mut [u8], Range<usize>)) {
        let mut done = 0;
        while done < bytes {
            let at = (offset as usize + done) % STORED_BYTES;
            let (start, mut chunk) = (at % CHUNK_BYTES, self.0[at / CHUNK_BYTES].lock().expect("chunk lock"));
            let length = (CHUNK_BYTES - start).min(bytes - done);
            access(&mut chunk[start..start + length], done..done + length);
            done += length;
        }
    }
}

impl Disk for RamDisk {
    fn geometry(&self) -> Geometry {
        Geometry { bytes: DISK_BYTES, sector: 4096 }
    }

    fn attachment(&self) -> u64 {
        0
    }

    fn read(&self, offset: u64, mut into: BufMut) -> IoFuture<BufMut> {
        self.pieces(offset, into.len(), |stored, range| into[range].copy_from_slice(stored));
        Box::pin(ready(Ok(into)))
    }

    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        self.write_vectored(offset, vec![data])
    }

    fn write_vectored(&self, mut offset: u64, data: Vec<Buf>) -> IoFuture<()> {
        for piece in data {
            self.pieces(offset, piece.len(), |stored, range| stored.copy_from_slice(&piece[range]));
            offset += piece.len() as u64;
        }
        self.flush()
    }

    fn flush(&self) -> IoFuture<()> {
        Box::pin(ready(Ok(())))
    }

    fn discard(&self, _: u64, _: u64) -> IoFuture<()> {
        self.flush()
    }
}

async fn pool(env: &Env, buffers: &BufPool) -> Arc<Pool> {
    let mut devices = BTreeMap::new();
    for number in 1..=NODES {
        let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(number), device: DeviceId(number.into()) };
        let disk: Arc<dyn Disk> = Arc::new(RamDisk::new());
        Node::format(env, &disk, identity).await.expect("a new disk");
        let config = NodeConfig::new(identity.cluster, identity.node, buffers.clone());
        let handle = DeviceHandle { disk, index: Box::<MemoryIndex>::default() };
        let view = DeviceView {
            node: Node::open(env, config, vec![handle]).await.expect("a node"),
            domain: number.to_string().into(),
            up: true,
            leaving: false,
            free: 0,
            is_full: false,
            is_local: false,
            helper: None,
        };
        devices.insert(identity.device, view);
    }
    let table = vec![devices.keys().copied().map(Some).collect()];
    let view = PoolView { epoch: Epoch(1), table, devices, ..PoolView::default() };
    let config = PoolConfig::new(PoolId(1), "bench", "rs(4,2)".parse().expect("a scheme"));
    Arc::new(Pool::new(env.clone(), config, Arc::new(view), buffers.clone()).expect("a pool"))
}

/// Opens a volume and writes to it. Returns the number of writes that completed in `measured`.
async fn load(config: VolumeConfig, measured: Range<Instant>) -> u64 {
    let (env, data) = (config.env.clone(), config.buffers.copy_of(&[7; BLOCK_BYTES as usize]));
    let volume = Volume::open(config).await.expect("a volume");
    let writer = |_| async {
        let mut writes = 0;
        loop {
            let offset = env.random() % VOLUME_BLOCKS * BLOCK_BYTES;
            volume.write(offset, data.clone(), false).await.expect("a write");
            match Instant::now() {
                now if now >= measured.end => return writes,
                now => writes += u64::from(now >= measured.start),
            }
        }
    };
    join_all((0..DEPTH).map(writer)).await.into_iter().sum()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let argument = |position| std::env::args().nth(position).and_then(|text| text.parse::<u32>().ok());
    let (Some(count @ 1..), Some(seconds @ 1..)) = (argument(1), argument(2)) else {
        eprintln!("usage: workers WORKERS SECONDS");
        std::process::exit(2);
    };
    let env = workers::start(count as usize).expect("workers");
    let buffers = BufPool::for_workers(&env, 96 << 20, 64 << 20);
    let registers = Arc::new(MemoryRegisters::default());
    let pool = pool(&env, &buffers).await;
    let store = || Arc::new(VolumeStore::new(Pools::default(), Arc::clone(&pool), Epoch(1)));
    let shared = VolumeConfig {
        id: VolumeId(0),
        env: env.clone(),
        store: store(),
        buffers,
        registers: Arc::<MemoryRegisters>::clone(&registers),
        cache: Arc::default(),
        blocks: Arc::default(),
        memory: Arc::default(),
        keys: None,
        ack: AckPolicy::Replicated,
        tuning: Tuning {
            checkpoint_bytes: DISK_BYTES,
            clean_after: NEVER,
            reconcile_after: NEVER,
            ..Tuning::default()
        },
    };
    let (start, duration) = (Instant::now() + WARM_UP, Duration::from_secs(seconds.into()));
    let volumes = VOLUMES.next_multiple_of(count.into());
    let start_load = |number| {
        let (id, worker) = (VolumeId(number), env.assign(Work::Volume));
        registers.create(id, VOLUME_BLOCKS * BLOCK_BYTES);
        worker.run(
            "load",
            load(VolumeConfig { id, env: worker.clone(), store: store(), ..shared.clone() }, start..start + duration),
        )
    };
    let loads: Vec<_> = (1..=volumes).map(start_load).collect();
    tokio::time::sleep_until(start.into()).await;
    let cpu_before = cpu_seconds(std::process::id());
    let writes = join_all(loads).await.into_iter().sum::<u64>() as f64;
    let (cpu, seconds) = (cpu_seconds(std::process::id()) - cpu_before, duration.as_secs_f64());
    println!(
        r#"{{"workers":{count},"volumes":{volumes},"depth":{DEPTH},"iops":{:.0},"cpus_used":{:.2},"cpu_us_per_write":{:.2}}}"#,
        writes / seconds,
        cpu / seconds,
        cpu * 1e6 / writes.max(1.0),
    );
}
