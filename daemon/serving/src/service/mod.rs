//! [`Serving`], which connects the components of this crate, and the exports that it offers to the gateway.

mod admission;
mod clients;
mod fences;
mod operations;
mod resize;

use crate::addresses::{self, AddressSettings, ServiceAddresses};
use crate::attachments::{Attachments, RECORD_FOR};
use crate::export::snapshot::{parts_of, snapshot_info};
use crate::export::{self, VolumeExport, export_info, volume_info};
use crate::group_snapshot::{GroupQueues, PausedVolumes};
use crate::incomplete::Writers;
use crate::ownership::{Demand, NEWEST_FOR, Ownership};
use crate::pools::{self, Pools};
use crate::read_only::ReadOnlyExport;
use crate::snapshots;
use crate::sources::Sources;
use crate::standby::Standby;
use crate::volumes::{Attached, Daemon, VolumeManager};
use raft_meta::MetaState;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::announce::Announcer;
use xsan_cluster::report::{KeptOut, NodeReport, ReportVersion, VersionCounter};
use xsan_cluster::{ClusterError, Member};
use xsan_env::Mutex;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_gateway::server::Server;
use xsan_gateway::{ClientInfo, Export, ExportInfo, Exports, OpenError, Opened, Transport};
use xsan_keys::Keyring;
use xsan_types::{ErrorKind, VolumeId};

/// Serves the volumes of one daemon.
pub struct Serving {
    ownership: Arc<Ownership>,
    attachments: Arc<Attachments>,
    pools: Arc<Pools>,
    addresses: Arc<ServiceAddresses>,
    standby: Arc<Standby>,
    keys: Arc<Keyring>,
    sources: Arc<Sources>,
    paused: PausedVolumes,
    group_queues: GroupQueues,
    announcer: Arc<Announcer>,
    writers: Writers,
    report_version: Mutex<VersionCounter>,
    /// Where the findings are saved.
    dir: PathBuf,
}

impl Serving {
    /// Serves nothing yet. Loads the findings that the previous process saved in `dir`.
    pub fn new(
        member: &Member,
        volumes: VolumeManager,
        pools: Pools,
        addresses: AddressSettings,
        dir: &Path,
    ) -> Arc<Self> {
        volumes.findings().load(dir);
        volumes.qos().publish_to(member);
        let (keys, sources) = (Keyring::new(member), Sources::new(member));
        let (keyring, connected) = (Arc::clone(&keys), Arc::clone(&sources));
        volumes.set_daemon(Daemon {
            node: member.own(),
            keyring,
            on_attach: Box::new(move |it| connected.connect(it)),
        });
        let attachments = Attachments::new(member);
        let ownership = Arc::new(Ownership::new(member.clone(), volumes, Arc::clone(&attachments)));
        Arc::new(Self {
            attachments,
            pools: Arc::new(pools),
            addresses: ServiceAddresses::new(&ownership, addresses),
            standby: Standby::new(&ownership),
            keys,
            sources,
            paused: PausedVolumes::default(),
            group_queues: GroupQueues::default(),
            announcer: Arc::default(),
            writers: Writers::default(),
            report_version: Mutex::default(),
            dir: dir.to_owned(),
            ownership,
        })
    }

    /// Starts the background tasks, which run until they are aborted.
    #[must_use]
    pub fn start(&self) -> Vec<TaskHandle> {
        let (env, member) = (&self.member().env, self.member().clone());
        let schedules = snapshots::follow(self.volumes().clone(), Some(member.clone()));
        let snapshots = async move {
            futures::future::join(schedules, member.keep_timers()).await;
        };
        let (announcer, member) = (Arc::clone(&self.announcer), self.member().clone());
        vec![
            env.spawn("pools", pools::follow(Arc::clone(&self.pools))),
            env.spawn("attachments", Arc::clone(&self.attachments).maintain()),
            env.spawn("keys", Arc::clone(&self.keys).follow()),
            env.spawn("sources", Arc::clone(&self.sources).close_unneeded()),
            env.spawn("cold scrub", crate::cold_scrub::run(self.member().clone(), self.volumes().clone())),
            env.spawn("cold readers", crate::cold_tier::watch(self.member().clone(), Arc::clone(self.pools.tiers()))),
            env.spawn("devices", pools::poll_devices(Arc::clone(&self.pools))),
            env.spawn("snapshots", snapshots),
            env.spawn("announcements", async move { announcer.run(&member).await }),
            env.spawn("addresses", addresses::maintain(Arc::clone(&self.addresses))),
            env.spawn("address owners", addresses::assign_owners(Arc::clone(&self.addresses))),
            env.spawn("findings", self.volumes().clone().save_findings(self.dir.clone())),
        ]
    }

