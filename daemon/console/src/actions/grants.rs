//! Who may open volumes.

use super::plan::{Action, Command, Plan, Planned};
use super::selection::Selection;
use super::volumes::is_in_use;
use crate::context::Context;
use crate::fields::invalid;
use crate::view::form::{Input, checkbox, select};
use crate::view::layout::Section;
use maud::{Markup, html};
use xsan_api::PageQuery;
use xsan_api::client::ClientError;
use xsan_api::text::names;
use xsan_api::{DefaultAccess, Grant, Grantee, Role, SetDefaultAccess};

pub(crate) const ADD: Action =
    Action::new("add-grant", "Grant access", Role::Admin, Section::Access, |cx| Box::pin(add(cx)));
pub(crate) const REMOVE: Action =
    Action::new("remove-grant", "Remove grant", Role::Admin, Section::Access, |cx| Box::pin(remove(cx)));
pub(crate) const ADD_DEFAULT: Action =
    Action::new("add-default-grant", "Add default grant", Role::Admin, Section::Access, |cx| Box::pin(add_default(cx)));
pub(crate) const REMOVE_DEFAULT: Action =
    Action::new("remove-default-grant", "Remove default grant", Role::Admin, Section::Access, |cx| {
        Box::pin(remove_default(cx))
    });
pub(crate) const SET_DEFAULT: Action =
    Action::new("set-default-access", "Change the default", Role::Admin, Section::Access, |cx| {
        Box::pin(set_default(cx))
    });

/// A grantee as the value of a field: the option of the command, a colon, and its value.
pub(crate) fn field_of(grantee: &Grantee) -> String {
    match grantee {
        Grantee::Client { name } => format!("client:{name}"),
        Grantee::Network { network } => format!("network:{network}"),
        Grantee::Socket { user } => format!("socket:{user}"),
        Grantee::Local => "local:".to_owned(),
    }
}

fn parse(field: &str) -> Result<Grantee, ClientError> {
    Ok(match field.split_once(':') {
        Some(("client", name)) => Grantee::Client { name: name.to_owned() },
        Some(("network", network)) => Grantee::Network { network: network.to_owned() },
        Some(("socket", user)) => Grantee::Socket { user: user.to_owned() },
        Some(("local", _)) => Grantee::Local,
        _ => return Err(invalid("no grantee is selected", "")),
    })
}

pub(super) fn with_grantee(command: Command, grantee: &Grantee) -> Command {
    match grantee {
        Grantee::Client { name } => command.option("client", name),
        Grantee::Network { network } => command.required_option("network", network, "NETWORK"),
        Grantee::Socket { user } => command.required_option("socket", user, "USER"),
        Grantee::Local => command.flag("local", true),
    }
}

async fn grant_form(cx: &Context) -> Result<(Markup, Grant), ClientError> {
    let clients = cx.client.list_clients().await?;
    let active = clients.iter().filter(|client| client.state == "active");
    let of_clients: Vec<_> = active.map(|it| (format!("client:{}", it.name), format!("Client {}", it.name))).collect();
    let mut options: Vec<(&str, &str)> =
        of_clients.iter().map(|(value, text)| (value.as_str(), text.as_str())).collect();
    options.extend([
        ("local:", "All guests of the cluster's hosts"),
        ("network:", "A network"),
        ("socket:", "One user of the hosts"),
    ]);
    let who = cx.fields.or("who", options[0].0);
    let form = html! {
        (select("who", "Admit", who, &options))
        @if who == "network:" { (Input::required("value", "Network", "For example 10.0.5.0/24, or one address.").render(&cx.fields)) }
        @if who == "socket:" { (Input::required("value", "User", "The volume gets its own socket, which belongs to this user.").render(&cx.fields)) }
        (checkbox(&cx.fields, "read-only", "Refuse writes"))
        p.muted { "A grant for a network or for local clients admits all tenants there. To admit a machine by its certificate, " a href="/actions/create-client" { "create a client" } " first." }
    };
    let value = if who.ends_with(':') { cx.fields.text("value") } else { "" };
    Ok((form, Grant { grantee: parse(&format!("{who}{value}"))?, read_only: cx.fields.is_set("read-only") }))
}

