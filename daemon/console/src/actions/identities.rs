//! NBD clients, API tokens and tenants.

use super::plan::{Action, Command, Outcome, Plan, Planned, plain_action};
use super::volumes::NAME_HINT;
use crate::context::Context;
use crate::fields::{self, invalid, labelled};
use crate::view::form::{Input, checkboxes, select, select_name};
use crate::view::layout::Section;
use crate::view::widgets::command;
use maud::html;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use xsan_api::PageQuery;
use xsan_api::client::escape;
use xsan_api::text::counted;
use xsan_api::{
    CreateApiToken, CreateClient, CreateTenant, DefaultAccess, IssuedCertificate, Role, RotateClient, TenantInfo,
    TenantSettings,
};

pub(crate) const CREATE_CLIENT: Action =
    Action::new("create-client", "Create client", Role::Admin, Section::Access, |cx| Box::pin(issue(cx, true)));
pub(crate) const ROTATE_CLIENT: Action =
    Action::new("rotate-client", "Issue certificate", Role::Admin, Section::Access, |cx| Box::pin(issue(cx, false)));
pub(crate) const RETIRE_CLIENT: Action = plain_action!(
    "retire-client",
    "Retire old certificates",
    retire_certificates,
    Access,
    Plain {
        field: "id",
        title: "Retire the old certificates of client {}",
        command: "client retire",
        effect: Effect::Loss("All its certificates but the newest. Guests that use them lose their disks at once."),
        done: "client {}: all its certificates but the newest are no longer valid",
    }
);
pub(crate) const REVOKE_CLIENT: Action = plain_action!(
    "revoke-client",
    "Revoke client",
    revoke_client,
    Access,
    Plain {
        field: "id",
        title: "Revoke the certificates of client {}",
        command: "client revoke",
        effect: Effect::Loss("All its certificates. Guests that use them lose their disks at once."),
        done: "client {}: all its certificates are no longer valid",
    }
);
pub(crate) const DELETE_CLIENT: Action = plain_action!(
    "delete-client",
    "Delete client",
    delete_client,
    Access,
    Plain {
        field: "id",
        title: "Delete client {}",
        command: "client delete",
        effect: Effect::Loss("Its grants and its certificates. Guests that use them lose their disks at once."),
        done: "client {}: its grants and its certificates are no longer valid",
    }
);
pub(crate) const CREATE_TOKEN: Action =
    Action::new("create-token", "Create token", Role::Admin, Section::Access, |cx| Box::pin(create_token(cx)));
pub(crate) const REVOKE_TOKEN: Action =
    Action::new("revoke-token", "Revoke token", Role::Admin, Section::Access, |cx| Box::pin(revoke_token(cx)));
pub(crate) const CREATE_TENANT: Action =
    Action::new("create-tenant", "Create tenant", Role::Admin, Section::Access, |cx| Box::pin(set_tenant(cx)));
pub(crate) const CHANGE_TENANT: Action =
    Action::new("change-tenant", "Change tenant", Role::Admin, Section::Access, |cx| Box::pin(set_tenant(cx)));
pub(crate) const DELETE_TENANT: Action =
    Action::new("delete-tenant", "Delete tenant", Role::Admin, Section::Access, |cx| Box::pin(delete_tenant(cx)));

const ACCESS: &str = "/access";

async fn issue(cx: &Context, is_new: bool) -> Planned<'_> {
    let field = if is_new { "name" } else { "id" };
    Ok(Plan {
        title: if is_new {
            "Create an NBD client".to_owned()
        } else {
            format!("Issue a certificate for {}", cx.fields.text(field))
        },
        form: html! {
            @if is_new { (Input::required("name", "Name", NAME_HINT).render(&cx.fields)) }
            p.muted { "This host generates the private key, offers it once for download, and does not store it." }
        },
        loss: None,
        command: Command::new(if is_new { "client create" } else { "client rotate" })
            .input(cx.fields.text(field), "NAME"),
        back: ACCESS.to_owned(),
        run: Box::pin(async move {
            let (name, key) =
                (cx.fields.name(field)?, labelled("key", KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256))?);
            let public_key = key.public_key_pem();
            let issued: IssuedCertificate = match is_new {
                true => cx.client.create_client(&CreateClient { name: name.clone(), public_key }).await?,
                false => cx.client.rotate_client(&name, &RotateClient { public_key }).await?,
            };
            let files = [
                ("ca-cert.pem", issued.authority),
                ("client-cert.pem", issued.certificate),
                ("client-key.pem", key.serialize_pem()),
            ];
            let body = html! {
                p { "Save these three files in one directory on the client, readable only by the user of QEMU. The key cannot be downloaded again." }
                @for (file, text) in files { a.button download=(file) href={ "data:application/x-pem-file," (escape(&text)) } { "Download " (file) } }
            };
            Ok(Outcome::Page { title: format!("Certificate of client {name}"), body })
        }),
    })
}

