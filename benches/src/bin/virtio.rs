//! A volume by NBD and as a virtio disk, beside each other: requests in a second, how long each takes,
//! and the server's CPU time for one.
//! The load comes from this process: there is no guest.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a measurement reads the real clock")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use xsan_benches::{cpu_seconds, median};
use xsan_env::Stream;
use xsan_gateway::client::{Client, Connect, Request};
use xsan_gateway::nbd::proto::command;
use xsan_gateway::vhost::client::{Guest, VirtioDisk};

const BLOCK: usize = 4096;
const RUN_FOR: Duration = Duration::from_secs(3);
const ROUNDS: usize = 5;
const HELP: &str = "usage: virtio PID SIZE VOLUME NBD-SOCKET VIRTIO-SOCKET [VIRTIO-SOCKET OF ANOTHER SERVER, ITS PID]";

enum Disk {
    Nbd(Box<Client<Stream>>),
    Virtio(VirtioDisk),
}

impl Disk {
    async fn begin(&mut self, slot: u16, is_write: bool, offset: u64, data: &[u8]) {
        match self {
            Self::Nbd(client) => {
                let (command, payload) = if is_write { (command::WRITE, data) } else { (command::READ, &[][..]) };
                let request = match is_write {
                    true => client.write_request(offset, payload, 0),
                    false => Request { command, flags: 0, offset, length: BLOCK as u64, payload },
                };
                client.send(request).await.expect("sent");
            }
            Self::Virtio(disk) => {
                disk.begin(slot, u32::from(is_write), offset, BLOCK, if is_write { data } else { &[] })
            }
        }
    }

    /// Answers a slot that is free again.
    async fn answered(&mut self) -> u16 {
        match self {
            Self::Nbd(client) => {
                let (_, reply) = client.wait_any().await.expect("an answer");
                assert!(reply.error.is_none(), "{:?}", reply.error);
                0
            }
            Self::Virtio(disk) => {
                let (slot, is_done) = disk.answered().await.expect("an answer");
                assert!(is_done, "a request failed");
                slot
            }
        }
    }
}

struct Target {
    name: &'static str,
    pid: u32,
    disk: Disk,
}

/// Requests in a second, and microseconds of the server's CPU for each.
async fn run(target: &mut Target, size: u64, depth: u16, is_write: bool) -> (f64, f64) {
    let (data, mut random) = (vec![7; BLOCK], xsan_types::Random::new(1));
    let mut next = || random.below(size / BLOCK as u64) * BLOCK as u64;
    let (began, cpu, mut count) = (Instant::now(), cpu_seconds(target.pid), 0_u64);
    for slot in 0..depth {
        target.disk.begin(slot, is_write, next(), &data).await;
    }
    while began.elapsed() < RUN_FOR {
        let slot = target.disk.answered().await;
        target.disk.begin(slot, is_write, next(), &data).await;
        count += 1;
    }
    for _ in 0..depth {
        target.disk.answered().await;
    }
    let took = began.elapsed().as_secs_f64();
    (count as f64 / took, (cpu_seconds(target.pid) - cpu) * 1e6 / count as f64)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [pid, size, volume, nbd, virtio, others @ ..] = &words[..] else { panic!("{HELP}") };
    let (pid, size): (u32, u64) = (pid.parse().expect(HELP), size.parse().expect(HELP));
    let stream = Stream::connect_unix(nbd).await.expect("an NBD socket");
    let client = Client::connect(stream, &Connect::to(volume)).await.expect("a volume");
    let virtio_disk =
        async |path: PathBuf| Disk::Virtio(Guest::new().expect("memory").connect(&path).await.expect("a disk"));
    // One after the other: a volume has one client that writes.
    let mut targets = vec![Target { name: "xsan, NBD", pid, disk: Disk::Nbd(Box::new(client)) }];
    if let [other, other_pid] = others {
        let disk = virtio_disk(Path::new(other).to_owned()).await;
        targets.push(Target { name: "other, virtio", pid: other_pid.parse().expect(HELP), disk });
    }
    println!("| 4 KiB, at a time | server | requests/s | us each | server's CPU us each |\n|---|---|--:|--:|--:|");
    let measure = async |targets: &mut Vec<Target>| {
        for (is_write, depth) in [(true, 1), (false, 1), (true, 32), (false, 32)] {
            let what = format!("{} {depth}", if is_write { "write" } else { "read" });
            for target in targets.iter_mut() {
                let (mut rates, mut costs) = (Vec::new(), Vec::new());
                for _ in 0..ROUNDS {
                    let (rate, cost) = run(target, size, depth, is_write).await;
                    rates.push(rate);
                    costs.push(cost);
                }
                let (rate, cost) = (median(&rates), median(&costs));
                println!("| {what} | {} | {rate:.0} | {:.0} | {cost:.1} |", target.name, 1e6 * f64::from(depth) / rate);
            }
        }
    };
    measure(&mut targets).await;
    drop(targets);
    let disk = virtio_disk(Path::new(virtio).to_owned()).await;
    measure(&mut vec![Target { name: "xsan, virtio", pid, disk }]).await;
}
