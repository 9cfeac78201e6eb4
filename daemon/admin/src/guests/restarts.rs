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
use xsan_cluster::restarts::{Rules, Selector};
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
    let shown = |(selector, order): (Selector, Option<u16>)| {
        let rule = RestartRule { enabled: order.is_some(), order, ..RestartRule::default() };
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
    let order = request.order.or(rules.0.remove(selector).flatten());
    let selected = Vec::from_iter(GuestRecord::all(view).filter(|(id, guest)| selector.has(view, *id, guest)));
    let inherited = match selector {
        Selector::All => None,
        Selector::Label(_) => rules.0.iter().filter(|it| !matches!(it.0, Selector::Guest(_))).find_map(|it| *it.1),
        Selector::Guest(_) => selected.iter().find_map(|(id, guest)| rules.order(view, *id, guest)),
    };
    // Turning them off needs a rule only if another one would turn them on.
    if request.enabled || inherited.is_some() {
        let of_guest = inherited.filter(|_| matches!(selector, Selector::Guest(_)));
        rules.0.insert(selector.clone(), request.enabled.then_some(order.or(of_guest).unwrap_or(DEFAULT_ORDER)));
    }
    rules.set(view, records);
    for (id, mut guest) in selected {
        if request.enabled && guest.restart.due.is_some() {
            guest.restart.attempts.retain(|attempt| attempt.outcome.is_none());
        } else if guest.restart.due.is_some() && rules.order(view, id, &guest).is_none() {
            guest = canceled(guest);
        }
        GuestRecord::set(view, records, id, Some(&guest));
    }
}

async fn set(admin: Admin, Json(request): Json<RestartRule>) -> Answer<Vec<GuestInfo>> {
    let (cluster, scheduler) = (&*admin.cluster, scheduler(&admin)?);
    admin.serving()?.member().permit(GUESTS_SINCE).await?;
    let selector = match (&request.guest, &request.volume_label, request.all_guests) {
        (Some(name), None, false) if request.enabled => Selector::Guest(scheduler.guest_with_volumes(name).await?.0),
        (Some(name), None, false) => Selector::Guest(GuestRecord::find(&*admin.current_view().await, name)?.0),
        (None, Some(label), false) if (1..=255).contains(&label.len()) => Selector::Label(label.clone()),
        (None, None, true) => Selector::All,
        _ => return invalid("specify exactly one of a guest, a label, and all guests"),
    };
    if request.enabled && request.guest.is_none() {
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
