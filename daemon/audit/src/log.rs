//! Records requests in the audit log of this host and of the others.

use crate::entries::{Entries, is_handover};
use crate::file::LogFile;
use crate::redact::{PIECE_BYTES_MAX, clean};
use crate::replication::{self, Audit, BATCH, Reply};
use raft_meta::Consensus;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::text::counted;
use xsan_api::{AuditEntry, AuditPage, AuditQuery, AuditResult, Role};
use xsan_cluster::Member;
use xsan_cluster::maps::node_name;
use xsan_env::Mutex;
use xsan_types::NodeId;

/// A host records this many refusals of each role and result per interval, and counts the rest.
const REFUSALS_MAX: u64 = 20;
const REFUSAL_INTERVAL: Duration = Duration::from_secs(60);
const ACTOR_BYTES_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 256;
/// How long a first page waits for the comparison with another host.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between a change and the comparison, in which the broadcast usually makes both logs equal.
const SETTLE: Duration = Duration::from_secs(2);
/// The pause before a failed comparison is repeated doubles up to this.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How many nodes a comparison tries.
const PARTNERS_MAX: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

type RefusalKind = (Option<Role>, AuditResult);

/// A request, as its sender made it. The fields are those of [`AuditEntry`].
#[derive(Clone, Debug, Default)]
pub struct Attempt {
    /// How it arrived.
    pub via: &'static str,
    /// Who sent it.
    pub actor: String,
    /// The sender's role.
    pub role: Option<Role>,
    /// The sender's network address.
    pub address: Option<String>,
    /// What was requested.
    pub request: String,
    /// One of the [`crate::redact::pieces`] of its parameters.
    pub parameters: String,
}

/// One host's copy of the audit log.
pub struct AuditLog {
    member: Member,
    entries: Mutex<Entries>,
    revisions: watch::Sender<u64>,
    file: LogFile,
    /// The refusals in the current interval of each role and result.
    refusals: Mutex<BTreeMap<RefusalKind, u64>>,
}

impl AuditLog {
    pub(crate) fn new(member: &Member, file: LogFile, entries: Entries) -> Arc<Self> {
        file.holds(entries.revision());
        let revisions = watch::Sender::new(entries.revision());
        Arc::new(Self {
            member: member.clone(),
            entries: Mutex::new(entries),
            revisions,
            file,
            refusals: Mutex::default(),
        })
    }

    /// Whether a change may be executed. An admin's always may, because the log must not block the repair of a cluster.
    #[must_use]
    pub fn admits(&self, attempt: &Attempt) -> bool {
        attempt.role != Some(Role::Operator)
            || is_handover(&clean(&attempt.request, REQUEST_BYTES_MAX))
            || self
                .entries
                .lock()
                .admits_operator(&clean(&attempt.actor, ACTOR_BYTES_MAX), self.member.env.wall_millis())
    }

    /// Records a request that is about to be executed. Its result is unknown until [`AuditLog::finish`].
    pub async fn begin(&self, attempt: Attempt) -> AuditEntry {
        let entry = self.entry(attempt);
        self.publish(entry.clone()).await;
        entry
    }

    /// Records the result of a request.
    pub async fn finish(&self, entry: AuditEntry, result: AuditResult, error: Option<&str>) {
        self.publish(AuditEntry { result, error: error.map(|error| clean(error, 512)), ..entry }).await;
    }

    /// Records a request that was not executed, or only counts it if there are many. It does not wait for storage.
    pub fn record_refusal(self: &Arc<Self>, attempt: Attempt, result: AuditResult, reason: &str) {
        let kind = (attempt.role, result);
        let count = *self.refusals.lock().entry(kind).and_modify(|count| *count += 1).or_insert(1);
        if count == 1 {
            drop(self.member.env.spawn("audit refusals", Arc::clone(self).end_interval(kind, attempt.via)));
        }
        if count <= REFUSALS_MAX {
            let (log, entry, reason) = (Arc::clone(self), self.entry(attempt), reason.to_owned());
            drop(self.member.env.spawn("audit refusal", async move { log.finish(entry, result, Some(&reason)).await }));
        }
    }

    async fn end_interval(self: Arc<Self>, (role, result): RefusalKind, via: &'static str) {
        self.member.env.sleep(REFUSAL_INTERVAL).await;
        let omitted = self.refusals.lock().remove(&(role, result)).unwrap_or(0).saturating_sub(REFUSALS_MAX);
        if omitted > 0 {
            let request = format!("{} in the last minute", counted(omitted, "more refused request"));
            let entry = self.entry(Attempt { via, actor: "various".to_owned(), role, request, ..Attempt::default() });
            self.finish(entry, result, None).await;
        }
    }

    /// The newest entries that match. For a first page, it fetches what another host has in addition.
    pub async fn page(&self, query: &AuditQuery) -> AuditPage {
        let mut warnings = Vec::new();
        if query.before.is_none() && replication::has_peers(&self.member) {
            let compared = self.member.env.timeout(COMPARE_TIMEOUT, self.reconcile()).await;
            if compared.flatten().is_none() {
                warnings.push("no other node confirmed this copy of the log, so entries may be missing".to_owned());
            }
        }
        warnings.extend(self.file.error().map(|error| format!("this node cannot write its copy of the log: {error}")));
        AuditPage { warnings, ..self.entries.lock().page(query) }
    }

