//! Prepares a definition that comes from another site or a repository, and that no operator will read before it is started
//! (docs/design/restarts.md#foreign-definitions).

use super::describe;
use super::edits::{Edits, escaped};
use crate::{Error, error};
use roxmltree::Node;
use xsan_types::ErrorKind::Invalid;
use xsan_virt::definition::{child, devices, disks, parse};

/// The starts of the paths that the packages of the hypervisor provide, or that it creates for the guest.
const HARMLESS: [&str; 8] = [
    "/usr/share/",
    "/usr/bin/qemu-system-",
    "/usr/bin/kvm",
    "/usr/libexec/qemu-kvm",
    "/dev/urandom",
    "/dev/random",
    "/machine",
    "/var/log/libvirt/qemu/",
];
/// The attributes and the elements whose values are paths, even if these are relative.
const PATHS: [&str; 14] = [
    "file",
    "path",
    "dir",
    "socket",
    "template",
    "rendernode",
    "emulator",
    "loader",
    "kernel",
    "initrd",
    "dtb",
    "shim",
    "table",
    "bootloader",
];

/// Whether a device gives the guest nothing of its host, except through a path.
fn is_virtual(device: Node<'_, '_>) -> bool {
    let is_of = |kinds: &[&str]| device.attribute("type").is_none_or(|kind| kinds.contains(&kind));
    let has_backend = |kinds: &[&str], name| {
        child(device, "backend").and_then(|it| it.attribute(name)).is_none_or(|it| kinds.contains(&it))
    };
    match device.tag_name().name() {
        "interface" => is_of(&["network", "bridge", "direct"]) && child(device, "script").is_none(),
        "serial" | "parallel" | "console" | "channel" | "redirdev" | "smartcard" => {
            is_of(&["pty", "null", "vc", "unix", "spicevmc", "spiceport", "qemu-vdagent"])
                && device.attribute("mode") != Some("host")
        }
        "input" => is_of(&["mouse", "tablet", "keyboard"]),
        "audio" => is_of(&["none", "spice"]),
        "tpm" => has_backend(&["emulator"], "type"),
        "rng" => has_backend(&["random", "builtin"], "model"),
        name => [
            "emulator",
            "disk",
            "controller",
            "graphics",
            "video",
            "sound",
            "watchdog",
            "memballoon",
            "panic",
            "hub",
            "iommu",
            "vsock",
            "memory",
            "redirfilter",
        ]
        .contains(&name),
    }
}

/// The first path of the host that an element names.
fn host_path<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    let attributes = node.attributes().map(|it| (it.name(), it.value()));
    let text = node.text().map(|text| (node.tag_name().name(), text.trim()));
    let is_device = |name| {
        name == "dev" && node.has_tag_name("source") && node.parent().is_some_and(|it| !it.has_tag_name("interface"))
    };
    let is_backend = |name| name == "backend" && node.attribute("model") == Some("random");
    let paths = attributes.chain(text).filter(|(name, value)| {
        value.starts_with('/') || PATHS.contains(name) || is_device(*name) || is_backend(*name)
    });
    let is_harmless =
        |path: &str| path.is_empty() || HARMLESS.iter().any(|start| path.starts_with(start)) && !path.contains("..");
    paths.map(|(_, path)| path).find(|path| !is_harmless(path))
}

