//! Decides when a volume counts its garbage, with a checkpoint or a scan (docs/design/space.md#accounting).

use super::{CleanEvent, Handles};
use crate::store::PoolSpace;
use crate::volume::context::{Context, Event};
use crate::volume::shared::Shared;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::Moment;

/// A volume is recounted when this fraction of it is uncounted: under pressure, and when a write depends on it.
const UNCOUNTED_DIVISOR: u64 = 64;
const UNCOUNTED_DIVISOR_EXACT: u64 = 256;
/// The same, and the usage of the devices from which it applies, so that hidden garbage causes no warning about a full pool.
const UNCOUNTED_DIVISOR_SHOWN: u64 = 32;
const SHOWN_FROM: f64 = 0.75;

#[derive(Default)]
pub(super) struct Recount {
    is_scanning: bool,
    /// No scan begins before this time, because the last one has failed.
    scans_at: Moment,
    /// What was unregistered before the last checkpoint, if that had no delta. Another one follows only if it has helped.
    unregistered_bytes: Option<u64>,
    /// The last call has asked for a checkpoint.
    has_just_counted: bool,
}

impl Recount {
    pub(super) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    /// Begins a scan if one is due, and returns whether a checkpoint is.
    pub(super) fn advance(&mut self, volume: &Handles, pool_space: PoolSpace, is_quiet: bool) -> bool {
        let (shared, index) = (&volume.cx.shared, &volume.cx.shared.index);
        let is_exact = shared.settings.is_recount_requested.swap(false, Ordering::Relaxed)
            || is_quiet && pool_space.shortage >= 1.0;
        let tolerated = match is_exact {
            true => index.space_use(0).needed_bytes / UNCOUNTED_DIVISOR_EXACT,
            false => index.stored_bytes().max(shared.tuning.segment_bytes) / UNCOUNTED_DIVISOR,
        };
        let is_needed = is_exact || pool_space.pressure > 0.0;
        let is_affordable = index.is_cheap_to_scan() && (is_quiet || index.newest_pin() > 0);
        let shown = if pool_space.taken > SHOWN_FROM {
            tolerated.max(index.stored_bytes() / UNCOUNTED_DIVISOR_SHOWN)
        } else {
            u64::MAX
        };
        let hidden_bytes_max = match is_needed {
            // Garbage that is not known cannot be chosen, so it raises the copies as if it were data.
            true if index.is_cheap_to_scan() && !is_exact => tolerated / 2,
            false if !is_affordable => shown,
            _ => tolerated,
        };
        self.scan(volume.cx, hidden_bytes_max);

        let (bytes, has_delta) = (index.unregistered_bytes(shared.open.size().1), index.delta_bytes() > 0);
        // However little an open segment holds, its journal takes whole extents.
        let holds_journal = has_delta && is_quiet && pool_space.shortage > 0.0;
        // A busy volume always has something to count, and must clean in between.
        if std::mem::take(&mut self.has_just_counted) && has_delta && !is_quiet
            || !holds_journal && (bytes <= tolerated || !(is_exact || is_needed && is_quiet))
        {
            self.unregistered_bytes = None;
            return false;
        }
        let before = std::mem::replace(&mut self.unregistered_bytes, (!has_delta).then_some(bytes));
        self.has_just_counted = has_delta || before.is_none_or(|before| bytes < before);
        self.has_just_counted
    }

    fn scan(&mut self, cx: &Context, hidden_bytes_max: u64) {
        let shared = Arc::clone(&cx.shared);
        if self.is_scanning || shared.env.now() < self.scans_at {
            return;
        }
        let Some(target) = shared.index.scan_for_garbage(hidden_bytes_max).or_else(|| shared.index.scan_for_surveys())
        else {
            return;
        };
        self.is_scanning = true;
        let ended = |has_failed| Event::Clean(CleanEvent::Scanned { has_failed });
        cx.spawn("volume-scan", Some(shared.id.0), ended(true), async move {
            let log = |error: &_| tracing::info!(volume = %shared.id, %error, "cannot scan the index; retrying later");
            ended(shared.scan(target).await.inspect_err(log).is_err())
        });
    }

    pub(super) fn scanned(&mut self, shared: &Shared, has_failed: bool) {
        self.is_scanning = false;
        if has_failed {
            self.scans_at = shared.env.now().after(shared.tuning.clean_after);
        }
    }
}
