//! A volume that is being filled. It is marked as incomplete until all its data is flushed (docs/design/ownership.md#incomplete-volumes).

use super::copy::{Disk, Piece, REQUESTS, flush, wait};
use super::source::{WHOLE_DISK, mapped};
use super::space;
use super::volume::{NewVolume, check_key, of_volume, open, settled, with_clients};
use crate::{Error, error};
use std::time::Duration;
use tokio::sync::mpsc::{self, Receiver};
use xsan_api::client::Client;
use xsan_api::{
    ChangeVolume, CreateVolume, DeleteVolume, Done, GUEST_RESTORE, MarkComplete, MarkIncomplete, Original, PREPARATION,
    TOKEN_SEPARATOR, VolumeInfo, command,
};
use xsan_env::os::OsRuntime;
use xsan_gateway::client::ClientError;
use xsan_gateway::nbd::proto::command;
use xsan_types::ErrorKind::{Closed, Exists, Invalid, NotFound};
use xsan_types::{BLOCK_BYTES, format_bytes};

/// The data that is kept in memory until a flush covers it. At this limit, the writer flushes.
const UNFLUSHED_BYTES_MAX: usize = 128 << 20;
/// How long the daemon may be unreachable, for example during a restart.
const RETRY_FOR: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Ends a copy whose writes break every connection.
const RECONNECTS_PER_FLUSH_MAX: u32 = 20;
/// Limits the cleanup, which would wait for offline hosts.
const UNDO_TIMEOUT: Duration = Duration::from_secs(20);

/// The token of a restore begins with the ID of its backup. So many random bits follow, and tell its attempts apart.
const ATTEMPT_BITS: u32 = 16;

/// A volume that receives a copy. Call [`Self::finish`] after success, and [`Self::undo`] after any failure.
pub struct Destination {
    client: Client,
    volume: VolumeInfo,
    /// Identifies its mark.
    token: u64,
    /// Whether the volume existed before.
    existing: bool,
    /// Whether all data is flushed. The mark may be gone then, so the volume is never cleaned up.
    is_written: bool,
    /// The connection also shows that the operation is running.
    disk: Option<Disk>,
}

/// The pieces that no flush has covered yet. They are written again after a reconnect.
#[derive(Default)]
struct Unflushed {
    pieces: Vec<Piece>,
    bytes: usize,
    reconnects: u32,
}

impl Destination {
    /// Creates the volume. `operation` is `import` or `salvage`; `if_taken` is the advice if the name is in use.
    pub async fn create(
        client: &Client,
        name: &str,
        size: u64,
        new: NewVolume,
        operation: &str,
        if_taken: &str,
    ) -> Result<Self, Error> {
        Self::create_marked(client, name, size, (new, None), new_mark(operation, None), if_taken).await
    }

    /// Creates the volume for the backup with this random ID, or takes over what an interrupted restore of it has left.
    pub async fn for_backup(
        client: &Client,
        name: &str,
        size: u64,
        new: NewVolume,
        (backup, original): (u128, Original),
    ) -> Result<Self, Error> {
        let mark = Self::mark_for_backup(backup);
        let left =
            client.volume(name).await.ok().filter(|volume| volume.size == size && Self::is_left_by(volume, backup));
        let Some(old) = left.and_then(|volume| volume.incomplete) else {
            return Self::create_marked(client, name, size, (new, Some(original)), mark, "choose another name").await;
        };
        let (token, is_written) = (mark.token, old.operation == GUEST_RESTORE);
        client
            .mark_incomplete(name, &MarkIncomplete { operation: old.operation, replaces: Some(old.token), ..mark })
            .await?;
        Ok(Self { existing: false, is_written, ..Self::marked(client, name, token).await? })
    }

    /// A new mark for a volume that receives the backup with this ID.
    pub fn mark_for_backup(backup: u128) -> MarkIncomplete {
        let mark = new_mark("restore", None);
        MarkIncomplete { token: (backup_bits(backup) << ATTEMPT_BITS) | (mark.token % (1 << ATTEMPT_BITS)), ..mark }
    }

