//! Pairs this cluster with other sites.

use super::form::{Form, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields;
use crate::view::widgets::command;
use crate::view::words;
use maud::html;
use std::collections::BTreeMap;
use xsan_api::client::ClientError;
use xsan_api::text::counted;
use xsan_api::values::{network_pair, rate};
use xsan_api::{AcceptSite, ApiError, ChangeSite, InviteSite, SiteInfo};

actions! {
    Sites {
        INVITE = "invite-site", "Invite a site", invite_site => invite();
        ACCEPT = "accept-site", "Accept an invitation", accept_site => accept();
        CHANGE = "change-site", "Change site", change_site => change();
        REMOVE = "remove-site", "Remove site", remove_site => remove();
    }
}

fn ask_name(form: &mut Form<'_>) -> String {
    form.required(
        input("name", "Name", "The name by which this cluster knows the other one, for example west.").argument(),
    )
}

fn ask_own_addresses(form: &mut Form<'_>) -> Vec<String> {
    let hint = "Behind NAT or a tunnel: where the other site reaches this one, as HOST:PORT, separated by commas.";
    let addresses =
        fields::items(&form.optional(input("addresses", "Addresses of this site", hint).omitted()).unwrap_or_default());
    form.option("address", &addresses);
    addresses
}

fn ask_networks(form: &mut Form<'_>, old: &SiteInfo) -> Result<Option<BTreeMap<String, String>>, ClientError> {
    let known = Vec::from_iter(old.networks.iter().map(|(theirs, ours)| format!("{theirs}={ours}")));
    let hint = "What its guests get here in place of their networks or bridges, such as prod=dr, separated by commas.";
    let typed = fields::items(
        &form.optional(input("networks", "Networks", hint).or(&known.join(", ")).omitted()).unwrap_or_default(),
    );
    if typed == known {
        return Ok(None);
    }
    // A network that keeps its name clears the list.
    form.option("network", typed.iter().map(String::as_str).chain(typed.is_empty().then_some("default=default")));
    Ok(Some(fields::labelled("Networks", typed.iter().map(|pair| network_pair(pair)).collect())?))
}

/// How this site receives replicas.
fn ask_settings(cx: &Context, form: &mut Form<'_>, old: &SiteInfo) -> Result<ChangeSite, ClientError> {
    let unchanged =
        old.pool.as_ref().map_or_else(|| "(The default pool)".to_owned(), |pool| format!("Unchanged: {pool}"));
    let pool = form.any_name("pool", "Pool of new replicas", None, &unchanged, &cx.pool_names());
    let hint = match old.limit_bytes {
        Some(limit) => format!("Leave it empty to keep {}. 0 ends the limit.", words::rate(limit)),
        None => "The most that this site receives, for example 10MiB/s.".to_owned(),
    };
    let limit_bytes = form
        .parsed_if_set(input("limit", "Bandwidth limit", &hint), |text| if text == "0" { Ok(0) } else { rate(text) });
    let (known, hint) = (
        old.addresses.join(", "),
        "Where this site reaches the other one, in place of the addresses that it has given.",
    );
    let addresses = form.optional(input("peer-addresses", "Addresses of the other site", hint).or(&known).omitted());
    let peer_addresses = addresses.map(|text| fields::items(&text)).filter(|addresses| *addresses != old.addresses);
    form.option("peer-address", peer_addresses.iter().flatten());
    let networks = ask_networks(form, old);
    let options = [("false", "Wait for a failover at this site"), ("true", "Start its guests at once")];
    let accepts =
        form.select("handovers", "When the other site hands over", &old.accepts_handovers.to_string(), &options)
            == "true";
    let accepts_handovers = (accepts != old.accepts_handovers).then_some(accepts);
    accepts_handovers.iter().for_each(|accepts| form.flag(&format!("accept-handovers={accepts}"), true));
    Ok(ChangeSite { pool, limit_bytes: limit_bytes?, networks: networks?, accepts_handovers, peer_addresses })
}

async fn invite(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Invite a site", "replication invite");
    form.text("The site that accepts the invitation can keep replicas of this one's volumes. Each site must reach the cluster port of the other one's hosts.");
    let (name, addresses) = (ask_name(&mut form), ask_own_addresses(&mut form));
    form.runs(async move {
        let invited = cx.client.invite_site(&InviteSite { name: fields::name(&name)?, addresses, valid_seconds: None }).await?;
        let body = html! {
            p { "In the console of site " (name) ", open Sites, select Accept an invitation, and paste this secret. It is never shown again." }
            div #invitation { (command(&invited.invitation)) }
            p.muted { "It is valid until " (words::date(invited.expires_millis)) ", and names " (invited.addresses.join(", ")) "." }
        };
        Ok(Outcome::Page { title: format!("Invitation for site {name}"), body })
    })
}

async fn accept(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Accept an invitation", "replication accept");
    form.text("This site then keeps replicas of the groups that the other one creates.");
    let name = ask_name(&mut form);
    let invitation =
        form.required(input("invitation", "Invitation", "The secret that the other site has shown.").secret());
    form.argument("INVITATION");
    let (settings, addresses) = (ask_settings(cx, &mut form, &SiteInfo::default()), ask_own_addresses(&mut form));
    form.runs(async move {
        cx.client
            .accept_site(&AcceptSite { name: fields::name(&name)?, invitation, addresses, settings: settings? })
            .await?;
        Ok(format!("paired with site {name}; to replicate volumes, create a group there"))
    })
}

async fn selected(cx: &Context) -> Result<SiteInfo, ClientError> {
    let name = cx.fields.text("id");
    let found = cx.client.list_sites().await?.into_iter().find(|site| site.name == name);
    Ok(found.ok_or_else(|| ApiError::not_found("site", name))?)
}

async fn change(cx: &Context) -> Planned<'_> {
    let site = selected(cx).await?;
    let mut form = Form::new(cx, format!("Change site {}", site.name), "replication peer set").of(&site.name);
    let request = ask_settings(cx, &mut form, &site);
    form.runs(async move {
        cx.client.change_site(&site.name, &request?).await?;
        Ok(format!("site {} changed", site.name))
    })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let name = selected(cx).await?.name;
    let mut form = Form::new(cx, format!("Remove site {name}"), "replication peer remove").of(&name);
    let groups = cx.status.replication.iter().filter(|group| group.peer == name && !group.all_guests).count();
    let stopped = if groups == 0 {
        String::new()
    } else {
        format!(" The replication of {} stops until a new invitation is accepted.", counted(groups, "group"))
    };
    form.loses(&name, format!("The access of site {name}, and any invitation for it.{stopped} No volume is deleted."));
    form.sends(cx.client.remove_site(&name), format!("site {name} removed"))
}
