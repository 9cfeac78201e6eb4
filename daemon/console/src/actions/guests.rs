//! The recovery points of guests.

use super::form::{Form, input};
use super::plan::{Planned, actions};
use crate::context::Context;
use xsan_api::{CreateGuestPoint, GuestInfo};

actions! {
    Guests {
        SNAPSHOT = "snapshot-guest", "Take snapshot", create_guest_point => snapshot();
        DELETE_POINT = "delete-guest-snapshot", "Delete recovery point", delete_guest_point => delete_point();
    }
}

async fn snapshot(cx: &Context) -> Planned<'_> {
    let GuestInfo { id, name: guest, .. } = GuestInfo::find(&cx.status.guests, cx.fields.text("id"))?;
    let mut form = Form::new(cx, format!("Take a snapshot of guest {guest}"), "virt snapshot").of(guest);
    form.back = Some(route!("/guests/{}", id));
    let name = form.optional(input("name", "Name", "The default is the current time."));
    form.note("It has all volumes, the definition, the UEFI variables and the TPM state. A guest with an agent is frozen briefly.");
    form.runs(async move {
        let point = cx.client.create_guest_point(id, &CreateGuestPoint { name, ..Default::default() }).await?;
        let lacks = point.omissions.iter().map(|text| format!("; but {text}")).collect::<String>();
        Ok(format!("recovery point {} of guest {guest} created{lacks}", point.name))
    })
}

async fn delete_point(cx: &Context) -> Planned<'_> {
    let (GuestInfo { id, name, .. }, point) =
        (GuestInfo::find(&cx.status.guests, cx.fields.text("id"))?, cx.fields.text("snapshot"));
    let mut form =
        Form::new(cx, format!("Delete recovery point {point} of guest {name}"), "virt delete-snapshot").of(name);
    form.back = Some(route!("/guests/{}", id));
    form.argument(point);
    form.loses(point, "Its snapshots of all volumes. This cannot be undone. The guest itself is not changed.");
    form.sends(cx.client.delete_guest_point(id, point), format!("recovery point {point} deleted"))
}
