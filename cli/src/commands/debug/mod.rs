//! `xsan debug`: reads devices and metadata for people. Opens files for reading only, shows what can be read and says what
//! cannot; bytes: docs/format/device.md, docs/format/segment.md, docs/format/meta.md.
//!
//! Bounds: one half of a device log, or the list of a device's shards, in memory; shards and replicas are read in windows.

mod device;
mod image;
mod index;
mod meta;
mod segment;
mod shard;

use super::{Failure, Output, output};
use clap::{Args, Subcommand};
use image::Image;
use std::io;
use std::path::{Path, PathBuf};
use xsan_env::os::OsRuntime;
use xsan_types::VolumeId;

#[derive(Debug, Subcommand)]
pub(super) enum DebugCommand {
    /// Show the superblocks and the log of a device.
    ///
    /// This is safe on a running node, but concurrent writes can look like a torn end of the log.
    #[command(after_help = "Example:
  xsan debug device /dev/sdb")]
    Device {
        /// Block device or device file.
        path: PathBuf,
    },
    /// Scan a device for shard headers. The list can include deleted shards.
    Shard {
        /// Block device or device file.
        path: PathBuf,
        #[command(flatten)]
        only: Only,
        /// Read every shard and verify its BLAKE3 hash.
        #[arg(long)]
        verify: bool,
    },
    /// Show the shard locations of segments, and the records of open journal replicas.
    Segment {
        /// Block devices or device files.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        #[command(flatten)]
        only: Only,
        /// Show only segments with this number.
        #[arg(long)]
        number: Option<u64>,
    },
    /// List the entries of a device's shard index.
    ///
    /// The command reads a copy of the index, which it creates in the temporary directory.
    #[command(after_help = "Example:
  xsan debug index /var/tmp/xsan/n1/index")]
    Index {
        /// Directory of the shard index.
        dir: PathBuf,
        #[command(flatten)]
        only: Only,
    },
    /// Show the log and snapshot of a metadata replica.
    Meta {
        /// The `meta` directory of a node or of an `xsan dev` cluster.
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct Only {
    /// Show only the volume with this numeric ID (see `xsan volume stat`).
    #[arg(long, value_name = "ID", value_parser = |text: &str| text.parse().map(VolumeId))]
    volume: Option<VolumeId>,
}

pub(super) async fn run(command: DebugCommand, output: Output) -> Result<(), Failure> {
    match command {
        DebugCommand::Device { path } => {
            let report = device::device_report(&Image::open(&path)?);
            output::show(output, &report, || report.print());
        }
        DebugCommand::Shard { path, only, verify } => {
            let image = Image::open(&path)?;
            let shards = shard::scan(&image, &image.superblock_or_refuse()?, only.volume, verify);
            output::show(output, &shards, || shards.iter().for_each(shard::FoundShard::print));
        }
        DebugCommand::Segment { paths, only, number } => {
            let report = segment::segment_report(&paths, only.volume, number)?;
            output::show(output, &report, || report.iter().for_each(segment::SegmentReport::print));
        }
        DebugCommand::Index { dir, only } => {
            let report = index::index_report(&OsRuntime::current(), &dir, only.volume).await?;
            output::show(output, &report, || report.print());
        }
        DebugCommand::Meta { dir } => meta::meta(&dir, output)?,
    }
    Ok(())
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", path.display()), "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use super::{device::device_report, shard::scan};
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use xsan_node::format::{
        Extent, Frame, LogRecord, SHARD_HEADER_BYTES, SUPERBLOCK_OFFSETS, ShardEntry, Superblock, UNIT,
    };
    use xsan_types::{ClusterId, DeviceId, Generation, NodeId, PgId, SegmentName, ShardId, ShardIndex};

    const BYTES: u64 = 64 << 20;

    fn block() -> Superblock {
        Superblock {
            cluster: ClusterId(1),
            node: NodeId(2),
            device: DeviceId(3),
            bytes: BYTES,
            sector: 512,
            log_half_bytes: 1 << 20,
            active_half: 0,
            log_epoch: 1,
        }
    }

    /// A device with two frames, the first of which says a shard is put, and that shard.
    fn device() -> tempfile::TempPath {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.set_len(BYTES).unwrap();
        for offset in SUPERBLOCK_OFFSETS {
            file.write_all_at(&block().encode(), offset).unwrap();
        }
        let at = block().area_offset();
        let segment = SegmentName { volume: VolumeId(7), generation: Generation(1), number: 9, pg: PgId::default() };
        let shard = ShardId { segment, index: ShardIndex(4) };
        let body = vec![5; 8192];
        let extents = vec![Extent { offset: at, bytes: UNIT }];
        let entry = ShardEntry { bytes: 8192, hash: *blake3::hash(&body).as_bytes(), extents, allocation: 1 };
        file.write_all_at(&entry.header(DeviceId(3), shard), at).unwrap();
        file.write_all_at(&body, at + SHARD_HEADER_BYTES as u64).unwrap();
        let mut log = block().half_offset(0);
        for (sequence, records) in [(0, vec![LogRecord::ShardPut { shard, entry }]), (1, Vec::new())] {
            let bytes = Frame { sequence, flushed: sequence, records }.encode(DeviceId(3), 1, 512);
            file.write_all_at(&bytes, log).unwrap();
            log += bytes.len() as u64;
        }
        path
    }

    fn open(path: &Path) -> Image {
        Image::open(path).unwrap_or_else(|_| panic!("cannot open"))
    }

    fn spoil(path: &Path, offset: u64) {
        File::options().write(true).open(path).unwrap().write_all_at(&[0xff; 64], offset).unwrap();
    }

    #[test]
    fn a_device_is_shown_as_far_as_it_can_be_read() {
        let path = device();
        assert_eq!(device_report(&open(&path)).frames.len(), 2);
        spoil(&path, SUPERBLOCK_OFFSETS[0]);
        let report = device_report(&open(&path));
        assert!(report.copies[0].fault.is_some() && report.frames.len() == 2);
        spoil(&path, block().half_offset(0));
        let report = device_report(&open(&path));
        assert!(report.frames.is_empty() && report.log_ends_because.starts_with("DAMAGE"));
    }

    #[test]
    fn shards_are_found_by_their_headers_and_damage_is_told() {
        let path = device();
        let look = || scan(&open(&path), &block(), Some(VolumeId(7)), true);
        assert_eq!(look().iter().map(|shard| shard.whole).collect::<Vec<_>>(), [Some(true)]);
        assert!(scan(&open(&path), &block(), Some(VolumeId(8)), false).is_empty());
        spoil(&path, block().area_offset() + 5000);
        assert_eq!(look().iter().map(|shard| shard.whole).collect::<Vec<_>>(), [Some(false)]);
    }
}
