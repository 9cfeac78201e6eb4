//! Pools with several shards of a segment in one failure domain (docs/design/disks.md#moved-and-replaced-disks).

use raft_meta::MetaState;
use xsan_api::{HealthCode, Problem, ProblemObjects, Severity};

/// Warns of pools in which a moved disk has put two shards of a segment into one failure domain.
pub fn shared_domains(view: &MetaState) -> impl Iterator<Item = Problem> {
    view.pools.values().filter(|pool| view.shared_positions(pool) + view.misplaced_positions(pool) > 0).map(|pool| {
        let (name, domain, width) = (&pool.name, pool.failure_domain, pool.scheme.width());
        let (what, enough) = match view.misplaced_positions(pool) {
            0 => (format!("several shards of some segments on one {domain}"), format!("{width} {domain}s")),
            _ => ("copies of some segments in the wrong zone".to_owned(), format!("enough {domain}s of each zone")),
        };
        Problem {
            code: HealthCode::FAILURE_DOMAIN_SHARED,
            severity: Severity::Warning,
            subject: name.to_string(),
            unconfirmed: false,
            job: None,
            next_step: None,
            objects: ProblemObjects { pools: vec![name.to_string()], ..ProblemObjects::default() },
            message: format!(
                "pool {name} has {what}, because a disk was moved there: \
                 the pool tolerates fewer failures than its scheme provides"
            ),
            advice: match pool.next {
                Some(_) => "wait for the rebalance to finish: `xsan job watch`".into(),
                None => format!(
                    "XSAN rebalances the data once {enough} have disks; if fewer do, add a disk on another {domain}: `{}`",
                    super::classes::add_device(view, name.as_str())
                ),
            },
        }
    })
}
