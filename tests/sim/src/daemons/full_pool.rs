//! What must never happen in a pool that fills, however much time passes (docs/design/space.md).

use super::LIMITS;
use super::fleet::{Fleet, POOL};
use super::reserve::connect;
use super::story::Story;
use crate::executor::Dice;
use crate::model::content;
use crate::run::{Failure, Report, run_one};
use serde_json::json;
use std::ops::Range;
use std::time::Duration;
use xsan_admin::trash;
use xsan_api::DeleteVolume;
use xsan_env::Stream;
use xsan_gateway::client::Client;

const PIECE_BYTES: u64 = 256 << 10;
/// Several times the interval of the trash's check, and the time after which a write is refused.
const LONG: Duration = Duration::from_secs(60);

async fn fill(client: &mut Client<Stream>, pieces: Range<u64>) {
    for offset in pieces.map(|piece| piece * PIECE_BYTES) {
        client.write(offset, &content(offset, PIECE_BYTES, 1), 0).await.expect("it fits");
    }
    client.flush().await.expect("a flush");
}

/// Runs one scenario: a guest needs the space of one of two volumes in the trash, and then more than the pool has.
///
/// # Errors
/// The trash loses a volume without need, or a write fails although it should wait; as [`super::simulate_daemons`].
pub fn simulate_full_pool(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let fleet = Fleet::with_small_disks(&executor, &mut dice).await;
        let mut story = Story::new(&fleet, dice);
        let home = story.machine();
        let host = home.daemon().expect("it runs").host;
        let usable_bytes = fleet.status().await.pools[0].space.usable_bytes.expect("all hosts respond");
        let tenth = usable_bytes / 10 / PIECE_BYTES;
        let is_trashed = |name: &str| fleet.view().trashed_named(name).is_some();

        for (name, pieces) in [("old", 3 * tenth), ("young", 2 * tenth)] {
            fleet.make_volume(name, 1 << 30).await;
            fill(&mut connect(&fleet, &home, name).await, 0..pieces).await;
            let how = DeleteVolume { force: true, ..DeleteVolume::default() };
            trash::delete(&*host, name, how).await.expect("it goes to the trash");
            fleet.env.sleep(LONG).await;
        }
        assert!(is_trashed("old") && is_trashed("young"), "half of the pool is free");

        fleet.make_volume("vm", 1 << 30).await;
        let mut client = connect(&fleet, &home, "vm").await;
        fill(&mut client, 0..4 * tenth).await;
        story.wait_for(LONG, "the oldest volume makes room", || async { !is_trashed("old") }).await;
        fleet.env.sleep(LONG).await;
        trash::restore(&*host, "young", Default::default()).await.expect("its space was not needed");

        fleet.request(&format!("PATCH /v1/options/pool/{POOL}"), json!({ "on-full": "wait" })).await;
        let mut offset = 4 * tenth * PIECE_BYTES;
        while let Some(written) =
            fleet.env.timeout(LONG, client.write(offset, &content(offset, PIECE_BYTES, 1), 0)).await
        {
            written.expect("a write to a full pool waits");
            offset += PIECE_BYTES;
        }
        assert!(offset > 6 * tenth * PIECE_BYTES, "a write waits after {offset} bytes, although it fits");
        Report::default()
    })
}
