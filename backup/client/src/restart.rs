//! The files and the definition of a guest that the cluster restarts (docs/design/restarts.md).

use crate::definition::{self, Firmware};
use crate::os::LibvirtFiles;
use crate::{Error, GuestRestore, GuestRestoreOptions, StoredGuest, error, identity_of};
use xsan_api::client::Client;
use xsan_backup::Platform;
use xsan_proxmox::guests::uuid;
use xsan_types::ErrorKind::Invalid;
use xsan_virt::libvirt::{self, Libvirt};
use xsan_virt::needs::DRILL_NETWORK;
use xsan_virt::power::{self, Action};

/// A number that changes with the UEFI variables and the TPM state of this definition. It blocks, but does not call libvirt.
pub fn files_stamp(definition: &str) -> u64 {
    Firmware::of(definition).map_or(0, |firmware| LibvirtFiles::of_this_host().stamp(&firmware))
}

/// Makes a guest of another site or of a repository fit for [`install`]. `network` maps the names of its networks. With `copy`, it
/// becomes another guest, which has that name, and a UUID from that number.
pub fn admit(
    stored: StoredGuest,
    network: &dyn Fn(&str) -> Option<String>,
    copy: Option<(&str, u128)>,
) -> Result<StoredGuest, Error> {
    (stored.platform == Platform::Libvirt)
        .ok_or_else(|| error(Invalid, "XSAN does not start guests of Proxmox VE", ""))?;
    let targets = Vec::from_iter(stored.disks.iter().map(|(target, _)| target.as_str()));
    let name = copy.map_or(stored.name.as_str(), |(name, _)| name).to_owned();
    let xml = copy
        .map_or_else(
            || Ok((stored.definition.clone(), Vec::new())),
            |(_, number)| definition::copied(&stored.definition, &uuid(number)),
        )?
        .0;
    let (xml, _) = definition::restored(&definition::admitted(&xml, &targets, network)?, Some(&name), |_| false)?;
    let nvram = LibvirtFiles::of_this_host().nvram(&Firmware::of(&xml)?)?;
    Ok(StoredGuest {
        name,
        definition: definition::with_default_tpm(&definition::with_nvram(&xml, &nvram)?)?,
        ..stored
    })
}

/// Defines a guest whose volumes exist, in place of whatever this host has left of it.
pub async fn install(client: &Client, stored: &StoredGuest) -> Result<(), Error> {
    if stored.definition.contains(DRILL_NETWORK) {
        power::provide_drill_network().await?;
    }
    let status = client.status().await?;
    // A definition from before a rename would keep its name.
    if !libvirt::connect().await?.domains().await?.contains(&stored.name) {
        power::act(&identity_of(stored.platform, &stored.name, &stored.definition), Action::Undefine).await?;
    }
    let in_place = stored.is_defined_here(&status).await?;
    let options = GuestRestoreOptions { volumes_exist: true, in_place, is_restart: true, ..Default::default() };
    let mut restore = GuestRestore::plan(&status, stored, &options).await?;
    let definition = restore.definition(client).await?;
    restore.define(client, &definition).await
}
