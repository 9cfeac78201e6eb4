//! The name, the labels, the pool, the address and the protection of a volume.

use super::plan::{Action, Command, Loss, Plan, Planned, done};
use super::volumes::{NAME_HINT, page_of, refuse_in_use};
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::form::{Input, choice};
use crate::view::layout::Section;
use crate::view::words;
use maud::html;
use std::collections::BTreeMap;
use xsan_api::text::{counted, exact_duration};
use xsan_api::{
    ChangeLabels, ChangeSchedule, ChangeVolume, Grant, Grantee, LockSnapshot, ReleaseClients, Role, SetAddress, SetPool,
};

pub(crate) const RENAME: Action =
    Action::new("rename-volume", "Rename", Role::Operator, Section::Volumes, |cx| Box::pin(rename(cx)));
pub(crate) const LABEL: Action =
    Action::new("label-volume", "Set labels", Role::Operator, Section::Volumes, |cx| Box::pin(label(cx)));
pub(crate) const MOVE: Action =
    Action::new("move-volume", "Move", Role::Operator, Section::Volumes, |cx| Box::pin(move_to_pool(cx)));
pub(crate) const SET_ADDRESS: Action =
    Action::new("set-address", "Set address", Role::Admin, Section::Volumes, |cx| Box::pin(set_address(cx)));
pub(crate) const FLATTEN: Action =
    Action::new("flatten-volume", "Flatten", Role::Operator, Section::Volumes, |cx| Box::pin(flatten(cx)));
pub(crate) const LOCK: Action =
    Action::new("lock-snapshot", "Lock snapshot", Role::Operator, Section::Volumes, |cx| Box::pin(lock(cx)));
pub(crate) const SCHEDULE: Action =
    Action::new("schedule-snapshots", "Schedule snapshots", Role::Operator, Section::Volumes, |cx| {
        Box::pin(schedule(cx))
    });
pub(crate) const RELEASE: Action =
    Action::new("release-clients", "Release clients", Role::Operator, Section::Volumes, |cx| Box::pin(release(cx)));
pub(crate) const FENCE: Action =
    Action::new("fence-clients", "Fence clients", Role::Operator, Section::Volumes, |cx| Box::pin(fence(cx)));
pub(crate) const UNFENCE: Action =
    Action::new("unfence-clients", "Unfence clients", Role::Operator, Section::Volumes, |cx| Box::pin(unfence(cx)));

async fn rename(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let name = &volume.name;
    refuse_in_use(volume)?;
    Ok(Plan {
        title: format!("Rename volume {name}"),
        form: html! {
            (Input::required("name", "New name", NAME_HINT).render(&cx.fields))
            p.muted { "Guests find a volume by its name, so change their definitions too." }
        },
        loss: None,
        command: Command::new("volume rename").argument(name).input(cx.fields.text("name"), "NAME"),
        back: page_of(name),
        run: Box::pin(async move {
            let new = cx.fields.name("name")?;
            let request = ChangeVolume { name: Some(new.clone()), ..ChangeVolume::default() };
            cx.client.change_volume(name, &request).await?;
            done(format!("volume {name} renamed to {new}"), page_of(&new))
        }),
    })
}

async fn label(cx: &Context) -> Planned<'_> {
    let name = cx.fields.name("volume")?;
    let old = cx.client.show_volume(&name).await?.labels;
    let pairs = old.pairs().collect::<Vec<_>>().join(", ");
    let (description, text) = (cx.fields.or("description", &old.description), cx.fields.or("labels", &pairs));
    let mut labels: BTreeMap<_, _> = old.labels.keys().map(|key| (key.clone(), None)).collect();
    for pair in fields::items(text) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        labels.insert(key.trim().to_owned(), Some(value.trim().to_owned()));
    }
    let command =
        labels.iter().fold(Command::new("volume label").argument(&name), |command, (key, value)| match value {
            Some(value) => command.argument(&format!("{key}={value}")),
            None => command.option("remove", key),
        });
    let form = html! {
        (Input::optional("description", "Description", "Every viewer can read it.").or(description).render(&cx.fields))
        (Input::optional("labels", "Labels", "For example team=db, guest=web1.").or(text).render(&cx.fields))
    };
    let request = ChangeLabels { description: Some(description.to_owned()), labels };
    Ok(Plan::new(
        format!("Set the labels of {name}"),
        form,
        command.required_option("description", description, ""),
        page_of(&name),
        async move {
            cx.client.label_volume(&name, &request).await?;
            Ok(format!("the labels of volume {name} are set"))
        },
    ))
}

