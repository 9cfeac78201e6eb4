//! The table of targets: which runs each row needs, and how its value follows from them.

use super::account::Account;
use super::bound::Limit;
use super::cluster::{Image, Layout, WIDTH};
use super::jobs::{Job, Run};
use super::ledger::lock;
use super::profile::{DiskProfile, LinkProfile};
use crate::executor::{Executor, Limits};
use crate::run::{Failure, Report, run_one};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const LIMITS: Limits = Limits { polls: 200_000_000, time: Duration::from_secs(1800) };
/// The least amount of data, unless another is selected.
const SEGMENTS: u64 = 216;
const FULL_DISK_MIB: f64 = 16e12 / (1 << 20) as f64;

/// The conditions under which a rebuild, a drain or a new host is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// Without guests.
    Quiet,
    /// Beside light guests.
    Guests,
    /// Against a cluster with half the disks.
    Twice,
}

/// The rows to measure, and the cluster.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The disks.
    pub profiles: Vec<DiskProfile>,
    /// The links.
    pub link: LinkProfile,
    /// The jobs.
    pub jobs: Vec<Job>,
    /// Their variants.
    pub variants: Vec<Variant>,
    /// At least 6. `None`: the fewest that each job needs.
    pub hosts: Option<u64>,
    /// The disks of each host; at least 4.
    pub disks: u64,
    /// The amount of data, in segments of 16 MiB. `None`: what each job needs.
    pub segments: Option<u64>,
    /// The seed.
    pub seed: u64,
    /// Whether the events go to standard error.
    pub print: bool,
}

impl Default for Selection {
    fn default() -> Self {
        Self {
            profiles: vec![DiskProfile::NVME, DiskProfile::HDD],
            link: LinkProfile { gigabits: 25 },
            jobs: Job::ALL.map(|(job, _)| job).into(),
            variants: vec![Variant::Quiet, Variant::Guests, Variant::Twice],
            hosts: None,
            disks: 12,
            segments: None,
            seed: 1,
            print: false,
        }
    }
}

/// One line of the table.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The name of the disk profile.
    pub profile: &'static str,
    /// The name of the job.
    pub job: &'static str,
    /// Which of the job's rows it is: `quiet`, `guests`, `p99`, `twice`, or `only`.
    pub variant: &'static str,
    /// What `value` is.
    pub measure: &'static str,
    /// `None` if the run has failed.
    pub value: Option<f64>,
    /// The highest value that meets the target, or for a speed-up the lowest.
    pub target: f64,
    /// Whether the target is met.
    pub is_met: bool,
    /// The run behind the value, unless the previous row has shown it.
    pub account: Option<Account>,
    /// Why the run has failed.
    pub error: Option<String>,
}

impl Row {
    /// Whether the value is at least as good as `limit`.
    #[must_use]
    pub fn is_within(&self, limit: f64) -> bool {
        self.value.is_some_and(|value| if self.variant == "twice" { value >= limit } else { value <= limit })
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { profile, job, measure, target, .. } = self;
        write!(f, "{profile:<6}{job:<16}{measure:<42}")?;
        match self.value {
            Some(value) => write!(f, "{value:>8.2}  target {target:<5}{}", if self.is_met { "met" } else { "MISSED" }),
            None => write!(f, "FAILED {}", self.error.as_deref().unwrap_or_default()),
        }
    }
}

/// Keeps filled clusters from one call of [`measure`] to the next.
pub trait ImageStore {
    /// What was saved under this name, if anything.
    fn load(&self, name: &str) -> Option<Vec<u8>>;
    /// Saves an image, or does nothing.
    fn save(&self, name: &str, image: &[u8]);
}

