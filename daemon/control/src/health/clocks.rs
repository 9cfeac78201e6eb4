//! Hosts whose wall clocks differ from the others (RFC 0068).

use xsan_api::text::in_words;
use xsan_api::{ObjectKind, Problem};
use xsan_cluster::report::Facts;

pub(super) fn problems(facts: &Facts) -> impl Iterator<Item = Problem> {
    facts.nodes.iter().filter_map(|node| {
        let (skew, name) = (node.told()?.clock_skew_millis?, facts.view.nodes.get(&node.id)?.name.as_str());
        let (amount, direction) = (in_words(skew.unsigned_abs() / 1000), if skew > 0 { "ahead of" } else { "behind" });
        let message = format!("the clock of node {name} is {amount} {direction} the other hosts");
        let advice = format!(
            "check the time on {name} with `timedatectl`, and synchronize all hosts with NTP; see docs/operate/clocks.md"
        );
        Some(Problem::new("CLOCK_SKEW", "warning", name, message, advice).about(ObjectKind::Node, [name]))
    })
}
