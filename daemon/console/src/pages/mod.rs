//! The pages that show the cluster. They change nothing.

mod access;
mod backups;
mod capacity;
mod group;
mod guests;
mod history;
mod hosts;
mod jobs;
mod logs;
mod overview;
mod placement;
mod pools;
mod problems;
mod recoveries;
mod settings;
mod sites;
mod timeline;
mod volume;
mod volumes;

use crate::context::Context;
use crate::view::layout::Page;
use xsan_api::ApiError;
use xsan_api::client::ClientError;
use xsan_types::ErrorKind;

pub(crate) async fn serve(cx: &Context, path: &str) -> Result<Page, ClientError> {
    // Names have no characters that an address must escape.
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    match segments[..] {
        [] => Ok(overview::page(cx).await),
        ["hosts"] => Ok(hosts::map(cx).await),
        ["hosts", name] => hosts::node(cx, name).await,
        ["guests"] => Ok(guests::list(cx).await),
        ["guests", id] => guests::one(cx, id).await,
        ["volumes"] => Ok(volumes::list(cx)),
        ["volumes", name] => volume::page(cx, name).await,
        ["trash"] => volumes::trash(cx).await,
        ["pools"] => Ok(pools::page(cx)),
        ["pools", name] => pools::one(cx, name).await,
        ["backups"] => backups::page(cx).await,
        ["backups", name] => backups::repository(cx, name).await,
        ["sites"] => Ok(sites::page(cx).await),
        ["sites", name] => group::page(cx, name).await,
        ["sites", "recoveries", id] => recoveries::one(cx, id).await,
        ["jobs"] => Ok(jobs::page(cx).await),
        ["access"] => access::page(cx).await,
        ["settings"] => Ok(settings::page(cx).await),
        ["events"] => logs::events(cx).await,
        ["audit"] => logs::audit(cx).await,
        _ => Err(ApiError::new(ErrorKind::NotFound, "this page does not exist", "").into()),
    }
}
