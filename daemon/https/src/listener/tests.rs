//! The limits of a site, over loopback.
#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

use super::*;
use crate::Routes;
use raft_meta::MetaState;
use std::net::SocketAddr;
use tokio::io::AsyncReadExt;
use xsan_api::Done;
use xsan_env::OsRuntime;
use xsan_types::ClusterId;

const REQUEST: &str = "GET /v1/volumes/a/key HTTP/1.1\r\n";

async fn handler(_: axum::Extension<Caller>) -> Result<Json<Done>, !> {
    Ok(Json(Done {}))
}

async fn start(limits: &'static Limits) -> SocketAddr {
    let (env, view) = (OsRuntime::current(), Arc::new(MetaState::new(ClusterId(1), false)));
    let api = Routes::default().serve(xsan_api::op::check_volume_key(), handler).into_router(|it| it, |it| it);
    let clock = Arc::new(|| xsan_cluster::clock::ClusterTime::of_clock(0));
    let site = Site::new(env.clone(), Arc::new(move || Arc::clone(&view)), clock, api, Router::new());
    let listener = Listener::tcp(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let address = listener.tcp_address().expect("an address");
    drop(env.spawn("site", accept(env.clone(), listener, Served::Site(Box::new(site), None), limits)));
    address
}

async fn send(address: SocketAddr, text: &str) -> Stream {
    let stream = Stream::connect_tcp(address).await.expect("connected");
    // The server may refuse before it has read everything.
    let _ = stream.write_all(text.as_bytes()).await;
    stream
}

/// Everything until the server closes the connection.
async fn response(mut stream: Stream) -> String {
    let mut bytes = Vec::new();
    let closed = OsRuntime::current().timeout(Duration::from_secs(60), stream.read_to_end(&mut bytes)).await;
    assert!(closed.is_some(), "the connection stays open");
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test]
async fn oversized_and_excess_requests_are_refused() {
    let address = start(&SITE).await;
    let refused = [
        (format!("{REQUEST}content-length: 65537\r\n\r\n{}", "a".repeat(65537)), " 413 "),
        (format!("{REQUEST}transfer-encoding: chunked\r\n\r\n{}", "1\r\na\r\n".repeat(65537)), " 413 "),
        (format!("{REQUEST}a: {}", "a".repeat(64 << 10)), " 431 "),
        (format!("{REQUEST}connection: close\r\ncontent-length: 65536\r\n\r\n{}", "a".repeat(65536)), " 401 "),
    ];
    for (request, status) in refused {
        let text = response(send(address, &request).await).await;
        assert!(text.contains(status), "{status}: {text}");
    }
    let (stream, mut buffer) = (send(address, "").await, [0; 4096]);
    for number in 0.. {
        stream.write_all(format!("{REQUEST}\r\n").as_bytes()).await.expect("sent");
        let count = stream.read(&mut buffer).await.expect("a response");
        if buffer[..count].starts_with(b"HTTP/1.1 429") {
            break;
        }
        assert!(number < 100_000, "the rate is not limited");
    }
}

#[tokio::test]
async fn a_request_that_stays_incomplete_is_closed() {
    static HASTY: Limits = Limits { idle_timeout: Duration::from_millis(50), ..SITE };
    let address = start(&HASTY).await;
    for start in ["", REQUEST, "POST /v1/a HTTP/1.1\r\ncontent-length: 2\r\n\r\n{"] {
        assert_eq!(response(send(address, start).await).await, "");
    }
}

#[tokio::test]
async fn a_source_at_its_limit_replaces_its_own_idle_connection() {
    // The table has space for 8 connections, and one source for 2.
    static SMALL: Limits = Limits { connections_max: 8, idle_timeout: Duration::from_secs(3600), ..SITE };
    let address = start(&SMALL).await;
    let (oldest, _other) = (send(address, REQUEST).await, send(address, REQUEST).await);
    let complete = format!("{REQUEST}connection: close\r\n\r\n");
    while !response(send(address, &complete).await).await.contains(" 401 ") {
        OsRuntime::current().sleep(GRACE).await;
    }
    assert_eq!(response(oldest).await, "");
}
