//! Tests the failover of one group, and exchanges the roles of its sites.

use super::form::{Form, input};
use super::groups::selected;
use super::plan::{Planned, actions};
use crate::context::Context;
use crate::fields::invalid;
use crate::view::widgets::Tone;
use crate::view::words;
use xsan_api::client::ClientError;
use xsan_api::text::in_words;
use xsan_api::{
    DemoteQuery, PromoteReplication, RecoveryPoint, ReplicationInfo, ReplicationRole, TestReplication, command,
};

actions! {
    Sites {
        TEST = "test-group", "Test failover", test_group => test();
        DEMOTE = "demote-group", "Demote", demote_group => demote();
        PROMOTE = "promote-group", "Promote", promote_group => promote(false);
        FORCE = "force-group", "Promote by force", promote_group => promote(true);
    }
}

/// Returns the name of the chosen point, unless that is whichever is the newest, and what it is now.
fn ask_point<'a>(
    form: &mut Form<'_>,
    group: &'a ReplicationInfo,
) -> Result<(Option<String>, &'a RecoveryPoint), ClientError> {
    let names = Vec::from_iter(group.points.iter().rev().map(|point| point.name.clone()));
    let chosen = form.any_name("point", "Recovery point", None, "The newest", &names);
    let Some(point) = group.points.iter().rfind(|point| chosen.as_ref().is_none_or(|name| *name == point.name)) else {
        let which = chosen.as_deref().unwrap_or("yet");
        return Err(invalid(format!("group {} has no recovery point {which}", group.name), "see its page"));
    };
    if let Some(flaws) = point.flaws_in_text() {
        form.callout(Tone::Warning, &format!("This point is flawed ({flaws})."));
    }
    Ok((chosen, point))
}

async fn test(cx: &Context) -> Planned<'_> {
    let (group, mut form) = selected(cx, "Test the failover of", "test").await?;
    form.text("The volumes of a recovery point become writable clones. Replication continues. Delete the clones after the test.");
    let point = ask_point(&mut form, &group)?.0;
    let suffix =
        form.required(input("suffix", "Suffix", "What the name of a clone adds to that of its volume.").or("-test"));
    form.runs(async move {
        let tested =
            cx.client.test_group(&group.name, &TestReplication { point, suffix: Some(suffix.clone()) }).await?;
        let define = command!("replication define {} --point {} --suffix {}", group.name, tested.point.name, suffix);
        let guest = group.guest.map_or_default(|_| format!("; `{define}` defines their guest"));
        Ok(format!("created {} as of {}{guest}", tested.clones.join(", "), words::date(tested.point.millis)))
    })
}

async fn demote(cx: &Context) -> Planned<'_> {
    let (ReplicationInfo { name, peer, role, peer_role, is_promoting, guest, .. }, mut form) =
        selected(cx, "Demote", "demote").await?;
    if is_promoting {
        form.text("This gives up the planned promotion, unless the other site has already handed the group over.");
    } else if peer_role == Some(ReplicationRole::Replica) {
        form.text(&format!(
            "Shut its guests down first. The volumes then refuse guests, and site {peer} can take over without a loss."
        ));
    } else {
        form.text("Shut its guests down first. The volumes then refuse guests.");
        let text = format!(
            "If site {peer} is a primary, the volumes get its data. Writes that only this site has remain only in snapshots."
        );
        form.loses(&name, text);
    }
    let label =
        "Continue if the guest's present state cannot be stored. The other site then gets that of an earlier round.";
    let accept_data_loss =
        role == ReplicationRole::Primary && guest.is_some() && form.checkbox("accept-data-loss", label);
    form.runs(async move {
        let group = cx.client.demote_group(&name).query(&DemoteQuery { accept_data_loss }).await?;
        let lacks = String::from_iter(
            group.omissions.iter().map(|cause| format!("; {peer} will not get all of the guest's state: {cause}")),
        );
        Ok(match (group.role, group.peer_role) {
            (ReplicationRole::Replica, _) | (_, Some(ReplicationRole::Primary)) => {
                format!("group {name} follows site {peer}{lacks}")
            }
            (_, Some(_)) => format!("group {name} is demoted; now promote it at site {peer}{lacks}"),
            (_, None) => format!("group {name} is demoted, but site {peer} cannot be reached{lacks}"),
        })
    })
}

async fn promote(cx: &Context, force: bool) -> Planned<'_> {
    let (group, mut form) = selected(cx, "Promote", "promote").await?;
    let (name, peer, mut point) = (group.name.clone(), &group.peer, None);
    form.flag("force", force);
    match group.role {
        ReplicationRole::Replica if force => {
            let chosen;
            (point, chosen) = ask_point(&mut form, &group)?;
            let (date, age) = (words::date(chosen.millis), in_words(chosen.age_seconds));
            let text = format!(
                "The volumes ({}) get the data of {date}, which is up to {age} old. Later writes stay at site {peer}.",
                chosen.volumes.join(", ")
            );
            form.loses(&name, text);
        }
        _ if force => {
            form.loses(&name, format!("This site continues with its own data. What only site {peer} has stays there."))
        }
        ReplicationRole::Replica => form
            .text(&format!("This site waits for the last changes from site {peer}, and takes over. Nothing is lost.")),
        _ => form.text("This undoes the demotion, and opens the volumes to guests again."),
    }
    if force {
        let rival = match group.peer_role {
            Some(ReplicationRole::Primary) => format!(
                "Site {peer} was reached seconds ago, and is still the primary. To lose nothing, demote the group there instead."
            ),
            _ => format!("Make sure that its guests no longer run at site {peer}, and cannot start there."),
        };
        form.callout(Tone::Warning, &rival);
    }
    form.runs(async move {
        let group = cx.client.promote_group(&name, &PromoteReplication { force, point }).await?;
        Ok(match group.is_promoting {
            true => format!("the promotion of group {name} has begun"),
            false => format!("this site is the primary of group {name}"),
        })
    })
}
