//! Answers the requests of another site. Any host can, because each request is decided on the newest metadata.

mod round;
mod scan;

use crate::protocol::{Frame, Link, Request, Summary};
use crate::records::{Group, Named, Peer};
use crate::site::{REPLY_WITHIN, Site, pair_again};
use crate::store::update;
use crate::takeover::Takeover;
use crate::{Result, invalid, overtaken, peers, refused, status};
use raft_meta::MetaState;
use serde::Serialize;
use serde_json::Value;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::restarts::Rules;
use xsan_types::ErrorKind;
use xsan_wire::site::{Channel, Fingerprint};

/// A replica may wait long for its own disks between two requests.
const IDLE_FOR: Duration = Duration::from_secs(300);

pub(crate) async fn serve(site: &Site, Channel { peer: key, stream }: Channel) {
    let mut link = Link { env: site.member().env.clone(), peer: String::new(), stream };
    let (mut within, mut opened) = (REPLY_WITHIN, None);
    while let Ok(Frame::Message(body)) = link.receive(within).await {
        let reply = match serde_json::from_slice(&body) {
            Ok(request) => Box::pin(answer(site, key, &mut link, request, &mut opened)).await,
            Err(_) => invalid("this release does not know the request", "upgrade it"),
        };
        // A cluster that is no peer gets one request.
        if link.send(&reply.map_err(ApiError::from)).await.is_err() || link.peer.is_empty() {
            return;
        }
        within = IDLE_FOR;
    }
}

fn json(value: impl Serialize) -> Value {
    serde_json::to_value(value).expect("replies can be encoded")
}

async fn answer(
    site: &Site,
    key: Fingerprint,
    link: &mut Link,
    request: Request,
    opened: &mut scan::Opened,
) -> Result<Value> {
    let member = site.member();
    let view = member.newest_view().await?;
    let peer = Peer::all(&view).find(|(_, peer)| peer.key == Some(key)).map(|(name, _)| name);
    link.peer = peer.unwrap_or_default().to_owned();
    let groups = || Group::all(&view).filter(|(_, group)| Some(group.peer.as_str()) == peer);
    let find = |id| {
        let missing = || refused(ErrorKind::NotFound, "it no longer has the group", "");
        groups().find(|(_, group)| group.id == id).ok_or_else(missing)
    };
    match request {
        Request::Pair { secret, addresses } => peers::pair(site, key, &secret, &addresses).await.map(json),
        _ if peer.is_none() => invalid("it does not know the key of this cluster", &pair_again("the other one")),
        Request::List {} => {
            let (takeover, rules) = (Takeover::of(&view, &link.peer), Rules::of(&view));
            Ok(json(Vec::from_iter(groups().map(|(name, group)| summary(&view, (&takeover, &rules), name, group)))))
        }
        Request::Round { group: id, epoch, has, report } => {
            round::run(site, find(id)?.0, id, epoch, &has, report.as_ref()).await.map(json)
        }
        Request::Acknowledge { group: id, has, report } => {
            round::confirm(site, find(id)?.0, id, &has, report.as_ref()).await.map(|_| Value::Null)
        }
        Request::Read(read) => {
            let (name, group) = find(read.group)?;
            let sent = scan::send(site, &view, &group, &read, link, opened).await;
            round::unless_unreadable(site, name, read.point, sent).await.map(json)
        }
        Request::Digests(request) => {
            let (name, group) = find(request.group)?;
            let digests = scan::digests(site, &view, &group, &request, opened).await;
            round::unless_unreadable(site, name, request.point, digests).await.map(json)
        }
        Request::HandOver { group: id, point } => {
            let handed = update(
                member,
                find(id)?.0,
                |_, it, _| if it.id == id { it.hand_over(point) } else { Err(overtaken()) },
            );
            handed.await.map(|_| Value::Null)
        }
    }
}

fn summary(view: &MetaState, (takeover, rules): (&Takeover, &Rules), name: &str, group: Group) -> Summary {
    let (startup, accepts_handovers) = (takeover.startup(view, rules, &group), takeover.accepts_handovers);
    let (flaw, Group { id, role, epoch, settings, fault, .. }) = (status::flaw(view, &group), group);
    let fault = fault.filter(|fault| fault.is_lasting).or(flaw).map(|fault| fault.message);
    Summary { id, name: name.to_owned(), role, epoch, settings, fault, startup, accepts_handovers }
}
