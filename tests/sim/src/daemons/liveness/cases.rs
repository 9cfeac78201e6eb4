//! Every single fault of three clusters, alone and with each interruption of another machine.

use crate::daemons::chassis::SystemFault;
use crate::daemons::machine::Role;
use std::fmt;
use xsan_types::Scheme;

/// One fault of one cluster. Its name is, for example, `three/cut:1-2` or `three/killed:1+restart:2`.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub(super) cluster: &'static Cluster,
    pub(super) fault: Fault,
    /// With the index of its machine.
    pub(super) interruption: Option<(Interruption, usize)>,
}

/// What happens once to a working machine during the fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interruption {
    Restart,
    /// For longer than a voter may be without a leader.
    Freeze,
    /// A restart in maintenance mode.
    Maintenance,
}

#[derive(Debug)]
pub(super) struct Cluster {
    name: &'static str,
    pub roles: &'static [Role],
    pub voters: usize,
    /// Data and parity shards. The seed chooses one; a single data shard stands for replicas.
    schemes: &'static [(u8, u8)],
}

static CLUSTERS: [Cluster; 3] = [
    Cluster { name: "witness", roles: &[Role::Host, Role::Host, Role::Witness], voters: 3, schemes: &[(1, 1)] },
    Cluster { name: "three", roles: &[Role::Host; 3], voters: 3, schemes: &[(2, 1), (1, 2)] },
    Cluster { name: "seven", roles: &[Role::Host; 7], voters: 5, schemes: &[(4, 2), (2, 1), (1, 2)] },
];

impl Cluster {
    pub(super) fn scheme(&self, choice: u64) -> Scheme {
        let scheme = match self.schemes[choice as usize % self.schemes.len()] {
            (1, parity) => Scheme::replica(1 + parity),
            (data, parity) => Scheme::rs(data, parity),
        };
        scheme.expect("a scheme")
    }
}

/// Machines are given by their index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Host(HostFault, usize),
    Disk(DiskFault, usize),
    System(SystemFault, usize),
    Link(LinkFault, usize, usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum HostFault {
    /// Its connections are closed, and new ones are refused.
    Killed,
    Frozen,
    /// It keeps running without any link.
    Isolated,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum DiskFault {
    Dead,
    Hung,
    /// Its writes hang, and its reads do not, as on a thin disk without backing space.
    Thin,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LinkFault {
    Cut,
    Flapping,
    /// Only small packets pass.
    Mtu,
    /// The packets of the first machine are lost.
    OneWay,
    /// The connections that the first machine makes are blocked.
    Firewall,
}

impl Case {
    /// All cases, from the smallest cluster on.
    pub fn all() -> impl Iterator<Item = Self> {
        let singles = || {
            let of = |cluster: &'static Cluster| {
                faults(cluster.roles.len()).into_iter().map(move |fault| Self { cluster, fault, interruption: None })
            };
            CLUSTERS.iter().flat_map(of)
        };
        singles().chain(singles().flat_map(Self::pairs))
    }

    fn pairs(self) -> impl Iterator<Item = Self> {
        let is_working = move |machine: &usize| match self.fault {
            Fault::Host(_, at) | Fault::Disk(_, at) | Fault::System(_, at) => at != *machine,
            Fault::Link(..) => true,
        };
        (0..self.cluster.roles.len()).filter(is_working).flat_map(move |machine| {
            [Interruption::Restart, Interruption::Freeze, Interruption::Maintenance]
                .map(|interruption| Self { interruption: Some((interruption, machine)), ..self })
        })
    }

    /// The cases whose names contain `text`. It selects pairs if it has a `+`, and then each side of that matches by itself.
    pub fn matching(text: &str) -> impl Iterator<Item = Self> {
        Self::all().filter(move |case| {
            let name = case.to_string();
            name.split('+').count() == text.split('+').count()
                && name.split('+').zip(text.split('+')).all(|(name, text)| name.contains(text))
        })
    }
}

fn faults(machines: usize) -> Vec<Fault> {
    let mut faults = Vec::new();
    for one in 0..machines {
        faults.extend([HostFault::Killed, HostFault::Frozen, HostFault::Isolated].map(|it| Fault::Host(it, one)));
        faults.extend([DiskFault::Dead, DiskFault::Hung, DiskFault::Thin].map(|it| Fault::Disk(it, one)));
        faults.extend([SystemFault::Full, SystemFault::AllFails, SystemFault::Hangs].map(|it| Fault::System(it, one)));
        for other in (0..machines).filter(|other| *other != one) {
            let link = |fault| Fault::Link(fault, one, other);
            faults.extend([LinkFault::OneWay, LinkFault::Firewall].map(link));
            if one < other {
                faults.extend([LinkFault::Cut, LinkFault::Flapping, LinkFault::Mtu].map(link));
            }
        }
    }
    faults
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            Fault::Host(fault, at) => format!("{fault:?}:{}", at + 1),
            Fault::Disk(fault, at) => format!("{fault:?}:{}", at + 1),
            Fault::System(fault, at) => format!("system-{fault:?}:{}", at + 1),
            Fault::Link(fault, one, other) => format!("{fault:?}:{}-{}", one + 1, other + 1),
        };
        let then = self.interruption.map_or_default(|(interruption, at)| format!("+{interruption:?}:{}", at + 1));
        write!(f, "{}/{}", self.cluster.name, (fault + &then).to_lowercase())
    }
}
