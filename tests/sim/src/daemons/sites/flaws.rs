//! Replication continues through damage at either site and without a base, and its rounds leave nothing behind.

use super::{BLOCK, BLOCKS, GROUP, Image, LIMITS, Sites, VOLUMES, addresses};
use crate::executor::Dice;
use crate::run::{Failure, Options, Report, run_one};
use raft_meta::{Command, SnapshotCommand};
use serde_json::{Value, json};
use std::time::Duration;
use xsan_api::ReplicationInfo;

/// The data behind the image, which a comparison must not send again.
const BULK: (u64, usize) = (1 << 20, 3 << 20);
const ROUNDS: u64 = 60;

/// Runs the case `seed % 4`: a damaged replica, an unreadable primary, a lost base, or many rounds.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate_site_flaws(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| async move {
        let (mut dice, mut image) = (Dice::new(seed), [[0; BLOCKS]; 2]);
        let sites = Box::pin(Sites::paired(&executor, &mut dice, false)).await;
        let bulk: Vec<u8> = (0..BULK.1).map(|_| dice.word() as u8).collect();
        sites.put(BULK.0, &bulk).await;
        sites.write_blocks(0, &mut image, 6, &mut dice).await;
        Box::pin(sites.catch_up(0, &image)).await;
        match seed % 4 {
            0 => Box::pin(sites.damage_replica(&image, &bulk, &mut dice)).await,
            1 => Box::pin(sites.damage_primary(&mut image, &mut dice)).await,
            2 => Box::pin(sites.lose_base(&mut image, &bulk, &mut dice)).await,
            _ => Box::pin(sites.repeat_rounds(&mut image, &mut dice)).await,
        }
        sites.report()
    })
}

impl Sites {
    /// Writes to the first volume at the first site.
    async fn put(&self, offset: u64, bytes: &[u8]) {
        let attempt = || async {
            let mut client = self.fleets[0].any().ok_or("no daemon runs")?.open(VOLUMES[0]).await?;
            let flushed = client.write(offset, bytes, 0).await.and(client.flush().await);
            drop(client.disconnect().await);
            flushed.map_err(|error| error.to_string())
        };
        self.until("a write", attempt).await;
    }

    /// Fails unless an export of the second site has these bytes.
    async fn expect(&self, export: &str, offset: u64, bytes: &[u8]) {
        let attempt = || async {
            let mut client = self.fleets[1].any().ok_or("no daemon runs")?.open(export).await?;
            let read = client.read(offset, bytes.len() as u64).await.map_err(|error| error.to_string());
            drop(client.disconnect().await);
            read
        };
        if self.until("a read", attempt).await[..] != *bytes {
            self.fail(format!("{export} differs from the primary"));
        }
    }

    fn cut_link(&self) {
        addresses(0).iter().for_each(|address| self.fleets[1].cables.cut(address));
    }

    /// Damages a block beyond its redundancy.
    fn rot(&self, site: usize, block: &[u8], dice: &mut Dice) {
        let machines = self.fleets[site].machines();
        let shards =
            || machines.iter().flat_map(|it| it.storage.shards().into_iter().map(move |shard| (&it.storage, shard)));
        let find = |(storage, (id, entry)): (&crate::disk::HostStorage, (xsan_types::ShardId, _))| {
            Some((id.segment, storage.shard_bytes(&entry).windows(64).position(|it| *it == block[..64])?))
        };
        let found: std::collections::BTreeMap<_, _> = shards().filter_map(find).collect();
        assert!(!found.is_empty(), "the block is stored");
        for (storage, (id, entry)) in shards() {
            found.get(&id.segment).inspect(|offset| storage.flip_bit(&entry, **offset as u64, dice));
        }
    }

    async fn error_until(&self, site: usize, text: Option<&str>) -> ReplicationInfo {
        let test = |group: &ReplicationInfo| match (&group.error, text) {
            (Some(error), Some(text)) => error.contains(text),
            (error, text) => error.is_none() && text.is_none(),
        };
        self.group_until(site, &format!("the error {text:?}"), test).await
    }

    async fn damage_replica(&self, image: &Image, bulk: &[u8], dice: &mut Dice) {
        self.cut_link();
        self.rot(1, &bulk[1 << 20..], dice);
        self.call::<Value>(1, "POST /v1/scrub", json!({})).await;
        self.group_until(1, "the damage", |group| group.points.iter().all(|it| it.damaged == VOLUMES[..1])).await;
        self.error_until(0, Some("is damaged")).await;
        let sent = self.frames.bytes();
        self.fleets[1].cables.repair();
        self.fail_over_as_planned(0, image).await;
        self.expect(VOLUMES[0], BULK.0, bulk).await;
        self.expect_little_since(sent);
    }