    /// Whether a restore of the backup with this ID has abandoned the volume. No guest can have written to it.
    pub fn is_left_by(volume: &VolumeInfo, backup: u128) -> bool {
        let mark = volume.incomplete.as_ref();
        mark.is_some_and(|mark| mark.running == Some(false) && mark.token >> ATTEMPT_BITS == backup_bits(backup))
    }

    async fn create_marked(
        client: &Client,
        name: &str,
        size: u64,
        (NewVolume { pool, policy }, copy_of): (NewVolume, Option<Original>),
        mark: MarkIncomplete,
        if_taken: &str,
    ) -> Result<Self, Error> {
        let (token, incomplete) = (mark.token, Some(mark));
        let request =
            CreateVolume { name: name.to_owned(), size, pool, policy, incomplete, copy_of, ..CreateVolume::default() };
        match client.create_volume(&request).await {
            Ok(_) => {}
            Err(Error::Refused(refusal)) if refusal.kind == "exists" => {
                return Err(name_taken(&client.volume(name).await?, if_taken));
            }
            Err(other) => return Err(other),
        }
        let mut this = Self::of(client, name, token, false).await?;
        if let Err(error) = check_key(client, &this.volume).await {
            this.undo().await;
            return Err(error);
        }
        // If this fails, `write` tries again and reports the error.
        this.disk = this.connect().await.ok();
        Ok(this)
    }

    /// Continues with a volume that was created with the mark `token`. What it already holds is kept.
    pub async fn marked(client: &Client, name: &str, token: u64) -> Result<Self, Error> {
        let this = retry(|| Self::of(client, name, token, true)).await?;
        check_key(client, &retry(|| this.look_up()).await?).await?;
        Ok(this)
    }

    /// Discards the content, gives the volume `size` bytes, and leaves the mark to the caller.
    pub async fn clear(mut self, size: u64) -> Result<(), Error> {
        if size != self.volume.size {
            self.resize(size).await?;
        }
        let mut disk = retry(|| self.connect()).await?;
        empty(&mut disk).await.map_err(|cause| of_volume(&self.volume.name, &cause))?;
        self.disk = Some(disk);
        self.close().await;
        Ok(())
    }

    /// Disconnects, and leaves the mark to the caller.
    pub async fn close(mut self) {
        self.disconnect().await;
        let _ = settled(&self.client, &self.volume.name).await;
    }

    /// Takes an unused volume of at least `size` bytes that is empty, or was abandoned by another operation.
    pub(super) async fn claim(client: &Client, name: &str, size: u64, operation: &str) -> Result<Self, Error> {
        let volume = settled(client, name).await?;
        if volume.incomplete.as_ref().is_some_and(|mark| mark.running != Some(false)) {
            volume.check_complete()?;
        }
        if volume.clients > 0 {
            return Err(in_use(name));
        }
        if volume.incomplete.is_none() {
            volume.refuse_disconnected()?;
        }
        if size > volume.size {
            let (image, space) = (format_bytes(size), format_bytes(volume.size));
            let text = format!("the image ({image}) is larger than volume {name} ({space})");
            return Err(error(Invalid, text, &command!("volume resize {} --size {}", name, size).to_string()));
        }
        check_key(client, &volume).await?;
        let abandoned = volume.incomplete.as_ref();
        if abandoned.is_none() {
            let mut disk = open(&volume, name).await?;
            let checked = check_empty(&mut disk, name).await;
            disk.disconnect().await.map_err(|cause| of_volume(name, &cause))?;
            checked?;
        }
        let discards = abandoned.is_some_and(|mark| mark.operation != PREPARATION);
        let mark = new_mark(if discards { operation } else { PREPARATION }, abandoned.map(|mark| mark.token));
        client.mark_incomplete(name, &mark).await?;
        let mut this = Self::of(client, name, mark.token, true).await?;
        match this.take_over(discards).await {
            Ok(()) => {}
            Err(error) if discards => return Err(error),
            // Nothing was written, and the volume may belong to a guest.
            Err(error) => return this.finish().await.and(Err(error)),
        }
        let mark = MarkIncomplete { operation: operation.to_owned(), replaces: Some(this.token), ..mark };
        client.mark_incomplete(name, &mark).await?;
        Ok(this)
    }

