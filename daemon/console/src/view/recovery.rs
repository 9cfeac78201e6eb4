//! The plan or the progress of a failover, a handover or a drill.

use super::widgets::{Tone, badge, empty, table};
use super::words;
use crate::context::Context;
use maud::{Markup, html};
use xsan_api::{JobInfo, RecoveryInfo, RecoveryItem, RecoveryStage};

pub(crate) fn page_of(job: &JobInfo) -> String {
    route!("/sites/recoveries/{}", job.id)
}

fn tone(item: &RecoveryItem) -> Tone {
    match item.stage {
        RecoveryStage::Failed => Tone::Bad,
        _ if item.waits_for.is_some() => Tone::Warning,
        RecoveryStage::Planned => Tone::Neutral,
        stage if stage.has_ended() => Tone::Good,
        _ => Tone::Busy,
    }
}

pub(crate) fn items(cx: &Context, recovery: &RecoveryInfo) -> Markup {
    if recovery.items.is_empty() {
        return empty("Nothing to do", &format!("This site has no group or guest for a {}.", recovery.kind));
    }
    let rows = html! {
        @for item in &recovery.items { tr data-key=(item.source) {
            th scope="row" { @if let Some(guest) = &item.guest { (guest) p.muted.small { (item.source) } } @else { (item.source) } }
            td { (item.order) }
            td.nowrap { @match item.data_millis { Some(millis) => (words::relative(millis, cx.now_millis)), None => "-" } }
            td { (item.node.as_deref().unwrap_or("-")) }
            td { (badge((tone(item), words::capitalized(&item.state_in_text())))) p.muted.small { (words::prose(&item.remarks())) } }
        } }
    };
    html! { div #items { (table("Guests and groups", &["Guest", "Order", "Data of", "Host", "State"].map(|it| (it, "")), rows)) } }
}
