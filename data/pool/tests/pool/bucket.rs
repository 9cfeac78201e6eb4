//! Segments that devices do not have any more are read from the pool's bucket (docs/design/object-storage.md#cold-tier),
//! whatever its server does.

use crate::cluster::{Cluster, schemes, segment};
use lsm_block::store::{Check, Cooling, SegmentRead, SegmentStore, StoreError, WantedBy};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_env::Buf;
use xsan_pool::{Answer, Bucket, StandIns};
use xsan_types::{ErrorKind, Random, Scheme, SegmentName, VolumeId, crc32c};

/// What a server does with some of its requests.
#[derive(Default)]
struct Server {
    objects: Mutex<BTreeMap<SegmentName, Vec<u8>>>,
    /// So many of the next answers are wrong.
    lies: AtomicU64,
    /// So many of the next requests fail.
    failures: AtomicU64,
    /// It does not confirm that an object is missing.
    is_unsure: bool,
}

impl Server {
    fn happens(count: &AtomicU64) -> bool {
        count.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    fn answer<T: Send + 'static>(&self, answer: T) -> Answer<T> {
        let fails = Self::happens(&self.failures);
        Box::pin(async move { if fails { Err("503 Slow Down".to_owned()) } else { Ok(answer) } })
    }
}

impl Bucket for Server {
    fn put(&self, segment: SegmentName, body: Vec<Buf>) -> Answer<()> {
        let mut bytes: Vec<u8> = body.iter().flat_map(|piece| piece.to_vec()).collect();
        if Self::happens(&self.lies) {
            bytes.truncate(bytes.len() / 2);
        }
        self.objects.lock().unwrap().insert(segment, bytes);
        self.answer(())
    }

    fn get(&self, segment: SegmentName, range: Range<u64>, _: bool) -> Answer<Option<Buf>> {
        let objects = self.objects.lock().unwrap();
        let found = objects.get(&segment).map(|bytes| {
            let mut found = bytes[range.start as usize..bytes.len().min(range.end as usize)].to_vec();
            if Self::happens(&self.lies) {
                found[0] ^= 1;
            }
            Buf::copied(&found)
        });
        self.answer(found)
    }

    fn confirm_missing(&self, _: SegmentName) -> Result<(), String> {
        if self.is_unsure { Err("not found".to_owned()) } else { Ok(()) }
    }

    fn probe(&self) -> Answer<()> {
        self.answer(())
    }

    fn delete(&self, segments: Vec<SegmentName>) -> Answer<()> {
        self.objects.lock().unwrap().retain(|name, _| !segments.contains(name));
        self.answer(())
    }

    fn list(&self, volume: VolumeId) -> Answer<Vec<SegmentName>> {
        let objects = self.objects.lock().unwrap();
        self.answer(objects.keys().filter(|name| name.volume == volume).copied().collect())
    }
}

const BYTES: usize = 300_000;

async fn read(cluster: &Cluster, bytes: &[u8]) -> Result<Buf, StoreError> {
    read_as(cluster, bytes, true, false).await
}

async fn read_as(cluster: &Cluster, bytes: &[u8], may_be_cold: bool, is_cold: bool) -> Result<Buf, StoreError> {
    let offset = 4096 * 3;
    let wanted = &bytes[offset..offset + 200_000];
    let read = SegmentRead {
        segment: segment(1),
        segment_bytes: BYTES as u64,
        offset: offset as u64,
        length: wanted.len() as u32,
        check: Check::Whole(crc32c(wanted)),
        wanted_by: WantedBy::Guest,
        may_be_cold,
        is_cold,
    };
    let found = cluster.store.read(read).await;
    assert!(found.as_ref().is_ok_and(|found| **found == *wanted) || found.is_err(), "wrong bytes were returned");
    found
}

#[tokio::test]
async fn what_no_device_has_is_read_from_the_bucket_and_never_wrong() {
    for scheme in schemes() {
        let (cluster, server) = (Cluster::new(scheme, 0), Arc::new(Server::default()));
        let bytes = Random::new(1).bytes(BYTES);
        let body = vec![Buf::copied(&bytes)];
        cluster.store.seal(segment(1), body.clone()).await.unwrap();
        cluster.pool.set_cooling(Cooling::After(Duration::ZERO), Some(Arc::clone(&server) as Arc<dyn Bucket>));
        cluster.store.store_cold(segment(1), body).await.unwrap();
        cluster.store.free_shards(vec![segment(1)]).await.unwrap();
        assert!(read(&cluster, &bytes).await.is_ok());
        assert_eq!(
            read_as(&cluster, &bytes, false, false).await.unwrap_err(),
            StoreError::NotFound,
            "the bucket is not asked"
        );
        server.lies.store(2, Ordering::Relaxed);
        assert!(read(&cluster, &bytes).await.is_ok(), "a wrong answer is asked for again");
        server.failures.store(1, Ordering::Relaxed);
        assert!(matches!(read(&cluster, &bytes).await, Err(StoreError::Bucket { reason }) if reason.contains("503")));
        assert!(cluster.pool.bucket_troubles().reads.is_some());
        assert!(read(&cluster, &bytes).await.is_ok() && cluster.pool.bucket_troubles().reads.is_none());
        cluster.store.delete(vec![segment(1)]).await.unwrap();
        while !server.objects.lock().unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(matches!(read(&cluster, &bytes).await, Err(StoreError::Corrupt { .. })), "it is nowhere");
    }
}

