//! The hypervisor of a real host.

use crate::runner::{Hypervisor, Pending, Runner};
use crate::system::{SystemRunner, logger};
use raft_meta::MetaState;
use std::sync::Arc;
use xsan_api::client::{Client, ClientError};
use xsan_api::{ApiError, ClusterStatus};
use xsan_backup::Consistency;
use xsan_backup_client::freeze::Freezer;
use xsan_backup_client::{Guest, guests_stamp, list_guests, snapshot_guest};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::points::is_state_name;
use xsan_env::runtime::BoxFuture;

impl SystemRunner {
    /// A status with the volumes and the addresses of `view`. Computing one asks every host, which is too slow for each guest.
    async fn status(&self, view: Arc<MetaState>) -> Result<Arc<ClusterStatus>, ApiError> {
        let mut known = self.status.lock().await;
        let is_same = |old: &MetaState| {
            let [before, now] =
                [old, &*view].map(|it| it.volume_names.iter().filter(|it| !is_state_name(it.0.as_str())));
            old.epoch == view.epoch && old.addresses == view.addresses && before.eq(now)
        };
        if let Some((_, status)) = known.as_ref().filter(|(old, _)| is_same(old)) {
            return Ok(Arc::clone(status));
        }
        let status = Arc::new(Client::new(self.env.clone(), self.admin_socket.clone()).status().await?);
        *known = Some((view, Arc::clone(&status)));
        Ok(status)
    }
}

impl Hypervisor for SystemRunner {
    fn stamp(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(self.env.blocking(guests_stamp))
    }

    fn list(&self) -> Pending<'_, Option<Vec<String>>> {
        Box::pin(async { Ok(list_guests().await?) })
    }

    fn describe(
        &self,
        view: Arc<MetaState>,
        names: Vec<String>,
        with_files: bool,
    ) -> Pending<'_, Vec<Result<Guest, ApiError>>> {
        Box::pin(async move {
            let status = self.status(view).await?;
            let guests = match &names[..] {
                [name] => vec![Guest::describe(&status, name, with_files).await],
                _ => Guest::describe_all(&status, &names).await?,
            };
            Ok(guests.into_iter().map(|guest| guest.map_err(ApiError::from)).collect())
        })
    }

    fn while_frozen<'a>(&'a self, guest: &'a ScheduledGuest, snapshots: Pending<'a, ()>) -> Pending<'a, Consistency> {
        Box::pin(async move {
            let mut freezer =
                Freezer::of_this_program(self.env.clone(), &guest.domain, self.node_dir().map(Into::into));
            let snapshots = async { snapshots.await.map_err(ClientError::from) };
            let created = snapshot_guest(guest.freeze, &mut freezer, &logger(), snapshots).await;
            Ok(freezer.thaw().await.and(created)?.1)
        })
    }
}
