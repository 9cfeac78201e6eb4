//! Sends the requests of one phase to all volumes of a workload.

use crate::latency::histogram;
use crate::report::Measurement;
use crate::workload::{MIB, Pattern};
use crate::{Error, error, progress};
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::BufReader;
use xsan_env::memory::mix;
use xsan_env::{Env, Moment, Stream};
use xsan_gateway::client::{Client, ClientError, Connect, Request};
use xsan_gateway::nbd::proto::{Style, command};
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// The content of a volume repeats after this many bytes. No compression looks back that far.
const CONTENT_BYTES: u64 = 8 * MIB;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The incompressible content of all volumes. It depends only on the offset, so every read can be verified.
#[derive(Clone)]
pub(crate) struct Content(Arc<Vec<u8>>);

impl Content {
    pub fn new(seed: u64) -> Self {
        let mut bytes = vec![0; CONTENT_BYTES as usize];
        for (word, number) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(0..) {
            word.copy_from_slice(&mix(seed ^ number).to_le_bytes());
        }
        Self(Arc::new(bytes))
    }

    fn at(&self, offset: u64, bytes: u64) -> &[u8] {
        &self.0[(offset % CONTENT_BYTES) as usize..][..bytes as usize]
    }
}

/// A connection to a temporary volume.
pub(crate) struct Disk {
    name: String,
    nbd: Client<BufReader<Stream>>,
}

impl Disk {
    /// Opens `export`, which is the volume `name`, at the socket of `uri`.
    pub async fn connect(uri: &str, name: &str, export: &str) -> Result<Self, Error> {
        let socket = xsan_gateway::uri::socket(uri);
        let socket = socket.ok_or_else(|| error(ErrorKind::Invalid, "this node has no NBD socket", ""))?;
        // Simple replies and buffered reads cost the client the least CPU time.
        let how = Connect::in_style(export, Style::Simple);
        let nbd = async { Client::connect(BufReader::new(Stream::connect_unix(socket).await?), &how).await };
        Ok(Self { name: name.to_owned(), nbd: nbd.await.map_err(|cause| failure(name, &cause))? })
    }
}

fn failure(volume: &str, cause: &ClientError) -> Error {
    let reason = match cause {
        ClientError::Io(cause) => format!("the NBD connection failed: {cause}"),
        ClientError::Failed { errno, .. } => std::io::Error::from_raw_os_error(errno.cast_signed()).to_string(),
        other => other.to_string(),
    };
    error(cause.kind(), format!("volume {volume}: {reason}"), "check `xsan health`, then try again")
}

/// When a phase ends.
#[derive(Clone, Copy)]
pub(crate) enum End {
    /// When each volume has been written once. `total_bytes` is the size of all.
    Filled { total_bytes: u64 },
    /// After this time, or before the writes would take more than `space_bytes`.
    After { time: Duration, space_bytes: u64 },
}

/// One phase, shared by the tasks of its volumes.
pub(crate) struct Phase {
    env: Env,
    content: Content,
    pattern: Pattern,
    queue_depth: usize,
    end: End,
    began: Moment,
    requests: AtomicU64,
    bytes: AtomicU64,
    space_used: AtomicU64,
    is_out_of_space: AtomicBool,
}

/// The latencies of reads, writes and flushes, in microseconds.
type Counted = [Histogram<u64>; 3];

/// The position of one volume in a phase.
#[derive(Default)]
struct Cursor {
    seed: u64,
    sent: u64,
    unflushed_writes: u64,
}

impl Phase {
    pub fn new(env: &Env, content: &Content, pattern: Pattern, queue_depth: u32, end: End) -> Arc<Self> {
        let [requests, bytes, space_used] = Default::default();
        let (env, content, began) = (env.clone(), content.clone(), env.now());
        let (queue_depth, is_out_of_space) = (queue_depth as usize, AtomicBool::new(false));
        Arc::new(Self { env, content, pattern, queue_depth, end, began, requests, bytes, space_used, is_out_of_space })
    }

    pub fn ended_early(&self) -> bool {
        self.is_out_of_space.load(Relaxed)
    }

    /// Runs the phase on all `disks`, and shows its progress as `step`. An error closes the connections.
    pub async fn run(self: &Arc<Self>, disks: &mut Vec<Disk>, step: &str) -> Result<Vec<Measurement>, Error> {
        // The tasks run on the thread that polls the sockets, so that no thread wake-up adds to the latency.
        let tasks = disks.drain(..).map(|mut disk| {
            let phase = Arc::clone(self);
            let work = async move { phase.drive(&mut disk).await.map(|counted| (disk, counted)) };
            // Dropping the handle ends the task.
            let (task, handle) = futures::FutureExt::remote_handle(work);
            drop(self.env.spawn("benchmark", task));
            handle
        });
        let tasks: futures::stream::FuturesUnordered<_> = tasks.collect();
        let finished: Vec<(Disk, Counted)> = tokio::select! {
            biased;
            finished = futures::TryStreamExt::try_collect(tasks) => finished?,
            never = self.show_progress(step) => never,
        };
        let (time, mut all) = (self.env.now().since(self.began), [(); 3].map(|()| histogram()));
        for (disk, counted) in finished {
            disks.push(disk);
            all.iter_mut().zip(&counted).for_each(|(all, one)| *all += one);
        }
        let bytes = self.pattern.request_bytes;
        let kinds = [("read", bytes), ("write", bytes), ("flush", 0)].into_iter().zip(&all);
        Ok(kinds.filter_map(|((name, bytes), latencies)| Measurement::of(name, bytes, latencies, time)).collect())
    }