/// The definition without the media that are not among `targets`, and with the networks that `network` gives for its own.
///
/// # Errors
/// It lacks a disk, or would give the guest something of its host.
pub(crate) fn admitted(xml: &str, targets: &[&str], network: &dyn Fn(&str) -> Option<String>) -> Result<String, Error> {
    let (document, mut edits) = (parse(xml)?, Edits::of(xml));
    let root = document.root_element();
    let refused =
        |what: String| error(Invalid, format!("its definition has {what}, which XSAN does not start unseen"), "");
    // A restore gives these new locations.
    let mut replaced = Vec::from_iter(
        super::nested(root, &["os", "nvram"]).into_iter().chain(super::nested(root, &["os", "varstore"])),
    );
    for disk in disks(xml)? {
        for layer in &disk.layers {
            if !targets.contains(&layer.target.as_str()) {
                let lacking = || error(Invalid, format!("its disk {} is not in the recovery point", layer.target), "");
                (disk.is_removable && disk.layers.len() == 1).ok_or_else(lacking)?;
                edits.remove(document.get_node(layer.source));
            }
            replaced.extend(
                document
                    .get_node(layer.source)
                    .into_iter()
                    .flat_map(|source| source.children().filter(|it| it.has_tag_name("host")).chain([source])),
            );
        }
    }
    if let Some(device) = devices(root).find(|device| !is_virtual(*device)) {
        return Err(refused(describe(device)));
    }
    let is_text = |node: &Node<'_, '_>| {
        node.parent() == Some(root) && ["metadata", "title", "description", "name"].contains(&node.tag_name().name())
    };
    for node in root.descendants().filter(|node| node.is_element() && !node.ancestors().any(|it| is_text(&it))) {
        let name = node.tag_name().name();
        let is_unconfined = name == "seclabel" && node.attribute("type").is_some_and(|kind| kind != "dynamic");
        if is_unconfined
            || node.tag_name().namespace().is_some()
            || ["secret", "auth"].contains(&name)
            || node.has_attribute("secret")
        {
            return Err(refused(format!("<{name}>")));
        }
        let template =
            node.attribute("template").filter(|path| !path.starts_with("/usr/share/") || path.contains(".."));
        if let Some(path) = if replaced.contains(&node) { template } else { host_path(node) } {
            return Err(refused(format!("the path {path:?}")));
        }
    }
    for interface in devices(root).filter(|device| device.has_tag_name("interface")) {
        let source = child(interface, "source");
        let old =
            source.and_then(|source| ["network", "bridge", "dev"].iter().find_map(|name| source.attribute(*name)));
        let Some((source, new)) = source.zip(network(old.unwrap_or_default())) else { continue };
        let (kind, name) = match new.split_once(':') {
            Some((kind @ ("network" | "bridge"), name)) => (kind, name),
            _ => (interface.attribute("type").unwrap_or("network"), new.as_str()),
        };
        edits.set(interface, "type", kind)?;
        let attribute = if kind == "direct" { "mode='bridge' dev" } else { kind };
        edits.replace(source.range(), format!("<source {attribute}='{}'/>", escaped(name)?));
        if interface.attribute("type") != Some(kind) {
            edits.remove(interface.children().filter(|it| it.has_tag_name("virtualport") || it.has_tag_name("vlan")));
        }
    }
    Ok(edits.apply())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(head: &str, devices: &str) -> Result<String, String> {
        let disk = "<disk type='network'><source protocol='nbd' name='v'><host socket='/a/nbd.sock'/></source><target dev='vda'/></disk>";
        let xml = format!("<domain xmlns:q='q'><name>a</name>{head}<devices>{disk}{devices}</devices></domain>");
        let network =
            |name: &str| (name != "lan").then(|| if name == "br0" { "network:dr" } else { "dmz2" }.to_owned());
        admitted(&xml, &["vda"], &network).map_err(|error| error.to_string())
    }

    #[test]
    fn an_ordinary_guest_gets_its_networks_and_loses_only_its_media() {
        let head = "<title>/x</title><metadata><q:a>/x</q:a></metadata><os><loader>/usr/share/a.fd</loader><nvram template='/usr/share/b'>/n</nvram></os>";
        let interface =
            |kind: &str, name: &str| format!("<interface type='{kind}'><source {kind}='{name}'/></interface>");
        let medium = |source: &str| format!("<disk type='file' device='cdrom'>{source}<target dev='sda'/></disk>");
        let rest = "<emulator>/usr/bin/qemu-system-x86_64</emulator><rng><backend model='random'>/dev/urandom</backend></rng><channel type='unix'/>";
        let old = [
            interface("network", "lan"),
            interface("network", "dmz"),
            interface("bridge", "br0"),
            medium("<source file='/a.iso'/>"),
        ];
        let new = [interface("network", "lan"), interface("network", "dmz2"), interface("network", "dr"), medium("")];
        assert!(
            admit(head, &(old.concat() + rest))
                .unwrap()
                .ends_with(&format!("{}{rest}</devices></domain>", new.concat()))
        );
    }

    #[test]
    fn nothing_of_the_host_is_given_to_a_foreign_guest() {
        for head in [
            "<q:commandline/>",
            "<seclabel type='none'/>",
            "<os><kernel>boot/k</kernel></os>",
            "<os><loader>/usr/share/../../etc/shadow</loader></os>",
            "<os><nvram template='/etc/shadow'/></os>",
            "<os><nvram><source file='/etc/shadow'/></nvram></os>",
            "<sysinfo type='fwcfg'><entry file='etc/shadow'/></sysinfo>",
        ] {
            assert!(admit(head, "").is_err(), "{head}");
        }
        for device in [
            "<emulator>/bin/sh</emulator>",
            "<disk type='block'><source dev='/dev/sda'/><target dev='vdb'/></disk>",
            "<disk type='network'><source protocol='nbd' name='other'><host socket='/a/nbd.sock'/></source><target dev='vdb'/></disk>",
            "<hostdev/>",
            "<filesystem/>",
            "<serial type='file'><source path='/etc/cron.d/a'/></serial>",
            "<serial type='pty'><log file='/etc/cron.d/a'/></serial>",
            "<channel type='unix'><source path='run/a.sock'/></channel>",
            "<interface type='ethernet'/>",
            "<rng><backend model='random'>etc/shadow</backend></rng>",
            "<tpm><backend type='passthrough'/></tpm>",
        ] {
            assert!(admit("", device).is_err(), "{device}");
        }
    }
}
