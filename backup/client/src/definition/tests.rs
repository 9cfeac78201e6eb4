//! Definitions are generated from the elements of libvirt's schema. In them, `UNIQUE` marks what a copy must not have, and `KEPT`
//! what it must keep.

use super::*;
use std::path::Path;
use xsan_types::random::Random;

const UUID: &str = "11111111-1111-4111-8111-111111111111";

/// Alternatives for the children of `<domain>`.
const SETTINGS: [&[&str]; 7] = [
    &["<hwuuid>UNIQUE</hwuuid>", "<title>KEPT &amp; &lt;name&gt; é</title>"],
    &[
        "<metadata><a:disk xmlns:a='urn:a'><source protocol=\"nbd\" name=\"KEPT\"/></a:disk></metadata>",
        "<!-- KEPT -->",
    ],
    &[
        "<sysinfo type='smbios'><system><entry name='uuid'>UNIQUE</entry><entry name='serial'>KEPT</entry></system></sysinfo>",
    ],
    &["<resource><partition>/KEPT</partition><fibrechannel appid='UNIQUE'/></resource>"],
    &["<cpu mode='custom'><model>KEPT</model></cpu>", "<later><![CDATA[<uuid>KEPT</uuid>]]></later>"],
    &["<qemu:commandline><qemu:arg value='-drive'/><qemu:arg value='file=/UNIQUE'/></qemu:commandline>"],
    &["<qemu:override><qemu:device alias='UNIQUE'/></qemu:override>"],
];

const DEVICES: [&str; 39] = [
    "<emulator>/KEPT</emulator>",
    "<controller type='scsi' model='KEPT'/>",
    "<disk type='file'><source file='/UNIQUE'/><target dev='sda'/></disk>",
    "<disk type='block'><source dev='/dev/UNIQUE'/><target dev='sdb'/><shareable/></disk>",
    "<disk type='file'><source file='/KEPT'/><target dev='sdc'/><readonly/></disk>",
    "<disk type='file' device='cdrom'><source file='/KEPT'/><target dev='sdd'/></disk>",
    "<disk type='file' device='cdrom'><target dev='sde' bus='KEPT'/></disk>",
    "<disk type='file' device='floppy'><source file='/UNIQUE'/><target dev='fda'/></disk>",
    "<disk type='network'><source protocol='nbd' name='UNIQUE'><host name='elsewhere'/></source><target dev='sdf'/></disk>",
    "<lease><lockspace>a</lockspace><key>UNIQUE</key><target path='/a'/></lease>",
    "<filesystem type='mount'><source dir='/UNIQUE'/><target dir='a'/></filesystem>",
    "<filesystem type='mount'><source dir='/KEPT'/><target dir='b'/><readonly/></filesystem>",
    "<filesystem type='mount'><source socket='/UNIQUE'/><target dir='c'/><readonly/></filesystem>",
    "<interface type='bridge'><mac address='UNIQUE'/><source bridge='KEPT'/><target dev='UNIQUE'/><virtualport type='openvswitch'>\
     <parameters interfaceid='UNIQUE' profileid='KEPT'/></virtualport><model type='KEPT'/></interface>",
    "<interface type='direct'><source dev='KEPT'/><virtualport><parameters instanceid='UNIQUE'/></virtualport></interface>",
    "<interface type='ethernet'><source><ip address='UNIQUE'/></source><mtu size='KEPT'/></interface>",
    "<interface type='user'><backend type='passt' logFile='/UNIQUE'/><portForward><range start='UNIQUE'/></portForward></interface>",
    "<interface type='vhostuser'><source type='unix' path='/UNIQUE' mode='server'/></interface>",
    "<interface type='server'><source address='::1' port='UNIQUE'/></interface>",
    "<interface type='hostdev'><source><address type='pci' slot='UNIQUE'/></source></interface>",
    "<input type='evdev'><source dev='/dev/UNIQUE'/></input><input type='tablet' bus='KEPT'/>",
    "<sound model='KEPT'/><audio id='1' type='file' path='/UNIQUE'/>",
    "<hostdev mode='subsystem' type='pci'><source><address bus='UNIQUE'/></source></hostdev>",
    "<graphics type='vnc' port='UNIQUE' websocket=\"UNIQUE\" autoport='no' passwd='KEPT'/>",
    "<graphics type='spice' tlsPort='UNIQUE'><listen type='address' address='KEPT'/></graphics>",
    "<graphics type='vnc' socket='/UNIQUE'><listen type='socket' socket='/UNIQUE'/></graphics>",
    "<video><model type='KEPT'/></video><memballoon model='KEPT'/><watchdog model='KEPT'/><panic model='KEPT'/>",
    "<serial type='file'><source path='/UNIQUE'/><target port='KEPT'/></serial>",
    "<console type='tcp'><source mode='bind' service='UNIQUE'/><protocol type='telnet'/><target type='KEPT'/></console>",
    "<serial type='pty'><log file='/UNIQUE' append='KEPT'/><target port='KEPT'/></serial><parallel type='dev'><source path='/UNIQUE'/></parallel>",
    "<channel type='unix'><source mode='bind' path='/UNIQUE'/><target type='virtio' name='KEPT'/></channel>",
    "<channel type='unix'><source mode='connect' path='/UNIQUE'/><target type='virtio'/></channel>",
    "<channel type='spiceport'><source channel='KEPT'/></channel><redirdev type='tcp'><source service='UNIQUE'/></redirdev>",
    "<smartcard mode='host-certificates'><database>/UNIQUE</database></smartcard>",
    "<rng><backend model='random'>/dev/KEPT</backend></rng><rng><backend model='egd'><source path='/UNIQUE'/></backend></rng>",
    "<shmem name='UNIQUE'/><pstore backend='acpi-erst'><path>/UNIQUE</path></pstore>",
    "<memory model='nvdimm'><source><path>/UNIQUE</path></source></memory><memory model='dimm'><target>KEPT</target></memory>",
    "<vsock model='KEPT'><cid auto='no' address='UNIQUE'/></vsock>",
    "<later-device path='/UNIQUE'/>",
];

