//! The list of volumes, and the trash.

use crate::actions::{self, volumes};
use crate::context::Context;
use crate::fields::address;
use crate::view::layout::Page;
use crate::view::widgets::{badge, empty, paged, prompt, table, table_with, tabs};
use crate::view::{states, words};
use maud::{Markup, html};
use std::cmp::Ordering;
use xsan_api::VolumeInfo;
use xsan_api::client::ClientError;
use xsan_api::text::{counted, in_words};
use xsan_types::format_bytes;

/// The key in the address, the heading, the classes, and the order that the first click selects.
type Column = (&'static str, &'static str, &'static str, fn(&VolumeInfo, &VolumeInfo) -> Ordering);

/// The labels that a row shows.
const LABELS_MAX: usize = 4;

const COLUMNS: [Column; 9] = [
    ("name", "Name", "", |a, b| a.name.cmp(&b.name)),
    ("state", "State", "", |a, b| states::volume(b).cmp(&states::volume(a))),
    ("size", "Size", "number", |a, b| b.size.cmp(&a.size)),
    ("live", "Live data", "number wide", |a, b| b.live_bytes.cmp(&a.live_bytes)),
    ("snapshots", "Snapshots", "number wider", |a, b| b.snapshots.cmp(&a.snapshots)),
    ("pool", "Pool", "wide", |a, b| a.pool.cmp(&b.pool)),
    ("policy", "Policy", "wider", |a, b| a.policy.cmp(&b.policy)),
    ("encryption", "Encrypted", "wider", |a, b| a.encryption.is_on().cmp(&b.encryption.is_on())),
    ("node", "In use on", "wide", |a, b| (a.clients == 0, &a.node).cmp(&(b.clients == 0, &b.node))),
];

fn frame(cx: &Context, is_trash: bool, tools: Markup, content: Markup) -> Page {
    let views = tabs("Views", &[("Active", "/volumes", !is_trash), ("Trash", "/trash", is_trash)]);
    Page {
        title: if is_trash { "Trash" } else { "Volumes" }.to_owned(),
        tools: volumes::CREATE.primary(cx, &[]),
        body: html! { section #list .card { div.card-head { (views) div.tools { (tools) } } (content) } },
    }
}

pub(super) fn list(cx: &Context) -> Page {
    let (search, node, sort) = (cx.fields.text("q"), cx.fields.text("node"), cx.fields.or("sort", "name"));
    let (needle, key, is_reversed) = (search.to_lowercase(), sort.trim_start_matches('-'), sort.starts_with('-'));
    let is_shown = |volume: &&VolumeInfo| {
        let state = states::volume(volume).1;
        let texts = [
            volume.name.as_str(),
            &volume.pool,
            volume.policy.as_deref().unwrap_or_default(),
            state.as_str(),
            if volume.is_replica { states::REPLICA.1 } else { "" },
        ];
        (node.is_empty() || volume.node.as_deref() == Some(node))
            && texts
                .map(str::to_owned)
                .into_iter()
                .chain(volume.labels.pairs())
                .any(|it| it.to_lowercase().contains(&needle))
    };
    let mut shown: Vec<&VolumeInfo> = cx.status.volumes.iter().filter(is_shown).collect();
    let order = COLUMNS.iter().find(|column| column.0 == key).unwrap_or(&COLUMNS[0]).3;
    shown.sort_by(|a, b| order(a, b).then_with(|| a.name.cmp(&b.name)));
    if is_reversed {
        shown.reverse();
    }
    let (page, pager) =
        paged(&shown, cx.fields.text("page"), "/volumes", &[("q", search), ("node", node), ("sort", sort)]);
    let head = html! {
        @for (name, heading, class, _) in COLUMNS {
            @let is_descending = is_reversed != (class.contains("number") || name == "state");
            @let next = if name == sort { format!("-{name}") } else { name.to_owned() };
            th scope="col" class=(class) aria-sort=[(name == key).then_some(if is_descending { "descending" } else { "ascending" })] {
                a href=(address("/volumes", &[("q", search), ("node", node), ("sort", &next)])) { (heading) }
            }
        }
    };
    let form = html! {
        form.search method="get" action="/volumes" role="search" data-live {
            @if !node.is_empty() { input type="hidden" name="node" value=(node); }
            input type="hidden" name="sort" value=(sort);
            span.muted.nowrap { (counted(shown.len(), "volume")) @if !node.is_empty() { " on " (node) } }
            input type="search" name="q" value=(search) placeholder="Name, label, pool or state" aria-label="Search volumes";
        }
    };
    let content = if cx.status.pools.is_empty() {
        prompt("No volumes yet", "Volumes need a pool.", actions::pools::CREATE.button(cx, &[]))
    } else if cx.status.volumes.is_empty() {
        let text = "A volume is a virtual disk for a guest. To start from a disk image, run `xsan volume import`.";
        prompt("No volumes yet", text, volumes::CREATE.button(cx, &[]))
    } else if shown.is_empty() {
        empty("No volume matches", "The search covers names, labels, pools, policies and states.")
    } else {
        let actions = [
            actions::snapshots::CREATE_SEVERAL,
            actions::backups::BACK_UP,
            actions::grants::ADD,
            volumes::SET_POLICY,
            volumes::DELETE,
        ];
        let may_select = cx.caller.role >= xsan_api::Role::Operator;
        html! {
            form #selection method="get" action="/volumes" {
                (table_with("Volumes", head, html! { @for volume in page { (row(volume, may_select)) } }))
                div.foot.line.for-selection { span.muted { "Selected volumes:" } @for action in actions { (action.for_selection(cx)) } }
            }
            (pager)
        }
    };
    frame(cx, false, form, content)
}

fn row(volume: &VolumeInfo, may_select: bool) -> Markup {
    html! {
        tr data-key=(volume.name) {
            th scope="row" { div.line {
                @if may_select { input type="checkbox" name="volume" value=(volume.name) aria-label={ "Select " (volume.name) }; }
                a.name href=(route!("/volumes/{}", volume.name)) { (volume.name) }
            }
            @if !volume.labels.labels.is_empty() { div.labels {
                @for pair in volume.labels.pairs().take(LABELS_MAX) { a href=(address("/volumes", &[("q", &pair)])) { (pair) } }
                @if volume.labels.labels.len() > LABELS_MAX { span { "…" } }
            } } }
            td { (badge(states::volume(volume))) @if volume.is_replica { " " (badge(states::REPLICA)) } }
            td.number { (format_bytes(volume.size)) }
            td.number.wide { (words::bytes(volume.live_bytes)) }
            td.number.wider { (volume.snapshots) }
            td.wide { (volume.pool) }
            td.wider { (volume.policy.as_deref().unwrap_or("–")) }
            td.wider { (volume.encryption.in_column()) }
            td.wide { @if volume.clients == 0 { "–" } @else { (volume.node.as_deref().unwrap_or("this host")) } @if !volume.mapped_devices.is_empty() { " " span.muted { "(mapped)" } } }
        }
    }
}

pub(super) async fn trash(cx: &Context) -> Result<Page, ClientError> {
    let mut trashed = cx.client.overview_trash().await?;
    trashed.reverse();
    let (page, pager) = paged(&trashed, cx.fields.text("page"), "/trash", &[]);
    let rows = html! {
        @for volume in page {
            @let id = volume.id.to_string();
            @let subject = &[("id", id.as_str()), ("volume", volume.name.as_str())];
            tr data-key=(volume.id) {
                th scope="row" {
                    (volume.name)
                    @if let Some(condition) = &volume.condition { " " (badge(states::condition(condition))) }
                }
                td.number { (format_bytes(volume.size)) }
                td.number.wide { (words::bytes(volume.stored_bytes)) }
                td.wide { (words::relative(volume.deleted_millis, cx.now_millis)) }
                td { @if volume.seconds_left == 0 { "when no clone or lock needs it" } @else { "in " (in_words(volume.seconds_left)) } }
                td.actions { (volumes::RESTORE.in_row(cx, "Restore", subject)) (volumes::PURGE.in_row(cx, "Delete", subject)) }
            }
        }
    };
    let columns = [
        ("Name", ""),
        ("Size", "number"),
        ("Stored", "number wide"),
        ("Deleted", "wide"),
        ("Purged", ""),
        ("Actions", "actions"),
    ];
    let text = "A volume in the trash can be restored for one day, or until its pool runs low on free space.";
    let content = html! {
        @if trashed.is_empty() { (empty("The trash is empty", text)) }
        @else { (table("Trash", &columns, rows)) (pager) p.foot.muted.small { (text) } }
    };
    Ok(frame(cx, true, html! {}, content))
}
