//! Connects to hosts by name without depending on a name server, which may be a guest of this cluster
//! (docs/design/hosts.md#names).

use super::links::Network;
use futures::FutureExt;
use futures::future::{Shared, select_ok};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::file::Directory;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Mutex, Stream};

/// See docs/format/resolved-names.md.
const FILE: &str = "resolved.json";
const VERSION: u32 = 1;
/// How long a connection waits for the name server if it could use remembered addresses.
const LOOKUP_WITHIN: Duration = Duration::from_millis(200);
/// The delay before the next address of a name is tried as well.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(150);

type Names = BTreeMap<String, Vec<SocketAddr>>;
type LookUp = Arc<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    names: Names,
}

fn encode(names: Names) -> Vec<u8> {
    serde_json::to_vec(&Stored { version: VERSION, names }).unwrap_or_default()
}

fn decode(bytes: &[u8]) -> Option<Names> {
    serde_json::from_slice::<Stored>(bytes).ok().filter(|stored| stored.version == VERSION).map(|stored| stored.names)
}

/// The machine's network, with the addresses that names last had. TLS verifies the peer, so an outdated one does no harm.
#[derive(Clone)]
pub struct Resolver(Arc<Inner>);

struct Inner {
    env: Env,
    look_up: LookUp,
    directory: Option<Arc<dyn Directory>>,
    state: Mutex<State>,
    /// What the file holds. Locked while it is written.
    saved: tokio::sync::Mutex<Names>,
}

#[derive(Default)]
struct State {
    names: Names,
    /// At most one per name. It outlives the connection attempt that began it, so that a slow answer is not lost.
    lookups: BTreeMap<String, Shared<BoxFuture<'static, Result<(), String>>>>,
}

impl Resolver {
    /// Remembers addresses in `directory`, or else only in memory.
    pub async fn open(env: &Env, directory: Option<Arc<dyn Directory>>) -> Self {
        Self::with_lookup(env, directory, Arc::new(|name| name.to_socket_addrs().map(Vec::from_iter))).await
    }

    async fn with_lookup(env: &Env, directory: Option<Arc<dyn Directory>>, look_up: LookUp) -> Self {
        let bytes = match &directory {
            Some(directory) => directory.read(FILE).await.ok().flatten(),
            None => None,
        };
        let names = bytes.and_then(|bytes| decode(&bytes)).unwrap_or_default();
        let (state, saved) = (Mutex::new(State { names: names.clone(), ..State::default() }), names.into());
        Self(Arc::new(Inner { env: env.clone(), look_up, directory, state, saved }))
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let (lookup, is_known) = {
            let mut state = self.0.state.lock();
            let lookup = state.lookups.entry(name.to_owned()).or_insert_with(|| self.begin_lookup(name)).clone();
            (lookup, state.names.contains_key(name))
        };
        match is_known {
            true => drop(self.0.env.timeout(LOOKUP_WITHIN, lookup).await),
            false => lookup.await.map_err(io::Error::other)?,
        }
        Ok(self.0.state.lock().names.get(name).cloned().unwrap_or_default())
    }

    fn begin_lookup(&self, name: &str) -> Shared<BoxFuture<'static, Result<(), String>>> {
        let (this, name) = (self.clone(), name.to_owned());
        let lookup = async move {
            let (look_up, asked) = (Arc::clone(&this.0.look_up), name.clone());
            let found = this.0.env.blocking(move || look_up(&asked)).await;
            let mut state = this.0.state.lock();
            state.lookups.remove(&name);
            let addresses = found.map_err(|error| error.to_string())?;
            state.names.extend((!addresses.is_empty()).then_some((name, addresses)));
            Ok(())
        };
        let (lookup, this) = (lookup.boxed().shared(), self.clone());
        drop(self.0.env.spawn("name lookup", lookup.clone().then(async move |_| this.save().await)));
        lookup
    }

    /// After an error, the next lookup tries again.
    async fn save(&self) {
        let Some(directory) = &self.0.directory else { return };
        let mut saved = self.0.saved.lock().await;
        let mut names = self.0.state.lock().names.clone();
        // Name servers rotate their answers.
        names.values_mut().for_each(|addresses| addresses.sort_unstable());
        if names != *saved {
            match directory.replace_atomic(FILE, encode(names.clone())).await {
                Ok(()) => *saved = names,
                Err(error) => tracing::debug!(%error, "cannot save the addresses of the hosts"),
            }
        }
    }
}

