//! Pieces of cold segments that were read a moment ago. A disk that is read on and on asks for each of them many times.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use xsan_env::{Env, Mutex};
use xsan_types::SegmentName;

/// What is read at once.
pub const PIECE_BYTES: u64 = 1 << 20;
/// Pieces that are kept; the one that was asked for longest ago goes first.
const PIECES_MAX: usize = 32;
/// All are dropped after a period of this length without a read. They are outside the memory budget.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(10);

type Cell = Arc<OnceCell<Arc<Vec<u8>>>>;

pub(crate) struct Pieces {
    env: Env,
    kept_for: Duration,
    kept: Arc<Mutex<Kept>>,
}

#[derive(Default)]
struct Kept {
    pieces: VecDeque<((SegmentName, u64), Cell)>,
    /// Reads since the pieces were last dropped. If there are any, a task waits to drop them again.
    reads: u64,
}

async fn drop_when_unused(env: Env, kept_for: Duration, kept: Arc<Mutex<Kept>>) {
    let mut reads = 1;
    loop {
        env.sleep(kept_for).await;
        let mut kept = kept.lock();
        if std::mem::replace(&mut reads, kept.reads) == kept.reads {
            *kept = Kept::default();
            return;
        }
    }
}

impl Pieces {
    pub(crate) fn new(env: &Env, kept_for: Duration) -> Self {
        Self { env: env.clone(), kept_for, kept: Arc::default() }
    }

    fn cell(&self, key: (SegmentName, u64)) -> Cell {
        let Kept { pieces, reads } = &mut *self.kept.lock();
        *reads += 1;
        if *reads == 1 {
            let task = drop_when_unused(self.env.clone(), self.kept_for, Arc::clone(&self.kept));
            drop(self.env.spawn("cold pieces", task));
        }
        let at = pieces.iter().position(|(known, _)| *known == key);
        let (_, cell) = at.and_then(|at| pieces.remove(at)).unwrap_or_else(|| (key, Cell::default()));
        pieces.push_back((key, Arc::clone(&cell)));
        if pieces.len() > PIECES_MAX {
            pieces.pop_front();
        }
        cell
    }

    /// A piece, read by one of those who want it at a time.
    pub(crate) async fn get<F: Future<Output = Result<Option<Vec<u8>>, String>>>(
        &self,
        segment: SegmentName,
        number: u64,
        read: impl FnOnce() -> F,
    ) -> Result<Option<Arc<Vec<u8>>>, String> {
        let cell = self.cell((segment, number));
        let read = async { read().await.map_err(Some)?.map(Arc::new).ok_or(None) };
        match cell.get_or_try_init(|| read).await {
            Ok(piece) => Ok(Some(Arc::clone(piece))),
            Err(None) => Ok(None),
            Err(Some(error)) => Err(error),
        }
    }

    pub(crate) fn forget(&self, segment: SegmentName) {
        self.kept.lock().pieces.retain(|((known, _), _)| *known != segment);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test makes its own runtime")]

    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use xsan_types::{Generation, PgId, PoolId, VolumeId};

    #[tokio::test]
    async fn pieces_are_freed_when_reads_end() {
        let (env, pg) = (xsan_env::OsRuntime::current(), PgId::default());
        let segment = SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg };
        let pieces = Pieces::new(&env, Duration::from_millis(1));
        for _ in 0..2 {
            let piece = pieces.get(segment, 0, || async { Ok(Some(vec![7])) }).await.unwrap().unwrap();
            while Arc::strong_count(&piece) > 1 {
                env.sleep(Duration::from_millis(1)).await;
            }
        }
    }

    #[tokio::test]
    async fn a_piece_is_read_once_and_what_fails_again() {
        let pg = PgId { pool: PoolId(1), index: 0 };
        let segment = SegmentName { volume: VolumeId(1), generation: Generation(1), number: 1, pg };
        let (pieces, reads) = (Pieces::new(&xsan_env::OsRuntime::current(), KEPT_FOR), AtomicUsize::new(0));
        let read = |answer: Result<Option<Vec<u8>>, String>| {
            pieces.get(segment, 0, || async {
                reads.fetch_add(1, Ordering::Relaxed);
                answer
            })
        };
        assert_eq!(read(Err("away".into())).await, Err("away".into()));
        assert_eq!(read(Ok(None)).await, Ok(None));
        for _ in 0..3 {
            assert_eq!(read(Ok(Some(vec![7]))).await, Ok(Some(Arc::new(vec![7]))));
        }
        assert_eq!(reads.load(Ordering::Relaxed), 3);
        pieces.forget(segment);
        assert_eq!(read(Ok(Some(vec![8]))).await, Ok(Some(Arc::new(vec![8]))));
    }
}
