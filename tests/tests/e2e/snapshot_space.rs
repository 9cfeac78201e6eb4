//! Snapshots cost the blocks that they need, and the space figures say what then happens (docs/design/space.md#packs).

use serde_json::Value;
use xsan_tests::cluster::Guest;
use xsan_tests::random::mix;
use xsan_tests::{Cluster, Random, eventually, within};

const MIB: u64 = 1 << 20;
/// The size of a write, as in a database.
const PAGE: u64 = 16 << 10;
const IN_FLIGHT: usize = 32;
/// Page contents are cut from this many random bytes.
const NOISE_BYTES: u64 = 4 * MIB;

/// Where overwrites go.
#[derive(Clone, Copy, Debug)]
enum Pattern {
    Even,
    /// 95 % go to 1/32 of the volume.
    Skewed,
}

/// The volume `vm1`, with the version of every page in it and in each of its snapshots.
struct History {
    random: Random,
    noise: Vec<u8>,
    /// Half of each block is zeroes, and the volume's policy compresses it.
    is_compressed: bool,
    /// The cleaner of an older release may have copied shared blocks, and snapshots then need their own copies.
    may_have_copies: bool,
    pages: Vec<u32>,
    snapshots: Vec<(String, Vec<u32>)>,
}

impl History {
    /// Creates the volume and fills it.
    async fn new(cluster: &Cluster, bytes: u64, is_compressed: bool) -> (Self, Guest) {
        cluster.create_volume("vm1", &format!("{}MiB", bytes / MIB));
        if is_compressed {
            cluster.ok(&["policy", "create", "small", "--compress"]);
            cluster.ok(&["volume", "set", "vm1", "--policy", "small"]);
        }
        let mut random = Random::of_test();
        let (noise, pages) = (random.bytes((NOISE_BYTES + PAGE) as usize), vec![0; (bytes / PAGE) as usize]);
        let mut history = Self { random, noise, is_compressed, may_have_copies: false, pages, snapshots: Vec::new() };
        let mut guest = cluster.guest("vm1").await;
        history.write(&mut guest, &(0..bytes / PAGE).collect::<Vec<_>>()).await;
        (history, guest)
    }

    fn content(&self, page: u64, version: u32) -> Vec<u8> {
        let start = mix(page << 32 | u64::from(version)) % NOISE_BYTES;
        let mut content = self.noise[start as usize..(start + PAGE) as usize].to_vec();
        if self.is_compressed {
            content.chunks_mut(4096).for_each(|block| block[2048..].fill(0));
        }
        content
    }

    async fn write(&mut self, guest: &mut Guest, pages: &[u64]) {
        for batch in pages.chunks(IN_FLIGHT) {
            // Concurrent writes to one page have no order.
            let batch: std::collections::BTreeSet<u64> = batch.iter().copied().collect();
            for &page in &batch {
                self.pages[page as usize] += 1;
                let content = self.content(page, self.pages[page as usize]);
                guest.send(guest.write_request(page * PAGE, &content, 0)).await.expect("a request");
            }
            for _ in batch {
                let (_, reply) = within("a write", guest.wait_any()).await.expect("a response");
                if let Err(error) = reply.succeeded() {
                    panic!("{error}, with {} snapshots and {} MiB needed", self.snapshots.len(), self.needed() / MIB);
                }
            }
        }
    }

    async fn overwrite(&mut self, guest: &mut Guest, pattern: Pattern, bytes: u64) {
        let count = self.pages.len() as u64;
        let draw = |_| match pattern {
            Pattern::Skewed if self.random.chance(95) => self.random.below(count / 32),
            _ => self.random.below(count),
        };
        let pages: Vec<u64> = (0..bytes / PAGE).map(draw).collect();
        self.write(guest, &pages).await;
    }

    /// Takes `count` snapshots, and overwrites `bytes` after each.
    async fn rounds(&mut self, cluster: &Cluster, guest: &mut Guest, count: usize, pattern: Pattern, bytes: u64) {
        for _ in 0..count {
            let name = format!("s{}", self.snapshots.len());
            cluster.ok(&["snapshot", "create", "vm1", "--name", &name]);
            self.snapshots.push((name, self.pages.clone()));
            self.overwrite(guest, pattern, bytes).await;
        }
    }

