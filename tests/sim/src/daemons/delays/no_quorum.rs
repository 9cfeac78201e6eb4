//! An owner that has lost its quorum, and still has clients (docs/design/ownership.md#clients).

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
        let (fleet, machine) = (&*self.fleet, &leader(&self.fleet).await);
        let owner = &followers(fleet)[0];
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
            // A journal member behind the broken link cannot confirm a read (P8), or be replaced.
            let (view, leader) = (coordinator.host.view(), coordinator.host.serving().member());
            let set = view.volume_named(used).and_then(|it| it.register().set.clone()).expect("it has a journal");
            if !set.members.iter().any(|it| leader.is(view.devices[&it.device].node)) {
                client.read(0, BYTES as u64).await.expect("a read");
            }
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
            fleet.cables.repair();
        };
        join4(requests_are_abandoned(fleet, coordinator, abandoned), join_all(newcomers), former_clients, recovery)
            .await;
        self.all_is_whole("after a broken link to the leader").await;
    }

    /// A guest is restarted elsewhere while its host is cut off, and has stopped again when that returns.
    pub(super) async fn guest_is_displaced(&mut self) {
        let (fleet, mut hosts) = (&*self.fleet, self.fleet.hosts());
        let [machine, other] = [(); 2].map(|()| hosts.remove(self.dice.below(hosts.len() as u64) as usize));
        let [old, new] = [&machine, &other].map(|it| it.daemon().expect("it runs"));
        let name = &format!("displaced{}", self.dice.word());
        fleet.make_volume(name, BYTES as u64).await;
        let mut client = old.open_as("process:old:1:1:1", name).await.expect("it opens");
        client.write(0, &[1; BYTES], 0).await.expect("a write");
        fleet.cables.cut(&machine.address());
        let restart = async {
            let mut client = loop {
                match new.open_as("process:new:1:1:1", name).await {
                    Ok(client) => break client,
                    Err(_) => fleet.env.sleep(SECOND).await,
                }
            };
            client.write(0, &[3; BYTES], 0).await.expect("the new guest writes");
            client.disconnect().await.expect("it stops");
            fleet.cables.repair();
        };
        join(client.write(0, &[2; BYTES], 0), restart).await.0.expect_err("its host was cut off");
        let mut client = old.open_as("process:old:1:1:1", name).await.expect("it gets an answer");
        assert_eq!(client.write(0, &[2; BYTES], 0).await.err().and_then(|error| error.errno()), Some(5));
        let mut reader = new.open_as("unix:reader", name).await.expect("it opens");
        assert!(reader.read(0, BYTES as u64).await.expect("a read") == [3; BYTES], "a waiting write was applied");
        reader.disconnect().await.expect("it leaves");
        self.all_is_whole("after a guest was restarted elsewhere").await;
    }
}

/// A command finds the volume unused just after its last client has left.
async fn report_as_unused(fleet: &Fleet, coordinator: &Daemon, home: &Daemon, name: &str) {
    fleet.env.sleep(3 * SECOND).await;
    home.open_as("unix:guest", name).await.expect("it opens").disconnect().await.expect("it leaves");
    fleet.env.sleep(SECOND / 100).await;
    let view = home.host.view();
    let volume = view.volume_named(name).expect("it exists");
    let command = coordinator.host.serving().run_if_unused(volume, |_| panic!("it has no client"), async { Ok(()) });
    command.await.expect("it is unused");
}

async fn requests_are_abandoned(fleet: &Fleet, coordinator: &Daemon, name: &str) {
    let (serving, view) = (coordinator.host.serving(), coordinator.host.view());
    let volume = view.volume_named(name).expect("it exists");
    let is_kept = || coordinator.host.view().hosts.served.get(&volume.id) == view.hosts.served.get(&volume.id);
    assert!(serving.attach_if(name, || false).await.is_err(), "an abandoned attach continues");
    fleet.env.sleep(SECOND).await;
    assert!(is_kept(), "an abandoned attach has removed the owner record");
}
