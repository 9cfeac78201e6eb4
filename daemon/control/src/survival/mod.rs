//! What survives a scenario: which volumes can be read, which wait for which devices, which lose data, and whether the metadata keeps
//! its quorum (docs/design/management.md#survival). Pure: every command that reports or risks availability asks here, so they cannot disagree.
//!
//! The answer errs on the safe side. It counts by placement group, and assumes that a volume has data in every group of its pools.

mod consent;
pub mod failed_device;
mod groups;
pub(crate) mod links;
pub(crate) mod offline;
mod quorum;
#[cfg(test)]
pub(crate) mod tests;

pub use consent::{AtRisk, check_consent, data_loss};
pub use quorum::Quorum;

use groups::{Devices, Gaps};
use links::{Links, just_returned};
use offline::offline_among;
use raft_meta::{MetaState, NodeState, Pool, Volume};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::Fate;
use xsan_cluster::maps::{answers, domain};
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::report::{Facts, NodeFacts, WaitCause};
use xsan_types::{DeviceId, NodeId, PoolId, VolumeId};

/// Failures on top of those that exist. The default is the present.
///
/// In any other scenario, failed and damaged devices count as offline: they may still be readable, but no plan should rely on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scenario {
    /// Nodes that stop and keep their disks.
    pub stopped: BTreeSet<NodeId>,
    /// Devices whose contents are gone for good.
    pub destroyed: BTreeSet<DeviceId>,
}

/// The outcome for a volume, or the worst outcome in a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// In one word.
    pub fate: Fate,
    /// Most shards of one segment that are known to be unavailable.
    pub missing: usize,
    /// How many more failure domains its data survives; `None`: not known.
    pub spare: Option<usize>,
    /// Offline devices that requests wait for.
    pub waits_for: BTreeSet<DeviceId>,
    /// How many of them must return.
    pub needed_back: usize,
    /// Offline or destroyed devices that may hold data which cannot be read from the others.
    pub relies_on: BTreeSet<DeviceId>,
    /// Every member of the journal set is unavailable.
    pub lacks_journal: bool,
    /// Too few failure domains are left to form a journal set, which every request needs (P3).
    pub lacks_domains: bool,
    /// Devices with damaged shards that could not be repaired.
    pub damaged: BTreeSet<DeviceId>,
    /// Reads are waiting for offline devices now.
    pub has_blocked_reads: bool,
}

impl Verdict {
    /// Records that some data needs one of `devices`.
    fn wait_for(&mut self, devices: BTreeSet<DeviceId>) {
        self.fate = self.fate.max(Fate::Waits);
        self.spare = Some(0);
        self.needed_back = self.needed_back.max(devices.len().min(1));
        self.relies_on.extend(&devices);
        self.waits_for.extend(devices);
    }

    /// The worse of both in every respect.
    fn and(mut self, other: &Self) -> Self {
        self.fate = self.fate.max(other.fate);
        self.missing = self.missing.max(other.missing);
        self.spare = match (self.spare, other.spare) {
            (Some(0), _) | (_, Some(0)) => Some(0),
            (one, other) => one.zip(other).map(|(one, other)| one.min(other)),
        };
        self.waits_for.extend(&other.waits_for);
        self.needed_back = self.needed_back.max(other.needed_back);
        self.relies_on.extend(&other.relies_on);
        self.lacks_journal |= other.lacks_journal;
        self.lacks_domains |= other.lacks_domains;
        self.damaged.extend(&other.damaged);
        self.has_blocked_reads |= other.has_blocked_reads;
        self
    }
}

/// The outcome of a scenario.
#[derive(Clone, Debug)]
pub struct Survival {
    /// Every volume that is not deleted, including those in the trash.
    pub volumes: BTreeMap<VolumeId, Verdict>,
    /// Every pool: the worst of its volumes, and of data that would be written to it now.
    pub pools: BTreeMap<PoolId, Verdict>,
    /// The metadata.
    pub quorum: Quorum,
    /// Pairs of running nodes that cannot exchange data.
    pub broken_links: Vec<[NodeId; 2]>,
}

impl Survival {
    /// The offline devices that a volume waits for, if some of them must return.
    pub(crate) fn needed_by(&self, volume: VolumeId) -> Option<&BTreeSet<DeviceId>> {
        self.volumes.get(&volume).filter(|verdict| verdict.needed_back > 0).map(|verdict| &verdict.waits_for)
    }
}