async fn add(cx: &Context) -> Planned<'_> {
    let (volumes, (form, grant)) = (Selection::of(cx)?, grant_form(cx).await?);
    let mut open = Vec::new();
    for name in &volumes.0 {
        if is_in_use(cx.status.volume(name)?) && !cx.client.list_grants(name).await?.restricted {
            open.push(*name);
        }
    }
    let command = volumes.command(|name| {
        with_grantee(Command::new("grant add").argument(name), &grant.grantee).flag("read-only", grant.read_only)
    });
    let plan = Plan::new(format!("Grant access to {volumes}"), form, command, volumes.back(), async move {
        let grant = &grant;
        volumes.each(|name| cx.client.add_grant(&name, grant)).await?;
        Ok(format!("granted access to {volumes} for {}", grant.grantee))
    });
    let text = format!("The first grant of {} disconnects the guests that it does not admit.", names(&open));
    Ok(if let Some(first) = open.first() { plan.losing(first, text) } else { plan })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let (volume, grantee) = (cx.status.volume(cx.fields.text("volume"))?, parse(cx.fields.text("grantee"))?);
    let name = &volume.name;
    let form =
        html! { p { "The volume will no longer admit " (grantee) ". It stays restricted, even without any grant." } };
    let command = with_grantee(Command::new("grant remove").argument(name), &grantee);
    let plan =
        Plan::new(format!("Remove a grant of {name}"), form, command, super::volumes::page_of(name), async move {
            cx.client.remove_grant(name, &grantee).await?;
            Ok(format!("removed the grant of volume {name} for {grantee}"))
        });
    let text = "The volume is in use. Guests that depend on this grant lose their disk at once.";
    Ok(if is_in_use(volume) { plan.losing(name, text.to_owned()) } else { plan })
}

/// The scope and the name of the selected pool or policy.
fn target(cx: &Context) -> (&'static str, &str) {
    if cx.fields.is_set("of-pool") {
        ("pool", cx.fields.text("of-pool"))
    } else {
        ("policy", cx.fields.text("of-policy"))
    }
}

async fn add_default(cx: &Context) -> Planned<'_> {
    let ((scope, name), (form, grant)) = (target(cx), grant_form(cx).await?);
    let command = with_grantee(Command::new("grant defaults add").option(scope, name), &grant.grantee);
    let form = html! { p { "Its new volumes get this grant, whoever creates them. Existing volumes are not changed." } (form) };
    Ok(Plan::new(
        format!("Add a default grant to {scope} {name}"),
        form,
        command.flag("read-only", grant.read_only),
        "/access",
        async move {
            cx.client.add_default_grant(scope, name, &grant).await?;
            Ok(format!("new volumes of {scope} {name} admit {}", grant.grantee))
        },
    ))
}

async fn remove_default(cx: &Context) -> Planned<'_> {
    let ((scope, name), grantee) = (target(cx), parse(cx.fields.text("grantee"))?);
    let command = with_grantee(Command::new("grant defaults remove").option(scope, name), &grantee);
    let form = html! { p { "Existing volumes keep their grant for " (grantee) "." } };
    Ok(Plan::new(format!("Remove a default grant of {scope} {name}"), form, command, "/access", async move {
        cx.client.remove_default_grant(scope, name, &grantee).await?;
        Ok(format!("new volumes of {scope} {name} no longer admit {grantee}"))
    }))
}

async fn set_default(cx: &Context) -> Planned<'_> {
    let (word, default, text) = if cx.fields.text("id") == "allow" {
        if !cx.client.list_tenants().query(&PageQuery::first()).await?.is_empty() {
            return Err(invalid("the default must stay deny while there are tenants", ""));
        }
        (
            "allow",
            DefaultAccess::Allow,
            Some("All guests of the hosts can read and write the volumes that have never had a grant.".to_owned()),
        )
    } else {
        let access = cx.client.list_access().await?;
        let open = access.volumes.iter().filter(|it| !it.restricted).map(|it| it.volume.as_str());
        let in_use: Vec<&str> = open.filter(|name| cx.status.volume(name).is_ok_and(is_in_use)).collect();
        let text = format!("Volumes without grants are in use: {}. Their guests are disconnected.", names(&in_use));
        ("deny", DefaultAccess::Deny, (!in_use.is_empty()).then_some(text))
    };
    let form = html! { p { "The default applies to volumes that have never had a grant. With deny, only root on the hosts can open them." } };
    let plan = Plan::new(
        format!("Set the default access to {word}"),
        form,
        Command::new("grant default").argument(word),
        "/access",
        async move {
            cx.client.set_default_access(&SetDefaultAccess { default }).await?;
            Ok(format!("the default is {word}"))
        },
    );
    Ok(text.into_iter().fold(plan, |plan, text| plan.losing(word, text)))
}
