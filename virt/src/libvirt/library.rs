//! [`Libvirt`] through libvirt's library. Its calls block, so they run on the runtime's blocking threads.

use super::{Libvirt, Order, Scope, State, Versions, events, no_such_guest, unbound, unreachable};
use crate::needs::Machine;
use crate::{Error, error};
use futures::stream::BoxStream;
use std::sync::Arc;
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::{Error as VirtError, ErrorNumber};
use virt_sys as sys;
use xsan_types::ErrorKind::{Internal, Invalid};

/// The names that `virsh` prints for the values of `virDomainState`, each with the names of its reasons from 1 on.
const STATES: [(&str, &str); 8] = [
    ("no state", ""),
    (
        "running",
        "booted,migrated,restored,from snapshot,unpaused,migration canceled,save canceled,event wakeup,crashed,post-copy",
    ),
    ("idle", ""),
    (
        "paused",
        "user,migrating,saving,dumping,I/O error,watchdog,from snapshot,shutting down,creating snapshot,crashed,\
         starting up,post-copy,post-copy failed",
    ),
    ("in shutdown", "user"),
    ("shut off", "shutdown,destroyed,crashed,migrated,saved,failed,from snapshot,daemon"),
    ("crashed", "panicked"),
    ("pmsuspended", ""),
];

/// An open connection. The bindings do not close one when it is dropped.
pub(super) struct Connection(pub Connect);

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = self.0.close();
    }
}

/// Connects to the same daemon as `virsh` would.
pub async fn connect() -> Result<impl Libvirt, Error> {
    open(default_uri()).await
}

fn default_uri() -> Option<String> {
    std::env::var("VIRSH_DEFAULT_CONNECT_URI").ok().filter(|uri| !uri.is_empty())
}

/// Defines a guest, without starting it.
pub async fn define(xml: &str) -> Result<(), Error> {
    let xml = xml.to_owned();
    call(&connection(default_uri()).await?, move |connect| Domain::define_xml(connect, &xml).map(drop)).await
}

/// Renames a guest that is shut off.
pub async fn rename(domain: &str, name: &str) -> Result<(), Error> {
    let (domain, name) = (domain.to_owned(), name.to_owned());
    let connection = connection(default_uri()).await?;
    call(&connection, move |connect| Domain::lookup_by_name(connect, &domain)?.rename(&name, 0).map(drop)).await
}

/// Connects to `uri`, or to libvirt's default.
pub async fn open(uri: Option<String>) -> Result<impl Libvirt, Error> {
    connection(uri).await
}

async fn connection(uri: Option<String>) -> Result<Arc<Connection>, Error> {
    // Otherwise the library also prints each error.
    virt::error::clear_error_callback();
    events::start_loop();
    let opened = blocking(move || Connect::open(uri.as_deref())).await?;
    let failed = |cause: VirtError| unreachable(format!("libvirt: failed to connect: {}", cause.message()));
    Ok(Arc::new(Connection(opened.map_err(failed)?)))
}

impl Libvirt for Arc<Connection> {
    async fn versions(&self) -> Result<Versions, Error> {
        let dotted = |number: u32| format!("{}.{}.{}", number / 1_000_000, number / 1000 % 1000, number % 1000);
        call(self, move |connect| {
            let hypervisor = connect.get_type().ok().zip(connect.get_hyp_version().ok());
            let hypervisor = hypervisor.map(|(name, version)| format!("{name} {}", dotted(version)));
            Ok(Versions { daemon: Some(dotted(connect.get_lib_version()?)), hypervisor })
        })
        .await
    }

    async fn domains(&self) -> Result<Vec<String>, Error> {
        call(self, |connect| connect.list_all_domains(0)?.iter().map(Domain::get_name).collect()).await
    }

    async fn state(&self, domain: &str) -> Result<State, Error> {
        let (state, reason) = on_domain(self, domain, "", |domain, _| domain.get_state()).await?;
        let (state, reasons) = STATES.get(state as usize).unwrap_or(&STATES[0]);
        let reason = (1..).zip(reasons.split_terminator(',')).find(|(number, _)| *number == reason);
        Ok(State(format!("{state} ({})", reason.map_or("unknown", |(_, name)| name))))
    }

    async fn has_saved_memory(&self, domain: &str) -> Result<bool, Error> {
        on_domain(self, domain, "", |domain, _| domain.has_managed_save(0)).await
    }

    async fn definition(&self, domain: &str, inactive: bool) -> Result<String, Error> {
        let flags = if inactive { sys::VIR_DOMAIN_XML_INACTIVE } else { 0 };
        on_domain(self, domain, "", move |domain, _| domain.get_xml_desc(flags)).await
    }

    async fn full_definition(&self, domain: &str) -> Result<String, Error> {
        let flags = sys::VIR_DOMAIN_XML_INACTIVE | sys::VIR_DOMAIN_XML_SECURE;
        on_domain(self, domain, "", move |domain, _| domain.get_xml_desc(flags)).await
    }

    async fn freeze(&self, domain: &str) -> Result<u32, Error> {
        on_domain(self, domain, "", |domain, _| unbound::freeze(domain)).await
    }

