//! What `cluster init` and `node join` check before they change a disk or the cluster: ports, addresses, names and links.

use super::callback::{CallFailure, Nonce, STEP_WITHIN};
use super::candidate::{JOIN_FOR, exchange, joining_key};
use super::messages::{CallBack, Check, CheckAnswer, CheckRequest, Member};
use super::naming::{Located, default_host};
use super::{Place, begin, callback, refused};
use crate::settings::Settings;
use crate::settings::changes::refusal;
use futures::stream;
use futures::stream::StreamExt;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use xsan_api::command;
use xsan_cluster::error::ClusterError;
use xsan_env::{Env, Listener};
use xsan_wire::join::JoinToken;

/// Members that are checked at the same time.
const CHECKS_AT_ONCE: usize = 32;
/// Longest path of a Unix socket on Linux.
const SOCKET_PATH_BYTES_MAX: usize = 107;
const SKIP: &str = "To continue despite this, add --skip-network-checks";

/// What the operator asked for, beside the settings.
#[derive(Clone, Copy, Debug)]
pub struct Intent {
    /// The host replaces the node of its name.
    pub replaces: bool,
    /// `name` was not given, and follows `host`.
    pub default_name: bool,
    /// `host` was not given, and is the machine's host name.
    pub default_host: bool,
    /// Links are not tested.
    pub skip_network: bool,
}

/// Checks that the first host of a cluster can start its daemon, and reaches itself at its address.
pub async fn check_first(env: &Env, place: &Place, skip_network: bool) -> Result<(), ClusterError> {
    let _lock = begin(env, place).await?;
    check_alone(env, place, skip_network).await
}

/// The checks that need no other host.
pub(super) async fn check_alone(env: &Env, place: &Place, skip_network: bool) -> Result<(), ClusterError> {
    let listener = check_sockets(place).await?;
    if skip_network { Ok(()) } else { call_self(env, &place.settings, &listener).await }
}

/// Checks that a host can join, and that it and every running member reach each other. Changes the default names in `place` if
/// another machine has them. Returns warnings.
pub async fn check_joining(
    env: &Env,
    place: &mut Place,
    token: &JoinToken,
    peers: &[String],
    intent: Intent,
) -> Result<Vec<String>, ClusterError> {
    let _lock = begin(env, place).await?;
    let listener = check_sockets(place).await?;
    let checker = Checker { env, token, public_key: joining_key(&place.dir)?.public };
    let members = checker.members(peers).await?;
    let mut warnings = Vec::new();
    if !intent.replaces {
        warnings.extend(choose_names(env, &mut place.settings, &members, intent).await?);
    }
    check_earlier_attempt(&place.settings, &members)?;
    if !intent.skip_network {
        warnings.extend(checker.links(&place.settings, &members, &listener).await?);
    }
    Ok(warnings)
}

/// Gives `place` the name and the location of the cluster's witness, which it is to replace.
///
/// # Errors
/// The cluster has no witness, or cannot be asked.
pub async fn copy_witness_names(
    env: &Env,
    place: &mut Place,
    token: &JoinToken,
    peers: &[String],
) -> Result<(), ClusterError> {
    let _lock = begin(env, place).await?;
    let checker = Checker { env, token, public_key: joining_key(&place.dir)?.public };
    let witness = checker.members(peers).await?.into_iter().find(|member| member.is_witness);
    let Member { name, host, rack, zone, .. } =
        witness.ok_or_else(|| refusal("the cluster has no witness to replace".into(), "omit --replace".into()))?;
    place.settings = Settings { name, host, rack, zone, ..place.settings.clone() };
    Ok(())
}

/// Binds all TCP ports at once, so that two settings with one port are found too. Returns the listener for other nodes.
async fn check_sockets(Place { dir, settings, .. }: &Place) -> Result<Listener, ClusterError> {
    settings.check()?;
    if let Some(mismatch) = settings.family_mismatch() {
        return Err(refusal(mismatch, format!("use `--listen '[::]:{}'`", settings.listen.port())));
    }
    let socket = dir.join("admin.sock");
    if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
        let message =
            format!("{} is too long for a Unix socket ({SOCKET_PATH_BYTES_MAX} bytes at most)", socket.display());
        return Err(refusal(message, "choose a shorter --dir".into()));
    }
    let listener = bind(settings.listen, "--listen").await?;
    let mut held = Vec::new();
    for (address, flag) in [(settings.nbd, "--nbd"), (settings.metrics_listen, "--metrics-listen")] {
        if let Some(address) = address {
            held.push(bind(address, flag).await?);
        }
    }
    Ok(listener)
}

