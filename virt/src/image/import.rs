//! Imports an image, or the disks of an appliance, into new or empty volumes.

use super::appliance::{Appliance, ApplianceDisk};
use super::copy::{bytes_in, copy};
use super::destination::{Destination, name_taken};
use super::format::Format;
use super::input::{self, Content, Opened};
use super::part::Part;
use super::qemu::{self, Served};
use super::raw::Inspection;
use super::source::Source;
use super::volume::NewVolume;
use super::{COPY_AGAIN, of_file, of_image};
use crate::{Error, error};
use futures::future::join_all;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_api::Name;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_gateway::client::ClientError;
use xsan_types::ErrorKind::{Corrupt, Internal, Invalid};
use xsan_types::format_bytes;

/// The size of a volume whose image has an unknown size, until the data needs more.
const INITIAL_BYTES: u64 = 64 << 20;
const IF_TAKEN: &str = "choose another name, or pass --existing to import into that volume if it is empty";

/// What to import, and where to.
#[derive(Debug)]
pub struct ImportOptions {
    /// A file or block device, or `-` for standard input.
    pub image: PathBuf,
    /// `None`: detected from the content.
    pub format: Option<Format>,
    /// Whether the image may refer to other files.
    pub trusted: bool,
    /// The name of the volume. Further disks of an appliance go to `NAME-disk2` and so on.
    pub volume: String,
    /// The size of a new volume. `None`: that of the image.
    pub size: Option<u64>,
    /// `None`: the volume exists and is empty.
    pub new: Option<NewVolume>,
    /// The only disk of an appliance to import, counted from 1.
    pub disk: Option<usize>,
    /// Whether to ignore the manifest of an appliance.
    pub skip_checksums: bool,
    /// Whether to import an image although another file has the changes since a snapshot of it.
    pub ignore_snapshots: bool,
    /// Where temporary files go. `None`: `$TMPDIR`, or `/var/tmp`.
    pub temp_dir: Option<PathBuf>,
}

/// What an import reports while it runs.
#[derive(Debug)]
pub enum Event {
    /// A line for the user.
    Note(String),
    /// The progress of the current step. Each step starts at 0.
    Progress {
        /// The bytes that were read.
        done: u64,
        /// The bytes to read, or 0 if that is unknown.
        total: u64,
    },
}

/// Receives the events of an import, on any thread.
pub type Observer = Arc<dyn Fn(Event) + Send + Sync>;

/// An import. Unless [`Self::run`] succeeds, call [`Self::undo`].
pub struct Import {
    job: Job,
    /// The volumes of the disks that have been copied.
    copied: Vec<Destination>,
    /// The volume of the disk that is being copied.
    current: Option<Destination>,
}

struct Job {
    client: Client,
    options: Arc<ImportOptions>,
    observer: Observer,
}

/// A disk that is ready to be copied.
struct Readable {
    /// `None`: it is blank.
    source: Option<Source>,
    /// `None`: unknown until it has been read.
    size: Option<u64>,
    is_pipe: bool,
    /// Keeps QEMU and its file alive.
    _served: Option<(Served, Part)>,
}

impl Import {
    /// Does nothing yet.
    pub fn new(client: &Client, options: ImportOptions, observer: Observer) -> Self {
        Self {
            job: Job { client: client.clone(), options: Arc::new(options), observer },
            copied: Vec::new(),
            current: None,
        }
    }

