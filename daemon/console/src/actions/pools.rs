//! Pools and policies.

use super::form::{Form, NAME, input, option_texts};
use super::plan::{Planned, actions};
use crate::context::Context;
use crate::fields::{self, invalid, labelled};
use crate::view::widgets::{Tone, badge, table};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::client::ClientError;
use xsan_api::option_table::{Definition, Kind, Scope};
use xsan_api::text::counted;
use xsan_api::{
    ApiError, ChangePolicy, CreatePolicy, CreatePool, NO_TERM, PolicyInfo, PolicyTerms, Schemes, SchemesQuery,
    SetOptions, SetPolicy, parse_option,
};
use xsan_types::{ErrorKind, Scheme};

actions! {
    Pools {
        CREATE = "create-pool", "Create pool", create_pool => create();
        SET_POLICY = "set-pool-policy", "Set policy", set_pool_policy => set_policy();
        DELETE = "delete-pool", "Delete pool", delete_pool => delete();
        CREATE_POLICY = "create-policy", "Create policy", create_policy => create_policy();
        CHANGE_POLICY = "change-policy", "Change policy", change_policy => change_policy();
        DELETE_POLICY = "delete-policy", "Delete policy", delete_policy => delete_policy();
    }
}

async fn create(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Create a pool", "pool create");
    let name = form.optional(input("name", "Name", "The default is derived from the scheme.").argument());
    let domains = [("", "Default"), ("node", "Node"), ("host", "Host"), ("rack", "Rack"), ("zone", "Zone")];
    let domain = Some(form.select("domain", "Failure domain", "", &domains)).filter(|domain| !domain.is_empty());
    form.option("failure-domain", &domain);
    let failure_domain = labelled("Failure domain", domain.map(|text| text.parse()).transpose())?;
    let classes: Vec<String> = cx.status.classes.iter().flatten().map(|class| class.name.clone()).collect();
    let (mut class, mut journal_class) = (None, None);
    if classes.len() > 1 {
        class = form.any_name("class", "Disk class", None, "All disks", &classes);
        journal_class = form.any_name("journal-class", "Class for journals and the index", None, "The same", &classes);
    }
    let schemes = cx.client.compare_schemes().query(&SchemesQuery { failure_domain, class: class.clone() }).await?;
    let scheme = match cx.fields.optional("scheme") {
        Some(text) => Some(labelled("scheme", text.parse::<Scheme>())?),
        None => schemes.schemes.iter().find(|one| one.recommended).map(|one| one.scheme),
    };
    form.show(comparison(cx, &schemes, scheme));
    match scheme {
        Some(scheme) if scheme.is_replica() => form.option("replicas", [scheme.width().to_string()]),
        Some(scheme) => form.option("ec", [format!("{}+{}", scheme.k(), scheme.tolerates())]),
        None => form.option("ec", ["K+M"]),
    }
    let label = "Reserve the space that a rebuild needs. Guests can then use less.";
    let rebuild_reserve = form.checkbox("rebuild-reserve", label);
    let encrypt = form.checkbox("encrypt", "Encrypt all its volumes. Every host needs the cluster key.");
    form.runs(async move {
        let scheme = scheme.ok_or_else(|| invalid("no scheme is selected", "select a scheme"))?;
        let plain = CreatePool::new(name, scheme, failure_domain);
        let request = CreatePool { encrypt, rebuild_reserve, class, journal_class, ..plain };
        Ok(format!("pool {} created", cx.client.create_pool(&request).await?.name))
    })
}

fn comparison(cx: &Context, schemes: &Schemes, chosen: Option<Scheme>) -> Markup {
    let votes = |role: xsan_api::MetadataRole| role != xsan_api::MetadataRole::Learner;
    let voters = cx.status.nodes.iter().filter(|node| node.metadata.is_some_and(votes)).count();
    let of_quorum = voters.checked_sub(1).map(|others| others / 2);
    let rows = html! {
        @for one in &schemes.schemes {
            @let value = one.scheme.to_string();
            // Another failure domain replaces the rows, so that the selection matches the command.
            tr data-key={ (schemes.failure_domain.to_string()) (value) } class=[one.refusal.as_ref().map(|_| "muted")] {
                td {
                    label.check {
                        input type="radio" name="scheme" value=(value) checked[chosen == Some(one.scheme)] disabled[one.refusal.is_some()];
                        span.nowrap { (words::scheme(one.scheme)) }
                    }
                }
                td.nowrap { @if one.tolerates == 0 { "no failure" } @else { (counted(one.tolerates, schemes.failure_domain)) } }
                td.number { @if one.refusal.is_some() { "–" } @else { (words::bytes(one.usable_bytes)) } }
                td.number.wide { (format!("{:.2}×", one.overhead)) }
                td {
                    @if one.refusal.is_some() { "Needs " (counted(one.scheme.width(), schemes.failure_domain)) }
                    @else if one.tolerates == 0 { (badge((Tone::Warning, "No redundancy"))) }
                    @else {
                        @if one.recommended { (badge((Tone::Good, "Recommended"))) " " }
                        @if let Some(most) = of_quorum.filter(|most| *most < one.tolerates) { p.muted { "Guests can stop after more than " (counted(most, "host failure")) " (quorum)" } }
                        @if !one.can_rebuild { span.muted { "No spare " (schemes.failure_domain.to_string()) " to rebuild on" } }
                    }
                }
            }
        }
    };
    let columns =
        [("Scheme", ""), ("Data survives", ""), ("Usable", "number"), ("Raw per byte", "number wide"), ("Notes", "")];
    html! {
        fieldset #schemes {
            legend { "Redundancy on " (counted(schemes.domains, schemes.failure_domain)) }
            (table("Schemes", &columns, rows))
        }
    }
}