const IN_SOURCE: [&str; 3] = [
    "<encryption format='luks'><secret type='passphrase' uuid='KEPT'/></encryption>",
    "<reconnect delay=\"KEPT\"/>",
    "<slices><slice type='storage' offset='KEPT'/></slices>",
];

const IN_DISK: [&str; 6] = [
    "<driver name='qemu' type='qcow2' cache=\"KEPT\"/>",
    "<serial>xsan-7KEPT</serial>",
    "<alias name='ua-xsan-7KEPT'/>",
    "<wwn>KEPT</wwn><shareable/>",
    "<blockio logical_block_size='KEPT'/><boot order='1'/>",
    "<later kind='KEPT'/>",
];

/// Generates a definition. The same seed gives the same guest, with its data at the old or the new locations.
struct Generator {
    random: Random,
    is_moved: bool,
    /// The target of each volume, and a disk at its new location.
    elements: Vec<(String, String)>,
}

impl Generator {
    fn some(&mut self, all: &[&str]) -> String {
        all.iter().filter(|_| self.random.one_in(3)).flat_map(|text| [*text, "\n  "]).collect()
    }

    fn either<T>(&self, old: T, new: T) -> T {
        if self.is_moved { new } else { old }
    }

    fn source(&mut self, target: String, may_have_data: bool) -> String {
        let hosts = [
            ("", "<host transport='unix' socket='/UNIQUE/nbd.sock'/>"),
            ("", "<host transport='unix' socket='/UNIQUE/volumes/a.sock'/>"),
            (" tls='yes' tlsHostname='UNIQUE'", "<host name='UNIQUE' port='10809'/>"),
        ];
        let new = self.random.pick(&[("", "<host socket='/new/nbd.sock'/>"), (" tls='yes'", "<host name='::1'/>")]);
        let (old, name) = (self.random.pick(&hosts), format!("new{}", self.elements.len()));
        self.elements.push((target.clone(), format!("<disk><source name='{name}'{}>{}</source></disk>", new.0, new.1)));
        let ((tls, host), name) = (self.either(old, new), self.either("UNIQUE", &name).to_owned());
        let (suffix, mut rest) = (self.random.pick(&["", "", "#read-only"]), self.some(&IN_SOURCE));
        if may_have_data && self.random.one_in(4) {
            rest += &format!("<dataStore type='network'>{}</dataStore>", self.source(format!("{target}[data]"), false));
        }
        format!("<source protocol=\"nbd\" name='{name}{suffix}'{tls}>{host}{rest}</source>")
    }

    fn disk(&mut self, target: &str) -> String {
        let rest = format!("<target dev='{target}'/>{}", self.some(&IN_DISK));
        if self.random.one_in(4) {
            self.elements.push((target.into(), "<disk><source path='/new/virtio/by-name/a'/></disk>".into()));
            let path = self.either("/UNIQUE/virtio/v7", "/new/virtio/by-name/a");
            return format!(
                "<disk type='vhostuser'><source path='{path}'><reconnect timeout='KEPT'/></source>{rest}</disk>"
            );
        }
        let mut below = self
            .random
            .pick(&["", "<backingStore/>", "<backingStore><source file='/KEPT'/></backingStore>"])
            .to_owned();
        for depth in (1..=self.random.below(3)).rev() {
            let source = self.source(format!("{target}[{depth}]"), true);
            below = format!("<backingStore type='network'><format type='KEPT'/>{source}{below}</backingStore>");
        }
        format!("<disk type='network'>{}{below}{rest}</disk>", self.source(target.into(), true))
    }

