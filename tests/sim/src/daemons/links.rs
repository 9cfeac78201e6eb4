//! Links between running hosts break (docs/design/hosts.md#link-probes).
//! Every host must name them, and a host that moves no data must block nothing.

use super::machine::Machine;
use super::network::Breakage;
use super::story::Story;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::status::cluster_status;
use xsan_api::{HealthCode, Problem};

/// Every link has been probed by then, and found broken.
const NAMED_WITHIN: Duration = Duration::from_secs(25);
/// A repaired link has been probed by then.
const CLEARED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Story {
    /// Answers one of its ends, and what is wrong with it.
    pub(super) fn break_some_link(&mut self) -> (Arc<Machine>, Breakage) {
        let breakage = [Breakage::Blocked, Breakage::OneWay, Breakage::SmallMtu][self.dice.below(3) as usize];
        let one = self.machine();
        let other = self.other_than(&one);
        self.note(|| format!("the link from {} to {} breaks: {breakage:?}", one.name(), other.name()));
        self.fleet.cables.break_link(&one.address(), &other.address(), breakage);
        (one, breakage)
    }

    pub(super) async fn link_breaks(&mut self) -> &'static str {
        let (one, breakage) = self.break_some_link();
        self.without_pauses(None, self.all_name(&one, breakage)).await;
        self.fleet.cables.repair();
        "after a link was broken"
    }

    /// Its guests are started elsewhere, as if it were dead.
    pub(super) async fn port_drops_large_packets(&mut self) -> &'static str {
        let machine = self.machine();
        self.note(|| format!("the switch port of {} drops large packets", machine.name()));
        for other in self.fleet.machines() {
            self.fleet.cables.break_link(&machine.address(), &other.address(), Breakage::SmallMtu);
        }
        self.restart_guests_elsewhere(&machine);
        self.all_go_on("while a host moves no data").await;
        self.all_name(&machine, Breakage::SmallMtu).await;
        self.fleet.cables.repair();
        "after a switch port dropped large packets"
    }

    /// What each running host reports as `LINK_BROKEN`.
    async fn blamed(&self) -> Vec<Vec<Problem>> {
        let daemons: Vec<_> = self.fleet.machines().iter().filter_map(|machine| machine.daemon()).collect();
        let statuses = join_all(daemons.iter().map(|daemon| cluster_status(&*daemon.host, &[]))).await;
        let is_of_link = |problem: &Problem| problem.code == HealthCode::LINK_BROKEN;
        statuses.into_iter().map(|status| status.problems.into_iter().filter(is_of_link).collect()).collect()
    }

    async fn until_blamed(&self, limit: Duration, otherwise: &str, holds: impl Fn(&[Problem]) -> bool) {
        let began = self.fleet.env.now();
        loop {
            let blamed = self.blamed().await;
            if blamed.iter().all(|problems| holds(problems)) {
                return;
            }
            if self.fleet.env.now().since(began) > limit {
                self.fleet.executor.fail(format!("{otherwise} after {limit:?}: {blamed:?}"));
            }
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }

    async fn all_name(&self, machine: &Machine, breakage: Breakage) {
        let cause = if breakage == Breakage::SmallMtu { "MTU" } else { "firewall" };
        let names_it = |problem: &Problem| problem.message.contains(&machine.name()) && problem.advice.contains(cause);
        let otherwise = "not every host names the broken link";
        self.until_blamed(NAMED_WITHIN, otherwise, |problems| problems.iter().any(names_it)).await;
    }

    pub(super) async fn no_link_is_blamed(&self, when: &str) {
        self.until_blamed(CLEARED_WITHIN, &format!("a working link is blamed {when},"), <[Problem]>::is_empty).await;
    }
}