/// Works out what survives `scenario`.
pub fn assess(facts: &Facts, scenario: &Scenario) -> Survival {
    assess_with(facts, &Known::new(&facts.view, facts.reports()), scenario)
}

/// As [`assess`], for a caller that has `known` already.
pub(crate) fn assess_with(facts: &Facts, known: &Known<'_>, scenario: &Scenario) -> Survival {
    assess_over(facts, known, scenario, &Links::of(facts))
}

/// The present, as the status reports it. A node that sends heartbeats but no report may just be busy. It adds no redundancy, but it is
/// no proof that requests wait either.
pub(crate) fn assess_for_status(facts: &Facts, known: &Known<'_>) -> Survival {
    let (links, present) = (Links::of(facts), Scenario::default());
    let mut survival = assess_over(facts, known, &present, &links);
    let may_be_busy = |node: &NodeFacts| facts.metadata_answers && node.state == NodeState::Up && node.report.is_none();
    if !facts.nodes.iter().any(may_be_busy) {
        return survival;
    }
    let at_best = assess_among(facts, known, &present, &links, |node| runs(node, &links) || may_be_busy(node));
    let volumes = survival.volumes.values_mut().zip(at_best.volumes.values());
    for (verdict, best) in volumes.chain(survival.pools.values_mut().zip(at_best.pools.values())) {
        if verdict.fate == Fate::Waits && best.fate < Fate::Waits {
            verdict.fate = Fate::Unknown;
        }
        if best.needed_back == 0 {
            (verdict.needed_back, verdict.waits_for) = (0, BTreeSet::new());
        }
    }
    survival
}

/// A node behind a broken link runs, although it sends no report to this host.
fn runs(node: &NodeFacts, links: &Links) -> bool {
    answers(node.state) && (node.report.is_some() || links.touch(node.id))
}

fn assess_over(facts: &Facts, known: &Known<'_>, scenario: &Scenario, links: &Links) -> Survival {
    assess_among(facts, known, scenario, links, |node| runs(node, links))
}

fn assess_among(
    facts: &Facts,
    known: &Known<'_>,
    scenario: &Scenario,
    links: &Links,
    runs: impl Fn(&NodeFacts) -> bool,
) -> Survival {
    let view = &*facts.view;
    let running = facts.nodes.iter().filter(|node| runs(node) && !scenario.stopped.contains(&node.id));
    let running: BTreeSet<NodeId> = running.map(|node| node.id).collect();
    let mut voting = running.clone();
    // A failure adds entries to the log, and a replica whose disk is full stops at one of them.
    for node in facts.nodes.iter().filter(|_| !scenario.stopped.is_empty()) {
        let disk = node.reported().and_then(|report| report.system_disk.as_ref());
        if matches!(disk.and_then(|disk| disk.low_space), Some((0, _))) {
            voting.remove(&node.id);
        }
    }
    // The quorum is judged without relays, because its margin must hold when a relay fails.
    let quorum = Quorum::of(facts, &voting, links);
    let links = &links.without_bypassed(&running);
    let mut assessor = Assessor::new(facts, known, scenario, &running, links, &quorum);
    let judge = |volume: &Volume| (volume.id, with_blocked_reads(facts, scenario, volume, assessor.volume(volume)));
    let mut volumes: BTreeMap<VolumeId, Verdict> = view.live_volumes().map(judge).collect();
    let mut pools = BTreeMap::new();
    for pool in view.pools.values() {
        let mut verdict = assessor.best(|assessor, host| assessor.pool(pool, host, &Gaps::default(), &BTreeSet::new()));
        for volume in view.volumes_in(pool.id) {
            let Some(own) = volumes.get(&volume.id) else { continue };
            let spare = if offline::needs_redundancy(view, known, volume) { own.spare } else { verdict.spare };
            verdict = verdict.and(&Verdict { spare, ..own.clone() });
        }
        pools.insert(pool.id, verdict);
    }
    share_with_clones(view, known, &mut volumes);
    Survival { volumes, pools, quorum, broken_links: links.among(&running) }
}

