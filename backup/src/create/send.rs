//! Reads what changed and sends it, a few packs at a time.

use super::begin::Begun;
use crate::error::Error;
use crate::format::name::{self, BackupId};
use crate::format::pack::{PIECE_BLOCKS, PackTable, PackWriter, TABLE_END};
use crate::plan::{Change, Planner, Step};
use crate::repository::Repository;
use crate::volume::Source;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use std::io;
use std::sync::Arc;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};

/// Packs that are read or sent at a time: each takes up to 32 MiB.
const PACKS_AT_ONCE: usize = 4;
/// Pieces of a pack that are read at a time.
const PIECES_AT_ONCE: usize = 8;

/// A step whose pack is there.
pub struct Sent {
    pub step: Step,
    /// Whoever sent the pack.
    pub sender: BackupId,
    /// Bytes that were sent for it now.
    pub bytes: u64,
}

/// What changed, in order, checked, and with the tail that the volume has lost since its base.
pub fn changes(source: Arc<dyn Source>, base_blocks: u64, has_base: bool) -> BoxStream<'static, Result<Change, Error>> {
    let blocks = source.bytes() / BLOCK_BYTES;
    let pages = stream::try_unfold(Some(Lba(0)), move |from| {
        let source = source.clone();
        async move {
            let Some(from) = from else { return Ok::<_, Error>(None) };
            let changes = source.changes(from).await.map_err(Error::Source)?;
            let end = check(&changes, from, blocks)?;
            Ok(Some((stream::iter(changes.into_iter().map(Ok)), end)))
        }
    });
    let tail = BlockRange::between(blocks, base_blocks);
    let tail = (tail.count > 0).then_some(Ok(Change { range: tail, has_data: false }));
    // Without a base everything that is not named reads as zeroes.
    let matters = move |change: &Change| std::future::ready(has_base || change.has_data);
    pages.try_flatten().try_filter(matters).chain(stream::iter(tail)).boxed()
}

/// Where the next page begins; `None` behind the last.
fn check(changes: &[Change], from: Lba, blocks: u64) -> Result<Option<Lba>, Error> {
    let mut at = from.0;
    for change in changes {
        let range = change.range;
        let end = range.start.0.checked_add(range.count).filter(|&end| end <= blocks);
        let Some(end) = end.filter(|_| range.start.0 >= at && range.count > 0) else {
            return Err(Error::SourceRange(range));
        };
        at = end;
    }
    Ok((!changes.is_empty()).then_some(Lba(at)))
}

/// The changes as steps whose packs are there, in order.
pub fn send(
    repository: &Repository,
    begun: &Arc<Begun>,
    source: Arc<dyn Source>,
    changes: BoxStream<'static, Result<Change, Error>>,
) -> BoxStream<'static, Result<Sent, Error>> {
    let (repository, begun) = (repository.clone(), begun.clone());
    let steps = steps(changes, repository.pack_blocks).map(move |step| {
        let (repository, begun, source) = (repository.clone(), begun.clone(), source.clone());
        async move { send_step(&repository, &begun, source, step?).await }
    });
    steps.buffered(PACKS_AT_ONCE).boxed()
}

fn steps(
    changes: BoxStream<'static, Result<Change, Error>>,
    pack_blocks: u64,
) -> BoxStream<'static, Result<Step, Error>> {
    let state = (changes, Planner::new(pack_blocks), None::<Change>);
    stream::try_unfold(state, |(mut changes, mut planner, mut rest)| async move {
        loop {
            let next = if rest.is_some() { rest } else { changes.try_next().await? };
            let Some(mut change) = next else {
                return Ok(planner.finish().map(|step| (step, (changes, planner, None))));
            };
            let full = planner.take(&mut change);
            rest = Some(change).filter(|change| change.range.count > 0);
            if let Some(step) = full {
                return Ok(Some((step, (changes, planner, rest))));
            }
        }
    })
    .boxed()
}

async fn send_step(repository: &Repository, begun: &Begun, source: Arc<dyn Source>, step: Step) -> Result<Sent, Error> {
    let id = begun.draft.backup.id;
    if step.data_blocks == 0 {
        return Ok(Sent { step, sender: id, bytes: 0 });
    }
    if let Some(sender) = sent_before(repository, begun, &step).await? {
        return Ok(Sent { step, sender, bytes: 0 });
    }
    let pack = pack(repository, id, source, &step).await?;
    let bytes = pack.len() as u64;
    repository.objects.put(name::pack(id, step.pack, bytes), pack).await?;
    Ok(Sent { step, sender: id, bytes })
}

/// An earlier try that has sent a pack with the same ranges.
async fn sent_before(repository: &Repository, begun: &Begun, step: &Step) -> Result<Option<BackupId>, Error> {
    for &sender in &begun.tries {
        let Ok(bytes) = begun.sent.bytes(sender, step.pack) else { continue };
        let name = name::pack(sender, step.pack, bytes);
        let start = repository.objects.get(name, Some(0..TABLE_END), TABLE_END).await?.unwrap_or_default();
        let table = PackTable::read(&repository.key, sender, step.pack, &start);
        if table.is_ok_and(|table| table.plan == step.hash() && table.bytes() == bytes) {
            return Ok(Some(sender));
        }
    }
    Ok(None)
}

async fn pack(repository: &Repository, id: BackupId, source: Arc<dyn Source>, step: &Step) -> Result<Vec<u8>, Error> {
    let (key, salt) = (&repository.key, repository.salt());
    let mut writer = PackWriter::new(key, id, step.pack, salt, step.data_blocks);
    for pieces in step.pieces(PIECE_BLOCKS).chunks(PIECES_AT_ONCE) {
        let read = stream::iter(pieces.to_vec()).map(|ranges| read_piece(source.clone(), ranges));
        let read: Vec<Vec<u8>> = read.buffered(PIECES_AT_ONCE).try_collect().await.map_err(Error::Source)?;
        let add = move || {
            read.iter().for_each(|piece| writer.add(piece));
            writer
        };
        writer = repository.env.blocking(add).await;
    }
    let plan = step.hash();
    Ok(writer.finish(&plan))
}

async fn read_piece(source: Arc<dyn Source>, ranges: Vec<BlockRange>) -> io::Result<Vec<u8>> {
    let mut blocks = Vec::with_capacity((PIECE_BLOCKS * BLOCK_BYTES) as usize);
    for range in ranges {
        let read = source.read(range).await?;
        if read.len() as u64 != range.count * BLOCK_BYTES {
            let text = format!("{} bytes for {} blocks at {}", read.len(), range.count, range.start);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        blocks.extend_from_slice(&read);
    }
    Ok(blocks)
}
