//! NBD clients, API tokens and tenants.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields::{self, invalid, labelled};
use crate::view::widgets::command;
use maud::html;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use xsan_api::client::{ClientError, escape};
use xsan_api::text::counted;
use xsan_api::values::{seconds, size};
use xsan_api::{
    CreateApiToken, CreateClient, CreateTenant, DefaultAccess, PageQuery, RepositoryInfo, RotateClient, TenantInfo,
    TenantSettings,
};

actions! {
    Access {
        CREATE_CLIENT = "create-client", "Create client", create_client => issue(true);
        ROTATE_CLIENT = "rotate-client", "Issue certificate", rotate_client => issue(false);
        RETIRE_CLIENT = "retire-client", "Retire old certificates", retire_certificates => retire_client();
        REVOKE_CLIENT = "revoke-client", "Revoke client", revoke_client => revoke_client();
        DELETE_CLIENT = "delete-client", "Delete client", delete_client => delete_client();
        CREATE_TOKEN = "create-token", "Create token", create_api_token => create_token();
        REVOKE_TOKEN = "revoke-token", "Revoke token", revoke_api_token => revoke_token();
        CREATE_TENANT = "create-tenant", "Create tenant", create_tenant => create_tenant();
        CHANGE_TENANT = "change-tenant", "Change tenant", change_tenant => change_tenant();
        DELETE_TENANT = "delete-tenant", "Delete tenant", delete_tenant => delete_tenant();
    }
}

async fn issue(cx: &Context, is_new: bool) -> Planned<'_> {
    let id = cx.fields.text("id");
    let mut form = match is_new {
        true => Form::new(cx, "Create an NBD client", "client create"),
        false => Form::new(cx, format!("Issue a certificate for {id}"), "client rotate").of(id),
    };
    let name = if is_new { form.required(NAME) } else { id.to_owned() };
    form.note("This host generates the private key, offers it once for download, and does not store it.");
    form.runs(async move {
        let (name, key) = (fields::name(&name)?, labelled("key", KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256))?);
        let public_key = key.public_key_pem();
        let issued = match is_new {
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
    })
}

async fn retire_client(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Retire the old certificates of client {name}"), "client retire").of(name);
    form.loses(name, "All its certificates but the newest. Guests that use them lose their disks at once.");
    let done = format!("client {name}: all its certificates but the newest are no longer valid");
    form.sends(cx.client.retire_certificates(name), done)
}

async fn revoke_client(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Revoke the certificates of client {name}"), "client revoke").of(name);
    form.loses(name, "All its certificates. Guests that use them lose their disks at once.");
    form.sends(cx.client.revoke_client(name), format!("client {name}: all its certificates are no longer valid"))
}

async fn delete_client(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Delete client {name}"), "client delete").of(name);
    form.loses(name, "Its grants and its certificates. Guests that use them lose their disks at once.");
    let done = format!("client {name}: its grants and its certificates are no longer valid");
    form.sends(cx.client.delete_client(name), done)
}

async fn create_token(cx: &Context) -> Planned<'_> {
    let tenants = Vec::from_iter(cx.client.list_tenants().await?.into_iter().map(|tenant| tenant.name));
    let roles = [
        ("viewer", "Viewer: reads the status"),
        ("operator", "Operator: also manages volumes"),
        ("admin", "Admin: equals root on every host"),
    ];
    let mut form = Form::new(cx, "Create an API token", "api-token create");
    let name = form.required(input("name", "Name", "Its user or program, as the audit log shows it.").argument());
    let role = form.select("role", "Role", "viewer", &roles);
    form.option("role", [&role]);
    let time = form.required(input("time", "Valid for", "At most 1825d.").or("30d").option("for"));
    // A tenant that was chosen is never dropped, because the token would then apply to all volumes.
    let tenant = match cx.fields.is_set("tenant") || !tenants.is_empty() && role != "admin" {
        true => form.any_name("tenant", "Tenant", None, "None: all volumes", &tenants),
        false => None,
    };
    form.runs(async move {
        let (role, seconds) = (labelled("Role", role.parse())?, labelled("Valid for", seconds(&time))?.into());
        let request = CreateApiToken { name: fields::name(&name)?, role, seconds, tenant };
        let created = cx.client.create_api_token(&request).await?;
        let body = html! { p { "Copy it now. It cannot be shown again." } (command(&created.token)) };
        Ok(Outcome::Page { title: format!("API token {name}"), body })
    })
}

