//! Queries of the daemon's status.

use crate::error::{Error, error};
use hyper::Method;
use std::path::PathBuf;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, Done, VolumeInfo, socket_alias};
use xsan_types::ErrorKind::{Invalid, NotFound};

pub(crate) async fn status(client: &Client) -> Result<ClusterStatus, Error> {
    client.call(Method::GET, "/v1/status", &Done {}).await
}

pub(crate) async fn volume(client: &Client, name: &str) -> Result<VolumeInfo, Error> {
    find(&status(client).await?, name).cloned()
}

pub(crate) fn find<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a VolumeInfo, Error> {
    let next = "see `xsan volume list`, or `xsan volume trash` for deleted volumes";
    let found = status.volumes.iter().find(|volume| volume.name == name);
    found.ok_or_else(|| error(NotFound, format!("volume {name:?} does not exist"), next))
}

/// The absolute path of this host's NBD socket. QEMU has another working directory.
pub(crate) fn nbd_socket(status: &ClusterStatus) -> Result<PathBuf, Error> {
    let path = status.nbd.iter().find_map(|uri| std::path::absolute(xsan_gateway::uri::socket(uri)?).ok());
    path.map(socket_alias::resolve).ok_or_else(|| error(Invalid, "this node has no NBD socket", ""))
}
