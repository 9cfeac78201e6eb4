//! An owner that has lost its link to the leader, and can still write to its volumes (RFC 0047).

use super::{BYTES, KINDS, SECOND, followers, guest, leader, volumes};
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Daemon;
use crate::daemons::network::Breakage;
use crate::daemons::story::Story;
use futures::future::{join, join_all, join4};
use serde_json::{Value, json};
use std::time::Duration;

const OUTAGE: Duration = Duration::from_secs(15);
/// By then, the owner knows no leader and is marked down.
const NOTICED_AFTER: Duration = Duration::from_secs(4);

impl Story {
    pub(super) async fn owner_loses_the_leader(&mut self) {
        let (fleet, owner, machine) = (&*self.fleet, &followers(&self.fleet)[0], &leader(&self.fleet));
        let [coordinator, home] = &[machine, owner].map(|it| it.daemon().expect("it runs"));
        let names = volumes(fleet, Some(home), "leaderless", 6).await;
        let [abandoned, used, reported, unused @ ..] = &names[..] else { unreachable!("there are six") };
        let connected = home.open_as("unix:guest", used).await.expect("it opens");
        report_as_unused(fleet, coordinator, home, reported).await;
        fleet.cables.break_link(&machine.address(), &owner.address(), Breakage::Unrelayed);
        let newcomers = unused.iter().zip([1, 3, 5]).map(|(name, kind)| async move {
            let [route, body] = <[_; 2]>::from(KINDS[kind]).map(|text| text.replace("NAME", name));
            let command = async {
                fleet.env.sleep(NOTICED_AFTER + 2 * SECOND).await;
                drop(coordinator.call::<Value>(&route, &serde_json::from_str::<Value>(&body).expect("JSON")).await);
            };
            join(guest(fleet, home, name, NOTICED_AFTER, OUTAGE + 3 * SECOND, true), command).await;
        });
        let former_clients = async {
            let waits = fleet.env.timeout(SECOND / 2, home.open_as("unix:guest", reported)).await.is_none();
            assert!(waits, "a record has outlasted the report that its client has left");
            fleet.env.sleep(NOTICED_AFTER).await;
            connected.disconnect().await.expect("it leaves");
            // Until the pending proposal has failed, which delays a removal.
            fleet.env.sleep(7 * SECOND).await;
            let reconnected = fleet.env.timeout(SECOND / 2, home.open_as("unix:guest", used)).await;
            let mut client = reconnected.expect("a recorded client needs no quorum").expect("it opens");
            client.read(0, BYTES as u64).await.expect("a read");
            let (route, body) = (format!("DELETE /v1/volumes/{used}"), json!({ "with_snapshots": true }));
            let refusal = coordinator.call::<Value>(&route, &body).await.expect_err("it is in use");
            assert_eq!(refusal.code, "in_use", "{refusal:?}");
            let generation = || coordinator.host.view().volume_named(used).map(|it| it.register().generation);
            let before = generation();
            coordinator
                .call::<Value>(&format!("POST /v1/volumes/{used}/release"), &json!({}))
                .await
                .expect("a release");
            assert!(generation() > before, "the owner can still write for a client that has no record");
        };
        let recovery = async {
            fleet.env.sleep(OUTAGE).await;
            fleet.cables.mend();
        };
        join4(requests_are_abandoned(fleet, coordinator, abandoned), join_all(newcomers), former_clients, recovery)
            .await;
        self.all_is_whole("after a broken link to the leader").await;
    }
}

/// A command finds the volume unused just after its last client has left.
async fn report_as_unused(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, name: &str) {
    fleet.env.sleep(3 * SECOND).await;
    home.open_as("unix:guest", name).await.expect("it opens").disconnect().await.expect("it leaves");
    fleet.env.sleep(SECOND / 100).await;
    let view = home.host.view();
    let volume = view.volume_named(name).expect("it exists");
    let command = coordinator.host.serving().while_unused(volume, |_| panic!("it has no client"), async { Ok(()) });
    command.await.expect("it is unused");
}

async fn requests_are_abandoned(fleet: &Fleet, coordinator: &Daemon, name: &str) {
    let (serving, view) = (coordinator.host.serving(), coordinator.host.view());
    let volume = view.volume_named(name).expect("it exists");
    let is_kept = || coordinator.host.view().hosts.served.get(&volume.id) == view.hosts.served.get(&volume.id);
    assert!(serving.attach_if(name, is_kept).await.is_err(), "an abandoned attach continues");
    let command = serving.while_unused_and_awaited(volume, |_| panic!("it has no client"), || false, async { Ok(()) });
    assert!(command.await.is_err(), "an abandoned command continues without an exclusion");
    fleet.env.sleep(SECOND).await;
    assert!(is_kept(), "an abandoned attach has removed the owner record");
}
