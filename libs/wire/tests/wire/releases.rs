//! Nodes of different releases work together.

use crate::support::*;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Env, Stream};
use xsan_types::{Appended, DeviceId, Epoch, Incarnation, NodeId};
use xsan_wire::codec::{WireVersion, Writer};
use xsan_wire::frame::{Bounds, Header, Input, Kind, PayloadCheck};
use xsan_wire::handshake::{Hello, Welcome};
use xsan_wire::message::{NodeRequest, operation};
use xsan_wire::node::{AppendMode, NodeApi, Priority, PutShard, Room};
use xsan_wire::{Ca, Class, Connect, NodeKey, Peer, RemoteNode};

/// What a server was asked, by numbers.
type Asked = Arc<Mutex<Vec<u16>>>;

/// Speaks as the first release does: it looks for bulk bytes before it looks whether it knows the call.
async fn first_release(mut stream: impl AsyncRead + AsyncWrite + Unpin, asked: Asked) {
    let mut input = Input::new(BufPool::new(0, 0), Bounds::PEERS, false);
    while let Ok(count @ 1..) = stream.read(input.room()).await {
        input.filled(count);
        while let Some(frame) = input.next_frame().expect("sound") {
            let Header { kind, service, code, id, .. } = frame.header;
            let answer = |status| Header { service, id, code: status, ..Header::of(Kind::Answer) };
            let bytes = match (kind, code) {
                (Kind::Hello, _) => welcome(),
                (_, operation::APPEND | operation::APPEND_SHARD) => self::frame(&answer(0), &4096u64.to_le_bytes()),
                (_, operation::PUT_SHARD) => self::frame(&answer(0), &[]),
                _ => self::frame(&answer(3), &[]),
            };
            if kind == Kind::Request {
                lock(&asked).push(code);
            }
            stream.write_all(&bytes).await.expect("the client listens");
        }
    }
}

fn welcome() -> Vec<u8> {
    let mut meta = Vec::new();
    Welcome { version: 1, node: SERVER, instance: 1, requests_max: 512, bytes_max: 32 << 20 }.put(&mut meta);
    frame(&Header::of(Kind::Welcome), &meta)
}

fn connector(env: &Env, asked: &Asked) -> Arc<dyn Connect> {
    let (env, asked) = (env.clone(), Arc::clone(asked));
    Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
        let (ours, theirs) = Stream::memory_pair(1 << 20);
        drop(env.spawn("first release", first_release(theirs, Arc::clone(&asked))));
        Box::pin(async move { Ok(ours) })
    })
}

#[test]
fn a_node_of_the_first_release_gets_the_calls_that_it_knows() {
    run(|env| async move {
        let asked = Asked::default();
        let remote = RemoteNode::new(Peer::new(&endpoint(&env, CLIENT), SERVER, &connector(&env, &asked)));
        let (device, shard) = (DeviceId(1), shard(1));
        for _ in 0..2 {
            assert_eq!(remote.append(member(), segment(1), 0, pattern(4096), Room::Reserve).await, Ok(4096));
            let appended = remote.append_shard(device, Incarnation(9), shard, 0, vec![pattern(4096)], Room::Reserve);
            assert_eq!(appended.await, Ok(4096));
            let (epoch, hash, data) = (Epoch(6), [7; 32], vec![pattern(4096)]);
            let put = PutShard { device, shard, epoch, hash, data, room: Room::Free };
            assert_eq!(remote.put_shard(put).await, Ok(()));
        }
        // Each connection learns it once: bytes are not sent twice for ever.
        assert_eq!(*lock(&asked), [21, 3, 18, 23, 11, 3, 18, 11]);
    });
}

#[test]
fn an_older_node_gets_plain_appends_which_do_not_count_as_flushed() {
    run(|env| async move {
        let (asked, mode) = (Asked::default(), AppendMode { room: Room::Free, flush: true });
        let remote = RemoteNode::new(Peer::new(&endpoint(&env, CLIENT), SERVER, &connector(&env, &asked)));
        for _ in 0..2 {
            let record = remote.append_with(member(), segment(1), 0, pattern(4096), mode).await;
            let row =
                remote.append_shard_with(DeviceId(1), Incarnation(9), shard(1), 0, vec![pattern(4096)], mode).await;
            assert_eq!([record.ok(), row.ok()], [Some(Appended::unflushed(4096)); 2]);
        }
        assert_eq!(*lock(&asked), [3, 18, 3, 18]);
    });
}

#[test]
fn a_node_that_lacks_priorities_keeps_the_older_calls_until_it_refuses_them_too() {
    run(|env| async move {
        let asked = Asked::default();
        let remote = RemoteNode::new(Peer::new(&endpoint(&env, CLIENT), SERVER, &connector(&env, &asked)));
        for _ in 0..2 {
            let (epoch, hash, data) = (Epoch(6), [7; 32], vec![pattern(4096)]);
            let put = PutShard { device: DeviceId(1), shard: shard(1), epoch, hash, data, room: Room::Free };
            assert_eq!(remote.put_shard_with(put, Priority::Rebuild).await, Ok(()));
        }
        assert_eq!(*lock(&asked), [24, 23, 11, 11]);
    });
}

