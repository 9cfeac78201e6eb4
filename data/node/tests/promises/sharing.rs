//! Volumes share device writes, flushes and log frames (docs/design/writes.md#shared-device-writes).

use super::sectors::Emulated;
use super::*;
use futures::future::{join_all, try_join_all};
use xsan_node::Assignment;
use xsan_node::format::{SUPERBLOCK_BYTES, Superblock};

const RECORD: u64 = 4608;

/// Shared writes and physical sectors begin with the first map.
pub(super) struct AnyMap;

impl Assignment for AnyMap {
    fn epoch(&self) -> Epoch {
        Epoch(0)
    }
    fn is_elsewhere(&self, _: DeviceId, _: ShardId) -> bool {
        false
    }
    fn is_given_up(&self, _: DeviceId) -> bool {
        false
    }
}

fn name(volume: u64) -> SegmentName {
    SegmentName { volume: VolumeId(volume), ..segment(1) }
}

/// Several volumes that append in step, each to one replica.
struct Guests {
    node: Arc<Node>,
    members: Vec<MemberRef>,
    record_bytes: u64,
    acknowledged: u64,
    flushed: u64,
}

impl Guests {
    async fn new(node: &Arc<Node>, volumes: u64, record_bytes: u64) -> Self {
        node.set_map(&(Arc::new(AnyMap) as Arc<dyn Assignment>));
        let create = async |volume| {
            let request = CreateMember { device: DEVICE, volume, set: set(1), manifest: Vec::new() };
            let incarnation = node.create_member(request).await.expect("created").incarnation;
            MemberRef { device: DEVICE, volume, set: set(1), incarnation }
        };
        let members = join_all((0..volumes).map(VolumeId).map(create)).await;
        Self { node: Arc::clone(node), members, record_bytes, acknowledged: 0, flushed: 0 }
    }

    fn record(&self, volume: u64, offset: u64) -> Buf {
        let word = (volume + 1) << 32 | offset;
        Buf::copied(&word.to_le_bytes().repeat(self.record_bytes as usize / 8))
    }

    fn append(&self, volume: u64, offset: u64) -> NodeResult<u64> {
        self.node.append(
            self.members[volume as usize],
            name(volume),
            offset,
            self.record(volume, offset),
            SpaceClass::Free,
        )
    }

    async fn write(&mut self, records: u64) -> Result<(), NodeError> {
        for _ in 0..records {
            try_join_all((0..self.members.len() as u64).map(|volume| self.append(volume, self.acknowledged))).await?;
            self.acknowledged += self.record_bytes;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), NodeError> {
        let flush = |at: &MemberRef| self.node.flush(flush_of(*at, vec![(name(at.volume.0), self.acknowledged)]));
        try_join_all(self.members.iter().map(flush)).await?;
        self.flushed = self.acknowledged;
        Ok(())
    }

    /// Seals the replicas of all but the first `kept` volumes.
    async fn seal_all_but(&mut self, kept: usize) -> Result<(), NodeError> {
        let seal = |at: MemberRef| self.node.sealed(at, SealedSegment { name: name(at.volume.0), ..line(1) });
        try_join_all(self.members.split_off(kept).into_iter().map(seal)).await.map(drop)
    }

    async fn check(&self, node: &Node, length: u64) {
        for volume in (0..self.members.len() as u64).filter(|_| length > 0) {
            let read = node.read_replica(DEVICE, VolumeId(volume), set(1), name(volume), 0, length as u32).await;
            for (found, offset) in read.expect("readable").chunks(self.record_bytes as usize).zip(0..) {
                assert!(*found == *self.record(volume, offset * self.record_bytes), "volume {volume}, record {offset}");
            }
        }
    }

    /// Takes all but about `left` bytes of the free space with a replica of another segment, which is hardly written.
    async fn fill(&self, left: u64) -> Result<(), NodeError> {
        let status = self.node.devices().await?.remove(0);
        let bytes = (status.capacity - status.used - left) / 2 / 4096 * 4096;
        for number in [2, 3] {
            let segment = SegmentName { number, ..name(0) };
            for offset in [0, bytes] {
                self.node.append(self.members[0], segment, offset, super::bytes(0, 4096), SpaceClass::Reserve).await?;
            }
        }
        Ok(())
    }
}

/// Device offsets of all batch headers.
fn headers(disk: &MemoryDisk) -> Vec<u64> {
    let end = Superblock::decode(&disk.peek(0, SUPERBLOCK_BYTES)).expect("formatted").bytes;
    (end - (8 << 20)..end).step_by(512).filter(|at| disk.peek(*at, 4) == b"XBAT").collect()
}

#[test]
fn volumes_share_writes_flushes_and_log_frames() {
    run(|env| async move {
        // Calls gather while a request is in progress.
        let disk =
            MemoryDisk::with_latency("slow", 1 << 30, 512, &env, Duration::from_millis(1)..Duration::from_millis(2));
        let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: DEVICE };
        Node::format(&env, &disk.open(), identity).await.expect("formatted");
        let bench = Bench { disk, index: KeptIndex(Arc::default()) };
        let mut guests = Guests::new(&bench.open(&env).await, 64, RECORD).await;
        let before = bench.disk.counters();
        for _ in 0..20 {
            guests.write(1).await.unwrap();
            guests.flush().await.unwrap();
        }
        guests.check(&guests.node, guests.acknowledged).await;
        guests.seal_all_but(0).await.unwrap();
        let (after, appends) = (bench.disk.counters(), 20 * 64);
        assert!(after.writes - before.writes <= appends / 20, "{after:?} after {before:?}");
        assert!(after.flushes - before.flushes <= appends / 32, "{after:?} after {before:?}");
        assert_eq!(guests.node.devices().await.unwrap()[0].used, 0);
        assert_eq!(guests.node.counters().evacuated_bytes, 0);
    });
}

