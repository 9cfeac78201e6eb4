//! `xsan dev`: the server.

mod login;
mod processes;

use super::arguments::{memory_size, size};
use super::serve::{Sockets, start_workers};
use super::{Failure, output};
use clap::Args;
use clap::builder::RangedU64ValueParser;
use std::net::SocketAddr;
use std::path::PathBuf;
use xsan_cluster::error::ClusterError;
use xsan_env::net::UnixOptions;
use xsan_env::{descriptors, input};
use xsan_gateway::nbd::handshake::TlsMode;
use xsan_gateway::server::{Limits, Server};
use xsan_gateway::tls::{Tls, server_config};
use xsan_host::DevOptions;
use xsan_host::settings::WORKERS_MAX;
use xsan_terminal::signals::Signals;

#[derive(Debug, Args)]
#[command(
    after_help = "The directory holds all state. You can stop the process at any time, even with SIGKILL, and restart it on the same
directory. The default pool is 4+2 with 6 or more nodes, 2+2 with 4 or 5, 2+1 with 3, and two replicas with 2."
)]
pub(super) struct DevArgs {
    /// Directory of the cluster. It is created if it does not exist.
    #[arg(long)]
    pub dir: PathBuf,
    /// Number of nodes in a new cluster. Default: 6.
    #[arg(long)]
    pub nodes: Option<usize>,
    /// Also serve NBD on this TCP address, for example 127.0.0.1:10809.
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Serve `/metrics` for Prometheus on this TCP address. With --processes, the nodes use consecutive ports.
    #[arg(long, value_name = "ADDR:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Loopback address of the web console, which uses plain HTTP. Port 0 selects a free one. With --processes, n1 serves it.
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:0", value_parser = loopback)]
    pub console: SocketAddr,
    /// Run one process per node, as on separate hosts. Each has DIR/nN with `pid`, `admin.sock`, `nbd.sock` and `xsan.toml`.
    #[arg(long)]
    processes: bool,
    /// Size of each node's sparse device file. Default: a share of the free space. Smaller devices of an existing cluster
    /// grow to this size.
    #[arg(long, value_parser = size)]
    pub device_size: Option<u64>,
    /// Let several TCP connections share a volume (NBD multi-conn), as on the Unix socket. This is faster, but requests of a
    /// disconnected client may arrive after those of its next connection.
    #[arg(long, requires = "listen")]
    pub tcp_multi_conn: bool,
    /// Number of I/O threads of each process, at most 256. Default: one for each available CPU, divided among the processes.
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(..=WORKERS_MAX as u64))]
    pub workers: Option<usize>,
    /// Size of the read cache of each process, for example 1GiB. Default: none.
    #[arg(long, value_parser = cache_size, value_name = "SIZE")]
    pub block_cache: Option<u64>,
    /// Memory budget of each process, for indexes and open segments, for example 4GiB. Default: derived from RAM.
    #[arg(long, value_parser = budget_size, value_name = "SIZE")]
    pub memory_budget: Option<u64>,
    /// File with the cluster key, for encrypted volumes. Create it with `xsan key generate FILE`.
    #[arg(long, value_name = "FILE", value_parser = |path: &str| std::path::absolute(path))]
    pub key_file: Option<PathBuf>,
    /// File mode of the NBD socket, in octal. Default: 660.
    #[arg(long, value_parser = octal)]
    pub socket_mode: Option<u32>,
    /// Group of the NBD socket, for example libvirt-qemu.
    #[arg(long)]
    pub socket_group: Option<String>,
    /// PEM certificate chain. TCP clients must then use TLS. Not available with --processes.
    #[arg(long, requires_all = ["tls_key", "listen"], conflicts_with = "processes", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM private key of the certificate.
    #[arg(long, requires = "tls_cert", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM certificates of client CAs. Only clients with a certificate from one of them can connect.
    #[arg(long, requires = "tls_cert", value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback());
    address.ok_or("expected a loopback address and a port, for example 127.0.0.1:7480")
}

fn cache_size(text: &str) -> Result<u64, String> {
    let bytes = size(text)?;
    xsan_host::settings::check_block_cache(bytes).map(|()| bytes).map_err(|error| error.to_string())
}

fn budget_size(text: &str) -> Result<u64, String> {
    let bytes = memory_size(text)?;
    xsan_host::settings::check_memory_budget(bytes).map(|()| bytes).map_err(|error| error.to_string())
}

fn octal(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o777)
        .ok_or_else(|| "expected an octal mode, for example 660".into())
}

pub(super) async fn run(args: DevArgs) -> Result<(), Failure> {
    if args.processes {
        return processes::run(args).await;
    }
    descriptors::raise_limit();
    let env = start_workers(args.workers.unwrap_or(0))?;
    let mut signals = Signals::new()?;
    let began = env.now();
    let options = DevOptions {
        dir: args.dir.clone(),
        nodes: args.nodes,
        device_bytes: args.device_size,
        memory_budget_bytes: args.memory_budget,
        block_cache_bytes: args.block_cache.unwrap_or(0),
        key_file: args.key_file.clone(),
    };
    let tls = tls(&args, &env)?;
    let cluster = xsan_host::dev::open(&env, options).await?;
    drop(env.spawn("memory", xsan_env::allocator::release_regularly(env.clone(), cluster.buffers().clone())));
    let limits = Limits { tcp_multi_conn: args.tcp_multi_conn, ..Limits::default() };
    let gateway = Server::new(env.clone(), cluster.buffers().clone(), cluster.serving().clone(), limits);
    cluster.set_gateway(gateway.clone());
    let sockets = Sockets {
        dir: args.dir.clone(),
        unix: UnixOptions { mode: args.socket_mode.unwrap_or(0o660), group: args.socket_group.clone() },
        for_qemu: false,
        tcp: args.listen.map(|address| (address, tls)),
        metrics: args.metrics_listen,
        web: vec![(args.console, None)],
    };
    let serving = sockets.serve(&env, cluster.clone(), &gateway).await?;
    let link = login::link(&env, serving.admin_socket.clone(), &serving.urls[0]).await;
    let seconds = env.now().since(began).as_secs_f64();
    let nodes = xsan_api::text::counted(cluster.view().data_nodes().count(), "node");
    output::announce!("xsan: {nodes} ready in {seconds:.2} s ({})", cluster.backend());
    serving.introduce();
    output::announce!("      console  {link}");
    signals.wait().await;
    tracing::info!("shutting down");
    cluster.volumes().stop_waiting_for_space();
    serving.end(&gateway).await;
    cluster.close().await;
    Ok(())
}

fn tls(args: &DevArgs, env: &xsan_env::Env) -> Result<Tls, Failure> {
    let (Some(certificate), Some(key)) = (&args.tls_cert, &args.tls_key) else { return Ok(Tls::off()) };
    let read = |path: &PathBuf| {
        input::read_pem(path)
            .map(String::into_bytes)
            .map_err(ClusterError::io(format!("cannot read {}", path.display())))
    };
    let (certificate, key) = (read(certificate)?, read(key)?);
    let ca = args.tls_client_ca.as_ref().map(read).transpose()?;
    let config = server_config(env, &certificate, &key, ca.as_deref())
        .map_err(|error| Failure::usage(format!("TLS: {error}"), ""))?;
    Ok(Tls::new(TlsMode::Required, config))
}
