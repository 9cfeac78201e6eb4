//! Disks with 512-byte logical and 4 KiB physical sectors (512e).

use super::sharing::AnyMap;
use super::*;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_env::{BufMut, Disk, Geometry, IoFuture};
use xsan_node::Assignment;

/// Counts the writes that cover only a part of a physical sector.
pub(super) struct Emulated(Arc<dyn Disk>, AtomicU64);

impl Emulated {
    pub(super) fn new(disk: &MemoryDisk) -> Arc<Self> {
        Arc::new(Self(disk.open(), AtomicU64::new(0)))
    }

    fn count(&self, offset: u64, bytes: usize) {
        self.1.fetch_add(u64::from(!(offset | bytes as u64).is_multiple_of(4096)), Ordering::Relaxed);
    }

    pub(super) fn take_partial_writes(&self) -> u64 {
        self.1.swap(0, Ordering::Relaxed)
    }
}

impl Disk for Emulated {
    fn physical_sector(&self) -> u32 {
        4096
    }
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }
    fn attachment(&self) -> u64 {
        self.0.attachment()
    }
    fn read(&self, offset: u64, into: BufMut) -> IoFuture<BufMut> {
        self.0.read(offset, into)
    }
    fn write(&self, offset: u64, data: Buf) -> IoFuture<()> {
        self.count(offset, data.len());
        self.0.write(offset, data)
    }
    fn write_vectored(&self, offset: u64, data: Vec<Buf>) -> IoFuture<()> {
        self.count(offset, data.iter().map(|piece| piece.len()).sum());
        self.0.write_vectored(offset, data)
    }
    fn flush(&self) -> IoFuture<()> {
        self.0.flush()
    }
    fn discard(&self, offset: u64, bytes: u64) -> IoFuture<()> {
        self.0.discard(offset, bytes)
    }
}

#[test]
fn a_512e_disk_is_written_in_physical_sectors_once_it_is_in_a_cluster() {
    run(|env| async move {
        let emulated = Emulated::new(&MemoryDisk::new(256 << 20, 512));
        let disk: Arc<dyn Disk> = emulated.clone();
        let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: DEVICE };
        Node::format(&env, &disk, identity).await.expect("formatted");
        let open = async || {
            let config = NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 1 << 20));
            let handle = DeviceHandle { disk: Arc::clone(&disk), index: Box::new(MemoryIndex::default()) };
            Node::open(&env, config, vec![handle]).await.expect("opened")
        };
        let sector = async |node: &Node| node.devices().await.expect("listed")[0].sector;

        let node = open().await;
        let at = member(&node).await.expect("created");
        assert_eq!(node.append(at, segment(1), 0, bytes(1, 512), SpaceClass::Free).await, Ok(512));
        assert_eq!(sector(&node).await, 512);
        assert!(emulated.take_partial_writes() > 0);

        node.set_map(&(Arc::new(AnyMap) as Arc<dyn Assignment>));
        assert_eq!(sector(&node).await, 4096);
        assert_eq!(node.append(at, segment(2), 0, bytes(2, 8192), SpaceClass::Free).await, Ok(8192));
        node.remove_device(DEVICE).await;

        // The choice is stored, and earlier records remain readable.
        let node = open().await;
        assert_eq!(sector(&node).await, 4096);
        for (number, length) in [(1, 512), (2, 8192)] {
            let read = node.read_replica(DEVICE, VOLUME, at.set, segment(number), 0, length).await;
            assert_eq!(*read.expect("read"), *bytes(number as u8, length as usize));
        }
        assert_eq!(emulated.take_partial_writes(), 0);
    });
}
