//! Images that are one layer of a disk, or one of its files.
//!
//! After a snapshot, a hypervisor writes to a new file whose parent is the old one. The parent is a valid image, and does not
//! name its child. Only the files beside it reveal that it is outdated. Everything here blocks.

use super::format::{self, Format, HEAD_BYTES, VPC, big};
use super::part::Part;
use super::{vhdx, vmdk};
use rustix::fs::{Mode, OFlags};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use xsan_env::input::{SMALL_FILE_BYTES_MAX, read_text};

/// Where VirtualBox keeps the children of an image.
const SNAPSHOTS_FOLDER: &str = "Snapshots";
/// Enough of a file to recognize a binary format.
const MAGIC_BYTES: u64 = 4096;
/// Limits the search for an image's children. A file can be on a slow or dead mount, or in an archive tier.
const LIMITS: Limits = Limits { files: 5000, time: Duration::from_secs(20) };

#[derive(Clone, Copy)]
struct Limits {
    files: usize,
    time: Duration,
}

/// How an image names its parent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parent {
    /// It may be a path of another machine.
    Path(String),
    Id(Vec<u8>),
}

/// What an image says about itself and other files.
#[derive(Debug)]
pub(super) struct Links {
    pub format: Format,
    id: Option<Vec<u8>>,
    pub parent: Option<Parent>,
    /// The files with its data, if it is a VMDK descriptor.
    extents: Vec<String>,
}

impl Links {
    /// Whatever cannot be read counts as absent.
    pub fn of(image: &Part) -> Self {
        let read = |offset, length| image.read_at(offset, length).unwrap_or_default();
        let (mut head, footer) = (read(0, MAGIC_BYTES), read(image.length.saturating_sub(512), 512));
        // A small file may be a descriptor without a magic number.
        if Format::of(&head) != Format::Raw || image.length <= HEAD_BYTES {
            head = read(0, HEAD_BYTES);
        }
        let uuid = |bytes: &[u8], at: usize| bytes.get(at..at + 16).filter(|id| **id != [0; 16]).map(<[u8]>::to_vec);
        let format = if footer.starts_with(VPC) { Format::Vpc } else { Format::of(&head) };
        let mut links = Self { format, id: None, parent: None, extents: Vec::new() };
        match format {
            Format::Qcow | Format::Qcow2 | Format::Qed => links.parent = format.backing_name(&head).map(Parent::Path),
            Format::Vhdx => links.parent = vhdx::parent(image).map(Parent::Path),
            Format::Vdi => (links.id, links.parent) = (uuid(&head, 392), uuid(&head, 424).map(Parent::Id)),
            Format::Vpc => {
                let footer = if head.starts_with(VPC) { &head } else { &footer };
                let header = big(footer, 16, 8).filter(|_| format::is_differencing_vhd(footer));
                links.id = uuid(footer, 68);
                links.parent = header.and_then(|offset| uuid(&read(offset, 56), 40)).map(Parent::Id);
            }
            Format::Vmdk => {
                let text = match format::is_sparse_vmdk(&head) {
                    true => vmdk::descriptor(format::embedded_descriptor(&head)),
                    false => vmdk::descriptor(&read(0, SMALL_FILE_BYTES_MAX)),
                };
                let text = text.unwrap_or_default();
                let by_id = || vmdk::virtualbox_id(&text, "parent").map(|id| Parent::Id(id.into()));
                links.id = vmdk::virtualbox_id(&text, "image").map(String::into_bytes);
                links.parent = vmdk::value(&text, "parentFileNameHint").map(Parent::Path).or_else(by_id);
                if !format::is_sparse_vmdk(&head) {
                    links.extents = vmdk::extent_files(&text);
                }
            }
            Format::Raw | Format::Parallels => {}
        }
        links
    }
}

/// What a path in an image means.
enum Reference {
    Found(PathBuf),
    /// Where a copy has made the path invalid, the file name decides.
    Name(String),
}