    async fn damage_primary(&self, image: &mut Image, dice: &mut Dice) {
        self.cut_link();
        self.fleets[0].env.sleep(Duration::from_secs(3)).await;
        let block: Vec<u8> = (0..BLOCK).map(|_| dice.word() as u8).collect();
        // Its neighbours keep the parity of the block from covering the image.
        let data = [&vec![1; 256 << 10][..], &block, &vec![1; 256 << 10]].concat();
        self.put(BULK.0, &data).await;
        self.call::<Value>(0, "POST /v1/snapshots", json!({ "volumes": VOLUMES, "name": "sealed" })).await;
        self.rot(0, &block, dice);
        self.fleets[1].cables.repair();
        // The flaw stays while other blocks change.
        for _ in 0..2 {
            self.write_blocks(0, image, 2, dice).await;
            Box::pin(self.catch_up(0, image)).await;
            self.error_until(1, Some("unreadable or suspect blocks in data")).await;
        }
        self.error_until(0, Some("unreadable or suspect blocks in data")).await;
        self.call::<Value>(1, &format!("POST {GROUP}/test"), json!({})).await;
        let view = self.fleets[1].view();
        let is_suspect = |name| view.suspicion(view.volume_named(name).expect("a clone").id).is_some();
        if ["data-test", "log-test"].map(is_suspect) != [true, false] {
            self.fail("the clones of a point lack its suspect mark".to_owned());
        }
        self.put(BULK.0, &data).await;
        let newest = self.error_until(1, None).await.points.pop().expect("a point");
        self.expect(&format!("{}@{}", VOLUMES[0], newest.name), BULK.0, &data).await;
    }

    async fn lose_base(&self, image: &mut Image, bulk: &[u8], dice: &mut Dice) {
        self.cut_link();
        self.fleets[0].env.sleep(Duration::from_secs(3)).await;
        self.write_blocks(0, image, 8, dice).await;
        let view = self.fleets[0].view();
        for volume in view.live_volumes().map(|volume| volume.id) {
            for name in view.snapshots_of(volume).map(|(.., snapshot)| snapshot.name.clone()) {
                self.fleets[0]
                    .command(Command::Snapshot(SnapshotCommand::Delete { volume, name, now_millis: 0 }))
                    .await;
            }
        }
        let sent = self.frames.bytes();
        self.fleets[1].cables.repair();
        self.fail_over_as_planned(0, image).await;
        self.expect(VOLUMES[0], BULK.0, bulk).await;
        self.expect_little_since(sent);
    }

    fn expect_little_since(&self, before: u64) {
        let sent = self.frames.bytes() - before;
        if sent > BULK.1 as u64 / 10 {
            self.fail(format!("{sent} bytes were sent, although few blocks differ"));
        }
    }

    /// The events and the bytes of the index caches of all hosts.
    fn residue(&self) -> (u64, usize) {
        let daemons = self.fleets.iter().flat_map(|fleet| fleet.machines()).filter_map(|machine| machine.daemon());
        daemons.fold((0, 0), |(events, bytes), daemon| {
            let view = daemon.host.view();
            let config = daemon.host.volumes().config_of(view.live_volumes().next().expect("a volume"));
            let newest = *xsan_admin::Cluster::events(&*daemon.host).subscribe().borrow();
            (events + newest, bytes + config.expect("its pool is open").cache.bytes())
        })
    }

    async fn repeat_rounds(&self, image: &mut Image, dice: &mut Dice) {
        let mut residues = Vec::new();
        for _ in 0..2 {
            for _ in 0..ROUNDS {
                self.put(BULK.0 + dice.below((BULK.1 / BLOCK) as u64) * BLOCK as u64, &[7; BLOCK]).await;
                self.fleets[0].env.sleep(Duration::from_secs(1)).await;
            }
            residues.push(self.residue());
        }
        self.note(&format!("events and cached bytes: {residues:?}"));
        if residues[1].0 > residues[0].0 || residues[1].1 > residues[0].1 + (48 << 10) {
            self.fail(format!("rounds leave events or index pages behind: {residues:?}"));
        }
        Box::pin(self.catch_up(0, image)).await;
    }
}
