//! Creating, changing, deleting and restoring volumes.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use super::selection::Selection;
use crate::context::Context;
use crate::fields::{self, invalid, labelled};
use crate::view::widgets::Tone;
use crate::view::words;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, in_words, sentence};
use xsan_api::{
    ApiError, ChangeVolume, CreateVolume, DeleteVolume, PurgeVolume, RestoreVolume, SetPolicy, Severity, TrashedVolume,
    VolumeInfo, values,
};
use xsan_types::{BLOCK_BYTES, ErrorKind, format_bytes};

actions! {
    Volumes {
        CREATE = "create-volume", "Create volume", create_volume => create();
        RESIZE = "resize-volume", "Resize", change_volume => resize();
        SET_POLICY = "set-volume-policy", "Set policy", set_volume_policy => set_policy();
        DELETE = "delete-volume", "Delete", delete_volume => delete();
        RESTORE = "restore-volume", "Restore", restore_volume => restore();
        PURGE = "purge-volume", "Delete permanently", purge_volume => purge();
    }
}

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

/// A volume, unless only replication may change it.
pub(super) fn changeable<'a>(cx: &'a Context, name: &str) -> Result<&'a VolumeInfo, ClientError> {
    match cx.status.volume(name)? {
        VolumeInfo { is_replica: true, .. } => Err(invalid(
            format!("volume {name} is a replica"),
            "do this at the primary site, or promote its group on the page Sites",
        )),
        volume => Ok(volume),
    }
}

/// Asks for the pool and the policy of a new volume.
pub(super) fn placement(cx: &Context, form: &mut Form<'_>, default_pool: &str) -> (Option<String>, Option<String>) {
    let pool = form.any_name("pool", "Pool", None, default_pool, &cx.pool_names());
    (pool, form.any_name("policy", "Policy", None, "The pool's policy", &cx.policy_names()))
}

async fn create(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Create a volume", "volume create");
    let name = form.required(NAME);
    let size = form.parsed(input("size", "Size", "For example 100GiB. Only written data takes space."), values::size);
    let (pool, policy) = placement(cx, &mut form, "(The default pool)");
    let encrypt = form.checkbox("encrypt", "Encrypt it even if its pool and policy do not. This cannot be turned off.");
    form.runs(async move {
        let (name, size) = (fields::name(&name)?, size?);
        let request = CreateVolume { name: name.clone(), size, pool, policy, encrypt, ..CreateVolume::default() };
        cx.client.create_volume(&request).await?;
        Ok(Outcome::at(page_of(&name), format!("volume {name} created")))
    })
}

async fn resize(cx: &Context) -> Planned<'_> {
    let &VolumeInfo { ref name, size: current, .. } = changeable(cx, cx.fields.text("volume"))?;
    let mut form = Form::new(cx, format!("Resize volume {name}"), "volume resize").of(name);
    let hint = format!("The current size is {}. You can also enter a change, such as +10GiB.", format_bytes(current));
    let size = values::new_size(&form.required(input("size", "New size", &hint))).and_then(|it| it.applied_to(current));
    form.note("NBD clients see the new size when they reconnect. For a running libvirt guest, use `xsan virt resize`.");
    let rounded = size.as_ref().ok().and_then(|size| size.checked_next_multiple_of(BLOCK_BYTES));
    if let Some(size) = rounded.filter(|size| *size < current) {
        let (cut, size) = (format_bytes(current - size), format_bytes(size));
        let text = format!("The last {cut} of {name} are discarded. A file system larger than {size} is damaged.");
        form.loses(name, text);
    }
    let shrink = form.loss.is_some();
    form.flag("shrink", shrink);
    form.runs(async move {
        let size = labelled("New size", size)?;
        cx.client.change_volume(name, &ChangeVolume { size: Some(size), shrink, name: None }).await?;
        Ok(format!("volume {name} resized to {}", format_bytes(size)))
    })
}

