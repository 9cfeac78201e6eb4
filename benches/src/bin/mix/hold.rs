//! Holds the feature version across other steps and failures, and finalizes. All daemons run one release, so the version stays.

use crate::world::World;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;
use xsan_types::Random;

const NAME: &str = "operator";
/// One in so many of the operator's steps is preceded by a change.
const CHANGE_EVERY: u64 = 5;

pub struct Hold {
    random: Random,
    is_held: bool,
}

impl Hold {
    pub fn new(random: Random) -> Self {
        Self { random, is_held: false }
    }

    /// Sometimes sets or ends the hold. It checks the state before and after, because the steps in between must not change it.
    pub fn step(&mut self, world: &World) -> Result<()> {
        if !self.random.one_in(CHANGE_EVERY) {
            return Ok(());
        }
        self.check(world)?;
        let (step, words) = match self.is_held {
            true => ("finalize", "cluster upgrade finalize --yes"),
            false => ("hold", "cluster upgrade hold"),
        };
        let host = self.random.index(world.hosts);
        // Finalizing needs a report from every host, which a slow one may send late.
        world.wait_for("all hosts to respond", || match world.xsan(NAME, host, words).run() {
            Err(error) if error.to_string().contains("are not responding") => Ok(Some(error.to_string())),
            outcome => outcome.map(|_| None),
        })?;
        self.is_held = !self.is_held;
        world.count(step);
        self.check(world)
    }

    fn check(&mut self, world: &World) -> Result<()> {
        let host = self.random.index(world.hosts);
        let shown = world.xsan("", host, "cluster upgrade").run()?.json();
        let health = world.xsan("", host, "health").answer()?.json();
        let is_reported = items(&health).iter().any(|problem| problem["code"] == "UPGRADE_HELD");
        let is_complete = shown["state"] == "complete" || shown["state"] == "unknown";
        if shown["held"] != self.is_held || is_reported != self.is_held || !is_complete {
            return Err(format!("expected held = {}, but n{host} shows {shown} and {health}", self.is_held).into());
        }
        Ok(())
    }
}