    fn domain(seed: u64, is_moved: bool) -> (String, Vec<(String, String)>) {
        let mut this = Self { random: Random::new(seed), is_moved, elements: Vec::new() };
        let variables = this.random.pick(&[
            "",
            "<loader readonly='yes' type='pflash'>/KEPT</loader><nvram template=\"/KEPT\" format='qcow2'>PATH</nvram>",
            "<nvram type='file'><source file='PATH'><seclabel model='KEPT'/></source></nvram>",
            "<varstore template='/KEPT' path='PATH'/>",
        ]);
        let variables = variables.replace("PATH", this.either("/UNIQUE", "/new"));
        let state = this.random.pick(&["", "<source type='dir' path='/UNIQUE'/>"]);
        let tpm = format!(
            "<tpm><backend type='emulator'><encryption secret='KEPT'/>{}</backend></tpm>",
            this.either(state, "")
        );
        let generation = this.either("<genid>UNIQUE</genid>", "<genid/>");
        let settings = SETTINGS.map(|choices| this.random.pick(choices));
        let (generation, settings) = (this.some(&[generation]), this.some(&settings));
        let disks: String =
            ["vda", "vdb", "vdc"][..=this.random.index(3)].iter().map(|target| this.disk(target)).collect();
        let devices = this.some(&[&tpm]) + &this.some(&DEVICES);
        let xml = format!(
            "<domain xmlns:qemu='urn:qemu'>\n  <name>web</name><uuid>UNIQUE</uuid>{generation}{settings}\
             <os>{variables}</os><devices>{disks}{devices}</devices></domain>\n"
        );
        (xml, this.elements)
    }
}

fn moved(xml: &str, elements: &[(String, String)]) -> String {
    relocated(&with_default_tpm(&with_nvram(xml, Path::new("/new")).unwrap()).unwrap(), elements).unwrap()
}

#[test]
fn a_restored_definition_differs_only_in_the_location_of_its_data_and_its_generation() {
    for seed in 0..300 {
        let (original, elements) = Generator::domain(seed, false);
        let (xml, removed) = restored(&original, Some("web"), |_| false).unwrap();
        assert_eq!((moved(&xml, &elements), removed), (Generator::domain(seed, true).0, Vec::new()), "seed {seed}");
    }
}

#[test]
fn a_copy_shares_nothing_unique_or_writable_and_keeps_the_rest() {
    for seed in 0..300 {
        let (original, elements) = Generator::domain(seed, false);
        let is_stored = |target: &str| elements.iter().any(|(other, _)| other == target);
        let (xml, _) = restored(&original, Some("a<b"), |it| !it.is_read_only && !is_stored(&it.target)).unwrap();
        let copy = moved(&copied(&xml, UUID).unwrap().0, &elements);
        assert!(!copy.contains("UNIQUE"), "seed {seed}: {copy}");
        assert_eq!(copy.matches("KEPT").count(), original.matches("KEPT").count(), "seed {seed}: {copy}");
        let firmware = Firmware::of(&copy).unwrap();
        assert_eq!((firmware.name.as_str(), firmware.uuid.as_deref()), ("a<b", Some(UUID)));
    }
}

#[test]
fn all_state_that_cannot_be_stored_is_named() {
    let xml = format!(
        "<domain><name>a</name><os><nvram type='block'><source dev='/a'/></nvram></os><devices>{}\
         <disk><source>{}</source><target dev='vda'/></disk><tpm><backend type='passthrough'/></tpm></devices></domain>",
        DEVICES.concat(),
        IN_SOURCE[0]
    );
    let expected = [
        "its UEFI variables cannot be read from libvirt's files",
        "the state of its TPM cannot be read from libvirt's files",
        "<filesystem> /UNIQUE belongs to the host",
        "<hostdev> UNIQUE belongs to the host",
        "<pstore> belongs to the host",
        "<memory> /UNIQUE belongs to the host",
        "disk vda needs the libvirt secret KEPT",
    ];
    assert_eq!(omissions(&xml).unwrap(), expected);
}

#[test]
fn a_copy_logs_its_serial_ports_to_files_of_its_own() {
    let xml = |name: &str, [first, second]: [&str; 2]| {
        let port = |kind, file| format!("<{kind} type='pty'><log file='{file}'/></{kind}>");
        let devices = [port("serial", first), port("serial", second), port("console", first)].concat();
        format!("<domain><name>b</name>{name}<devices>{devices}</devices></domain>")
    };
    let own = ["/var/log/libvirt/qemu/b-serial0.log", "/var/log/libvirt/qemu/b-serial1.log"];
    assert_eq!(copied(&xml("", ["/x", "/y"]), "u").unwrap(), (xml("<uuid>u</uuid>", own), Vec::new()));
}

#[test]
fn a_backing_file_that_only_a_header_could_name_is_an_omission() {
    let (nbd, end) = ("<source protocol='nbd' name='a'/>", "<backingStore/>");
    let below = |format, rest| format!("<backingStore><format type='{format}'/>{nbd}{rest}</backingStore>");
    for (format, rest, count) in [
        ("raw", String::new(), 0),
        ("qcow2", String::new(), 1),
        ("qcow2", end.to_owned(), 0),
        ("qcow2", below("raw", ""), 0),
        ("qcow2", below("qcow2", ""), 1),
        ("qcow2", below("qcow2", end), 0),
    ] {
        let disk = format!("<disk><driver type='{format}'/>{nbd}{rest}<target dev='vda'/></disk>");
        let xml = format!("<domain><name>a</name><devices>{disk}</devices></domain>");
        assert_eq!(omissions(&xml).unwrap().len(), count, "{disk}");
    }
}