/// A clone reads the segments of its origins, which its own owner does not check.
fn share_with_clones(view: &MetaState, known: &Known<'_>, volumes: &mut BTreeMap<VolumeId, Verdict>) {
    let has_pins = |id: &VolumeId| view.volume(*id).is_some_and(|volume| !volume.register().pins.is_empty());
    let origins = volumes.iter().filter(|(id, verdict)| verdict.fate != Fate::Readable && has_pins(id));
    let origins: Vec<(VolumeId, Verdict)> = origins.map(|(id, verdict)| (*id, verdict.clone())).collect();
    for (origin, shared) in origins {
        for clone in view.readers_of(origin).into_iter().filter_map(|clone| view.volume(clone)) {
            if known.space(clone).is_none_or(|space| space.borrowed_bytes > 0)
                && let Some(own) = volumes.get_mut(&clone.id)
            {
                *own = Verdict { lacks_journal: own.lacks_journal, ..own.clone().and(&shared) };
            }
        }
    }
}

/// A host, described by the devices that it cannot reach over its links.
type Viewpoint = BTreeSet<DeviceId>;

/// Judges the volumes of one scenario. Most volumes of a pool are in the same state, so each state is counted once.
struct Assessor<'a> {
    view: &'a MetaState,
    known: &'a Known<'a>,
    is_present: bool,
    devices: Devices,
    /// Running hosts that reach a possible leader.
    hosts: BTreeMap<NodeId, Viewpoint>,
    /// Who serves a volume now.
    servers: BTreeMap<VolumeId, NodeId>,
    counted: BTreeMap<(PoolId, Viewpoint, Gaps, BTreeSet<DeviceId>), Verdict>,
}

impl<'a> Assessor<'a> {
    fn new(
        facts: &'a Facts,
        known: &'a Known<'a>,
        scenario: &Scenario,
        running: &BTreeSet<NodeId>,
        links: &Links,
        quorum: &Quorum,
    ) -> Self {
        let view = &*facts.view;
        let all = || view.devices.values();
        let given_up = view.lost_devices.iter().chain(view.removed_devices.iter()).copied();
        // Whether a failed device can still be read is not known.
        let is_unusable = |device| facts.is_missing(device) || facts.has_failed(device);
        let offline = all().filter(|device| !running.contains(&device.node) || is_unusable(device.id));
        let devices = Devices {
            destroyed: given_up.chain(scenario.destroyed.iter().copied()).collect(),
            offline: offline.map(|device| device.id).collect(),
            unreliable: BTreeSet::new(),
            leaving: all().filter(|it| it.state == xsan_placement::DeviceState::Out).map(|it| it.id).collect(),
        };
        let viewpoint = |host: NodeId| all().filter(|device| !links.work(host, device.node)).map(|it| it.id).collect();
        let hosts =
            running.iter().filter(|host| !view.is_witness(**host) && (!quorum.holds || quorum.is_reached_by(**host)));
        let reports = facts.nodes.iter().filter_map(|node| Some((node.id, node.report.as_ref()?)));
        let servers = reports.flat_map(|(node, report)| {
            report.volumes.iter().filter(|(_, served)| served.clients > 0).map(move |(volume, _)| (*volume, node))
        });
        Self {
            view,
            known,
            is_present: *scenario == Scenario::default(),
            devices,
            hosts: hosts.map(|host| (*host, viewpoint(*host))).collect(),
            servers: servers.collect(),
            counted: BTreeMap::new(),
        }
    }

    /// The verdict of the host that is best off: a volume without guests can be opened anywhere.
    fn best(&mut self, judge: impl Fn(&mut Self, &Viewpoint) -> Verdict) -> Verdict {
        if self.hosts.is_empty() || self.hosts.values().any(BTreeSet::is_empty) {
            return judge(self, &Viewpoint::new());
        }
        let viewpoints: BTreeSet<Viewpoint> = self.hosts.values().cloned().collect();
        let verdicts = viewpoints.iter().map(|host| judge(self, host));
        verdicts.min_by_key(|verdict| (verdict.fate, verdict.missing)).unwrap_or_default()
    }

    fn volume(&mut self, volume: &Volume) -> Verdict {
        // Its guests stay on their host unless that stops.
        match self.servers.get(&volume.id).and_then(|server| self.hosts.get(server)).cloned() {
            Some(host) => self.volume_from(volume, &host),
            None => self.best(|assessor, host| assessor.volume_from(volume, host)),
        }
    }

