//! The rules, the certificates and the stored bytes, on a metadata state without a cluster.

use crate::authority::Authority;
use crate::confinement::{Confined, limit};
use crate::copies::Audience;
use crate::network::Network;
use crate::offers::OFFERED_FOR;
use crate::records::{self, Certificate, Client, Grants, SINGLE, Settings, fingerprint};
use crate::rules::{Credential, Source, permission};
use crate::{Offers, clients, grants, health};
use raft_meta::{AckPolicy, Command, MetaState, NodeState, Record, Table, Transaction};
use rcgen::KeyPair;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{CreateClient, DefaultAccess, Grant, Grantee, HealthCode, IssuedCertificate};
use xsan_cluster::ClusterError;
use xsan_env::Moment;
use xsan_gateway::gate::Permission::{self, ReadOnly, ReadWrite};
use xsan_types::{ClusterId, DeviceId, NodeId, PoolId, VolumeId};
use xsan_virt::running::{Export, Guest};
use xsan_wire::Ca;

const CLUSTER: ClusterId = ClusterId(7);
const VM1: VolumeId = VolumeId(1);
const VM2: VolumeId = VolumeId(2);

fn new_authority() -> Option<raft_meta::hosts::Authority> {
    let ca = Ca::new(CLUSTER).unwrap();
    Some(raft_meta::hosts::Authority { certificate: ca.certificate_pem().to_owned(), key: ca.key_pem() })
}

fn create_volume(state: &mut MetaState, name: &str) {
    state
        .apply(&Command::CreateVolume { name: name.parse().unwrap(), pool: PoolId(1), size: 1 << 30, ack: None })
        .unwrap();
}

/// Three nodes, and the volumes vm1 and vm2.
fn cluster() -> MetaState {
    let mut state = MetaState::new(CLUSTER, false);
    for number in 1..=3 {
        let (node, name) = (NodeId(number), format!("n{number}").parse::<raft_meta::Name>().unwrap());
        state.apply(&Command::AddNode { name: name.clone(), host: name, rack: None, zone: None }).unwrap();
        state.apply(&Command::AddDevice { device: DeviceId(number.into()), node, capacity: 100 << 30 }).unwrap();
        state.apply(&Command::SetNodeState { node, state: NodeState::Up }).unwrap();
    }
    let (name, scheme, ack) = ("p".parse().unwrap(), "2+1".parse().unwrap(), AckPolicy::Replicated);
    state.apply(&Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(32), ack }).unwrap();
    create_volume(&mut state, "vm1");
    create_volume(&mut state, "vm2");
    state.hosts.authority = new_authority();
    state
}

fn change<T>(state: &mut MetaState, decide: impl FnOnce(&MetaState, &mut Transaction) -> Result<T, ClusterError>) -> T {
    let mut changes = Transaction::default();
    let decision = decide(state, &mut changes).unwrap();
    state.apply(&changes.into()).unwrap();
    decision
}

fn grant(state: &mut MetaState, grantee: Grantee, read_only: bool) {
    change(state, |view, changes| grants::add(view, changes, "vm1", &[Grant { grantee, read_only }]));
}

fn public_key() -> String {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem()
}

fn create_client(state: &mut MetaState, id: u64) -> IssuedCertificate {
    let request = CreateClient { name: "hv1".into(), public_key: public_key() };
    change(state, |view, changes| clients::create(view, changes, &request, id, 0))
}

