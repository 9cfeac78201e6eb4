//! Compares redundancy schemes, by creating a pool of each in a copy of the metadata.

use raft_meta::{ClassCommand, Classes, MetaState, Name, Outcome};
use std::collections::BTreeSet;
use xsan_api::{SchemeOutlook, Schemes};
use xsan_cluster::ClusterError;
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::maps::domain;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_placement::{DeviceState, FailureDomain};
use xsan_types::Scheme;

/// The erasure codes that are compared, as data and parity shards.
const ERASURE_CODES: [(u8, u8); 7] = [(2, 1), (2, 2), (3, 2), (4, 1), (4, 2), (6, 3), (8, 3)];

/// What new pools of a class would offer. `recommend` returns the default scheme for a number of failure domains.
pub fn compare_in(
    facts: &Facts,
    requested: Option<FailureDomain>,
    class: Option<&Name>,
    recommend: fn(usize) -> Scheme,
) -> Schemes {
    let view = &facts.view;
    let failure_domain = match requested.unwrap_or(FailureDomain::Node) {
        // Nodes of one host fail together.
        FailureDomain::Node if !view.single_host => FailureDomain::Host,
        other => other,
    };
    let devices =
        view.devices.values().filter(|device| device.state == DeviceState::In && view.is_in_class(device.id, class));
    let domains = devices.filter_map(|device| {
        view.node(device.node)
            .filter(|node| node.state.takes_data())
            .map(|node| domain(node, device.id, failure_domain))
    });
    let (domains, known) = (domains.collect::<BTreeSet<_>>().len(), Known::new(view, facts.reports()));
    let outlook = |scheme: Scheme| {
        let space = space(view, &known, scheme, failure_domain, class);
        SchemeOutlook {
            scheme,
            option: match scheme.is_replica() {
                true => format!("--replicas {}", scheme.width()),
                false => format!("--ec {}+{}", scheme.k(), scheme.tolerates()),
            },
            tolerates: scheme.tolerates(),
            overhead: scheme.overhead(),
            usable_bytes: space.as_ref().ok().map(|space| space.usable_bytes),
            free_bytes: space.as_ref().ok().filter(|space| space.all_answer).map(|space| space.free_bytes),
            can_rebuild: space.is_ok() && scheme.tolerates() > 0 && domains > scheme.width(),
            recommended: space.is_ok() && scheme.tolerates() > 0 && scheme == recommend(domains),
            refusal: space.err().map(|error| error.to_string()),
        }
    };
    let schemes = (1..=3).map(Scheme::replica).chain(ERASURE_CODES.map(|(k, m)| Scheme::rs(k, m))).flatten();
    Schemes { failure_domain, domains, schemes: schemes.map(outlook).collect() }
}

fn space(
    view: &MetaState,
    known: &Known<'_>,
    scheme: Scheme,
    domain: FailureDomain,
    class: Option<&Name>,
) -> Result<PoolCapacity, ClusterError> {
    let mut unused = (0..=view.pools.len()).map(|number| format!("p{number}"));
    let name: Name = unused.find(|name| view.pool_named(name).is_none()).unwrap_or_default().parse()?;
    let classes = Classes { data: class.cloned(), journal: None };
    let create = ClassCommand::CreatePool { name, scheme, failure_domain: Some(domain), classes }.into();
    let mut after = view.clone();
    match after.apply(&create)? {
        Outcome::Pool(pool) => Ok(PoolCapacity::of(&after, known, &after.pools[&pool])),
        other => unreachable!("creating a pool resulted in {other:?}"),
    }
}
