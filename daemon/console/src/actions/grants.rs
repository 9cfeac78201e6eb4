//! Who may open volumes.

use super::form::{Form, input};
use super::plan::{Planned, actions};
use super::selection::Selection;
use super::volumes::is_in_use;
use crate::context::Context;
use crate::fields::invalid;
use maud::html;
use xsan_api::client::ClientError;
use xsan_api::text::names;
use xsan_api::{DefaultAccess, Grant, Grantee, PageQuery, SetDefaultAccess};

actions! {
    Access {
        ADD = "add-grant", "Grant access", add_grant => add();
        REMOVE = "remove-grant", "Remove grant", remove_grant => remove();
        ADD_DEFAULT = "add-default-grant", "Add default grant", add_default_grant => add_default();
        REMOVE_DEFAULT = "remove-default-grant", "Remove default grant", remove_default_grant => remove_default();
        SET_DEFAULT = "set-default-access", "Change the default", set_default_access => set_default();
    }
}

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

pub(super) fn add_to_command(form: &mut Form<'_>, grantee: &Grantee) {
    match field_of(grantee).split_once(':') {
        Some(("local", _)) | None => form.flag("local", true),
        Some((option, "")) => form.option(option, [option.to_uppercase()]),
        Some((option, value)) => form.option(option, [value]),
    }
}

async fn ask_grant(cx: &Context, form: &mut Form<'_>) -> Result<Grant, ClientError> {
    let active = cx.client.list_clients().await?.into_iter().filter(|client| client.state == "active");
    let of_clients = Vec::from_iter(active.map(|it| (format!("client:{}", it.name), format!("Client {}", it.name))));
    let mut options = Vec::from_iter(of_clients.iter().map(|(value, text)| (value.as_str(), text.as_str())));
    options.extend([
        ("local:", "Unconfined programs on the cluster's hosts"),
        ("network:", "A network"),
        ("socket:", "One user of the hosts"),
    ]);
    let who = form.select("who", "Admit", options[0].0, &options);
    let field = match who.as_str() {
        "network:" => Some(input("value", "Network", "For example 10.0.5.0/24, or one address.")),
        "socket:" => Some(input("value", "User", "The volume gets its own socket, which belongs to this user.")),
        _ => None,
    };
    let grantee = parse(&(who + &field.map_or_default(|field| form.required(field.omitted()))))?;
    add_to_command(form, &grantee);
    let read_only = form.checkbox("read-only", "Refuse writes");
    form.show(html! { p.muted { "A grant for a network or for local clients admits all tenants there. To admit a machine by its certificate, " a href="/actions/create-client" { "create a client" } " first." } });
    Ok(Grant { grantee, read_only })
}

async fn add(cx: &Context) -> Planned<'_> {
    let (volumes, mut open) = (Selection::of(cx)?, Vec::new());
    let mut form = Form::new(cx, format!("Grant access to {volumes}"), "grant add").of_each(&volumes.0);
    let grant = ask_grant(cx, &mut form).await?;
    for name in &volumes.0 {
        if is_in_use(cx.status.volume(name)?) && !cx.client.list_grants(name).await?.restricted {
            open.push(*name);
        }
    }
    if let Some(first) = open.first() {
        form.loses(
            first,
            format!("The first grant of {} disconnects the guests that it does not admit.", names(&open)),
        );
    }
    form.runs(async move {
        volumes.each(|name| cx.client.add_grant(&name, &grant)).await?;
        Ok(format!("granted access to {volumes} for {}", grant.grantee))
    })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let (volume, grantee) = (cx.selected_volume()?, parse(cx.fields.text("grantee"))?);
    let name = &volume.name;
    let mut form = Form::new(cx, format!("Remove a grant of {name}"), "grant remove").of(name);
    form.text(&format!("The volume will no longer admit {grantee}. It stays restricted, even without any grant."));
    add_to_command(&mut form, &grantee);
    if is_in_use(volume) {
        form.loses(name, "The volume is in use. Guests that depend on this grant lose their disk at once.");
    }
    form.sends(cx.client.remove_grant(name, &grantee), format!("removed the grant of volume {name} for {grantee}"))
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
    let (scope, name) = target(cx);
    let mut form = Form::new(cx, format!("Add a default grant to {scope} {name}"), "grant defaults add");
    form.option(scope, [name]);
    form.text("Its new volumes get this grant, whoever creates them. Existing volumes are not changed.");
    let grant = ask_grant(cx, &mut form).await?;
    let done = format!("new volumes of {scope} {name} admit {}", grant.grantee);
    form.sends(cx.client.add_default_grant(scope, name, &grant), done)
}

async fn remove_default(cx: &Context) -> Planned<'_> {
    let ((scope, name), grantee) = (target(cx), parse(cx.fields.text("grantee"))?);
    let mut form = Form::new(cx, format!("Remove a default grant of {scope} {name}"), "grant defaults remove");
    form.option(scope, [name]);
    add_to_command(&mut form, &grantee);
    form.text(&format!("Existing volumes keep their grant for {grantee}."));
    let done = format!("new volumes of {scope} {name} no longer admit {grantee}");
    form.sends(cx.client.remove_default_grant(scope, name, &grantee), done)
}

async fn set_default(cx: &Context) -> Planned<'_> {
    let (word, default) = match cx.fields.text("id") {
        "allow" => ("allow", DefaultAccess::Allow),
        _ => ("deny", DefaultAccess::Deny),
    };
    let mut form = Form::new(cx, format!("Set the default access to {word}"), "grant default").of(word);
    form.text(
        "The default applies to volumes that have never had a grant. With deny, only root on the hosts can open them.",
    );
    if default == DefaultAccess::Allow {
        if !cx.client.list_tenants().query(&PageQuery::first()).await?.is_empty() {
            return Err(invalid("the default must stay deny while there are tenants", ""));
        }
        form.loses(
            word,
            "Unconfined programs on the hosts can read and write the volumes that have never had a grant.",
        );
    } else {
        let access = cx.client.list_access().await?;
        let open = access.volumes.iter().filter(|it| !it.restricted).map(|it| it.volume.as_str());
        let in_use: Vec<&str> = open.filter(|name| cx.status.volume(name).is_ok_and(is_in_use)).collect();
        if !in_use.is_empty() {
            let in_use = names(&in_use);
            form.loses(word, format!("Volumes without grants are in use: {in_use}. Their guests are disconnected."));
        }
    }
    form.sends(cx.client.set_default_access(&SetDefaultAccess { default }), format!("the default is {word}"))
}
