//! Pools and policies.

use super::plan::{Action, Command, Loss, Plan, Planned, done};
use super::volumes::NAME_HINT;
use crate::context::Context;
use crate::fields::{self, labelled};
use crate::view::form::{Input, checkbox, select, select_name};
use crate::view::layout::Section;
use crate::view::widgets::{Tone, badge, table};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::SchemesQuery;
use xsan_api::client::ClientError;
use xsan_api::text::counted;
use xsan_api::{
    ApiError, ChangePolicy, CreatePolicy, CreatePool, NO_TERM, PolicyInfo, PolicyTerms, Role, Schemes, SetPolicy,
};
use xsan_types::{ErrorKind, Scheme, parse_count, parse_rate};

pub(crate) const CREATE: Action = Action {
    name: "create-pool",
    label: "Create pool",
    role: Role::Admin,
    section: Section::Pools,
    plan: |cx| Box::pin(create(cx)),
};
pub(crate) const SET_POLICY: Action =
    Action { name: "set-pool-policy", label: "Set policy", plan: |cx| Box::pin(set_policy(cx)), ..CREATE };
pub(crate) const DELETE: Action =
    Action { name: "delete-pool", label: "Delete pool", plan: |cx| Box::pin(delete(cx)), ..CREATE };
pub(crate) const CREATE_POLICY: Action =
    Action { name: "create-policy", label: "Create policy", plan: |cx| Box::pin(create_policy(cx)), ..CREATE };
pub(crate) const CHANGE_POLICY: Action =
    Action { name: "change-policy", label: "Change policy", plan: |cx| Box::pin(change_policy(cx)), ..CREATE };
pub(crate) const DELETE_POLICY: Action =
    Action { name: "delete-policy", label: "Delete policy", plan: |cx| Box::pin(delete_policy(cx)), ..CREATE };

const POOLS: &str = "/pools";

async fn create(cx: &Context) -> Planned<'_> {
    let (input, domain) = (&cx.fields, cx.fields.text("domain"));
    let (class, journal_class) = (input.text("class"), input.text("journal-class"));
    let classes: Vec<String> = cx.status.classes.iter().flatten().map(|class| class.name.clone()).collect();
    let failure_domain =
        input.optional("domain").map(|text| fields::labelled("failure domain", text.parse())).transpose()?;
    let schemes =
        cx.client.compare_schemes().query(&SchemesQuery { failure_domain, class: input.optional("class") }).await?;
    let recommended = schemes.schemes.iter().find(|one| one.recommended).map(|one| one.scheme);
    let scheme = match input.optional("scheme") {
        Some(text) => Some(labelled("scheme", text.parse::<Scheme>())?),
        None => recommended,
    };
    let command = Command::new("pool create");
    let command = if input.is_set("name") { command.argument(input.text("name")) } else { command };
    let command = match scheme {
        Some(scheme) if scheme.is_replica() => command.option("replicas", &scheme.width().to_string()),
        Some(scheme) => command.option("ec", &format!("{}+{}", scheme.k(), scheme.tolerates())),
        None => command.option("ec", "K+M"),
    };
    let domains = [("", "Default"), ("node", "Node"), ("host", "Host"), ("rack", "Rack"), ("zone", "Zone")];
    let failure_domain = schemes.failure_domain;
    Ok(Plan {
        title: "Create a pool".to_owned(),
        form: html! {
            (Input::optional("name", "Name", "The default is derived from the scheme.").render(input))
            (select("domain", "Failure domain", domain, &domains))
            @if classes.len() > 1 {
                (select_name("class", "Disk class", class, "All disks", &classes))
                (select_name("journal-class", "Class for journals and the index", journal_class, "The same", &classes))
            }
            (comparison(cx, &schemes, scheme))
            (checkbox(input, "reserve", "Reserve the space that a rebuild needs. Guests can then use less."))
            (checkbox(input, "encrypt", "Encrypt all its volumes. Every host needs the cluster key."))
        },
        loss: None,
        command: command
            .option("failure-domain", domain)
            .option("class", class)
            .option("journal-class", journal_class)
            .flag("rebuild-reserve", input.is_set("reserve"))
            .flag("encrypt", input.is_set("encrypt")),
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            let scheme = scheme.ok_or_else(|| fields::invalid("no scheme is selected", "select a scheme"))?;
            let request =
                CreatePool::new(input.optional("name"), scheme, (!domain.is_empty()).then_some(failure_domain));
            let request = CreatePool {
                encrypt: input.is_set("encrypt"),
                rebuild_reserve: input.is_set("reserve"),
                class: input.optional("class"),
                journal_class: input.optional("journal-class"),
                ..request
            };
            let created = cx.client.create_pool(&request).await?;
            done(format!("pool {} created", created.name), POOLS)
        }),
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
    let (name, policy) = (&pool.name, cx.fields.or("policy", pool.policy.as_deref().unwrap_or_default()));
    Ok(Plan {
        title: format!("Set the default policy of {name}"),
        form: html! {
            (select_name("policy", "Policy", policy, "None", &cx.policy_names()))
            p.muted { "It applies to the pool's volumes that have no policy of their own." }
        },
        loss: None,
        command: Command::new("pool set").argument(name).option("policy", policy).flag("no-policy", policy.is_empty()),
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            let request = SetPolicy {
                policy: Some(policy.to_owned()).filter(|policy| !policy.is_empty()),
                allow_less_redundancy: false,
            };
            cx.client.set_pool_policy(name, &request).await?;
            done(format!("the default policy of pool {name} is set"), POOLS)
        }),
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let name = &cx.status.pool(cx.fields.text("of-pool"))?.name;
    Ok(Plan {
        title: format!("Delete pool {name}"),
        form: html! {},
        loss: Some(Loss::new(name, format!("The settings of pool {name}. A pool that has volumes cannot be deleted."))),
        command: Command::new("pool delete").argument(name),
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            cx.client.delete_pool(name).await?;
            done(format!("pool {name} deleted"), POOLS)
        }),
    })
}

