//! The model: everything that a guest has, and what it had at earlier times. Pure.

use crate::image::Image;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

/// The parts of a point are read shortly before or after its time.
const SLACK_MILLIS: u64 = 5000;

#[derive(Clone, Default)]
pub struct Domain {
    pub name: String,
    pub uuid: String,
    pub mac: Option<u8>,
    pub memory: u64,
    pub nvram: Option<Vec<u8>>,
    pub tpm: Option<Vec<u8>>,
    /// By target device.
    pub disks: BTreeMap<&'static str, Disk>,
}

#[derive(Clone)]
pub struct Disk {
    /// The name in the definition.
    pub name: String,
    pub serial: u64,
    /// The volume that has this name, if there is one.
    pub volume: Option<Volume>,
}

#[derive(Clone)]
pub struct Volume {
    pub id: u64,
    pub image: Rc<Image>,
}

impl Domain {
    pub fn xml(&self, socket: &Path, nvram: &Path) -> String {
        let Self { name, uuid, memory, .. } = self;
        let disk = |(target, Disk { name, serial, .. }): (&&str, &Disk)| {
            let host = format!("<host transport='unix' socket='{}'/>", socket.display());
            let source = format!("<source protocol='nbd' name='{name}'>{host}</source>");
            format!("<disk type='network'>{source}<target dev='{target}'/><serial>{serial:x}</serial></disk>\n")
        };
        let disks: String = self.disks.iter().map(disk).collect();
        let mac = self.mac.map_or_default(|byte| format!("<mac address='52:54:00:00:00:{byte:02x}'/>"));
        let os = self.nvram.as_ref().map_or_default(|_| format!("<nvram>{}</nvram>", nvram.display()));
        let tpm = self.tpm.as_ref().map_or_default(|_| "<tpm><backend type='emulator'/></tpm>");
        format!(
            "<domain>\n<name>{name}</name><uuid>{uuid}</uuid><memory>{memory}</memory><os>{os}</os>\n\
             <devices>\n{disks}<interface type='network'><source network='lan'/>{mac}</interface>{tpm}<graphics type='vnc' passwd='word'/>\
             </devices></domain>"
        )
    }

    /// Whether each disk has its volume.
    pub fn is_whole(&self) -> bool {
        self.disks.values().all(|disk| disk.volume.is_some())
    }

    pub fn has_volume(&self, id: u64) -> bool {
        self.disks.values().flat_map(|disk| &disk.volume).any(|volume| volume.id == id)
    }

    /// A part that it uses, and that none of `stored` has.
    pub fn missing_in(&self, stored: &[&Self]) -> Option<String> {
        let lacks = |has: &dyn Fn(&Self) -> bool| !stored.iter().any(|it| it.uuid == self.uuid && has(it));
        let is_missing = |disk: &Disk| disk.volume.as_ref().is_none_or(|own| lacks(&|it| it.has_volume(own.id)));
        let disk = self.disks.iter().find(|(_, disk)| is_missing(disk)).map(|(target, _)| format!("disk {target}"));
        let nvram = (self.nvram.is_some() && lacks(&|it| it.nvram.is_some())).then(|| "the UEFI variables".into());
        disk.or(nvram).or((self.tpm.is_some() && lacks(&|it| it.tpm.is_some())).then(|| "the TPM".into()))
    }
}

struct Entry {
    domain: Domain,
    /// When the change that led to it was complete.
    since: u64,
    /// A run has ended then, and nothing has changed meanwhile.
    quiet_until: u64,
}

/// Times are in milliseconds since 1970.
#[derive(Default)]
pub struct History(Vec<Entry>);

impl History {
    pub fn record(&mut self, domain: &Domain, now: u64) {
        self.0.push(Entry { domain: domain.clone(), since: now, quiet_until: 0 });
    }

    pub fn note_finished_run(&mut self, now: u64) {
        self.0.last_mut().into_iter().for_each(|entry| entry.quiet_until = now);
    }

    /// What a point of this time may contain. That is one state, unless its run overlapped changes.
    pub fn at(&self, time: u64) -> Vec<&Domain> {
        if let Some(entry) = self.0.iter().find(|it| (it.since..=it.quiet_until).contains(&time)) {
            return vec![&entry.domain];
        }
        let last = self.0.partition_point(|it| it.since <= time + SLACK_MILLIS);
        self.0.iter().take(last + 1).skip(self.first_at(time)).map(|entry| &entry.domain).collect()
    }

    fn first_at(&self, time: u64) -> usize {
        self.0.partition_point(|it| it.since + SLACK_MILLIS < time).saturating_sub(1)
    }

    pub fn forget_before(&mut self, time: u64) {
        self.0.drain(..self.first_at(time));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_that_overlaps_changes_has_several_states() {
        let mut history = History::default();
        for memory in 1..=5 {
            history.record(&Domain { memory, ..Domain::default() }, memory * 20_000);
        }
        history.note_finished_run(102_000);
        history.forget_before(61_000);
        let at = |time| Vec::from_iter(history.at(time).iter().map(|it| it.memory));
        assert_eq!([at(61_000), at(70_000), at(101_000)], [vec![2, 3, 4], vec![3, 4], vec![5]]);
    }

    #[test]
    fn a_point_lacks_a_replaced_volume_and_a_new_tpm() {
        let with = |id, tpm| {
            let volume = Some(Volume { id, image: Rc::new(Image { bytes: Vec::new(), is_secret: false }) });
            Domain { tpm, disks: [("vda", Disk { name: "a".into(), serial: 0, volume })].into(), ..Domain::default() }
        };
        let missing = |now: Domain| now.missing_in(&[&with(1, None)]);
        assert_eq!(missing(with(1, None)), None);
        assert_eq!(missing(with(2, None)).as_deref(), Some("disk vda"));
        assert_eq!(missing(with(1, Some(Vec::new()))).as_deref(), Some("the TPM"));
    }
}
