//! Asks the owners of volumes about the journals that leave a host before it stops (docs/design/hosts.md#journals-leave-before-their-host).

use crate::Serving;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::MovingJournals;
use xsan_cluster::maps::answers;
use xsan_types::{DeviceId, Incarnation, NodeId};

/// How long an owner waits for the metadata that has the maintenance mode, and how long it has to respond.
const NEWEST_WITHIN: Duration = Duration::from_secs(1);
const RESPOND_WITHIN: Duration = Duration::from_millis(1500);
const ASK_EVERY: Duration = Duration::from_millis(50);
/// A stopping daemon waits no longer than this for the next journal to leave. All of them are sealed at the same time.
const STALLED_AFTER: Duration = Duration::from_secs(15);

/// Asks a host how many of its journals are leaving a node.
#[derive(Serialize, Deserialize)]
pub struct Departure {
    node: NodeId,
    /// The devices of that node, if its daemon is stopping.
    stopping: Vec<(DeviceId, Incarnation)>,
}
xsan_cluster::request!(Departure -> usize);

impl Departure {
    /// Responds for this host. `None`: there is no quorum, without which no journal moves.
    pub async fn serve(&self, serving: &Serving) -> Option<usize> {
        let member = serving.member();
        let view = member.env.timeout(NEWEST_WITHIN, member.newest_view()).await?.ok()?;
        let is_on_node = |device: DeviceId| view.devices.get(&device).is_some_and(|it| it.node == self.node);
        serving.pools().follow_departures(self.stopping.iter().copied().filter(|(device, _)| is_on_node(*device)));
        let volumes = serving.volumes().all_serving();
        let moving = volumes.iter().map(|attached| &attached.volume).filter(|volume| volume.is_journal_moving());
        Some(moving.filter(|volume| volume.status().members.iter().any(|member| is_on_node(member.device))).count())
    }

    async fn ask_all(&self, serving: &Serving) -> MovingJournals {
        let (member, view) = (serving.member(), serving.member().view());
        let is_asked = |node: &&raft_meta::Node| answers(node.state) && node.id != self.node && !member.is(node.id);
        let ask = async |node: &raft_meta::Node| {
            member.call(node.id, self, RESPOND_WITHIN).await.ok_or_else(|| node.name.to_string())
        };
        let own = async {
            let name = || member.own().map(|own| xsan_cluster::maps::node_name(&view, own)).unwrap_or_default();
            if member.own() == Some(self.node) { Ok(0) } else { self.serve(serving).await.ok_or_else(name) }
        };
        let others: Vec<_> = view.data_nodes().filter(is_asked).map(ask).collect();
        let (own, others) = futures::join!(own, join_all(others));
        let mut moving = MovingJournals::default();
        for answer in others.into_iter().chain([own]) {
            match answer {
                Ok(volumes) => moving.volumes = moving.volumes.saturating_add(volumes),
                Err(name) => moving.silent.push(name),
            }
        }
        moving
    }
}

/// The journals that have yet to leave a node in maintenance mode.
pub async fn moving_journals(serving: &Serving, node: NodeId) -> MovingJournals {
    Departure { node, stopping: Vec::new() }.ask_all(serving).await
}

/// Announces that this daemon stops with these devices, and waits while journals are leaving them. Without a witness they are
/// copied after the stop, over the fast network of the hosts.
pub async fn announce_stop(serving: &Serving, stopping: Vec<(DeviceId, Incarnation)>) {
    let member = serving.member();
    let Some(node) = member.own().filter(|_| member.view().witness().is_some() && !member.is_witness()) else { return };
    let (env, request) = (&member.env, Departure { node, stopping });
    let (mut least, mut since) = (usize::MAX, env.now());
    loop {
        let volumes = request.ask_all(serving).await.volumes;
        if volumes == 0 {
            return;
        } else if volumes < least {
            (least, since) = (volumes, env.now());
        } else if env.now().since(since) >= STALLED_AFTER {
            return tracing::warn!(
                volumes,
                "stopping although journals have not left this host; their guests will pause"
            );
        }
        env.sleep(ASK_EVERY).await;
    }
}