/// Measures the selected rows, and passes each to `report` as soon as it is known.
pub fn measure(selection: &Selection, store: &dyn ImageStore, mut report: impl FnMut(Row)) {
    let mut images = BTreeMap::new();
    for &disk in &selection.profiles {
        let mut table = Table { selection, store, disk, images: &mut images, quiet: Vec::new(), report: &mut report };
        for (job, name) in Job::ALL.into_iter().filter(|(job, _)| selection.jobs.contains(job)) {
            if let Err(failure) = table.rows(job, name) {
                let (profile, error) = (disk.name, Some(failure.to_string()));
                let (value, account) = (None, None);
                (table.report)(Row {
                    profile,
                    job: name,
                    variant: "",
                    measure: "",
                    value,
                    target: 0.0,
                    is_met: false,
                    account,
                    error,
                });
            }
        }
    }
}

/// Runs `main` in a simulation of its own.
pub(super) fn simulate<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    seed: u64,
    print: bool,
    main: impl FnOnce(Executor) -> F,
) -> Result<T, Box<Failure>> {
    let result = Arc::new(Mutex::new(None));
    run_one(seed, print, LIMITS, |executor| {
        let (main, result) = (main(executor), Arc::clone(&result));
        async move {
            let value = main.await;
            *lock(&result) = Some(value);
            Report::default()
        }
    })?;
    Ok(lock(&result).take().expect("the run has ended"))
}

/// The rows of one disk profile.
struct Table<'a> {
    selection: &'a Selection,
    store: &'a dyn ImageStore,
    disk: DiskProfile,
    images: &'a mut BTreeMap<Layout, Arc<Image>>,
    /// The undisturbed runs, which several rows need.
    quiet: Vec<(Job, Layout, Account)>,
    report: &'a mut dyn FnMut(Row),
}

