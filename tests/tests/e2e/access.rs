//! Only authorized clients reach a volume, with stock QEMU and libnbd (docs/design/security.md#grants).

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use xsan_env::Stream;
use xsan_gateway::client::{Client, Connect, Negotiation};
use xsan_gateway::nbd::proto::option;
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{installed, name, skipped, succeed, tool};
use xsan_tests::{Cluster, GuestDisk, Hosts, Outcome, eventually, within};

const NOBODY: u32 = 65_534;

/// A self-signed certificate with the name of the client in `genuine`, which trusts the cluster.
fn forge(genuine: &Path) -> PathBuf {
    let dir = genuine.with_file_name("foreign");
    std::fs::create_dir(&dir).expect("a directory");
    let [key, certificate] = ["client-key.pem", "client-cert.pem"].map(|file| name(&dir.join(file)));
    let request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /O=XSAN/OU=hv1 \
                   -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth";
    let arguments: Vec<&str> = request.split_whitespace().chain(["-keyout", &key, "-out", &certificate]).collect();
    succeed("openssl", &arguments);
    // QEMU checks its own certificate against this file.
    let trusted = [genuine.join("ca-cert.pem"), certificate.into()].map(|path| std::fs::read(path).expect("a file"));
    std::fs::write(dir.join("ca-cert.pem"), trusted.concat()).expect("written");
    dir
}

fn qemu_io(port: u16, export: &str, certificates: &Path, arguments: &[&str]) -> Outcome {
    let object = format!("tls-creds-x509,id=tls,endpoint=client,dir={}", certificates.display());
    let image =
        format!("driver=nbd,server.type=inet,server.host=127.0.0.1,server.port={port},export={export},tls-creds=tls");
    outcome(tool("qemu-io").args(["--object", &object, "--image-opts", &image]).args(arguments))
}

/// Waits until `health` reports a refused client of a volume. Returns the arguments of the advised command.
pub(crate) fn advised_grant(volume: &str, health: impl Fn() -> Outcome) -> String {
    let mut advised = String::new();
    eventually("the refusal is reported", || {
        let problems = health().json();
        let mut all = problems.as_array().into_iter().flatten();
        let problem = all.find(|it| it["code"] == "CLIENT_REFUSED" && it["subject"] == volume).map(ToString::to_string);
        advised =
            problem.and_then(|it| Some(it.split('`').nth(1)?.replace("xsan ", ""))).ok_or(problems.to_string())?;
        Ok(())
    });
    advised
}

#[tokio::test]
async fn the_network_gets_nothing_without_a_grant_and_health_says_how_to_admit_it() {
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
    cluster.start();
    cluster.create_volume("vm1", "16MiB");
    let xsan = |command: &str| cluster.ok(&command.split(' ').collect::<Vec<_>>());
    let health = || cluster.run(&["health"]);
    let tcp = async || Stream::connect_tcp(address).await.expect("TCP");
    let opens = async |export: &str| Client::connect(tcp().await, &Connect::to(export)).await.is_ok();
    xsan("snapshot create vm1 --name s");
    let mut listing = Negotiation::start(tcp().await, 3).await.expect("NBD");
    assert_eq!(listing.list().await.expect("a list"), []);

    assert!(!opens("vm1@s").await);
    let advised = advised_grant("vm1", health);
    assert_eq!(advised, "grant add vm1 --network 127.0.0.1 --read-only");
    assert!(!opens("vm1").await);
    xsan(&advised_grant("vm1", health));
    assert!(!health().stdout.contains("CLIENT_REFUSED") && opens("vm1@s").await && opens("vm1").await);
    xsan("grant reset vm1 --yes");
    assert!(!opens("vm1").await);
}

