//! Hosts that lack the cluster key, and unencrypted backups of encrypted volumes (docs/design/security.md#keys).

use crate::backups::plain;
use raft_meta::options::{POOL_ENCRYPT, Target};
use raft_meta::{MetaState, Name};
use xsan_api::{HealthCode, ObjectKind, Problem, SUPPLY_KEY, Severity, command};
use xsan_cluster::backup_tasks::scheduled_volumes;
use xsan_cluster::maps::answers;

/// Nothing is reported while no volume is encrypted.
pub(super) fn problems(view: &MetaState) -> Vec<Problem> {
    let mut problems = missing_keys(view);
    if !problems.is_empty() && !view.live_volumes().any(|volume| view.encrypts(volume.id)) {
        problems.clear();
    }
    problems.extend(plain_backups(view));
    problems
}

fn missing_keys(view: &MetaState) -> Vec<Problem> {
    let mut online = view.data_nodes().filter(|node| answers(node.state));
    let is_everywhere =
        view.missing_key(None).is_some() || online.all(|node| view.missing_key(Some(node.id)).is_some());
    let encrypted = view.volume_names.iter().filter(|(_, id)| view.encrypts(**id)).map(|(name, _)| name);
    let closed: Vec<&Name> = if is_everywhere { encrypted.collect() } else { Vec::new() };
    let problem = |subject: &str, message| {
        let pools =
            view.pools.values().filter(|pool| !closed.is_empty() && view.flag(Target::Pool(pool.id), POOL_ENCRYPT));
        let severity = if closed.is_empty() { Severity::Warning } else { Severity::Error };
        Problem::new(HealthCode::KEY_MISSING, severity, subject, message, SUPPLY_KEY)
            .about(ObjectKind::Volume, &closed)
            .about(ObjectKind::Pool, pools.map(|pool| &pool.name))
    };
    if let Some(why) = view.missing_key(None) {
        return vec![problem("cluster", format!("encrypted volumes cannot be used without the cluster key: {why}"))];
    }
    let effect = match is_everywhere {
        true => "like every online node, so encrypted volumes cannot be opened",
        false => "and cannot serve encrypted volumes; no host can create or restore one meanwhile",
    };
    let of_node = |node: &raft_meta::Node| {
        let (name, why) = (node.name.as_str(), view.missing_key(Some(node.id))?);
        let message = format!("node {name} lacks the cluster key, {effect}: {why}");
        Some(problem(name, message).about(ObjectKind::Node, [name]))
    };
    view.data_nodes().filter_map(of_node).collect()
}

fn plain_backups(view: &MetaState) -> impl Iterator<Item = Problem> {
    let keyless = view.backup_schedules.iter().filter(|(_, schedule)| plain::is_keyless(schedule));
    keyless.filter_map(|(name, schedule)| {
        let secrets = plain::secrets_of(view, schedule)?;
        let (message, advice) = if plain::is_allowed(view, schedule) {
            let command = command!("backup schedule set {} --to PLACE --key-file FILE", name);
            let message = format!("backup schedule {name} stores {secrets} in plain text");
            (message, format!("use a new, encrypted repository: `{command}`"))
        } else {
            let refusal = plain::refusal(name, &secrets);
            (refusal.message, refusal.next_step.unwrap_or_default())
        };
        let named = scheduled_volumes(view, schedule)
            .into_iter()
            .filter(|id| plain::is_secret(view, *id) && !view.is_trashed(*id));
        let named = named.filter_map(|id| Some(&view.volume(id)?.name));
        Some(HealthCode::BACKUP_UNENCRYPTED.problem(name, message, advice).about(ObjectKind::Volume, named))
    })
}
