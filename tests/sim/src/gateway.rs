//! A gateway process: the volumes that it has taken over, and the NBD server through which guests reach them.

use crate::executor::{Dice, Owner};
use crate::link::Weather;
use crate::socket;
use crate::volume::TestVolume;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use xsan_env::net::Stream;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Env};
use xsan_gateway::{Export, ExportInfo, Exports, Limits, OpenError, Peer, Server, Tls, Transport};
use xsan_serving::VolumeManager;
use xsan_serving::export::{self, VolumeExport};
use xsan_serving::volumes::Attached;
use xsan_types::VolumeId;

/// How long requests may take to end when the process stops in order.
const GRACE: Duration = Duration::from_secs(2);

/// A gateway process.
pub struct Gateway {
    /// Its process.
    pub owner: Owner,
    /// Its world.
    pub env: Env,
    /// What it serves.
    pub manager: VolumeManager,
    server: Server,
    served: Arc<Served>,
}

/// The volumes that were taken over and compared with what must be there: no guest sees one before.
struct Served {
    manager: VolumeManager,
    volumes: Mutex<BTreeMap<VolumeId, Arc<Attached>>>,
}

impl Served {
    fn volumes(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Arc<Attached>>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Exports for Served {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        Box::pin(std::future::ready(export::list(&self.manager.view())))
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        Box::pin(std::future::ready(export::export_info(&self.manager.view(), name, transport)))
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        let found = self.volumes().values().find(|attached| attached.name() == name).cloned();
        let export = found.map(|attached| Arc::new(VolumeExport::new(attached, transport)) as Arc<dyn Export>);
        Box::pin(std::future::ready(export.ok_or_else(|| OpenError::Unavailable("not served here".to_owned()))))
    }
}

impl Gateway {
    /// A process that serves nothing yet.
    #[must_use]
    pub fn new(owner: Owner, env: Env, buffers: BufPool, manager: VolumeManager) -> Self {
        let served = Arc::new(Served { manager: manager.clone(), volumes: Mutex::default() });
        let exports = Arc::clone(&served) as Arc<dyn Exports>;
        let server = Server::new(env.clone(), buffers, exports, Limits::default());
        Self { owner, env, manager, server, served }
    }

    /// The volume, if it is served.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<Arc<Attached>> {
        self.served.volumes().get(&id).cloned()
    }

    /// Guests may have the volume from now on.
    pub fn serve(&self, attached: Arc<Attached>) {
        self.served.volumes().insert(attached.id, attached);
    }

    /// A guest connects.
    #[must_use]
    pub fn connect(&self, world: &Env, weather: &Arc<Weather>, dice: &mut Dice, volume: &TestVolume) -> Stream {
        let transport = volume.shape.transport;
        let (guest, here) = match transport {
            Transport::Unix | Transport::Container => socket::unix(),
            Transport::Tcp { .. } => socket::tcp(world, weather, dice),
        };
        let peer = Peer { transport, address: format!("a guest of {}", volume.name) };
        let server = self.server.clone();
        drop(self.env.spawn("nbd connection", async move { server.serve(here, peer, &Tls::default()).await }));
        guest
    }

    /// Ends as on SIGTERM: guests are answered, volumes are handed over.
    pub async fn shut_down(&self) {
        self.server.shutdown(GRACE).await;
        self.manager.close().await;
    }

    /// The process is dead: what it held goes.
    pub fn forget(&self) {
        let gone = std::mem::take(&mut *self.served.volumes());
        for id in gone.keys() {
            drop(self.manager.evict(*id));
        }
    }
}
