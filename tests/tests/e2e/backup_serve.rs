//! `xsan backup serve`: a backup over NBD, without a cluster.

use crate::backups::{noise, packs, place};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tokio::net::UnixStream;
use xsan_gateway::client::{Client, Connect};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Random, tools};

const MIB: usize = 1 << 20;
const WRITE_ZEROES: u16 = 6;

/// A running `xsan backup serve`, which is killed when it is dropped.
pub struct Served {
    child: Child,
    pub uri: String,
}

fn serve(arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.env_remove("XSAN_ADMIN").args(["--output", "json", "backup", "serve"]).args(arguments);
    command
}

impl Served {
    pub fn start(arguments: &[&str], variables: &[(&str, String)]) -> Self {
        let mut command = serve(arguments);
        command.envs(variables.iter().cloned()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut served = Self { child: command.spawn().expect("the program runs"), uri: String::new() };
        let lines = BufReader::new(served.child.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        match serde_json::from_str::<Value>(&(lines.take_while(|line| line != "}").collect::<String>() + "}")) {
            Ok(ready) => served.uri = ready["uri"].as_str().expect("a URI").to_owned(),
            Err(_) => panic!("it does not serve: {}", served.kill()),
        }
        served
    }

    /// Returns what it has complained about.
    fn kill(mut self) -> String {
        self.child.kill().expect("it runs");
        let mut complaints = String::new();
        self.child.stderr.take().expect("a pipe").read_to_string(&mut complaints).expect("text");
        complaints
    }

    pub async fn connect(&self) -> Client<UnixStream> {
        let socket = xsan_gateway::uri::socket(&self.uri).expect("a unix socket");
        Client::connect(UnixStream::connect(socket).await.expect("it listens"), &Connect::to("")).await.expect("NBD")
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_served_without_a_cluster_and_an_overlay_takes_writes_that_vanish() {
    if !tools::installed(&["nbdinfo", "nbdcopy"]) {
        return;
    }
    let mut cluster = Cluster::started();
    cluster.create_volume("vm1", "16MiB");
    let (place, mut guest, mut volume) = (place(&cluster), cluster.guest("vm1").await, vec![0; 16 * MIB]);
    let file = |name: &str| format!("{place}/{name}");
    let (key, other, socket, copy, temporary) = (file("key"), file("other"), file("s"), file("copy"), file("tmp"));
    std::fs::write(&key, "right").and(std::fs::write(&other, "wrong")).expect("keys");
    for range in [MIB..4 * MIB, 2 * MIB..3 * MIB] {
        volume[range.clone()].copy_from_slice(&noise(range.len()));
        guest.write(range.start as u64, &volume[range], 0).await.expect("a write");
        cluster.ok(&["backup", "create", "vm1", "--to", &place, "--key-file", &key]);
    }
    drop(guest);
    cluster.kill();
    let start = |more: &[&str]| Served::start(&[&["vm1", "--from", &place, "--key-file", &key], more].concat(), &[]);
    // nbdcopy skips what block status calls a hole.
    let copied = |served: &Served| {
        tools::succeed("nbdcopy", &[&served.uri, &copy]);
        std::fs::read(&copy).expect("the copy")
    };
    let wrong = outcome(&mut serve(&["vm1", "--from", &place, "--key-file", &other, "--socket", &socket]));
    assert!(wrong.code != 0 && wrong.stderr.contains("key does not match"), "{wrong:?}");

    let open = outcome(&mut serve(&["vm1", "--from", &place, "--key-file", &key, "--listen", "0"]));
    assert!(open.code == 2 && open.stderr.contains("--allow-anyone"), "{open:?}");

    std::fs::create_dir(&temporary).expect("a folder");
    let served = start(&["--socket", &socket, "--overlay", "--overlay-dir", &temporary]);
    let (mut client, mut changed, mut random) = (served.connect().await, volume.clone(), Random::of_test());
    for _ in 0..300 {
        let (at, length) = (MIB - 50_000 + random.below(200_000) as usize, 1 + random.below(12_000) as usize);
        let range = &mut changed[at..at + length];
        match random.below(3) {
            0 => {
                range.copy_from_slice(&random.bytes(length));
                client.write(at as u64, range, 0).await.expect("a write");
            }
            1 => {
                range.fill(0);
                client.command(WRITE_ZEROES, at as u64, length as u64, 0).await.expect("zeroes");
            }
            _ => assert!(client.read(at as u64, length as u64).await.expect("a read") == range, "{length} at {at}"),
        }
    }
    served.connect().await.write(0, &[1], 0).await.expect("a second writer");
    changed[0] = 1;
    assert!(copied(&served) == changed);
    served.kill();
    assert_eq!(std::fs::read_dir(&temporary).expect("the folder").count(), 0);

    let served = start(&["--listen", "0", "--allow-anyone"]);
    assert!(served.uri.starts_with("nbd://127.0.0.1:") && copied(&served) == volume, "{}", served.uri);
    let map: Value = serde_json::from_str(&tools::succeed("nbdinfo", &["--map", "--json", &served.uri])).expect("JSON");
    let data = map.as_array().expect("extents").iter().filter(|extent| extent["type"] == 0);
    assert_eq!(data.filter_map(|extent| extent["length"].as_u64()).sum::<u64>(), 3 << 20, "{map}");

    let pack = packs(&place).into_iter().min_by_key(|pack| pack.metadata().expect("a pack").len()).expect("a pack");
    let mut bytes = std::fs::read(&pack).expect("a pack");
    bytes[5000] ^= 1;
    std::fs::write(&pack, bytes).expect("written");
    let served = start(&["--socket", &socket]);
    let mut client = served.connect().await;
    assert_eq!(client.write(0, &[1], 0).await.expect_err("read-only").errno(), Some(1));
    assert_eq!(client.read(2 << 20, 4096).await.expect_err("damaged").errno(), Some(5));
    assert!(client.read(1 << 20, 4096).await.expect("another pack") == volume[MIB..MIB + 4096]);
    let (complaints, name) = (served.kill(), pack.strip_prefix(Path::new(&place)).expect("below").display());
    assert!(complaints.contains(&format!("{name}: the object does not match its checksum")), "{complaints}");
}
