//! One NBD connection that many readers share. Servers such as `qemu-nbd` accept only one.

use crate::image::copy::Disk;
use crate::image::reason;
use crate::image::source::ZERO;
use crate::{Error, error};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use xsan_api::SourceError;
use xsan_api::SourceFault::{Damaged, Unreachable};
use xsan_env::Env;
use xsan_env::net::Stream;
use xsan_env::runtime::AbortOnDrop;
use xsan_gateway::client::{ClientError, Negotiation, Reply, Request};
use xsan_gateway::nbd::proto::command_flag;
use xsan_gateway::nbd::proto::{CONTEXT_ALLOCATION, Style, command, handshake_flag, option};
use xsan_types::{BLOCK_BYTES, ErrorKind};

/// Further requests wait to be queued.
const QUEUED_MAX: usize = 64;
/// The range of one request for the allocation map.
const MAP_BYTES: u64 = 1 << 30;
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
const ESHUTDOWN: u32 = 108;

#[derive(Debug, PartialEq, Eq)]
enum Address {
    Host(String),
    Socket(PathBuf),
}

/// The server and the export of a URI, as specified in `doc/uri.md` of the NBD project.
fn parse(uri: &str) -> Option<(Address, String)> {
    let (scheme, rest) = uri.split_once("://")?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (host, export) = rest.split_once('/').unwrap_or((rest, ""));
    let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
    let address = match scheme {
        "nbd" if query.is_empty() && !host.contains('@') => {
            let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
            let host = if host.is_empty() { "localhost" } else { host };
            Address::Host(if has_port { host.to_owned() } else { format!("{host}:{}", xsan_api::NBD_PORT) })
        }
        "nbd+unix" if host.is_empty() && !query.contains('&') => {
            Address::Socket(Some(PathBuf::from(decode(query.strip_prefix("socket=")?)?)).filter(|it| it.is_absolute())?)
        }
        _ => return None,
    };
    Some((address, decode(export)?))
}

