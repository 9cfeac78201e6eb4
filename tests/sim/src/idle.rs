//! Volumes that nobody serves: somebody comes, reads, writes and goes. What they have in between is up to the cluster.

use crate::executor::Dice;
use crate::gateway::Gateway;
use crate::ordeal::write_some;
use crate::planner::Planner;
use crate::volume::TestVolume;
use crate::world::World;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time after which every idle volume must have been opened and read, with as many hosts away as the schemes tolerate.
const READ_MAX: Duration = Duration::from_secs(30);

/// A guest comes by, in the newest gateway's process, and may end with it anywhere.
pub(crate) fn visit_soon(world: &Arc<World>, volume: &Arc<TestVolume>, dice: &mut Dice) {
    let Some(gateway) = world.newest_gateway() else { return };
    let (world, volume, mut dice) = (Arc::clone(world), Arc::clone(volume), Dice::new(dice.word()));
    let here = Arc::clone(&gateway);
    drop(gateway.env.spawn("visit", async move {
        here.env.sleep(Duration::from_micros(dice.skewed(2_000_000))).await;
        visit(&world, &here, &volume, Some(&mut dice)).await;
    }));
}

/// Opens a volume, compares all of it, writes if there are dice for it, and lets it go. `false`: it was not opened.
async fn visit(world: &World, gateway: &Gateway, volume: &TestVolume, dice: Option<&mut Dice>) -> bool {
    // One after the other: what is compared must not change meanwhile.
    let Some(_here) = Visit::begin(volume) else { return true };
    let Some(attached) = world.open(gateway, volume).await else { return false };
    let mut leaves_in_order = true;
    if let Some(dice) = dice {
        let written = write_some(world, dice, volume, &attached.volume).await;
        leaves_in_order = dice.chance(700);
        world
            .executor
            .note(|| format!("{} is written to ({written:?}); let go in order: {leaves_in_order}", volume.name));
    }
    if !leaves_in_order {
        attached.volume.abandon();
        drop(gateway.manager.evict(volume.id));
        return true;
    }
    let began = volume.model().flushing();
    match gateway.manager.detach(volume.id).await {
        Ok(()) => volume.model().flushed(began),
        Err(error) => world.executor.note(|| format!("{} is not handed over: {error}", volume.name)),
    }
    true
}

/// Ends with its task, wherever that ends.
struct Visit<'a>(&'a TestVolume);

impl<'a> Visit<'a> {
    fn begin(volume: &'a TestVolume) -> Option<Self> {
        let begun = volume.guests.compare_exchange(0, 1, Ordering::Relaxed, Ordering::Relaxed);
        // Not `then_some`: one that is made in vain would end the visit that goes on.
        begun.is_ok().then(|| Self(volume))
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        self.0.guests.store(0, Ordering::Relaxed);
    }
}

impl Planner {
    pub(crate) fn visit_some(&mut self) {
        for _ in 0..self.dice.between(1, 4).min(self.world.idle.len() as u64) {
            let volume = self.dice.below(self.world.idle.len() as u64) as usize;
            visit_soon(&self.world, &self.world.idle[volume], &mut self.dice);
        }
    }

    /// Whether every idle volume can be read in time; the run fails if not.
    pub(crate) async fn read_idle(&mut self, when: &str) -> bool {
        let Some(gateway) = self.world.newest_gateway() else { return true };
        let world = &self.world;
        let visits = world.idle.iter().map(|volume| async {
            let read = world.env.timeout(READ_MAX, visit(world, &gateway, volume, None)).await;
            (read != Some(true)).then(|| volume.name.clone())
        });
        let unread: Vec<String> = join_all(visits).await.into_iter().flatten().collect();
        if !unread.is_empty() {
            world.missing(format!("{unread:?} cannot be read within {READ_MAX:?} {when}"));
        }
        unread.is_empty()
    }
}