async fn bind(address: SocketAddr, flag: &str) -> Result<Listener, ClusterError> {
    Listener::tcp(address).await.map_err(|error| {
        let next_step = match error.kind() {
            io::ErrorKind::AddrInUse => format!(
                "choose another port with {flag}, or stop the program that uses it: `ss -ltnp 'sport = :{}'` shows it",
                address.port()
            ),
            io::ErrorKind::AddrNotAvailable => format!("give {flag} an address of this host: `ip address` lists them"),
            _ => format!("choose another address or port with {flag}"),
        };
        refusal(format!("cannot listen on {address}: {error}"), next_step)
    })
}

/// Runs `calls` while `listener` answers them.
async fn answering<T>(env: &Env, listener: &Listener, nonce: Nonce, calls: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        done = calls => done,
        never = callback::answer(env, listener, nonce) => never,
    }
}

/// With port 0, the daemon's port is not known before it starts.
fn can_be_called(settings: &Settings) -> bool {
    settings.listen.port() != 0
}

async fn call_self(env: &Env, settings: &Settings, listener: &Listener) -> Result<(), ClusterError> {
    if !can_be_called(settings) {
        return Ok(());
    }
    let (nonce, Settings { address, listen, .. }) = (env.random_u128().to_le_bytes(), settings);
    answering(env, listener, nonce, callback::call(env, address, nonce)).await.map_err(|failure| {
        refusal(
            format!("this host listens on {listen}, but is not reachable at {address}: {failure}"),
            format!("correct --address or --listen, and run this command again. {SKIP}"),
        )
    })
}

async fn choose_names(
    env: &Env,
    settings: &mut Settings,
    members: &[Member],
    intent: Intent,
) -> Result<Option<String>, ClusterError> {
    let assigned = xsan_env::addresses::assigned().map_err(ClusterError::io("cannot list this host's addresses"))?;
    let is_own = |found: SocketAddr| found.ip().is_loopback() || assigned.iter().any(|own| own.address == found.ip());
    let mut located = Vec::new();
    for member in members.iter().filter(|member| member.host.starts_with(&settings.host)) {
        let address = member.address.clone();
        let resolved = env.blocking(move || address.to_socket_addrs()).await;
        located.push(Located { member, is_local: resolved.is_ok_and(|mut found| found.any(is_own)) });
    }
    let is_remote = |other: &&Located<'_>| !other.is_local && !other.member.is_candidate;
    let namesake = located.iter().filter(is_remote).find(|other| other.member.host == settings.host);
    let Some(Located { member: Member { name, host, address, .. }, .. }) = namesake else { return Ok(None) };
    if intent.default_host {
        settings.host = default_host(host, &settings.address, &located)?;
        if intent.default_name {
            settings.name.clone_from(&settings.host);
        }
    }
    Ok(Some(match settings.host == *host {
        true => format!("node {name} at {address} also has host {host}: XSAN assumes that the two nodes fail together"),
        false => format!(
            "the machine at {address} is also called {host}, so this one joins as host {} (--host sets another name)",
            settings.host
        ),
    }))
}

/// The cluster keeps the location that an interrupted join has registered.
fn check_earlier_attempt(settings: &Settings, members: &[Member]) -> Result<(), ClusterError> {
    let earlier = members.iter().find(|member| member.is_candidate && member.name == settings.name);
    let Some(Member { name, host, rack, zone, .. }) = earlier else { return Ok(()) };
    if (host, rack, zone) == (&settings.host, &settings.rack, &settings.zone) {
        return Ok(());
    }
    let flags = super::location_flags(host, rack.as_deref(), zone.as_deref());
    Err(refusal(
        format!("cannot join: an earlier attempt registered {name} with another host, rack or zone"),
        format!("pass exactly `{flags}`, or first run `{}` on a member", command!("node remove {}", name)),
    ))
}

/// Sends checks to members.
struct Checker<'a> {
    env: &'a Env,
    token: &'a JoinToken,
    public_key: Vec<u8>,
}

