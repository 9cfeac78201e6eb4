//! Makes the metadata of the recovered cluster from the newest that has survived.

use super::histories::{Histories, History};
use super::node_name as name;
use super::survey::{Metadata, Survey};
use super::verdict::{Evidence, Newer, Verdict, is_at_risk};
use crate::command::Command;
use crate::format::{GIVE_UP_SINCE, NUMBER_MAX, SAFEGUARDS_SINCE};
use crate::hosts::Authority;
use crate::raft::{Machine, ReplicaId};
use crate::records::Table;
use crate::state::{MetaState, NodeState, Volume};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{DeviceId, Generation, NodeId, VolumeId};

/// Generations, epochs and volume ids that are skipped when hosts that were not surveyed may have used some.
const SKIPPED: u64 = 1 << 20;
/// The same for the ids of nodes and pools.
const SKIPPED_IDS: u32 = 1 << 10;

/// Why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// More surveys may change that.
    #[error("no host has reported any metadata yet")]
    NoMetadata,
    /// These nodes have neither reported nor been left out.
    #[error("waiting for {}", .0.join(", "))]
    Waiting(Vec<String>),
    /// Recovery is not needed.
    #[error(
        "the cluster still has quorum: the metadata replicas of {} are intact. Start the daemon on those hosts, \
         and replace lost hosts with `xsan node join --replace`",
        .0.join(", ")
    )]
    HasQuorum(Vec<String>),
    /// A name that was to be left out.
    #[error("--without {0}: the cluster has no node with that name")]
    UnknownNode(String),
    /// A node that was to be left out.
    #[error("--without {0}: that node is taking part in the recovery")]
    TakesPart(String),
    /// The first survey is of no current node.
    #[error("this host is not a member of the cluster; run the command on a member")]
    NoMember,
    /// The operator has not chosen one of these histories.
    #[error("the metadata has diverged, and only one history can be kept")]
    Diverged(Vec<History>),
    /// The operator has chosen a history, but there is only one.
    #[error("--keep-history-of {0}: the hosts have only one history; run the command without this option")]
    OneHistory(String),
    /// Damage that no checksum has found.
    #[error("the recovered metadata would be inconsistent: {0}")]
    Inconsistent(String),
}

/// What a recovery will do, for the operator.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The node that has the newest metadata.
    pub source: String,
    /// Whether that is its intact replica. Otherwise it is a copy.
    pub source_is_replica: bool,
    /// Index of its last log entry.
    pub source_index: u64,
    /// Nodes of the recovered cluster.
    pub members: Vec<String>,
    /// Nodes that are fenced.
    pub left_out: Vec<String>,
    /// The devices of those nodes, which are given up.
    pub given_up_devices: BTreeSet<DeviceId>,
    /// The volumes that may lose data with them, or because of a discarded history.
    pub volumes_at_risk: Vec<String>,
    /// Devices that were not surveyed, or only as an older copy, each with its node.
    pub missing_devices: BTreeMap<DeviceId, String>,
    /// All volumes.
    pub volumes: Vec<VolumeSummary>,
    /// Volumes that have data on the disks and are not in the metadata. That data is kept.
    pub unknown_volumes: BTreeSet<VolumeId>,
    /// The notification targets that must be added again, because a copy lacks their secrets.
    pub lost_targets: Vec<String>,
    /// After a divergence, the histories that are not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discarded: Option<Vec<History>>,
}

/// What becomes of one volume.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeSummary {
    /// Its name.
    pub name: String,
    /// What is known of it.
    pub state: Verdict,
    /// Why it is suspect.
    pub reason: Option<String>,
}

/// A recovery that has not been carried out.
#[derive(Clone, Debug)]
pub struct Plan {
    /// For the operator.
    pub summary: Summary,
    /// Names and addresses of the nodes that are left out.
    pub left_out: Vec<(String, String)>,
    state: MetaState,
    /// The coordinator first.
    members: Vec<(ReplicaId, NodeId)>,
}

impl Plan {
    /// The first snapshot of the new Raft group, under a new certificate authority. The coordinator is its only voter; it
    /// promotes the others when they run.
    pub fn machine(&self, authority: Authority) -> Machine {
        let mut state = self.state.clone();
        state.hosts.authority = Some(authority);
        Machine::first(state, &self.members)
    }
}

