//! The network between hosts: who listens where, who is cut off, and which links are broken.

use super::hardware::Switch;
use super::traffic::Traffic;
use crate::executor::Dice;
use crate::link::Weather;
use crate::socket::{self, Road, Tap};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::mpsc;
use xsan_cluster::connectivity::links::Network;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Listener, Stream};
use xsan_wire::frame::Kind;

/// Connections that wait to be accepted.
const BACKLOG: usize = 64;

/// The largest piece that passes a link with too small an MTU.
const SMALL_BYTES: usize = 1400;

/// One way to another site.
const REMOTE_US: u64 = 10_000;

/// What is wrong with the link from one host to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Breakage {
    /// Nothing passes.
    Blocked,
    /// Nothing passes, and neither end gets a relay, as if the other hosts ran release 0.2.0.
    Unrelayed,
    /// The packets of the first host are lost. What the second one sends on an existing connection arrives.
    PacketsLost,
    /// A firewall blocks the connections that the first host makes; those of the second one work.
    OneWay,
    /// Only small packets pass.
    SmallMtu,
}

/// The cables between all hosts.
pub(super) struct Cables {
    world: Env,
    pub weather: Arc<Weather>,
    dice: Mutex<Dice>,
    listeners: Mutex<BTreeMap<String, mpsc::Sender<Stream>>>,
    cut_off: Mutex<BTreeSet<String>>,
    remote: Mutex<BTreeSet<String>>,
    /// The link to the remote hosts.
    pub remote_link: Arc<crate::bandwidth::Bandwidth>,
    broken: Mutex<Vec<(String, String, Breakage)>>,
    traffic: OnceLock<Arc<Traffic>>,
    /// If it is set, it carries all connections in place of the weather.
    pub switch: OnceLock<Arc<Switch>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn host_number(address: &str) -> u64 {
    let number = address.strip_prefix('h').and_then(|rest| rest.split(':').next()?.parse().ok());
    number.expect("the address of a machine")
}

impl Cables {
    pub(super) fn new(world: &Env, dice: Dice) -> Arc<Self> {
        Arc::new(Self {
            world: world.clone(),
            weather: Arc::default(),
            dice: Mutex::new(dice),
            listeners: Mutex::default(),
            cut_off: Mutex::default(),
            remote: Mutex::default(),
            remote_link: Arc::default(),
            broken: Mutex::default(),
            traffic: OnceLock::new(),
            switch: OnceLock::new(),
        })
    }

    /// The traffic of the connections that were made after the first call.
    pub(super) fn traffic(&self) -> &Traffic {
        self.traffic.get_or_init(Arc::default)
    }

    /// A process listens from now on, until it ends.
    pub(super) fn listen(&self, address: &str) -> Listener {
        let (sender, arriving) = mpsc::channel(BACKLOG);
        lock(&self.listeners).insert(address.to_owned(), sender);
        Listener::Memory(tokio::sync::Mutex::new(arriving))
    }

    /// The round trip to this host takes 20 ms.
    pub(super) fn make_remote(&self, address: &str) {
        lock(&self.remote).insert(address.to_owned());
    }

    fn weather_between(&self, ends: [&str; 2]) -> Arc<Weather> {
        match ends.iter().any(|end| lock(&self.remote).contains(*end)) {
            true => Arc::new(Weather {
                distance_us: REMOTE_US.into(),
                bandwidth: Arc::clone(&self.remote_link),
                ..Weather::default()
            }),
            false => Arc::clone(&self.weather),
        }
    }

    /// Nothing comes from this host or to it until [`Cables::repair`].
    pub(super) fn cut(&self, address: &str) {
        lock(&self.cut_off).insert(address.to_owned());
    }

    /// One link is broken until [`Cables::repair`].
    pub(super) fn break_link(&self, one: &str, other: &str, breakage: Breakage) {
        lock(&self.broken).push((one.to_owned(), other.to_owned(), breakage));
    }

