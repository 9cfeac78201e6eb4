//! Disks with 512-byte logical and 4 KiB physical sectors (512e).

use super::*;
use xsan_env::{BufMut, Disk, Geometry, IoFuture};

struct Emulated(Arc<dyn Disk>);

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
        self.0.write(offset, data)
    }
    fn write_vectored(&self, offset: u64, data: Vec<Buf>) -> IoFuture<()> {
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
fn a_new_device_uses_its_physical_sector_and_an_existing_one_keeps_its_own() {
    run(|env| async move {
        for expected in [4096, 512] {
            let plain = MemoryDisk::new(256 << 20, 512).open();
            let disk: Arc<dyn Disk> = Arc::new(Emulated(Arc::clone(&plain)));
            let identity = DeviceIdentity { cluster: ClusterId(1), node: NodeId(1), device: DEVICE };
            Node::format(&env, if expected == 512 { &plain } else { &disk }, identity).await.expect("formatted");
            let config = NodeConfig::new(ClusterId(1), NodeId(1), BufPool::new(0, 1 << 20));
            let handle = DeviceHandle { disk, index: Box::new(MemoryIndex::default()) };
            let node = Node::open(&env, config, vec![handle]).await.expect("opened");
            assert_eq!(node.devices().await.expect("listed")[0].sector, expected);
            // Both can replace a member whose records are padded to 512 bytes.
            let at = member(&node).await.expect("created");
            assert_eq!(node.append(at, segment(1), 0, bytes(1, 512), Room::Free).await, Ok(512));
            let read = node.read_replica(DEVICE, VOLUME, at.set, segment(1), 0, 512).await;
            assert_eq!(*read.expect("read"), [1; 512]);
        }
    });
}
