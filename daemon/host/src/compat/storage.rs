//! The released paths of `storage`, `moves::carry`, `repair::scrub` and `join::JoinDesk`. The code is in [`xsan_storage`].
#![allow(missing_docs, reason = "hidden aliases")]

use crate::host::Host;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use xsan_cluster::ClusterError;
use xsan_env::runtime::BoxFuture;
use xsan_wire::join::JoinService;

pub use xsan_cluster::capacity as room;
pub use xsan_storage::disks::{DiskDriver, Storage, stable_name as lasting_name};
pub use xsan_storage::files::{lock_directory, share_of_space};
pub use xsan_storage::{devices, follow, handle, probe};

pub mod growth {
    pub use xsan_cluster::{growth::Growths, report::Growth};
}
pub mod carry {
    pub use xsan_cluster::{maps::places_before, report::CarryReport};
    pub use xsan_storage::backfill::{Backfill as Carrier, run};
    pub use xsan_storage::map::{HostMap, place};
}
pub mod scrub {
    pub use xsan_api::{Damage, ScrubReport};
    pub use xsan_storage::scrub::{Scrubber, run};
}

pub struct JoinDesk(pub Weak<Host>);

impl JoinService for JoinDesk {
    fn join(&self, request: Vec<u8>, from: String) -> BoxFuture<'static, Vec<u8>> {
        match self.0.upgrade() {
            Some(host) => host.admitter().join(request, from),
            None => Box::pin(async { crate::join::refusal(&ClusterError::Closing) }),
        }
    }
}

#[doc(hidden)]
impl Host {
    pub fn storage(&self) -> &Storage {
        self.devices().storage()
    }
    pub async fn add_device(&self, path: &Path) -> Result<xsan_types::DeviceId, ClusterError> {
        self.devices().add(path, false).await
    }
    pub fn unopened(&self) -> BTreeMap<PathBuf, String> {
        self.devices().unopened()
    }
}
