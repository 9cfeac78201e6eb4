//! Creating, changing, deleting and restoring volumes.

use super::plan::{Action, Command, Loss, Plan, Planned, done};
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::form::{Input, checkbox, select_name};
use crate::view::layout::Section;
use crate::view::widgets::{Tone, callout};
use crate::view::words;
use maud::html;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, in_words};
use xsan_api::{
    ApiError, ChangeVolume, CreateVolume, DeleteVolume, PurgeVolume, RestoreVolume, Role, SetPolicy, Severity,
    TrashedVolume, VolumeInfo,
};
use xsan_types::{BLOCK_BYTES, ErrorKind, format_bytes};

pub(super) const NAME_HINT: &str = "Up to 63 letters, digits, dots, underscores and hyphens.";

pub(crate) const CREATE: Action = Action {
    name: "create-volume",
    label: "Create volume",
    role: Role::Operator,
    section: Section::Volumes,
    plan: |cx| Box::pin(create(cx)),
};
pub(crate) const RESIZE: Action =
    Action { name: "resize-volume", label: "Resize", plan: |cx| Box::pin(resize(cx)), ..CREATE };
pub(crate) const SET_POLICY: Action =
    Action { name: "set-volume-policy", label: "Set policy", plan: |cx| Box::pin(set_policy(cx)), ..CREATE };
pub(crate) const DELETE: Action =
    Action { name: "delete-volume", label: "Delete", plan: |cx| Box::pin(delete(cx)), ..CREATE };
pub(crate) const RESTORE: Action =
    Action { name: "restore-volume", label: "Restore", plan: |cx| Box::pin(restore(cx)), ..CREATE };
pub(crate) const PURGE: Action = Action {
    name: "purge-volume",
    label: "Delete permanently",
    role: Role::Admin,
    plan: |cx| Box::pin(purge(cx)),
    ..CREATE
};

pub(super) fn page_of(volume: &str) -> String {
    route!("/volumes/{}", volume)
}

pub(crate) fn is_in_use(volume: &VolumeInfo) -> bool {
    volume.clients > 0 || !volume.disconnected_clients.is_empty()
}

pub(super) fn refuse_in_use(volume: &VolumeInfo) -> Result<(), ClientError> {
    if volume.clients > 0 {
        return Err(invalid(format!("volume {} is in use", volume.name), "shut down its guest first"));
    }
    Ok(volume.refuse_disconnected()?)
}

async fn create(cx: &Context) -> Planned<'_> {
    let (input, policies, encrypt) = (&cx.fields, cx.policy_names(), cx.fields.is_set("encrypt"));
    let command = Command::new("volume create").input(input.text("name"), "NAME");
    let command = command.required_option("size", input.text("size"), "SIZE");
    Ok(Plan {
        title: "Create a volume".to_owned(),
        form: html! {
            (Input::required("name", "Name", NAME_HINT).render(input))
            (Input::required("size", "Size", "For example 100GiB. Only written data takes space.").render(input))
            (select_name("pool", "Pool", input.text("pool"), "(The default pool)", &cx.pool_names()))
            (select_name("policy", "Policy", input.text("policy"), "The pool's policy", &policies))
            (checkbox(input, "encrypt", "Encrypt it even if its pool and policy do not. This cannot be turned off."))
        },
        loss: None,
        command: command
            .option("pool", input.text("pool"))
            .option("policy", input.text("policy"))
            .flag("encrypt", encrypt),
        back: "/volumes".to_owned(),
        run: Box::pin(async move {
            let (name, size) = (input.name("name")?, fields::size("size", input.text("size"))?);
            let (pool, policy) = (input.optional("pool"), input.optional("policy"));
            let request = CreateVolume { name: name.clone(), size, pool, policy, encrypt, ..CreateVolume::default() };
            cx.client.create_volume(&request).await?;
            done(format!("volume {name} created"), page_of(&name))
        }),
    })
}

async fn resize(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, text) = (volume.name.clone(), cx.fields.text("size"));
    let size = fields::new_size(text, volume.size);
    let rounded = size.as_ref().ok().and_then(|size| size.checked_next_multiple_of(BLOCK_BYTES));
    let loss = rounded.filter(|size| *size < volume.size).map(|size| {
        let (cut, size) = (format_bytes(volume.size - size), format_bytes(size));
        Loss::new(
            &name,
            format!("The last {cut} of {name} are discarded. A file system larger than {size} is damaged."),
        )
    });
    let (shrink, hint) = (
        loss.is_some(),
        format!("The current size is {}. You can also enter a change, such as +10GiB.", format_bytes(volume.size)),
    );
    Ok(Plan {
        title: format!("Resize volume {name}"),
        form: html! {
            (Input::required("size", "New size", &hint).render(&cx.fields))
            p.muted { (words::prose("NBD clients see the new size when they reconnect. For a running libvirt guest, use `xsan virt resize`.")) }
        },
        loss,
        command: Command::new("volume resize")
            .argument(&name)
            .required_option("size", text, "SIZE")
            .flag("shrink", shrink),
        back: page_of(&name),
        run: Box::pin(async move {
            let size = size?;
            let request = ChangeVolume { size: Some(size), shrink, name: None };
            cx.client.change_volume(&name, &request).await?;
            done(format!("volume {name} resized to {}", format_bytes(size)), page_of(&name))
        }),
    })
}

