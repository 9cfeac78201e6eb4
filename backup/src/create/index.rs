//! Writes the run of a new backup while its packs are sent, with the older runs that it takes up.

use super::begin::Begun;
use super::send;
use crate::error::Error;
use crate::format::name::{self, BackupId};
use crate::format::part;
use crate::format::record::{PartRef, Run};
use crate::index::tiers::{Size, taken_up};
use crate::index::writer::{NewPart, RunWriter};
use crate::index::{Place, Senders};
use crate::repository::Repository;
use crate::view::{OnDamage, View, read_run};
use crate::volume::{OnProgress, Progress, Source};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_env::Mutex;
use xsan_types::BLOCK_BYTES;

/// An extent in the index takes about so many bytes.
const EXTENT_BYTES: u64 = 4;

/// Sends everything and writes the index; answers the runs of the new backup and how many bytes it has sent.
pub async fn write(
    repository: &Repository,
    begun: &Arc<Begun>,
    source: Arc<dyn Source>,
    on_progress: OnProgress,
) -> Result<(Vec<Run>, u64), Error> {
    let base_blocks = begun.base_bytes / BLOCK_BYTES;
    let changes = || send::changes(source.clone(), base_blocks, begun.draft.backup.base.is_some());
    let (size, data_bytes) = survey(changes()).await?;
    let older = &begun.draft.runs;
    let sizes: Vec<Size> = older.iter().map(size_of).collect();
    let (taken, kept) = older.split_at(taken_up(size, &sizes));

    let senders = Arc::new(Mutex::new(Senders::default()));
    let sent_bytes = Arc::new(AtomicU64::new(0));
    let mut progress = Progress { done: 0, total: data_bytes };
    let new = send::send(repository, begun, source.clone(), changes()).map_ok({
        let (senders, sent_bytes) = (senders.clone(), sent_bytes.clone());
        move |sent| {
            progress.done += sent.step.data_blocks * BLOCK_BYTES;
            on_progress(progress);
            sent_bytes.fetch_add(sent.bytes, Ordering::Relaxed);
            let extents = sent.step.extents(senders.lock().number(sent.sender));
            stream::iter(extents.into_iter().map(Ok::<_, Error>))
        }
    });
    let mut inputs = vec![new.try_flatten().boxed()];
    inputs.extend(taken.iter().map(|run| read_run(repository, run, &mut senders.lock(), OnDamage::Fail)));
    // With no older run below, zeroes need not be told of.
    let run = write_run(repository, begun.draft.backup.id, View::new(inputs), &senders, !kept.is_empty()).await?;
    let index_bytes: u64 = run.iter().flat_map(|run| &run.parts).map(|part| part.bytes).sum();
    let runs = run.into_iter().chain(kept.iter().cloned()).collect();
    Ok((runs, sent_bytes.load(Ordering::Relaxed) + index_bytes))
}

/// How large the run of the changes alone would be, and how many bytes have to be sent.
async fn survey(
    mut changes: stream::BoxStream<'static, Result<crate::plan::Change, Error>>,
) -> Result<(Size, u64), Error> {
    let (mut size, mut data_bytes) = (Size::default(), 0);
    while let Some(change) = changes.try_next().await? {
        size.blocks += change.range.count;
        size.bytes += EXTENT_BYTES;
        data_bytes += if change.has_data { change.range.count * BLOCK_BYTES } else { 0 };
    }
    Ok((size, data_bytes))
}

fn size_of(run: &Run) -> Size {
    Size { blocks: run.blocks, bytes: run.parts.iter().map(|part| part.bytes).sum() }
}

/// Stores a run part by part; `None` if it tells of nothing.
async fn write_run(
    repository: &Repository,
    writer: BackupId,
    mut extents: View,
    senders: &Mutex<Senders>,
    with_zeroes: bool,
) -> Result<Option<Run>, Error> {
    // What is new is in order, so it is one of the older runs.
    let damaged = |fault| Error::Damaged { name: name::INDEX.into(), fault };
    let mut run = RunWriter::default();
    let mut parts = Vec::new();
    while let Some(extent) = extents.next().await? {
        if (with_zeroes || extent.place != Place::Zeroes)
            && let Some(part) = run.add(extent).map_err(damaged)?
        {
            parts.push(write_part(repository, writer, parts.len(), part).await?);
        }
    }
    let finished = run.finish(&senders.lock()).map_err(damaged)?;
    if let Some(part) = finished.part {
        parts.push(write_part(repository, writer, parts.len(), part).await?);
    }
    let run = Run { writer, parts, blocks: finished.blocks, needs: finished.needs };
    Ok(Some(run).filter(|run| !run.parts.is_empty()))
}

async fn write_part(repository: &Repository, writer: BackupId, number: usize, new: NewPart) -> Result<PartRef, Error> {
    let number = u32::try_from(number).expect("no index has 8 PiB");
    let object = part::encode(&repository.key, writer, number, repository.salt(), &new.extents);
    let part = PartRef { first: new.first, bytes: object.len() as u64 };
    repository.objects.put(name::part(writer, number), object).await?;
    Ok(part)
}