    async fn thaw(&self, domain: &str) -> Result<u32, Error> {
        on_domain(self, domain, "", |domain, _| unbound::thaw(domain)).await
    }

    async fn attach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error> {
        on_domain(self, domain, xml, move |domain, xml| domain.attach_device_flags(xml, flags(scope)).map(drop)).await
    }

    async fn detach_device(&self, domain: &str, xml: &str, scope: Scope) -> Result<(), Error> {
        on_domain(self, domain, xml, move |domain, xml| domain.detach_device_flags(xml, flags(scope)).map(drop)).await
    }

    async fn resize_disk(&self, domain: &str, target: &str, bytes: u64) -> Result<(), Error> {
        let flags = sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES;
        on_domain(self, domain, target, move |domain, target| domain.block_resize(target, bytes, flags).map(drop)).await
    }

    async fn order(&self, domain: &str, order: Order) -> Result<(), Error> {
        let give = move |domain: &Domain, _: &str| match order {
            Order::Start => domain.create().map(drop),
            Order::Resume => domain.resume().map(drop),
            Order::Destroy => domain.destroy(),
            Order::Undefine { keeps_tpm } => domain.undefine_flags(
                sys::VIR_DOMAIN_UNDEFINE_KEEP_NVRAM
                    | sys::VIR_DOMAIN_UNDEFINE_MANAGED_SAVE
                    | sys::VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA
                    | sys::VIR_DOMAIN_UNDEFINE_CHECKPOINTS_METADATA
                    | if keeps_tpm { sys::VIR_DOMAIN_UNDEFINE_KEEP_TPM } else { 0 },
            ),
            Order::Delete => domain.undefine_flags(sys::VIR_DOMAIN_UNDEFINE_NVRAM),
            Order::ShutDown => domain.shutdown().map(drop),
            Order::Ping => domain.get_time(0).map(drop),
        };
        on_domain(self, domain, "", give).await
    }

    async fn active(&self) -> Result<Vec<String>, Error> {
        let flags = sys::VIR_CONNECT_LIST_DOMAINS_ACTIVE;
        call(self, move |connect| connect.list_all_domains(flags)?.iter().map(Domain::get_uuid_string).collect()).await
    }

    async fn networks(&self) -> Result<Vec<String>, Error> {
        call(self, Connect::list_networks).await
    }

    async fn create_network(&self, xml: &str) -> Result<(), Error> {
        let xml = xml.to_owned();
        call(self, move |connect| virt::network::Network::create_xml(connect, &xml).map(drop)).await
    }

    async fn memory_bytes(&self) -> Result<u64, Error> {
        call(self, |connect| Ok(connect.get_node_info()?.memory.saturating_mul(1024))).await
    }

    async fn check_machine(&self, machine: &Machine) -> Result<(), Error> {
        let wanted = machine.clone();
        let check = move |connect: &Connect| {
            let [emulator, architecture, machine, kind] =
                [&wanted.emulator, &wanted.architecture, &wanted.machine, &wanted.kind].map(Option::as_deref);
            connect.get_domain_capabilities(emulator, architecture, machine, kind, 0)?;
            wanted.cpu.as_ref().map_or(Ok(()), |_| unbound::compare_cpu(connect, &wanted))
        };
        call(self, check).await
    }

    async fn monitor(&self, domain: &str, command: &str) -> Result<String, Error> {
        on_domain(self, domain, command, |domain, command| domain.qemu_monitor_command(command, 0)).await
    }

    async fn events(&self) -> Result<BoxStream<'static, ()>, Error> {
        let connection = Arc::clone(self);
        call(self, |_| events::subscribe(connection)).await
    }
}

fn flags(scope: Scope) -> u32 {
    (u32::from(scope.live) * sys::VIR_DOMAIN_AFFECT_LIVE) | (u32::from(scope.config) * sys::VIR_DOMAIN_AFFECT_CONFIG)
}

/// Looks a guest up as `virsh` does, and calls `work` with it and `argument`.
async fn on_domain<T: Send + 'static>(
    connection: &Arc<Connection>,
    domain: &str,
    argument: &str,
    work: impl FnOnce(&Domain, &str) -> Result<T, VirtError> + Send + 'static,
) -> Result<T, Error> {
    let (name, argument) = (domain.to_owned(), argument.to_owned());
    call(connection, move |connect| {
        let by_id = name.parse().ok().and_then(|id| Domain::lookup_by_id(connect, id).ok());
        let found = by_id.or_else(|| Domain::lookup_by_uuid_string(connect, &name).ok());
        work(&found.map_or_else(|| Domain::lookup_by_name(connect, &name), Ok)?, &argument)
    })
    .await
}

async fn call<T: Send + 'static>(
    connection: &Arc<Connection>,
    work: impl FnOnce(&Connect) -> Result<T, VirtError> + Send + 'static,
) -> Result<T, Error> {
    let connection = Arc::clone(connection);
    blocking(move || work(&connection.0)).await?.map_err(|cause| {
        let message = format!("libvirt: {}", cause.message());
        if cause.code() == ErrorNumber::NoDomain { no_such_guest(message) } else { error(Invalid, message, "") }
    })
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|cause| error(Internal, format!("libvirt: {cause}"), ""))
}
