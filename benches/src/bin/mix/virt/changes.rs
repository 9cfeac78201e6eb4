//! What the guest and its administrator do through libvirt alone. These steps also happen while the host's daemon has failed.

use super::model::Domain;
use super::{Keeper, NAME, disks, oracle, recovery, schedule};
use xsan_benches::process::Result;
use xsan_types::Random;

/// Like UEFI variables, it ends with zeroes.
fn random_file(random: &mut Random) -> Vec<u8> {
    let bytes = 16 + random.index(4000);
    [random.bytes(bytes), vec![0; random.index(4000)]].concat()
}

/// A new guest, which has the name of its predecessor.
pub fn create(keeper: &mut Keeper<'_>) -> Result<()> {
    let name = if keeper.domain.name.is_empty() { keeper.new_name("vm") } else { keeper.domain.name.clone() };
    let random = &mut keeper.random;
    let uuid = format!("00000000-0000-4000-8000-{:012x}", random.word() >> 16);
    let (mac, nvram, tpm) = (Some(random.word() as u8), Some(random_file(random)), Some(random_file(random)));
    keeper.domain = Domain { name, uuid, mac, nvram, tpm, ..Domain::default() };
    (keeper.host, keeper.id) = (keeper.any_host(), None);
    (0..2).try_for_each(|_| disks::add(keeper).map(drop))
}

/// Deletes the guest for good. Its backups must not count for the next one.
pub fn replace(keeper: &mut Keeper<'_>) -> Result<bool> {
    recovery::delete(keeper)?;
    create(keeper)?;
    oracle::consult(keeper)?;
    schedule::renew(keeper).map(|()| true)
}

pub fn set_running(keeper: &mut Keeper<'_>, is_running: bool) -> Result<()> {
    keeper.is_running = is_running;
    keeper.apply()
}

/// Changes all disks and files.
pub fn work(keeper: &mut Keeper<'_>) -> Result<bool> {
    for target in Vec::from_iter(keeper.domain.disks.keys().copied()) {
        disks::write(keeper, target)?;
    }
    for file in [&mut keeper.domain.nvram, &mut keeper.domain.tpm].into_iter().flatten() {
        *file = random_file(&mut keeper.random);
    }
    keeper.apply().map(|()| true)
}

pub fn stop(keeper: &mut Keeper<'_>) -> Result<bool> {
    set_running(keeper, false).map(|()| true)
}

pub fn rename(keeper: &mut Keeper<'_>) -> Result<bool> {
    stop(keeper)?;
    let (host, new) = (keeper.hypervisor(keeper.host), keeper.new_name("vm"));
    let old = std::mem::replace(&mut keeper.domain.name, new);
    host.set(&host.definition(&old), None)?;
    keeper.apply()?;
    host.set(&host.nvram(&old), None).map(|()| true)
}

/// Changes its memory, and sometimes adds or removes its UEFI variables or its TPM.
pub fn edit(keeper: &mut Keeper<'_>) -> Result<bool> {
    let (domain, random) = (&mut keeper.domain, &mut keeper.random);
    domain.memory += 1;
    for file in [&mut domain.nvram, &mut domain.tpm] {
        if file.is_none() || random.one_in(3) {
            *file = file.is_none().then(|| random_file(random));
        }
    }
    keeper.apply().map(|()| true)
}

/// Both hosts have the guest for a moment.
pub fn migrate(keeper: &mut Keeper<'_>) -> Result<bool> {
    let (source, destination) = (keeper.host, keeper.any_host());
    if source == destination {
        return Ok(false);
    }
    keeper.world.note(NAME, format_args!("from n{source} to n{destination}"));
    keeper.host = destination;
    keeper.apply()?;
    keeper.hypervisor(source).undefine(&keeper.domain.name, &keeper.domain.uuid).map(|()| true)
}
