//! How a host becomes a node: by making a cluster, or by joining one with a token (docs/design/hosts.md#joining).
//!
//! Layout of a node's directory: `xsan.toml` (settings), `identity.json` (who it is; without it the directory is of no member), `lock`,
//! `pid`, `meta/` (its replica of the metadata), `device.img` if no device is named, `index-DEVICE/` per device, `admin.sock`,
//! `nbd.sock`. `joining.json` holds the key of a host on its way in, so that a join that was cut short can be asked for again.
//! `unfinished`: see [`unfinished`]. `applied-name`: see [`settings::changes`].

mod admission;
mod callback;
mod candidate;
pub mod identity;
mod messages;
mod naming;
mod new_disks;
mod plan;
pub mod preflight;
pub mod unfinished;

pub use admission::{Admission, Admitter, read_request};
pub use candidate::{JoinOptions, Joined, join};
pub use messages::BroughtDisk;

use crate::settings;
use crate::settings::Settings;
use identity::Identity;
use new_disks::NewDisks;
use raft_meta::raft::format::{RAFT_SNAPSHOT_FILE, decode_raft_snapshot};
use raft_meta::{
    Authority, Candidacy, Command, Consensus, GroupOptions, MetaState, Outcome, RaftGroup, RaftTransport, ReplicaId,
};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::error::ClusterError;
use xsan_env::Env;
use xsan_env::os_disk::Backend;
use xsan_storage::files::lock_directory;
use xsan_types::{ClusterId, NodeId};
use xsan_wire::join::JoinToken;
use xsan_wire::{Ca, NodeKey};

/// How long a token is good, if nobody says otherwise.
pub const TOKEN_FOR: Duration = Duration::from_secs(3600);
/// How many nodes the token of a new cluster admits, until the first pool is created.
pub const TOKEN_USES: u32 = 16;

/// Where a new node lies and what its devices are like.
#[derive(Clone, Debug)]
pub struct Place {
    /// Its directory.
    pub dir: PathBuf,
    /// Its settings; written there.
    pub settings: Settings,
    /// Bytes of `device.img`, if no device is named; `None`: a share of the free space.
    pub device_bytes: Option<u64>,
    /// Nodes that share the file system `dir` is on.
    pub sharers: usize,
    /// How disks are reached.
    pub backend: Backend,
}

/// A token as it is typed.
#[derive(Clone, Debug)]
pub struct TokenText(pub JoinToken);

impl std::str::FromStr for TokenText {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        xsan_env::input::token(text).parse().map(Self).map_err(|error: xsan_wire::join::TokenError| error.to_string())
    }
}

/// A replica that is only made, or is the only one, speaks with nobody.
pub(crate) struct Mute;

impl RaftTransport for Mute {
    fn send(&self, _to: ReplicaId, _message: Vec<u8>) {}
}

/// The flags that give a node this location.
fn location_flags(host: &str, rack: Option<&str>, zone: Option<&str>) -> String {
    let flags = [("host", Some(host)), ("rack", rack), ("zone", zone)];
    Vec::from_iter(flags.into_iter().filter_map(|(flag, value)| Some(format!("--{flag} {}", value?)))).join(" ")
}

fn refused(reason: impl std::fmt::Display) -> ClusterError {
    ClusterError::Join(reason.to_string())
}

/// Makes a cluster whose first node lies in `place`, and a token for others. `single_host`: all nodes will be on this host, and
/// count as failure domains.
///
/// # Errors
/// The directory is a member's; a device is not blank; the operating system's.
pub async fn found(env: &Env, place: &Place, single_host: bool, uses: u32) -> Result<JoinToken, ClusterError> {
    let _lock = begin(env, place).await?;
    let node = NodeId(1);
    let mut disks = NewDisks::open(env, place, None, earlier_cluster(&place.dir).zip(Some(node))).await?;
    // A cluster whose making was cut short has no member. Its replica goes last, because it identifies those disks.
    disks.forget_earlier().await?;
    discard(&place.dir.join("meta"))?;
    let cluster = ClusterId(env.random_u128());
    let (ca, key) = (Ca::new(cluster).map_err(refused)?, NodeKey::new().map_err(refused)?);
    let genesis = MetaState::new(cluster, single_host);
    let files = Arc::new(meta_directory(env, &place.dir).await?);
    let group = RaftGroup::create(env, files, Arc::new(Mute), GroupOptions::default(), node, genesis).await?;
    let authority = Authority { certificate: ca.certificate_pem().to_owned(), key: ca.key_pem() };
    let certificate = ca.issue(node, key.public()).map_err(refused)?;
    let candidacy = Candidacy {
        token: None,
        now_millis: env.wall_millis(),
        name: place.settings.name.parse()?,
        host: place.settings.host.parse()?,
        rack: place.settings.rack.as_deref().map(str::parse).transpose()?,
        zone: place.settings.zone.as_deref().map(str::parse).transpose()?,
        address: place.settings.address.clone(),
        public_key: key.public().to_vec(),
        replica: group.replica().0,
        replaces: false,
    };
    group.propose(Command::SetAuthority(authority)).await?;
    let admitted = group.propose(Command::AdmitNode(candidacy)).await?;
    assert_eq!(admitted, Outcome::Node(node), "the first node of a cluster");
    let token = xsan_admin::nodes::new_token(env, &group, env.wall_millis(), TOKEN_FOR, uses).await?;
    group.close().await;
    let identity = Identity {
        cluster,
        node,
        authority: ca.certificate_pem().to_owned(),
        certificate,
        key: key.pem(),
        peers: BTreeMap::new(),
    };
    disks.format(cluster, node, &[], 0, || write_settings(place).and_then(|()| identity.write(&place.dir))).await?;
    Ok(token)
}

