//! Connections between guests and gateways.
//!
//! On a unix socket what one end writes is there at the other end. Over TCP it is on its way for a while, even if the
//! end that sent it has gone. So a gateway may get requests of a guest that has long had another connection (P12).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use xsan_env::net::Stream;
use xsan_env::{Env, Moment};

use crate::executor::Dice;
use crate::link::Weather;

/// Bytes that a socket holds for its reader.
const SOCKET_BYTES: usize = 256 << 10;
/// Pieces on their way at a time; more wait in the socket.
const PIECES: usize = 64;
const PIECE_BYTES: usize = 64 << 10;

/// Two ends of a unix socket.
#[must_use]
pub fn unix() -> (Stream, Stream) {
    Stream::memory_pair(SOCKET_BYTES)
}

/// What one direction of a connection goes through.
#[derive(Clone)]
pub struct Road {
    /// The world.
    pub world: Env,
    /// How long bytes take.
    pub weather: Arc<Weather>,
    /// Whether a piece of so many bytes is lost now. It arrives later, and nothing overtakes it.
    pub is_closed: Arc<dyn Fn(usize) -> bool + Send + Sync>,
}

/// Until a lost piece is sent again; doubled each time, as TCP does.
const RESEND_MIN: Duration = Duration::from_millis(10);
const RESEND_MAX: Duration = Duration::from_millis(640);

/// Two ends of a TCP connection through the network of `world`.
#[must_use]
pub fn tcp(world: &Env, weather: &Arc<Weather>, dice: &mut Dice) -> (Stream, Stream) {
    let road = Road { world: world.clone(), weather: Arc::clone(weather), is_closed: Arc::new(|_| false) };
    tapped([road.clone(), road], dice, [None, None])
}

/// Sees the bytes of one direction of a connection, in order.
pub(crate) type Tap = Box<dyn FnMut(&[u8]) + Send + Sync>;

/// The same, with a road and a tap for each direction. The first direction is from the first end.
pub(crate) fn tapped(roads: [Road; 2], dice: &mut Dice, taps: [Option<Tap>; 2]) -> (Stream, Stream) {
    let (guest, near) = Stream::memory_pair(SOCKET_BYTES);
    let (far, gateway) = Stream::memory_pair(SOCKET_BYTES);
    let (near, far) = (Arc::new(near), Arc::new(far));
    let directions = [(Arc::clone(&near), Arc::clone(&far)), (far, near)];
    for (((from, to), road), tap) in directions.into_iter().zip(roads).zip(taps) {
        let (on_its_way, arriving) = mpsc::channel(PIECES);
        let (world, departure) = (road.world.clone(), Departure { road, dice: Dice::new(dice.word()), tap });
        drop(world.spawn("bytes sent", departure.run(from, on_its_way)));
        drop(world.spawn("bytes received", arrive(world.clone(), to, arriving)));
    }
    (guest, gateway)
}

struct Departure {
    road: Road,
    dice: Dice,
    tap: Option<Tap>,
}

impl Departure {
    async fn run(mut self, from: Arc<Stream>, to: mpsc::Sender<(Moment, Vec<u8>)>) {
        let mut piece = vec![0; PIECE_BYTES];
        let mut last = Moment::default();
        let Road { world, weather, is_closed } = &self.road;
        while let Ok(length @ 1..) = from.read(&mut piece[..weather.bandwidth.packet_bytes(PIECE_BYTES)]).await {
            self.tap.iter_mut().for_each(|tap| tap(&piece[..length]));
            let mut resend_after = RESEND_MIN;
            while is_closed(length) {
                world.sleep(resend_after).await;
                resend_after = (resend_after * 2).min(RESEND_MAX);
                if weather.drops_discarded.load(Ordering::Relaxed)
                    && matches!(&*from, Stream::Memory(pipe) if pipe.is_discarded())
                {
                    return;
                }
            }
            weather.bandwidth.send(world, length).await;
            let most = weather.delay_us.load(Ordering::Relaxed).max(1);
            let delay = Duration::from_micros(self.dice.skewed(most) + weather.distance_us.load(Ordering::Relaxed));
            last = last.max(world.now().after(delay));
            if to.send((last, piece[..length].to_vec())).await.is_err() {
                return;
            }
        }
    }
}

async fn arrive(world: Env, at: Arc<Stream>, mut pieces: mpsc::Receiver<(Moment, Vec<u8>)>) {
    while let Some((due, piece)) = pieces.recv().await {
        world.sleep(due.since(world.now())).await;
        if at.write_all(&piece).await.is_err() {
            return;
        }
    }
    at.finish_writing();
}