async fn revoke_token(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Revoke API token {name}"), "api-token revoke").of(name);
    let own = if cx.caller.token.as_deref() == Some(name) { " This is your own token." } else { "" };
    form.loses(name, format!("Its programs and its console sessions stop working.{own}"));
    form.sends(cx.client.revoke_api_token(name), format!("API token {name} revoked"))
}

async fn create_tenant(cx: &Context) -> Planned<'_> {
    if cx.client.list_access().query(&PageQuery::first()).await?.default == DefaultAccess::Allow {
        let message = "the clients of a tenant could open every volume that has no grants";
        return Err(invalid(message, "set the default access to deny first"));
    }
    let mut form = Form::new(cx, "Create a tenant", "tenant create");
    let hint = "Up to 20 lowercase letters, digits and hyphens. It owns the volumes named NAME_….";
    let name = form.required(input("name", "Name", hint).argument());
    form.required(input("quota", "Quota", "The sum of the sizes of its volumes and snapshots, for example 2TiB."));
    let pools = cx.pool_names().into_iter().take(1).collect();
    let defaults = TenantInfo { max_volumes: 100, pools, ..TenantInfo::default() };
    let settings = ask_limits(cx, &mut form, &defaults, cx.client.list_repositories().await?);
    form.runs(async move {
        cx.client.create_tenant(&CreateTenant { name: name.clone(), adopt: false, settings: settings? }).await?;
        Ok(format!("tenant {name} created; now create a token for it"))
    })
}

async fn change_tenant(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let old = cx.client.show_tenant(name).await?;
    let mut form = Form::new(cx, format!("Change tenant {name}"), "tenant set").of(name);
    form.optional(input("quota", "New quota", &format!("It is {} now.", xsan_types::format_bytes(old.quota_bytes))));
    let settings = ask_limits(cx, &mut form, &old, cx.client.list_repositories().await?);
    form.runs(async move {
        cx.client.change_tenant(name, &settings?).await?;
        Ok(format!("tenant {name} changed"))
    })
}

/// Adds the controls that follow the quota, and returns all settings.
fn ask_limits(
    cx: &Context,
    form: &mut Form<'_>,
    old: &TenantInfo,
    repositories: Vec<RepositoryInfo>,
) -> Result<TenantSettings, ClientError> {
    let field = input("max-volumes", "Most volumes", "Those in the trash count too.");
    let count = form.required(field.or(&old.max_volumes.to_string()));
    let pools = form.checkboxes("pool", "Pools", &cx.pool_names(), &old.pools);
    let label = "Policy of its new volumes";
    let policy = form.any_name("policy", label, old.policy.as_deref(), "The pool's policy", &cx.policy_names());
    form.flag("no-policy", policy.is_none() && old.policy.is_some());
    let names = Vec::from_iter(repositories.into_iter().map(|it| it.name));
    let repositories = form.checkboxes("repository", "Backup repositories", &names, &old.repositories);
    form.flag("no-repository", repositories.is_empty() && !old.repositories.is_empty());
    let answers = [("no", "Not allowed: volumes stay in the trash for a day"), ("yes", "Allowed")];
    let purge = form.select("purge", "Permanent deletion", if old.may_purge { "yes" } else { "no" }, &answers);
    form.option("may-purge", [&purge]);
    Ok(TenantSettings {
        quota_bytes: labelled("Quota", cx.fields.optional("quota").as_deref().map(size).transpose())?,
        max_volumes: Some(labelled("Most volumes", count.parse())?),
        pools: Some(pools),
        policy: Some(policy.unwrap_or_default()),
        repositories: Some(repositories),
        may_purge: Some(purge == "yes"),
    })
}

async fn delete_tenant(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let tenant = cx.client.show_tenant(name).await?;
    if tenant.volumes > 0 {
        let message = format!("tenant {name} still has {}", counted(tenant.volumes, "volume"));
        return Err(invalid(message, "delete them first, also from the trash"));
    }
    let mut form = Form::new(cx, format!("Delete tenant {name}"), "tenant delete").of(name);
    form.loses(name, "Its settings and its tokens. Its backups stay.");
    form.sends(cx.client.delete_tenant(name), format!("tenant {name} deleted"))
}