    pub(super) fn repair(&self) {
        lock(&self.cut_off).clear();
        lock(&self.broken).clear();
    }

    /// A host was removed, so its broken links no longer matter.
    pub(super) fn unplug(&self, address: &str) {
        lock(&self.broken).retain(|(one, other, _)| one != address && other != address);
    }

    pub(super) fn is_repaired(&self) -> bool {
        lock(&self.cut_off).is_empty() && lock(&self.broken).is_empty()
    }

    fn has_no_relay(&self, address: &str) -> bool {
        lock(&self.broken)
            .iter()
            .any(|(one, other, it)| *it == Breakage::Unrelayed && (one == address || other == address))
    }

    /// Whether a piece is lost on a connection that `from` has made. A reply is sent by `to`.
    fn loses(&self, from: &str, to: &str, is_reply: bool, bytes: usize) -> bool {
        let is_lost = |(one, other, breakage): &(String, String, Breakage)| {
            let (is_forward, is_back) = (one == from && other == to, one == to && other == from);
            match breakage {
                Breakage::Blocked | Breakage::Unrelayed => is_forward || is_back,
                Breakage::PacketsLost if is_reply => is_back,
                Breakage::OneWay | Breakage::PacketsLost => is_forward,
                Breakage::SmallMtu => (is_forward || is_back) && bytes > SMALL_BYTES,
            }
        };
        let cut_off = lock(&self.cut_off);
        from != to && (cut_off.contains(from) || cut_off.contains(to) || lock(&self.broken).iter().any(is_lost))
    }
}

/// The cables as one host uses them.
pub(super) struct Port {
    pub cables: Arc<Cables>,
    pub address: String,
}

impl Network for Port {
    fn connect(&self, to: String) -> BoxFuture<'static, io::Result<Stream>> {
        let (cables, from) = (Arc::clone(&self.cables), self.address.clone());
        Box::pin(async move {
            if cables.loses(&from, &to, false, 0) || cables.loses(&from, &to, true, 0) {
                // No answer comes.
                return std::future::pending().await;
            }
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let listener = lock(&cables.listeners).get(&to).cloned().ok_or_else(refused)?;
            if let Some(switch) = cables.switch.get() {
                let (ours, theirs) = switch.connect(host_number(&from), host_number(&to));
                return listener.send(theirs).await.map(|()| ours).map_err(|_| refused());
            }
            let is_tunnel = Arc::<AtomicBool>::default();
            let roads = [false, true].map(|is_reply| {
                let (way, from, to, is_tunnel) =
                    (Arc::clone(&cables), from.clone(), to.clone(), Arc::clone(&is_tunnel));
                let weather = cables.weather_between([&from, &to]);
                let is_closed = Arc::new(move |bytes| {
                    way.loses(&from, &to, is_reply, bytes)
                        || is_tunnel.load(Ordering::Relaxed) && way.has_no_relay(&from)
                });
                Road { world: cables.world.clone(), weather, is_closed }
            });
            let [requests, replies] = cables.traffic.get().map_or([None, None], |traffic| traffic.taps().map(Some));
            let taps = [Some(detect_tunnel(is_tunnel, requests)), replies];
            let (ours, theirs) = socket::tapped(roads, &mut lock(&cables.dice), taps);
            listener.send(theirs).await.map_err(|_| refused())?;
            Ok(ours)
        })
    }
}

/// Notes whether the first frame asks for a tunnel (docs/protocol/wire.md), and passes all bytes to `next`.
fn detect_tunnel(is_tunnel: Arc<AtomicBool>, mut next: Option<Tap>) -> Tap {
    let mut is_tunnel = Some(is_tunnel);
    Box::new(move |bytes| {
        if let (Some(is_tunnel), [_, _, _, _, _, kind, _, _, code, ..]) = (is_tunnel.take(), bytes) {
            is_tunnel.store(*kind == Kind::Hello as u8 && *code == 1, Ordering::Relaxed);
        }
        next.iter_mut().for_each(|tap| tap(bytes));
    })
}