impl Reference {
    fn resolve(image: &Path, path: &str) -> Self {
        let name = || Self::Name(path.rsplit(['/', '\\']).next().unwrap_or_default().to_owned());
        image.with_file_name(path).canonicalize().map_or_else(|_| name(), Self::Found)
    }

    fn means(&self, other: &Layer) -> bool {
        match self {
            Self::Found(path) => path.as_os_str() == other.path.as_os_str(),
            Self::Name(name) => other.path.file_name().is_some_and(|other| other.eq_ignore_ascii_case(name)),
        }
    }
}

/// An image file. Its references are resolved when it is opened, so that comparing files reads nothing.
pub(super) struct Layer {
    /// Absolute, without symbolic links.
    pub path: PathBuf,
    pub links: Links,
    parent: Option<Reference>,
    extents: Vec<Reference>,
}

impl Layer {
    /// `None`: it is not a regular file. Opening a FIFO or a device can block, or have effects.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let found = path.metadata()?;
        if !found.is_file() {
            return Ok(None);
        }
        let path = path.canonicalize()?;
        let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        let links = Links::of(&Part::whole(file.into(), found.len()));
        let parent = match &links.parent {
            Some(Parent::Path(parent)) => Some(Reference::resolve(&path, parent)),
            _ => None,
        };
        let extents = links.extents.iter().map(|extent| Reference::resolve(&path, extent)).collect();
        Ok(Some(Self { path, links, parent, extents }))
    }

    fn is_child_of(&self, other: &Self) -> bool {
        let is_parent = match &self.links.parent {
            Some(Parent::Id(id)) => other.links.id.as_ref() == Some(id),
            _ => self.parent.as_ref().is_some_and(|parent| parent.means(other)),
        };
        is_parent && self.path != other.path
    }

    /// Whether QEMU can read it together with its parent.
    pub fn can_be_imported(&self) -> bool {
        self.links.format != Format::Vhdx && matches!(self.parent, Some(Reference::Found(_)))
    }

    /// Whether it is a descriptor of several files.
    pub fn is_split(&self) -> bool {
        self.links.extents.len() > 1
    }
}

/// An image, and the files beside it that refer to other files.
pub(super) struct Neighbours {
    image: Layer,
    others: Vec<Layer>,
    /// Why a child may have been missed.
    pub gap: Option<String>,
}

/// A result of the search.
enum Finding {
    Layer(Layer),
    Gap(String),
}

/// Examines the files beside an image, until `found` returns false. Those that are named like the image come first.
fn search(image: &Path, files_max: usize, mut found: impl FnMut(Finding) -> bool) {
    let stem = image.file_stem().unwrap_or_default().to_string_lossy();
    let stem = stem.trim_end_matches("-flat");
    let (mut related, mut others) = (Vec::new(), Vec::new());
    let snapshots = image.with_file_name(SNAPSHOTS_FOLDER);
    for folder in image.parent().into_iter().chain([snapshots.as_path()]) {
        match std::fs::read_dir(folder) {
            Ok(entries) => {
                for entry in entries.flatten() {
                    let is_related = folder == snapshots || entry.file_name().to_string_lossy().starts_with(stem);
                    let list = if is_related { &mut related } else { &mut others };
                    list.extend((list.len() <= files_max).then(|| entry.path()));
                }
            }
            Err(cause) if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            Err(cause) => _ = found(Finding::Gap(format!("cannot list {}: {cause}", folder.display()))),
        }
    }
    related.sort();
    others.sort();
    for (number, path) in related.iter().chain(&others).enumerate() {
        if number == files_max {
            found(Finding::Gap(format!("only {files_max} of the files beside it were examined")));
            return;
        }
        let finding = match Layer::open(path) {
            Ok(Some(layer)) if layer.links.parent.is_some() || !layer.extents.is_empty() => Finding::Layer(layer),
            Err(cause) if number < related.len() && cause.kind() != io::ErrorKind::NotFound => {
                Finding::Gap(format!("cannot read {}: {cause}", path.display()))
            }
            _ => continue,
        };
        if !found(finding) {
            return;
        }
    }
}