    /// The handle on the cluster.
    pub fn member(&self) -> &Member {
        &self.ownership.member
    }

    /// The attached volumes.
    pub fn volumes(&self) -> &VolumeManager {
        &self.ownership.volumes
    }

    /// The cluster keys.
    pub fn keys(&self) -> &Arc<Keyring> {
        &self.keys
    }

    /// The sources of volumes.
    pub fn sources(&self) -> &Sources {
        &self.sources
    }

    /// The pools.
    pub fn pools(&self) -> &Arc<Pools> {
        &self.pools
    }

    /// The service addresses.
    pub fn addresses(&self) -> &Arc<ServiceAddresses> {
        &self.addresses
    }

    /// Sets the gateway whose clients are counted and disconnected. Only the first call has an effect.
    pub fn set_gateway(&self, gateway: Server) {
        gateway.observe(Arc::new(admission::Admission {
            attachments: Arc::clone(&self.attachments),
            ownership: Arc::downgrade(&self.ownership),
            standby: Arc::downgrade(&self.standby),
        }));
        let _ = self.ownership.gateway.set(gateway);
        self.ownership.changed.notify_one();
    }

    /// Reports the writer of an incomplete volume as running while its `process` is, or for a few seconds if that is not known.
    pub fn expect_writer(&self, token: u64, process: Option<&str>) {
        self.writers.expect(token, process, self.member().env.now());
    }

    /// Stops serving the volumes that have a newer owner in `view`, or were deleted.
    pub fn fence(&self, view: &MetaState) {
        self.ownership.fence(view);
    }

    /// Adds the volumes, buckets and service addresses of this process to its report, or only what the status of some volumes needs.
    pub fn add_selected_to(&self, report: &mut NodeReport, volumes: Option<&[VolumeId]>) {
        let clients = |id| self.ownership.clients(id);
        if volumes.is_none() {
            self.volumes().report_all(report, |id| clients(id).len());
            report.disconnected = self.attachments.all_disconnected();
            report.taking.extend(self.ownership.phases.volumes());
            report.tiers = self.pools.tiers().reports(&self.volumes().pools().all());
            let kept_out = |volume| {
                let blocked =
                    move |it: ClientInfo| Some(KeptOut { volume, client: it.peer.address, writer: it.kept_out_by? });
                clients(volume).into_iter().filter_map(blocked)
            };
            report.kept_out = self.volumes().statuses().into_keys().flat_map(kept_out).collect();
            report.addresses = self.addresses.reports();
        } else {
            report.take_overs_waiting = self.volumes().take_overs_waiting();
        }
        for &id in volumes.unwrap_or_default() {
            self.volumes().report_one(report, id, clients(id).len());
            let disconnected = self.attachments.disconnected(id).into_iter().map(|(_, shown)| shown);
            report.disconnected.insert(id, disconnected.collect());
            report.taking.extend(self.ownership.phases.of(id).map(|_| id));
            report.addresses.extend(self.addresses.report_of(id).map(|address| (id, address)));
        }
        report.writers = self.writers.running(&self.member().view(), self.member().env.now());
        // These follow the disconnected clients, whose listing releases the processes that have exited.
        report.write_conflicts = self.attachments.write_conflicts();
        report.locked_out = self.attachments.locked_out();
        report.readers = self.attachments.readers();
    }

    /// Called for each heartbeat, with the report of this host's storage. Announces changes of its devices, and returns the version
    /// of the entire report (docs/design/hosts.md#reports).
    pub fn observe(&self, storage: NodeReport) -> ReportVersion {
        self.announcer.observe_stalls(storage.availability_changes);
        if self.announcer.observe(self.member(), &storage.devices) {
            self.pools.poll_soon();
        }
        let is_active = self.volumes().take_activity()
            || !self.ownership.phases.volumes().is_empty()
            || self.attachments.has_problems();
        self.report_version.lock().update(storage, is_active)
    }

    /// Hands all volumes over, and saves the findings.
    pub async fn close(&self) {
        let recorded = self.member().env.timeout(RECORD_FOR, self.attachments.record(true));
        let _ = futures::future::join(recorded, self.ownership.close()).await;
        self.volumes().findings().save(&self.dir, &self.member().view());
    }
}