    fn entry(&self, attempt: Attempt) -> AuditEntry {
        let Member { env, .. } = &self.member;
        let at_millis = env.wall_millis();
        AuditEntry {
            id: self.entries.lock().next_id(at_millis, env.random()),
            at_millis,
            node: self.member.own().map(|node| node_name(&self.member.view(), node)).unwrap_or_default(),
            via: attempt.via.to_owned(),
            actor: clean(&attempt.actor, ACTOR_BYTES_MAX),
            role: attempt.role,
            address: attempt.address.map(|address| clean(&address, 128)),
            request: clean(&attempt.request, REQUEST_BYTES_MAX),
            parameters: clean(&attempt.parameters, PIECE_BYTES_MAX),
            volume_id: None,
            result: AuditResult::Unknown,
            error: None,
        }
    }

    /// Stores an entry here and on the other hosts. It waits for two copies, but not for long.
    async fn publish(&self, entry: AuditEntry) {
        let AuditEntry { id, via, actor, address, request, parameters, volume_id, result, error, .. } = &entry;
        match result {
            AuditResult::Unknown => tracing::info!(id, via, actor, address, request, parameters, "audit: request"),
            _ => tracing::info!(id, actor, address, request, volume_id, %result, error, "audit: result"),
        }
        self.merge(vec![entry.clone()]);
        futures::join!(self.flush(), replication::broadcast(&self.member, entry));
    }

    /// Serves another host. Returns `None` if the entries cannot be stored.
    pub async fn serve(&self, request: Audit) -> Option<Reply> {
        match request {
            Audit::Store(entries) => {
                self.merge(entries);
                self.flush().await.then_some(Reply::Done)
            }
            Audit::Compare(digest) if digest == self.entries.lock().digest() => Some(Reply::Done),
            Audit::Compare(_) => Some(Reply::Versions(self.entries.lock().versions())),
            Audit::Fetch(ids) => Some(Reply::Entries(replication::batch(&self.entries.lock(), &ids))),
        }
    }

    /// Keeps this log and that of the next node equal, until it is aborted.
    pub(crate) async fn replicate(self: Arc<Self>) {
        let (mut revisions, mut applied) = (self.revisions.subscribe(), self.member.group.subscribe());
        let successor = || replication::ring(&self.member).first().copied();
        let mut pause = SETTLE;
        loop {
            revisions.borrow_and_update();
            let expected = successor();
            let is_equal = self.reconcile().await == expected;
            let changed = async {
                while successor() == expected {
                    tokio::select! {
                        biased;
                        _ = revisions.changed() => break,
                        result = applied.changed() => result.ok()?,
                    }
                }
                Some(())
            };
            pause = if is_equal { SETTLE } else { (pause * 2).min(RETRY_MAX) };
            let woken = if is_equal { Some(changed.await) } else { self.member.env.timeout(pause, changed).await };
            if woken == Some(None) {
                return;
            }
            self.member.env.sleep(SETTLE).await;
        }
    }

    /// Whether all current entries become durable in time.
    pub(crate) async fn flush(&self) -> bool {
        let revision = *self.revisions.borrow();
        self.file.wait_for(&self.member.env, revision).await
    }

    /// Writes new entries to the file until it is aborted.
    pub(crate) async fn save(self: Arc<Self>) {
        self.file.follow(&self.member.env, self.revisions.subscribe(), |saved| self.entries.lock().since(saved)).await;
    }

    /// Exchanges missing entries with the first node of the ring that responds, and returns that node.
    async fn reconcile(&self) -> Option<NodeId> {
        for node in replication::ring(&self.member).into_iter().take(PARTNERS_MAX) {
            if self.exchange(node).await.is_some() {
                return Some(node);
            }
        }
        None
    }

    async fn exchange(&self, node: NodeId) -> Option<()> {
        let call = |request: Audit| async move { self.member.call(node, &request, REQUEST_TIMEOUT).await };
        let digest = self.entries.lock().digest();
        let Reply::Versions(theirs) = call(Audit::Compare(digest)).await? else { return Some(()) };
        let (send, fetch) = self.entries.lock().difference(theirs);
        for ids in fetch.chunks(BATCH) {
            let Reply::Entries(entries) = call(Audit::Fetch(ids.to_vec())).await? else { return None };
            self.merge(entries);
        }
        for ids in send.chunks(BATCH) {
            let entries = replication::batch(&self.entries.lock(), ids);
            call(Audit::Store(entries)).await?;
        }
        Some(())
    }

    fn merge(&self, new: Vec<AuditEntry>) {
        let mut entries = self.entries.lock();
        new.into_iter().for_each(|entry| entries.merge(entry));
        self.revisions.send_if_modified(|known| std::mem::replace(known, entries.revision()) != entries.revision());
    }
}