impl Checker<'_> {
    async fn ask(&self, peer: &str, call_back: Option<CallBack>) -> Result<CheckAnswer, String> {
        let (number, secret, public_key) = (self.token.number(), self.token.secret(), self.public_key.clone());
        // The member must look up a name before it can call back.
        let is_quick = call_back.as_ref().is_some_and(|call| call.address.parse::<SocketAddr>().is_ok());
        let patience = if is_quick { 3 * STEP_WITHIN } else { JOIN_FOR };
        let request = CheckRequest { check: Check { number, secret, public_key, call_back } };
        let body = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
        let answer = exchange(self.env, self.token, peer, &body, patience).await?;
        serde_json::from_slice(&answer)
            .map_err(|_| format!("{peer} does not support this release's checks; upgrade it"))
    }

    /// The members, according to the first of `peers` that answers.
    async fn members(&self, peers: &[String]) -> Result<Vec<Member>, ClusterError> {
        let mut failures = Vec::new();
        for peer in peers {
            match self.ask(peer, None).await {
                Ok(CheckAnswer::Members(members)) => return Ok(members),
                Ok(CheckAnswer::Denied { message, retry: true }) => failures.push(format!("{peer} refuses: {message}")),
                Ok(CheckAnswer::Denied { message, retry: false }) => {
                    return Err(refused(format!(
                        "{peer} refuses: {message}. `xsan cluster token` creates a new token"
                    )));
                }
                Ok(CheckAnswer::CalledBack(_)) => failures.push(format!("{peer} has not named the members")),
                Err(failure) => failures.push(failure),
            }
        }
        let advice = "Check that --peer names a host of the cluster, and that its daemon is running";
        Err(refused(format!("{}. {advice}", failures.join("; "))))
    }

    /// Checks the links to all running members, and reports all that fail. Returns warnings.
    async fn links(
        &self,
        settings: &Settings,
        members: &[Member],
        listener: &Listener,
    ) -> Result<Vec<String>, ClusterError> {
        let others = members.iter().filter(|member| member.name != settings.name && !member.is_candidate);
        let (running, offline): (Vec<&Member>, Vec<&Member>) = others.partition(|member| member.is_up);
        let nonce = self.env.random_u128().to_le_bytes();
        let checks = stream::iter(&running).map(|member| self.link(settings, member, nonce)).buffered(CHECKS_AT_ONCE);
        let broken: Vec<_> = answering(self.env, listener, nonce, checks.collect()).await;
        let (problems, mut steps): (Vec<String>, Vec<String>) = broken.into_iter().flatten().unzip();
        let mut seen = std::collections::BTreeSet::new();
        steps.retain(|step| seen.insert(step.clone()));
        if problems.is_empty() {
            return Ok(offline
                .iter()
                .map(|it| format!("{} is not up, so the link to it was not checked", it.name))
                .collect());
        }
        Err(refusal(
            format!("cannot join: {}", problems.join("; ")),
            format!("{}; then run this command again. {SKIP}", steps.join("; ")),
        ))
    }

    /// The problem of the link to a member, and the advice for it.
    async fn link(&self, settings: &Settings, member: &Member, nonce: Nonce) -> Option<(String, String)> {
        let (own, Member { name, address, .. }) = (&settings.address, member);
        let call_back = can_be_called(settings).then(|| CallBack { address: own.clone(), nonce });
        Some(match self.ask(address, call_back).await {
            Ok(CheckAnswer::CalledBack(None) | CheckAnswer::Members(_)) => return None,
            Ok(CheckAnswer::CalledBack(Some(failure @ CallFailure::LargePacketsLost))) => (
                format!("between {name} and this host, {failure}"),
                "set the same MTU on the hosts and on the switch ports between them".to_owned(),
            ),
            Ok(CheckAnswer::CalledBack(Some(failure))) => (
                format!("{name} cannot reach this host at {own}: {failure}"),
                format!("correct --address, or open TCP port {} in this host's firewall", settings.listen.port()),
            ),
            Ok(CheckAnswer::Denied { message, .. }) => {
                (format!("{name} refuses: {message}"), format!("run `xsan health` on {name}"))
            }
            Err(failure) => (
                format!("node {name}: {failure}"),
                format!(
                    "check the route and the firewall between this host and {name}, and `address` in its xsan.toml"
                ),
            ),
        })
    }
}
