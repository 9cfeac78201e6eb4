//! Starts, pauses and ends the guests of a real host.

use crate::runner::{Pending, Power};
use xsan_api::client::Client;
use xsan_backup_client::StoredGuest;
use xsan_env::os::OsRuntime;
use xsan_env::runtime::BoxFuture;
use xsan_virt::needs::Need;
use xsan_virt::power::{self, Action};

/// The [`Power`] of libvirt. Only [`Power::install`] calls the daemon.
pub struct LibvirtPower(pub Client);

impl Power for LibvirtPower {
    fn active(&self) -> Pending<'_, Vec<String>> {
        Box::pin(async { Ok(power::active().await?) })
    }

    fn act<'a>(&'a self, uuid: &'a str, action: Action) -> Pending<'a, ()> {
        Box::pin(async move { Ok(power::act(uuid, action).await?) })
    }

    fn hold<'a>(&'a self, is_held: bool, is_selected: &'a (dyn Fn(&str) -> bool + Sync)) -> Pending<'a, ()> {
        Box::pin(async move { Ok(power::hold(is_held, is_selected).await?) })
    }

    fn memory_bytes(&self) -> Pending<'_, u64> {
        Box::pin(async { Ok(power::memory_bytes().await?) })
    }

    fn check<'a>(&'a self, need: &'a Need) -> Pending<'a, ()> {
        Box::pin(async move { Ok(power::check(need).await?) })
    }

    fn files_stamp(&self, definition: String) -> BoxFuture<'_, u64> {
        Box::pin(async { OsRuntime::current().blocking(move || xsan_backup_client::files_stamp(&definition)).await })
    }

    fn install(&self, guest: StoredGuest) -> Pending<'_, ()> {
        Box::pin(async move { Ok(xsan_backup_client::install(&self.0, &guest).await?) })
    }
}