/// Plans a recovery. The first survey is the coordinator's, and no node has two. `without` names the nodes that will not report.
/// If the metadata has diverged, it continues the history of the node `keep`.
///
/// # Errors
/// [`Refusal`].
pub fn plan_keeping(all: &[Survey], without: &[String], keep: Option<&str>, now_millis: u64) -> Result<Plan, Refusal> {
    let histories = Histories::of(all);
    let choice = histories.as_ref().zip(keep).and_then(|(histories, node)| histories.keep(node));
    let kept = choice.as_ref().map(|choice| choice.filter(all));
    let surveys = kept.as_deref().unwrap_or(all);
    let sources = surveys.iter().filter_map(|survey| Some((survey.node, survey.metadata.as_ref()?)));
    let ((origin, source), _) = Metadata::newest(sources.rev(), |source| source.1).ok_or(Refusal::NoMetadata)?;
    let old = &source.state;
    let left_out = left_out(old, surveys, without)?;
    match (&histories, keep) {
        (Some(histories), _) if choice.is_none() => return Err(Refusal::Diverged(histories.describe())),
        (Some(_), _) => {}
        (None, Some(node)) => return Err(Refusal::OneHistory(node.to_owned())),
        (None, None) => refuse_quorum(source, surveys)?,
    }
    let members: Vec<&Survey> = surveys.iter().filter(|survey| old.hosts.nodes.contains_key(&survey.node)).collect();
    if members.first().map(|first| first.node) != surveys.first().map(|first| first.node) {
        return Err(Refusal::NoMember);
    }
    let evidence = Evidence::new(old, surveys);
    let is_outdated = evidence.is_outdated() || (choice.is_none() && source.is_behind(surveys));
    let is_complete = evidence.unseen.is_empty() && !is_outdated;
    let mut state = old.clone();
    state.version = state.version.max(SAFEGUARDS_SINCE);
    let replicas = surveys.iter().filter_map(|survey| survey.metadata.as_ref()).filter(|it| it.replica().is_some());
    if let Some(newest) = replicas.max_by_key(|replica| replica.rank()) {
        crate::copy::restore_secrets(&mut state, &newest.state);
    }
    // An earlier attempt may have left out a host that takes part now.
    let current = surveys
        .iter()
        .flat_map(|survey| &survey.stamps)
        .filter(|(device, stamp)| **stamp >= old.witnessed_stamp(**device));
    current.for_each(|(device, _)| state.readmit(*device));
    if let Some(choice) = &choice {
        choice.discard_disks(&mut state, &left_out);
        choice.discard_writes(&mut state);
    }
    // The new group counts its terms from the beginning. The cold tier may lack objects that this metadata needs, so it is scrubbed.
    state.records.retain(|key, _| !matches!(key.table, Table::Terms | Table::Takes | Table::ColdScrub));
    renew_members(&mut state, all, &members, &left_out, now_millis);
    raise_counters(&mut state, &evidence, surveys, is_complete).ok_or_else(exhausted)?;
    let mut volumes = Vec::new();
    for volume in old.live_volumes() {
        let newer = evidence.newer(volume);
        let newest = volume.register().generation.max(evidence.generation(volume.id));
        let generation = newest.0.checked_add(if is_complete { 1 } else { SKIPPED });
        let generation = Generation(generation.filter(|next| *next <= NUMBER_MAX).ok_or_else(exhausted)?);
        let doubt = doubt(old, &evidence, volume, &newer, is_outdated);
        volumes.push(recover_volume(&mut state, volume, generation, newer, doubt));
    }
    let given_up_devices = mark_lost(&mut state, &left_out, &evidence.missing)?;
    let at_risk = state.live_volumes().filter(|volume| {
        (!given_up_devices.is_empty() && is_at_risk(&state, volume, &evidence.missing))
            || choice.as_ref().is_some_and(|choice| choice.volumes_at_risk.contains(&volume.name.to_string()))
    });
    let volumes_at_risk = at_risk.map(|volume| volume.name.to_string()).collect();
    state.check().map_err(|rule| Refusal::Inconsistent(rule.to_string()))?;
    let owner = |device: &DeviceId| name(old, old.devices[device].node);
    let address = |node: &NodeId| old.hosts.nodes.get(node).map(|record| record.address.clone()).unwrap_or_default();
    let summary = Summary {
        source: name(old, origin),
        source_is_replica: source.replica().is_some(),
        source_index: source.index,
        members: members.iter().map(|survey| name(old, survey.node)).collect(),
        left_out: left_out.iter().map(|node| name(old, *node)).collect(),
        given_up_devices,
        volumes_at_risk,
        missing_devices: evidence.missing.iter().map(|device| (*device, owner(device))).collect(),
        volumes,
        unknown_volumes: evidence.all().map(|(id, _)| id).filter(|id| !old.is_known(*id)).collect(),
        lost_targets: crate::copy::lost_targets(&state).map(str::to_owned).collect(),
        discarded: choice.map(|choice| choice.discarded),
    };
    Ok(Plan {
        summary,
        left_out: left_out.iter().map(|node| (name(old, *node), address(node))).collect(),
        state,
        members: members.iter().map(|survey| (ReplicaId(survey.replica), survey.node)).collect(),
    })
}