    fn stored_size(&self, pages: usize) -> u64 {
        pages as u64 * PAGE / if self.is_compressed { 2 } else { 1 }
    }

    /// The distinct data of the volume and its snapshots.
    fn needed(&self) -> u64 {
        let images: Vec<&Vec<u32>> = self.snapshots.iter().map(|(_, pages)| pages).chain([&self.pages]).collect();
        let changed = |pair: &[&Vec<u32>]| pair[0].iter().zip(pair[1]).filter(|(old, new)| old != new).count();
        self.stored_size(self.pages.len() + images.windows(2).map(changed).sum::<usize>())
    }

    /// Waits until the disks hold at most 1.3 times the needed data, and the figures agree with both.
    fn settles(&self, cluster: &Cluster) {
        let (needed, live) = (self.needed(), self.stored_size(self.pages.len()));
        eventually("the space settles", || {
            let (stored, pool) = (stored(cluster), pool(cluster));
            // They are unknown while the volume is being checked.
            let (snapshots, garbage) =
                pool["snapshot_bytes"].as_u64().zip(pool["garbage_bytes"].as_u64()).ok_or_else(|| pool.to_string())?;
            let seen = format!("needed {needed}, stored {stored}, snapshots {snapshots}, garbage {garbage}");
            let is_exact = is_close(snapshots, needed - live) || (self.may_have_copies && snapshots > needed - live);
            let is_counted = is_exact && is_close(live + snapshots + garbage, stored);
            if stored > needed / 10 * 13 || !is_counted {
                return Err(seen);
            }
            println!("{seen}: {:.2} times", stored as f64 / needed as f64);
            Ok(())
        });
    }

    /// Deletes a snapshot, and checks what `snapshot list` has promised for it.
    fn delete(&mut self, cluster: &Cluster, at: usize) {
        let needed = self.needed();
        let (name, _) = self.snapshots.remove(at);
        let unneeded = needed - self.needed();
        // The figure includes the latest overwrites only after the checkpoint that an idle volume writes.
        let mut promised = 0;
        eventually("the list shows what only the snapshot needs", || {
            let listed = cluster.ok(&["snapshot", "list", "vm1"]);
            let row = listed.as_array().and_then(|rows| rows.iter().find(|row| row["name"] == name.as_str()));
            promised = figure(row.expect("it is listed"), "frees_bytes");
            match is_close(promised, unneeded) {
                true => Ok(()),
                false => Err(format!("{name} frees {promised} bytes, and only it needs {unneeded}")),
            }
        });
        let free = figure(&pool(cluster), "free_bytes");
        cluster.ok(&["snapshot", "delete", &format!("vm1@{name}"), "--yes"]);
        eventually("its space is free", || match figure(&pool(cluster), "free_bytes").saturating_sub(free) {
            // Cleaning leaves up to 1/32 of garbage in each segment.
            freed if freed + needed / 32 >= promised / 10 * 9 => {
                println!("{name}: frees {promised}, only it needs {unneeded}, freed {freed}");
                Ok(())
            }
            freed => Err(format!("{freed} of {promised} bytes")),
        });
    }

    async fn verify(&self, cluster: &Cluster) {
        let snapshots = self.snapshots.iter().map(|(name, pages)| (format!("vm1@{name}"), pages));
        for (export, pages) in snapshots.chain([("vm1".to_owned(), &self.pages)]) {
            let mut reader = cluster.guest(&export).await;
            for offset in (0..pages.len() as u64 * PAGE).step_by(4 * MIB as usize) {
                let data = reader.read(offset, 4 * MIB).await.expect("a read");
                for (page, found) in (offset / PAGE..).zip(data.chunks(PAGE as usize)) {
                    assert!(found == self.content(page, pages[page as usize]), "{export}: page {page} differs");
                }
            }
        }
    }

    /// Fills the pool with another volume, and compares that with `free`.
    async fn fill_pool(&self, cluster: &Cluster) {
        cluster.create_volume("filler", "8GiB");
        let (mut guest, free) = (cluster.guest("filler").await, figure(&pool(cluster), "free_bytes"));
        let mut written = 0;
        while within("a write", guest.write(written, &self.noise[..MIB as usize], 0)).await.is_ok() {
            written += MIB;
        }
        println!("free {free}, written {written}");
        // Segments that are open when a device fills up are completed in its reserve.
        assert!(written + MIB >= free && written <= free / 10 * 11 + 64 * MIB, "free {free}, written {written}");
    }
}