impl Neighbours {
    /// `None`: the image is not a regular file.
    pub fn of(image: &Path) -> Option<Self> {
        Self::within(image, LIMITS)
    }

    fn within(image: &Path, limits: Limits) -> Option<Self> {
        let mut this = Self { image: Layer::open(image).ok()??, others: Vec::new(), gap: None };
        let (path, began) = (this.image.path.clone(), Instant::now());
        // On its own thread, which is left behind if it hangs. It waits while the queue is full.
        let (sender, findings) = sync_channel(64);
        let searching = move || search(&path, limits.files, |finding| sender.send(finding).is_ok());
        if let Err(cause) = std::thread::Builder::new().spawn(searching) {
            this.gap = Some(format!("cannot start a thread: {cause}"));
        }
        loop {
            match findings.recv_timeout(limits.time.saturating_sub(began.elapsed())) {
                Ok(Finding::Layer(layer)) => this.others.push(layer),
                Ok(Finding::Gap(gap)) => this.gap = Some(gap),
                Err(RecvTimeoutError::Disconnected) => return Some(this),
                Err(RecvTimeoutError::Timeout) => {
                    this.gap = Some(format!("reading the files beside it took more than {} s", limits.time.as_secs()));
                    return Some(this);
                }
            }
        }
    }

    /// The VMDK descriptor that lists the image as one of its files.
    pub fn descriptor(&self) -> Option<&Layer> {
        self.others.iter().find(|layer| layer.extents.iter().any(|file| file.means(&self.image)))
    }

    /// The last descendants of the image. They have what a guest has written since.
    pub fn newest(&self) -> Vec<&Layer> {
        let mut pending: Vec<&Layer> = std::iter::once(&self.image).chain(self.descriptor()).collect();
        let mut descendants: Vec<&Layer> = Vec::new();
        let mut unrelated: Vec<&Layer> = self.others.iter().collect();
        while let Some(parent) = pending.pop() {
            let children: Vec<&Layer> = unrelated.extract_if(.., |layer| layer.is_child_of(parent)).collect();
            pending.extend(&children);
            descendants.extend(children);
        }
        let is_last = |layer: &&Layer| !descendants.iter().any(|other| other.is_child_of(layer));
        descendants.iter().copied().filter(is_last).collect()
    }

