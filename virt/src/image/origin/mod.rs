//! An image or an NBD export that is read at random, as the source of a volume (docs/design/sources.md#sources).

mod connection;
mod files;

use self::connection::Connection;
use self::files::{Disk, Files};
use futures::future::join_all;
use futures::future::try_join_all;
use std::ops::Range;
use std::time::Duration;
use xsan_api::SourceFault::{Changed, Damaged, Unreachable, Unusable};
use xsan_api::{ApiError, SourceError, SourceIdentity, SourceLocation};
use xsan_env::{Env, Moment, Mutex};
use xsan_types::{BLOCK_BYTES, ErrorKind, crc32c};

/// The blocks whose checksums identify the content.
const SAMPLES: u64 = 16;
/// How often they are compared while the source is being read.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// How long the choice of samples waits for the allocation map.
const MAP_WITHIN: Duration = Duration::from_secs(10);

/// An open image or NBD export. All ranges are in blocks, and the last block is padded with zeroes.
pub struct Origin {
    env: Env,
    disk: Disk,
    /// None for an NBD export.
    files: Files,
    identity: SourceIdentity,
    checked_at: Mutex<Moment>,
}

impl Origin {
    /// Opens it for the first time, with all checks of an import. If `original` is given, this must be a copy of that.
    ///
    /// # Errors
    /// It cannot be read, is refused, or has other content.
    pub async fn inspect(
        env: &Env,
        location: &SourceLocation,
        original: Option<&SourceIdentity>,
    ) -> Result<SourceIdentity, ApiError> {
        let mut this = Self::connect(env, location, true).await?;
        let blocks = if original.is_none() { this.choose_samples().await } else { Vec::new() };
        // The volume needs later connections, so the server must outlast this one.
        if let (SourceLocation::Nbd { .. }, Disk::Nbd(first)) = (location, &mut this.disk) {
            first.close(env).await;
            drop(this);
            this = Self::connect(env, location, true).await.map_err(|error| {
                let message = format!("the server accepts only one connection: {}", error.message);
                ApiError::new(
                    ErrorKind::Invalid,
                    message,
                    "start it so that it outlasts its clients; qemu-nbd needs --persistent",
                )
            })?;
        }
        let Some(original) = original else {
            let samples = try_join_all(blocks.into_iter().map(|block| this.sample(block))).await;
            this.identity.samples = samples.map_err(|failure| failure.error)?;
            return Ok(this.identity);
        };
        this.identity.samples.clone_from(&original.samples);
        if this.identity.bytes == original.bytes && this.has_samples().await.map_err(|failure| failure.error)? {
            return Ok(this.identity);
        }
        let message = format!("{location} differs from the source that the volume was created with");
        Err(ApiError::new(ErrorKind::Invalid, message, "name an unchanged copy of that source"))
    }

    /// Opens it again.
    ///
    /// # Errors
    /// It cannot be read, or has changed.
    pub async fn open(env: &Env, location: &SourceLocation, identity: &SourceIdentity) -> Result<Self, SourceError> {
        let mut this = Self::connect(env, location, false).await.map_err(|error| Unreachable.of(error))?;
        this.identity.samples.clone_from(&identity.samples);
        if this.identity != *identity || !this.has_samples().await? {
            return Err(Unusable.because(format!("{location} has changed since the import began")));
        }
        Ok(this)
    }

    async fn connect(env: &Env, location: &SourceLocation, is_first: bool) -> Result<Self, ApiError> {
        let (disk, files) = match location {
            SourceLocation::Nbd { uri } => (Disk::Nbd(Connection::to(env, uri).await?), Files::default()),
            _ => files::open(env, location, is_first).await?,
        };
        let bytes = match &disk {
            Disk::File(raw) => raw.bytes(),
            Disk::Nbd(connection) => connection.bytes,
        };
        let identity = SourceIdentity { bytes, samples: Vec::new(), files: files.stamps.clone() };
        Ok(Self { env: env.clone(), disk, files, identity, checked_at: Mutex::new(env.now()) })
    }

