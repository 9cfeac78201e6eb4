//! Hosts that lack the cluster key, and unencrypted backups of encrypted volumes (RFC 0062).

use raft_meta::{MetaState, NodeState};
use xsan_api::text::names;
use xsan_api::{Problem, SUPPLY_KEY};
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
    let problem = |severity: &str, subject: &str, message| Problem {
        code: "KEY_MISSING".into(),
        severity: severity.into(),
        subject: subject.into(),
        message,
        advice: SUPPLY_KEY.into(),
    };
    if let Some(why) = view.missing_key(None) {
        return vec![problem(
            "error",
            "cluster",
            format!("encrypted volumes cannot be used without the cluster key: {why}"),
        )];
    }
    let mut online = view.nodes.values().filter(|node| answers(node.state));
    let severity = if online.all(|node| view.missing_key(Some(node.id)).is_some()) { "error" } else { "warning" };
    let of_node = |node: &raft_meta::Node| {
        let (name, why) = (node.name.as_str(), view.missing_key(Some(node.id))?);
        Some(problem(
            severity,
            name,
            format!("node {name} lacks the cluster key, and cannot serve encrypted volumes: {why}"),
        ))
    };
    view.nodes.values().filter(|node| node.state != NodeState::Removed).filter_map(of_node).collect()
}

fn plain_backups(view: &MetaState) -> impl Iterator<Item = Problem> {
    let plain = view.backup_schedules.iter().filter(|(_, schedule)| schedule.settings.key_file.is_none());
    plain.filter_map(|(name, schedule)| {
        let encrypted = schedule.settings.volumes.iter().filter(|id| view.encrypts(**id));
        let volumes: Vec<&str> = encrypted.filter_map(|id| Some(view.volume(*id)?.name.as_str())).collect();
        (!volumes.is_empty()).then(|| Problem {
            code: "BACKUP_UNENCRYPTED".into(),
            severity: "warning".into(),
            subject: name.to_string(),
            message: format!(
                "backup schedule {name} stores unencrypted backups of encrypted volume {}",
                names(&volumes)
            ),
            advice: format!(
                "use a new, encrypted repository: `xsan backup schedule set {name} --to PLACE --key-file FILE`"
            ),
        })
    })
}
