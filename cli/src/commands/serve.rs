//! What every server of this program has: an NBD gateway and an admin API on sockets of its directory, until a signal ends it.

use super::service::give_to_qemu;
use super::{Failure, output, virtio};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_admin::metrics;
use xsan_admin::server::{Admin, CertificateSource, listen, serve};
use xsan_cluster::error::ClusterError;
use xsan_env::net::{Listener, UnixOptions};
use xsan_env::runtime::TaskHandle;
use xsan_env::{Env, allocator, workers};
use xsan_gateway::server::Server;
use xsan_gateway::tls::Tls;
use xsan_gateway::uri;
use xsan_scheduler::SystemRunner;

/// How long clients have to finish at shutdown.
const GRACE: Duration = Duration::from_secs(10);

/// Starts the workers, as many as the setting `workers` says. The caller's runtime becomes the control runtime.
pub(super) fn start_workers(setting: usize) -> Result<Env, Failure> {
    allocator::configure(if setting == 0 { workers::default_count() } else { setting });
    let env = workers::start(setting).map_err(Failure::io("cannot start the I/O threads (setting `workers`)"))?;
    let (workers, cpus) = (env.workers(), workers::default_count());
    if workers < cpus {
        tracing::info!(workers, cpus, "started the workers; `workers = 0` would use all available CPUs");
    } else {
        tracing::info!(workers, "started the workers");
    }
    Ok(env)
}

/// Where a server listens.
pub(super) struct Sockets {
    /// `nbd.sock` and `admin.sock` lie here.
    pub dir: PathBuf,
    /// Mode and group of `nbd.sock`.
    pub unix: UnixOptions,
    /// QEMU may use the sockets for guests as libvirt runs it.
    pub for_qemu: bool,
    /// NBD over TCP.
    pub tcp: Option<(SocketAddr, Tls)>,
    /// `/metrics` over TCP.
    pub metrics: Option<SocketAddr>,
    /// The admin API and the console over TCP; without a certificate, plain HTTP on loopback.
    pub web: Vec<(SocketAddr, Option<CertificateSource>)>,
}

/// A server that listens.
pub(super) struct Serving {
    /// The admin API and the metrics endpoint.
    http: Vec<TaskHandle>,
    _listening: Vec<TaskHandle>,
    /// The tasks of backup schedules, which use the other sockets.
    backups: Vec<TaskHandle>,
    pub admin_socket: PathBuf,
    /// The URLs of [`Sockets::web`].
    pub urls: Vec<String>,
    nbd: Vec<String>,
}

impl Sockets {
    pub(super) async fn serve(
        self,
        env: &Env,
        cluster: Arc<dyn Cluster>,
        gateway: &Server,
    ) -> Result<Serving, Failure> {
        let socket = self.dir.join("nbd.sock");
        let listener = Listener::unix(&socket, &self.unix)
            .await
            .map_err(ClusterError::io(format!("cannot listen on {}", socket.display())))?;
        if self.for_qemu {
            give_to_qemu(&socket);
        }
        let alias = xsan_api::socket_alias::nbd_socket(&self.dir);
        let mut listening = vec![gateway.listen(listener, Tls::off())];
        let virtio = virtio::keep(Arc::clone(&cluster), gateway.clone(), self.dir.clone(), self.unix, self.for_qemu);
        listening.push(env.spawn("virtio sockets", virtio));
        let mut nbd = vec![uri::unix("VOLUME", &alias)];
        if let Some((address, tls)) = self.tcp {
            let what = format!("cannot listen on {address} for NBD (setting `nbd`)");
            let listener = Listener::tcp(address).await.map_err(ClusterError::io(what))?;
            listening.push(gateway.listen(listener, tls));
            nbd.push(uri::tcp("VOLUME", address));
        }
        let mut http = Vec::new();
        if let Some(address) = self.metrics {
            let what = format!("cannot listen on {address} for metrics (setting `metrics_listen`)");
            let listener = Listener::tcp(address).await.map_err(ClusterError::io(what))?;
            http.push(env.spawn("metrics", metrics::serve(Arc::clone(&cluster), listener)));
        }
        let admin_socket = self.dir.join("admin.sock");
        let owner_only = UnixOptions { mode: 0o600, group: None };
        let what = format!("cannot listen on {}", admin_socket.display());
        let listener = Listener::unix(&admin_socket, &owner_only).await.map_err(ClusterError::io(what))?;
        let admin = Admin { cluster: Arc::clone(&cluster), nbd: Arc::new(nbd.clone()) };
        let mut urls = Vec::new();
        for (address, certificate) in self.web {
            let setting = if certificate.is_some() { "see the `admin_` settings" } else { "see --console" };
            let listening = listen(admin.clone(), address, certificate).await;
            let (url, server) = listening.map_err(|error| Failure::from(error).and(setting))?;
            http.push(env.spawn("admin over TCP", server));
            urls.push(url);
        }
        let runner = Arc::new(SystemRunner::new(env, cluster.view().cluster, admin_socket.clone()));
        let mut backups = Vec::from_iter(cluster.scheduler().map(|scheduler| scheduler.start_schedules(runner)));
        backups.push(env.spawn("jobs", xsan_admin::worker::run(admin.clone())));
        http.push(env.spawn("admin", serve(admin, listener)));
        Ok(Serving { http, _listening: listening, backups, admin_socket, urls, nbd })
    }
}

impl Serving {
    /// Says where to connect.
    pub(super) fn introduce(&self) {
        output::announce!("      admin  {}", self.admin_socket.display());
        for url in &self.urls {
            output::announce!("      API    {url}");
        }
        for address in &self.nbd {
            output::announce!("      NBD    {address}");
        }
    }

    /// Lets clients finish what they began.
    pub(super) async fn end(self, gateway: &Server) {
        self.backups.iter().for_each(TaskHandle::abort);
        gateway.shutdown(GRACE).await;
        self.http.iter().for_each(TaskHandle::abort);
    }
}