    fn blocks(&self) -> u64 {
        self.identity.bytes.div_ceil(BLOCK_BYTES)
    }

    async fn sample(&self, block: u64) -> Result<(u64, u32), SourceError> {
        Ok((block, crc32c(&self.read_unchecked(block..block + 1).await?).0))
    }

    /// Blocks that are spread over the disk, with data if the allocation map says where that is.
    async fn choose_samples(&self) -> Vec<u64> {
        let choose = |from: u64| async move {
            let data = self.env.timeout(MAP_WITHIN, self.next_data(from)).await.and_then(Result::ok);
            data.map(|data| data.start).filter(|start| *start < self.blocks()).unwrap_or(from)
        };
        let step = self.blocks().div_ceil(SAMPLES).max(1);
        join_all((0..self.blocks()).step_by(step as usize).map(choose)).await
    }

    /// Whether the samples that can be read are unchanged. All were readable once, so if none is, the fault is not in the data.
    async fn has_samples(&self) -> Result<bool, SourceError> {
        let samples = &self.identity.samples;
        let (mut readable, mut damage) = (0, None);
        for (found, sample) in
            join_all(samples.iter().map(|(block, _)| self.sample(*block))).await.into_iter().zip(samples)
        {
            match found {
                Ok(found) if found != *sample => return Ok(false),
                Ok(_) => readable += 1,
                Err(error) if error.fault == Damaged => damage = Some(error.error),
                Err(error) => return Err(error),
            }
        }
        damage.filter(|_| readable == 0).map_or(Ok(true), |error| Err(Unreachable.of(error)))
    }

    async fn read_unchecked(&self, blocks: Range<u64>) -> Result<Vec<u8>, SourceError> {
        let bytes = blocks.start * BLOCK_BYTES..self.identity.bytes.min(blocks.end * BLOCK_BYTES);
        let mut data = match &self.disk {
            Disk::File(raw) => raw.read(bytes).await?,
            Disk::Nbd(connection) => connection.read(bytes).await?,
        };
        data.resize(((blocks.end - blocks.start) * BLOCK_BYTES) as usize, 0);
        Ok(data)
    }

    /// Returns `result` if the source is still unchanged after it.
    async fn confirm<T>(&self, result: Result<T, SourceError>) -> Result<T, SourceError> {
        self.files.check(&self.env).await?;
        let (value, now) = (result?, self.env.now());
        if now.since(*self.checked_at.lock()) >= CHECK_EVERY {
            *self.checked_at.lock() = now;
            self.check().await?;
        }
        Ok(value)
    }

    /// Reads blocks that are in the source.
    ///
    /// # Errors
    /// It cannot be read, or has changed.
    pub async fn read(&self, blocks: Range<u64>) -> Result<Vec<u8>, SourceError> {
        self.confirm(self.read_unchecked(blocks).await).await
    }

    /// The next range that may have data. The blocks from `from` to its start are zeroes.
    ///
    /// # Errors
    /// It cannot be read, or has changed.
    pub async fn next_data(&self, from: u64) -> Result<Range<u64>, SourceError> {
        let found = match &self.disk {
            Disk::File(raw) => raw.next_data(from * BLOCK_BYTES).await,
            Disk::Nbd(connection) => connection.next_data(from * BLOCK_BYTES).await,
        };
        let Range { start, end } = self.confirm(found).await?;
        // A block that is a hole only in part is read.
        let start = if start < self.identity.bytes { start / BLOCK_BYTES } else { self.blocks() };
        Ok(start..end.div_ceil(BLOCK_BYTES).max(start))
    }

    /// Compares the samples.
    ///
    /// # Errors
    /// It cannot be read, or has changed.
    pub async fn check(&self) -> Result<(), SourceError> {
        let has_samples = self.has_samples().await;
        self.files.check(&self.env).await?;
        has_samples?.then_some(()).ok_or_else(|| Changed.because("its content has changed while it was being read"))
    }
}