/// Marks the missing devices of the left-out nodes as lost (docs/design/disks.md#giving-up).
/// An older cluster could not accept them again afterwards.
fn mark_lost(
    state: &mut MetaState,
    left_out: &[NodeId],
    missing: &BTreeSet<DeviceId>,
) -> Result<BTreeSet<DeviceId>, Refusal> {
    let devices = left_out.iter().flat_map(|node| state.devices_of(*node)).map(|device| device.id);
    let devices: BTreeSet<DeviceId> =
        devices.filter(|device| missing.contains(device) && state.version >= GIVE_UP_SINCE).collect();
    for &device in &devices {
        state.apply(&Command::LoseDevice { device }).map_err(|error| Refusal::Inconsistent(error.to_string()))?;
    }
    Ok(devices)
}

fn exhausted() -> Refusal {
    Refusal::Inconsistent("an id or a generation is out of range".to_owned())
}

fn refuse_quorum(source: &Metadata, surveys: &[Survey]) -> Result<(), Refusal> {
    // An interrupted recovery leaves a voter of the new group beside hosts that it has fenced. That must be repeatable.
    let recoveries = |survey: &Survey| survey.metadata.as_ref().map_or(0, |metadata| metadata.state.recoveries());
    if surveys.iter().any(|survey| recoveries(survey) != source.state.recoveries()) {
        return Ok(());
    }
    let votes = |survey: &&Survey| {
        survey.metadata.as_ref().and_then(Metadata::replica).is_some_and(|replica| source.voters().contains(&replica))
    };
    let intact: Vec<String> = surveys.iter().filter(votes).map(|survey| name(&source.state, survey.node)).collect();
    // Voters that were restored from images are intact, but none of them may be elected.
    let may_lead = |survey: &Survey| survey.metadata.as_ref().is_some_and(|metadata| !metadata.is_behind(surveys));
    if intact.len() * 2 > source.voters().len() && surveys.iter().filter(votes).any(may_lead) {
        Err(Refusal::HasQuorum(intact))
    } else {
        Ok(())
    }
}

/// The nodes that have not reported, if all of them were named.
fn left_out(state: &MetaState, surveys: &[Survey], without: &[String]) -> Result<Vec<NodeId>, Refusal> {
    let has_reported = |node: NodeId| surveys.iter().any(|survey| survey.node == node);
    let absent = state.hosts.nodes.keys().copied().filter(|node| !has_reported(*node));
    let (left_out, awaited): (Vec<NodeId>, Vec<NodeId>) =
        absent.partition(|node| without.contains(&name(state, *node)));
    // First, because a host that has yet to report may have newer metadata, with more names.
    if !awaited.is_empty() {
        return Err(Refusal::Waiting(awaited.into_iter().map(|node| name(state, node)).collect()));
    }
    for name in without {
        match state.node_named(name) {
            Some(node) if has_reported(node.id) => return Err(Refusal::TakesPart(name.clone())),
            Some(_) => {}
            None => return Err(Refusal::UnknownNode(name.clone())),
        }
    }
    Ok(left_out)
}