async fn set_policy(cx: &Context) -> Planned<'_> {
    let volumes = Selection::of(cx)?;
    let old = cx.selected_volume()?.policy.as_deref().filter(|_| volumes.0.len() == 1);
    let mut form = Form::new(cx, format!("Set the policy of {volumes}"), "volume set").of_each(&volumes.0);
    let policy = form.any_name("policy", "Policy", old, "The pool's policy", &cx.policy_names());
    form.flag("no-policy", policy.is_none());
    form.note("The policy applies immediately. If it names another pool, the volume moves there online.");
    let request = SetPolicy { policy, allow_less_redundancy: form.less_redundancy() };
    form.runs(async move {
        volumes.each(|name| cx.client.set_volume_policy(&name, &request)).await?;
        Ok(format!("the policy of {volumes} is set"))
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let selection = Selection::without_replicas(cx)?;
    let volumes = Vec::from_iter(selection.0.iter().filter_map(|name| cx.status.volume(name).ok()));
    let mut form = Form::new(cx, format!("Delete {selection}"), "volume delete").of_each(&selection.0);
    let snapshots: usize = volumes.iter().map(|volume| volume.snapshots).sum();
    let with_snapshots = snapshots > 0;
    form.flag("with-snapshots", with_snapshots);
    let mut used = volumes.iter().filter(|it| is_in_use(it) || !it.mapped_devices.is_empty());
    let force = match used.next() {
        Some(VolumeInfo { name, .. }) if volumes.len() > 1 => {
            return Err(invalid(format!("volume {name} is in use"), "stop its guest, or delete it on its own page"));
        }
        Some(_) => form.checkbox("force", "The volume is in use. Disconnect its clients; their guests lose this disk."),
        None => false,
    };
    for (name, group) in selection.0.iter().filter_map(|name| Some((name, cx.group_of(name)?))) {
        let text = format!(
            "Volume {name} is replicated to site {} in group {}. New recovery points will lack it; older ones keep it until they expire.",
            group.peer, group.name
        );
        form.callout(Tone::Warning, &text);
    }
    let described = volumes
        .iter()
        .map(|it| format!("{} (size {}, live data {})", it.name, format_bytes(it.size), words::bytes(it.live_bytes)));
    let text = format!(
        "This moves {} to the trash{}. A volume there is deleted permanently after one day, or earlier if its pool runs low on free space.",
        Vec::from_iter(described).join(", "),
        if with_snapshots { format!(", with {}", counted(snapshots, "snapshot")) } else { String::new() }
    );
    form.loses(&if let [only] = selection.0[..] { only.to_owned() } else { selection.to_string() }, text);
    form.runs(async move {
        let request = &DeleteVolume { force, with_snapshots, now: false };
        let deleted = selection.each(|name| cx.client.delete_volume(&name, request)).await?;
        let mut message = match deleted.iter().filter_map(|it| it.kept_seconds).min() {
            Some(_) if deleted.iter().any(|it| it.is_short_of_room) => {
                format!("{selection} moved to the trash, which may be purged within seconds, because a pool is low on free space")
            }
            Some(seconds) => format!("{selection} moved to the trash for {}", in_words(seconds)),
            None => format!("{selection} deleted permanently"),
        };
        if deleted.iter().any(|it| !it.clients.is_empty()) {
            message += ". Its clients wait for a restore, and are fenced from any other volume of that name";
        }
        Ok(Outcome::at("/volumes", message))
    })
}

async fn trashed(cx: &Context) -> Result<TrashedVolume, ClientError> {
    let (name, id) = (fields::name(cx.fields.text("volume"))?, cx.fields.text("id"));
    let found = cx.client.overview_trash().await?;
    let missing = || ApiError::new(ErrorKind::NotFound, format!("volume {name} is not in the trash"), "").into();
    // A volume that is deleted later takes over the name.
    found.into_iter().find(|volume| volume.id.to_string() == id).ok_or_else(missing)
}

async fn restore(cx: &Context) -> Planned<'_> {
    let TrashedVolume { name, condition, .. } = trashed(cx).await?;
    let mut form = Form::new(cx, format!("Restore volume {name}"), "volume restore").of(&name);
    form.back = Some("/trash".to_owned());
    if let Some(error) = condition.filter(|condition| condition.severity == Severity::Error) {
        form.callout(Tone::Bad, &sentence(&error.message));
    }
    let field = |hint| input("name", "New name", hint).option("as");
    let new = match cx.status.volume(&name) {
        Ok(_) => Some(form.required(field("Another volume has the old name now."))),
        Err(_) => form.optional(field("Leave it empty to keep the name.")),
    };
    form.runs(async move {
        let restored =
            cx.client.restore_volume(&name, &RestoreVolume { name: new, no_space_reservation: false }).await?;
        let lost =
            restored.lost_address.map_or_default(|it| format!(" without its service address {it}, which is in use"));
        Ok(Outcome::at(page_of(&restored.name), format!("volume {} restored{lost}", restored.name)))
    })
}

async fn purge(cx: &Context) -> Planned<'_> {
    let TrashedVolume { name, id, size, snapshots, .. } = trashed(cx).await?;
    // The equivalent command would delete the active volume instead.
    if cx.status.volume(&name).is_ok() {
        let message = format!("an active volume also has the name {name}; nothing was deleted");
        return Err(invalid(message, "restore the one in the trash under a new name, then delete it"));
    }
    let mut form = Form::new(cx, format!("Delete volume {name} permanently"), "volume delete").of(&name);
    form.back = Some("/trash".to_owned());
    form.flag("now", true);
    form.flag("with-snapshots", snapshots > 0);
    let (size, count) = (format_bytes(size), counted(snapshots, "snapshot"));
    form.loses(&name, format!("All data of volume {name} ({size}, {count}). This cannot be undone."));
    form.sends(cx.client.purge_volume(&name, &PurgeVolume { id }), format!("volume {name} deleted permanently"))
}