async fn move_to_pool(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, mut pools) = (&volume.name, cx.pool_names());
    if let Some(policy) =
        cx.policies.iter().find(|it| volume.policy.as_ref() == Some(&it.name) && it.terms.pool.is_some())
    {
        return Err(invalid(format!("policy {} chooses the pool of volume {name}", policy.name), "set another policy"));
    }
    pools.retain(|pool| *pool != volume.pool);
    let (control, pool) = choice(&cx.fields, "pool", "Pool", &pools)
        .ok_or_else(|| invalid("there is no other pool", "create one first"))?;
    let (consent, allow_less_redundancy) = super::less_redundancy(cx);
    let form = html! {
        (control)
        (consent)
        p.muted { "Its " (words::bytes(volume.live_bytes)) " of data move while the guest keeps running." }
        @if cx.status.pool(&pool).is_ok_and(|pool| pool.encrypt) && !volume.encryption.is_on() { p { "That pool encrypts the volume, which cannot be undone." } }
    };
    Ok(Plan::new(
        format!("Move {name} to another pool"),
        form,
        Command::new("volume set")
            .argument(name)
            .option("pool", &pool)
            .flag("allow-less-redundancy", allow_less_redundancy),
        page_of(name),
        async move {
            let request = SetPool { pool: pool.clone(), allow_less_redundancy };
            cx.client.set_pool(name, &request).await?;
            Ok(format!("volume {name} is moving to pool {pool}"))
        },
    ))
}

async fn set_address(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, old) = (&volume.name, volume.address.as_ref());
    let address = cx.fields.or("address", old.map_or("", |it| &it.address));
    let interface = cx.fields.or("interface", old.and_then(|it| it.interface.as_deref()).unwrap_or_default());
    let hint = "An unused IP address with its prefix length, for example 10.0.0.50/24. Leave it empty for none.";
    let access = cx.client.list_grants(name).await?;
    let who = Some(cx.fields.text("admit")).filter(|who| !who.is_empty() && !address.is_empty());
    let is_network = |who: &str| who.split('/').next().is_some_and(|it| it.parse::<std::net::IpAddr>().is_ok());
    let grantee = who.map(|who| match is_network(who) {
        true => Grantee::Network { network: who.to_owned() },
        false => Grantee::Client { name: who.to_owned() },
    });
    // The guests that run on the hosts keep the volume.
    let local =
        (grantee.is_some() && !access.restricted && super::volumes::is_in_use(volume)).then_some(Grantee::Local);
    let grants: Vec<Grant> =
        grantee.into_iter().chain(local).map(|grantee| Grant { grantee, read_only: false }).collect();
    let form = html! {
        p { "NBD clients on the network connect to this address. It follows the volume when a host fails, and serves only the machines that have a grant." }
        (Input::optional("address", "Address", hint).or(address).render(&cx.fields))
        (Input::optional("admit", "Admit", "The name of a client, the address of a machine, or a network such as 10.0.5.0/24.").render(&cx.fields))
        (Input::optional("interface", "Interface", "It must have this name on every host. By default, the one in the address's subnet.").or(interface).render(&cx.fields))
    };
    let command = Command::new("volume set-address").argument(name);
    let (command, request, outcome) = match address {
        "" => (command.flag("none", true), SetAddress::default(), "no service address".to_owned()),
        _ => (
            grants
                .iter()
                .fold(command.argument(address), |command, it| super::grants::with_grantee(command, &it.grantee))
                .option("interface", interface)
                .flag("no-interface", interface.is_empty() && old.is_some()),
            SetAddress { address: Some(address.to_owned()), interface: Some(interface.to_owned()), grants },
            format!("the service address {address}"),
        ),
    };
    let run = async move {
        cx.client.set_address(name, &request).await?;
        Ok(format!("volume {name} has {outcome}"))
    };
    let loss = old.map(|old| Loss::new(name, format!("A change disconnects the guests that use {}.", old.address)));
    Ok(Plan { loss, ..Plan::new(format!("Set the service address of {name}"), form, command, page_of(name), run) })
}

async fn flatten(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let name = &volume.name;
    let form = html! { p { "The clone copies the data that it shares with its parent (" (words::bytes(volume.borrowed_bytes)) "). The guest keeps running." } };
    Ok(Plan::new(
        format!("Flatten volume {name}"),
        form,
        Command::new("volume flatten").argument(name),
        page_of(name),
        async move {
            cx.client.flatten_volume(name).await?;
            Ok(format!("volume {name} is being flattened"))
        },
    ))
}