#[test]
fn no_copy_admits_anybody_whom_its_original_does_not() {
    let mut cluster = Cluster::new(&["--device-size", "2GiB"]);
    cluster.start();
    ["open", "closed"].iter().for_each(|volume| cluster.create_volume(volume, "16MiB"));
    let xsan = |command: &str| cluster.ok(&command.split(' ').collect::<Vec<_>>());
    let admitted = |volume: &str| {
        let access = xsan(&format!("grant list {volume}"));
        let grants = access["grants"].as_array().into_iter().flatten().map(|grant| &grant["grantee"]);
        let words = grants.filter_map(|it| it["network"].as_str().or(it["kind"].as_str())).collect::<Vec<_>>();
        (access["restricted"] == true).then(|| words.join(" "))
    };
    let backups = name(&cluster.home().join("backups"));
    std::fs::create_dir(&backups).expect("a directory");
    xsan("grant add closed --network 10.1.0.0/16");
    for volume in ["open", "closed"] {
        xsan(&format!("snapshot create {volume} --name s"));
        xsan(&format!("backup create {volume} --to {backups}"));
        xsan(&format!("backup restore {volume} {volume}-first --from {backups}"));
    }
    assert_eq!([admitted("open-first"), admitted("closed-first")], [None, Some(String::new())]);

    for grantee in ["--local", "--network 10.1.2.0/24", "--network 10.2.0.0/16"] {
        xsan(&format!("grant defaults add --pool default {grantee}"));
    }
    for (volume, expected) in [("open", "local"), ("closed", "10.1.2.0/24")] {
        xsan(&format!("volume clone {volume}@s {volume}-clone"));
        xsan(&format!("volume salvage {volume} {volume}-salvaged"));
        xsan(&format!("backup restore {volume} {volume}-restored --from {backups}"));
        xsan(&format!("backup restore {volume} {volume}-instant --from {backups} --instant"));
        for copy in ["clone", "salvaged", "restored", "instant"] {
            assert_eq!(admitted(&format!("{volume}-{copy}")).as_deref(), Some(expected), "{volume}-{copy}");
        }
    }

    // The backup remembers what the cluster has forgotten.
    cluster.create_volume("gone", "16MiB");
    xsan(&format!("backup create gone --to {backups}"));
    xsan("volume delete gone --now --with-snapshots --yes");
    xsan(&format!("backup restore gone back --from {backups}"));
    assert_eq!(admitted("back").as_deref(), Some(""));
}

#[tokio::test]
async fn only_granted_clients_see_and_open_a_volume() {
    if !installed(&["qemu-io", "nbdinfo", "openssl"]) {
        return;
    }
    let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster =
        Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string(), "--socket-mode", "666"]);
    cluster.start();
    ["vm1", "secret"].iter().for_each(|volume| cluster.create_volume(volume, "16MiB"));
    let xsan = |command: &str| cluster.ok(&command.split(' ').collect::<Vec<_>>());

    let [right, rotated, missing] = ["right", "rotated", "missing"].map(|dir| cluster.dir().join(dir));
    cluster.ok(&["client", "create", "hv1", "--dir", &name(&right)]);
    assert_eq!(right.join("client-key.pem").metadata().expect("a key").mode() & 0o777, 0o600);
    std::fs::create_dir(&missing).expect("a directory");
    std::fs::copy(right.join("ca-cert.pem"), missing.join("ca-cert.pem")).expect("copied");
    xsan("grant add vm1 --client hv1");
    xsan("snapshot create vm1 --name first");
    xsan("volume clone vm1@first copy");
    assert_eq!(xsan("grant list copy")["restricted"], true);
    xsan("grant default deny");

    let port = address.port();
    let nbdinfo = |option: &str, export: &str, dir: &Path| {
        let uri = format!("nbds://localhost:{port}/{export}?tls-certificates={}", dir.display());
        outcome(tool("nbdinfo").args([option, &uri]))
    };
    let opens = |export: &str, dir: &Path, expected: bool| {
        for tried in [nbdinfo("--size", export, dir), qemu_io(port, export, dir, &["-r", "-c", "read 0 512"])] {
            assert_eq!(tried.code == 0, expected, "{export} with {}: {tried:?}", dir.display());
        }
    };
    opens("vm1", &right, true);
    opens("vm1@first", &right, true);
    assert_eq!(qemu_io(port, "vm1", &right, &["-c", "write -P 7 0 4k"]).code, 0);
    let listed = nbdinfo("--list", "", &right).stdout;
    assert!(listed.contains("\"vm1\"") && !listed.contains("secret"), "{listed}");
    let generation = xsan("volume stat secret")["generation"].clone();
    let [denied, unknown] = ["secret", "absent"].map(|export| qemu_io(port, export, &right, &["-c", "read 0 512"]));
    assert_eq!((denied.code, denied.stderr.replace("secret", "absent")), (1, unknown.stderr));
    assert_eq!(xsan("volume stat secret")["generation"], generation, "the volume was not taken over");
    opens("vm1", &missing, false);
    opens("vm1@first", &missing, false);
    opens("vm1", &forge(&right), false);

    cluster.ok(&["client", "rotate", "hv1", "--dir", &name(&rotated)]);
    opens("vm1", &right, true);
    xsan("client retire hv1 --yes");
    opens("vm1", &right, false);
    opens("vm1", &rotated, true);
    xsan("client revoke hv1");
    opens("vm1", &rotated, false);

    let connect = async || Client::connect(Stream::connect_tcp(address).await.expect("TCP"), &Connect::to("vm1")).await;
    assert!(connect().await.is_err());
    xsan("grant add vm1 --network 127.0.0.0/8");
    let mut writer = connect().await.expect("granted");
    xsan("grant add vm1 --network 127.0.0.0/8 --read-only");
    assert!(writer.write(0, &[8; 512], 0).await.is_err());
    let mut reader = connect().await.expect("granted");
    assert!(reader.write(0, &[8; 512], 0).await.is_err());
    let mut stranger = Negotiation::start(Stream::connect_tcp(address).await.expect("TCP"), 3).await.expect("NBD");
    stranger.must(option::STARTTLS, &[]).await.expect("TLS is offered");
    stranger.stream().write_all(&[22, 3, 1, 0, 4, 1, 0xff, 0xff, 0xff]).await.expect("a ClientHello of 16 MiB begins");
    let closed = async { while matches!(stranger.stream().read(&mut [0; 64]).await, Ok(1..)) {} };
    within("an oversized TLS handshake is refused", closed).await;
    assert_eq!(reader.read(0, 512).await.expect("read"), [7; 512]);
    cluster.guest("secret").await.write(0, &[1; 512], 0).await.expect("the daemon's user needs no grant");
    let widened = cluster.run(&["grant", "add", "vm1", "--network", "127.0.0.0/8"]);
    assert!(widened.code == 0 && widened.stderr.contains("this grant was read-only"), "{widened:?}");

    if cluster.dir().metadata().expect("the directory").uid() != 0 {
        return skipped("only root can act as other users");
    }
    let opens_as = |uid: u32, export: &str, socket: &Path| {
        let uri = format!("nbd+unix:///{export}?socket={}", socket.display());
        outcome(tool("nbdinfo").args(["--size", &uri]).uid(uid).gid(uid)).code == 0
    };
    let (shared, own) = (cluster.dir().join("nbd.sock"), cluster.dir().join("volumes/secret.sock"));
    xsan("grant add vm1 --local");
    xsan(&format!("grant add secret --socket {NOBODY}"));
    eventually("the socket serves its user", || opens_as(NOBODY, "secret", &own).then_some(()).ok_or("no".into()));
    assert!(!opens_as(NOBODY, "vm1", &own) && !opens_as(0, "vm1", &own));
    let other = NOBODY - 1;
    assert!(opens_as(other, "vm1", &shared) && !opens_as(other, "secret", &shared) && !opens_as(other, "secret", &own));
    assert!(xsan("virt xml secret")["xml"].as_str().is_some_and(|xml| xml.contains(&name(&own))));
    xsan(&format!("grant remove secret --socket {NOBODY}"));
    eventually("the socket is removed", || if own.exists() { Err("it exists".into()) } else { Ok(()) });
}

