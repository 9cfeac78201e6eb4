//! What every page of a session starts from.

use crate::fields::Fields;
use xsan_api::client::{Client, ClientError};
use xsan_api::{
    ApiError, Caller, DeviceInfo, DiskHealth, FORBIDDEN, NodeStatus, Overview, ReplicationInfo, Role, VolumeInfo,
};
use xsan_env::Env;

/// A request with its user, and the [`Overview`] that it dereferences to.
pub(crate) struct Context {
    pub env: Env,
    /// Calls the API with the user's token.
    pub client: Client,
    pub caller: Caller,
    /// The value that forms must send.
    pub csrf: String,
    pub fields: Fields,
    /// The script sent the request to update an open page.
    pub is_refresh: bool,
    /// The user has submitted a form.
    pub is_submitted: bool,
    /// The cluster's time.
    pub now_millis: u64,
    overview: Overview,
}

impl std::ops::Deref for Context {
    type Target = Overview;

    fn deref(&self) -> &Overview {
        &self.overview
    }
}

impl Context {
    pub(crate) async fn load(
        env: &Env,
        client: Client,
        csrf: String,
        fields: Fields,
        is_refresh: bool,
        is_submitted: bool,
    ) -> Result<Self, ClientError> {
        let caller = client.whoami().await?;
        let overview = client.overview().await?;
        let now_millis = overview.now_millis.unwrap_or_else(|| env.wall_millis());
        Ok(Self { env: env.clone(), client, caller, csrf, fields, is_refresh, is_submitted, now_millis, overview })
    }

    pub(crate) fn require(&self, role: Role) -> Result<(), ClientError> {
        if self.caller.role >= role {
            return Ok(());
        }
        let message = format!("this needs the role {role}, and your token has the role {}", self.caller.role);
        Err(ApiError::of_kind(FORBIDDEN, message, "log in with another token").into())
    }

    pub(crate) fn disk(&self, device: &str) -> Option<&DiskHealth> {
        self.disks.iter().find(|disk| disk.device == device)
    }

    /// The volume that the field `volume` names.
    pub(crate) fn selected_volume(&self) -> Result<&VolumeInfo, ApiError> {
        self.status.volume(self.fields.text("volume"))
    }

    /// The node that the field `node` names.
    pub(crate) fn selected_node(&self) -> Result<&NodeStatus, ApiError> {
        self.status.node(self.fields.text("node"))
    }

    /// The device that the field `device` names, and its node.
    pub(crate) fn selected_device(&self) -> Result<(&NodeStatus, &DeviceInfo), ApiError> {
        let id = self.fields.text("device");
        self.status.devices().find(|(_, device)| device.id == id).ok_or_else(|| ApiError::not_found("device", id))
    }

    /// The replication group that has a volume.
    pub(crate) fn group_of(&self, volume: &str) -> Option<&ReplicationInfo> {
        self.status.replication.iter().find(|group| group.volumes.iter().any(|name| name == volume))
    }

    pub(crate) fn pool_names(&self) -> Vec<String> {
        self.status.pools.iter().filter(|pool| pool.index_of.is_none()).map(|pool| pool.name.clone()).collect()
    }

    pub(crate) fn policy_names(&self) -> Vec<String> {
        self.policies.iter().map(|policy| policy.name.clone()).collect()
    }
}
