//! The commands that do not work over HTTPS.

use super::Command;
use super::backup::BackupCommand;
use super::device::DeviceCommand;
use super::host::ClusterCommand;
use super::policy::PolicyCommand;
use super::volume::VolumeCommand;

/// What a command uses of the daemon's host besides the admin API, if anything.
pub(super) fn local_resource(command: &Command) -> Option<&'static str> {
    match command {
        Command::Bench(_)
        | Command::Volume(VolumeCommand::Import(_) | VolumeCommand::Export(_))
        | Command::Backup(BackupCommand::Create(_) | BackupCommand::Restore(_)) => Some("NBD socket"),
        Command::Policy(PolicyCommand::Reservable(args)) if args.measure => Some("NBD socket"),
        Command::Virt(_) => Some("sockets and libvirt"),
        Command::SupportBundle(_)
        | Command::Device(DeviceCommand::Scan(_))
        | Command::Cluster(ClusterCommand::Recover(_)) => Some("files and disks"),
        _ => None,
    }
}