async fn lock(cx: &Context) -> Planned<'_> {
    let (volume, snapshot, time) = (cx.fields.name("volume")?, cx.fields.name("snapshot")?, cx.fields.text("time"));
    let which = format!("{volume}@{snapshot}");
    let hint = "For example 30d. Nobody can shorten a lock, or delete the snapshot before it ends.";
    let command = Command::new("snapshot lock").argument(&which).required_option("for", time, "TIME");
    Ok(Plan::new(
        format!("Lock snapshot {which}"),
        Input::required("time", "Duration", hint).render(&cx.fields),
        command,
        page_of(&volume),
        async move {
            let request = LockSnapshot { seconds: fields::seconds("duration", time)?.into() };
            cx.client.lock_snapshot(&volume, &snapshot, &request).await?;
            Ok(format!("snapshot {which} locked"))
        },
    ))
}

async fn schedule(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, old, input) = (&volume.name, volume.schedule, &cx.fields);
    let every =
        input.or("every", &old.map_or("1h".to_owned(), |old| exact_duration(old.every_seconds.into()))).to_owned();
    let retention = super::retention::Retention::new(
        input,
        old.map_or([24, 0, 0], |old| [old.keep, old.daily, old.weekly]),
        volume.schedule_time_zone.as_deref(),
    );
    let form = html! {
        (Input::optional("every", "Interval", "Leave it empty to remove the schedule. Existing snapshots stay.").or(&every).render(input))
        (retention.form())
    };
    let command = Command::new("snapshot schedule").argument(name);
    let command =
        if every.is_empty() { command.flag("none", true) } else { retention.options(command.option("every", &every)) };
    Ok(Plan::new(format!("Schedule snapshots of {name}"), form, command, page_of(name), async move {
        let mut request = ChangeSchedule { every_seconds: Some(0), ..ChangeSchedule::default() };
        if !every.is_empty() {
            let ([keep, daily, weekly], every_seconds) =
                (retention.counts()?, Some(fields::seconds("interval", &every)?));
            request = ChangeSchedule { every_seconds, keep, daily, weekly, time_zone: retention.time_zone() };
        }
        cx.client.set_snapshot_schedule(name, &request).await?;
        Ok(format!("the snapshot schedule of {name} is {}", if every.is_empty() { "removed" } else { "set" }))
    }))
}

async fn release(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let name = &volume.name;
    let form = html! {
        p { "These clients lost their connection, and still count as using the volume. Release them only if they are gone. A process on a host that is down can never use the volume again." }
        ul { @for client in &volume.disconnected_clients { li { (client.description) } } }
    };
    Ok(Plan::new(
        format!("Release the clients of {name}"),
        form,
        Command::new("volume release").argument(name),
        page_of(name),
        async move {
            cx.client.release_clients(name, &ReleaseClients { client: None }).await?;
            Ok(format!("the disconnected clients of {name} are released"))
        },
    ))
}

async fn fence(cx: &Context) -> Planned<'_> {
    let name = &cx.status.volume(cx.fields.text("volume"))?.name;
    let form = html! { p { "Fence the volume before you restart its guest on another host, so that the old instance cannot write again." } };
    let run = async move {
        let done = cx.client.fence_clients(name).await?;
        Ok(format!("volume {name}: fenced {}", counted(done.released.len(), "client")))
    };
    let plan = Plan::new(
        format!("Fence the clients of {name}"),
        form,
        Command::new("volume fence").argument(name),
        page_of(name),
        run,
    );
    let loss = "Guests and devices that do not respond can no longer use the volume.";
    Ok(plan.losing(name, loss.to_owned()))
}

async fn unfence(cx: &Context) -> Planned<'_> {
    let name = &cx.status.volume(cx.fields.text("volume"))?.name;
    let form = html! { p { "This admits the fenced certificates and addresses. First make sure that their old guests have stopped. XSAN watches for 20 s whether one reconnects, but cannot see an idle one." } };
    let run = async move {
        let done = cx.client.unfence_clients(name, &xsan_api::UnfenceClients::default()).await?;
        Ok(format!("volume {name}: unfenced {}", counted(done.processes.len(), "client")))
    };
    let command = Command::new("volume unfence").argument(name);
    let plan = Plan::new(format!("Unfence the clients of {name}"), form, command, page_of(name), run);
    Ok(plan.losing(name, "Fenced clients that are still running can overwrite the volume.".to_owned()))
}
