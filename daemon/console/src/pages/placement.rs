//! Where the data of a volume lies, and how guests reach it.

use crate::context::Context;
use crate::view::widgets::{bar, command, empty, kept, loaded, table};
use crate::view::words;
use maud::{Markup, html};
use xsan_api::{DataLocation, Endpoint, Grantee, VolumeAccess, VolumeInfo};

pub(super) async fn locations(cx: &Context, volume: &VolumeInfo) -> Markup {
    let render = |all: &Vec<DataLocation>| {
        let most = all.iter().map(|location| location.bytes).max().unwrap_or(0);
        let rows = html! {
            @for location in all { tr {
                @let device = cx.status.devices().map(|(_, device)| device).find(|device| device.id == location.device);
                td { a href=(route!("/hosts/{}", location.node)) { (location.node) } }
                td { span.code { (words::device(&location.device)) } @if let Some(class) = device.and_then(|it| it.class.as_ref()) { " " span.muted { (class) } } }
                td.meter.small {
                    (bar(&[("live", location.bytes)], most))
                    @if !location.complete && location.bytes == 0 { "no response" }
                    @else { @if !location.complete { "at least " } (words::bytes(location.bytes)) }
                    @if location.journal { ", and a copy of the journal" }
                }
            } }
        };
        html! {
            @if all.is_empty() { (empty("No data of its own", "A volume takes space only for what is written to it.")) }
            @else { (table("Data by disk", &[("Node", ""), ("Disk", ""), ("Shards, with redundancy", "")], rows)) }
            p.foot.muted.small { "As of " (words::date(cx.now_millis)) ". Reload the page to count again." }
        }
    };
    let own = kept(cx.is_refresh, async { loaded(&cx.client.list_locations(&volume.name).await, render) }).await;
    html! {
        (own)
        @if !volume.borrowed_from.is_empty() { p.foot.small { "It also reads " (words::bytes(volume.borrowed_bytes)) " of " (volume.borrowed_from.join(", ")) "." } }
        @if volume.cold_bytes > Some(0) { p.foot.small { (words::bytes(volume.cold_bytes)) " are in the cold tier." } }
    }
}

/// The addresses that the volume's grants admit. `access` is `None` if those are unknown, and no address is shown then.
pub(super) async fn connection(cx: &Context, volume: &VolumeInfo, access: Option<&VolumeAccess>) -> Markup {
    if volume.is_replica {
        return empty("Closed to guests", "A replica can be opened after the promotion of its group.");
    }
    let has =
        |is_kind: fn(&Grantee) -> bool| access.is_some_and(|it| it.grants.iter().any(|grant| is_kind(&grant.grantee)));
    let is_open = access.is_some_and(|access| !access.restricted);
    let (uses_tls, is_plain) =
        (has(|it| matches!(it, Grantee::Client { .. })), has(|it| matches!(it, Grantee::Network { .. })));
    let render = |endpoints: &Vec<Endpoint>| {
        let uris = endpoints.iter().map(|Endpoint { host, port, export, .. }| {
            let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
            if uses_tls {
                format!("nbds://{host}:{port}/{export}?tls-certificates=DIRECTORY")
            } else {
                format!("nbd://{host}:{port}/{export}")
            }
        });
        html! { div.pad {
            h3 { "Over the network" }
            @if endpoints.is_empty() { p.muted { (words::prose("No host serves NBD over TCP. Set `nbd` in its `xsan.toml`, or give the volume a service address.")) } }
            @for uri in uris.take(5) { (command(&uri)) }
        } }
    };
    let network = kept(cx.is_refresh, async {
        if uses_tls || is_plain {
            loaded(&cx.client.list_endpoints(&volume.name).await, render)
        } else {
            html! {}
        }
    });
    let (network, libvirt) = (network.await, cx.client.libvirt_disk(&volume.name).await);
    html! {
        (network)
        div.pad {
            h3 { "libvirt XML, for a guest on the host of this console" }
            @match &libvirt {
                Ok(disk) => (command(disk.xml.trim_end())),
                Err(error) => p.muted {
                    (words::sentence(&error.to_string()))
                    @if let xsan_api::client::ClientError::Refused(error) = error { @if let Some(next) = &error.next_step { " " (words::sentence(next)) } }
                },
            }
            @if access.is_none() { p.muted { "Its NBD addresses depend on its grants. Reading those needs an operator and a quorum." } }
            @if is_open || has(|it| *it == Grantee::Local) { p { "NBD URI on that host: " code { (volume.uri) } } }
        }
    }
}
