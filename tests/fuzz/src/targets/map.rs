//! The maps of packs. docs/format/segment.md, "Pack".

use crate::{Dice, Outcome, Target};
use lsm_block::segment::map::{BlockMap, decode_maps, encode_maps};

/// See the module.
pub const TARGET: Target = Target { name: "map", sample, run, ..Target::PLAIN };

fn sample(dice: &mut Dice) -> Vec<u8> {
    let map = |number: u64| {
        let step = 1 + dice.roll(9);
        BlockMap::new(number, number as u32 * 100, (0..dice.roll(500) as u32).step_by(step))
    };
    let maps: Vec<BlockMap> = (1..5).map(map).collect();
    encode_maps(&maps).swap_remove(0).0
}

fn run(bytes: &[u8]) -> Outcome {
    let read = decode_maps(bytes, |_| true);
    for map in read.iter().flatten() {
        assert!(map.positions().take(64).all(|(position, packed)| map.translate(position, 1) == Some(packed)));
        assert_eq!(map.translate(u32::MAX, 2), None);
        assert_eq!(decode_maps(&encode_maps(std::slice::from_ref(map))[0].0, |_| true), Ok(vec![map.clone()]));
    }
    Outcome::of(&read)
}
