//! Reads and writes the pages of a live list, with their corrections (docs/design/index.md#corrections).

use super::entry::{IndexError, PageError};
use super::format::{CorrectionPage, LIVE_COLUMNS, LIVE_NUMBER, LivePage, LiveRow, Page, PageKind, live_row_is_sound};
use super::live_plan::{ListPlan, Moved, Part, paginate};
use super::pages::Pages;
use super::writer::Writer;
use futures::{Stream, StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_env::yield_now;

/// Pages that are read at once.
const PAGES_AHEAD: usize = 64;

/// Takes a vector, because a stream over borrowing closures would not be `Send`.
fn in_order<F: Future>(reads: Vec<F>) -> impl Stream<Item = F::Output> {
    futures::stream::iter(reads).buffered(PAGES_AHEAD)
}

async fn read_correction(pages: &Pages, at: &CorrectionPage) -> Result<Arc<Page>, IndexError> {
    let page = pages.read(&at.page, PageKind::Correction, 0).await?;
    let is_sound = (page.value(0, 0), page.value(0, page.rows() - 1)) == (at.first, at.last);
    if is_sound { Ok(page) } else { Err(at.page.error(PageError::Content)) }
}

/// The corrected lines of a root from number `from` on, in order.
pub(super) async fn read(pages: &Pages, from: u64) -> Result<Vec<LiveRow>, IndexError> {
    let root = &pages.roots.root;
    let reads = root.live[root.page_of(from)..]
        .iter()
        .map(|live| async move { pages.read(&live.page, PageKind::Live, 0).await.map(|page| (live, page)) });
    let (mut reads, mut rows) = (in_order(reads.collect()), Vec::<LiveRow>::new());
    while let Some((live, page)) = reads.try_next().await? {
        let follows = rows.last().is_none_or(|last| last[LIVE_NUMBER] < live.first);
        if !follows || page.rows() != live.rows as usize || page.value(LIVE_NUMBER, 0) != live.first {
            return Err(live.page.error(PageError::Content));
        }
        rows.extend((0..page.rows()).map(|row| page.row::<LIVE_COLUMNS>(row)).filter(|row| row[LIVE_NUMBER] >= from));
    }

    let wanted = root.corrections.iter().filter(|one| one.last >= from);
    let reads = wanted.map(|one| async move { read_correction(pages, one).await.map(|page| (one, page)) });
    let (mut reads, mut is_kept) = (in_order(reads.collect()), vec![true; rows.len()]);
    let numbers: Vec<u64> = rows.iter().map(|row| row[LIVE_NUMBER]).collect();
    while let Some((correction, page)) = reads.try_next().await? {
        for row in 0..page.rows() {
            let number = page.value(0, row);
            if root.live.get(root.page_of(number)).is_some_and(|live| correction.page.is_newer_than(&live.page))
                && let Ok(at) = numbers.binary_search(&number)
            {
                match correction.column {
                    LIVE_NUMBER => is_kept[at] = false,
                    column => rows[at][column] = page.value(1, row),
                }
            }
        }
    }
    let mut is_kept = is_kept.into_iter();
    rows.retain(|_| is_kept.next() == Some(true));
    match root.corrections.last() {
        Some(last) if !rows.iter().all(live_row_is_sound) => Err(last.page.error(PageError::Content)),
        _ => Ok(rows),
    }
}

/// Finds out which lines the correction pages in `victims` concern. No checkpoint depends on reading a `damaged` one.
pub(super) async fn read_moved(
    pages: &Pages,
    victims: &BTreeSet<u64>,
    damaged: &BTreeSet<u64>,
) -> Result<Moved, IndexError> {
    let moved = pages.roots.root.corrections.iter().filter(|one| victims.contains(&one.page.number));
    let reads = moved.map(|one| async move {
        match read_correction(pages, one).await {
            Ok(page) => Ok((*one, Some((0..page.rows()).map(|row| page.value(0, row)).collect()))),
            Err(IndexError::Lost { .. } | IndexError::Page { .. }) => Ok((*one, None)),
            Err(_) if damaged.contains(&one.page.number) => Ok((*one, None)),
            Err(error) => Err(error),
        }
    });
    let reads = in_order(reads.collect());
    Ok(Moved { victims: victims.clone(), corrections: reads.try_collect().await? })
}

/// Returns the tables of the new root.
pub(super) async fn write(
    plan: ListPlan,
    page_bytes_max: usize,
    writer: &mut Writer<'_>,
) -> Result<(Vec<LivePage>, Vec<CorrectionPage>), IndexError> {
    let (mut live, mut corrections) = (Vec::new(), plan.kept_corrections);
    // They come first, so that no list page of this checkpoint keeps them alive.
    for (column, rows) in plan.corrections.iter().enumerate() {
        for rows in paginate(rows, page_bytes_max) {
            let page = writer.page(PageKind::Correction, 0, rows, false).await?;
            corrections.push(CorrectionPage { page, column, first: rows[0][0], last: rows[rows.len() - 1][0] });
            yield_now().await;
        }
    }
    for part in plan.parts {
        match part {
            Part::Kept(page) => live.push(page),
            Part::Written(rows) => {
                for rows in paginate(&rows, page_bytes_max) {
                    if !live.is_empty() {
                        yield_now().await;
                    }
                    let page = writer.page(PageKind::Live, 0, rows, false).await?;
                    live.push(LivePage { page, rows: rows.len() as u32, first: rows[0][LIVE_NUMBER] });
                }
            }
        }
    }
    Ok((live, corrections))
}
