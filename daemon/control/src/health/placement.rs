//! Data that is not where it should be: on the wrong class, in a shared failure domain, or in a move that waits.

use super::{Seen, serves};
use raft_meta::{ClassCommand, Classes, MetaState, Pool, Volume};
use std::collections::BTreeSet;
use xsan_api::text::names;
use xsan_api::{CommandLine, HealthCode, Problem, Severity, command};

const FLASH: [&str; 2] = ["nvme", "ssd"];

/// Pools that are slower than their disks allow (docs/design/placement.md#device-classes).
pub(super) fn classes(view: &MetaState) -> impl Iterator<Item = Problem> {
    let pools = view.pools.values().filter(|pool| view.data_pool(pool.id).is_none());
    pools.filter_map(|pool| {
        mixed(view, pool).or_else(|| slow_journal_class(view, pool)).or_else(|| misplaced_journals(view, pool))
    })
}

fn mixed(view: &MetaState, pool: &Pool) -> Option<Problem> {
    let devices = view.devices.keys().filter(|device| view.is_in_for(pool.id, **device));
    let (classes, name): (BTreeSet<_>, _) = (devices.filter_map(|id| view.class_of(*id)).collect(), pool.name.as_str());
    let fast = FLASH.into_iter().find(|fast| classes.contains(*fast) && classes.contains("hdd"))?;
    let message = format!("pool {name} mixes hard disks and SSDs, so it runs at the speed of the hard disks");
    let command = |(data, journal): (&str, Option<&str>)| {
        let classes = Classes { data: data.parse().ok(), journal: journal.and_then(|class| class.parse().ok()) };
        view.clone().apply(&ClassCommand::SetPool(pool.id, classes).into()).ok()?;
        Some(format!("`{}`", command!("pool set {} --class {}", name, data).options("journal-class", journal)))
    };
    let commands: Vec<String> = [("hdd", Some(fast)), (fast, None)].into_iter().filter_map(command).collect();
    let advice = match commands.is_empty() {
        true => {
            format!("too few {}s have both kinds to separate them: see docs/use/device-classes.md", pool.failure_domain)
        }
        false => format!("run {}; the command shows its plan first", commands.join(" or ")),
    };
    Some(HealthCode::POOL_MIXED_CLASSES.problem(name, message, advice))
}

fn slow_journal_class(view: &MetaState, pool: &Pool) -> Option<Problem> {
    let (classes, name) = (view.classes_of(pool.id), pool.name.as_str());
    let is_slow = classes.journal?.as_str() == "hdd" && FLASH.contains(&classes.data?.as_str());
    let message = format!("pool {name} is on SSDs, but its writes wait for journals on hard disks");
    let advice = format!("run `{}`", command!("pool set {} --journal-class none", name));
    is_slow.then(|| HealthCode::POOL_MIXED_CLASSES.problem(name, message, advice))
}

fn misplaced_journals(view: &MetaState, pool: &Pool) -> Option<Problem> {
    let (class, name) = (view.classes_of(pool.id).journal?, pool.name.as_str());
    let is_misplaced = |volume: &&Volume| {
        let mut members = volume.register().set.iter().flat_map(|set| &set.members);
        volume.pool == pool.id
            && members
                .any(|member| !view.is_in_class(member.device, Some(&class)) && !view.is_on_witness(member.device))
    };
    let volumes: Vec<&str> = view.live_volumes().filter(is_misplaced).map(|volume| volume.name.as_str()).collect();
    let message = format!(
        "pool {name}: writes to {} may be slow, because not all of the journal is on class {class}",
        names(&volumes)
    );
    let advice = format!(
        "journals return by themselves when {} {}s have a disk of class {class} that is online and not full; see `xsan device list`",
        pool.scheme.tolerates() + 1,
        pool.failure_domain
    );
    (!volumes.is_empty()).then(|| HealthCode::JOURNAL_MISPLACED.problem(name, message, advice))
}

/// The command that adds a disk for a pool. It names the class if only one helps.
pub(super) fn add_device(view: &MetaState, pool: &str) -> CommandLine {
    let class = view.pool_named(pool).and_then(|pool| view.classes_of(pool.id).data);
    command!("device add PATH").options("class", class)
}

/// Pools in which a moved disk has put two shards of a segment into one failure domain
/// (docs/design/disks.md#moved-and-replaced-disks).
pub(super) fn shared_domains(view: &MetaState) -> impl Iterator<Item = Problem> {
    view.pools.values().filter(|pool| view.shared_positions(pool) + view.misplaced_positions(pool) > 0).map(|pool| {
        let (name, domain, width) = (&pool.name, pool.failure_domain, pool.scheme.width());
        let (what, enough) = match view.misplaced_positions(pool) {
            0 => (format!("several shards of some segments on one {domain}"), format!("{width} {domain}s")),
            _ => ("copies of some segments in the wrong zone".to_owned(), format!("enough {domain}s of each zone")),
        };
        let message = format!(
            "pool {name} has {what}, because a disk was moved there: \
             the pool tolerates fewer failures than its scheme provides"
        );
        let advice = match pool.next {
            Some(_) => "wait for the rebalance to finish: `xsan job watch`".into(),
            None => format!(
                "XSAN rebalances the data once {enough} have disks; if fewer do, add a disk on another {domain}: `{}`",
                add_device(view, name.as_str())
            ),
        };
        HealthCode::FAILURE_DOMAIN_SHARED.problem(name, message, advice)
    })
}

pub(super) fn moves(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    // Every move waits for some seconds. That needs action only if a node is offline, or space is short.
    let severity = if seen.nodes.iter().all(serves) { Severity::Notice } else { Severity::Warning };
    for reported in seen.moves {
        let Some(reason) = &reported.waits_for else { continue };
        let (pool, device, node) = (&reported.pool, &reported.device, &reported.node);
        let text = format!("pool {pool}: data migration from device {device} of node {node} is waiting: {reason}");
        let severity = if reported.lacks_room { Severity::Warning } else { severity };
        let advice = reported.remedy.as_deref().unwrap_or(
            "XSAN retries automatically; if the wait persists, check `xsan device list` for failed disks, and the \
             node's log",
        );
        found.push(Problem::new(HealthCode::MOVE_WAITS, severity, &reported.device, text, advice));
    }
}