    /// Takes a volume that has the mark `token`. Unless it was `existing`, [`Self::undo`] deletes it.
    pub async fn of(client: &Client, name: &str, token: u64, existing: bool) -> Result<Self, Error> {
        let volume = client.volume(name).await?;
        Ok(Self { client: client.clone(), volume, token, existing, is_written: false, disk: None })
    }

    /// Becomes the only client of an existing volume. Another one may have come before the mark was set.
    async fn take_over(&mut self, discards: bool) -> Result<(), Error> {
        let name = self.volume.name.clone();
        // An owner that has accepted the token knows the mark, and admits nobody else.
        let disk = self.connect().await?;
        let disk = self.disk.insert(disk);
        if with_clients(&self.client, &name, 1).await?.clients > 1 {
            return Err(in_use(&name));
        }
        if discards {
            return empty(disk).await.map_err(|cause| of_volume(&name, &cause));
        }
        check_empty(disk, &name).await
    }

    /// The volume, as it was last looked up.
    pub fn volume(&self) -> &VolumeInfo {
        &self.volume
    }

    /// Writes all pieces and flushes them, unless they would fill the pool. The volume grows if data lies beyond its end.
    pub async fn write(&mut self, pieces: Receiver<Piece>) -> Result<(), Error> {
        let (client, volume, (sender, fitting)) = (self.client.clone(), self.volume.clone(), mpsc::channel(REQUESTS));
        tokio::try_join!(space::forward(&client, &volume, pieces, sender), self.write_all(fitting)).map(drop)
    }

    async fn write_all(&mut self, mut pieces: Receiver<Piece>) -> Result<(), Error> {
        let mut unflushed = Unflushed::default();
        loop {
            if self.disk.is_none() {
                self.disk = Some(retry(|| self.connect()).await?);
            }
            let Some(disk) = &mut self.disk else { continue };
            match write_pieces(disk, &mut unflushed, &mut pieces).await {
                Ok(None) => return Ok(()),
                Ok(Some(end)) => self.resize(end.saturating_mul(4)).await?,
                Err(cause) if is_disconnected(&cause) && unflushed.reconnects < RECONNECTS_PER_FLUSH_MAX => {
                    unflushed.reconnects += 1;
                    self.disk = None;
                    OsRuntime::current().sleep(RETRY_INTERVAL).await;
                }
                Err(cause) => return Err(of_volume(&self.volume.name, &cause)),
            }
        }
    }

    /// Reconnects whenever a connection ends, so that the operation is reported as running while it does other work.
    pub async fn stay_connected(all: &mut [Self]) -> ! {
        futures::future::join_all(all.iter_mut().map(Self::reconnect_forever)).await;
        std::future::pending().await
    }

    async fn reconnect_forever(&mut self) {
        loop {
            if let Some(disk) = &mut self.disk {
                // No reply is due, so this ends only with the connection.
                let _ = disk.wait_any().await;
                self.disk = None;
                OsRuntime::current().sleep(RETRY_INTERVAL).await;
            }
            // `finish` reports a lasting error.
            let Ok(disk) = retry(|| self.connect()).await else { break };
            self.disk = Some(disk);
        }
    }

    /// Changes the size, and reconnects to learn it.
    pub(super) async fn resize(&mut self, size: u64) -> Result<(), Error> {
        self.disconnect().await;
        let size = size.next_multiple_of(BLOCK_BYTES);
        self.volume.size = size.min(self.volume.size);
        let resize = || async {
            self.look_up().await?;
            let request = ChangeVolume { size: Some(size), shrink: true, name: None };
            self.client.change_volume(&self.volume.name, &request).await
        };
        let Done {} = retry(resize).await?;
        self.volume.size = size;
        self.disk = Some(retry(|| self.connect()).await?);
        Ok(())
    }

