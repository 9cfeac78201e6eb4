//! Runs a task for each target, which delivers its messages and records them (docs/design/notifications.md#who-sends).

use crate::message::{Change, Description, Message, Origin};
use crate::outbox::Outbox;
use crate::plan::Rules;
use crate::records::{ClusterName, Failure, Sent, Stored, Target};
use crate::settings;
use crate::transport::{Delivery, Network, Retry, Transport, Undelivered};
use crate::watch::Check;
use futures::FutureExt;
use raft_meta::{Consensus, MetaState, NodeState, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_api::{ClusterStatus, HealthCode, NodeStatus, NotificationKind, NotificationTest};
use xsan_cluster::rpc::Operation;
use xsan_cluster::{ClusterError, Member, duties};
use xsan_env::Mutex;
use xsan_types::NodeId;

const SEND_TIMEOUT: Duration = Duration::from_secs(15);
/// RFC 5321, 4.5.3.2, gives a server ten minutes after the data. A client that gives up earlier sends duplicates.
const MAIL_TIMEOUT: Duration = Duration::from_mins(11);
/// An attempt that takes longer is a problem, although it continues.
const REPORTED_AFTER: Duration = Duration::from_mins(1);
/// Recipients that have deferred a mail which others have got are tried so often, at the longest pause.
const LATE_TRIES: u32 = 60;
/// The pause after a failure doubles between these.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// So many hosts stand for their cluster in a title.
const NAMING_HOSTS: usize = 2;
/// Failures in a row that are a problem.
const FAILURES_MIN: u32 = 2;
/// Without a quorum, a host waits so much longer for each host that should send before it.
const STAGGER: Duration = Duration::from_secs(15);
/// How long the next message waits for the metadata.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

/// Tells other hosts what a target has accepted, while that cannot be recorded.
#[derive(Serialize, Deserialize)]
pub struct Notified {
    target: u64,
    sent: Sent,
}

/// Asks a host to deliver a message, or a heartbeat, to the target with this name. The response is its error.
#[derive(Serialize, Deserialize)]
pub struct Deliver {
    target: String,
    message: Option<Message>,
}
xsan_cluster::request!(Deliver -> Option<String>);

/// What a reader must know beyond the problems of one incident.
fn caveat(status: &ClusterStatus, has_quorum: bool, own: &str) -> String {
    if !has_quorum {
        let (reached, all) = (status.nodes.iter().filter(|node| node.answers).count(), status.nodes.len());
        return format!(
            "\n{own} has no quorum, and reaches {reached} of {all} hosts. If it is only cut off, the others may be working.\n"
        );
    }
    let exposed = status.pools.iter().filter(|pool| pool.volumes > 0 && pool.tolerates > 0 && pool.survives == Some(0));
    let exposed: Vec<&str> = exposed.map(|pool| pool.name.as_str()).collect();
    if exposed.is_empty() {
        return String::new();
    }
    format!("\nThese pools have no redundancy left: {}.\n", xsan_api::text::names(&exposed))
}

/// The name of a cluster that has got none: its first hosts.
fn by_hosts(view: &MetaState) -> String {
    let mut names = view.data_nodes().map(|node| node.name.as_str());
    let first: Vec<&str> = names.by_ref().take(NAMING_HOSTS).collect();
    format!("{}{}", first.join(","), if names.next().is_some() { ",..." } else { "" })
}

fn is_test(message: Option<&Message>) -> bool {
    message.is_some_and(|message| message.change == Change::Test)
}

/// An admin waits for the result of a test.
fn time_limit(target: &Target, message: Option<&Message>) -> Duration {
    if target.mail.is_some() && !is_test(message) { MAIL_TIMEOUT } else { SEND_TIMEOUT }
}

/// What the checks and the task of a target share.
struct Channel {
    name: String,
    target: Target,
    outbox: Mutex<Outbox>,
    has_work: Notify,
}

/// The notifications of one host.
pub struct Notifier {
    member: Member,
    transport: OnceLock<Arc<dyn Transport>>,
    /// By the ID of the target.
    channels: Mutex<BTreeMap<u64, Arc<Channel>>>,
}

impl Notifier {
    /// It sends nothing until it [runs](Self::run).
    pub fn new(member: &Member) -> Arc<Self> {
        Arc::new(Self { member: member.clone(), transport: OnceLock::new(), channels: Mutex::default() })
    }

    /// Replaces the network, if nothing was sent yet.
    pub fn set_transport(&self, transport: Arc<dyn Transport>) {
        self.transport.get_or_init(|| transport);
    }

    /// The shortest delay of the targets that are told of incidents, if there are any.
    pub fn shortest_delay(&self) -> Option<Duration> {
        let channels = self.channels.lock();
        let reported = channels.values().filter(|channel| channel.target.kind != NotificationKind::Heartbeat);
        reported.map(|channel| Duration::from_secs(channel.target.seconds.into())).min()
    }

    /// Runs until it is aborted or the metadata shuts down.
    pub async fn run(self: Arc<Self>) {
        let tasks = || {
            let (view, mut channels) = (self.member.view(), self.channels.lock());
            let mut before = std::mem::take(&mut *channels);
            for (name, target) in Target::all(&view) {
                let (id, name, has_work) = (target.id, name.to_owned(), Notify::new());
                let outbox = Mutex::new(Outbox::new(Duration::from_secs(target.seconds.into())));
                let channel =
                    before.remove(&id).unwrap_or_else(|| Arc::new(Channel { name, target, outbox, has_work }));
                channels.insert(id, channel);
            }
            channels.iter().map(|(id, it)| (*id, Arc::clone(&self).serve(Arc::clone(it)).boxed())).collect()
        };
        duties::follow(&self.member.env, self.member.group.subscribe(), tasks).await;
    }

    /// Queues the messages that are due after a check of the cluster. It never waits.
    pub fn observe(&self, status: &ClusterStatus, has_quorum: bool) {
        let (view, now, now_millis) = (self.member.view(), self.member.env.now(), self.member.time().millis);
        let channels: Vec<_> = self.channels.lock().values().cloned().collect();
        // A removed host knows nothing of the cluster, and only the leader knows all of it.
        let is_removed = status.problems.iter().any(|problem| problem.code == HealthCode::NODE_REMOVED);
        if channels.is_empty() || is_removed || has_quorum && !self.member.leads() {
            return;
        }
        let is_planned = |node: &&NodeStatus| {
            let down_for = node.seconds_in_state(now_millis).filter(|_| node.state == "down").unwrap_or(0);
            node.maintenance_seconds.is_some_and(|allowed| down_for < allowed)
        };
        let check = Check {
            caveat: caveat(status, has_quorum, &self.node_name()),
            problems: status.problems.clone(),
            volumes: status.volumes.iter().filter(|it| !it.disconnected_clients.is_empty()).cloned().collect(),
            mutes: settings::mutes(&view, now_millis),
            planned: status.nodes.iter().filter(is_planned).map(|node| node.name.clone()).collect(),
            is_shut_down: view.data_nodes().all(|node| view.maintenance(node.id).is_some()),
        };
        let before = status.nodes.iter().filter(|node| node.answers && Some(NodeId(node.id)) < self.member.own());
        let stagger = (!has_quorum).then(|| STAGGER * before.count() as u32);
        for channel in channels.iter().filter(|channel| channel.target.kind != NotificationKind::Heartbeat) {
            let (Channel { name, target, .. }, mut outbox) = (&**channel, channel.outbox.lock());
            outbox.watch.add(now, &check, |problem| {
                problem.code == HealthCode::NOTIFICATION_FAILED && problem.subject == *name
            });
            outbox.learn(Sent::find(&view, name).unwrap_or_default());
            let delay = Duration::from_secs(target.seconds.into());
            outbox.plan(Rules { delay, errors_only: target.errors_only, stagger, now_millis }, || self.origin(name));
            channel.has_work.notify_one();
        }
    }

    /// Takes note of another host's delivery.
    pub fn learn(&self, Notified { target, sent }: Notified) {
        if let Some(channel) = self.channels.lock().get(&target) {
            channel.outbox.lock().learn(sent);
            channel.has_work.notify_one();
        }
    }

    fn node_name(&self) -> String {
        let view = self.member.view();
        let node = self.member.own().and_then(|own| view.node(own));
        node.map_or_else(|| "this host".to_owned(), |node| node.name.to_string())
    }

    fn origin(&self, target: &str) -> Origin {
        let (view, node) = (self.member.view(), self.node_name());

        let shown = ClusterName::find(&view, target).map_or_else(|| by_hosts(&view), |name| name.0);
        Origin { cluster: view.cluster.to_string(), shown, node, at_millis: self.member.time().millis }
    }

    async fn send(&self, target: &Target, message: Option<&Message>) -> Delivery {
        let (env, limit) = (&self.member.env, time_limit(target, message));
        let transport = self.transport.get_or_init(|| Arc::new(Network(env.clone())));
        let late = || Err(format!("the receiver did not respond within {} s", limit.as_secs()).into());
        env.timeout(limit, transport.send(target, message)).await.unwrap_or_else(late)
    }

    /// As [`Self::send`]. Recipients that defer the message get it in the background, so that they delay nobody else.
    async fn send_to_all(self: &Arc<Self>, name: &str, target: &Target, message: Option<&Message>) -> Delivery {
        let result = self.send(target, message).await;
        if let (Err(Undelivered { retry: Retry::Only(to), .. }), Some(message)) = (&result, message) {
            let late = Arc::clone(self).send_late(name.to_owned(), target.to(to.clone()), message.clone());
            drop(self.member.env.spawn("late recipients", late));
        }
        result
    }

    async fn send_late(self: Arc<Self>, name: String, mut target: Target, message: Message) {
        for _ in 0..LATE_TRIES {
            self.member.env.sleep(RETRY_AFTER.1).await;
            let exists = Target::find(&self.member.view(), &name).is_some_and(|current| current.id == target.id);
            if !exists || target.mail.as_ref().is_none_or(|mail| mail.to.is_empty()) {
                return;
            }
            match self.send(&target, Some(&message)).await.map_err(|undelivered| undelivered.retry) {
                Ok(()) | Err(Retry::Never | Retry::After(_)) => return,
                Err(Retry::Only(to)) => target = target.to(to),
                Err(Retry::Soon) => {}
            }
        }
    }

    /// Has a host deliver a message. `None`: it does not respond.
    async fn send_from(
        &self,
        node: NodeId,
        name: &str,
        target: &Target,
        message: Option<&Message>,
    ) -> Option<Delivery> {
        let request = Deliver { target: name.to_owned(), message: message.cloned() };
        let response = self.member.call(node, &request, time_limit(target, message) + RECORD_TIMEOUT).await;
        Some(response?.map_or(Ok(()), |reason| Err(reason.into())))
    }

    /// Delivers a message for another host. The response is its error.
    pub async fn deliver(self: &Arc<Self>, Deliver { target: name, message }: Deliver) -> Option<String> {
        let target = match settings::find(&self.member.view(), &name) {
            Ok(target) => target,
            Err(error) => return Some(error.message),
        };
        if is_test(message.as_ref()) {
            return Some(self.send(&target, message.as_ref()).await.err()?.reason);
        }
        let Undelivered { reason, retry } = self.send_to_all(&name, &target, message.as_ref()).await.err()?;
        // After an error, the other host would repeat it for the recipients that have it.
        (!matches!(retry, Retry::Only(_))).then_some(reason)
    }

    /// Tries another host too, because this one may lack the route, the name server or the permission to relay.
    async fn send_or_relay(
        self: &Arc<Self>,
        Channel { name, target, .. }: &Channel,
        message: Option<&Message>,
    ) -> Delivery {
        let undelivered = match self.send_to_all(name, target, message).await {
            Err(undelivered) if matches!(undelivered.retry, Retry::Soon | Retry::Never) => undelivered,
            result => return result,
        };
        let view = self.member.view();
        let others = view.nodes.values().filter(|node| node.state == NodeState::Up && !self.member.is(node.id));
        let others: Vec<NodeId> = others.map(|node| node.id).collect();
        match self.member.env.random().checked_rem(others.len() as u64) {
            Some(at) => match self.send_from(others[at as usize], name, target, message).await {
                Some(result) => result.or(Err(undelivered)),
                // A refusal is final only if a second host has got one.
                None => Err(undelivered.reason.into()),
            },
            None => Err(undelivered),
        }
    }

    async fn serve(self: Arc<Self>, channel: Arc<Channel>) {
        let (env, mut failures) = (&self.member.env, 0);
        let interval = Duration::from_secs(channel.target.seconds.into());
        let is_heartbeat = channel.target.kind == NotificationKind::Heartbeat;
        // The result of the last attempt, until it is recorded.
        let mut unrecorded = None;
        loop {
            let result = if is_heartbeat { self.beat(&channel).await } else { self.deliver_next(&channel).await };
            match &result {
                Some(Err(Undelivered { reason, .. })) => {
                    tracing::warn!(name = channel.name, reason, "cannot deliver a notification");
                    failures += 1;
                }
                _ => failures = 0,
            }
            let is_certain = |it: &Delivery| it.as_ref().err().is_none_or(|it| it.retry != Retry::Soon);
            unrecorded = result.clone().filter(|it| is_certain(it) || failures >= FAILURES_MIN).or(unrecorded);
            let is_recorded = self.record(&channel.name, &channel.target, Some(&channel), unrecorded.as_ref()).await;
            unrecorded.take_if(|_| is_recorded);
            let backoff = RETRY_AFTER.0.saturating_mul(1 << failures.clamp(1, 8).saturating_sub(1)).min(RETRY_AFTER.1);
            match result {
                Some(Err(Undelivered { retry: Retry::After(pause), .. })) => env.sleep(pause.max(backoff)).await,
                Some(Err(Undelivered { retry: Retry::Soon, .. })) if !is_heartbeat || backoff < interval => {
                    env.sleep(backoff).await
                }
                Some(_) if is_heartbeat => env.sleep(interval).await,
                Some(_) => {}
                // A new leader must not wait for a whole interval.
                None if is_heartbeat || !is_recorded => {
                    env.timeout(RETRY_AFTER.0, channel.has_work.notified()).await;
                }
                None => channel.has_work.notified().await,
            }
        }
    }

    /// `None`: this host is not a leader with a quorum.
    async fn beat(self: &Arc<Self>, channel: &Channel) -> Option<Delivery> {
        Some(()).filter(|()| self.member.leads())?;
        self.member.env.timeout(RECORD_TIMEOUT, self.member.newest_view()).await?.ok()?;
        Some(self.send_or_relay(channel, None).await)
    }

    /// `None`: nothing is queued.
    async fn deliver_next(self: &Arc<Self>, channel: &Channel) -> Option<Delivery> {
        let (message, sent) = {
            let mut outbox = channel.outbox.lock();
            outbox.learn(Sent::find(&self.member.view(), &channel.name).unwrap_or_default());
            outbox.next()?
        };
        let message = message.sent_at(self.member.time().millis);
        let mut attempt = std::pin::pin!(self.send_or_relay(channel, Some(&message)));
        let result = match self.member.env.timeout(REPORTED_AFTER, &mut attempt).await {
            Some(result) => result,
            None => {
                let pending = Err(format!("the receiver has not responded for {} s", REPORTED_AFTER.as_secs()).into());
                self.record(&channel.name, &channel.target, None, Some(&pending)).await;
                attempt.await
            }
        };
        if result.is_ok() {
            tracing::info!(name = channel.name, title = message.title, "notification delivered");
        }
        // A message that is not repeated must not block the next one.
        if result.as_ref().err().is_none_or(|it| matches!(it.retry, Retry::Never | Retry::Only(_))) {
            channel.outbox.lock().accept(sent.clone());
            if !self.member.leads() {
                self.member.broadcast(Operation::Notified, &Notified { target: channel.target.id, sent });
            }
        }
        Some(result)
    }

    /// Stores what was delivered, and whether deliveries work. Returns whether the metadata has all of that.
    async fn record(&self, name: &str, target: &Target, channel: Option<&Channel>, result: Option<&Delivery>) -> bool {
        let delivered = channel.map(|channel| channel.outbox.lock().delivered.clone()).unwrap_or_default();
        let Origin { node, at_millis, .. } = self.origin(name);
        // The transaction does not name the target, whose secrets would make every data disk rewrite its copy of the metadata.
        // What it leaves for a target that is removed meanwhile has no effect.
        let decide = |view: &MetaState, records: &mut Transaction| {
            if Target::find(view, name).is_none_or(|current| current.id != target.id) {
                return;
            }
            let stored = Sent::find(view, name).unwrap_or_default();
            let mut merged = stored.clone();
            merged.merge(delivered.0.clone());
            if merged != stored {
                merged.put(view, records, name);
            }
            match (result, Failure::find(view, name)) {
                (Some(Ok(())), Some(_)) => Failure::delete(view, records, name),
                (Some(Err(Undelivered { reason, .. })), None) => {
                    Failure { since_millis: at_millis, node: node.clone(), reason: reason.clone() }
                        .put(view, records, name);
                }
                _ => {}
            }
        };
        // Without this, every check would ask the quorum.
        let mut changes = Transaction::default();
        decide(&self.member.view(), &mut changes);
        let commit = self.member.transact(|view, records| {
            decide(view, records);
            Ok(())
        });
        changes.is_empty() || matches!(self.member.env.timeout(RECORD_TIMEOUT, commit).await, Some(Ok(())))
    }

    /// Sends a test message from this host, or from all. If each one arrives, a recorded failure ends.
    ///
    /// # Errors
    /// The target does not exist.
    pub async fn test(&self, name: &str, all_hosts: bool) -> Result<Vec<NotificationTest>, ClusterError> {
        let view = self.member.view();
        let target = &settings::find(&view, name)?;
        let from = async |id: Option<NodeId>, node: String| {
            let origin = Origin { node: node.clone(), ..self.origin(name) };
            let message = Message::new(origin, "test", Change::Test, Description::test(name, &node));
            let message = (target.kind != NotificationKind::Heartbeat).then_some(&message);
            let result = match id {
                Some(id) => self
                    .send_from(id, name, target, message)
                    .await
                    .unwrap_or_else(|| Err("this host does not respond".into())),
                None => self.send(target, message).await,
            };
            NotificationTest { node, error: result.err().map(|undelivered| undelivered.reason) }
        };
        let others =
            view.nodes.values().filter(|it| all_hosts && it.state != NodeState::Removed && !self.member.is(it.id));
        let hosts: Vec<_> =
            others.map(|node| (Some(node.id), node.name.to_string())).chain([(None, self.node_name())]).collect();
        let mut results = futures::future::join_all(hosts.into_iter().map(|(id, node)| from(id, node))).await;
        results.sort_by(|one, other| one.node.cmp(&other.node));
        if results.iter().all(|result| result.error.is_none()) {
            self.record(name, target, None, Some(&Ok(()))).await;
        }
        Ok(results)
    }
}