fn rotate(state: &mut MetaState) -> IssuedCertificate {
    change(state, |view, changes| clients::rotate(view, changes, "hv1", &public_key(), 0))
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

fn tcp(address: &str) -> Source {
    Source::Tcp(address.parse().unwrap())
}

fn with(state: &MetaState, issued: &IssuedCertificate, volume: VolumeId) -> Option<Permission> {
    let credential = Credential::new(state, fingerprint(&der(&issued.certificate)));
    permission(state, &tcp("10.0.0.1"), Some(&credential), volume)
}

#[test]
fn a_volume_admits_only_its_strongest_matching_grant_and_never_reopens_by_itself() {
    let mut state = cluster();
    let own = |user: &str| Source::VolumeSocket(VM1, user.parse().unwrap());
    let sources = [tcp("10.0.0.1"), tcp("10.0.0.2"), tcp("10.0.1.1"), Source::SharedSocket, own("qemu"), own("other")];
    let all = |state: &MetaState, volume| sources.each_ref().map(|source| permission(state, source, None, volume));
    let open = [None, None, None, Some(ReadWrite), None, None];
    assert_eq!(all(&state, VM1), open);
    grant(&mut state, Grantee::Local, false);
    change(&mut state, |view, changes| grants::remove(view, changes, "vm1", &Grantee::Local));
    assert_eq!(all(&state, VM1), [None; 6]);
    grant(&mut state, Grantee::Network { network: "10.0.0.1".into() }, false);
    grant(&mut state, Grantee::Network { network: "10.0.0.0/24".into() }, true);
    grant(&mut state, Grantee::Socket { user: "qemu".into() }, false);
    state.apply(&Command::RenameVolume { volume: VM1, name: "renamed".parse().unwrap() }).unwrap();
    assert_eq!(all(&state, VM1), [Some(ReadWrite), Some(ReadOnly), None, None, Some(ReadWrite), None]);
    assert_eq!(all(&state, VM2), open);
    let mut changes = Transaction::default();
    grants::set_default(&state, &mut changes, DefaultAccess::Deny);
    state.apply(&changes.into()).unwrap();
    assert_eq!(all(&state, VM2), [None; 6]);
}

#[test]
fn a_copy_stays_restricted_under_another_name() {
    let mut state = cluster();
    create_volume(&mut state, "copy");
    let copy = state.volume_named("copy").unwrap().id;
    change(&mut state, |view, changes| Audience::of_backup(view, None, true).limit(view, changes, copy));
    state.apply(&Command::RenameVolume { volume: copy, name: "renamed".parse().unwrap() }).unwrap();
    create_volume(&mut state, "copy");
    let restricted = ["renamed", "copy"].map(|name| grants::describe(&state, name).unwrap().restricted);
    assert_eq!(restricted, [true, false]);
}

#[test]
fn a_replica_whose_primary_becomes_restricted_keeps_only_what_that_admits() {
    let mut state = cluster();
    assert!(Audience::of(&state, VM1).shown(&state).is_none());
    grant(&mut state, Grantee::Network { network: "10.0.0.1".into() }, false);
    for (has_local, expected) in [(false, None), (true, Some(ReadWrite))] {
        if has_local {
            grant(&mut state, Grantee::Local, false);
            change(&mut state, |view, changes| grants::reset(view, changes, "vm2"));
        }
        let audience = Audience::of_other_site(&state, Audience::of(&state, VM1).shown(&state).as_deref());
        assert!(audience.is_exceeded_by_default(&state, VM2));
        change(&mut state, |view, changes| audience.limit(view, changes, VM2));
        assert!(!audience.is_exceeded_by_default(&state, VM2));
        assert_eq!(
            [Source::SharedSocket, tcp("10.0.0.1")].map(|it| permission(&state, &it, None, VM2)),
            [expected, None]
        );
    }
}

fn attach(state: &mut MetaState, volume: VolumeId, node: u32, key: &str, is_attached: bool) {
    let client = raft_meta::ClientId { node: Some(NodeId(node)), key: key.into() };
    let attachment = is_attached.then(|| raft_meta::Attachment { description: String::new(), since_millis: 0 });
    state.apply(&Command::Attachments(vec![raft_meta::AttachmentChange { volume, client, attachment }])).unwrap();
}

fn qemu(pid: i32, guest: &str, disks: Vec<(Export, Permission)>) -> Confined {
    Confined { pid, identity: Some(format!("b:1:{pid}:3")), guest: Some(Guest { name: guest.into(), disks }) }
}

#[test]
fn a_confined_process_has_only_its_disks_and_its_attachments() {
    let mut state = cluster();
    let exports = [(VM1, "vm1"), (VM1, "vm1@a"), (VM1, "vm1@b"), (VM2, "vm2")];
    let own = |state: &MetaState, disks| {
        let process = qemu(2, "web1", disks);
        exports.map(|(volume, name)| process.own(state, volume, name))
    };
    let (named, writes, reads) = (|name: &str| Export::Named(name.into()), Some(ReadWrite), Some(ReadOnly));
    assert_eq!(own(&state, vec![(named("vm1"), ReadWrite)]), [writes, writes, writes, None]);
    assert_eq!(own(&state, vec![(named("vm1"), ReadOnly)]), [reads, None, None, None]);
    let layers = vec![(Export::Numbered(VM2), ReadWrite), (named("vm1@a"), ReadOnly)];
    assert_eq!(own(&state, layers), [None, reads, None, writes]);

    attach(&mut state, VM1, 1, "b:1:2:4", true);
    attach(&mut state, VM2, 1, "ro/b:1:2:3", true);
    assert_eq!(own(&state, vec![]), [None, None, None, reads], "an earlier process with its ID does not count");
    attach(&mut state, VM2, 1, "b:1:2:3", true);
    assert_eq!(own(&state, vec![(named("vm2"), ReadOnly)])[3], writes, "its disk has got an overlay");
}

#[test]
fn a_guest_needs_a_grant_only_while_older_hosts_may_run() {
    let mut state = cluster();
    grant(&mut state, Grantee::Network { network: "10.0.0.1".into() }, false);
    assert_eq!([VM1, VM2].map(|volume| limit(&state, volume, ReadWrite)), [None, Some(ReadWrite)]);
    state.apply(&Command::RaiseVersion { version: raft_meta::format::GUESTS_SINCE }).unwrap();
    assert_eq!(limit(&state, VM1, ReadWrite), Some(ReadWrite));
    grant(&mut state, Grantee::Local, true);
    assert_eq!([limit(&state, VM1, ReadWrite), limit(&state, VM2, ReadOnly)], [Some(ReadOnly); 2]);
}

#[test]
fn an_offer_admits_its_guest_or_the_first_process_until_it_expires() {
    let (offers, now, both) = (Offers::default(), Moment(0), [qemu(1, "web1", vec![]), qemu(2, "web2", vec![])]);
    let admitted = |volume, now, takes| both.each_ref().map(|process| offers.admits(volume, process, now, takes));
    offers.make(VM1, None, now);
    offers.make(VM2, Some("web2".into()), now);
    assert_eq!(admitted(VM1, now, false), [true, true]);
    for _ in 0..2 {
        assert_eq!([admitted(VM1, now, true), admitted(VM2, now, true)], [[true, false], [false, true]]);
    }
    offers.withdraw(VM2, Some("web2".into()));
    assert_eq!([admitted(VM1, now.after(OFFERED_FOR), true), admitted(VM2, now, true)], [[false; 2]; 2]);
}

#[test]
fn an_upgrade_admits_the_recorded_clients_and_no_others() {
    let mut state = cluster();
    let issued = create_client(&mut state, 1);
    let step = |state: &mut MetaState, node| {
        change(state, |view, changes| {
            crate::records::upgrade::step(view, Some(NodeId(node)), changes);
            Ok(())
        });
    };
    let sources = [tcp("10.0.0.1"), tcp("fd00::2"), tcp("10.0.0.3"), tcp("10.0.0.4"), Source::SharedSocket];
    let all = |state: &MetaState, volume| sources.each_ref().map(|source| permission(state, source, None, volume));
    let keys = ["ro/tcp/10.0.0.1#0", "tcp/10.0.0.1#0", "ro/tcp/fd00::2@7#0", "tcp/10.0.0.3,client=hv1#0", "b:1:2:3"];
    let (recorded, open) = ([Some(ReadWrite), Some(ReadOnly), None, None, Some(ReadWrite)], all(&state, VM2));
    keys.iter().for_each(|key| attach(&mut state, VM1, 1, key, true));
    assert_eq!(all(&state, VM1), recorded, "before anything is stored");

    // A stranger looks in at a host that is not upgraded yet.
    attach(&mut state, VM2, 2, "tcp/10.0.0.4#0", true);
    step(&mut state, 1);
    attach(&mut state, VM2, 2, "tcp/10.0.0.4#0", false);
    assert!(grants::reset(&state, &mut Transaction::default(), "vm1").is_err());
    keys.iter().for_each(|key| attach(&mut state, VM1, 1, key, false));
    assert_eq!((all(&state, VM1), with(&state, &issued, VM1), all(&state, VM2)), (recorded, Some(ReadWrite), open));

    // The host of this client never returns.
    attach(&mut state, VM2, 3, "tcp/10.0.0.3#0", true);
    state.apply(&Command::RaiseVersion { version: raft_meta::format::DEFAULTS_SINCE }).unwrap();
    (0..2).for_each(|_| step(&mut state, 1));
    assert_eq!(all(&state, VM2), [None, None, Some(ReadWrite), None, Some(ReadWrite)]);
    change(&mut state, |view, changes| grants::reset(view, changes, "vm2"));
    step(&mut state, 3);
    assert_eq!(all(&state, VM2), open, "an attachment admits nobody any more");
}

#[test]
fn the_local_grant_of_an_upgrade_ends_with_the_default_unless_it_is_confirmed() {
    for is_stored in [false, true] {
        let mut state = cluster();
        attach(&mut state, VM1, 1, "tcp/10.0.0.1#0", true);
        if is_stored {
            let mut changes = Transaction::default();
            records::upgrade::step(&state, Some(NodeId(1)), &mut changes);
            state.apply(&changes.into()).unwrap();
        }
        grant(&mut state, Grantee::Network { network: "10.0.0.2".into() }, false);
        assert!(grants::describe(&state, "vm1").unwrap().inherited_local);
        let both =
            |state: &MetaState| [Source::SharedSocket, tcp("10.0.0.1")].map(|it| permission(state, &it, None, VM1));
        let mut changes = Transaction::default();
        grants::set_default(&state, &mut changes, DefaultAccess::Deny);
        state.apply(&changes.into()).unwrap();
        assert_eq!(both(&state), [None, Some(ReadWrite)]);
        grant(&mut state, Grantee::Local, false);
        assert_eq!(both(&state), [Some(ReadWrite); 2]);
    }
}

#[test]
fn health_names_a_replica_until_it_admits_guests_on_the_network_as_its_primary_does() {
    let (mut state, mut changes) = (cluster(), Transaction::default());
    let mark = raft_meta::replicated::Replicated { group: "g".into(), is_replica: true, roots: [].into() };
    let network = || Grantee::Network { network: "10.0.0.1".into() };
    for (volume, grantee) in [(VM1, network()), (VM2, Grantee::Local)] {
        changes.put(&state, Some(volume), "", &mark);
        crate::copies::note_primary(&state, &mut changes, volume, &[Grant { grantee, read_only: false }]);
    }
    state.apply(&changes.into()).unwrap();
    assert_eq!(health::closed_replicas(&state).unwrap().code, HealthCode::REPLICA_NOT_GRANTED);
    grant(&mut state, network(), false);
    assert!(health::closed_replicas(&state).is_none());
}

#[test]
fn a_certificate_is_valid_until_it_is_retired_or_revoked_or_the_cluster_is_recovered() {
    let mut state = cluster();
    let first = create_client(&mut state, 1);
    grant(&mut state, Grantee::Client { name: "hv1".into() }, false);
    let second = rotate(&mut state);
    assert_eq!([&first, &second].map(|issued| with(&state, issued, VM1)), [Some(ReadWrite); 2]);
    change(&mut state, |view, changes| clients::revoke(view, changes, "hv1", 1));
    assert_eq!([&first, &second].map(|issued| with(&state, issued, VM1)), [None, Some(ReadWrite)]);
    assert_eq!(with(&state, &first, VM2), None, "not even an open volume");

    state.hosts.authority = new_authority();
    assert_eq!(with(&state, &second, VM1), None);
    assert_eq!(health::invalid_clients(&state).unwrap().code, HealthCode::CLIENTS_INVALID);
    let third = rotate(&mut state);
    assert_eq!((with(&state, &third, VM1), health::invalid_clients(&state).is_some()), (Some(ReadWrite), false));

    change(&mut state, |view, changes| clients::delete(view, changes, "hv1"));
    let namesake = create_client(&mut state, 2);
    assert_eq!([&third, &namesake].map(|issued| with(&state, issued, VM1)), [None; 2]);
    assert_eq!(grants::describe(&state, "vm1").unwrap().grants, []);
}

#[test]
fn a_damaged_record_admits_nobody() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Damaged(u8);
    impl Record for Damaged {
        const TABLE: Table = Table::AccessSettings;
    }
    let (mut state, mut changes) = (cluster(), Transaction::default());
    changes.put(&state, None, SINGLE, &Damaged(2));
    state.apply(&changes.into()).unwrap();
    assert_eq!(permission(&state, &Source::SharedSocket, None, VM1), None);
}

