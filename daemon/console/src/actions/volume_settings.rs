//! The name, the labels, the pool, the address and the protection of a volume.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use super::volumes::{changeable, is_in_use, page_of, refuse_in_use};
use super::{grants, retention};
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::words;
use maud::html;
use std::collections::BTreeMap;
use xsan_api::text::{counted, exact_duration};
use xsan_api::values::seconds;
use xsan_api::{
    ChangeLabels, ChangeVolume, Grant, Grantee, LockSnapshot, ReleaseClients, SetAddress, SetPool, UnfenceClients,
    VolumeInfo,
};

actions! {
    Volumes {
        RENAME = "rename-volume", "Rename", change_volume => rename();
        LABEL = "label-volume", "Set labels", label_volume => label();
        MOVE = "move-volume", "Move", set_pool => move_to_pool();
        SET_ADDRESS = "set-address", "Set address", set_address => set_address();
        FLATTEN = "flatten-volume", "Flatten", flatten_volume => flatten();
        LOCK = "lock-snapshot", "Lock snapshot", lock_snapshot => lock();
        SCHEDULE = "schedule-snapshots", "Schedule snapshots", set_snapshot_schedule => schedule();
        RELEASE = "release-clients", "Release clients", release_clients => release();
        FENCE = "fence-clients", "Fence clients", fence_clients => fence();
        UNFENCE = "unfence-clients", "Unfence clients", unfence_clients => unfence();
    }
}

async fn rename(cx: &Context) -> Planned<'_> {
    let volume @ VolumeInfo { name, .. } = changeable(cx, cx.fields.text("volume"))?;
    refuse_in_use(volume)?;
    let mut form = Form::new(cx, format!("Rename volume {name}"), "volume rename").of(name);
    let new = form.required(NAME.labelled("New name"));
    form.note("Guests find a volume by its name, so change their definitions too.");
    form.runs(async move {
        cx.client.change_volume(name, &ChangeVolume { name: Some(fields::name(&new)?), ..Default::default() }).await?;
        Ok(Outcome::at(page_of(&new), format!("volume {name} renamed to {new}")))
    })
}

async fn label(cx: &Context) -> Planned<'_> {
    let name = fields::name(cx.fields.text("volume"))?;
    let old = cx.client.show_volume(&name).await?.labels;
    let mut form = Form::new(cx, format!("Set the labels of {name}"), "volume label").of(&name);
    let field = input("description", "Description", "Every viewer can read it.").or(&old.description);
    let description = form.optional(field.omitted()).unwrap_or_default();
    let pairs = Vec::from_iter(old.pairs()).join(", ");
    let text = form.optional(input("labels", "Labels", "For example team=db, guest=web1.").or(&pairs).omitted());
    let mut labels: BTreeMap<_, _> = old.labels.keys().map(|key| (key.clone(), None)).collect();
    for pair in fields::items(&text.unwrap_or_default()) {
        let (key, value) = pair.split_once('=').unwrap_or((&pair, ""));
        labels.insert(key.trim().to_owned(), Some(value.trim().to_owned()));
    }
    for (key, value) in &labels {
        match value {
            Some(value) => form.argument(&format!("{key}={value}")),
            None => form.option("remove", [key]),
        }
    }
    form.option("description", [&description]);
    let call = cx.client.label_volume(&name, &ChangeLabels { description: Some(description), labels });
    form.sends(call, format!("the labels of volume {name} are set"))
}

async fn move_to_pool(cx: &Context) -> Planned<'_> {
    let (volume @ VolumeInfo { name, .. }, mut pools) = (cx.selected_volume()?, cx.pool_names());
    if let Some(policy) =
        cx.policies.iter().find(|it| volume.policy.as_ref() == Some(&it.name) && it.terms.pool.is_some())
    {
        return Err(invalid(format!("policy {} chooses the pool of volume {name}", policy.name), "set another policy"));
    }
    pools.retain(|pool| *pool != volume.pool);
    let mut form = Form::new(cx, format!("Move {name} to another pool"), "volume set").of(name);
    let pool =
        form.one_name("pool", "Pool", &pools).ok_or_else(|| invalid("there is no other pool", "create one first"))?;
    form.option("pool", [&pool]);
    let allow_less_redundancy = form.less_redundancy();
    form.note(&format!("Its {} of data move while the guest keeps running.", words::bytes(volume.live_bytes)));
    if cx.status.pool(&pool).is_ok_and(|pool| pool.encrypt) && !volume.encryption.is_on() {
        form.loses(name, "Access without the cluster key. That pool encrypts the volume, which cannot be undone.");
    }
    let done = format!("volume {name} is moving to pool {pool}");
    form.sends(cx.client.set_pool(name, &SetPool { pool, allow_less_redundancy }), done)
}