/// Negotiates the allocation map if the server has one.
async fn negotiate(address: Address, export: &str) -> Result<Disk, ClientError> {
    let stream = match address {
        Address::Host(host) => Stream::connect_host(&host).await?,
        Address::Socket(path) => Stream::connect_unix(path).await?,
    };
    let flags = u32::from(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
    let mut negotiation = Negotiation::start(stream, flags).await?;
    let extensions = async {
        negotiation.set_style(Style::Structured).await?;
        negotiation.meta(option::SET_META_CONTEXT, export, &[CONTEXT_ALLOCATION]).await
    };
    match extensions.await {
        Ok(_) | Err(ClientError::Refused { .. }) => negotiation.go(export).await,
        Err(error) => Err(error),
    }
}

type Call = (Request<'static>, oneshot::Sender<Reply>);

/// Sends what is queued, and then waits for one reply. A request can therefore wait for one reply before it is sent.
async fn relay(mut disk: Disk, mut calls: mpsc::Receiver<Call>) -> Result<(), ClientError> {
    let mut waiting = BTreeMap::new();
    loop {
        let call = if waiting.is_empty() { calls.recv().await } else { calls.try_recv().ok() };
        match call {
            Some((request, reply)) => drop(waiting.insert(disk.send(request).await?, reply)),
            None if waiting.is_empty() => return disk.disconnect().await,
            None => {
                let (cookie, reply) = disk.wait_any().await?;
                if let Some(waiter) = waiting.remove(&cookie) {
                    drop(waiter.send(reply));
                }
            }
        }
    }
}

pub(super) struct Connection {
    pub bytes: u64,
    has_map: bool,
    /// The limits of a read.
    read_bytes: Range<u64>,
    calls: mpsc::Sender<Call>,
    ended: oneshot::Receiver<()>,
    /// The lock only makes it `Sync`.
    _task: std::sync::Mutex<AbortOnDrop>,
}

impl Connection {
    pub async fn to(env: &Env, uri: &str) -> Result<Self, Error> {
        let forms = "write it as nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=/PATH; TLS needs a local proxy";
        let (address, export) =
            parse(uri).ok_or_else(|| error(ErrorKind::Invalid, "the NBD URI is not supported", forms))?;
        let disk = negotiate(address, &export).await.map_err(|cause| {
            let kind = if matches!(cause, ClientError::Refused { .. }) { cause.kind() } else { ErrorKind::Unavailable };
            error(kind, format!("{uri}: {}", reason(&cause)), "check that the server runs, and has this export")
        })?;
        Ok(Self::new(env, disk, ()))
    }

    /// `server` lives as long as the connection.
    pub fn new(env: &Env, disk: Disk, server: impl Send + 'static) -> Self {
        let (least, _, most) = disk.description().block_sizes.unwrap_or((1, 0, 32 << 20));
        // The protocol's limits: a power of two up to 64 KiB, and a multiple of that.
        let least = u64::from(least).clamp(1, 64 << 10).next_power_of_two();
        let unit = least.max(BLOCK_BYTES);
        let (bytes, has_map, read_bytes) =
            (disk.size(), disk.has_status(), least..(u64::from(most) / unit).max(1) * unit);
        let ((calls, received), (running, ended)) = (mpsc::channel(QUEUED_MAX), oneshot::channel());
        let task = env.spawn("NBD source", async move {
            // The callers report that the connection has ended, and the next one says why it cannot be made.
            let _ = relay(disk, received).await;
            drop((server, running));
        });
        Self { bytes, has_map, read_bytes, calls, ended, _task: AbortOnDrop(task).into() }
    }

    /// Returns when the server has closed its end, or a reply is overdue.
    pub async fn close(&mut self, env: &Env) {
        self.calls = mpsc::channel(1).0;
        env.timeout(CLOSE_WITHIN, &mut self.ended).await;
    }

    async fn call(&self, command: u16, Range { start, end }: Range<u64>) -> Result<Reply, SourceError> {
        let (sender, reply) = oneshot::channel();
        // A map of the whole range can take the server seconds, and only its start is used.
        let flags = if command == command::BLOCK_STATUS { command_flag::REQ_ONE } else { 0 };
        let request = Request { command, flags, offset: start, length: end - start, ..Request::default() };
        let _ = self.calls.send((request, sender)).await;
        let reply = reply.await.map_err(|_| Unreachable.because("the connection to its NBD server has ended"))?;
        reply.succeeded().map_err(|cause| {
            let fault = if cause.errno() == Some(ESHUTDOWN) { Unreachable } else { Damaged };
            fault.because(format!("at byte {start}: {:.200}", reason(&cause)))
        })
    }

    pub async fn read(&self, bytes: Range<u64>) -> Result<Vec<u8>, SourceError> {
        let Range { start: least, end: most } = self.read_bytes;
        let (start, end) = (bytes.start / least * least, bytes.end.next_multiple_of(least).min(self.bytes));
        let reads = (start..end).step_by(most as usize).map(|at| self.call(command::READ, at..end.min(at + most)));
        let mut data = Vec::new();
        for reply in futures::future::try_join_all(reads).await? {
            data.extend(reply.data);
        }
        let wanted = data.get((bytes.start - start) as usize..(bytes.end - start) as usize);
        wanted.map(<[u8]>::to_vec).ok_or_else(|| Damaged.because("its NBD server has sent too little"))
    }

    /// In bytes. The range is empty if only zeroes were seen.
    pub async fn next_data(&self, from: u64) -> Result<Range<u64>, SourceError> {
        if !self.has_map {
            return Ok(from..self.bytes);
        }
        let mut at = from / self.read_bytes.start * self.read_bytes.start;
        // A hole, and what follows it.
        for _ in 0..2 {
            let end = self.bytes.min(at.saturating_add(MAP_BYTES));
            let extents = if at < end { self.call(command::BLOCK_STATUS, at..end).await?.extents } else { Vec::new() };
            for (length, state) in extents {
                let next = self.bytes.min(at.saturating_add(length));
                if state & ZERO == 0 && next > from {
                    return Ok(at.max(from)..next);
                }
                at = next;
            }
        }
        Ok(at.max(from)..at.max(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_names_a_server_and_an_export_or_is_refused() {
        let host = |host: &str, export: &str| Some((Address::Host(host.to_owned()), export.to_owned()));
        assert_eq!(parse("nbd://esx"), host("esx:10809", ""));
        assert_eq!(parse("nbd://[::1]/a%20b"), host("[::1]:10809", "a b"));
        assert_eq!(parse("nbd://[::1]:99//x"), host("[::1]:99", "/x"));
        assert_eq!(parse("nbd+unix:///d?socket=/a%26b"), Some((Address::Socket("/a&b".into()), "d".to_owned())));
        for wrong in ["nbds://h/e", "nbd://u@h/", "nbd://h/?tls=on", "nbd+unix:///d", "nbd+unix:///?socket=s", "h:1"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
