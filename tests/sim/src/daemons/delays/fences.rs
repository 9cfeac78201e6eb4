//! A fence of named clients that respond, or whose host is cut off (docs/design/ownership.md#the-command).

use super::{BYTES, SECOND, followers};
use crate::daemons::story::Story;
use serde_json::{Value, json};

impl Story {
    /// After the command, the writer never changes the volume again, and a reader that its host can tell reads no more.
    pub(super) async fn node_is_fenced(&mut self, is_cut: bool) {
        let (fleet, hosts) = (&*self.fleet, followers(&self.fleet));
        let [old, new] = &[0, 1].map(|at| hosts[at].daemon().expect("it runs"));
        let name = &format!("fenced{}", self.dice.word());
        fleet.make_volume(name, BYTES as u64).await;
        let mut writer = old.open_as("process:old:1:1:1", name).await.expect("it opens");
        writer.write(0, &[1; BYTES], 0).await.expect("a write");
        let mut reader = old.open_as("process:old:1:2:1", &format!("{name}#read-only")).await.expect("it opens");
        if is_cut {
            fleet.cables.cut(&hosts[0].address());
        }
        let node = fleet.view().node(hosts[0].node()).expect("it exists").name.clone();
        let route = format!("POST /v1/volumes/{name}/fence?node={node}");
        new.call::<Value>(&route, &json!({})).await.expect("the fence succeeds");
        assert!(is_cut || reader.read(0, BYTES as u64).await.is_err(), "a fenced client reads");
        let mut successor = new.open_as("process:new:1:1:1", name).await.expect("it opens");
        successor.write(0, &[3; BYTES], 0).await.expect("the successor writes");
        fleet.cables.repair();
        assert!(writer.write(0, &[2; BYTES], 0).await.is_err(), "a fenced client writes");
        fleet.env.sleep(10 * SECOND).await;
        let mut writer = old.open_as("process:old:1:1:1", name).await.expect("it gets an answer");
        assert!(writer.write(0, &[2; BYTES], 0).await.is_err(), "a fenced client writes after a reconnect");
        assert!(successor.read(0, BYTES as u64).await.expect("a read") == [3; BYTES], "the successor has lost data");
        successor.disconnect().await.expect("it leaves");
        self.all_is_whole("after a named fence").await;
    }
}