#[test]
fn a_guest_keeps_its_tls_disk_across_a_failover_until_it_is_revoked() {
    const ADDRESS: &str = "10.77.0.50";
    if !installed(&["qemu-io"]) {
        return;
    }
    let mut hosts = match Hosts::in_network_with(3, 1, "2+1") {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    let certificates = hosts.dir(1).with_file_name("hv1");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    hosts.ok(2, &["client", "create", "hv1", "--dir", &name(&certificates)]);
    hosts.ok(3, &["volume", "set-address", "vm1", &format!("{ADDRESS}/24"), "--client", "hv1"]);
    assert!(hosts.ok(1, &["virt", "xml", "vm1"])["xml"].as_str().is_some_and(|xml| xml.contains("tls='yes'")));
    let mut first = 0;
    eventually("a host has the address", || {
        let volume = hosts.ok(1, &["volume", "stat", "vm1"]);
        first = (1..=3).find(|node| volume["address"]["node"] == format!("n{node}")).ok_or(volume.to_string())?;
        Ok(())
    });
    let plain =
        outcome(hosts.network().on(4, Path::new("qemu-io")).args(["-c", "quit", &format!("nbd://{ADDRESS}/vm1")]));
    assert!(plain.stderr.contains("export not available"), "{plain:?}");

    let mut disk = GuestDisk::open_as(hosts.network(), 4, ADDRESS, "vm1", Some(&certificates));
    disk.write();
    hosts.kill(first);
    disk.write();
    disk.check();

    let survivor = first % 3 + 1;
    let has_clients = |count: u64| {
        eventually("the number of connections", || {
            let volume = hosts.ok(survivor, &["volume", "stat", "vm1"]);
            if volume["clients"] == count { Ok(()) } else { Err(volume.to_string()) }
        });
    };
    has_clients(1);
    hosts.ok(survivor, &["client", "revoke", "hv1"]);
    has_clients(0);
    drop(disk);
    hosts.stop();
}