/// The text fields of a policy, named as the options of the command: the label and the hint.
const LIMITS: [(&str, &str, &str); 5] = [
    ("min-iops", "Reserved IOPS", "For each volume, for example 2k."),
    ("max-iops", "IOPS limit", "For each volume, for example 20k."),
    ("max-bandwidth", "Throughput limit", "For each volume, for example 500MB/s."),
    ("burst", "Burst", "How long unused allowance accumulates, for example 60s."),
    ("space-reservation", "Reserved space", "A percentage of each volume's size, from 0 to 400."),
];

/// The settings of a policy that are on or off, with their labels.
const SWITCHES: [(&str, &str); 2] =
    [("compress", "Compression"), ("encrypt", "Encryption (volumes stay encrypted if you turn it off)")];

/// The controls for a policy's settings, and `command` with their options. An empty control sends nothing.
fn terms_form(cx: &Context, unset: &str, command: Command) -> (Markup, Command) {
    let input = &cx.fields;
    let pools = [cx.pool_names(), vec![NO_TERM.to_owned()]].concat();
    let acks = ["replicated", "persisted", NO_TERM].map(str::to_owned);
    let form = html! {
        div.columns {
            @for (name, label, hint) in LIMITS { (Input::optional(name, label, hint).render(input)) }
            (select_name("pool", "Pool", input.text("pool"), unset, &pools))
            (select_name("ack", "Acknowledge writes when", input.text("ack"), unset, &acks))
            @for (name, label) in SWITCHES { (select(name, label, input.text(name), &[("", unset), ("on", "On"), ("off", "Off")])) }
        }
    };
    let options = LIMITS.map(|(name, ..)| name).into_iter().chain(["pool", "ack"]);
    let command = options.fold(command, |command, name| command.option(name, input.text(name)));
    let switch = |command: Command, (name, _): (&str, &str)| {
        command.flag(name, input.text(name) == "on").flag(&format!("no-{name}"), input.text(name) == "off")
    };
    (form, SWITCHES.into_iter().fold(command, switch))
}

