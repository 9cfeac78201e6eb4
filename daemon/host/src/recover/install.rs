//! Makes this host a member of the recovered cluster.

use super::invalid;
use super::survey::{STAGED, Survivor};
use crate::join::identity::Identity;
use crate::join::{Place, identity};
use crate::membership::new_addresses::{self, Addresses};
use crate::settings;
use crate::settings::{NODE_PORT, Settings};
use raft_meta::raft::Machine;
use raft_meta::recover::new_replica_files;
use raft_meta::{MetaState, ReplicaId};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use xsan_api::node_dir::RECOVERY_MARKER;
use xsan_cluster::error::ClusterError;
use xsan_env::Directory;
use xsan_env::file::OsDirectory;
use xsan_env::os_disk::Backend;
use xsan_storage::files::lock_directory;

impl Survivor {
    /// Where this host listens if others reach it at `address`. Without its settings that is only this address, unless the host does
    /// not have it, as behind NAT.
    pub(super) fn listen(&self, address: &str) -> SocketAddr {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(NODE_PORT);
        let any = if address.starts_with('[') { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let before = self.settings.as_ref().map(|settings| settings.listen);
        let own = || address.parse::<SocketAddr>().ok().filter(|own| std::net::UdpSocket::bind((own.ip(), 0)).is_ok());
        self.options.listen.or(before).or_else(own).unwrap_or(SocketAddr::new(any, port))
    }

    /// Replaces the replica and the identity. Interrupted at any point, it leaves metadata that the next survey finds, and no
    /// daemon starts with half of it.
    pub(super) async fn install(&mut self, machine: &Machine, certificate: String) -> Result<Place, ClusterError> {
        let (dir, state, node) = (self.options.dir.clone(), &*machine.state, self.survey.node);
        let settings =
            self.new_settings(state).ok_or_else(|| invalid("the recovered metadata does not list this node"))?;
        let authority = state
            .hosts
            .authority
            .as_ref()
            .ok_or_else(|| invalid("the recovered metadata has no certificate authority"))?;
        if self.lock.is_none() {
            self.lock = Some(lock_directory(&self.env, &dir).await?);
        }
        let failed = || ClusterError::io(format!("cannot write the recovered metadata to {}", dir.display()));
        let staged = OsDirectory::open(&self.env, &dir.join(STAGED)).await.map_err(failed())?;
        for (name, bytes) in new_replica_files(machine, ReplicaId(self.survey.replica)) {
            staged.replace_atomic(name, bytes).await.map_err(failed())?;
        }
        swap_replica(&dir, self.env.wall_millis()).map_err(failed())?;
        // Comments in an unchanged file stay.
        if self.settings.as_ref() != Some(&settings) {
            settings.write(&dir.join(settings::FILE))?;
        }
        let others = state.hosts.nodes.iter().filter(|(id, _)| **id != node);
        let identity = Identity {
            cluster: state.cluster,
            node,
            authority: authority.certificate.clone(),
            certificate,
            key: self.key.pem(),
            peers: others.map(|(id, record)| (*id, record.address.clone())).collect(),
        };
        identity.write(&dir)?;
        // Beside an identity the marker has no effect.
        let _ = std::fs::remove_file(dir.join(RECOVERY_MARKER));
        // The recovered metadata has the current addresses.
        let _ = std::fs::remove_file(dir.join(new_addresses::FILE));
        Ok(Place { dir, settings, device_bytes: None, sharers: 1, backend: Backend::Auto })
    }

    /// Tells this host where the others are now. Its replica and its identity stay.
    pub(super) fn relocate(&self, addresses: Addresses) -> Result<Place, ClusterError> {
        let dir = self.options.dir.clone();
        let (Some(before), Some(address), Ok(Some(_))) = (&self.settings, &self.survey.address, Identity::read(&dir))
        else {
            return Err(invalid(
                "this host has lost its node directory, but the others still have quorum. Start their daemons, then run `xsan node \
                 join --replace` here",
            ));
        };
        let settings = Settings { listen: self.listen(address), address: address.clone(), ..before.clone() };
        if settings != *before {
            settings.write(&dir.join(settings::FILE))?;
        }
        new_addresses::write(&dir, addresses)?;
        Ok(Place { dir, settings, device_bytes: None, sharers: 1, backend: Backend::Auto })
    }

    fn new_settings(&self, state: &MetaState) -> Option<Settings> {
        let (node, record) = (state.node(self.survey.node)?, state.hosts.nodes.get(&self.survey.node)?);
        let (listen, address) = (self.listen(&record.address), record.address.clone());
        let before = self.settings.clone().unwrap_or_else(|| Settings {
            rack: node.rack.as_ref().map(ToString::to_string),
            zone: node.zone.as_ref().map(ToString::to_string),
            devices: Some(Vec::new()),
            ..Settings::new(node.name.as_str(), node.host.as_str(), listen, &address)
        });
        let named = Some(self.options.devices.clone()).filter(|devices| !devices.is_empty());
        Some(Settings { listen, address, devices: named.or(before.devices.clone()), ..before })
    }
}

/// The identity goes first: without it no daemon starts. The old replica is kept.
fn swap_replica(dir: &Path, now_millis: u64) -> io::Result<()> {
    let if_present = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    let sync = || std::fs::File::open(dir)?.sync_all();
    std::fs::File::create(dir.join(RECOVERY_MARKER))?;
    if_present(std::fs::remove_file(dir.join(identity::FILE)))?;
    sync()?;
    if_present(std::fs::rename(dir.join("meta"), dir.join(format!("meta.before-recovery-{now_millis}"))))?;
    std::fs::rename(dir.join(STAGED), dir.join("meta"))?;
    sync()
}