#[test]
fn a_lone_volume_is_written_at_once_and_nothing_is_shared_before_the_upgrade() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let mut guests = Guests::new(&node, 2, RECORD).await;
        guests.append(0, 0).await.unwrap();
        let writes = bench.disk.counters().writes;
        let lone = guests.append(0, RECORD);
        assert_eq!(bench.disk.counters().writes, writes + 1);
        lone.await.unwrap();

        guests.node = Bench::new(&env, 64 << 20).await.open(&env).await;
        for at in &mut guests.members {
            let request = CreateMember { device: DEVICE, volume: at.volume, set: set(1), manifest: Vec::new() };
            at.incarnation = guests.node.create_member(request).await.unwrap().incarnation;
        }
        guests.write(3).await.unwrap();
        assert_eq!(guests.node.counters().shared_writes, 0);
    });
}

/// Fills several chunks, frees most of their contents, and then needs their space.
async fn write_and_evacuate(guests: &mut Guests) -> Result<(), NodeError> {
    for _ in 0..3 {
        guests.write(2).await?;
        guests.flush().await?;
    }
    guests.write(1).await?;
    guests.seal_all_but(2).await?;
    guests.fill(6 << 20).await?;
    settle().await;
    guests.write(1).await
}

#[test]
fn shared_appends_survive_a_crash_or_power_loss_at_every_io() {
    run(|_| async move {
        for (nth, loses_power) in (1..).flat_map(|nth| [(nth, false), (nth, true)]) {
            let bench = Bench::new(&boot(1), 64 << 20).await;
            let mut guests = Guests::new(&bench.open(&boot(1)).await, 4, 40 << 10).await;
            bench.disk.fault_nth(Operation::Any, nth, Fault::Error(EIO));
            let outcome = write_and_evacuate(&mut guests).await;
            let (counters, before) = (guests.node.counters(), bench.disk.counters());
            guests.node.kill().await;
            match loses_power {
                true => bench.disk.power_off(Keep::Seed(nth)),
                false => bench.disk.crash_process(),
            }
            bench.disk.heal();
            // The second opening reads what the first has found from the log.
            for _ in 0..2 {
                let node = bench.open(&boot(1 + u128::from(loses_power))).await;
                guests.check(&node, if loses_power { guests.flushed } else { guests.acknowledged }).await;
                node.kill().await;
            }
            if outcome.is_ok() && nth > counters.device_writes + counters.device_flushes + before.reads {
                assert!(counters.shared_writes > 6 && counters.evacuated_bytes > 0, "{counters:?}");
                return;
            }
        }
    });
}

#[test]
fn chunks_yield_all_their_space_to_a_device_that_fills() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let mut guests = Guests::new(&bench.open(&env).await, 4, 40 << 10).await;
        guests.write(7).await.unwrap();
        guests.fill(6 << 20).await.unwrap();
        settle().await;
        let status = guests.node.devices().await.unwrap().remove(0);
        let data = bytes(1, (status.capacity - status.used) as usize - 4096);
        guests.node.put_shard(PutShard { data: vec![data], ..shard(9) }).await.expect("what is reported free is free");
        guests.check(&guests.node, guests.acknowledged).await;
    });
}

#[test]
fn a_put_that_needs_the_space_of_chunks_succeeds_when_it_is_repeated() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let mut guests = Guests::new(&bench.open(&env).await, 4, 40 << 10).await;
        guests.write(7).await.unwrap();
        guests.fill(16 << 20).await.unwrap();
        let status = guests.node.devices().await.unwrap().remove(0);
        let data = bytes(1, (status.capacity - status.used) as usize - 4096);
        let put = || guests.node.put_shard(PutShard { data: vec![data.clone()], ..shard(9) });
        assert_eq!(put().await, Err(NodeError::NoSpace));
        settle().await;
        put().await.expect("the chunks were evacuated");
    });
}

#[test]
fn a_replica_that_is_sealed_during_its_evacuation_keeps_its_space_until_the_write_ends() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let mut guests = Guests::new(&bench.open(&env).await, 4, 40 << 10).await;
        guests.write(2).await.unwrap();
        bench.disk.fault_nth(Operation::Read, 1, Fault::Stall);
        guests.fill(6 << 20).await.unwrap();
        settle().await;
        bench.disk.fault_nth(Operation::Write, 1, Fault::Stall);
        bench.disk.release_stalled();
        settle().await;
        guests.seal_all_but(0).await.unwrap();
        let used = guests.node.devices().await.unwrap()[0].used;
        bench.disk.release_stalled();
        settle().await;
        assert_eq!(guests.node.devices().await.unwrap()[0].used, used - (1 << 20));
    });
}

