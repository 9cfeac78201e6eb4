//! An append that is repeated while the first one is in progress promises as much as the first.

use super::*;
use futures::FutureExt;

#[test]
fn a_repeated_append_to_an_open_shard_waits_for_the_log_record_of_its_space() {
    run(|env| async move {
        let bench = Bench::new(&env, 64 << 20).await;
        let node = bench.open(&env).await;
        let (incarnation, id) = (member(&node).await.unwrap().incarnation, shard(1).shard);
        let append = || node.append_shard(DEVICE, incarnation, id, 0, vec![bytes(3, 65536)], SpaceClass::Free);
        // The first write is the data, and the second is the record.
        bench.disk.fault_nth(Operation::Write, 2, Fault::Stall);
        let mut first = append();
        settle().await;
        let mut repeat = append();
        settle().await;
        assert_eq!(bench.disk.in_flight(), 1);
        assert_eq!([(&mut first).now_or_never(), (&mut repeat).now_or_never()], [None, None]);

        bench.disk.release_stalled();
        assert_eq!(repeat.await, Ok(65536));
        assert_eq!(first.await, Ok(65536));
        node.kill().await;
        bench.disk.crash_process();
        let read = bench.open(&env).await.read_shard(DEVICE, id, 0, 65536).await;
        assert!(*read.expect("the shard is known") == *bytes(3, 65536));
    });
}
