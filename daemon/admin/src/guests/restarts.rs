//! Turns restarts of guests on and off (docs/design/restarts.md#guarded-guests).

use crate::backup_schedules::scheduler;
use crate::commit::transact;
use crate::handler::{Admin, Answer, Routes, invalid};
use crate::status::cluster_status;
use axum::Json;
use axum::extract::Query;
use raft_meta::{MetaState, Transaction};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{DEFAULT_ORDER, DeputyLease, Done, GUESTS_SINCE, GuardOrders, GuestInfo, RestartRule, RestartState, op};
use xsan_cluster::guests::GuestRecord;
use xsan_cluster::labels::check_selector;
use xsan_cluster::restarts::{Rule, Rules, Selector};
use xsan_control::guests::restarts::canceled;
use xsan_env::Moment;

/// A response waits so many times for the hosts to check their guests.
const LOOKS_MAX: usize = 20;
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_restart_rules(), list)
        .serve(op::set_restart_rule(), set)
        .serve(op::guard_orders(), orders)
}

async fn list(admin: Admin) -> Answer<Vec<RestartRule>> {
    let view = admin.current_view().await;
    let shown = |(selector, Rule { is_on, order }): (Selector, Rule)| {
        let rule = RestartRule { enabled: Some(is_on), order: Some(order), ..RestartRule::default() };
        Some(match selector {
            Selector::All => RestartRule { all_guests: true, ..rule },
            Selector::Label(label) => RestartRule { volume_label: Some(label), ..rule },
            Selector::Guest(id) => RestartRule { guest: Some(GuestRecord::of(&view, id)?.name), ..rule },
        })
    };
    Ok(Json(Rules::of(&view).0.into_iter().filter_map(shown).collect()))
}

fn change(view: &MetaState, records: &mut Transaction, selector: &Selector, request: &RestartRule) {
    let mut rules = Rules::of(view);
    rules.0.retain(|it, _| if let Selector::Guest(id) = it { GuestRecord::of(view, *id).is_some() } else { true });
    let selected = Vec::from_iter(GuestRecord::all(view).filter(|(id, guest)| selector.has(view, *id, guest)));
    let present = match (selector, &selected[..]) {
        (Selector::Guest(_), [(id, guest)]) => rules.of_guest(view, *id, guest),
        _ => rules.0.get(selector).copied(),
    };
    let order = request.order.or(present.map(|rule| rule.order)).unwrap_or(DEFAULT_ORDER);
    rules.0.remove(selector);
    rules.0.extend(request.enabled.map(|is_on| (selector.clone(), Rule { is_on, order })));
    rules.set(view, records);
    for (id, mut guest) in selected {
        if request.enabled == Some(true) && guest.restart.due.is_some() {
            guest.restart.attempts.retain(|attempt| attempt.outcome.is_none());
        } else if request.enabled == Some(false)
            && guest.restart.due.is_some()
            && rules.order(view, id, &guest).is_none()
        {
            guest = canceled(guest);
        }
        GuestRecord::set(view, records, id, Some(&guest));
    }
}

async fn set(admin: Admin, Json(request): Json<RestartRule>) -> Answer<Vec<GuestInfo>> {
    let (cluster, scheduler) = (&*admin.cluster, scheduler(&admin)?);
    admin.serving()?.member().permit(GUESTS_SINCE).await?;
    let is_on = request.enabled == Some(true);
    let selector = match (&request.guest, &request.volume_label, request.all_guests) {
        (Some(name), None, false) if is_on => Selector::Guest(scheduler.guest_with_volumes(name).await?.0),
        (Some(name), None, false) => Selector::Guest(scheduler.guest_named(name).await?.0),
        (None, Some(label), false) => check_selector(label).map(|()| Selector::Label(label.clone()))?,
        (None, None, true) => Selector::All,
        _ => return invalid("specify exactly one of a guest, a label, and all guests"),
    };
    if is_on && request.guest.is_none() {
        scheduler.refresh_guests().await?;
    }
    transact(cluster, |view, records| {
        change(view, records, &selector, &request);
        Ok(Done {})
    })
    .await?;
    let view = cluster.view();
    let selected = BTreeSet::from_iter(
        GuestRecord::all(&view).filter(|(id, it)| selector.has(&view, *id, it)).map(|(id, _)| id.to_string()),
    );
    let mut guests = Vec::new();
    for _ in 0..LOOKS_MAX {
        guests = cluster_status(cluster, &[]).await.guests;
        guests.retain(|guest| selected.contains(&guest.id));
        if guests.iter().filter_map(|guest| guest.restart.as_ref()).all(|it| it.state != RestartState::Unknown) {
            break;
        }
        cluster.env().sleep(LOOK_EVERY).await;
    }
    Ok(Json(guests))
}

async fn orders(admin: Admin, Query(deputy): Query<DeputyLease>) -> Answer<GuardOrders> {
    Ok(Json(scheduler(&admin)?.guard_orders(Moment(deputy.expiry_nanos))?))
}