async fn set_policy(cx: &Context) -> Planned<'_> {
    let pool = cx.status.pool(cx.fields.text("of-pool"))?;
    let name = &pool.name;
    let mut form = Form::new(cx, format!("Set the default policy of {name}"), "pool set").of(name);
    let policy = form.any_name("policy", "Policy", pool.policy.as_deref(), "None", &cx.policy_names());
    form.flag("no-policy", policy.is_none());
    form.note("It applies to the pool's volumes that have no policy of their own.");
    let call = cx.client.set_pool_policy(name, &SetPolicy { policy, allow_less_redundancy: false });
    form.sends(call, format!("the default policy of pool {name} is set"))
}

async fn delete(cx: &Context) -> Planned<'_> {
    let name = &cx.status.pool(cx.fields.text("of-pool"))?.name;
    let mut form = Form::new(cx, format!("Delete pool {name}"), "pool delete").of(name);
    form.loses(name, format!("The settings of pool {name}. A pool that has volumes cannot be deleted."));
    form.sends(cx.client.delete_pool(name), format!("pool {name} deleted"))
}

/// Adds a control for each option of policies. An empty one, which has the text `unset`, sends nothing.
fn ask_terms(cx: &Context, form: &mut Form<'_>, unset: &str) -> Result<PolicyTerms, ClientError> {
    let ask = |form: &mut Form<'_>, option: &Definition| {
        let (name, (label, hint)) = (option.name, option_texts(option.name, option.description, &option.syntax()));
        let mut choose = |mut words: Vec<String>| {
            words.push(NO_TERM.to_owned());
            form.any_name(name, &label, None, unset, &words)
        };
        let text = match option.kind {
            Kind::Choice(words) => choose(words.iter().map(ToString::to_string).collect()),
            Kind::Pool => choose(cx.pool_names()),
            Kind::Flag => {
                let state = form.select(name, &label, "", &[("", unset), ("on", "On"), ("off", "Off")]);
                form.flag(name, state == "on");
                form.flag(&format!("no-{name}"), state == "off");
                return (!state.is_empty()).then(|| Ok((name.to_owned(), (state == "on").into())));
            }
            _ => form.optional(input(name, &label, &hint)),
        };
        Some(labelled(&label, parse_option(option, &text?)).map(|value| (name.to_owned(), value)))
    };
    let given = form.columns(|form| Vec::from_iter(Scope::Policy.options().filter_map(|option| ask(form, option))));
    form.note("Volumes stay encrypted if you turn encryption off.");
    if given.is_empty() {
        return Err(invalid("no setting was given", "fill in at least one setting"));
    }
    Ok(PolicyTerms::from(&given.into_iter().collect::<Result<SetOptions, _>>()?))
}

async fn create_policy(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Create a policy", "policy create");
    let (name, terms) = (form.required(NAME), ask_terms(cx, &mut form, "Not set"));
    form.runs(async move {
        cx.client.create_policy(&CreatePolicy { name: fields::name(&name)?, terms: terms? }).await?;
        Ok(format!("policy {name} created; it takes effect when you assign it to a volume or pool"))
    })
}

fn selected(cx: &Context) -> Result<&PolicyInfo, ApiError> {
    let name = cx.fields.text("of-policy");
    let missing = || ApiError::new(ErrorKind::NotFound, format!("policy {name:?} does not exist"), "");
    cx.policies.iter().find(|policy| policy.name == name).ok_or_else(missing)
}

async fn change_policy(cx: &Context) -> Planned<'_> {
    let PolicyInfo { name, terms, volumes, .. } = selected(cx)?;
    let volumes = counted(volumes.len(), "volume");
    let mut form = Form::new(cx, format!("Change policy {name}"), "policy set").of(name);
    form.text(&format!("Current settings: {terms}. A change applies immediately to {volumes}."));
    form.note(&format!("An empty field keeps a setting, and `{NO_TERM}` removes it."));
    let (terms, allow_less_redundancy) = (ask_terms(cx, &mut form, "Unchanged"), form.less_redundancy());
    form.runs(async move {
        cx.client.change_policy(name, &ChangePolicy { terms: terms?, allow_less_redundancy }).await?;
        Ok(format!("policy {name} changed"))
    })
}

async fn delete_policy(cx: &Context) -> Planned<'_> {
    let PolicyInfo { name, terms, .. } = selected(cx)?;
    let mut form = Form::new(cx, format!("Delete policy {name}"), "policy delete").of(name);
    form.loses(name, format!("The settings of policy {name}: {terms}. A policy that is in use cannot be deleted."));
    form.sends(cx.client.delete_policy(name), format!("policy {name} deleted"))
}
