//! Options of volumes and pools, and the settings of the cluster.

use super::form::{Form, input, option_texts};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields::{self, invalid};
use maud::html;
use xsan_api::values::count;
use xsan_api::{FinalizeUpgrade, OptionInfo, RotateKey, SetOptions, SetReservable};

actions! {
    Volumes {
        OF_VOLUME = "set-volume-options", "Change settings", set_options => options("volume", "volume");
    }
    Pools {
        OF_POOL = "set-pool-options", "Change settings", set_options as Admin => options("pool", "of-pool");
    }
    Settings {
        RESERVABLE = "set-reservable", "Set reservable IOPS", set_reservable => reservable();
        ROTATE_KEY = "rotate-key", "Rotate key", rotate_key => rotate_key();
        HOLD = "hold-upgrade", "Hold the feature version", hold_upgrade => hold();
        FINALIZE = "finalize-upgrade", "Finalize the upgrade", finalize_upgrade => finalize();
        SUPPORT_BUNDLE = "support-bundle", "Download support bundle", support_bundle => support_bundle();
    }
}

async fn options<'a>(cx: &'a Context, scope: &'static str, field: &str) -> Planned<'a> {
    let name = fields::name(cx.fields.text(field))?;
    let (options, mut changes) = (cx.client.list_options(scope, &name).await?, SetOptions::new());
    let mut form = Form::new(cx, format!("Settings of {scope} {name}"), "option set").of(scope).of(&name);
    form.back = Some(route!("/{}s/{}", scope, name));
    form.columns(|form| {
        for OptionInfo { name: option, value, values, description, .. } in &options {
            let (was, (label, hint)) = (format!("was-{option}"), option_texts(option, description, values));
            // Only what the user has edited is sent, so that a change by somebody else stays.
            let shown = cx.fields.or(&was, value);
            form.show(html! { input type="hidden" name=(was) value=(shown); });
            form.required(input(option, &label, &hint).or(value).omitted());
            if let Some(new) = cx.fields.optional(option).filter(|new| new != shown) {
                form.argument(&format!("{option}={new}"));
                changes.insert(option.clone(), new.into());
            }
        }
    });
    if changes.contains_key("encrypt") && options.iter().any(|it| it.name == "encrypt" && it.number != Some(1)) {
        form.loses(&name, "Access without the cluster key. The encryption of a volume cannot be turned off again.");
    }
    form.runs(async move {
        if changes.is_empty() {
            return Err(invalid("no setting was changed", "edit at least one value"));
        }
        cx.client.set_options(scope, &name, &changes).await?;
        Ok(format!("the settings of {scope} {name} are changed"))
    })
}

async fn reservable(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Set the reservable IOPS", "policy reservable");
    let hint = "What the cluster sustains for all volumes together, for example 50k.";
    let iops = form.parsed(input("iops", "IOPS", hint).argument(), count);
    form.runs(async move {
        let iops = iops?;
        cx.client.set_reservable(&SetReservable { iops }).await?;
        Ok(format!("policies can reserve {iops} IOPS"))
    })
}

async fn rotate_key(cx: &Context) -> Planned<'_> {
    if let Some(node) = cx.status.nodes.iter().find(|node| !node.answers) {
        return Err(invalid(format!("node {} is offline", node.name), "a rotation needs all hosts"));
    }
    let mut form = Form::new(cx, "Rotate the cluster key", "key rotate");
    form.text(
        "First add a key to the key file with `xsan key generate FILE`, and copy the file to all hosts. Its last key becomes the \
         cluster key. No data is rewritten.",
    );
    form.runs(async {
        let rotation = cx.client.rotate_key(&RotateKey { key_id: None }).await?;
        let (current, retired, retiring) =
            (rotation.current, rotation.retired.join(", "), rotation.retiring.join(", "));
        Ok(match (retiring.is_empty(), retired.is_empty()) {
            (true, true) => format!("key {current} already was the cluster key; nothing was changed"),
            (true, false) => format!("the cluster key is {current}; you can remove {retired} from the key files"),
            (false, _) => format!("keep key {retiring}, and repeat the rotation: {}", rotation.waits_for.join("; ")),
        })
    })
}

async fn hold(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Hold the feature version", "cluster upgrade hold");
    form.text(
        "Do this before you upgrade the first host. Hosts can be downgraded until you finalize the upgrade, and new features \
         wait until then.",
    );
    form.sends(cx.client.hold_upgrade(), "the feature version is held".to_owned())
}

async fn finalize(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Finalize the upgrade", "cluster upgrade finalize");
    form.loses("finalize", "The possibility to downgrade a host.");
    let call = cx.client.finalize_upgrade(&FinalizeUpgrade::default());
    form.sends(call, "the feature version is no longer held".to_owned())
}

async fn support_bundle(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Download a support bundle", "support-bundle");
    let host = cx.node.as_deref().unwrap_or("this host");
    form.text(&format!(
        "It has the status of the cluster, and the settings and logs of {host}. Collecting them takes up to 20 s."
    ));
    form.note(
        "It contains names and addresses, but no keys, tokens or data of guests. Review it before you publish it.",
    );
    form.runs(async {
        Ok(Outcome::File { name: "xsan-support.tar.gz", bytes: cx.client.support_bundle().bytes().await? })
    })
}
