//! What an operation reports while it runs.

use std::sync::Arc;
use xsan_backup::OnProgress;

/// Receives the notices and the progress of an operation.
#[derive(Clone)]
pub struct Observer {
    notice: Arc<dyn Fn(&str) + Send + Sync>,
    progress: OnProgress,
}

impl Observer {
    /// `notice` receives remarks and warnings, as sentences for the user.
    pub fn new(notice: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { notice: Arc::new(notice), progress: Arc::new(|_| {}) }
    }

    /// Also reports progress, which restarts with each volume.
    #[must_use]
    pub fn with_progress(self, progress: OnProgress) -> Self {
        Self { progress, ..self }
    }

    pub(crate) fn notice(&self, text: &str) {
        (self.notice)(text);
    }

    /// The callback for progress.
    pub fn progress(&self) -> OnProgress {
        Arc::clone(&self.progress)
    }
}