async fn set_policy(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, policies) = (&volume.name, cx.policy_names());
    let policy = cx.fields.or("policy", volume.policy.as_deref().unwrap_or_default());
    let (consent, allow_less_redundancy) = super::less_redundancy(cx);
    Ok(Plan {
        title: format!("Set the policy of {name}"),
        form: html! {
            (select_name("policy", "Policy", policy, "The pool's policy", &policies))
            p.muted { "The policy applies immediately. If it names another pool, the volume moves there online." }
            (consent)
        },
        loss: None,
        command: Command::new("volume set")
            .argument(name)
            .option("policy", policy)
            .flag("no-policy", policy.is_empty())
            .flag("allow-less-redundancy", allow_less_redundancy),
        back: page_of(name),
        run: Box::pin(async move {
            let request = SetPolicy {
                policy: Some(policy.to_owned()).filter(|policy| !policy.is_empty()),
                allow_less_redundancy,
            };
            cx.client.set_volume_policy(name, &request).await?;
            done(format!("the policy of volume {name} is set"), page_of(name))
        }),
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let volume = cx.status.volume(cx.fields.text("volume"))?;
    let (name, size, live) = (&volume.name, format_bytes(volume.size), words::bytes(volume.live_bytes));
    let request = DeleteVolume { force: cx.fields.is_set("force"), with_snapshots: volume.snapshots > 0, now: false };
    let snapshots =
        if request.with_snapshots { format!(" with {}", counted(volume.snapshots, "snapshot")) } else { String::new() };
    let text = format!(
        "Volume {name} (size {size}, live data {live}) moves to the trash{snapshots}. It is deleted permanently after one day, or \
         earlier if its pool runs low on free space."
    );
    let command = Command::new("volume delete").argument(name).flag("with-snapshots", request.with_snapshots);
    Ok(Plan {
        title: format!("Delete volume {name}"),
        form: html! {
            @if volume.clients > 0 || !volume.disconnected_clients.is_empty() || !volume.mapped_devices.is_empty() {
                (checkbox(&cx.fields, "force", "The volume is in use. Disconnect its clients; their guests lose this disk."))
            }
        },
        loss: Some(Loss::new(name, text)),
        command: command.flag("force", request.force),
        back: page_of(name),
        run: Box::pin(async move {
            let deleted = cx.client.delete_volume(name, &request).await?;
            let mut message = match deleted.kept_seconds {
                Some(_) if deleted.is_short_of_room => {
                    format!(
                        "volume {name} moved to the trash; its pool is low on free space, so it may be purged within seconds"
                    )
                }
                Some(seconds) => {
                    format!("volume {name} moved to the trash, where it is kept for {}", in_words(seconds))
                }
                None => format!("volume {name} deleted permanently"),
            };
            if !deleted.clients.is_empty() {
                message += ". Its clients can reconnect to any volume of that name: stop them before you reuse it";
            }
            done(message, "/volumes")
        }),
    })
}

async fn trashed(cx: &Context) -> Result<TrashedVolume, ClientError> {
    let (name, id) = (cx.fields.name("volume")?, cx.fields.text("id"));
    let found = cx.client.overview_trash().await?;
    let missing = || ApiError::new(ErrorKind::NotFound, format!("volume {name} is not in the trash"), "").into();
    // A volume that is deleted later takes over the name.
    found.into_iter().find(|volume| volume.id.to_string() == id).ok_or_else(missing)
}

async fn restore(cx: &Context) -> Planned<'_> {
    let TrashedVolume { name, condition, .. } = trashed(cx).await?;
    let error = condition.filter(|condition| condition.severity == Severity::Error);
    let field = match cx.status.volume(&name) {
        Ok(_) => Input::required("name", "New name", "Another volume has the old name now."),
        Err(_) => Input::optional("name", "New name", "Leave it empty to keep the name."),
    };
    Ok(Plan {
        title: format!("Restore volume {name}"),
        form: html! {
            @if let Some(error) = &error { (callout(Tone::Bad, html! { p { (words::sentence(&error.message)) } })) }
            (field.render(&cx.fields))
        },
        loss: None,
        command: Command::new("volume restore").argument(&name).option("as", cx.fields.text("name")),
        back: "/trash".to_owned(),
        run: Box::pin(async move {
            let request = RestoreVolume { name: cx.fields.optional("name"), no_space_reservation: false };
            let restored = cx.client.restore_volume(&name, &request).await?;
            let address =
                restored.lost_address.map(|address| format!(" without its service address {address}, which is in use"));
            done(format!("volume {} restored{}", restored.name, address.unwrap_or_default()), page_of(&restored.name))
        }),
    })
}

async fn purge(cx: &Context) -> Planned<'_> {
    let TrashedVolume { name, id, size, snapshots, .. } = trashed(cx).await?;
    // The equivalent command would delete the active volume instead.
    if cx.status.volume(&name).is_ok() {
        let message = format!("an active volume also has the name {name}; nothing was deleted");
        return Err(invalid(message, "restore the one in the trash under a new name, then delete it"));
    }
    let (size, count) = (format_bytes(size), counted(snapshots, "snapshot"));
    Ok(Plan {
        title: format!("Delete volume {name} permanently"),
        form: html! {},
        loss: Some(Loss::new(&name, format!("All data of volume {name} ({size}, {count}). This cannot be undone."))),
        command: Command::new("volume delete").argument(&name).flag("now", true).flag("with-snapshots", snapshots > 0),
        back: "/trash".to_owned(),
        run: Box::pin(async move {
            cx.client.purge_volume(&name, &PurgeVolume { id }).await?;
            done(format!("volume {name} deleted permanently"), "/trash")
        }),
    })
}