async fn create_token(cx: &Context) -> Planned<'_> {
    let (input, tenants) = (&cx.fields, cx.client.list_tenants().await?);
    let tenants: Vec<String> = tenants.into_iter().map(|tenant| tenant.name).collect();
    let (role, time) = (input.or("role", "viewer"), input.or("time", "30d"));
    let roles = [
        ("viewer", "Viewer: reads the status"),
        ("operator", "Operator: also manages volumes"),
        ("admin", "Admin: equals root on every host"),
    ];
    let line =
        Command::new("api-token create").input(input.text("name"), "NAME").option("role", role).option("for", time);
    Ok(Plan {
        title: "Create an API token".to_owned(),
        form: html! {
            (Input::required("name", "Name", "Its user or program, as the audit log shows it.").render(input))
            (select("role", "Role", role, &roles))
            (Input::required("time", "Valid for", "At most 1825d.").or(time).render(input))
            @if !tenants.is_empty() && role != "admin" { (select_name("tenant", "Tenant", input.text("tenant"), "None: all volumes", &tenants)) }
        },
        loss: None,
        command: line.option("tenant", input.text("tenant")),
        back: ACCESS.to_owned(),
        run: Box::pin(async move {
            let (name, role, seconds) =
                (input.name("name")?, labelled("role", role.parse())?, fields::seconds("time", time)?);
            let request = CreateApiToken { name, role, seconds: seconds.into(), tenant: input.optional("tenant") };
            let created = cx.client.create_api_token(&request).await?;
            let body = html! { p { "Copy it now. It cannot be shown again." } (command(&created.token)) };
            Ok(Outcome::Page { title: format!("API token {}", request.name), body })
        }),
    })
}

async fn revoke_token(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let plan = Plan::new(
        format!("Revoke API token {name}"),
        html! {},
        Command::new("api-token revoke").argument(name),
        ACCESS,
        async move {
            cx.client.revoke_api_token(name).await?;
            Ok(format!("API token {name} revoked"))
        },
    );
    let own = if cx.caller.token.as_deref() == Some(name) { " This is your own token." } else { "" };
    Ok(plan.losing(name, format!("Its programs and its console sessions stop working.{own}")))
}

async fn set_tenant(cx: &Context) -> Planned<'_> {
    let (input, is_new, all_pools) = (&cx.fields, !cx.fields.is_set("id"), cx.pool_names());
    let old = match is_new {
        true => {
            TenantInfo { max_volumes: 100, pools: all_pools.iter().take(1).cloned().collect(), ..TenantInfo::default() }
        }
        false => cx.client.show_tenant(input.text("id")).await?,
    };
    if is_new && cx.client.list_access().query(&PageQuery::first()).await?.default == DefaultAccess::Allow {
        return Err(invalid(
            "the clients of a tenant could open every volume that has no grants",
            "set the default access to deny first",
        ));
    }
    let name = input.or("name", &old.name).to_owned();
    let count = input.or("volumes", &old.max_volumes.to_string()).to_owned();
    let policy = input.or("policy", old.policy.as_deref().unwrap_or_default()).to_owned();
    let purge = input.or("purge", if old.may_purge { "yes" } else { "no" });
    let (pool_boxes, pools) = checkboxes(input, "pools", "Pools", &all_pools, &old.pools);
    let repositories: Vec<String> = cx.repositories().await?.into_iter().map(|it| it.name).collect();
    let (repository_boxes, repositories) =
        checkboxes(input, "repositories", "Backup repositories", &repositories, &old.repositories);
    let quota_hint = format!("It is {} now.", xsan_types::format_bytes(old.quota_bytes));
    let form = html! {
        @if is_new {
            (Input::required("name", "Name", "Up to 20 lowercase letters, digits and hyphens. It owns the volumes named NAME_….").render(input))
            (Input::required("quota", "Quota", "The sum of the sizes of its volumes and snapshots, for example 2TiB.").render(input))
        } @else { (Input::optional("quota", "New quota", &quota_hint).render(input)) }
        (Input::required("volumes", "Most volumes", "Those in the trash count too.").or(&count).render(input))
        (pool_boxes)
        (select_name("policy", "Policy of its new volumes", &policy, "The pool's policy", &cx.policy_names()))
        (repository_boxes)
        (select("purge", "Permanent deletion", purge, &[("no", "Not allowed: volumes stay in the trash for a day"), ("yes", "Allowed")]))
    };
    let command = Command::new(if is_new { "tenant create" } else { "tenant set" })
        .input(&name, "NAME")
        .option("quota", input.text("quota"))
        .option("max-volumes", &count)
        .options("pool", pools.iter().map(String::as_str))
        .option("policy", &policy)
        .flag("no-policy", policy.is_empty() && old.policy.is_some())
        .options("repository", repositories.iter().map(String::as_str))
        .flag("no-repository", repositories.is_empty() && !old.repositories.is_empty())
        .option("may-purge", purge);
    let title = if is_new { "Create a tenant".to_owned() } else { format!("Change tenant {name}") };
    Ok(Plan::new(title, form, command, ACCESS, async move {
        let settings = TenantSettings {
            quota_bytes: input.optional("quota").map(|text| fields::size("quota", &text)).transpose()?,
            max_volumes: Some(labelled("number of volumes", count.parse())?),
            pools: Some(pools),
            policy: Some(policy),
            repositories: Some(repositories),
            may_purge: Some(purge == "yes"),
        };
        match is_new {
            true => cx.client.create_tenant(&CreateTenant { name: name.clone(), adopt: false, settings }).await?,
            false => cx.client.change_tenant(&name, &settings).await?,
        };
        Ok(format!("tenant {name} {}", if is_new { "created; now create a token for it" } else { "changed" }))
    }))
}

async fn delete_tenant(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let tenant = cx.client.show_tenant(name).await?;
    if tenant.volumes > 0 {
        let message = format!("tenant {name} still has {}", counted(tenant.volumes as usize, "volume"));
        return Err(invalid(message, "delete them first, also from the trash"));
    }
    let plan = Plan::new(
        format!("Delete tenant {name}"),
        html! {},
        Command::new("tenant delete").argument(name),
        ACCESS,
        async move {
            cx.client.delete_tenant(name).await?;
            Ok(format!("tenant {name} deleted"))
        },
    );
    Ok(plan.losing(name, "Its settings and its tokens. Its backups stay.".to_owned()))
}