fn terms(cx: &Context) -> Result<PolicyTerms, ClientError> {
    let limit = |name: &str, parse: fn(&str) -> Result<u64, ClientError>| match cx.fields.text(name) {
        "" => Ok(None),
        NO_TERM => Ok(Some(0)),
        text => parse(text).map(Some),
    };
    let terms = PolicyTerms {
        min_iops: limit("min-iops", |text| labelled("reserved IOPS", parse_count(text)))?,
        max_iops: limit("max-iops", |text| labelled("IOPS limit", parse_count(text)))?,
        max_bandwidth: limit("max-bandwidth", |text| labelled("throughput limit", parse_rate(text)))?,
        burst_seconds: limit("burst", |text| fields::seconds("burst", text).map(u64::from))?,
        space_reservation_percent: limit("space-reservation", |text| {
            labelled("reserved space", xsan_api::parse_percent(text))
        })?,
        pool: cx.fields.optional("pool"),
        ack: cx.fields.optional("ack"),
        compress: cx.fields.optional("compress").map(|text| text == "on"),
        encrypt: cx.fields.optional("encrypt").map(|text| text == "on"),
    };
    if terms == PolicyTerms::default() {
        return Err(fields::invalid("no setting was given", "fill in at least one setting"));
    }
    Ok(terms)
}

async fn create_policy(cx: &Context) -> Planned<'_> {
    let (form, command) =
        terms_form(cx, "Not set", Command::new("policy create").input(cx.fields.text("name"), "NAME"));
    Ok(Plan {
        title: "Create a policy".to_owned(),
        form: html! { (Input::required("name", "Name", NAME_HINT).render(&cx.fields)) (form) },
        loss: None,
        command,
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            let request = CreatePolicy { name: cx.fields.name("name")?, terms: terms(cx)? };
            cx.client.create_policy(&request).await?;
            done(
                format!("policy {} created; it takes effect when you assign it to a volume or pool", request.name),
                POOLS,
            )
        }),
    })
}

fn selected(cx: &Context) -> Result<&PolicyInfo, ApiError> {
    let name = cx.fields.text("of-policy");
    let missing = || ApiError::new(ErrorKind::NotFound, format!("policy {name:?} does not exist"), "");
    cx.policies.iter().find(|policy| policy.name == name).ok_or_else(missing)
}

async fn change_policy(cx: &Context) -> Planned<'_> {
    let PolicyInfo { name, terms: current, volumes, .. } = selected(cx)?;
    let (form, command) = terms_form(cx, "Unchanged", Command::new("policy set").argument(name));
    let (consent, allow_less_redundancy) = super::less_redundancy(cx);
    Ok(Plan {
        title: format!("Change policy {name}"),
        form: html! {
            p { "Current settings: " (words::terms(current)) ". A change applies immediately to " (counted(volumes.len(), "volume")) "." }
            p.muted { "An empty field keeps a setting, and " code { (NO_TERM) } " removes it." }
            (form) (consent)
        },
        loss: None,
        command: command.flag("allow-less-redundancy", allow_less_redundancy),
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            let request = ChangePolicy { terms: terms(cx)?, allow_less_redundancy };
            cx.client.change_policy(name, &request).await?;
            done(format!("policy {name} changed"), POOLS)
        }),
    })
}

async fn delete_policy(cx: &Context) -> Planned<'_> {
    let PolicyInfo { name, terms, .. } = selected(cx)?;
    let text =
        format!("The settings of policy {name}: {}. A policy that is in use cannot be deleted.", words::terms(terms));
    Ok(Plan {
        title: format!("Delete policy {name}"),
        form: html! {},
        loss: Some(Loss::new(name, text)),
        command: Command::new("policy delete").argument(name),
        back: POOLS.to_owned(),
        run: Box::pin(async move {
            cx.client.delete_policy(name).await?;
            done(format!("policy {name} deleted"), POOLS)
        }),
    })
}
