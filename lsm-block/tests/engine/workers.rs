//! A volume on several workers: it changes its own only between appends (docs/design/scheduling.md#balancing),
//! and others encrypt its large requests.

use crate::rig::{Rig, SIZE};
use crate::snapshots::bytes_of;
use futures::future::try_join_all;
use lsm_block::memory_store::Fault;
use lsm_block::{AckPolicy, Encryption, Tuning};
use std::time::Duration;
use xsan_env::workers::{self, Work};
use xsan_env::{Buf, Env};
use xsan_types::{Random, Scheme};

fn with_workers(test: impl AsyncFnOnce(&Env, Rig)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let env = workers::start(2).expect("workers");
        let rig = Rig::new(&env.assign(Work::Volume), 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        env.timeout(Duration::from_secs(60), test(&env, rig)).await.expect("the test ends");
    });
}

#[test]
fn a_volume_changes_its_worker_only_while_no_append_is_in_flight() {
    with_workers(async |env, rig| {
        let volume = rig.open_tuned(Tuning::default()).await;
        let write = |byte: u8| volume.write(0, Buf::copied(&[byte; 4096]), false);
        write(1).await.expect("a write");
        rig.store.plan(0, Fault::Stall);
        let stalled = write(2);
        rig.until(&volume, |_| rig.store.planned_faults() == 0).await;
        // A task of the volume runs after the writer has ended its turn.
        let worker = async || {
            let own = env.clone();
            rig.env.run("test", async move { own.current_worker() }).await
        };
        worker().await;
        rig.env.move_to_worker(1);
        let (calls, waiting) = (rig.store.calls(), write(3));
        assert_eq!([worker().await, worker().await], [Some(0); 2]);
        assert_eq!(rig.store.calls(), calls, "a new append would delay the move");
        rig.store.release();
        try_join_all([stalled, waiting]).await.expect("both writes");
        assert_eq!(worker().await, Some(1));
        assert_eq!(bytes_of(volume.read(0, 4096).await.expect("a read")), [3; 4096]);
    });
}

#[test]
fn large_requests_are_encrypted_on_another_worker_and_keep_their_order() {
    with_workers(async |env, rig| {
        rig.keys.set(Encryption::Strict);
        let volume = rig.open().await;
        rig.until_rows(&volume).await;
        volume.write(0, rig.buffers.copy_of(&vec![1; SIZE as usize]), false).await.expect("a write");
        rig.until_rows(&volume).await;
        let block_other_worker = async || {
            let (release, released) = std::sync::mpsc::channel::<()>();
            env.on_worker(1).spawn("blocked", async move { assert!(released.recv().is_err()) });
            release
        };
        let (mut image, mut dice) = (vec![1; SIZE as usize], Random::new(1));
        let mut write = |offset: usize, length: usize| {
            image[offset..][..length].copy_from_slice(&dice.bytes(length));
            volume.write(offset as u64, rig.buffers.copy_of(&image[offset..][..length]), false)
        };
        let blocked = block_other_worker().await;
        // They span several segments, and end within rows.
        let writes = [write(4096, (3 << 20) + 8192), write(1 << 20, 4096), write(2 << 20, 3 << 20)];
        let mut writes = Box::pin(try_join_all(writes));
        assert!(env.timeout(Duration::from_millis(100), &mut writes).await.is_none());
        drop(blocked);
        writes.await.expect("the writes");
        volume.checkpoint().await.expect("a checkpoint");

        let blocked = block_other_worker().await;
        let mut read = rig.env.run("read", volume.read(0, SIZE));
        assert!(env.timeout(Duration::from_millis(100), &mut read).await.is_none());
        drop(blocked);
        assert!(bytes_of(read.await.expect("a read")) == image);
    });
}