    fn volume_from(&mut self, volume: &Volume, host: &Viewpoint) -> Verdict {
        let (view, condition) = (self.view, self.known.condition(volume));
        let mut verdict = Verdict { spare: Some(usize::MAX), ..Verdict::default() };
        let (gaps, damaged) = (Gaps::of(view, self.known, volume, &condition), self.known.damaged(volume));
        for pool in view.pools_of(volume).filter_map(|pool| view.pools.get(&pool)) {
            verdict = verdict.and(&self.pool(pool, host, &gaps, &damaged));
        }
        match &condition {
            Condition::Blank => return Verdict { spare: verdict.spare, ..Verdict::default() },
            Condition::Closed(fault) if fault.is_lost => {
                // A lost volume does not hide the redundancy of what is left of it.
                let pools = view.pools_of(volume).filter_map(|pool| view.pools.get(&pool));
                let spare = pools.filter_map(|pool| self.pool(pool, host, &Gaps::default(), &damaged).spare).min();
                verdict = Verdict { fate: Fate::Lost, spare, ..verdict };
            }
            Condition::Closed(_) => verdict.fate = verdict.fate.max(Fate::Waits),
            _ => {}
        }
        let members: BTreeSet<DeviceId> =
            volume.register().set.iter().flat_map(|set| &set.members).map(|member| member.device).collect();
        match self.seen_from(host, &BTreeSet::new()).judge_journal(&members) {
            Some(journal) => verdict.and(&journal),
            None => verdict,
        }
    }

    fn seen_from(&self, host: &Viewpoint, damaged: &BTreeSet<DeviceId>) -> Devices {
        let mut devices = self.devices.clone();
        devices.offline.extend(host);
        devices.unreliable.extend(damaged);
        if !self.is_present {
            devices.offline.append(&mut devices.unreliable);
        }
        devices
    }

    fn pool(&mut self, pool: &Pool, host: &Viewpoint, gaps: &Gaps, damaged: &BTreeSet<DeviceId>) -> Verdict {
        let key = (pool.id, host.clone(), gaps.clone(), damaged.clone());
        if let Some(verdict) = self.counted.get(&key) {
            return verdict.clone();
        }
        let view = self.view;
        let domains = view.devices.values().filter_map(|device| {
            let node = view.node(device.node)?;
            Some((device.id, domain(node, device.id, pool.failure_domain)))
        });
        let (domains, mut devices) = (domains.collect(), self.seen_from(host, damaged));
        let mut verdict = Verdict { damaged: damaged.clone(), ..groups::judge(pool, &domains, &devices, gaps) };
        if verdict.fate < Fate::Waits && !devices.unreliable.is_empty() {
            // The damaged blocks can be read only with the offline devices of their placement groups.
            let offline = devices.offline.clone();
            devices.offline.append(&mut devices.unreliable);
            let needed = &groups::judge(pool, &domains, &devices, gaps).waits_for & &offline;
            if !needed.is_empty() {
                verdict.wait_for(needed);
            }
        }
        self.counted.insert(key, verdict.clone());
        verdict
    }
}

/// Adds the blocked reads of a volume to its verdict. They prove that it needs an offline device, even if counting shards does
/// not show why.
fn with_blocked_reads(facts: &Facts, scenario: &Scenario, volume: &Volume, mut verdict: Verdict) -> Verdict {
    let view = &facts.view;
    if !facts.volume(volume.id).is_some_and(|report| report.waits_for(WaitCause::TooFewShards)) {
        return verdict;
    }
    let mut offline = offline_among(facts, view.pools_of(volume).chain(view.pools_read_by(volume)));
    offline.retain(|device| !view.is_given_up(*device));
    if offline.is_empty() {
        return verdict;
    }
    // The reads may have waited for a host that is back. Consent to a loss is required all the same.
    if scenario.destroyed.is_empty() && !just_returned(facts).is_empty() {
        verdict.fate = verdict.fate.max(Fate::Unknown);
    } else if verdict.fate < Fate::Waits {
        verdict.wait_for(&offline - &scenario.destroyed);
    }
    verdict.relies_on.extend(offline);
    Verdict { has_blocked_reads: true, ..verdict }
}