#[test]
fn all_workers_share_one_connection_to_a_node_of_version_1_until_it_is_upgraded() {
    run(|_| async move {
        let env = xsan_env::workers::start(3).expect("workers");
        let (old, new) = (connector(&env, &Asked::default()), pair(&env).direct.connector());
        let (is_upgraded, made) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (upgraded, count) = (Arc::clone(&is_upgraded), Arc::clone(&made));
        let connect: Arc<dyn Connect> = Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
            count.fetch_add(1, Ordering::Relaxed);
            if upgraded.load(Ordering::Relaxed) { new.connect() } else { old.connect() }
        });
        let remote = RemoteNode::new(Peer::new(&endpoint(&env, CLIENT), SERVER, &connect));
        let connections_after_appends = async || {
            for worker in 0..3 {
                let remote = remote.clone();
                let append = async move { remote.append(member(), segment(1), 0, pattern(4096), Room::Free).await };
                assert_eq!(env.on_worker(worker).run("append", append).await, Ok(4096));
            }
            made.load(Ordering::Relaxed)
        };
        assert_eq!(connections_after_appends().await, 1);
        is_upgraded.store(true, Ordering::Relaxed);
        remote.devices().await.expect("an answer on a new bulk connection");
        assert_eq!(connections_after_appends().await, 1 + 3);
    });
}

fn credentials(ca: &Ca, node: NodeId) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let key = NodeKey::new().expect("a key");
    let certificate = ca.issue(node, key.public()).expect("a certificate");
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).expect("PEM");
    (vec![certificate], PrivateKeyDer::from_pem_slice(key.pem().as_bytes()).expect("PEM"))
}

#[test]
fn a_server_of_version_1_gets_payload_crcs_under_tls() {
    run(|env| async move {
        let ca = Ca::new(CLUSTER).expect("a CA");
        let (chain, key) = credentials(&ca, SERVER);
        #[expect(deprecated, reason = "as the releases did")]
        let config = ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).expect("usable");
        let (acceptor, spawner) = (TlsAcceptor::from(Arc::new(config)), env.clone());
        let connect: Arc<dyn Connect> = Arc::new(move || -> BoxFuture<'static, std::io::Result<Stream>> {
            let (ours, theirs) = Stream::memory_pair(1 << 20);
            let accepted = acceptor.accept(theirs);
            let served = async move { first_release(accepted.await.expect("TLS"), Asked::default()).await };
            drop(spawner.spawn("first release", served));
            Box::pin(async move { Ok(ours) })
        });
        let client = endpoint(&env, CLIENT).with_tls(tls(&env, &ca, CLIENT));
        let remote = RemoteNode::new(Peer::new(&client, SERVER, &connect));
        assert_eq!(remote.append(member(), segment(1), 0, pattern(4096), Room::Free).await, Ok(4096));
    });
}

#[test]
fn answers_under_tls_have_a_payload_crc_only_in_version_1() {
    run(|env| async move {
        let ca = Ca::new(CLUSTER).expect("a CA");
        let far = pair_of(&endpoint(&env, CLIENT), &endpoint(&env, SERVER).with_tls(tls(&env, &ca, SERVER)));
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("PEM")).expect("a CA");
        let (chain, key) = credentials(&ca, CLIENT);
        #[expect(deprecated, reason = "as the releases did")]
        let config = ClientConfig::builder().with_root_certificates(roots).with_client_auth_cert(chain, key);
        let connector = TlsConnector::from(Arc::new(config.expect("usable")));
        let name = ServerName::try_from(format!("n{}.{CLUSTER}.xsan.internal", SERVER.0)).expect("a name");
        for (newest, check) in [(1, PayloadCheck::Crc), (2, PayloadCheck::Tls)] {
            let (ours, theirs) = Stream::memory_pair(1 << 20);
            far.server.accept(theirs);
            let mut stream = connector.connect(name.clone(), ours).await.expect("TLS");
            let (versions, class) = ((1, newest), Class::Guest);
            let hello = Hello { versions, cluster: CLUSTER, node: CLIENT, instance: 1, target: SERVER, class, link: 8 };
            let read = NodeRequest::ReadShard { device: DeviceId(1), shard: shard(1), offset: 0, length: 4096 };
            let header = Header { service: 1, code: read.operation(), ..Header::of(Kind::Request) };
            let (mut meta, mut body) = (Vec::new(), Vec::new());
            hello.put(&mut meta);
            read.put(&mut Writer::new(&mut body, WireVersion::V1));
            let frames = [frame(&Header::of(Kind::Hello), &meta), frame(&header, &body)];
            stream.write_all(&frames.concat()).await.expect("the server listens");
            let mut input = Input::new(BufPool::new(0, 0), Bounds::PEERS, false);
            input.set_check(check);
            let mut payloads = Vec::new();
            while payloads.len() < 2 {
                let count = stream.read(input.room()).await.expect("an answer");
                input.filled(count);
                while let Some(frame) = input.next_frame().expect("checksums as negotiated") {
                    payloads.push(frame.payload.bytes());
                }
            }
            assert_eq!(payloads, [0, 4096]);
        }
    });
}
