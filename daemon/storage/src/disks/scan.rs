//! Lists the block devices of this host and finds out which can become XSAN devices. It opens them for reading only.

use super::signatures::{Content, END_BYTES, Ends};
use super::stable_name;
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_env::Env;
use xsan_env::blocking::Queue;
use xsan_env::exit_monitor::as_disk_thread;
use xsan_node::format::{DEVICE_BYTES_MIN, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSETS, Superblock};
use xsan_types::{ClusterId, DeviceId, format_bytes};

const SYSFS: &str = "/sys/class/block";
const BY_UUID: &str = "/dev/disk/by-uuid";
/// A hard disk may have to spin up.
const READ_WITHIN: Duration = Duration::from_secs(15);

/// Whether a disk can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is blank and nothing uses it.
    Usable,
    /// It holds a device of this host's cluster.
    ThisCluster,
    /// It holds a device of a cluster that this host is not a member of.
    OtherCluster,
    /// It is mounted, or something else has claimed it.
    InUse,
    /// It holds other data.
    NotBlank,
    /// It is too small, read-only, or no persistent local disk.
    Unsuitable,
    /// It could not be read.
    Unknown,
}

/// A disk or partition of this host.
#[derive(Clone, Debug, Serialize)]
pub struct ScannedDisk {
    /// Its name in `/dev`.
    pub path: PathBuf,
    /// The name under which XSAN would record it.
    pub stable_path: PathBuf,
    /// Its size in bytes.
    pub size: u64,
    /// `disk` or `partition`.
    pub kind: &'static str,
    /// Its model, if the kernel reports one.
    pub model: Option<String>,
    /// Whether the kernel reports it as rotating.
    pub rotational: Option<bool>,
    /// Whether it can become a new device.
    pub usable: bool,
    /// The result of the checks.
    pub state: State,
    /// Why it is not usable.
    pub reason: Option<String>,
    /// The XSAN cluster that it belongs to.
    pub cluster: Option<String>,
    /// The XSAN device that it holds.
    pub device: Option<String>,
}

/// Examines every disk and partition, in parallel. `own` is this host's cluster.
///
/// # Errors
/// The kernel's list of block devices cannot be read.
pub async fn scan(env: &Env, own: Option<ClusterId>) -> Result<Vec<ScannedDisk>, ClusterError> {
    let entries = std::fs::read_dir(SYSFS).map_err(ClusterError::io(format!("cannot read {SYSFS}")))?;
    let mut blocks: Vec<Block> = entries.flatten().map(|entry| Block(entry.path())).collect();
    // Unattached loop devices, empty drives and the hidden paths of multipath NVMe are no disks.
    blocks.retain(|block| block.size() > 0 && !block.flag("hidden"));
    blocks.sort_by_key(Block::name);
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    Ok(futures::future::join_all(blocks.iter().map(|block| examine(env, block, &mounts, own))).await)
}

