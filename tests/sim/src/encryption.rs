//! All volumes are encrypted, from the start or from some moment among the faults (docs/design/security.md#encryption).

use crate::executor::Dice;
use crate::world::World;
use lsm_block::{Encryption, Keys, VolumeKey};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use xsan_types::VolumeId;

/// How long the conversion may take once the faults have stopped.
const CONVERSION_MAX: Duration = Duration::from_secs(300);

/// The keys of all gateways. Each volume has its own.
pub struct SimKeys {
    from_start: bool,
    is_enabled: AtomicBool,
}

impl SimKeys {
    /// One seed in three never has plain data.
    #[must_use]
    pub fn new(mut dice: Dice) -> Arc<Self> {
        let from_start = dice.chance(333);
        Arc::new(Self { from_start, is_enabled: from_start.into() })
    }
}

impl Keys for SimKeys {
    fn encryption(&self, _volume: VolumeId) -> Encryption {
        match (self.from_start, self.is_enabled.load(Ordering::Relaxed)) {
            (true, _) => Encryption::Strict,
            (false, true) => Encryption::On,
            (false, false) => Encryption::Off,
        }
    }

    fn key(&self, volume: VolumeId) -> Option<VolumeKey> {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&volume.0.to_le_bytes());
        Some(VolumeKey::new(&bytes))
    }
}

/// Enables encryption for the volumes that are being served. Later owners find it enabled.
pub async fn run(world: Arc<World>, keys: Arc<SimKeys>, mut dice: Dice) {
    world.env.sleep(Duration::from_micros(dice.skewed(10_000_000))).await;
    world.executor.note(|| "volumes are encrypted".to_owned());
    keys.is_enabled.store(true, Ordering::Relaxed);
    world.volumes.iter().filter_map(|volume| world.engine(volume)).for_each(|engine| engine.refresh_encryption());
}

/// Waits until no volume has plain data of its own. A pool that is short of space may postpone that for ever.
pub async fn check_converted(world: &World) {
    let Some(keys) = &world.keys else { return };
    keys.is_enabled.store(true, Ordering::Relaxed);
    let until = world.env.now().after(CONVERSION_MAX);
    for volume in &world.volumes {
        let Some(engine) = world.engine(volume) else { continue };
        engine.refresh_encryption();
        let lacks_space = || engine.status().fetch_waits.is_some_and(|why| why.contains("free space"));
        while engine.encryption().is_converting && !lacks_space() {
            if world.env.now() > until {
                return world.missing(format!("{} is not converted: {:?}", volume.name, engine.encryption()));
            }
            world.env.sleep(Duration::from_secs(2)).await;
        }
    }
}
