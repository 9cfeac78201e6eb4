//! Which faults a run is made of. Each run leaves some kinds out and has others often. Three of one kind in a row
//! hardly ever come from a mix of all ("Swarm Testing", ISSTA 2012).

use crate::executor::Dice;

/// A kind of fault, or of something that people do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The gateway's process ends.
    GatewayCrash,
    /// Another gateway takes over while the first one serves on.
    SecondGateway,
    /// Volumes are handed over in order.
    HandOver,
    /// A volume gets another size.
    Resize,
    /// A volume is made, used and deleted.
    ShortLivedVolume,
    /// Idle volumes are opened, written to, and let go.
    Visit,
    /// A host's data moves to the others, or comes back.
    Drain,
    /// A gateway does not reach some of the others.
    Partition,
    /// A node crashes, or its host loses power.
    LostNode,
    /// All come back, and have time to heal.
    Heal,
    /// All processes crash.
    AllCrash,
    /// All hosts lose power.
    Blackout,
    /// Replicas of the metadata end, or do not hear each other.
    Metadata,
    /// A disk does not answer for a while.
    DiskStall,
    /// A disk has no space for a while.
    DiskFull,
    /// A request to a disk fails.
    DiskError,
    /// An empty host takes the place of one.
    HostLost,
    /// Data rots, or a disk lies.
    Rot,
    /// The network gets better or worse.
    Weather,
    /// Who takes over meets one member of a journal before the others.
    OneMember,
    /// Power is lost behind an owner that flushes later, then a disk.
    LateFlush,
}

/// How often each kind comes in an average run.
const USUAL: [(Fault, u64); 21] = [
    (Fault::GatewayCrash, 20),
    (Fault::SecondGateway, 8),
    (Fault::HandOver, 4),
    (Fault::Resize, 3),
    (Fault::ShortLivedVolume, 3),
    (Fault::Drain, 4),
    (Fault::Partition, 4),
    (Fault::LostNode, 14),
    (Fault::Heal, 8),
    (Fault::AllCrash, 6),
    (Fault::Blackout, 9),
    (Fault::Metadata, 4),
    (Fault::DiskStall, 6),
    (Fault::DiskFull, 4),
    (Fault::DiskError, 3),
    (Fault::HostLost, 1),
    (Fault::Rot, 3),
    (Fault::Weather, 4),
    (Fault::OneMember, 6),
    (Fault::LateFlush, 4),
    (Fault::Visit, 6),
];

/// The faults of one run, with their weights.
pub struct Mix(Vec<(Fault, u64)>);

impl Mix {
    /// Half of the runs have the usual mix; in the others each kind is left out, usual or frequent.
    #[must_use]
    pub fn draw_weights(dice: &mut Dice) -> Self {
        let is_usual = dice.chance(500);
        let weigh =
            |(fault, weight)| (fault, if is_usual { weight } else { weight * [0, 1, 5][dice.below(3) as usize] });
        Self(USUAL.into_iter().map(weigh).collect())
    }

    /// The same, with one of them as often as all others together.
    #[must_use]
    pub fn with_often(mut self, often: Option<Fault>) -> Self {
        let all = self.0.iter().map(|(_, weight)| weight).sum::<u64>().max(1);
        self.0.extend(often.map(|fault| (fault, all)));
        self
    }

    /// The next one.
    pub fn draw(&self, dice: &mut Dice) -> Fault {
        let mut left = dice.below(self.0.iter().map(|(_, weight)| weight).sum());
        for &(fault, weight) in &self.0 {
            if left < weight {
                return fault;
            }
            left -= weight;
        }
        // Every kind was left out.
        Fault::GatewayCrash
    }
}