    /// Whether the image is a layer of a Parallels disk with snapshots. Only the disk's description records that.
    pub fn is_parallels_layer(&self) -> bool {
        let path = self.image.path.with_file_name("DiskDescriptor.xml");
        let description = || read_text(&path, SMALL_FILE_BYTES_MAX);
        self.image.links.format == Format::Parallels
            && path.is_file()
            && description().is_ok_and(|text| text.matches("<Image>").count() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(parts: &[(usize, &[u8])]) -> Vec<u8> {
        let mut bytes = vec![0; 400 << 10];
        parts.iter().for_each(|(at, part)| bytes[*at..at + part.len()].copy_from_slice(part));
        bytes
    }

    fn vhdx_child(parent: &str) -> Vec<u8> {
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        let (regions, items, locator) = (192 << 10, 256 << 10, 320 << 10);
        bytes(&[
            (0, b"vhdxfile"),
            (regions, b"regi\0\0\0\0\x01"),
            (regions + 16, b"\x06\xa2\x7c\x8b"),
            (regions + 32, &[0, 0, 4]),
            (items, b"metadata\0\0\x01"),
            (items + 32, b"\x2d\x5f\xd3\xa8"),
            (items + 48, &[0, 0, 1, 0, 0, 1]),
            (locator + 18, &[1, 0, 32, 0, 0, 0, 64, 0, 0, 0, 26, 0, 2 * parent.len() as u8]),
            (locator + 32, &utf16("relative_path")),
            (locator + 64, &utf16(parent)),
        ])
    }

    #[test]
    fn the_newest_descendant_of_an_image_is_found_in_every_format() {
        let vmdk = |lines: &str| format!("createType=\"vmfs\"\n{lines}\n").into_bytes();
        let vdi: (usize, &[u8]) = (64, b"\x7f\x10\xda\xbe");
        let files = [
            ("a.vmdk", vmdk("RW 8 VMFS \"a-flat.vmdk\"")),
            ("a-flat.vmdk", bytes(&[])),
            ("a-2.vmdk", vmdk("parentFileNameHint=\"/vmfs/volumes/1/a.vmdk\"")),
            ("a-1.vmdk", vmdk("parentFileNameHint = \"a-2.vmdk\"")),
            ("b.vmdk", vmdk("ddb.uuid.image=\"12\"\nddb.uuid.parent=\"00-00\"")),
            ("Snapshots/b1.vmdk", vmdk("ddb.uuid.parent=\"12\"")),
            ("c.vdi", bytes(&[vdi, (392, b"c")])),
            ("Snapshots/c1.vdi", bytes(&[vdi, (392, b"1"), (424, b"c")])),
            ("d.vhd", [bytes(&[]), bytes(&[(0, VPC), (68, b"d")])[..512].to_vec()].concat()),
            ("d1.avhd", bytes(&[(0, VPC), (22, &[2]), (63, &[4]), (552, b"d")])),
            ("e.vhdx", bytes(&[(0, b"vhdxfile")])),
            ("e1.avhdx", vhdx_child(".\\E.vhdx")),
            ("f.img", bytes(&[])),
            ("f.snap1", bytes(&[(0, b"QFI\xfb\0\0\0\x03"), (14, b"\x02\0\0\0\0\x05"), (512, b"f.img")])),
            ("itself.vmdk", vmdk("parentFileNameHint=\"/elsewhere/itself.vmdk\"")),
        ];
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join(SNAPSHOTS_FOLDER)).expect("a directory");
        files.iter().for_each(|(name, bytes)| std::fs::write(dir.path().join(name), bytes).expect("written"));
        for (image, expected) in [
            ("a.vmdk", "a-1.vmdk"),
            ("a-flat.vmdk", "a-1.vmdk"),
            ("a-1.vmdk", ""),
            ("b.vmdk", "b1.vmdk"),
            ("c.vdi", "c1.vdi"),
            ("d.vhd", "d1.avhd"),
            ("e.vhdx", "e1.avhdx"),
            ("f.img", "f.snap1"),
            ("itself.vmdk", ""),
        ] {
            let neighbours = Neighbours::of(&dir.path().join(image)).expect("a file");
            let names = neighbours.newest().into_iter().filter_map(|layer| layer.path.file_name()?.to_str());
            assert_eq!(names.collect::<String>(), expected, "{image}");
        }
    }

    #[test]
    fn a_crowded_directory_with_special_files_is_searched_in_part_and_that_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("vm.vmdk"), "createType=\"vmfs\"").expect("written");
        std::fs::write(path("vm-1.vmdk"), "createType=\"vmfs\"\nparentFileNameHint=\"vm.vmdk\"").expect("written");
        (0..30).for_each(|number| std::fs::write(path(&format!("{number}.img")), "").expect("written"));
        for name in ["vm-fifo", SNAPSHOTS_FOLDER] {
            rustix::fs::mknodat(rustix::fs::CWD, path(name), rustix::fs::FileType::Fifo, Mode::RUSR, 0)
                .expect("a FIFO");
        }
        for (name, target) in [("vm-device", "/dev/zero"), ("vm-dangling", "nothing"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, path(name)).expect("a link");
        }
        let examine = |files| {
            let limits = Limits { files, time: Duration::from_secs(600) };
            let neighbours = Neighbours::within(&path("vm.vmdk"), limits).expect("a file");
            assert_eq!(neighbours.newest().len(), 1);
            neighbours.gap.unwrap_or_default()
        };
        assert_eq!(examine(100), "");
        assert!(examine(10).starts_with("only 10 of the files"));
        std::os::unix::fs::symlink("vm-2.vmdk", path("vm-2.vmdk")).expect("a link");
        assert!(examine(100).starts_with("cannot read"));
    }
}
