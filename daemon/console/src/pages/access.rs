//! Grants, NBD clients, API tokens and tenants.

use crate::actions::{grants, identities};
use crate::context::Context;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, badge, bar, callout, card, empty, loaded, table, with_actions};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::{
    ApiTokenInfo, ApiTokenState, ClientInfo, DefaultAccess, Grant, Grantee, PageQuery, Role, TenantInfo, VolumeAccess,
    VolumeInfo,
};

pub(super) async fn page(cx: &Context) -> Result<Page, ClientError> {
    cx.require(Role::Admin)?;
    let page = |body| Page { title: "Access".to_owned(), tools: html! {}, body };
    if !cx.has_quorum {
        return Ok(page(
            html! { section.card { (empty("Not available", "Without quorum, this host cannot confirm your token.")) } },
        ));
    }
    let (other, text) = match cx.client.list_access().query(&PageQuery::first()).await?.default {
        DefaultAccess::Allow => (
            "deny",
            "The default is allow: until its first grant, a volume is open to unconfined programs on the hosts, but not to the network.",
        ),
        DefaultAccess::Deny => (
            "allow",
            "The default is deny: only root and its own guests on the hosts can open a volume without a grant.",
        ),
    };
    let defaults = defaults(cx).await?;
    let clients = clients(cx, &cx.client.list_clients().await?);
    let tokens = tokens(cx, &cx.client.list_api_tokens().await?);
    let tenants = tenants(cx, &cx.client.list_tenants().await?);
    Ok(page(html! {
        (card("defaults", "Defaults", grants::SET_DEFAULT.button(cx, &[("id", other)]), html! { p.pad { (text) " The page of a volume shows its grants." } (defaults) }))
        (card("clients", "NBD clients", identities::CREATE_CLIENT.button(cx, &[]), clients))
        (card("tokens", "API tokens", identities::CREATE_TOKEN.button(cx, &[]), tokens))
        (card("tenants", "Tenants", identities::CREATE_TENANT.unless(cx, (other == "deny").then_some("Needs the default deny"), &[]), tenants))
    }))
}

fn mode(grant: &Grant) -> &'static str {
    if grant.read_only { "read-only" } else { "read-write" }
}

async fn defaults(cx: &Context) -> Result<Markup, ClientError> {
    let mut rows = Vec::new();
    for (scope, field, names) in [("pool", "of-pool", cx.pool_names()), ("policy", "of-policy", cx.policy_names())] {
        for name in &names {
            let defaults = cx.client.list_default_grants(scope, name).await?;
            rows.push(html! { tr data-key={ (scope) (name) } {
                th scope="row" { (words::capitalized(scope)) " " (name) }
                td {
                    @if defaults.grants.is_empty() { span.muted { "none" } }
                    @for grant in &defaults.grants { p {
                        (grant.grantee) ", " (mode(grant)) " "
                        (grants::REMOVE_DEFAULT.in_row(cx, "Remove", &[(field, name), ("grantee", &grants::field_of(&grant.grantee))]))
                    } }
                }
                td.actions { (grants::ADD_DEFAULT.in_row(cx, "Add default grant", &[(field, name)])) }
            } });
        }
    }
    Ok(table(
        "Default grants",
        &with_actions(&["New volumes of", "Get these grants"]),
        html! { @for row in rows { (row) } },
    ))
}

fn clients(cx: &Context, all: &[ClientInfo]) -> Markup {
    if all.is_empty() {
        return empty("No clients", "A client is a machine that opens volumes over TLS with its own certificate.");
    }
    let rows = html! {
        @for client in all { tr data-key=(client.name) {
            @let subject = &[("id", client.name.as_str())];
            th scope="row" { (client.name) }
            td { (badge((if client.state == "active" { Tone::Good } else { Tone::Warning }, words::capitalized(&client.state)))) }
            td { @for certificate in &client.certificates { p { (words::date(certificate.issued_millis)) } } }
            td.actions {
                (identities::ROTATE_CLIENT.in_row(cx, "New certificate", subject))
                @if client.certificates.len() > 1 { (identities::RETIRE_CLIENT.in_row(cx, "Retire old ones", subject)) }
                @if !client.certificates.is_empty() { (identities::REVOKE_CLIENT.in_row(cx, "Revoke", subject)) }
                (identities::DELETE_CLIENT.in_row(cx, "Delete", subject))
            }
        } }
    };
    table("NBD clients", &with_actions(&["Name", "State", "Certificates issued"]), rows)
}

