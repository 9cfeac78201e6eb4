//! What precedes a change of an export: the right to write (P12), and the preparations of the export and the observer.

use super::{Guard, LOOKS, Order, Standing};
use crate::export::{Export, ExportError, Outcome, ready};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Guard {
    /// Waits for the right to change the export (P12). A client has it from its first change until its last connection
    /// has ended.
    ///
    /// # Errors
    /// `Taken`: another client has it, and goes on. `Moved`: nobody is there to be answered, or this connection may be
    /// one that its client has given up.
    async fn claim(&self, export: &dyn Export) -> Result<(), ExportError> {
        let (env, patience) = (&self.sessions.env, self.sessions.limits.writer_leaves_within);
        loop {
            let left = self.sessions.left.notified();
            if self.session.has_left() || self.session.order_now() > Order::Run {
                return Err(ExportError::Moved);
            }
            let (is_shared, now) = (export.is_shared(), env.now());
            let standing = self.sessions.table.lock().claim(self.session.id, is_shared, now, patience);
            match standing {
                Standing::Writes => {
                    self.observed.get().inspect(|connection| connection.writes());
                    return Ok(());
                }
                Standing::Refused { .. } => return Err(ExportError::Taken),
                Standing::Outdated => return Err(ExportError::Moved),
                Standing::Reads | Standing::Waits { .. } => {}
            }
            // Whether somebody left or not: the others are looked at again.
            let _ = env.timeout(patience / LOOKS, left).await;
        }
    }

    /// A change starts at once if the connection has the right to make any, else when it has got it.
    pub(crate) fn change<F>(self: &Arc<Self>, export: &Arc<dyn Export>, change: F) -> Outcome<()>
    where
        F: FnOnce(&dyn Export) -> Outcome<()> + Send + 'static,
    {
        if self.session.goes_on(&self.sessions.env) && self.is_prepared() {
            return change(&**export);
        }
        if self.session.access.is_read_only() {
            // It must not become the writer, for whom others would wait.
            return ready(Err(ExportError::ReadOnly));
        }
        let (guard, export) = (Arc::clone(self), Arc::clone(export));
        Box::pin(async move {
            guard.claim(&*export).await?;
            while let Some(connection) = guard.observed.get().filter(|_| !guard.is_prepared()) {
                let turn = guard.preparing.lock().await;
                if !guard.is_prepared() {
                    export.prepare_change().await?;
                    let is_prepared = Arc::clone(connection).prepare_write().await?;
                    guard.is_prepared.fetch_or(is_prepared, Ordering::Relaxed);
                }
                drop(turn);
                // Its client may have left meanwhile.
                guard.claim(&*export).await?;
            }
            change(&*export).await
        })
    }

    fn is_prepared(&self) -> bool {
        self.is_prepared.load(Ordering::Relaxed) || self.observed.get().is_none()
    }
}
