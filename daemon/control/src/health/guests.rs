//! Guests that a backup may have left frozen (docs/design/guest-backups.md#guests).

use xsan_api::{HealthCode, ObjectKind, Problem, Severity};
use xsan_cluster::report::{Facts, FrozenGuest};
use xsan_env::quote;

pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in &facts.nodes {
        let Some((report, known)) = node.reported().zip(facts.view.nodes.get(&node.id)) else { continue };
        problems.extend(report.frozen_guests.iter().map(|guest| frozen(known.name.as_str(), guest)));
    }
    problems
}

fn frozen(node: &str, FrozenGuest { domain, cause, record, thaw }: &FrozenGuest) -> Problem {
    let message = format!("guest {domain} on node {node} may still be frozen by a backup; the thaw fails: {cause}");
    let thaw = thaw.clone().unwrap_or_else(|| format!("virsh domfsthaw {}", quote::shell(domain)));
    let advice = format!(
        "the node keeps trying; check the hypervisor and the guest agent, and run `{thaw}` on {node}; if the guest \
         was restarted or is not frozen, run `rm {}` there",
        quote::shell(record)
    );
    Problem::new(HealthCode::GUEST_FROZEN, Severity::Warning, domain, message, advice).about(ObjectKind::Node, [node])
}