fn tokens(cx: &Context, all: &[ApiTokenInfo]) -> Markup {
    let rows = html! {
        @for token in all.iter().filter(|token| token.state == ApiTokenState::Valid) { tr data-key=(token.name) {
            th scope="row" { (token.name) }
            td { (token.role) @if let Some(tenant) = &token.tenant { " of tenant " (tenant) } }
            td { (words::relative(token.expires_millis, cx.now_millis)) }
            td { (token.created_by) }
            td.actions { (identities::REVOKE_TOKEN.in_row(cx, "Revoke", &[("id", &token.name)])) }
        } }
    };
    table("API tokens", &with_actions(&["Name", "Role", "Expires", "Created by"]), rows)
}

fn tenants(cx: &Context, all: &[TenantInfo]) -> Markup {
    if all.is_empty() {
        return empty("No tenants", "The tokens of a tenant manage only its own volumes, within a quota.");
    }
    let rows = html! {
        @for tenant in all { tr data-key=(tenant.name) {
            @let subject = &[("id", tenant.name.as_str())];
            th scope="row" { (tenant.name) }
            td.meter { (bar(&[("live", tenant.used_bytes)], tenant.quota_bytes)) p.small { (words::bytes(tenant.used_bytes)) " of " (words::bytes(tenant.quota_bytes)) } }
            td { a href=(route!("/volumes?q={}", tenant.prefix)) { (tenant.volumes) " of " (tenant.max_volumes) } }
            td { (tenant.pools.join(", ")) }
            td.actions { (identities::CHANGE_TENANT.in_row(cx, "Change", subject)) @if tenant.volumes == 0 { (identities::DELETE_TENANT.in_row(cx, "Delete", subject)) } }
        } }
    };
    table("Tenants", &with_actions(&["Name", "Quota", "Volumes", "Pools"]), rows)
}

/// The grants of a volume.
pub(super) fn of_volume(cx: &Context, volume: &VolumeInfo, access: &Result<VolumeAccess, ClientError>) -> Markup {
    let name = volume.name.as_str();
    let body = loaded(access, |access| {
        let rows = html! {
            @for grant in &access.grants {
                @let field = grants::field_of(&grant.grantee);
                tr data-key=(field) {
                    td { (words::capitalized(&grant.grantee.to_string())) }
                    td {
                        @if matches!(&grant.grantee, Grantee::Client { name } if access.inactive_clients.contains(name)) { (badge((Tone::Warning, "No valid certificate"))) }
                        @else { (mode(grant)) }
                    }
                    td.actions { (grants::REMOVE.in_row(cx, "Remove", &[("volume", name), ("grantee", &field)])) }
                }
            }
        };
        let next = if cx.caller.role == Role::Admin {
            "Select Grant access."
        } else {
            "Ask an admin for a grant. Default grants of the pool would cover new volumes."
        };
        match (access.restricted, access.grants.is_empty()) {
            (false, _) if volume.is_replica => html! { p.pad { "It has no grants yet." } },
            (false, _) => {
                html! { p.pad { "It is open to unconfined programs on the hosts until its first grant. The network always needs a grant." } }
            }
            (true, true) => {
                html! { div.pad { (callout(Tone::Warning, html! { p { "A guest needs a grant to open this volume. " (next) } })) } }
            }
            (true, false) => table("Grants", &with_actions(&["Granted to", "Access"]), rows),
        }
    });
    card(
        "access",
        "Access",
        grants::ADD.button(cx, &[("volume", name)]),
        html! {
            (body)
            @if volume.is_replica { p.foot.muted.small { "A replica refuses all guests. Add the grants that they will need after a failover now." } }
        },
    )
}