/// The cluster of the replica in a directory that belongs to no member.
fn earlier_cluster(dir: &Path) -> Option<ClusterId> {
    let snapshot = std::fs::read(dir.join("meta").join(RAFT_SNAPSHOT_FILE)).ok()?;
    Some(decode_raft_snapshot(&snapshot).ok()?.state.cluster)
}

async fn begin(env: &Env, place: &Place) -> Result<std::fs::File, ClusterError> {
    let refuse_member = || match Identity::read(&place.dir)? {
        Some(_) => Err(xsan_cluster::refused(
            xsan_types::ErrorKind::Exists,
            format!("{} already belongs to a cluster", place.dir.display()),
            format!(
                "see `xsan status`; `xsan cluster token` prints a join token. To join another cluster, remove the \
                 node from this one first: see docs/operate/hosts-and-disks.md, \"Removing a host\". Only if a \
                 recovery left this host out, stop its daemon, run `rm {}`, and join with --replace",
                xsan_env::quote::shell(place.dir.join("identity.json"))
            ),
        )),
        None => Ok(()),
    };
    // The daemon of a member has the lock.
    refuse_member()?;
    let lock = lock_directory(env, &place.dir).await?;
    // Whoever had it before may have made the directory a member's.
    refuse_member()?;
    place.settings.check()?;
    Ok(lock)
}

fn write_settings(Place { dir, settings, .. }: &Place) -> Result<(), ClusterError> {
    // The directory may have held another node.
    unfinished::clear(dir);
    settings::changes::record_name(dir, &settings.name)?;
    let file = dir.join(settings::FILE);
    // Comments in an unchanged file stay.
    if Settings::read(&file).is_ok_and(|stored| stored == *settings) { Ok(()) } else { settings.write(&file) }
}

pub(crate) async fn meta_directory(env: &Env, dir: &Path) -> Result<xsan_env::file::OsDirectory, ClusterError> {
    let path = dir.join("meta");
    let files = xsan_env::file::OsDirectory::open(env, &path).await;
    files.map_err(ClusterError::io(format!("cannot open {}", path.display())))
}

fn discard(path: &Path) -> Result<(), ClusterError> {
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ClusterError::io(format!("cannot remove {}", path.display()))(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_env::OsRuntime;

    pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);

    pub(super) fn place(dir: &Path) -> Place {
        let settings = Settings::new("n1", "h1", "127.0.0.1:7400".parse().expect("an address"), "h1:7400");
        Place { dir: dir.to_owned(), settings, device_bytes: None, sharers: 1, backend: Backend::Auto }
    }

    pub(super) fn candidacy(secret_hash: [u8; 32]) -> Candidacy {
        Candidacy {
            token: Some(raft_meta::ShownToken { number: 1, secret_hash }),
            now_millis: 10,
            name: "a".parse().expect("a name"),
            host: "a".parse().expect("a name"),
            rack: None,
            zone: None,
            address: "a:7400".into(),
            public_key: vec![1],
            replica: 5,
            replaces: false,
        }
    }

    #[tokio::test]
    async fn who_waited_for_the_lock_sees_what_was_made_meanwhile() {
        let env = OsRuntime::current();
        let dir = tempfile::tempdir().expect("a directory");
        let place = place(dir.path());
        let lock = begin(&env, &place).await.expect("free");
        let first = async {
            env.sleep(Duration::from_millis(100)).await;
            let identity = Identity {
                cluster: CLUSTER,
                node: NodeId(1),
                authority: String::new(),
                certificate: String::new(),
                key: String::new(),
                peers: BTreeMap::new(),
            };
            identity.write(dir.path()).expect("written");
            drop(lock);
        };
        let (second, ()) = futures::join!(begin(&env, &place), first);
        assert!(matches!(second, Err(ClusterError::Api(ref it)) if it.kind == "exists"), "{second:?}");
    }
}
