//! The runner of a replica: it pulls rounds, and carries out promotions (docs/design/replication.md#rounds).

pub(crate) mod arrange;
mod search;
mod target;
mod transfer;
mod volumes;

use crate::protocol::{FRAME_WITHIN, Offer, Request};
use crate::records::{Fault, Group, Named, PointId, Promotion, volume_name};
use crate::site::{REPLY_WITHIN, Site, chosen};
use crate::{Result, definitions, overtaken, refused, status, store, watch};
use raft_meta::{Batch, Command, MetaState, SafeguardCommand, Transaction};
use std::time::Duration;
use xsan_api::command;
use xsan_types::ErrorKind;

const RETRY_AFTER: Duration = Duration::from_secs(3);
const PROMOTE_AGAIN_AFTER: Duration = Duration::from_millis(200);

struct Runner {
    site: Site,
    name: String,
    id: u64,
}

/// Every step can be repeated. The task is aborted when the duty ends.
pub(crate) async fn run(site: Site, name: String, id: u64) {
    let runner = Runner { site, name, id };
    futures::future::join(run_rounds(&runner), runner.search()).await;
}

async fn run_rounds(runner: &Runner) {
    let member = runner.site.member();
    loop {
        let orders = || runner.group().map(|it| (it.promotion, it.settings.every_seconds, it.marks.omitted)).ok();
        let (mut changes, before) = (member.consensus.subscribe(), orders());
        // A forced promotion must not wait for a peer that hangs, a new interval for the end of the old one, nor an
        // omission for a write that waits for space.
        let interrupted = async {
            while orders() == before {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let round = async {
            let began = member.env.now();
            let fault = Box::pin(runner.step()).await.err().map(Fault::from);
            let pause = match (&fault, runner.group()) {
                (None, Ok(group)) if group.promotion.is_some() => PROMOTE_AGAIN_AFTER,
                (None, Ok(group)) => {
                    began.after(Duration::from_secs(group.settings.every_seconds.into())).since(member.env.now())
                }
                _ => RETRY_AFTER,
            };
            runner.record(fault).await;
            member.env.sleep(pause).await;
        };
        tokio::select! {
            biased;
            () = interrupted => {}
            () = round => {}
        }
    }
}

impl Runner {
    fn group(&self) -> Result<Group> {
        Group::find(&self.site.member().view(), &self.name)
    }

    /// Changes the group if this host is still its runner.
    async fn update(&self, mut decide: impl FnMut(&MetaState, &mut Group, &mut Batch) -> Result<()>) -> Result<Group> {
        let member = self.site.member();
        let updated = store::update(member, &self.name, |view, group, batch| {
            let is_runner = group.id == self.id && group.role.is_replica() && group.runner == member.own();
            if is_runner { decide(view, group, batch) } else { Err(overtaken()) }
        });
        updated.await
    }

    async fn check(&self) -> Result<Group> {
        self.update(|_, _, _| Ok(())).await
    }

    async fn record(&self, fault: Option<Fault>) {
        let Ok(before) = self.group().map(|group| group.fault) else { return };
        let fault = fault.map(|fault| fault.after(before.as_ref()));
        if before != fault {
            fault
                .iter()
                .for_each(|it| tracing::warn!(group = self.name, error = it.message, "replication failed; will retry"));
            let recorded = self.update(|_, group, _| {
                group.fault.clone_from(&fault);
                Ok(())
            });
            let _ = recorded.await;
        }
    }

    async fn step(&self) -> Result<()> {
        let member = self.site.member();
        let claimed = store::update(member, &self.name, |view, group, _| {
            let is_chosen = group.id == self.id && group.role.is_replica() && chosen(view, self.id) == member.own();
            group.runner = member.own();
            if is_chosen { Ok(()) } else { Err(overtaken()) }
        });
        let group = claimed.await?;
        match group.promotion {
            Some(Promotion::Decided { point, epoch }) => self.promote(&group, point, epoch).await,
            None => self.pull(&group, false).await,
            Some(Promotion::Planned) => {
                let pulled = self.pull(&group, true).await;
                // This finds the handover, even if its reply was lost.
                let polled = watch::poll(&self.site, &group.peer).await;
                pulled.and(polled).map(drop)
            }
        }
    }

    async fn pull(&self, group: &Group, takes_over: bool) -> Result<()> {
        let member = self.site.member();
        let has = |group: &Group| group.intact_points(&member.view()).map(|point| point.id).collect();
        self.shed(|key| group.marks.omits(key)).await?;
        let mut link = self.site.connect(&group.peer).await?;
        let (asked_millis, report) = (member.time().millis, group.report(&member.view()));
        let round = Request::Round { group: self.id, epoch: group.epoch, has: has(group), report };
        let offer: Offer = link.call(&round, FRAME_WITHIN).await?;
        let current_millis = asked_millis.saturating_sub(offer.age_millis);
        if !arrange::is_valid(&offer, &has(group)) {
            return Err(link.malformed("recovery point"));
        }
        self.keep_diverged(offer.base).await?;
        self.shed(|key| offer.volumes.iter().all(|offered| offered.key != key)).await?;
        self.arrange(&offer).await?;
        if offer.base == Some(offer.point) {
            self.confirm_unchanged(&offer, current_millis).await?;
        } else {
            let group = Box::pin(self.transfer(&mut link, &offer, current_millis)).await?;
            let (has, report) = (has(&group), group.report(&member.view()));
            link.call::<()>(&Request::Acknowledge { group: self.id, has, report }, REPLY_WITHIN).await?;
        }
        if takes_over && offer.is_last {
            let group = self.group()?;
            if group.marks.is_damaged(offer.point) || group.marks.keys(offer.point, |it| it.is_omitted).count() > 0 {
                let Fault { message, next_step, .. } = status::flaw(&member.view(), &group).ok_or_else(overtaken)?;
                let message = format!("a planned failover needs a complete and readable recovery point: {message}");
                return Err(refused(ErrorKind::Unavailable, message, next_step.unwrap_or_default()));
            }
            link.call::<()>(&Request::HandOver { group: self.id, point: offer.point }, REPLY_WITHIN).await?;
        }
        Ok(())
    }

    async fn confirm_unchanged(&self, offer: &Offer, current_millis: u64) -> Result<Group> {
        let confirmed = self.update(|view, group, batch| {
            let point = group.points.iter_mut().find(|point| point.id == offer.point).ok_or_else(overtaken)?;
            point.current_millis = point.current_millis.max(current_millis);
            self.follow(view, group, batch, offer)
        });
        confirmed.await
    }

    async fn promote(&self, group: &Group, point: PointId, epoch: u64) -> Result<()> {
        let member = self.site.member();
        let Some(target) = group.point(Some(point)).filter(|point| point.is_intact(&member.view())) else {
            let next_step =
                format!("choose another one with `{}`", command!("replication promote {} --force", self.name));
            return Err(refused(ErrorKind::NotFound, "a snapshot of the recovery point is gone", &next_step));
        };
        self.keep_diverged(Some(point)).await?;
        let decided = self.update(|_, group, _| {
            group.transfer = None;
            Ok(())
        });
        let group = decided.await?;
        for (&key, pin) in &target.pins {
            let is_torn = group.members.get(&key).is_none_or(|member| member.is_torn);
            self.restore(pin.volume, &target.name(&member.view()), is_torn).await?;
        }
        // Guests may need that space, but a failure must not stop the promotion.
        let _ = self.shed(|key| !target.pins.contains_key(&key)).await;
        let promoted = self.update(|view, group, batch| {
            let is_current = group.promotion == Some(Promotion::Decided { point, epoch });
            if !is_current || target.pins.values().any(|pin| volume_name(view, pin.volume).is_none()) {
                return Err(overtaken());
            }
            arrange::restore_names(view, group, target, batch)?;
            let (guest, mut records) = (definitions::of_point(view, &self.name, point)?, Transaction::default());
            definitions::replace(view, &mut records, (&self.name, group), guest.as_ref(), Some(point))?;
            guest.iter().for_each(|guest| group.await_guest(view, &mut records, guest));
            batch.push(records);
            group.members.values_mut().for_each(|member| member.is_selected = false);
            for (&key, pin) in &target.pins {
                group
                    .members
                    .insert(key, crate::records::Member { volume: pin.volume, is_selected: true, is_torn: false });
                if let Some(reason) = group.marks.flaw(point, key).suspicion() {
                    batch.push(Command::Safeguard(SafeguardCommand::MarkSuspect { volume: pin.volume, reason }));
                }
            }
            group.become_primary(epoch);
            Ok(())
        });
        promoted.await?;
        tracing::info!(group = self.name, epoch, "this site has become the primary of a replication group");
        Ok(())
    }
}
