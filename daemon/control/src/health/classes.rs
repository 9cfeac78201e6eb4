//! Pools that are slower than their disks allow (docs/design/placement.md#device-classes).

use raft_meta::{ClassCommand, Classes, MetaState, Pool, Volume};
use std::collections::BTreeSet;
use xsan_api::text::names;
use xsan_api::{CommandLine, HealthCode, ObjectKind, Problem, Severity, command};

const FLASH: [&str; 2] = ["nvme", "ssd"];

pub(super) fn problems(view: &MetaState) -> impl Iterator<Item = Problem> {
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
    Some(
        Problem::new(HealthCode::POOL_MIXED_CLASSES, Severity::Info, name, message, advice)
            .about(ObjectKind::Pool, [name]),
    )
}

fn slow_journal_class(view: &MetaState, pool: &Pool) -> Option<Problem> {
    let (classes, name) = (view.classes_of(pool.id), pool.name.as_str());
    let is_slow = classes.journal?.as_str() == "hdd" && FLASH.contains(&classes.data?.as_str());
    let message = format!("pool {name} is on SSDs, but its writes wait for journals on hard disks");
    let advice = format!("run `{}`", command!("pool set {} --journal-class none", name));
    is_slow.then(|| {
        Problem::new(HealthCode::POOL_MIXED_CLASSES, Severity::Info, name, message, advice)
            .about(ObjectKind::Pool, [name])
    })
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
    (!volumes.is_empty()).then(|| {
        Problem::new(HealthCode::JOURNAL_MISPLACED, Severity::Info, name, message, advice)
            .about(ObjectKind::Pool, [name])
    })
}

/// The command that adds a disk for a pool. It names the class if only one helps.
pub(super) fn add_device(view: &MetaState, pool: &str) -> CommandLine {
    let class = view.pool_named(pool).and_then(|pool| view.classes_of(pool.id).data);
    command!("device add PATH").options("class", class)
}