    /// Copies all disks, and returns the names of their volumes.
    pub async fn run(&mut self) -> Result<Vec<String>, Error> {
        let Self { job, copied, current } = self;
        // Unpacking can take long, so a mistake in the name is reported first.
        job.check_name(&job.options.volume).await?;
        let may_encrypt = job.may_encrypt().await?;
        match job.blocking(move |options, observer| input::open(options, observer, may_encrypt)).await? {
            Opened::Image(_) if job.options.disk.is_some() => {
                return Err(error(Invalid, "--disk applies only to an appliance (OVA or OVF)", "omit --disk"));
            }
            Opened::Image(content) => {
                let image = input::name_of(&job.options.image);
                job.copy(&image, content, &job.options.volume, current).await?;
                copied.extend(current.take());
            }
            Opened::Appliance(appliance) => {
                for (disk, name) in job.plan(appliance).await? {
                    let copying = async {
                        let (image, content) =
                            job.blocking(|options, observer| input::open_disk(options, observer, disk)).await?;
                        job.copy(&image, content, &name, current).await
                    };
                    tokio::select! {
                        biased;
                        done = copying => done?,
                        never = Destination::stay_connected(copied) => never,
                    }
                    copied.extend(current.take());
                }
            }
        }
        copied.iter_mut().for_each(Destination::keep);
        for destination in &mut *copied {
            destination.finish().await?;
        }
        Ok(copied.iter().map(|destination| destination.volume().name.clone()).collect())
    }

    /// Cleans up after a failure, and describes the outcome for each volume.
    pub async fn undo(&mut self) -> Vec<String> {
        join_all(self.copied.iter_mut().chain(&mut self.current).map(Destination::undo)).await
    }
}

impl Job {
    /// The disks to import with the names of their volumes, after their checksums were verified.
    async fn plan(&self, appliance: Appliance) -> Result<Vec<(ApplianceDisk, String)>, Error> {
        let (volume, disks) = (&self.options.volume, self.select(appliance.disks()?)?);
        let disks: Vec<ApplianceDisk> = disks.into_iter().collect::<Result<_, _>>()?;
        let further: Vec<String> = (2..=disks.len()).map(|number| format!("{volume}-disk{number}")).collect();
        for name in &further {
            self.check_name(name).await?;
        }
        let verify = move |options: &ImportOptions, observer: &Observer| match options.skip_checksums {
            true => Ok(disks),
            false => appliance.verify(&disks, observer).map(|()| disks),
        };
        Ok(self.blocking(verify).await?.into_iter().zip(std::iter::once(volume.clone()).chain(further)).collect())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ImportOptions, &Observer) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (options, observer) = (Arc::clone(&self.options), Arc::clone(&self.observer));
        let done = tokio::task::spawn_blocking(move || work(&options, &observer)).await;
        done.map_err(|cause| error(Internal, format!("cannot read the image: {cause}"), ""))?
    }

    async fn check_name(&self, name: &str) -> Result<(), Error> {
        name.parse::<Name>().map_err(|why| error(Invalid, format!("volume {name}: {why}"), "choose a shorter name"))?;
        match (self.client.status().await?.volume(name), &self.options.new) {
            (Ok(volume), Some(_)) => Err(name_taken(volume, IF_TAKEN)),
            (Err(missing), None) => Err(missing.into()),
            _ => Ok(()),
        }
    }

    /// Whether the volume is encrypted, or any pool or policy would encrypt a new one.
    async fn may_encrypt(&self) -> Result<bool, Error> {
        if self.options.new.is_none() {
            return Ok(self.client.volume(&self.options.volume).await?.encryption.is_on());
        }
        Ok(self.client.status().await?.pools.iter().any(|pool| pool.encrypt)
            || self.client.list_policies().await?.iter().any(|policy| policy.terms.encrypt == Some(true)))
    }

    fn select<T>(&self, mut disks: Vec<T>) -> Result<Vec<T>, Error> {
        let (options, count) = (&self.options, disks.len());
        let has = format!("the appliance has {}", counted(count, "disk"));
        let next = format!("select one with --disk N, where N is 1 to {count}");
        match options.disk {
            Some(number) if (1..=count).contains(&number) => Ok(vec![disks.swap_remove(number - 1)]),
            Some(_) => Err(error(Invalid, has, &next)),
            None if count > 1 && (options.size.is_some() || options.new.is_none()) => {
                Err(error(Invalid, format!("{has}, but --size and --existing apply to one"), &next))
            }
            None => Ok(disks),
        }
    }

    /// Copies one disk into a volume, which stays incomplete and is left in `current`.
    async fn copy(
        &self,
        image: &str,
        content: Content,
        name: &str,
        current: &mut Option<Destination>,
    ) -> Result<(), Error> {
        let Readable { mut source, size, is_pipe, _served } =
            readable(image, content, &self.options, &self.observer).await?;
        let ranges: Vec<Range<u64>> = match &mut source {
            Some(source) => source.data().await.map_err(|cause| of_source(image, &cause))?,
            None => Vec::new(),
        };
        let options = &*self.options;
        let fixed = volume_size(options, size, is_pipe)?;
        let destination = current.insert(match options.new.clone() {
            None => Destination::claim(&self.client, name, size.unwrap_or(0), "import").await?,
            Some(new) => {
                Destination::create(&self.client, name, fixed.unwrap_or(INITIAL_BYTES), new, "import", IF_TAKEN).await?
            }
        });
        let observer = &self.observer;
        let (total, grows) = (bytes_in(&ranges), fixed.is_none() && options.new.is_some());
        let (source, is_stream) = match source {
            None => return Ok(()),
            Some(Source::Stream(stream, _)) => {
                (Source::Stream(stream, if grows { u64::MAX } else { destination.volume().size }), true)
            }
            Some(source) => (source, false),
        };
        let read = AtomicU64::new(0);
        let on_read = |bytes| {
            let done = read.fetch_add(bytes, Ordering::Relaxed) + bytes;
            // A stream reports the progress in its compressed bytes, whose total is known.
            if !is_stream {
                observer(Event::Progress { done, total });
            }
        };
        copy(source, ranges, |pieces| destination.write(pieces), on_read, |cause| of_source(image, &cause)).await?;
        let read = read.into_inner();
        if is_pipe {
            // This may be the only sign that the previous command in the pipeline has failed.
            observer(Event::Note(format!("read {read} bytes from {image}")));
        }
        if grows { destination.resize(read).await } else { Ok(()) }
    }
}

