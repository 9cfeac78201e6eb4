//! Stops a daemon, alone or in a shutdown of the cluster (docs/design/hosts.md#shutting-down-a-cluster).

use super::Host;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::report::NodeReport;
use xsan_cluster::shutdown::{Gate, Step};
use xsan_env::Mutex;
use xsan_env::runtime::TaskHandle;
use xsan_serving::departure;

/// How long requests of other nodes may take to end at shutdown.
const STOP_FOR: Duration = Duration::from_secs(5);
/// systemd kills a stopping daemon after 60 s, and its disks must be closed by then.
const HAND_OVER_FOR: Duration = Duration::from_secs(30);

impl Host {
    /// Orders this daemon to stop in a shutdown of the cluster, and paces [`Host::close`] then.
    pub fn shutdown(&self) -> &Gate {
        &self.daemon.shutdown
    }

    /// Stops a daemon that has served nothing.
    pub(super) async fn abandon_start(&self) {
        abort_all(&self.tasks);
        self.follower.end();
        self.daemon.devices.stop_probes();
        self.server.stop(STOP_FOR).await;
        self.node.close().await;
        self.member.group.close().await;
    }

    /// Hands the volumes over, notifies the leader, and stops.
    pub async fn close(&self) {
        let (env, gate) = (self.env(), &self.daemon.shutdown);
        let time_for_volumes = gate.time_for(Step::Volumes, env.now());
        let is_alone = time_for_volumes.is_none();
        self.close_volumes(time_for_volumes).await;
        gate.pass(env, Step::Volumes).await;
        if let Some(embedded) = &self.embedded {
            embedded.close().await;
        }
        self.daemon.logs.close().await;
        self.daemon.devices.stamp_at_stop().await;
        if is_alone {
            self.membership.transfer_leadership().await;
        }
        self.copies.any_holds(self.member.group.position()).await;
        gate.pass(env, Step::Metadata).await;
        if is_alone {
            // To the new leader.
            self.membership.send_heartbeat(self.daemon.devices.silent_for(), true, None);
        }
        abort_all(&self.tasks);
        self.follower.end();
        self.scrubber.save().await;
        self.daemon.devices.stop_probes();
        if is_alone {
            self.server.stop(STOP_FOR).await;
        }
        self.node.close().await;
        let storage = NodeReport::of_storage(&self.node).await;
        if !storage.stalled_devices.is_empty() || storage.devices.iter().any(|device| device.failed) {
            gate.note_failed_disk();
        }
        if !is_alone {
            // The coordinator still asks for the result, and records it in the audit log.
            gate.pass(env, Step::Disks).await;
            self.server.stop(STOP_FOR).await;
        }
        abort_all(&self.log_tasks);
        self.member.group.close().await;
    }

    /// Hands over its own volumes. Unless the whole cluster stops within `limit`, it also lets the journals of the others leave.
    async fn close_volumes(&self, limit: Option<Duration>) {
        let env = self.env();
        let departure = async {
            if limit.is_none() {
                let devices = self.node.device_ids().into_iter();
                let devices = devices.filter_map(|id| Some((id, self.node.incarnation_of(id)?))).collect();
                env.timeout(HAND_OVER_FOR, departure::announce_stop(&self.daemon.serving, devices)).await;
            }
        };
        let mut closed = std::pin::pin!(futures::future::join(self.daemon.serving.close(), departure));
        if env.timeout(limit.unwrap_or(HAND_OVER_FOR), &mut closed).await.is_none() {
            self.volumes().abandon_handovers();
            closed.await;
        }
    }

    /// Lets another daemon use the disks and the directory, after [`Host::close`]. The end of the process is not enough: a thread that
    /// waits for a stalled disk keeps all its files open. That disk stays locked.
    pub async fn unlock(&self) {
        let (env, node) = (&self.member.env, Arc::clone(&self.node));
        let close_disks = async move {
            for device in node.device_ids() {
                node.remove_device(device).await;
            }
        };
        // Closing a shard index blocks its thread.
        env.timeout(STOP_FOR, env.on_worker(0).run("close disks", close_disks)).await;
        // Otherwise the kernel does it later.
        let _ = self.lock.as_ref().map(std::fs::File::unlock);
    }
}

fn abort_all(tasks: &Mutex<Vec<TaskHandle>>) {
    tasks.lock().drain(..).for_each(|task| task.abort());
}