    /// Records that the source was complete and [`Self::write`] has succeeded. [`Self::undo`] keeps the volume from now on.
    pub fn keep(&mut self) {
        self.is_written = true;
    }

    /// Whether [`Self::keep`] was called, or an earlier restore has written all data.
    pub fn is_written(&self) -> bool {
        self.is_written
    }

    /// Says in the mark that only the guest remains to be defined. If that fails, a repeated restore writes the data again.
    pub async fn await_guest(&self) {
        let mark = MarkIncomplete::new(self.token, GUEST_RESTORE, Some(self.token));
        let _ = self.client.mark_incomplete(&self.volume.name, &mark).await;
    }

    /// Like [`Self::keep`], and removes the mark.
    pub async fn finish(&mut self) -> Result<(), Error> {
        self.keep();
        // Removing a mark that is gone succeeds, so this must not reach another volume of the same name.
        retry(|| self.look_up()).await?;
        retry(|| unmark(&self.client, &self.volume.name, self.token)).await?;
        self.disconnect().await;
        // The next command should not find this connection counted as a client.
        let _ = settled(&self.client, &self.volume.name).await;
        Ok(())
    }

    /// Deletes the volume or, if it existed before, empties it. Describes the outcome.
    pub async fn undo(&mut self) -> String {
        self.disk = None;
        let name = &self.volume.name;
        if self.is_written {
            return format!(
                "volume {name} has all its data; if it is still marked as incomplete, run `{}`",
                command!("volume accept {}", name)
            );
        }
        match OsRuntime::current().timeout(UNDO_TIMEOUT, self.clean_up()).await {
            Some(Ok(outcome)) => format!("volume {name} {outcome}"),
            _ => format!(
                "volume {name} is incomplete; delete it with `{}`",
                command!("volume delete {} --yes --force --now", name)
            ),
        }
    }

    async fn clean_up(&self) -> Result<&'static str, Error> {
        let name = &self.volume.name;
        match self.look_up().await {
            Err(Error::Refused(refusal)) if refusal.kind == "not_found" => return Ok("was not cleaned up"),
            found => drop(found?),
        }
        if !self.existing {
            let request = DeleteVolume { force: true, with_snapshots: false, now: true };
            return self.client.delete_volume(name, &request).await.map(|_| "was deleted");
        }
        // Writes of the previous connection must not follow the discard.
        while settled(&self.client, name).await?.clients > 0 {}
        let mut disk = self.connect().await?;
        empty(&mut disk).await.map_err(|cause| of_volume(name, &cause))?;
        disk.disconnect().await.map_err(|cause| of_volume(name, &cause))?;
        unmark(&self.client, name, self.token).await?;
        Ok("was emptied again")
    }

    /// The current status of the volume, if it still belongs to this operation.
    async fn look_up(&self) -> Result<VolumeInfo, Error> {
        let name = &self.volume.name;
        let volume = self.client.volume(name).await?;
        let token = volume.incomplete.as_ref().map(|mark| mark.token);
        if volume.id != self.volume.id || token != Some(self.token) || volume.size < self.volume.size {
            let text = format!("volume {name} was replaced, shrunk, accepted or taken over by another command");
            return Err(error(NotFound, text, &format!("see `{}`", command!("volume stat {}", name))));
        }
        Ok(volume)
    }

    async fn connect(&self) -> Result<Disk, Error> {
        let volume = self.look_up().await?;
        open(&volume, &format!("{}{TOKEN_SEPARATOR}{}", volume.name, self.token)).await
    }

    async fn disconnect(&mut self) {
        if let Some(disk) = self.disk.take() {
            // No request is in flight, so an error loses nothing.
            let _ = disk.disconnect().await;
        }
    }
}

/// Removes the mark of a volume whose writer has stopped, so that its partial data can be used.
pub async fn accept(client: &Client, volume: &VolumeInfo) -> Result<(), Error> {
    match &volume.incomplete {
        Some(mark) if mark.running == Some(false) => unmark(client, &volume.name, mark.token).await,
        _ => Ok(volume.check_complete()?),
    }
}

