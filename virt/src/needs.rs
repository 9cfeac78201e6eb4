//! What a guest needs of its host (docs/design/restarts.md#placement-and-order).

use crate::Error;
use crate::definition::{child, devices, parse};
use roxmltree::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The isolated network of drills, which a host creates when it needs it.
pub const DRILL_NETWORK: &str = "xsan-drill";

/// Something that a definition names, and that a host may lack.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Need {
    /// A kind of virtual machine.
    Machine(Machine),
    /// An active network of libvirt.
    Network(String),
    /// A bridge, or another interface of the host.
    Interface(String),
    /// Firmware, a kernel, or the image of a removable medium.
    File(String),
}

/// Each part is `None` if the definition leaves it to libvirt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Machine {
    /// Such as `kvm`.
    pub kind: Option<String>,
    /// The path of QEMU.
    pub emulator: Option<String>,
    /// Such as `x86_64`.
    pub architecture: Option<String>,
    /// Such as `pc-q35-7.2`.
    pub machine: Option<String>,
    /// A `<cpu>` element with a model. A guest that gets the host's CPU starts on any.
    pub cpu: Option<String>,
}

/// The memory and the other needs of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The most memory that it can use, in bytes.
    pub memory_bytes: u64,
    /// Many guests have the same ones.
    pub others: BTreeSet<Need>,
}

fn cpu_with_model(xml: &str, root: Node<'_, '_>) -> Option<String> {
    let cpu = child(root, "cpu").filter(|cpu| cpu.attribute("mode").is_none_or(|mode| mode == "custom"))?;
    child(cpu, "model").filter(|_| cpu.attribute("check") != Some("none"))?;
    let parts = cpu.children().filter(|it| ["model", "vendor", "feature"].contains(&it.tag_name().name()));
    Some(format!("<cpu>{}</cpu>", String::from_iter(parts.map(|it| &xml[it.range()]))))
}

fn of_device(device: Node<'_, '_>) -> Option<Need> {
    let source = child(device, "source")?;
    let named = |attribute| source.attribute(attribute).map(str::to_owned);
    match (device.tag_name().name(), device.attribute("type")?) {
        ("interface", "network") => named("network").filter(|name| name != DRILL_NETWORK).map(Need::Network),
        ("interface", "bridge") => named("bridge").map(Need::Interface),
        ("interface", "direct") => named("dev").map(Need::Interface),
        ("disk", _) if source.attribute("startupPolicy") == Some("optional") => None,
        ("disk", _) => named("file").or_else(|| named("dev")).map(Need::File),
        _ => None,
    }
}

impl Needs {
    /// Those of a definition as libvirt prints it, which has the memory in KiB.
    pub fn of(xml: &str) -> Result<Self, Error> {
        let document = parse(xml)?;
        let (root, os) = (document.root_element(), child(document.root_element(), "os"));
        let text = |node: Option<Node<'_, '_>>| Some(node?.text()?.trim().to_owned());
        let of_type = |name| Some(child(os?, "type")?.attribute(name)?.to_owned());
        let machine = Machine {
            kind: root.attribute("type").map(str::to_owned),
            emulator: text(devices(root).find(|it| it.has_tag_name("emulator"))),
            architecture: of_type("arch"),
            machine: of_type("machine"),
            cpu: cpu_with_model(xml, root),
        };
        let files =
            ["loader", "kernel", "initrd"].into_iter().filter_map(|name| text(child(os?, name)).map(Need::File));
        let kibibytes: u64 = text(child(root, "memory")).and_then(|it| it.parse().ok()).unwrap_or(0);
        let others = devices(root).filter_map(of_device).chain(files).chain([Need::Machine(machine)]).collect();
        Ok(Self { memory_bytes: kibibytes.saturating_mul(1024), others })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_needs_what_its_definition_names_and_nothing_optional() {
        let needs = |cpu: &str| {
            let xml = format!(
                "<domain type='kvm'><memory unit='KiB'>2048</memory>{cpu}<os><type machine='q35'/><loader>/fw</loader></os><devices>
                   <interface type='network'><source network='lan'/></interface>
                   <interface type='bridge'><source bridge='br0'/></interface>
                   <disk type='file'><source file='/a.iso'/></disk>
                   <disk type='file'><source file='/b.iso' startupPolicy='optional'/></disk>
                   <disk type='network'><source protocol='nbd' name='v'/></disk>
                 </devices></domain>"
            );
            Needs::of(&xml).unwrap()
        };
        let machine = |cpu: Option<&str>| {
            let (kind, machine, cpu) = (Some("kvm".into()), Some("q35".into()), cpu.map(Into::into));
            Need::Machine(Machine { kind, emulator: None, architecture: None, machine, cpu })
        };
        let (network, bridge) = (Need::Network("lan".into()), Need::Interface("br0".into()));
        let others = [machine(None), network, bridge, Need::File("/a.iso".into()), Need::File("/fw".into())].into();
        assert_eq!(needs("<cpu mode='host-passthrough'/>"), Needs { memory_bytes: 2 << 20, others });
        let custom = needs("<cpu mode='custom'><model>EPYC</model><topology cores='2'/></cpu>");
        assert_eq!(custom.others.first(), Some(&machine(Some("<cpu><model>EPYC</model></cpu>"))));
    }
}
