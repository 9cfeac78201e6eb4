//! A TCP relay on loopback that delays all bytes, as a slow link does.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 256 << 10;
/// Chunks in transit in one direction. The sender waits beyond that.
const CHUNKS_MAX: usize = 1024;

/// Relays connections to `target` until the process ends. Returns the address to use instead.
pub fn start(target: &str, round_trip: Duration) -> io::Result<String> {
    let target = target.to_owned();
    if round_trip.is_zero() {
        return Ok(target);
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let relay = move |client: TcpStream| -> io::Result<()> {
        let server = TcpStream::connect(&target)?;
        forward(client.try_clone()?, server.try_clone()?, round_trip / 2)?;
        forward(server, client, round_trip / 2)
    };
    // After an error the client sees its connection end.
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(relay(client))));
    Ok(address)
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = std::sync::mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(bytes @ 1..) = from.read(&mut chunk)
            && sender.send((Instant::now() + delay, chunk[..bytes].to_vec())).is_ok()
        {}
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
