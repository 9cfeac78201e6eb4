//! A volume with its client. No request may fail, and only a connection to the failed host may be lost.

use crate::{FAILING_HOST, Shared};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use xsan_benches::ballast::{self, Change, Content};
use xsan_benches::process::{self, Result};
use xsan_env::Stream;
use xsan_gateway::client::{Client, ClientError, Connect};
use xsan_types::{BLOCK_BYTES, Random};

const TIME_LIMIT: Duration = Duration::from_secs(300);

type Answered<T> = std::result::Result<T, ClientError>;

pub struct Guest<'a> {
    shared: &'a Shared,
    pub name: String,
    pub content: Content,
    host: usize,
    /// They are written again in the next step, which keeps the fill level constant.
    trimmed: Vec<Range<u64>>,
    connection: Option<Client<Stream>>,
    runtime: Runtime,
}

impl<'a> Guest<'a> {
    pub fn create(shared: &'a Shared, name: String, flags: &str, host: usize, content: Content) -> Result<Self> {
        shared.xsan(0, &format!("volume create {name} --size {} {flags}", content.blocks * BLOCK_BYTES))?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { shared, name, content, host, trimmed: Vec::new(), connection: None, runtime })
    }

    /// Runs requests that can be repeated at another host.
    fn call<T>(&mut self, requests: impl AsyncFn(&mut Client<Stream>, &Content) -> Answered<T>) -> Result<T> {
        let (began, first_host) = (Instant::now(), self.host);
        while let Some(left) = TIME_LIMIT.checked_sub(began.elapsed()) {
            process::check_interrupted()?;
            let open = self.connection.take();
            let attempt = async {
                let mut connection = match open {
                    Some(connection) => connection,
                    None => {
                        let stream = Stream::connect_unix(self.shared.dirs[self.host].join("nbd.sock")).await?;
                        Client::connect(stream, &Connect::to(&self.name)).await?
                    }
                };
                Ok::<_, ClientError>((requests(&mut connection, &self.content).await?, connection))
            };
            let outcome = self.runtime.block_on(async { tokio::time::timeout(left, attempt).await });
            let is_failover = first_host == FAILING_HOST && self.shared.has_failed.load(Relaxed);
            match outcome {
                Ok(Ok((result, connection))) => {
                    self.connection = Some(connection);
                    return Ok(result);
                }
                Ok(Err(ClientError::Io(_) | ClientError::Refused { .. })) if is_failover => self.host = 0,
                Ok(Err(error)) => return Err(format!("{} at n{}: {error:?}", self.name, self.host).into()),
                Err(_) => break,
            }
            process::pause(Duration::from_millis(200))?;
        }
        Err(format!("{} at n{} did not answer within {TIME_LIMIT:?}", self.name, self.host).into())
    }

    fn change(&mut self, changes: &[Change]) -> Result<()> {
        let began = Instant::now();
        let refused = self.call(async |connection, _| ballast::send(connection, changes).await)?;
        if let Some(message) = refused.values().next() {
            return Err(format!("{} at n{} got ENOSPC: {message}", self.name, self.host).into());
        }
        self.shared.writes.record(changes.len() as u64, began);
        changes.iter().for_each(|change| self.content.apply(change));
        Ok(())
    }

    pub fn fill(&mut self, blocks: Range<u64>) -> Result<()> {
        let changes = self.content.fill(blocks);
        self.change(&changes)
    }

    pub fn verify(&mut self, blocks: Range<u64>) -> Result<()> {
        match self.call(async |connection, content| content.compare(connection, blocks.clone()).await)? {
            Some(wrong) => Err(format!("{} at n{}: {wrong}", self.name, self.host).into()),
            None => Ok(()),
        }
    }

    /// Overwrites and trims at random.
    pub fn step(&mut self, random: &mut Random) -> Result<()> {
        let refills: Vec<_> = self.trimmed.drain(..).map(|blocks| self.content.write(blocks)).collect();
        self.change(&refills)?;
        let changes = self.content.random_changes(random, 32);
        self.trimmed.extend(changes.iter().filter(|change| change.is_trim()).map(|change| change.blocks.clone()));
        self.change(&changes)
    }

    /// Hands the volume over between the two hosts that never fail. The pause ends with the first write at the new one.
    pub fn migrate(&mut self) -> Result<()> {
        let (began, host) = (Instant::now(), 1 - self.host);
        self.shared.xsan(host, &format!("volume attach {}", self.name))?;
        (self.connection, self.host) = (None, host);
        let first = self.content.write(0..1);
        self.change(&[first])?;
        self.shared.migrations.record(1, began);
        Ok(())
    }
}