async fn unmark(client: &Client, name: &str, token: u64) -> Result<(), Error> {
    client.mark_complete(name, &MarkComplete { token }).await.map(|Done {}| ())
}

/// The part of a backup's ID that fits into a token.
fn backup_bits(id: u128) -> u64 {
    (id >> (u128::BITS - 53 + ATTEMPT_BITS)) as u64
}

fn new_mark(operation: &str, replaces: Option<u64>) -> MarkIncomplete {
    // 53 bits survive every JSON parser.
    MarkIncomplete::new(OsRuntime::current().random() >> 11, operation, replaces)
}

/// The error for a new volume whose name `volume` has.
pub(super) fn name_taken(volume: &VolumeInfo, advice: &str) -> Error {
    let name = &volume.name;
    match &volume.incomplete {
        Some(mark) => error(Exists, mark.describe(name), &mark.advice(name)),
        None => error(Exists, format!("volume {name} already exists"), advice),
    }
}

fn in_use(name: &str) -> Error {
    let next = format!("detach it from its guest first: `{}`", command!("virt detach GUEST {}", name));
    error(Invalid, format!("volume {name} is in use"), &next)
}

async fn check_empty(disk: &mut Disk, name: &str) -> Result<(), Error> {
    match mapped(disk, WHOLE_DISK).await.map_err(|cause| of_volume(name, &cause))?.is_empty() {
        true => Ok(()),
        false => Err(error(Invalid, format!("volume {name} is not empty"), "import the image as a new volume")),
    }
}

async fn empty(disk: &mut Disk) -> Result<(), ClientError> {
    disk.command(command::WRITE_ZEROES, 0, disk.size(), 0).await?;
    disk.flush().await
}

fn is_disconnected(cause: &ClientError) -> bool {
    matches!(cause, ClientError::Io(_)) || cause.kind() == Closed
}

/// Repeats `attempt` while the daemon or the volume is unavailable.
async fn retry<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> Result<T, Error> {
    let env = OsRuntime::current();
    let began = env.now();
    loop {
        let result = attempt().await;
        let is_transient = match &result {
            Err(Error::Refused(refusal)) => matches!(refusal.kind.as_str(), "unavailable" | "closed" | "fenced"),
            Err(Error::Connect { .. } | Error::Interrupted(_) | Error::Answer(_)) => true,
            _ => false,
        };
        if !is_transient || env.now().since(began) > RETRY_FOR {
            return result;
        }
        env.sleep(RETRY_INTERVAL).await;
    }
}

/// Writes `unflushed`, then `pieces`, and flushes. It stops early at a piece that does not fit, and returns where that ends.
async fn write_pieces(
    disk: &mut Disk,
    unflushed: &mut Unflushed,
    pieces: &mut Receiver<Piece>,
) -> Result<Option<u64>, ClientError> {
    let (mut sent, mut in_flight) = (0, 0);
    loop {
        while let Some(piece) = unflushed.pieces.get(sent) {
            let end = piece.offset + piece.bytes.len() as u64;
            if end > disk.size() {
                flush(disk, &mut in_flight).await?;
                unflushed.pieces.drain(..sent);
                return Ok(Some(end));
            }
            piece.send(disk, &mut in_flight).await?;
            sent += 1;
        }
        if unflushed.bytes >= UNFLUSHED_BYTES_MAX {
            flush(disk, &mut in_flight).await?;
            (*unflushed, sent) = (Unflushed::default(), 0);
        }
        while in_flight > 0 && pieces.is_empty() {
            let fewer = in_flight - 1;
            wait(disk, &mut in_flight, fewer).await?;
        }
        let next = tokio::select! {
            biased;
            next = pieces.recv() => next,
            // No reply is due, so this ends only with the connection. A slow source must not delay the reconnect.
            Err(cause) = disk.wait_any(), if in_flight == 0 => return Err(cause),
        };
        match next {
            Some(piece) => {
                unflushed.bytes += piece.bytes.len();
                unflushed.pieces.push(piece);
            }
            None => return flush(disk, &mut in_flight).await.map(|()| None),
        }
    }
}