fn pool(cluster: &Cluster) -> Value {
    cluster.ok(&["pool", "stat", "default"])
}

fn figure(document: &Value, field: &str) -> u64 {
    document[field].as_u64().unwrap_or_else(|| panic!("{field} is known in {document}"))
}

/// What the devices hold, without the parity of 4+2.
fn stored(cluster: &Cluster) -> u64 {
    cluster.used_bytes() / 6 * 4
}

/// Within 10 %, or the size of a small index.
fn is_close(figure: u64, actual: u64) -> bool {
    figure.abs_diff(actual) <= (actual / 10).max(MIB)
}

fn started(device_size: &str) -> Cluster {
    let mut cluster = Cluster::new(&["--device-size", device_size]);
    cluster.start();
    cluster
}

/// More is written than the pool holds, and every segment has a block that a snapshot needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_cost_the_blocks_that_they_need_and_the_figures_say_so() {
    let cluster = started("96MiB");
    let (mut history, mut guest) = History::new(&cluster, 64 * MIB, false).await;
    history.rounds(&cluster, &mut guest, 5, Pattern::Skewed, 40 * MIB).await;
    history.rounds(&cluster, &mut guest, 2, Pattern::Even, 32 * MIB).await;
    history.settles(&cluster);
    history.delete(&cluster, 6);
    history.verify(&cluster).await;
}

mod soak {
    use super::{History, MIB, Pattern, figure, pool, started};

    async fn many_snapshots(pattern: Pattern, round_bytes: u64, is_compressed: bool) {
        let cluster = started("300MiB");
        let (mut history, mut guest) = History::new(&cluster, 256 * MIB, is_compressed).await;
        history.rounds(&cluster, &mut guest, 24, pattern, round_bytes).await;
        history.settles(&cluster);
        for at in [12, 0] {
            history.delete(&cluster, at);
        }
        history.fill_pool(&cluster).await;
        history.verify(&cluster).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn snapshots_under_skewed_overwrites_cost_what_changed() {
        many_snapshots(Pattern::Skewed, 96 * MIB, false).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn snapshots_under_even_overwrites_cost_what_changed() {
        many_snapshots(Pattern::Even, 16 * MIB, false).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn compressed_snapshots_cost_what_changed() {
        many_snapshots(Pattern::Skewed, 32 * MIB, true).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_write_is_refused_while_a_quarter_of_the_pool_is_not_needed() {
        let cluster = started("160MiB");
        let limit = figure(&pool(&cluster), "usable_bytes") / 4 * 3;
        let (mut history, mut guest) = History::new(&cluster, 128 * MIB, false).await;
        // A round adds at most what it writes evenly, and the part that skewed writes cover.
        while history.needed() + 24 * MIB < limit {
            history.rounds(&cluster, &mut guest, 1, Pattern::Even, 16 * MIB).await;
            history.overwrite(&mut guest, Pattern::Skewed, 48 * MIB).await;
        }
        while history.needed() + 4 * MIB < limit {
            history.overwrite(&mut guest, Pattern::Skewed, 64 * MIB).await;
        }
        println!("{} snapshots, needed {} of {limit}", history.snapshots.len(), history.needed());
        history.verify(&cluster).await;
    }

    mod previous_release {
        use crate::snapshot_space::{Cluster, History, MIB, Pattern, stored};

        /// The previous release takes the snapshots. No guest opens the volume after the restart.
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "needs the previous release: run scripts/test-upgrade"]
        async fn the_snapshots_of_an_idle_volume_shrink_after_an_upgrade() {
            let mut cluster = Cluster::new(&["--device-size", "1GiB"]);
            cluster.begin_before_upgrade();
            cluster.start();
            let (mut history, mut guest) = History::new(&cluster, 64 * MIB, false).await;
            history.rounds(&cluster, &mut guest, 8, Pattern::Skewed, 48 * MIB).await;
            drop(guest);
            println!("before: needed {}, stored {}", history.needed(), stored(&cluster));
            cluster.stop();
            cluster.upgrade();
            history.may_have_copies = true;
            cluster.start();
            history.settles(&cluster);
            history.verify(&cluster).await;
        }
    }
}
