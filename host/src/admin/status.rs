//! Gathers what the status of a cluster is computed from.

use crate::Cluster;
use std::time::Duration;
use xsan_api::ClusterStatus;
use xsan_api::socket_alias::nbd_socket;
use xsan_control::status::{self, Observation};

/// Asks all nodes and computes the status.
pub async fn cluster_status(cluster: &dyn Cluster, nbd: &[String]) -> ClusterStatus {
    let facts = &cluster.facts().await;
    let events = &cluster.events().after(cluster.env(), 0, Duration::ZERO).await;
    let now_millis = cluster.env().wall_millis();
    status::cluster_status(&Observation { facts, events, now_millis, nbd, nbd_socket: &nbd_socket(&facts.dir) })
}
