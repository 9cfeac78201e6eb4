//! Keeps new clients out of all hosts while a command runs, for feature versions without the admission counter.

use super::OlderHosts;
use crate::lease::{stopped, unless, until_abandoned, while_renewed};
use crate::protocol::{Clients, ClientsAction, RESPOND_WITHIN, Responses};
use raft_meta::{MetaState, Volume};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

/// How long new clients are kept out unless the command renews its request.
pub(super) const EXCLUDE_FOR: Duration = Duration::from_secs(15);
/// A command stops this long before other hosts admit clients again. It covers clock drift, and requests in flight.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

fn has_new_client(before: &MetaState, view: &MetaState, volume: VolumeId) -> bool {
    let known = |client| before.attachments.get(&volume)?.get(client);
    view.attachments
        .get(&volume)
        .is_some_and(|clients| clients.iter().any(|(it, record)| it.snapshot().is_none() && known(it) != Some(record)))
}

/// Ends the exclusion of a command that is dropped, so that clients need not wait until it expires.
struct Exclusion<'a> {
    hosts: &'a Arc<OlderHosts>,
    volume: VolumeId,
    ticket: Option<u64>,
}

impl Drop for Exclusion<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let (volume, hosts) = (self.volume, Arc::clone(self.hosts));
        drop(self.hosts.member.env.spawn("admit clients", async move {
            let member = &hosts.member;
            let Ok(view) = member.newest_view().await else { return };
            hosts.end_exclusion(volume, ticket);
            let request = Clients { volume, action: ClientsAction::Admit { ticket } };
            let others: Vec<_> = view.nodes.keys().copied().filter(|node| !member.is(*node)).collect();
            futures::future::join_all(others.into_iter().map(|node| member.call(node, &request, RESPOND_WITHIN))).await;
        }));
    }
}

/// Runs `operation` if a volume has no clients. It is dropped if new ones can no longer be kept out, and, if a host has missed
/// the exclusion, when `is_awaited` becomes false: a client of that host could come and go between two of its steps.
pub(crate) async fn while_unused<T, A: Future<Output = Result<Responses, ClusterError>>>(
    hosts: &Arc<OlderHosts>,
    volume: &Volume,
    ask_all: impl Fn(ClientsAction) -> A,
    in_use: impl FnOnce(usize) -> ClusterError,
    is_awaited: impl Fn() -> bool,
    operation: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let (before, has_clients) = (hosts.member.view(), AtomicBool::new(false));
    let checked = |responses: Responses| async {
        // This includes the removals with which the nodes have responded.
        let (view, is_complete) = (hosts.member.newest_view().await?, responses.is_complete);
        responses.refuse_clients(&view, volume, in_use)?;
        let operation = until_abandoned(move || is_complete || is_awaited(), operation);
        // A node that has restarted, or has missed the request, admits clients.
        let is_used = || has_clients.load(Relaxed) || has_new_client(&before, &hosts.member.view(), volume.id);
        unless(|| is_used().then(|| stopped("a client has opened the volume")), Box::pin(operation)).await
    };
    run(hosts, volume.id, ask_all, &has_clients, checked).await
}

/// Runs `operation` whatever clients the volume has. A renewal that finds a connected one sets `has_clients`.
pub(crate) async fn run<T, A, F>(
    hosts: &Arc<OlderHosts>,
    volume: VolumeId,
    ask_all: impl Fn(ClientsAction) -> A,
    has_clients: &AtomicBool,
    operation: impl FnOnce(Responses) -> F,
) -> Result<T, ClusterError>
where
    A: Future<Output = Result<Responses, ClusterError>>,
    F: Future<Output = Result<T, ClusterError>>,
{
    let (env, ticket) = (&hosts.member.env, hosts.member.env.random());
    let exclude = || ask_all(ClientsAction::Exclude { ticket });
    let mut exclusion = Exclusion { hosts, volume, ticket: Some(ticket) };
    let excluded = Box::pin(async { operation(exclude().await?).await });
    let renew = || async {
        let Ok(responses) = exclude().await else { return false };
        has_clients.fetch_or(responses.known.connected > 0, Relaxed);
        true
    };
    let outcome = while_renewed(env, env.now(), EXCLUDE_FOR.saturating_sub(EXPIRY_MARGIN), renew, excluded).await;
    // An exclusion expires if this fails.
    let _ = ask_all(ClientsAction::Admit { ticket }).await;
    exclusion.ticket = None;
    outcome
}
