//! The features of a run of complete daemons. Each is drawn independently, unless it conflicts with another.

use crate::canary::Canary;
use crate::executor::Dice;
use crate::run::Options;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// A property of the cluster, a workload or a group of faults. README.md describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// More fails than the pool tolerates.
    Beyond,
    /// The pool is 70 to 90 % full.
    Space,
    /// The pool is filled up to its rebuild reserve.
    Reserve,
    /// Disks fail for a while.
    Passing,
    /// The cluster is two hosts and a witness.
    Witness,
    /// One of a host's two disks stalls.
    Stalls,
    /// The pool changes its device classes.
    Classes,
    /// A mapped device meets outages and fences.
    Mapped,
    /// A program repeats its requests.
    Automation,
    /// Snapshot and backup schedules run while a clock jumps.
    Snapshots,
    /// Hosts and disks are lost and rebuilt.
    Rebuilds,
    /// Volumes are encrypted.
    Encrypt,
    /// Compression is switched on and off.
    Compress,
    /// Volumes change their pool.
    Homes,
    /// Volumes change their worker.
    Workers,
    /// Some guests belong to a tenant, and read in bursts.
    Tenants,
    /// Volumes are still being restored.
    Sources,
}

use Feature::{
    Automation, Beyond, Classes, Compress, Encrypt, Homes, Mapped, Passing, Rebuilds, Reserve, Snapshots, Sources,
    Space, Stalls, Tenants, Witness, Workers,
};

/// Each feature is drawn so many times in a thousand, in this order.
const CHANCES: [(Feature, u64); 17] = [
    (Beyond, 0),
    (Space, 65),
    (Reserve, 65),
    (Passing, 80),
    (Witness, 200),
    (Stalls, 180),
    (Classes, 150),
    (Mapped, 150),
    (Automation, 120),
    (Snapshots, 100),
    (Rebuilds, 600),
    (Encrypt, 300),
    (Compress, 300),
    (Homes, 250),
    (Workers, 333),
    (Tenants, 250),
    (Sources, 200),
];

impl Feature {
    fn all() -> impl Iterator<Item = Self> {
        CHANCES.into_iter().map(|(feature, _)| feature)
    }

    /// Why two different features cannot be in one run.
    fn conflict(self, other: Self) -> Option<&'static str> {
        match (self.min(other), self.max(other)) {
            (_, Workers) | (Beyond, Witness | Classes) | (Space | Reserve, Encrypt | Tenants) => None,
            (Beyond, _) => Some("disasters have their own volumes and faults"),
            (Space | Reserve, _) => Some("a full pool accounts for all data on its own disks"),
            (Passing, Stalls | Classes | Automation | Snapshots | Rebuilds) => {
                Some("passing faults replace the faults that the other accompanies")
            }
            (Witness, Rebuilds) => Some("two hosts leave no host to rebuild on"),
            (Stalls, Rebuilds) => Some("each ends the run with a lost disk"),
            _ => None,
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A set of features. Its text is their names with commas, or `none`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(u32);

impl Features {
    /// Whether it contains `feature`.
    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self.0 >> feature as u32 & 1 == 1
    }

    /// The same with `feature`.
    #[must_use]
    pub fn with(self, feature: Feature) -> Self {
        Self(self.0 | 1 << feature as u32)
    }

    /// The same with those that `options` ask for.
    #[must_use]
    pub fn with_options(self, options: Options) -> Self {
        let Options { beyond, snapshots, encrypt, compress, homes, canary, .. } = options;
        let asked = [
            (Beyond, beyond || canary.is_beyond()),
            (Snapshots, snapshots),
            (Encrypt, encrypt),
            (Compress, compress),
            (Homes, homes),
        ];
        asked.into_iter().filter(|(_, is_asked)| *is_asked).fold(self, |set, (feature, _)| set.with(feature))
    }

    /// The same with those that `seed` draws. A run that breaks a rule on purpose draws none.
    #[must_use]
    pub fn with_drawn(self, seed: u64, canary: Canary) -> Self {
        // Other dice than those of the run, so that naming the drawn features repeats it.
        let mut dice = Dice::new(!seed);
        let drawn = CHANCES.into_iter().filter(|(_, chance)| canary == Canary::Off && dice.chance(*chance));
        drawn.fold(self, |set, (feature, _)| set.with(feature).checked().unwrap_or(set))
    }

    /// The same set.
    ///
    /// # Errors
    /// Which of its features conflict, and why.
    pub fn checked(self) -> Result<Self, String> {
        // Each of the two has its own cluster for disasters.
        if [Beyond, Witness, Classes].iter().all(|feature| self.has(*feature)) {
            return Err("beyond runs with either witness or classes".to_owned());
        }
        let conflict = self.pairs().find_map(|(one, other)| Some((one, other, one.conflict(other)?)));
        conflict.map_or(Ok(self), |(one, other, why)| Err(format!("{one} cannot run with {other}: {why}")))
    }

    fn iter(self) -> impl Iterator<Item = Feature> {
        Feature::all().filter(move |feature| self.has(*feature))
    }

    fn pairs(self) -> impl Iterator<Item = (Feature, Feature)> {
        self.iter().flat_map(move |one| self.iter().filter(move |other| one < *other).map(move |other| (one, other)))
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.iter().map(|feature| feature.to_string()).collect();
        f.write_str(&if names.is_empty() { "none".to_owned() } else { names.join(",") })
    }
}

impl FromStr for Features {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split(',').filter(|_| text != "none").try_fold(Self::default(), |set, name| {
            let feature = Feature::all().find(|feature| feature.to_string() == name);
            let unknown = || format!("unknown feature `{name}`; use `none`, or some of {}", Self(u32::MAX));
            feature.map(|feature| set.with(feature)).ok_or_else(unknown)
        })
    }
}

/// How many runs had each feature, and each pair of features. It prints as a table.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<(Feature, Feature), u64>);

impl Coverage {
    /// Counts a run.
    pub fn add(&mut self, features: Features) {
        for pair in features.pairs().chain(features.iter().map(|feature| (feature, feature))) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    /// Disasters are never drawn, so they count only if they were asked for.
    fn features(&self) -> Features {
        let all = Feature::all().filter(|it| *it != Beyond || self.0.contains_key(&(Beyond, Beyond)));
        all.fold(Features::default(), Features::with)
    }

    fn possible(&self) -> impl Iterator<Item = (Feature, Feature)> {
        self.features().pairs().filter(|(one, other)| one.conflict(*other).is_none())
    }

    /// The pairs that can run together, and have not.
    #[must_use]
    pub fn missing(&self) -> Vec<(Feature, Feature)> {
        self.possible().filter(|pair| !self.0.contains_key(pair)).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (features, possible) = (self.features(), self.possible().count());
        write!(f, "{:10}", "")?;
        features.iter().try_for_each(|column| write!(f, " {column:>5.5}"))?;
        for row in features.iter() {
            write!(f, "\n{row:10}")?;
            for column in features.iter().filter(|column| *column <= row) {
                match column.conflict(row).filter(|_| column != row) {
                    Some(_) => write!(f, " {:>5}", "-")?,
                    None => write!(f, " {:>5}", self.0.get(&(column, row)).unwrap_or(&0))?,
                }
            }
        }
        write!(f, "\n{} of {possible} pairs of features ran (-: cannot run together)", possible - self.missing().len())
    }
}