    async fn show_progress(&self, step: &str) -> ! {
        loop {
            self.env.sleep(PROGRESS_INTERVAL).await;
            let (elapsed, bytes) = (self.env.now().since(self.began), self.bytes.load(Relaxed));
            let share = match self.end {
                End::Filled { total_bytes } => bytes as f64 / total_bytes as f64,
                End::After { time, space_bytes } => {
                    elapsed.div_duration_f64(time).max(self.space_used.load(Relaxed) as f64 / space_bytes as f64)
                }
            };
            progress::show(&progress::describe(step, share, self.requests.load(Relaxed), bytes, elapsed));
        }
    }

    /// Keeps the queue of one volume full until the phase ends. The final flush is part of the measured time.
    async fn drive(&self, disk: &mut Disk) -> Result<Counted, Error> {
        let Disk { name, nbd } = disk;
        let failed = |cause| failure(name, &cause);
        let (mut counted, mut in_flight) = ([(); 3].map(|()| histogram()), BTreeMap::new());
        let mut cursor = Cursor { seed: self.env.random(), ..Cursor::default() };
        loop {
            while in_flight.len() < self.queue_depth
                && let Some(request) = self.next_request(&mut cursor, nbd.size())
            {
                let sent_at = self.env.now();
                in_flight.insert(nbd.send(request).await.map_err(failed)?, (request, sent_at));
            }
            if in_flight.is_empty() {
                return nbd.flush().await.map(|()| counted).map_err(failed);
            }
            let (cookie, reply) = nbd.wait_any().await.map_err(failed)?;
            let Some((request, sent_at)) = in_flight.remove(&cookie) else { continue };
            let micros = self.env.now().since(sent_at).as_micros() as u64;
            let data = reply.succeeded().map_err(failed)?.data;
            let [reads, writes, flushes] = &mut counted;
            match request.command {
                command::READ if data != self.content.at(request.offset, request.length) => {
                    let text = format!("volume {name} returned wrong data at offset {}", request.offset);
                    return Err(error(ErrorKind::Corrupt, text, "run `xsan support-bundle`, and report this"));
                }
                command::READ => *reads += micros,
                command::WRITE => *writes += micros,
                _ => *flushes += micros,
            }
            self.requests.fetch_add(1, Relaxed);
            self.bytes.fetch_add(request.length, Relaxed);
        }
    }

    /// `None`: the phase has ended for this volume.
    fn next_request(&self, cursor: &mut Cursor, volume_bytes: u64) -> Option<Request<'_>> {
        let Pattern { request_bytes: length, is_random, read_percent, writes_per_flush } = self.pattern;
        let slots = volume_bytes / length;
        let space_bytes = match self.end {
            End::Filled { .. } if cursor.sent < slots => u64::MAX,
            End::After { time, space_bytes } if self.env.now().since(self.began) < time && !self.ended_early() => {
                space_bytes
            }
            _ => return None,
        };
        if Some(cursor.unflushed_writes) == writes_per_flush {
            cursor.unflushed_writes = 0;
            return Some(Request { command: command::FLUSH, ..Request::default() });
        }
        let random = mix(cursor.seed.wrapping_add(cursor.sent));
        let offset = if is_random { random } else { cursor.sent } % slots * length;
        cursor.sent += 1;
        if mix(random) % 100 < read_percent {
            return Some(Request { command: command::READ, offset, length, ..Request::default() });
        }
        // A write also stores a record header.
        let space = length + BLOCK_BYTES;
        if self.space_used.fetch_add(space, Relaxed) + space > space_bytes {
            self.is_out_of_space.store(true, Relaxed);
            return None;
        }
        cursor.unflushed_writes += 1;
        Some(Request { command: command::WRITE, flags: 0, offset, length, payload: self.content.at(offset, length) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "the tests need a runtime")]

    use super::*;
    use crate::workload::Workload;

    fn requests(pattern: Pattern, end: End) -> (Vec<(u16, u64)>, bool) {
        let content = Content(Arc::new(vec![0; CONTENT_BYTES as usize]));
        let (phase, mut cursor) =
            (Phase::new(&xsan_env::OsRuntime::current(), &content, pattern, 1, end), Cursor::default());
        let all = std::iter::from_fn(|| phase.next_request(&mut cursor, 3 * MIB));
        (all.map(|request| (request.command, request.offset)).collect(), phase.ended_early())
    }

    #[tokio::test]
    async fn filling_writes_every_byte_once() {
        let (sent, ended_early) = requests(Pattern::SEQUENTIAL_WRITES, End::Filled { total_bytes: 3 * MIB });
        assert_eq!((sent, ended_early), ([0, MIB, 2 * MIB].map(|offset| (command::WRITE, offset)).to_vec(), false));
    }

    #[tokio::test]
    async fn writes_stop_at_the_granted_space() {
        let end = End::After { time: Duration::MAX, space_bytes: 3000 * (8192 + BLOCK_BYTES) };
        let (sent, ended_early) = requests(Workload::Database.phases()[0], end);
        let count = |wanted| sent.iter().filter(|(command, _)| *command == wanted).count();
        assert_eq!((count(command::WRITE), count(command::FLUSH), ended_early), (3000, 375, true));
        assert!((6500..7500).contains(&count(command::READ)), "{} reads", count(command::READ));
        assert!(sent.iter().all(|(_, offset)| *offset < 3 * MIB));
    }
}