/// The link that udev makes from the signature of a device, whose UUID is the device's id.
pub(crate) fn link_of(device: DeviceId) -> PathBuf {
    let id = format!("{:032x}", device.0);
    Path::new(BY_UUID).join([&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-"))
}

/// The block device behind [`link_of`], if nothing else uses it and its superblock agrees. No other disk is read. It may block.
pub(crate) fn find(cluster: ClusterId, device: DeviceId) -> Option<PathBuf> {
    let path = link_of(device).canonicalize().ok()?;
    let block = Block(Path::new(SYSFS).join(path.file_name()?));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let is_free = block.path() == path && block.obstacle(&mounts).is_none();
    let holds_it = || as_disk_thread(|| read_content(&path)).is_ok_and(|it| it == Content::Device { cluster, device });
    (is_free && holds_it()).then(|| stable_name(path))
}

async fn examine(env: &Env, block: &Block, mounts: &str, own: Option<ClusterId>) -> ScannedDisk {
    let path = block.path();
    let mut identity = None;
    let obstacle = match block.obstacle(mounts) {
        Some(obstacle) => Some(obstacle),
        None => {
            let (disk, queue) = (path.clone(), Queue::named(&path.to_string_lossy()));
            let read =
                env.timeout(READ_WITHIN, env.blocking_in(&queue, move || as_disk_thread(|| read_content(&disk)))).await;
            let read = read.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            if let Ok(Content::Device { cluster, device }) = read {
                identity = Some((cluster.to_string(), device.to_string()));
            }
            judge(read, own).or_else(|| block.flag("ro").then(|| (State::Unsuitable, "read-only".into())))
        }
    };
    let (cluster, device) = identity.unzip();
    let (state, reason) = obstacle.unzip();
    ScannedDisk {
        stable_path: stable_name(path.clone()),
        path,
        size: block.size(),
        kind: if block.read("partition").is_some() { "partition" } else { "disk" },
        model: block.read("device/model").filter(|model| !model.is_empty()),
        rotational: block.read("queue/rotational").or_else(|| block.read("../queue/rotational")).map(|is| is == "1"),
        usable: state.is_none(),
        state: state.unwrap_or(State::Usable),
        reason,
        cluster,
        device,
    }
}

/// Why a disk with this content is not usable.
fn judge(read: io::Result<Content>, own: Option<ClusterId>) -> Option<(State, String)> {
    Some(match read {
        Ok(Content::Blank) => return None,
        Ok(Content::Device { cluster, device }) if Some(cluster) == own => {
            (State::ThisCluster, format!("belongs to this cluster, as device {device}"))
        }
        Ok(Content::Device { cluster, .. }) => {
            let which = if own.is_some() { "another" } else { "an" };
            (State::OtherCluster, format!("belongs to {which} XSAN cluster ({cluster})"))
        }
        Ok(Content::UnreadableDevice) => {
            (State::NotBlank, "holds an XSAN device that is damaged or was written by a newer release".into())
        }
        Ok(Content::Known(name)) => (State::NotBlank, format!("holds {name}")),
        Ok(Content::Unknown) => (State::NotBlank, "holds unrecognized data in its first MiB".into()),
        Err(error) => match error.kind() {
            io::ErrorKind::ResourceBusy => (State::InUse, "in use by the kernel or another program".into()),
            io::ErrorKind::PermissionDenied => (State::Unknown, "permission denied: run this command as root".into()),
            _ => (State::Unknown, format!("cannot be read: {error}")),
        },
    })
}

/// Fails with `ResourceBusy` for a blank disk that the daemon could not claim.
fn read_content(path: &Path) -> io::Result<Content> {
    let mut file = File::open(path)?;
    let bytes = file.seek(SeekFrom::End(0))?;
    let content = content_of(bytes, |into, offset| file.read_exact_at(into, offset))?;
    if content == Content::Blank {
        OpenOptions::new().read(true).custom_flags(rustix::fs::OFlags::EXCL.bits().cast_signed()).open(path)?;
    }
    Ok(content)
}

/// What a disk of `bytes` holds. One superblock identifies a device, but any other answer needs all of both ends.
fn content_of(bytes: u64, read: impl Fn(&mut [u8], u64) -> io::Result<()>) -> io::Result<Content> {
    for offset in SUPERBLOCK_OFFSETS {
        let mut block = [0; SUPERBLOCK_BYTES];
        if read(&mut block, offset).is_ok()
            && let Ok(Superblock { cluster, device, .. }) = Superblock::decode(&block)
        {
            return Ok(Content::Device { cluster, device });
        }
    }
    let length = bytes.min(END_BYTES);
    let (mut head, mut tail) = (vec![0; length as usize], vec![0; length as usize]);
    read(&mut head, 0)?;
    read(&mut tail, bytes - length)?;
    Ok(Ends { bytes, head: &head, tail: &tail }.content())
}

/// The sysfs directory of a block device.
struct Block(PathBuf);

impl Block {
    fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Sysfs writes `!` for a slash.
    fn path(&self) -> PathBuf {
        Path::new("/dev").join(self.name().replace('!', "/"))
    }

    fn read(&self, attribute: &str) -> Option<String> {
        Some(std::fs::read_to_string(self.0.join(attribute)).ok()?.trim().to_owned())
    }

    fn flag(&self, attribute: &str) -> bool {
        self.read(attribute).is_some_and(|value| value == "1")
    }

    /// Sysfs counts in 512 bytes, whatever the sector size.
    fn size(&self) -> u64 {
        self.read("size").and_then(|sectors| sectors.parse::<u64>().ok()).unwrap_or(0).saturating_mul(512)
    }

    fn children(&self, directory: &str) -> impl Iterator<Item = Self> {
        std::fs::read_dir(self.0.join(directory)).into_iter().flatten().flatten().map(|entry| Self(entry.path()))
    }

    /// What rules the disk out without reading it.
    fn obstacle(&self, mounts: &str) -> Option<(State, String)> {
        let names = |blocks: &mut dyn Iterator<Item = Self>| {
            let mut names: Vec<String> = blocks.map(|block| block.name()).collect();
            names.sort();
            Some(names.join(", ")).filter(|names| !names.is_empty())
        };
        if let Some(point) = mount_point(mounts, &self.read("dev").unwrap_or_default(), &self.path()) {
            return Some((State::InUse, format!("mounted at {point}")));
        }
        if let Some(holders) = names(&mut self.children("holders")) {
            return Some((State::InUse, format!("in use by {holders}")));
        }
        if let Some(partitions) = names(&mut self.children(".").filter(|child| child.read("partition").is_some())) {
            return Some((State::NotBlank, format!("has partitions: {partitions}")));
        }
        let reason = match self.name().trim_end_matches(|c: char| c.is_ascii_digit()) {
            "ram" | "zram" => "stored in memory".to_owned(),
            // It may be a volume of this cluster, and reading it may block.
            "nbd" => "a network block device".to_owned(),
            "sr" => "an optical drive".to_owned(),
            _ if self.size() < DEVICE_BYTES_MIN => format!("smaller than {}", format_bytes(DEVICE_BYTES_MIN)),
            _ => return None,
        };
        Some((State::Unsuitable, reason))
    }
}

/// Looks a device up in mountinfo, by number or by name: Btrfs reports a number of its own.
fn mount_point(mounts: &str, number: &str, path: &Path) -> Option<String> {
    mounts.lines().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut fields = mount.split(' ');
        let is_it = fields.nth(2)? == number || Path::new(file_system.split(' ').nth(1)?) == path;
        fields.nth(1).filter(|_| is_it).map(|point| point.replace("\\040", " "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::blank::refuse_used;
    use crate::testing::TestNode;
    use xsan_env::{BufPool, MemoryDisk, OsRuntime};

    #[tokio::test]
    async fn a_bad_sector_neither_hides_a_device_nor_counts_as_blank() {
        sweep(32 << 10).await;
    }

    mod soak {
        #[tokio::test]
        async fn no_bad_sector_hides_a_device_or_counts_as_blank() {
            super::sweep(512).await;
        }
    }

    async fn sweep(step: usize) {
        let (device, buffers) = (TestNode::new(&OsRuntime::current(), 1).await.disk, BufPool::new(0, 4 << 20));
        let bytes = DEVICE_BYTES_MIN;
        for bad in [0..END_BYTES, bytes - END_BYTES..bytes].into_iter().flat_map(|end| end.step_by(step)) {
            let scan = |disk: &MemoryDisk| {
                content_of(bytes, |into, offset| {
                    if (offset..offset + into.len() as u64).contains(&bad) {
                        return Err(io::Error::other("a bad sector"));
                    }
                    into.copy_from_slice(&disk.peek(offset, into.len()));
                    Ok(())
                })
            };
            assert!(matches!(scan(&device), Ok(Content::Device { .. })), "byte {bad}");
            let blank = MemoryDisk::new(bytes, 512);
            blank.damage(bad..bad + 1);
            assert!(scan(&blank).is_err(), "byte {bad}");
            assert!(refuse_used(&buffers, &blank.open(), Path::new("disk")).await.is_err(), "byte {bad}");
        }
    }

    #[test]
    fn a_mount_is_found_by_number_or_by_name() {
        let mounts = "29 1 8:2 / / rw shared:1 - ext4 /dev/root rw\n30 29 0:41 / /my\\040data rw - btrfs /dev/sdb rw\n";
        let find = |number, path| mount_point(mounts, number, Path::new(path));
        assert_eq!(find("8:2", "/dev/sda2").as_deref(), Some("/"));
        assert_eq!(find("8:16", "/dev/sdb").as_deref(), Some("/my data"));
        assert_eq!(find("8:32", "/dev/sdc"), None);
    }
}
