//! Whenever XSAN calls the guest protected, its newest backup must have every part that the guest uses now, and must restore to
//! exactly what the guest had at that time.

use super::model::Domain;
use super::{Keeper, NAME, disks, schedule};
use crate::command::Answer;
use crate::image::BLOCK;
use serde_json::Value;
use std::time::Instant;
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

/// The name of the guest that the oracle restores.
pub const COPY: &str = "copy";

/// Returns what `virt show` says, which is null if a failure or the guest's deletion prevents an answer.
pub fn consult(keeper: &mut Keeper<'_>) -> Result<Value> {
    let (world, host, began) = (keeper.world, keeper.any_host(), Instant::now());
    let words = format!("virt show {}", keeper.id.as_ref().unwrap_or(&keeper.domain.name));
    let shown = match world.xsan(NAME, host, &words).once()? {
        Ok(shown) => shown,
        Err(_) if world.has_failure_since(began) => return Ok(Value::Null),
        // A deleted guest is shown only while a plan or a snapshot has it.
        Err(error) if error["kind"] == "not_found" && keeper.domain.disks.is_empty() => return Ok(Value::Null),
        Err(error) => return Err(format!("`xsan {words}` failed: {error}").into()),
    };
    world.note(NAME, format_args!("it is {} on {}: {}", shown["protection"], shown["node"], shown["reason"]));
    if keeper.id.is_none() {
        // The name may still mean its predecessor.
        if world.has_failure_since(began) {
            return Ok(Value::Null);
        }
        keeper.id = shown["id"].as_str().map(str::to_owned);
    }
    if shown["protection"] == "protected" {
        check(keeper, &shown).map_err(|error| format!("the guest is called protected, but {error}\n{shown}"))?;
        world.count("guest-protected");
    }
    Ok(shown)
}

fn check(keeper: &mut Keeper<'_>, shown: &Value) -> Result<()> {
    let plan =
        items(&shown["plans"]).iter().find(|it| it["plan"] == keeper.schedule && it["protection"] == "protected");
    let time = plan.and_then(|plan| plan["point_millis"].as_u64()).ok_or("its schedule has no such point")?;
    keeper.history.forget_before(time);
    // A guest that has moved to a failing host is shown as undefined, and nothing is claimed about its present parts.
    let is_known = shown["state"] != "undefined";
    if let Some(part) = keeper.domain.missing_in(&keeper.history.at(time)).filter(|_| is_known) {
        return Err(format!("its point lacks {part}").into());
    }
    // Restores are slow, so a known point is only sampled.
    if !keeper.random.one_in(10) && time == keeper.restored_millis {
        return Ok(());
    }
    let listed = schedule::backups(keeper)?;
    let is_after = |it: &&Value| it["made_at_millis"].as_u64() >= Some(time);
    let backup = items(&listed).iter().filter(is_after).min_by_key(|it| it["made_at_millis"].as_u64());
    let id = backup.and_then(|it| it["id"].as_str()).ok_or_else(|| format!("the repository has only {listed}"))?;
    let mut states = Vec::from_iter(keeper.history.at(time).into_iter().cloned());
    check_copy(keeper, id, &states).map_err(|error| format!("backup {id} does not restore: {error}"))?;
    keeper.world.count(if states.len() == 1 { "guest-copy" } else { "guest-copy-overlapped" });
    keeper.restored_millis = time;
    keeper.backup = states.pop().filter(|_| states.is_empty()).map(|stored| (id.to_owned(), stored));
    Ok(())
}

pub fn restore(keeper: &mut Keeper<'_>, id: &str, flags: &str) -> Result<Answer> {
    let (place, host) = (schedule::place(keeper), keeper.any_host());
    keeper
        .world
        .xsan(NAME, host, format!("virt restore {id} --from {place} --pool default --allow-plain {flags}"))
        .run()
}

/// A copy has its own name, UUID, MAC address and volumes.
fn check_copy(keeper: &mut Keeper<'_>, id: &str, states: &[Domain]) -> Result<()> {
    let suffix = keeper.new_name("-copy");
    let answer = restore(keeper, id, &format!("--name {COPY} --suffix={suffix}"))?;
    let xml = std::fs::read_to_string(keeper.hypervisor(answer.host).definition(COPY))?;
    let uuid = xml.split_once("<uuid>").and_then(|(_, rest)| rest.split_once('<')).unwrap_or_default().0;
    let as_copy = |stored: &Domain| {
        let mut copy = Domain { name: COPY.into(), uuid: uuid.into(), mac: None, ..stored.clone() };
        copy.disks.values_mut().for_each(|disk| disk.name += &suffix);
        copy
    };
    compare(keeper, answer.host, &Vec::from_iter(states.iter().map(as_copy)))?;
    // An attempt at a host that has failed may have defined it too.
    (0..keeper.world.hosts).try_for_each(|host| keeper.hypervisor(host).undefine(COPY, uuid))?;
    items(&answer.json()["volumes"]).iter().filter_map(Value::as_str).try_for_each(|name| disks::purge(keeper, name))
}

/// Checks that the definition, each file and each block of a guest on this host is that of one of `states`.
pub fn compare(keeper: &Keeper<'_>, host: usize, states: &[Domain]) -> Result<()> {
    let (hypervisor, first) = (keeper.hypervisor(host), states.first().ok_or("the model has no such time")?);
    let (found, nvram) = (std::fs::read_to_string(hypervisor.definition(&first.name))?, hypervisor.nvram(&first.name));
    let expected = |state: &Domain| state.xml(&keeper.world.host_dir(host).join("nbd.sock"), &nvram);
    let defined = states.iter().find(|state| expected(state) == found);
    let defined = defined.ok_or_else(|| format!("the definition is\n{found}\ninstead of\n{}", expected(first)))?;
    let has = |file, part: fn(&Domain) -> &Option<Vec<u8>>| {
        let found = std::fs::read(file).ok();
        part(defined).is_none() || found.is_some() && states.iter().any(|state| *part(state) == found)
    };
    if !has(nvram.clone(), |it| &it.nvram) || !has(hypervisor.tpm(&first.uuid), |it| &it.tpm) {
        return Err("the UEFI variables or the state of the TPM differ".into());
    }
    for (target, disk) in &defined.disks {
        let found = keeper.with_disk(host, &disk.name, |client| client.read_all())?;
        let volumes = states.iter().filter_map(|state| state.disks.get(target)?.volume.as_ref());
        let images = Vec::from_iter(volumes.map(|it| &it.image).filter(|it| it.bytes.len() == found.len()));
        let image = images.first().ok_or_else(|| format!("disk {target} has {} bytes", found.len()))?;
        for (at, block) in (0..).step_by(BLOCK).zip(found.chunks(BLOCK)) {
            if images.iter().all(|image| image.bytes[at..][..BLOCK] != *block) {
                image.compare(at, block).map_err(|error| format!("disk {target} has {error}"))?;
            }
        }
    }
    Ok(())
}
