//! The cluster starts the guest after its host has failed, and a copy of it in a drill.

use super::{Keeper, NAME, changes, oracle, recovery};
use xsan_benches::cluster::items;
use xsan_benches::process::Result;

/// The hosts on which a guest of this name runs.
fn runners(keeper: &Keeper<'_>, name: &str) -> Vec<usize> {
    Vec::from_iter((0..keeper.world.hosts).filter(|host| keeper.hypervisor(*host).process(name).exists()))
}

/// The operator freezes the guest's host, which has no deputy, until the guest runs on another.
pub fn lose_host(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(calm) = keeper.world.keep_calm().filter(|_| keeper.domain.is_whole()) else { return Ok(false) };
    let (world, lost, name) = (keeper.world, keeper.host, keeper.domain.name.clone());
    changes::work(keeper)?;
    changes::set_running(keeper, true)?;
    keeper.xsan(&format!("virt ha enable {name}"), "exists")?;
    world.wait_for("a successor", || {
        let restart = world.ask(&format!("virt show {name}"))?["restart"].take();
        Ok((restart["state"] != "ready").then(|| restart.to_string()))
    })?;
    drop(calm);
    world.set_doomed(Some(lost));
    let restarted = world.wait_for("the restart", || {
        keeper.host = runners(keeper, &name).into_iter().find(|host| *host != lost).unwrap_or(lost);
        Ok((keeper.host == lost && (world.is_offline(lost) || !world.is_time_up())).then(String::new))
    });
    let compared = restarted.and_then(|()| oracle::compare(keeper, keeper.host, std::slice::from_ref(&keeper.domain)));
    world.set_doomed(None);
    compared?;
    let old = keeper.hypervisor(lost);
    if keeper.host != lost {
        world.wait_for("the end of the old copy", || Ok(old.definition(&name).exists().then(String::new)))?;
        old.undefine(&name, &keeper.domain.uuid)?;
    }
    keeper.xsan(&format!("virt ha reset {name}"), "exists")?;
    match &runners(keeper, &name)[..] {
        [_] => keeper.apply().map(|()| keeper.host != lost),
        hosts => Err(format!("the guest runs on the hosts {hosts:?}").into()),
    }
}

/// A copy of the newest backup must start, and leave nothing.
pub fn drill(keeper: &mut Keeper<'_>) -> Result<bool> {
    let Some(_calm) = keeper.world.keep_calm() else { return Ok(false) };
    let Some((_, stored)) = recovery::newest_backup(keeper)? else { return Ok(false) };
    let words = format!("drill run --backups {} {}", keeper.schedule, keeper.domain.name);
    let report = keeper.world.xsan(NAME, keeper.any_host(), words).answer()?.json();
    if report["items"][0]["stage"] != "started" {
        return Err(format!("the drill has failed: {report}").into());
    }
    let volumes = keeper.world.ask("volume list")?;
    let is_left = items(&volumes).iter().any(|it| it["name"].as_str().is_some_and(|name| name.starts_with("drill-")));
    if is_left || !runners(keeper, &format!("{}-drill", stored.name)).is_empty() {
        return Err(format!("the drill has left its copy: {report}").into());
    }
    Ok(true)
}