/// All volumes and snapshots of the cluster, as the clients of this host see them.
impl Exports for Serving {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        Box::pin(std::future::ready(export::list(&self.member().view())))
    }

    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        let (member, name) = (self.member().clone(), crate::incomplete::without_token(name).to_owned());
        Box::pin(async move {
            if export_info(&member.view(), &name, transport).is_none() {
                // It may have just been created through another host.
                member.env.timeout(NEWEST_FOR, member.newest_view()).await;
            }
            export_info(&member.view(), &name, transport)
        })
    }

    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened> {
        self.open_export(name, transport, Demand::Writer)
    }

    fn open_read_only(&self, name: &str, transport: Transport) -> BoxFuture<'static, Opened> {
        self.open_export(name, transport, Demand::Reader)
    }
}

/// Checks that no delayed step has renamed, deleted or taken a volume while it was being opened.
fn confirm_opened(view: &MetaState, attached: &Attached, name: &str, demand: Demand) -> Result<(), OpenError> {
    let volume = view.volume_named(name).ok_or(OpenError::NotFound)?;
    let status = attached.volume.status();
    if demand == Demand::Writer
        && (volume.id != attached.id || volume.register().generation > status.generation || status.health.is_final())
    {
        return Err(OpenError::NotYet(crate::protocol::moved().to_string()));
    }
    Ok(())
}

impl Serving {
    fn open_export(&self, name: &str, transport: Transport, demand: Demand) -> BoxFuture<'static, Opened> {
        let (ownership, standby, name) = (Arc::clone(&self.ownership), Arc::clone(&self.standby), name.to_owned());
        Box::pin(async move {
            let member = &ownership.member;
            member
                .check_not_halted()
                .map_err(|halted| OpenError::Unavailable(format!("{halted}; see `xsan health`")))?;
            if parts_of(&name).is_some() {
                // A stale view lacks a snapshot that was just created.
                let has_quorum = matches!(member.env.timeout(NEWEST_FOR, member.newest_view()).await, Some(Ok(_)));
                return match ownership.volumes.open_snapshot(&name, transport).await {
                    Err(error) if !has_quorum => Err(OpenError::NotYet(error.to_string())),
                    // Its reader is recorded under the name that it has now.
                    Ok(export)
                        if snapshot_info(&member.view(), &name, transport)
                            .is_none_or(|it| it.description != export.info().description) =>
                    {
                        Err(OpenError::NotYet("the snapshot has lost its name".to_owned()))
                    }
                    opened => opened,
                };
            }
            let (export, name) = (&name, crate::incomplete::admit(member, &name).await?);
            let opened = ownership.open_named(&name, demand).await;
            let view = member.view();
            if let Ok(attached) = &opened {
                confirm_opened(&view, attached, &name, demand)?;
            }
            // Opening fetches the newest metadata, in which the volume may be marked.
            crate::incomplete::check(&view, export)?;
            let error = match opened {
                Ok(_) | Err(ClusterError::ServedElsewhere { .. }) if demand == Demand::Reader => {
                    let found = view.volume_named(&name).zip(volume_info(&view, &name, transport));
                    let (volume, info) = found.ok_or(OpenError::NotFound)?;
                    return Ok(Arc::new(ReadOnlyExport::new(Arc::clone(&ownership), volume.id, info, transport))
                        as Arc<dyn Export>);
                }
                Ok(attached) => return Ok(Arc::new(VolumeExport::new(attached, transport))),
                Err(error) if error.kind() == ErrorKind::NotFound && view.volume_named(&name).is_none() => {
                    return Err(OpenError::NotFound);
                }
                Err(error) => error,
            };
            let elsewhere = matches!(error, ClusterError::ServedElsewhere { .. });
            if let Some(export) = elsewhere.then(|| standby.open(&name, transport)).flatten() {
                return Ok(export);
            }
            tracing::warn!(volume = name, %error, "cannot serve the volume");
            // Clients do not retry after a refusal. What was not found is a pool that is not open yet, or a former volume of this name.
            let is_transient = matches!(
                error.kind(),
                ErrorKind::Unavailable | ErrorKind::Fenced | ErrorKind::Closed | ErrorKind::NotFound
            );
            Err(if is_transient && !elsewhere {
                OpenError::NotYet(error.to_string())
            } else {
                OpenError::Unavailable(error.to_string())
            })
        })
    }
}
