//! Decides which messages a target is due (docs/design/notifications.md#when-a-message-is-due).

use crate::message::{Change, Description};
use crate::records::{Entry, Open, Sent, Sign};
use crate::watch::{Finding, Watch};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::health::OUTAGE;

const REMIND_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The rules for one target on one host.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    pub delay: Duration,
    pub errors_only: bool,
    /// Without a quorum: how long this host leaves a message to others.
    pub stagger: Option<Duration>,
    pub now_millis: u64,
}

/// A change of what a target knows of one incident.
pub(crate) struct Step {
    pub key: String,
    /// `None`: only the record changes.
    pub message: Option<(Change, Description)>,
    pub entry: Entry,
}

/// The steps that bring `sent` up to date.
pub(crate) fn steps(watch: &Watch, sent: &Sent, rules: Rules) -> Vec<Step> {
    let keys: BTreeSet<&String> = watch.findings.keys().chain(sent.0.keys()).collect();
    let keys = keys.into_iter().filter(|key| rules.stagger.is_none() || *key == OUTAGE);
    keys.filter_map(|key| step(watch, key, &sent.0.get(key).cloned().unwrap_or_default(), rules)).collect()
}

fn step(watch: &Watch, key: &str, last: &Entry, rules: Rules) -> Option<Step> {
    let (stagger, now_millis) = (rules.stagger.unwrap_or_default(), rules.now_millis);
    let (delay, finding) = (rules.delay + stagger, watch.findings.get(key));
    let has_ended = |sign| watch.is_absent_for(key, sign, delay);
    let next = |message: Option<(Change, Description)>, open| {
        let sent_millis = if message.is_some() { now_millis } else { last.sent_millis };
        Some(Step { key: key.to_owned(), message, entry: Entry { number: last.number + 1, sent_millis, open } })
    };
    if let Some(open) = &last.open
        && has_ended(rules.errors_only.then(Sign::error))
    {
        let lasted = now_millis.saturating_sub(open.since_millis) / 1000;
        return next(
            Some((Change::Resolved, Description::ended(&open.title, lasted, finding.map(|it| &it.description)))),
            None,
        );
    }
    let Finding { description, signs, has_causes } = finding?;
    let counting = || signs.iter().filter(|(_, age)| **age >= delay).map(|(sign, _)| *sign);
    let is_wanted = counting().any(|sign| !rules.errors_only || sign == Sign::error());
    let Some(open) = &last.open else {
        let open =
            Open { title: description.title.clone(), since_millis: now_millis, signs: signs.keys().copied().collect() };
        return next(Some((Change::Began, description.clone())), Some(open)).filter(|_| is_wanted);
    };
    let (ended, mut known): (BTreeSet<Sign>, BTreeSet<Sign>) =
        open.signs.iter().partition(|sign| has_ended(Some(**sign)));
    let has_waited = Duration::from_millis(now_millis.abs_diff(last.sent_millis)) >= REMIND_AFTER + stagger;
    // Causes that were too many to list are no new ones.
    let is_new = |sign| match sign {
        _ if known.contains(&sign) || sign == Sign::aftermath() => false,
        _ => sign == Sign::error() || sign == Sign::stall() || !open.signs.contains(&Sign::many()),
    };
    let has_recovered = ended.contains(&Sign::error()) || ended.contains(&Sign::stall());
    let change = if is_wanted && counting().any(is_new) {
        Change::Worsened
    } else if has_recovered || !ended.is_empty() && *has_causes && (is_wanted || !rules.errors_only) {
        Change::Improved
    } else if is_wanted && has_waited {
        Change::Reminder
    } else {
        // A cause that returns is reported again.
        return next(None, Some(Open { signs: known, ..open.clone() })).filter(|_| !ended.is_empty());
    };
    // The message describes the signs that do not count yet too.
    known.extend(signs.keys());
    let title = if change == Change::Worsened { &description.title } else { &open.title };
    let open = Open { title: title.clone(), since_millis: open.since_millis, signs: known };
    next(Some((change, description.clone())), Some(open))
}