/// Nothing that admitted a host before the recovery does so afterwards.
fn renew_members(state: &mut MetaState, surveys: &[Survey], members: &[&Survey], left_out: &[NodeId], now_millis: u64) {
    let recoveries = &mut state.safeguards.recoveries;
    recoveries.count = recoveries.count.saturating_add(1);
    let known = surveys.iter().filter_map(|survey| survey.metadata.as_ref());
    recoveries
        .fenced
        .extend(known.flat_map(|metadata| metadata.state.hosts.nodes.values()).map(|record| record.replica));
    state.hosts.tokens.clear();
    // The metadata may lack the revocation of an API token, and an administrator can create join tokens.
    state.records.retain(|key, _| !matches!(key.table, Table::ApiTokens | Table::TokenTenants));
    state.hosts.served = Default::default();
    for survey in members {
        if let Some(record) = state.hosts.nodes.get_mut(&survey.node) {
            record.address = survey.address.clone().unwrap_or_else(|| record.address.clone());
            record.public_key.clone_from(&survey.public_key);
            record.replica = survey.replica;
        }
    }
    for id in left_out {
        if let (Some(node), Some(record)) = (state.nodes.get_mut(id), state.hosts.nodes.get_mut(id))
            && node.state != NodeState::Joining
        {
            node.state = NodeState::Down;
            record.since_millis = now_millis;
            "it was left out of a recovery, and must join again".clone_into(&mut record.reason);
        }
    }
}

/// No id on any disk is given out again. `None`: one is out of range.
fn raise_counters(state: &mut MetaState, evidence: &Evidence<'_>, surveys: &[Survey], is_complete: bool) -> Option<()> {
    let (skipped, skipped_ids) = if is_complete { (0, 0) } else { (SKIPPED, SKIPPED_IDS) };
    let volume = evidence.all().map(|(volume, _)| volume.0).max().unwrap_or(0);
    let pools = evidence.all().flat_map(|(_, traces)| traces.segments.values()).map(|segment| segment.pool.0);
    let node = surveys.iter().map(|survey| survey.node.0).max().unwrap_or(0);
    state.next_volume.0 = state.next_volume.0.max(volume.checked_add(1)?).checked_add(skipped)?;
    state.next_pool.0 = state.next_pool.0.max(pools.max().unwrap_or(0).checked_add(1)?).checked_add(skipped_ids)?;
    state.next_node.0 = state.next_node.0.max(node.checked_add(1)?).checked_add(skipped_ids)?;
    state.epoch.0 = state.epoch.0.checked_add(skipped + 1)?;
    Some(())
}

/// Why the volume is suspect, if it is.
fn doubt(
    state: &MetaState,
    evidence: &Evidence<'_>,
    volume: &Volume,
    newer: &Newer,
    is_outdated: bool,
) -> Option<String> {
    if *newer == Newer::Ambiguous {
        Some(
            "recovery found newer data on the disks than the metadata describes, and keeps the volume closed"
                .to_owned(),
        )
    } else if is_outdated || *newer != Newer::Nothing {
        Some("it was recovered from outdated metadata: recent snapshots or a change of size may be missing".to_owned())
    } else if !evidence.covers(volume) {
        let unseen: Vec<String> = evidence.unseen.iter().map(|node| name(state, *node)).collect();
        Some(format!(
            "recovery cannot rule out newer changes, because disks or metadata of {} were missing",
            unseen.join(", ")
        ))
    } else {
        None
    }
}

fn recover_volume(
    state: &mut MetaState,
    volume: &Volume,
    generation: Generation,
    newer: Newer,
    doubt: Option<String>,
) -> VolumeSummary {
    let id = volume.id;
    let adopted = match newer {
        Newer::Nothing => None,
        Newer::Set(set) => Some(set),
        Newer::Ambiguous => {
            state.safeguards.recoveries.held.insert(id);
            // The new reason explains why it is closed.
            state.safeguards.suspects.remove(&id);
            None
        }
    };
    if let Some(volume) = state.volumes.get_mut(&id) {
        volume.register.recover(generation, adopted);
    }
    if let Some(reason) = doubt {
        state.mark_suspect(id, &reason);
        state.fence_writers(id);
    }
    let reason = state.suspicion(id).map(str::to_owned);
    let verdict = match reason {
        _ if state.is_held(id) => Verdict::Held,
        Some(_) => Verdict::Suspect,
        None => Verdict::Current,
    };
    VolumeSummary { name: volume.name.to_string(), state: verdict, reason }
}
