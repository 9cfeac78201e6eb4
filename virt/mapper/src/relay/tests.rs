use super::*;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::io::{DuplexStream, duplex};
use xsan_env::os::OsRuntime;

const BLOCK: usize = 4096;

/// Plays the kernel, and the daemon of each connection.
struct Rig {
    kernel: DuplexStream,
    connections: mpsc::Sender<Result<DuplexStream, Obstacle>>,
    attempts: Arc<AtomicUsize>,
    relay: tokio::task::JoinHandle<bool>,
}

fn start() -> (Rig, DuplexStream) {
    let ((kernel, own), (daemon, first)) = (duplex(1 << 20), duplex(1 << 20));
    let ((connections, offered), attempts) = (mpsc::channel(4), Arc::<AtomicUsize>::default());
    let (offered, counter) = (Arc::new(tokio::sync::Mutex::new(offered)), Arc::clone(&attempts));
    let connect = move || {
        counter.fetch_add(1, Relaxed);
        let offered = Arc::clone(&offered);
        async move { offered.lock().await.recv().await.unwrap_or(Err(Obstacle::Unreachable)) }
    };
    let relay =
        tokio::spawn(async move { run(&OsRuntime::current(), &Backlog::default(), own, Some(first), connect).await });
    (Rig { kernel, connections, attempts, relay }, daemon)
}

impl Rig {
    async fn send(&mut self, command: u16, cookie: u64) {
        let length = if matches!(command, command::READ | command::WRITE) { BLOCK as u64 } else { 0 };
        let header = UnverifiedRequest { flags: 0, command, cookie, offset: cookie * length, length };
        let payload = vec![cookie as u8; header.payload_bytes(Style::Simple) as usize];
        self.kernel.write_all(&[header.encode(Style::Simple), payload].concat()).await.expect("sent");
    }

    async fn expect(&mut self, errno: u32, cookie: u64, data: &[u8]) {
        let expected = [&reply_header(errno, cookie), data].concat();
        let mut found = vec![0; expected.len()];
        self.kernel.read_exact(&mut found).await.expect("a reply");
        assert!(found == expected, "the reply to request {cookie}");
    }

    async fn accept(&self) -> DuplexStream {
        let (daemon, own) = duplex(1 << 20);
        self.connections.send(Ok(own)).await.expect("the relay runs");
        daemon
    }
}

/// Receives a request, and returns its cookie and its payload.
async fn receive(daemon: &mut DuplexStream, command: u16) -> (u64, Vec<u8>) {
    let (mut bytes, mut payload) = ([0; 28], Vec::new());
    daemon.read_exact(&mut bytes).await.expect("a request");
    let header = UnverifiedRequest::parse(Style::Simple, &bytes).ok().flatten().expect("a header");
    read_payload(daemon, header.payload_bytes(Style::Simple), &mut payload).await.expect("a payload");
    assert_eq!(header.command, command);
    (header.cookie, payload)
}

async fn serve(daemon: &mut DuplexStream, command: u16, data: &[u8]) -> Vec<u8> {
    let (cookie, payload) = receive(daemon, command).await;
    daemon.write_all(&[&reply_header(0, cookie), data].concat()).await.expect("sent");
    payload
}

#[tokio::test]
async fn unanswered_requests_are_resent_in_order_and_a_torn_reply_never_reaches_the_kernel() {
    let (mut rig, mut daemon) = start();
    for (command, cookie) in [(command::WRITE, 9), (command::READ, 8), (command::WRITE, 7)] {
        rig.send(command, cookie).await;
    }
    serve(&mut daemon, command::WRITE, &[]).await;
    rig.expect(0, 9, &[]).await;
    serve(&mut daemon, command::READ, &[1; BLOCK / 2]).await;
    drop(daemon);
    rig.connections.send(Err(Obstacle::Unreachable)).await.expect("the relay runs");
    let mut daemon = rig.accept().await;
    serve(&mut daemon, command::READ, &[2; BLOCK]).await;
    assert_eq!(serve(&mut daemon, command::WRITE, &[]).await, [7; BLOCK]);
    rig.expect(0, 8, &[2; BLOCK]).await;
    rig.expect(0, 7, &[]).await;
}

#[tokio::test]
async fn a_flush_is_skipped_only_if_an_earlier_one_has_covered_every_answered_write() {
    let (mut rig, mut daemon) = start();
    rig.send(command::FLUSH, 1).await;
    rig.expect(0, 1, &[]).await;
    rig.send(command::WRITE, 2).await;
    serve(&mut daemon, command::WRITE, &[]).await;
    rig.expect(0, 2, &[]).await;
    rig.send(command::FLUSH, 3).await;
    let (flush, _) = receive(&mut daemon, command::FLUSH).await;
    rig.send(command::TRIM, 4).await;
    serve(&mut daemon, command::TRIM, &[]).await;
    rig.expect(0, 4, &[]).await;
    daemon.write_all(&reply_header(0, flush)).await.expect("sent");
    rig.expect(0, 3, &[]).await;

    // That flush began before the trim was answered, and the next one fails.
    rig.send(command::FLUSH, 5).await;
    let (flush, _) = receive(&mut daemon, command::FLUSH).await;
    daemon.write_all(&reply_header(5, flush)).await.expect("sent");
    rig.expect(5, 5, &[]).await;
    rig.send(command::DISC, 6).await;
    serve(&mut daemon, command::FLUSH, &[]).await;
    assert!(rig.relay.await.expect("it ends"));
    assert_eq!(rig.kernel.read(&mut [0]).await.expect("the end"), 0, "the kernel has not asked for that flush");
}

#[tokio::test]
async fn a_refused_device_asks_again_only_for_a_request_and_a_fenced_one_never() {
    let (mut rig, daemon) = start();
    drop(daemon);
    for obstacle in [Obstacle::Refused, Obstacle::Fenced] {
        rig.connections.send(Err(obstacle)).await.expect("the relay runs");
    }
    // Several times the pause before a retry.
    tokio::time::sleep(RETRY_AFTER.0 * 16).await;
    assert!(rig.attempts.load(Relaxed) <= 1);
    let _unused = rig.accept().await;
    for cookie in [1, 2] {
        rig.send(command::WRITE, cookie).await;
        rig.expect(Errno::Io as u32, cookie, &[]).await;
    }
    assert_eq!(rig.attempts.load(Relaxed), 2);
}