async fn readable(
    name: &str,
    content: Content,
    options: &ImportOptions,
    observer: &Observer,
) -> Result<Readable, Error> {
    let of = |source, size| Readable { source, size, is_pipe: false, _served: None };
    Ok(match content {
        Content::Blank(size) => of(None, Some(size)),
        Content::File(part) => {
            let file = part.file.try_clone().map_err(|cause| of_file(name, cause))?;
            of(Some(Source::File(file, part.length)), Some(part.length))
        }
        Content::Stream { reader, size, is_pipe } => Readable { is_pipe, ..of(Some(Source::Stream(reader, 0)), size) },
        Content::Qemu(image, part) => {
            let (served, mut disk) = qemu::open(&image).await?;
            Inspection::of_disk(name, &mut disk, observer, options.format.is_none())
                .await
                .map_err(|cause| of_source(name, &cause))?;
            let size = disk.size();
            Readable { _served: Some((served, part)), ..of(Some(Source::Image(disk)), Some(size)) }
        }
    })
}

fn of_source(image: &str, cause: &ClientError) -> Error {
    // QEMU fails the read of a compressed cluster that is damaged or cut short, or closes the connection.
    let is_damaged = match cause {
        ClientError::Io(cause) => cause.kind() == std::io::ErrorKind::UnexpectedEof,
        cause => matches!(cause.errno(), Some(5 | 22)),
    };
    match is_damaged {
        true => error(
            Corrupt,
            format!("image {image} is corrupt or truncated: some of its data cannot be read"),
            COPY_AGAIN,
        ),
        false => of_image(image, cause),
    }
}

/// The size of a new volume. `None`: it is known only at the end of the image.
fn volume_size(options: &ImportOptions, image: Option<u64>, is_pipe: bool) -> Result<Option<u64>, Error> {
    match (options.size, image) {
        (Some(asked), Some(size)) if asked < size => {
            let text = format!("the image ({}) is larger than --size ({})", format_bytes(size), format_bytes(asked));
            Err(error(Invalid, text, "omit --size, or specify a larger size"))
        }
        (None, None) if is_pipe && options.new.is_some() => Err(error(
            Invalid,
            "the size of a raw image from a pipe is unknown",
            "specify it, for example --size 100GiB",
        )),
        (asked, size) => Ok(asked.or(size)),
    }
}
