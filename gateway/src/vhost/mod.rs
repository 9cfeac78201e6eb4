//! Serves volumes as virtio disks over vhost-user (docs/protocol/vhost-user.md). QEMU shares its guest's memory and request queues,
//! and only their description passes through the socket.
//!
//! Reading order: `message` (QEMU's requests), `memory`, `queue` (virtqueues), `request` (the guest's requests), `tracking` (requests
//! that outlive this process), `device` (one guest's disk).

pub mod client;
mod device;
mod memory;
mod message;
mod queue;
mod request;
mod tracking;

pub use device::QUEUES_MAX;
pub(crate) use device::serve;

#[cfg(test)]
mod tests {
    use super::memory::Ram;
    use super::message::{Header, Region, Request};
    use super::queue::{Place, Queue};
    use super::request::{Asked, Status, answer};
    use crate::export::ReadPiece;
    use proptest::prelude::*;
    use xsan_env::{Buf, BufPool, shared::SharedFile};

    const MEMORY: usize = 4096;

    fn ram(content: &[u8]) -> Ram {
        let file = SharedFile::memory(c"guest", MEMORY as u64).expect("memory");
        let mapped = file.try_clone().and_then(|file| file.map(0, MEMORY as u64)).expect("mapped");
        mapped.write(0, content).expect("written");
        // Near the end of all addresses, so that some of the guest's are too large.
        let region = Region { guest: u64::MAX - 2 * MEMORY as u64 + 1, bytes: MEMORY as u64, user: 0, offset: 0 };
        Ram::new(vec![region], vec![file]).expect("mapped")
    }

    /// Addresses that are often in the memory.
    fn address() -> impl Strategy<Value = u64> {
        prop_oneof![4 => (0..MEMORY as u64 / 16).prop_map(|at| u64::MAX - 2 * MEMORY as u64 + 1 + 16 * at), 1 => any::<u64>()]
    }

    proptest! {
        #[test]
        fn whatever_a_guest_has_in_its_memory_is_followed_or_refused(
            content in proptest::collection::vec(prop_oneof![3 => Just(0_u8), 2 => 0..8_u8, 1 => any::<u8>()], MEMORY),
            chains in proptest::collection::vec((address(), 0..600_u32, 0..8_u16, 0..8_u16), 8),
            places in (address(), address(), address()),
            next in any::<u16>(),
        ) {
            let mut content = content;
            for (entry, (address, bytes, flags, next)) in content.as_chunks_mut::<16>().0.iter_mut().zip(chains) {
                entry[..8].copy_from_slice(&address.to_le_bytes());
                entry[8..12].copy_from_slice(&bytes.to_le_bytes());
                entry[12..14].copy_from_slice(&flags.to_le_bytes());
                entry[14..].copy_from_slice(&next.to_le_bytes());
            }
            let (ram, pool) = (ram(&content), BufPool::new(0, 1 << 20));
            let place = Place { descriptors: places.0, available: places.1, used: places.2 };
            let first = Place { descriptors: u64::MAX - 2 * MEMORY as u64 + 1, ..place };
            for place in [place, first] {
                let Ok(mut queue) = Queue::new(&ram, place, 8, next & 1 == 0, next) else { continue };
                let _ = queue.take(&ram);
                for head in 0..9 {
                    let Ok(chain) = queue.chain(&ram, head) else { continue };
                    let _ = Asked::parse(&ram, &chain, 1 << 20, &pool);
                    let data = [ReadPiece::Hole(700), ReadPiece::Data(Buf::copied(&[1; 700]))];
                    let _ = answer(&ram, &chain, Status::Done, &data);
                    let _ = queue.give_back(&ram, head, 1);
                    let _ = queue.wants_notification(&ram);
                    let _ = queue.request_notification(&ram, true);
                }
            }
        }

        #[test]
        fn whatever_qemu_says_is_followed_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..600), code in 0..50_u32) {
            let head = [code.to_ne_bytes(), 1_u32.to_ne_bytes(), (bytes.len() as u32).to_ne_bytes()].concat();
            let header = Header::parse(head.first_chunk().expect("a header")).expect("a good one");
            let _ = Request::parse(&header, &bytes);
        }
    }
}
