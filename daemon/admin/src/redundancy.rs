//! No request moves a volume to a weaker pool unless it says so (docs/use/policies.md#moving-a-volume-to-another-pool).

use raft_meta::options::{Changes, POOL};
use raft_meta::{MetaState, Name, Volume};
use xsan_api::text::counted;
use xsan_api::{CommandLine, command};
use xsan_cluster::{ClusterError, refused};
use xsan_placement::FailureDomain;
use xsan_types::{ErrorKind, PoolId, Scheme};

/// Whether some loss that `from` survives could destroy data in `to`.
fn is_weaker(to: (Scheme, FailureDomain), from: (Scheme, FailureDomain)) -> bool {
    let tolerated = from.0.tolerates();
    to.0.tolerates() < tolerated || tolerated > 0 && to.1 < from.1
}

/// Refuses to move a volume to a weaker pool. `retry` is the command that asks for the move.
pub(crate) fn check_move(
    view: &MetaState,
    volume: &Volume,
    to: PoolId,
    retry: &CommandLine,
) -> Result<(), ClusterError> {
    let pools = view.pools.get(&to).zip(view.pools.get(&volume.pool));
    let Some((to, from)) =
        pools.filter(|(to, from)| is_weaker((to.scheme, to.failure_domain), (from.scheme, from.failure_domain)))
    else {
        return Ok(());
    };
    let [after, before] = [to, from].map(|pool| counted(pool.scheme.tolerates(), pool.failure_domain));
    Err(refused(
        ErrorKind::Invalid,
        format!("in pool {}, volume {} would survive the loss of {after} instead of {before}", to.name, volume.name),
        format!("to move it anyway, run `{retry} --allow-less-redundancy`"),
    ))
}

/// The same for all volumes that follow a change of their policy. Those in the trash follow when they are restored.
pub(crate) fn check_policy(view: &MetaState, policy: &Name, changes: &Changes) -> Result<(), ClusterError> {
    let pool = changes.get(&POOL).copied().flatten().and_then(|id| view.pools.get(&PoolId(id.try_into().ok()?)));
    let Some(pool) = pool else { return Ok(()) };
    let retry = command!("policy set {} --pool {}", policy, pool.name);
    let own = view.policies.of_volumes.iter().filter(|(_, name)| *name == policy);
    own.filter_map(|(id, _)| view.volume(*id)).try_for_each(|volume| check_move(view, volume, pool.id, &retry))
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureDomain::{Host, Rack};

    #[test]
    fn more_copies_do_not_make_up_for_a_smaller_failure_domain() {
        let [one, two, three] = [1, 2, 3].map(|copies| Scheme::replica(copies).expect("valid"));
        assert!(is_weaker((three, Host), (two, Rack)) && is_weaker((two, Rack), (three, Host)));
        assert!(!is_weaker((two, Rack), (two, Host)) && !is_weaker((one, Host), (one, Rack)));
    }
}
