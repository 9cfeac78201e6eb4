//! Options of volumes and pools, and the settings of the cluster.

use super::plan::{Action, Command, Outcome, Plan, Planned};
use crate::context::Context;
use crate::fields::{invalid, labelled};
use crate::view::form::Input;
use crate::view::layout::Section;
use crate::view::words;
use maud::html;
use std::collections::BTreeMap;
use xsan_api::FinalizeUpgrade;
use xsan_api::{OptionInfo, Role, RotateKey, SetReservable};

pub(crate) const OF_VOLUME: Action =
    Action::new("set-volume-options", "Change settings", Role::Operator, Section::Volumes, |cx| {
        Box::pin(options(cx, "volume", "volume"))
    });
pub(crate) const OF_POOL: Action =
    Action::new("set-pool-options", "Change settings", Role::Admin, Section::Pools, |cx| {
        Box::pin(options(cx, "pool", "of-pool"))
    });
pub(crate) const RESERVABLE: Action =
    Action::new("set-reservable", "Set reservable IOPS", Role::Admin, Section::Settings, |cx| Box::pin(reservable(cx)));
pub(crate) const ROTATE_KEY: Action =
    Action::new("rotate-key", "Rotate key", Role::Admin, Section::Settings, |cx| Box::pin(rotate_key(cx)));
pub(crate) const HOLD: Action =
    Action::new("hold-upgrade", "Hold the feature version", Role::Admin, Section::Settings, |cx| {
        Box::pin(upgrade(cx, "hold"))
    });
pub(crate) const FINALIZE: Action =
    Action::new("finalize-upgrade", "Finalize the upgrade", Role::Admin, Section::Settings, |cx| {
        Box::pin(upgrade(cx, "finalize"))
    });
pub(crate) const SUPPORT_BUNDLE: Action =
    Action::new("support-bundle", "Download support bundle", Role::Admin, Section::Settings, |cx| {
        Box::pin(support_bundle(cx))
    });

const SETTINGS: &str = "/settings";

async fn options<'a>(cx: &'a Context, scope: &'static str, field: &str) -> Planned<'a> {
    let (input, name) = (&cx.fields, cx.fields.name(field)?);
    let options = cx.client.list_options(scope, &name).await?;
    // Only what the user has edited is sent, so that a change by somebody else stays.
    let shown = |option: &OptionInfo| input.or(&format!("was-{}", option.name), &option.value).to_owned();
    let edited = options
        .iter()
        .filter_map(|it| Some((it.name.clone(), input.optional(&it.name).filter(|new| *new != shown(it))?)));
    let changes: BTreeMap<String, String> = edited.collect();
    let form = html! {
        div.columns { @for option in &options {
            @let hint = format!("{} Values: {}.", option.description, option.values).replace('`', "");
            input type="hidden" name={ "was-" (option.name) } value=(shown(option));
            (Input::required(&option.name, &words::capitalized(&option.name.replace('-', " ")), &hint).or(&option.value).render(input))
        } }
    };
    let command = Command::new("option set").argument(scope).argument(&name);
    let command =
        changes.iter().fold(command, |command, (option, value)| command.argument(&format!("{option}={value}")));
    let encrypts =
        changes.contains_key("encrypt") && options.iter().any(|it| it.name == "encrypt" && it.number != Some(1));
    let (title, message) =
        (format!("Settings of {scope} {name}"), format!("the settings of {scope} {name} are changed"));
    let object = name.clone();
    let plan = Plan::new(title, form, command, route!("/{}s/{}", scope, name), async move {
        if changes.is_empty() {
            return Err(invalid("no setting was changed", "edit at least one value"));
        }
        cx.client
            .set_options(scope, &object, &changes.into_iter().map(|(option, text)| (option, text.into())).collect())
            .await?;
        Ok(message)
    });
    let text = "Access without the cluster key. The encryption of a volume cannot be turned off again.";
    Ok(if encrypts { plan.losing(&name, text.to_owned()) } else { plan })
}

async fn reservable(cx: &Context) -> Planned<'_> {
    let (text, hint) = (cx.fields.text("iops"), "What the cluster sustains for all volumes together, for example 50k.");
    let form = Input::required("iops", "IOPS", hint).render(&cx.fields);
    Ok(Plan::new(
        "Set the reservable IOPS",
        form,
        Command::new("policy reservable").input(text, "IOPS"),
        SETTINGS,
        async move {
            let iops = labelled("IOPS", xsan_types::parse_count(text))?;
            cx.client.set_reservable(&SetReservable { iops }).await?;
            Ok(format!("policies can reserve {iops} IOPS"))
        },
    ))
}

async fn rotate_key(cx: &Context) -> Planned<'_> {
    if let Some(node) = cx.status.nodes.iter().find(|node| !node.answers) {
        return Err(invalid(format!("node {} is offline", node.name), "a rotation needs all hosts"));
    }
    let form = html! { p { (words::prose("First add a key to the key file with `xsan key generate FILE`, and copy the file to all hosts. Its last key becomes the cluster key. No data is rewritten.")) } };
    Ok(Plan::new("Rotate the cluster key", form, Command::new("key rotate"), SETTINGS, async move {
        let rotation = cx.client.rotate_key(&RotateKey { key_id: None }).await?;
        Ok(match (rotation.retiring.is_empty(), rotation.retired.is_empty()) {
            (true, true) => format!("key {} already was the cluster key; nothing was changed", rotation.current),
            (true, false) => format!(
                "the cluster key is {}; you can remove {} from the key files",
                rotation.current,
                rotation.retired.join(", ")
            ),
            (false, _) => format!(
                "keep key {}, and repeat the rotation: {}",
                rotation.retiring.join(", "),
                rotation.waits_for.join("; ")
            ),
        })
    }))
}

async fn upgrade<'a>(cx: &'a Context, verb: &'static str) -> Planned<'a> {
    let is_hold = verb == "hold";
    let form = html! { @if is_hold { p { "Do this before you upgrade the first host. Hosts can be downgraded until you finalize the upgrade, and new features wait until then." } } };
    let plan = Plan::new(
        if is_hold { "Hold the feature version" } else { "Finalize the upgrade" },
        form,
        Command::new("cluster upgrade").argument(verb),
        SETTINGS,
        async move {
            if is_hold { cx.client.hold_upgrade() } else { cx.client.finalize_upgrade(&FinalizeUpgrade::default()) }
                .await?;
            Ok(format!("the feature version is {}held", if is_hold { "" } else { "no longer " }))
        },
    );
    Ok(if is_hold { plan } else { plan.losing(verb, "The possibility to downgrade a host.".to_owned()) })
}

async fn support_bundle(cx: &Context) -> Planned<'_> {
    Ok(Plan {
        title: "Download a support bundle".to_owned(),
        form: html! {
            p { "It has the status of the cluster, and the settings and logs of " (cx.node.as_deref().unwrap_or("this host")) ". Collecting them takes up to 20 s." }
            p.muted { "It contains names and addresses, but no keys, tokens or data of guests. Review it before you publish it." }
        },
        loss: None,
        command: Command::new("support-bundle"),
        back: SETTINGS.to_owned(),
        run: Box::pin(async move {
            Ok(Outcome::File { name: "xsan-support.tar.gz", bytes: cx.client.support_bundle().bytes().await? })
        }),
    })
}