/// Hosts of every release verify their peers as `as_client` does.
#[test]
fn a_client_is_neither_a_node_nor_a_server_and_a_node_is_no_client() {
    let mut state = cluster();
    let issued = create_client(&mut state, 1);
    let stored = state.hosts.authority.clone().unwrap();
    let ca = Ca::from_pem(CLUSTER, &stored.key, &stored.certificate).unwrap();
    let node = der(&ca
        .issue(NodeId(1), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_raw())
        .unwrap());
    let (cluster_ca, client) = (der(&stored.certificate), der(&issued.certificate));
    // Not the copy that the client got: every host derives its own.
    let nbd_ca = Authority::of(&state).unwrap().certificate.der().clone();
    let roots = |ca: &CertificateDer<'static>| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.clone()).unwrap();
        Arc::new(roots)
    };
    #[expect(deprecated, reason = "ring needs no second library of ciphers")]
    let (provider, now) =
        (Arc::new(rustls::crypto::ring::default_provider()), UnixTime::since_unix_epoch(Duration::from_secs(1 << 30)));
    let chain = [nbd_ca.clone(), cluster_ca.clone()];
    let as_client = |ca, certificate| {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots(ca), Arc::clone(&provider)).build().unwrap();
        verifier.verify_client_cert(certificate, &chain, now).is_ok()
    };
    assert!(as_client(&nbd_ca, &client) && as_client(&cluster_ca, &node));
    assert!(!as_client(&cluster_ca, &client) && !as_client(&nbd_ca, &node));
    let servers = WebPkiServerVerifier::builder_with_provider(roots(&nbd_ca), Arc::clone(&provider)).build().unwrap();
    assert!(servers.verify_server_cert(&client, &[], &ServerName::try_from("hv1").unwrap(), &[], now).is_err());
}