#[test]
fn one_damaged_header_loses_nothing_and_a_whole_member_reports_a_lost_batch() {
    run(|env| async move {
        for damage in 0..5 {
            let bench = Bench::new(&env, 64 << 20).await;
            let mut guests = Guests::new(&bench.open(&env).await, 3, RECORD).await;
            guests.write(2).await.unwrap();
            guests.flush().await.unwrap();
            guests.node.kill().await;
            let [_, _, first, second] = headers(&bench.disk)[..] else { panic!("two batches have four headers") };
            match damage {
                0 => bench.disk.flip_bit(first + 41, 0),
                1 => bench.disk.flip_bit(second + 41, 0),
                2 => bench.disk.poke(first, &[0; 512]),
                3 => bench.disk.damage(first..first + 1),
                _ => [first, second].into_iter().for_each(|at| bench.disk.damage(at..at + 1)),
            }
            let node = bench.open(&env).await;
            guests.check(&node, if damage < 4 { guests.flushed } else { RECORD }).await;
            let closed = NodeApi::close(&*node, DEVICE, VolumeId(1), Generation(2)).await.unwrap();
            assert_eq!(closed[0].replicas[0].complete, guests.flushed);
        }
    });
}

#[test]
fn guest_data_that_imitates_a_header_is_not_believed() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let mut guests = Guests::new(&bench.open(&env).await, 3, RECORD).await;
        guests.append(0, 0).await.unwrap();
        guests.write(1).await.unwrap();
        // It claims the first record of volume 0, which is in that replica's own extents.
        let replica = xsan_node::format::ReplicaId { volume: VolumeId(0), set: set(1), segment: name(0) };
        let forged = xsan_node::batch::Batch { key: 0, position: 512, sector: 512, appends: vec![(replica, 0, 512)] };
        let append = |at: &MemberRef| {
            guests.node.append(*at, name(at.volume.0), RECORD, Buf::copied(&forged.encode()), SpaceClass::Free)
        };
        try_join_all(guests.members.iter().map(append)).await.unwrap();
        assert_eq!(guests.node.counters().shared_writes, 2);
        guests.node.kill().await;
        guests.check(&*bench.open(&env).await, RECORD).await;
    });
}

#[test]
fn a_torn_batch_never_hides_a_flushed_copy() {
    run(|_| async move {
        // The file system below the device is full after the header, and the appends are written again.
        let bench = Bench::new(&boot(1), 64 << 20).await;
        let mut guests = Guests::new(&bench.open(&boot(1)).await, 3, RECORD).await;
        guests.write(2).await.unwrap();
        bench.disk.fault_nth(Operation::Write, 1, Fault::Torn { kept: 512, errno: ENOSPC });
        guests.write(1).await.unwrap();
        guests.write(1).await.unwrap();

        // Appends behind a gap are complete, and are repeated.
        let behind_gap = guests.acknowledged + RECORD;
        try_join_all((0..3).map(|volume| guests.append(volume, behind_gap))).await.unwrap();
        let shared = guests.node.counters().shared_appends;
        try_join_all((0..3).map(|volume| guests.append(volume, behind_gap))).await.unwrap();
        assert_eq!(guests.node.counters().shared_appends, shared);
        guests.write(2).await.unwrap();
        guests.flush().await.unwrap();
        guests.node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        guests.check(&*bench.open(&boot(2)).await, guests.flushed).await;
    });
}

#[test]
fn shared_writes_on_a_512e_disk_cover_physical_sectors_and_survive_a_power_loss() {
    run(|_| async move {
        let bench = Bench::new(&boot(1), 64 << 20).await;
        let open = async |env: Env| {
            let disk = Emulated::new(&bench.disk);
            let handle = DeviceHandle { disk: Arc::<Emulated>::clone(&disk), index: Box::new(bench.index.clone()) };
            let config = NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 1 << 20));
            (Node::open(&env, config, vec![handle]).await.expect("the device opens"), disk)
        };
        let (node, disk) = open(boot(1)).await;
        let mut guests = Guests::new(&node, 4, 40 << 10).await;
        disk.take_partial_writes();
        guests.write(3).await.unwrap();
        guests.flush().await.unwrap();
        assert_eq!((node.counters().shared_writes, disk.take_partial_writes()), (3, 0));

        // A member that was created with 512-byte sectors still appends them, and these are not shared.
        let small =
            |at: &MemberRef| node.append(*at, name(at.volume.0), guests.acknowledged, bytes(1, 512), SpaceClass::Free);
        try_join_all(guests.members.iter().map(small)).await.unwrap();
        assert_eq!(node.counters().shared_writes, 3);

        // The chunk is still open, so its batches are found by their headers.
        node.kill().await;
        bench.disk.power_off(Keep::Nothing);
        guests.check(&open(boot(2)).await.0, guests.flushed).await;
    });
}