/// The addresses of one host. Looking them up first keeps a slow name server out of the deadline of a connection.
#[derive(Clone)]
pub struct Resolved {
    env: Env,
    addresses: Vec<SocketAddr>,
}

impl Resolved {
    /// Looks up `host:port`, for as long as the system's resolver takes.
    ///
    /// # Errors
    /// Those of the resolver.
    pub async fn look_up(env: &Env, name: &str) -> io::Result<Self> {
        let name = name.to_owned();
        let addresses = match name.parse() {
            Ok(address) => vec![address],
            Err(_) => env.blocking(move || name.to_socket_addrs().map(Vec::from_iter)).await?,
        };
        Ok(Self { env: env.clone(), addresses })
    }

    /// Connects to the first address that accepts.
    ///
    /// # Errors
    /// That of the last attempt.
    pub async fn open(&self) -> io::Result<Stream> {
        if self.addresses.is_empty() {
            return Err(io::Error::other("the name has no address"));
        }
        let attempts = (0..).zip(self.addresses.clone()).map(|(number, address)| {
            let attempt = async move {
                if number > 0 {
                    self.env.sleep(NEXT_ADDRESS_AFTER * number).await;
                }
                Stream::connect_tcp(address).await
            };
            attempt.boxed()
        });
        Ok(select_ok(attempts).await?.0)
    }
}

/// For links to this host alone.
impl Network for Resolved {
    fn connect(&self, _: String) -> BoxFuture<'static, io::Result<Stream>> {
        let this = self.clone();
        Box::pin(async move { this.open().await })
    }
}

impl Network for Resolver {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let this = self.clone();
        Box::pin(async move {
            let connect =
                async { Resolved { env: this.0.env.clone(), addresses: this.resolve(&address).await? }.open().await };
            connect.await.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test makes its own runtime and files")]

    use super::*;
    use xsan_env::OsRuntime;
    use xsan_env::file::OsDirectory;

    const NAME: &str = "h1.test:7400";
    const EXAMPLE: &[u8] = br#"{"version":1,"names":{"h1.test:7400":["10.0.0.1:7400"]}}"#;

    #[tokio::test]
    async fn a_late_answer_is_kept_and_serves_a_later_process_without_a_name_server() {
        let (env, path) =
            (OsRuntime::current(), std::env::temp_dir().join(format!("xsan-names-{}", std::process::id())));
        std::fs::create_dir_all(&path).expect("a directory");
        let directory: Arc<dyn Directory> = Arc::new(OsDirectory::open(&env, &path).await.expect("a directory"));
        let address: SocketAddr = "10.0.0.1:7400".parse().expect("an address");
        let (answer, gate) = std::sync::mpsc::sync_channel::<SocketAddr>(1);
        let gate = Mutex::new(gate);
        let slow: LookUp = Arc::new(move |_| gate.lock().recv().map(|it| vec![it]).map_err(io::Error::other));

        let first = Resolver::with_lookup(&env, Some(Arc::clone(&directory)), Arc::clone(&slow)).await;
        assert!(first.resolve(NAME).now_or_never().is_none(), "the attempt gives up");
        answer.send(address).expect("sent");
        while directory.read(FILE).await.expect("a read").is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(directory.read(FILE).await.expect("a read").as_deref(), Some(EXAMPLE));

        let second = Resolver::with_lookup(&env, Some(directory), slow).await;
        assert_eq!(second.resolve(NAME).await.expect("the server is silent"), [address]);
        drop(answer);
        assert_eq!(second.resolve(NAME).await.expect("the server fails"), [address]);
        assert!(second.resolve("h2.test:7400").await.is_err());
        std::fs::remove_dir_all(path).expect("removed");
    }
}
