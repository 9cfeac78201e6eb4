//! `xsan device …`. Commands that move data are in [`super::moves`].

use super::{Failure, Output, fetch, output};
use clap::Subcommand;
use std::path::PathBuf;
use xsan_host::admin::api::DeviceInfo;
use xsan_host::admin::client::Client;

#[derive(Debug, Subcommand)]
pub(super) enum DeviceCommand {
    /// List the devices of all nodes.
    List,
    /// List this host's disks, and show which are usable.
    ///
    /// The command needs no daemon, and writes nothing to the disks. For each disk that cannot become a new device, it
    /// prints the reason.
    Scan(super::host::scan::ScanArgs),
    /// Add a disk on this host to the cluster.
    ///
    /// The cluster rebalances data onto a blank disk automatically. A disk that already belongs to this cluster keeps
    /// its data, even if it comes from another host.
    Add {
        /// Block device or file on this host.
        path: PathBuf,
        /// Accept an older copy of a missing device. Volumes that have a journal on it become suspect.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Evacuate a device and remove it from the cluster.
    ///
    /// Shows progress. If the command is interrupted, the data keeps moving; run it again to finish. A missing device
    /// is marked lost, and its data is rebuilt from the other devices.
    Remove {
        /// Device ID, or a unique prefix of it (see `xsan device list`).
        device: String,
        /// Mark a missing device as lost without asking for confirmation.
        #[arg(long)]
        yes: bool,
        /// Mark a missing device as lost even if that loses data. `--yes` alone does not allow this.
        #[arg(long)]
        accept_data_loss: bool,
        /// Return without waiting for the data to move. Run the command again later to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Replace a device with a new disk on this host.
    ///
    /// Adds the new disk and removes the old device in one step, so that the data moves only once.
    Replace {
        /// ID of the device to replace, or a unique prefix of it (see `xsan device list`).
        device: String,
        /// Blank block device or file on this host.
        path: PathBuf,
        /// Mark a missing device as lost without asking for confirmation.
        #[arg(long)]
        yes: bool,
        /// Mark a missing device as lost even if that loses data. `--yes` alone does not allow this.
        #[arg(long)]
        accept_data_loss: bool,
        /// Return without waiting for the data to move. Finish later with `xsan device remove`.
        #[arg(long)]
        no_wait: bool,
    },
}

pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let nodes = fetch(client).await?.nodes;
    let devices: Vec<_> = nodes.iter().flat_map(|node| node.devices.iter().map(move |device| (node, device))).collect();
    match output {
        Output::Json => {
            #[derive(serde::Serialize)]
            struct Listed<'a> {
                node: &'a str,
                #[serde(flatten)]
                device: &'a DeviceInfo,
            }
            output::json(&devices.iter().map(|(node, device)| Listed { node: &node.name, device }).collect::<Vec<_>>());
        }
        Output::Text => output::devices(&devices),
    }
    Ok(())
}
