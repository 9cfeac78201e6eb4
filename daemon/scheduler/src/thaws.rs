//! Thaws the guests of this host that a backup has frozen and could not thaw (docs/design/guest-backups.md#guests).

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_backup_client::freeze::{FreezeRecord, thaw_command, try_thaw};
use xsan_cluster::report::FrozenGuest;
use xsan_env::{Env, Mutex};

/// How often it looks for abandoned records. A killed `xsan virt backup` leaves one without telling the daemon.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A thaw that takes this long is reported.
const SLOW_AFTER: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct Thawer {
    env: Env,
    /// The thaws that have not succeeded, by their records.
    pub failed: Mutex<BTreeMap<PathBuf, FrozenGuest>>,
}

impl Thawer {
    pub(crate) fn new(env: &Env) -> Self {
        Self { env: env.clone(), failed: Mutex::default() }
    }

    /// Runs until it is dropped. Each thaw keeps its record locked, so it is started only once.
    pub(crate) async fn run(self: Arc<Self>, node_dir: PathBuf) {
        let mut thaws = FuturesUnordered::new();
        loop {
            let dir = node_dir.clone();
            for record in self.env.blocking(move || FreezeRecord::abandoned(&dir)).await {
                thaws.push(self.finish(Arc::new(record)));
            }
            let working = async {
                while thaws.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            self.env.timeout(LOOK_EVERY, working).await;
        }
    }

    async fn finish(&self, record: Arc<FreezeRecord>) {
        while !self.thaw(&record).await {
            self.env.sleep(RETRY_AFTER).await;
            let record = Arc::clone(&record);
            if !self.env.blocking(move || record.exists()).await {
                break;
            }
        }
        self.failed.lock().remove(&record.path);
        let removed = Arc::clone(&record);
        if let Err(error) = self.env.blocking(move || removed.remove()).await {
            tracing::warn!(path = %record.path.display(), %error, "cannot remove the record of a freeze");
            // It stays locked, because another thaw could end the freeze of another program.
            std::future::pending::<()>().await;
        }
    }

    /// A slow call is not cancelled: with libvirt's library, it would keep its thread.
    async fn thaw(&self, record: &FreezeRecord) -> bool {
        let mut call = Box::pin(try_thaw(&record.domain));
        let result = match self.env.timeout(SLOW_AFTER, &mut call).await {
            Some(result) => result,
            None => {
                self.report(record, "the hypervisor or the guest agent does not respond".to_owned());
                call.await
            }
        };
        match &result {
            Ok(count) => tracing::info!(guest = record.domain, count, "thawed the guest of an interrupted backup"),
            Err(error) => self.report(record, error.to_string()),
        }
        result.is_ok()
    }

    fn report(&self, record: &FreezeRecord, cause: String) {
        let (domain, thaw) = (record.domain.clone(), Some(thaw_command(&record.domain)));
        let guest = FrozenGuest { domain, cause, record: record.path.display().to_string(), thaw };
        if self.failed.lock().insert(record.path.clone(), guest.clone()).is_none() {
            tracing::warn!(guest = guest.domain, cause = guest.cause, "cannot thaw a guest; will retry");
        }
    }
}