async fn set_address(cx: &Context) -> Planned<'_> {
    let volume = cx.selected_volume()?;
    let (name, old) = (&volume.name, volume.address.as_ref());
    let access = cx.client.list_grants(name).await?;
    let mut form = Form::new(cx, format!("Set the service address of {name}"), "volume set-address").of(name);
    form.text(
        "NBD clients on the network connect to this address. It follows the volume when a host fails, and serves only the \
         machines that have a grant.",
    );
    let hint = "An unused IP address with its prefix length, for example 10.0.0.50/24. Leave it empty for none.";
    let address = form.optional(input("address", "Address", hint).or(old.map_or("", |it| &it.address)).argument());
    let hint = "The name of a client, the address of a machine, or a network such as 10.0.5.0/24.";
    let who = form.optional(input("admit", "Admit", hint).omitted());
    let hint = "It must have this name on every host. By default, the one in the address's subnet.";
    let was_interface = old.and_then(|it| it.interface.as_deref()).unwrap_or_default();
    let interface = form.optional(input("interface", "Interface", hint).or(was_interface).omitted());
    if let Some(old) = old {
        form.loses(name, format!("A change disconnects the guests that use {}.", old.address));
    }
    let Some(address) = address else {
        form.flag("none", true);
        let call = cx.client.set_address(name, &SetAddress::default());
        return form.sends(call, format!("volume {name} has no service address"));
    };
    let is_network = |who: &str| who.split('/').next().is_some_and(|it| it.parse::<std::net::IpAddr>().is_ok());
    let grantee =
        who.map(|who| if is_network(&who) { Grantee::Network { network: who } } else { Grantee::Client { name: who } });
    // The guests that run on the hosts keep the volume.
    let local = (grantee.is_some() && !access.restricted && is_in_use(volume)).then_some(Grantee::Local);
    let grants = Vec::from_iter(grantee.into_iter().chain(local).map(|grantee| Grant { grantee, read_only: false }));
    grants.iter().for_each(|grant| grants::add_to_command(&mut form, &grant.grantee));
    form.option("interface", &interface);
    form.flag("no-interface", interface.is_none() && old.is_some());
    let done = format!("volume {name} has the service address {address}");
    let request = SetAddress { address: Some(address), interface: Some(interface.unwrap_or_default()), grants };
    form.sends(cx.client.set_address(name, &request), done)
}

async fn flatten(cx: &Context) -> Planned<'_> {
    let VolumeInfo { name, borrowed_bytes, .. } = cx.selected_volume()?;
    let mut form = Form::new(cx, format!("Flatten volume {name}"), "volume flatten").of(name);
    let shared = words::bytes(*borrowed_bytes);
    form.text(&format!(
        "The clone copies the data that it shares with its parent ({shared}). The guest keeps running."
    ));
    form.sends(cx.client.flatten_volume(name), format!("volume {name} is being flattened"))
}

async fn lock(cx: &Context) -> Planned<'_> {
    let (volume, snapshot) = (fields::name(cx.fields.text("volume"))?, fields::name(cx.fields.text("snapshot"))?);
    let which = format!("{volume}@{snapshot}");
    let mut form = Form::new(cx, format!("Lock snapshot {which}"), "snapshot lock").of(&which);
    let time = form.parsed(input("time", "Duration", "For example 30d.").option("for"), seconds);
    let end = time
        .as_ref()
        .map_or_else(|_| "the lock ends".to_owned(), |time| words::date(cx.now_millis + u64::from(*time) * 1000));
    form.loses(&snapshot, format!("Until {end}, nobody can delete the snapshot, free its space or shorten the lock."));
    form.runs(async move {
        let request = LockSnapshot { seconds: time?.into() };
        cx.client.lock_snapshot(&volume, &snapshot, &request).await?;
        Ok(format!("snapshot {which} locked"))
    })
}

async fn schedule(cx: &Context) -> Planned<'_> {
    let VolumeInfo { name, schedule: old, schedule_time_zone, .. } = changeable(cx, cx.fields.text("volume"))?;
    let mut form = Form::new(cx, format!("Schedule snapshots of {name}"), "snapshot schedule").of(name);
    let was_every = old.map_or("1h".to_owned(), |old| exact_duration(old.every_seconds.into()));
    let hint = "Leave it empty to remove the schedule. Existing snapshots stay.";
    let every = form.optional(input("every", "Interval", hint).or(&was_every));
    form.flag("none", every.is_none());
    let counts = old.map_or([24, 0, 0, 0, 0], |old| old.counts());
    let request = retention::ask(&mut form, every.as_deref(), counts, schedule_time_zone.as_deref());
    form.runs(async move {
        cx.client.set_snapshot_schedule(name, &request?).await?;
        Ok(format!("the snapshot schedule of {name} is {}", if every.is_none() { "removed" } else { "set" }))
    })
}

async fn release(cx: &Context) -> Planned<'_> {
    let VolumeInfo { name, disconnected_clients, .. } = cx.selected_volume()?;
    let mut form = Form::new(cx, format!("Release the clients of {name}"), "volume release").of(name);
    form.text(
        "These clients lost their connection, and still count as using the volume. Release them only if they are gone. A \
         process on a host that is down can never use the volume again.",
    );
    form.show(html! { ul { @for client in disconnected_clients { li { (client.description) } } } });
    let call = cx.client.release_clients(name, &ReleaseClients { client: None });
    form.sends(call, format!("the disconnected clients of {name} are released"))
}

async fn fence(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_volume()?.name;
    let mut form = Form::new(cx, format!("Fence the clients of {name}"), "volume fence").of(name);
    form.text(
        "Fence the volume before you restart its guest on another host, so that the old instance cannot write again.",
    );
    form.loses(name, "Guests and devices that do not respond can no longer use the volume.");
    form.runs(async move {
        let done = cx.client.fence_clients(name).await?;
        Ok(format!("volume {name}: fenced {}", counted(done.released.len(), "client")))
    })
}

async fn unfence(cx: &Context) -> Planned<'_> {
    let name = &cx.selected_volume()?.name;
    let mut form = Form::new(cx, format!("Unfence the clients of {name}"), "volume unfence").of(name);
    form.text(
        "This admits the fenced certificates and addresses. First make sure that their old guests have stopped. XSAN watches \
         for 20 s whether one reconnects, but cannot see an idle one.",
    );
    form.loses(name, "Fenced clients that are still running can overwrite the volume.");
    form.runs(async move {
        let done = cx.client.unfence_clients(name, &UnfenceClients::default()).await?;
        Ok(format!("volume {name}: unfenced {}", counted(done.processes.len(), "client")))
    })
}