impl Table<'_> {
    fn rows(&mut self, job: Job, name: &'static str) -> Result<(), Box<Failure>> {
        let Selection { link, hosts, disks, segments, ref variants, .. } = *self.selection;
        // A host can leave only if there is a spare one, and only then do the shards of a disk go to other hosts.
        let hosts = match job {
            Job::RebuildDisk | Job::DrainDisk | Job::Pause | Job::RestartSource => hosts.unwrap_or(WIDTH),
            Job::RebuildHost | Job::DrainHost | Job::RestartTarget => hosts.unwrap_or(0).max(WIDTH + 1),
            Job::AddHost | Job::Scrub | Job::Stall => hosts.unwrap_or(WIDTH + 1),
        };
        // Where disks are the limit, the one with the most shards decides, so each needs a larger sample.
        let segments = segments.unwrap_or(match job {
            Job::RebuildHost | Job::DrainHost | Job::AddHost if self.disk.mechanics.is_some() => 4 * SEGMENTS,
            Job::RebuildDisk if self.disk.mechanics.is_some() => 2 * SEGMENTS,
            _ => SEGMENTS,
        });
        let layout = Layout { hosts, disks, segments, is_focused: job.is_of_one_disk() };
        let run = Run { job, disk: self.disk, link, has_guests: false, interrupt_every: None };
        match job {
            Job::Pause | Job::RestartSource | Job::RestartTarget => {
                let undisturbed = self.quiet(Run { job: Job::DrainDisk, ..run }, layout)?.seconds;
                let interrupt_every = Some(Duration::from_secs_f64(undisturbed / 10.0));
                let it = self.run(Run { interrupt_every, ..run }, layout)?;
                self.row(
                    name,
                    ("only", "time against an undisturbed drain"),
                    it.seconds / undisturbed,
                    0.0..=1.3,
                    Some(it),
                );
            }
            Job::Scrub => {
                let it = self.run(Run { has_guests: true, ..run }, layout)?;
                let days = it.seconds * FULL_DISK_MIB / (it.mib / (hosts * disks) as f64) / 86_400.0;
                self.row(name, ("only", "days for full 16 TB disks, beside guests"), days, 0.0..=14.0, Some(it));
            }
            Job::Stall => {
                let it = self.run(run, layout)?;
                let longest = it.guests.iter().flat_map(|guests| guests.longest).fold(0.0, f64::max) / 1e3;
                self.row(name, ("only", "longest wait of a guest, in seconds"), longest, 0.0..=1.0, Some(it));
            }
            _ => variants.iter().try_for_each(|variant| self.variant(name, *variant, run, layout))?,
        }
        Ok(())
    }

    fn variant(&mut self, name: &'static str, variant: Variant, run: Run, layout: Layout) -> Result<(), Box<Failure>> {
        match variant {
            Variant::Quiet => {
                let it = self.quiet(run, layout)?;
                self.row(name, ("quiet", "time against the bound"), it.seconds / it.bound_seconds, 0.0..=1.3, Some(it));
            }
            Variant::Guests => {
                let it = self.run(Run { has_guests: true, ..run }, layout)?;
                let p99 = it.guests.zip(it.quiet).map_or(0.0, |(during, before)| during.p99 / before.p99);
                self.row(
                    name,
                    ("guests", "the same beside guests"),
                    it.seconds / it.bound_seconds,
                    0.0..=2.0,
                    Some(it),
                );
                self.row(name, ("p99", "their p99 against the quiet one"), p99, 0.0..=2.0, None);
            }
            // One disk is the limit of its own drain.
            Variant::Twice if run.job == Job::DrainDisk => {}
            Variant::Twice => {
                let full = self.quiet(run, layout)?;
                if full.limit != Some(Limit::Links) {
                    // With as much data on each disk, so that both samples are equally uneven.
                    let segments = layout.segments / 2;
                    let half = self.run(run, Layout { disks: layout.disks / 2, segments, ..layout })?;
                    let speedup = (full.mib / full.seconds) / (half.mib / half.seconds);
                    self.row(name, ("twice", "speed with twice the disks"), speedup, 1.7..=f64::INFINITY, Some(half));
                }
            }
        }
        Ok(())
    }

    fn row(
        &mut self,
        job: &'static str,
        (variant, measure): (&'static str, &'static str),
        value: f64,
        good: RangeInclusive<f64>,
        account: Option<Account>,
    ) {
        let target = if good.end().is_finite() { *good.end() } else { *good.start() };
        let (profile, is_met) = (self.disk.name, good.contains(&value));
        (self.report)(Row { profile, job, variant, measure, value: Some(value), target, is_met, account, error: None });
    }

    fn quiet(&mut self, run: Run, layout: Layout) -> Result<Account, Box<Failure>> {
        if let Some((.., account)) = self.quiet.iter().find(|known| (known.0, known.1) == (run.job, layout)) {
            return Ok(account.clone());
        }
        let account = self.run(run, layout)?;
        self.quiet.push((run.job, layout, account.clone()));
        Ok(account)
    }

    fn image(&self, layout: Layout) -> Result<Image, Box<Failure>> {
        let (Selection { seed, print, .. }, Layout { hosts, disks, segments, is_focused }) = (self.selection, layout);
        let name = format!("{hosts}x{disks}-{segments}-{}-{seed}", if is_focused { "focused" } else { "even" });
        if let Some(image) = self.store.load(&name).and_then(|bytes| postcard::from_bytes(&bytes).ok()) {
            return Ok(image);
        }
        // With another seed, or the daemons would draw the same identifiers again when they restart.
        let image = simulate(!seed, *print, |executor| Image::create(executor, layout))?;
        self.store.save(&name, &postcard::to_vec(&image).expect("an image can be encoded"));
        Ok(image)
    }

    fn run(&mut self, run: Run, layout: Layout) -> Result<Account, Box<Failure>> {
        let Selection { seed, print, .. } = *self.selection;
        let image = match self.images.get(&layout) {
            Some(image) => Arc::clone(image),
            None => Arc::new(self.image(layout)?),
        };
        self.images.insert(layout, Arc::clone(&image));
        simulate(seed, print, |executor| async move {
            let cluster = image.start(&executor, run.disk, run.link).await;
            run.measure(&cluster).await
        })
    }
}
