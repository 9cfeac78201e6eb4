//! Copies the bytes of a connection between two other nodes (docs/design/hosts.md#relays).

use crate::handshake::Class;
use futures::future::select;
use std::io;
use std::pin::pin;
use std::time::Duration;
use xsan_env::{Env, Stream};

/// The buffer of each direction. While it is full, its sender is not read from.
const BUFFER_BYTES: usize = 64 << 10;
/// How long one end may stay open after the other has closed. A frozen one would never close.
const LINGER_FOR: Duration = Duration::from_secs(1);

pub(super) struct Tunnel {
    pub(super) class: Class,
    ends: [Stream; 2],
    has_finished: bool,
}

impl Tunnel {
    pub(super) fn new(class: Class, ends: [Stream; 2]) -> Self {
        Self { class, ends, has_finished: false }
    }

    pub(super) async fn run(mut self, env: &Env) -> io::Result<()> {
        self.ends.iter_mut().try_for_each(Stream::register_here)?;
        let [one, other] = &self.ends;
        let (forward, back) = (pin!(copy(one, other)), pin!(copy(other, one)));
        let (first, second) = select(forward, back).await.factor_first();
        first?;
        self.has_finished = env.timeout(LINGER_FOR, second).await.transpose()?.is_some();
        Ok(())
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        // The client has given up its requests, so they must not be delivered when the network returns.
        if !self.has_finished {
            self.ends.iter().for_each(Stream::discard_on_close);
        }
    }
}

async fn copy(from: &Stream, to: &Stream) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..count]).await?;
        xsan_env::yield_now().await;
    }
    to.finish_writing();
    Ok(())
}
