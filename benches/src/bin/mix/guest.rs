//! An NBD client that reconnects and repeats its requests after a failure, as QEMU does. A failed request is never explained.

use crate::image::{Change, Image};
use crate::world::{TIME_LIMIT, World};
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use xsan_benches::process::Result;
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError, Connect, Reply, Request};
use xsan_gateway::nbd::proto::{command, command_flag, state};

const READ_BYTES: usize = 256 << 10;
/// A guest leaves a frozen host after this time.
const PATIENCE: Duration = Duration::from_secs(2);

type Connection = Client<Stream>;
type Answered<T> = std::result::Result<T, ClientError>;

pub struct Guest<'a> {
    world: &'a World,
    actor: &'a str,
    pub host: usize,
    /// In a host's directory.
    pub socket: String,
    pub how: Connect,
    /// With the time at which it last worked.
    connection: Option<(Connection, Instant)>,
    runtime: Runtime,
}

impl<'a> Guest<'a> {
    /// It connects with its first request.
    pub fn new(world: &'a World, actor: &'a str, host: usize, export: &str) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { world, actor, host, socket: "nbd.sock".into(), how: Connect::to(export), connection: None, runtime })
    }

    /// Runs requests that can be repeated.
    pub fn call<T>(&mut self, requests: impl AsyncFn(&mut Connection) -> Answered<T>) -> Result<T> {
        let (world, began) = (self.world, Instant::now());
        let worked = self.connection.as_ref().map_or(began, |(_, worked)| *worked);
        loop {
            let open = self.connection.take().map(|(connection, _)| connection);
            if open.is_none() {
                self.host = world.online(self.host);
                world.note(self.actor, format_args!("n{}: connect to {}", self.host, self.how.export));
            }
            let attempt = async {
                let mut connection = match open {
                    Some(connection) => connection,
                    None => {
                        let stream = Stream::connect_unix(world.host_dir(self.host).join(&self.socket)).await?;
                        Client::connect(stream, &self.how).await?
                    }
                };
                Ok((requests(&mut connection).await?, connection))
            };
            let error = match self.supervise(attempt)? {
                Ok((result, connection)) => {
                    self.connection = Some((connection, Instant::now()));
                    return Ok(result);
                }
                Err(error) => error,
            };
            let is_temporary = match &error {
                ClientError::Io(_) => true,
                ClientError::Refused { message, .. } => !message.contains("no such export"),
                _ => false,
            };
            let text = format!("{} at n{}: {error:?}", self.how.export, self.host);
            if !is_temporary || !world.has_failure_since(worked) || began.elapsed() > TIME_LIMIT {
                return Err(text.into());
            }
            world.note(self.actor, format_args!("explained by the failure: {text}"));
            world.pause(Duration::from_millis(500))?;
        }
    }

    /// Runs requests once, on a new TCP connection unless one is open. It keeps that connection if they succeed.
    pub fn try_tcp(&mut self, requests: impl AsyncFn(&mut Connection) -> Answered<()>) -> Result<Answered<()>> {
        let (open, address) = (self.connection.take(), self.world.nbd_addresses[self.host]);
        let attempt = async {
            let mut connection = match open {
                Some((connection, _)) => connection,
                None => Client::connect(Stream::connect_tcp(address).await?, &self.how).await?,
            };
            requests(&mut connection).await.map(|()| connection)
        };
        Ok(self.supervise(attempt)?.map(|connection| self.connection = Some((connection, Instant::now()))))
    }

    /// Gives `work` up if the host is frozen, and fails if it hangs.
    fn supervise<T>(&self, work: impl Future<Output = Answered<T>>) -> Result<Answered<T>> {
        let (mut work, began) = (std::pin::pin!(work), Instant::now());
        self.runtime.block_on(async {
            loop {
                if let Ok(result) = tokio::time::timeout(PATIENCE, &mut work).await {
                    return Ok(result);
                }
                self.world.check()?;
                if self.world.is_offline(self.host) {
                    return Ok(Err(ClientError::Io(std::io::ErrorKind::TimedOut.into())));
                }
                if began.elapsed() > TIME_LIMIT {
                    return Err(format!("{} at n{} hangs", self.how.export, self.host).into());
                }
            }
        })
    }

    /// Continues at `host`, after the server has closed the connection as it was told to.
    pub fn follow(&mut self, host: usize) {
        (self.connection, self.host) = (None, host);
    }

    /// Disconnects. If the connection was lost, it first reconnects: XSAN would otherwise wait for this guest to return.
    pub fn close(&mut self) -> Result<()> {
        while self.connection.is_some() {
            self.call(async |connection| connection.read(0, 512).await)?;
            let Some((connection, worked)) = self.connection.take() else { break };
            if let Err(error) = self.supervise(connection.disconnect())? {
                if !self.world.has_failure_since(worked) {
                    return Err(format!("disconnecting from {}: {error:?}", self.how.export).into());
                }
                self.size()?;
            }
            self.world.note_disconnect(&self.how.export);
        }
        Ok(())
    }

    pub fn size(&mut self) -> Result<usize> {
        // The read shows that the connection still works.
        self.call(async |connection| connection.read(0, 512).await.map(|_| connection.size() as usize))
    }

    /// Sends all changes at once.
    pub fn change(&mut self, changes: &[Change]) -> Result<()> {
        self.call(async |connection| {
            let of = |command, range: &Range<usize>| Request {
                command,
                offset: range.start as u64,
                length: range.len() as u64,
                ..Request::default()
            };
            let request = |change| match change {
                &Change::Write { offset, ref data, is_fua } => {
                    connection.write_request(offset as u64, data, if is_fua { command_flag::FUA } else { 0 })
                }
                Change::Zero(range) => of(command::WRITE_ZEROES, range),
                Change::Trim(range) => of(command::TRIM, range),
            };
            let requests = changes.iter().map(request).collect();
            pipeline(connection, requests).await.map(drop)
        })
    }

    /// Sends all reads at once.
    fn read(&mut self, ranges: &[Range<usize>]) -> Result<Vec<Reply>> {
        let request = |range: &Range<usize>| Request {
            command: command::READ,
            offset: range.start as u64,
            length: range.len() as u64,
            ..Request::default()
        };
        self.call(async |connection| pipeline(connection, ranges.iter().map(request).collect()).await)
    }

    pub fn read_all(&mut self) -> Result<Vec<u8>> {
        let size = self.size()?;
        let ranges: Vec<_> = (0..size).step_by(READ_BYTES).map(|start| start..size.min(start + READ_BYTES)).collect();
        Ok(self.read(&ranges)?.into_iter().map(|reply| reply.data).collect::<Vec<_>>().concat())
    }

    pub fn verify_ranges(&mut self, image: &Image, ranges: &[Range<usize>]) -> Result<()> {
        for (range, reply) in ranges.iter().zip(self.read(ranges)?) {
            image.compare(range.start, &reply.data).map_err(|error| self.wrong(&error))?;
        }
        Ok(())
    }

    /// Compares the size and all data, and checks that block status calls no data zero.
    pub fn verify(&mut self, image: &Image) -> Result<()> {
        let found = self.read_all()?;
        if found.len() != image.bytes.len() {
            return Err(self.wrong(&format!("it has {} bytes instead of {}", found.len(), image.bytes.len())).into());
        }
        image.compare(0, &found).map_err(|error| self.wrong(&error))?;
        for (range, flags) in self.map(|reply| reply.extents)? {
            if flags & u64::from(state::ZERO | state::HOLE) != 0 {
                let zeroes = vec![0; range.len()];
                image
                    .compare(range.start, &zeroes)
                    .map_err(|error| self.wrong(&format!("block status implies {error}")))?;
            }
        }
        Ok(())
    }

    /// The ranges and flags of one metadata context.
    pub fn map(&mut self, context: fn(Reply) -> Vec<(u64, u64)>) -> Result<Vec<(Range<usize>, u64)>> {
        let (size, mut at, mut map) = (self.size()?, 0, Vec::new());
        while at < size {
            let reply = self.call(async |connection| connection.maps(at as u64, (size - at) as u64).await)?;
            for (length, flags) in context(reply) {
                map.push((at..at + length as usize, flags));
                at += length as usize;
            }
        }
        Ok(map)
    }

    fn wrong(&self, what: &str) -> String {
        format!("{} at n{}: {what}", self.how.export, self.host)
    }
}

async fn pipeline(connection: &mut Connection, requests: Vec<Request<'_>>) -> Answered<Vec<Reply>> {
    let (mut cookies, mut replies) = (Vec::new(), Vec::new());
    for request in requests {
        cookies.push(connection.send(request).await?);
    }
    for cookie in cookies {
        replies.push(connection.wait(cookie).await?.succeeded()?);
    }
    Ok(replies)
}
