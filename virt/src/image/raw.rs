//! Any bytes are a valid raw image. This tells what is probably something else, or truncated.

use super::copy::Disk;
use super::format::{self, HEAD_BYTES};
use super::import::{Event, Observer};
use super::part::Part;
use super::partitions::{self, LARGE_SECTOR, Layout, Survey};
use super::{COPY_AGAIN, container};
use crate::{Error, error};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use xsan_gateway::client::ClientError;
use xsan_types::ErrorKind::Invalid;

/// Refuses a file by its beginning or its name. `hint` is its file name in lower case, `file` stands for it in a command, and
/// `or_raw` ends the advice.
pub(super) fn check_kind(name: &str, hint: &Path, head: &[u8], file: &str, or_raw: &str) -> Result<(), Error> {
    let (text, next) = if let Some(container) = container::of(head) {
        let next = format!("{}, and import the disk image{or_raw}", container.remedy.replace("FILE", file));
        (format!("{name} is {}, not a disk image or an OVA", container.what), next)
    } else if format::is_markup(head) {
        (format!("{name} is a web page or an XML document, not a disk image"), format!("{COPY_AGAIN}{or_raw}"))
    } else if format::is_named_not_raw(hint) || format::has_foreign_extension(hint) && !partitions::is_like_a_disk(head)
    {
        let text = format!("{name} has no known image format, and its name is not that of a raw image");
        (text, format!("it may be truncated, or not a disk image{or_raw}"))
    } else {
        return Ok(());
    };
    Err(error(Invalid, text, &next))
}

/// Compares the length of a disk with its layout, and warns of an unusual sector size.
pub(super) struct Inspection {
    name: String,
    survey: Survey,
    observer: Observer,
    /// The advice with which an incomplete disk is refused. `None`: it causes only a warning.
    advice: Option<&'static str>,
}

impl Inspection {
    pub fn new(name: &str, head: Vec<u8>, observer: &Observer, advice: Option<&'static str>) -> Self {
        Self { name: name.to_owned(), survey: Survey::new(head), observer: Arc::clone(observer), advice }
    }

    /// Fails with `InvalidData` if the image is truncated.
    pub fn of_file(mut self, image: &Part) -> io::Result<()> {
        for offset in self.survey.wanted() {
            self.survey.feed(offset, &image.read_at(offset, HEAD_BYTES)?);
        }
        self.conclude(image.length)
    }

    /// The stream fails like [`Self::of_file`] at its end.
    pub fn of_stream(self, reader: Box<dyn Read + Send>) -> Box<dyn Read + Send> {
        Box::new(Inspected { reader, length: 0, inspection: Some(self) })
    }

    /// An intact image can have been converted from a truncated one. That is refused if the format `is_detected`.
    pub async fn of_disk(
        name: &str,
        disk: &mut Disk,
        observer: &Observer,
        is_detected: bool,
    ) -> Result<(), ClientError> {
        let size = disk.size();
        if size == 0 {
            return Ok(());
        }
        let advice = is_detected.then_some(" (naming its format with --format skips this check)");
        let mut inspection = Self::new(name, disk.read(0, HEAD_BYTES.min(size)).await?, observer, advice);
        for offset in inspection.survey.wanted().into_iter().filter(|offset| *offset < size) {
            inspection.survey.feed(offset, &disk.read(offset, HEAD_BYTES.min(size - offset)).await?);
        }
        Ok(inspection.conclude(size)?)
    }

    fn conclude(self, length: u64) -> io::Result<()> {
        let (name, layout) = (&self.name, self.survey.layout());
        let warn = |text: String| (self.observer)(Event::Note(format!("warning: {text}")));
        let advice = self.advice.unwrap_or_default();
        let refuse = |why| io::Error::new(io::ErrorKind::InvalidData, format!("{why}{advice}"));
        if let Some(Layout { end, last, .. }) = layout.filter(|layout| length < layout.end) {
            let why = format!("it has {length} bytes, but its {last} ends at {end}");
            if self.advice.is_some() {
                return Err(refuse(format!("it is truncated: {why}")));
            }
            warn(format!("the disk in {name} seems to be truncated: {why}"));
        }
        // `truncate -s 100MB` makes a valid disk of such a length.
        if self.advice.is_some() && !partitions::is_like_a_disk(&self.survey.head) && !length.is_multiple_of(512) {
            return Err(refuse(format!("it is truncated, or not a disk: its {length} bytes end within a sector")));
        }
        if layout.is_some_and(|layout| layout.sector == LARGE_SECTOR) {
            warn(format!(
                "{name} was partitioned with 4096-byte sectors; a guest finds the partitions only if you pass \
                 `--sector-size 4096` to `xsan virt attach` or `xsan virt xml`"
            ));
        }
        Ok(())
    }
}

struct Inspected {
    reader: Box<dyn Read + Send>,
    length: u64,
    /// `None` after the end.
    inspection: Option<Inspection>,
}

impl Read for Inspected {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        if let Some(inspection) = self.inspection.take_if(|_| count == 0 && !buffer.is_empty()) {
            inspection.conclude(self.length)?;
        } else if let Some(inspection) = &mut self.inspection {
            inspection.survey.feed(self.length, &buffer[..count]);
        }
        self.length += count as u64;
        Ok(count)
    }
}