#[test]
fn networks_match_by_prefix_and_ambiguous_ones_are_refused() {
    let contains =
        |network: &str, address: &str| network.parse::<Network>().unwrap().contains(address.parse().unwrap());
    assert!(
        contains("0.0.0.0/0", "9.9.9.9") && contains("fd00::/64", "fd00::1") && contains("10.0.0.128/25", "10.0.0.255")
    );
    assert!(
        !contains("::/0", "9.9.9.9") && !contains("fd00::/64", "fd00:1::1") && !contains("10.0.0.128/25", "10.0.0.127")
    );
    for wrong in ["", "10.0.0.5/24", "10.0.0.0/33", "10.0.0.0/", "::ffff:10.0.0.1", "h1"] {
        assert!(wrong.parse::<Network>().is_err(), "{wrong}");
    }
}

/// The examples of docs/format/access.md.
#[test]
fn records_keep_their_bytes() {
    fn check<R: Record + PartialEq + std::fmt::Debug>(record: &R, bytes: &[u8]) {
        assert_eq!(postcard::to_vec(record).unwrap(), bytes);
        assert_eq!(&postcard::from_bytes::<R>(bytes).unwrap(), record);
    }
    check(&Settings { deny_by_default: true }, &[1]);
    let certificates = vec![Certificate { fingerprint: [0xaa; 32], authority: [0xbb; 32], issued_millis: 1000 }];
    check(&Client { id: 300, certificates }, &[&[0xac, 2, 1][..], &[0xaa; 32], &[0xbb; 32], &[0xe8, 7]].concat());
    let network = |text: &str| records::Grantee::Network(text.parse().unwrap());
    let grantees = [
        (records::Grantee::Client(300), false),
        (network("10.0.5.0/24"), true),
        (network("::1"), false),
        (records::Grantee::Local, false),
        (records::Grantee::Socket("qemu".parse().unwrap()), false),
    ];
    let grants = Grants(grantees.map(|(grantee, read_only)| records::Grant { grantee, read_only }).into());
    let parts: [&[u8]; 7] =
        [&[5], &[0, 0xac, 2, 0], &[1, 0, 10, 0, 5, 0, 24, 1], &[1, 1], &[0; 15], &[1, 128, 0, 2, 0], b"\x03\x04qemu\0"];
    check(&grants, &parts.concat());
}
