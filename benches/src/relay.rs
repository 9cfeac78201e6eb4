//! A TCP relay on loopback that delays all bytes, as a slow link does.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::linux::net::TcpStreamExt;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 256 << 10;
/// Chunks in transit in one direction. The sender waits beyond that.
const CHUNKS_MAX: usize = 1024;
/// So much may wait for a limited link.
const ROUTER_QUEUE: Duration = Duration::from_millis(10);
const REQUEST_BYTES_MAX: usize = 4000;

/// A link that several relays can share.
#[derive(Default)]
pub struct Link {
    round_trip: Duration,
    /// In each direction.
    bytes_per_second: Option<f64>,
    traffic: Mutex<Traffic>,
}

/// What a link has carried.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    /// In both directions.
    pub bytes: u64,
    /// When it began and ceased to carry more than requests.
    pub busy: Option<(Instant, Instant)>,
    /// Towards the servers, and back.
    free_at: [Option<Instant>; 2],
}

impl Link {
    /// One with a limited rate.
    #[must_use]
    pub fn limited(round_trip: Duration, bytes_per_second: f64) -> Arc<Self> {
        Arc::new(Self { round_trip, bytes_per_second: Some(bytes_per_second), traffic: Mutex::default() })
    }

    /// The traffic since the last call.
    pub fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns when these bytes have left the sender.
    fn carry(&self, bytes: usize, direction: usize) -> Instant {
        let (mut traffic, now) = (self.traffic.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let takes = self.bytes_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate));
        let sent_at = traffic.free_at[direction].map_or(now, |free_at| free_at.max(now)) + takes;
        (traffic.bytes, traffic.free_at[direction]) = (traffic.bytes + bytes as u64, Some(sent_at));
        if bytes > REQUEST_BYTES_MAX {
            traffic.busy = Some((traffic.busy.map_or(now, |(began, _)| began), sent_at));
        }
        sent_at
    }

    /// Relays connections to `target` until the process ends. Returns the address to use instead.
    pub fn relay(self: &Arc<Self>, target: &str) -> io::Result<String> {
        let (link, target, listener) = (Arc::clone(self), target.to_owned(), TcpListener::bind("127.0.0.1:0")?);
        let address = listener.local_addr()?.to_string();
        let relay = move |client: TcpStream| -> io::Result<()> {
            let server = TcpStream::connect(&target)?;
            forward(client.try_clone()?, server.try_clone()?, Arc::clone(&link), 0)?;
            forward(server, client, Arc::clone(&link), 1)
        };
        // After an error the client sees its connection end.
        thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(relay(client))));
        Ok(address)
    }
}

/// As [`Link::relay`], on a link of its own that only delays.
pub fn start(target: &str, round_trip: Duration) -> io::Result<String> {
    if round_trip.is_zero() {
        return Ok(target.to_owned());
    }
    Arc::new(Link { round_trip, ..Link::default() }).relay(target)
}

fn forward(mut from: TcpStream, mut to: TcpStream, link: Arc<Link>, direction: usize) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = std::sync::mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(bytes @ 1..) = from.read(&mut chunk) {
            // Otherwise a server that uses Nagle's algorithm would wait 40 ms for the relay.
            let _ = from.set_quickack(true);
            let sent_at = link.carry(bytes, direction);
            if sender.send((sent_at + link.round_trip / 2, chunk[..bytes].to_vec())).is_err() {
                return;
            }
            thread::sleep(sent_at.saturating_duration_since(Instant::now() + ROUTER_QUEUE));
        }
    });
    thread::spawn(move || {
        let _ = chunks.iter().try_for_each(|(due, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