#[tokio::test]
async fn a_read_of_a_missing_object_does_not_wait_for_offline_devices() {
    for scheme in schemes() {
        let (mut cluster, server) = (Cluster::new(scheme, 0), Arc::new(Server::default()));
        let bytes = Random::new(1).bytes(BYTES);
        cluster.update(|view| view.stand_ins = StandIns::IfSpace);
        cluster.store.seal(segment(1), vec![Buf::copied(&bytes)]).await.unwrap();
        cluster.pool.set_cooling(Cooling::After(Duration::ZERO), Some(server as Arc<dyn Bucket>));
        cluster.store.free_shards(vec![segment(1)]).await.unwrap();
        cluster.take_down(&[0]);
        let unknown = read_as(&cluster, &bytes, true, false).await.unwrap_err();
        assert_eq!(unknown.kind(), ErrorKind::Unavailable, "{scheme}: the offline device may have it");
        let cold = read_as(&cluster, &bytes, true, true).await.unwrap_err();
        assert_eq!(cold.kind(), ErrorKind::Corrupt, "{scheme}");
    }
}

#[tokio::test]
async fn a_server_that_stores_something_else_is_not_believed() {
    let (cluster, server) = (Cluster::new(schemes()[0], 0), Arc::new(Server::default()));
    cluster.pool.set_cooling(Cooling::After(Duration::ZERO), Some(Arc::clone(&server) as Arc<dyn Bucket>));
    let body = vec![Buf::copied(&Random::new(1).bytes(BYTES))];
    server.lies.store(1, Ordering::Relaxed);
    let stored = cluster.store.store_cold(segment(1), body.clone()).await;
    assert!(matches!(stored, Err(StoreError::Bucket { .. })), "{stored:?}");
    cluster.store.store_cold(segment(1), body).await.unwrap();
}

#[tokio::test]
async fn objects_that_another_history_may_need_are_neither_replaced_nor_deleted() {
    let (cluster, server) = (Cluster::new(Scheme::replica(2).unwrap(), 0), Arc::new(Server::default()));
    let ([old, new], body) = ([1, 2].map(segment), vec![Buf::copied(&[7; 8192])]);
    cluster.pool.set_cooling(Cooling::After(Duration::ZERO), Some(Arc::<Server>::clone(&server)));
    cluster.store.store_cold(old, body.clone()).await.unwrap();
    let is_needed = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_needed);
    cluster.pool.keep_objects_while(move || flag.load(Ordering::Relaxed));

    cluster.store.delete(vec![old]).await.unwrap();
    cluster.store.store_cold(new, body).await.expect_err("the name may be taken");
    tokio::task::yield_now().await;
    assert!(server.objects.lock().unwrap().contains_key(&old));
    is_needed.store(false, Ordering::Relaxed);
    cluster.until(|_| server.objects.lock().unwrap().is_empty()).await;
}

#[tokio::test]
async fn a_missing_object_is_reported_as_a_blocked_read_only_if_a_guest_wants_it() {
    let cluster = Cluster::new(Scheme::replica(2).unwrap(), 0);
    cluster
        .pool
        .set_cooling(Cooling::After(Duration::ZERO), Some(Arc::new(Server { is_unsure: true, ..Server::default() })));
    for (wanted_by, is_reported) in [(WantedBy::Background, false), (WantedBy::Guest, true)] {
        let read = SegmentRead {
            segment: segment(1),
            segment_bytes: BYTES as u64,
            offset: 0,
            length: 4096,
            check: Check::Whole(crc32c(&[0; 4096])),
            wanted_by,
            may_be_cold: true,
            is_cold: true,
        };
        let found = cluster.store.read(read).await;
        assert!(matches!(found, Err(StoreError::Bucket { .. })), "it is asked for again: {found:?}");
        assert_eq!(cluster.pool.bucket_troubles().reads.is_some(), is_reported);
    }
}
