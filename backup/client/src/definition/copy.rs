//! What else changes for a copy that runs beside its original: all that must be unique, and all that could write to the host.

use super::edits::Edits;
use super::{describe, nested, stores_on_host, writable_loader};
use crate::Error;
use roxmltree::Node;
use xsan_virt::definition::{child, devices, parse};

/// The kinds of character devices whose end on the host is created for each guest.
const OWN_ENDS: [&str; 7] = ["pty", "null", "vc", "spicevmc", "spiceport", "qemu-vdagent", "dbus"];

/// The definition of a copy, and what it lacks. libvirt generates the addresses that are removed here. The disks, the UEFI
/// variables and the state of the TPM are left to the caller.
pub(crate) fn copied(xml: &str, uuid: &str) -> Result<(String, Vec<String>), Error> {
    let (document, mut edits, mut lost) = (parse(xml)?, Edits::of(xml), Vec::new());
    let root = document.root_element();
    for node in root.children().filter(Node::is_element) {
        match node.tag_name().name() {
            // These are QEMU's extra arguments, which can name anything.
            name if node.tag_name().namespace().is_some() => {
                lost.push(format!("<qemu:{name}>"));
                edits.remove([node]);
            }
            "name" => edits.replace(node.range().end..node.range().end, format!("<uuid>{uuid}</uuid>")),
            "uuid" | "hwuuid" => edits.remove([node]),
            "sysinfo" => {
                let entries = child(node, "system").into_iter().flat_map(|system| system.children());
                edits.remove(entries.filter(|entry| entry.attribute("name") == Some("uuid")));
            }
            "resource" => edits.remove(child(node, "fibrechannel")),
            _ => {}
        }
    }
    writable_loader(root).map_or(Ok(()), |loader| edits.set(loader, "readonly", "yes"))?;
    for device in devices(root) {
        if !is_own(device) {
            lost.push(describe(device));
            // A guest may need the port itself, for example as its console.
            if !["serial", "console", "parallel"].contains(&device.tag_name().name()) {
                edits.remove([device]);
                continue;
            }
            edits.set(device, "type", "pty")?;
        }
        separate(device, &mut edits)?;
    }
    Ok((edits.apply(), lost))
}

/// Whether a device is known to write to nothing that the original has too, once [`separate`] has changed it.
fn is_own(device: Node<'_, '_>) -> bool {
    let kind = device.attribute("type").unwrap_or("pty");
    let backend = |name| child(device, "backend").and_then(|backend| backend.attribute(name));
    match device.tag_name().name() {
        "emulator" | "disk" | "controller" | "sound" | "video" | "hub" | "redirfilter" | "watchdog" | "memballoon"
        | "nvram" | "panic" | "iommu" | "crypto" | "graphics" | "vsock" => true,
        "filesystem" => !stores_on_host(device) && child(device, "source").is_none_or(|it| !it.has_attribute("socket")),
        "memory" => !stores_on_host(device),
        "input" => child(device, "source").is_none(),
        "audio" => kind != "file",
        "rng" => backend("model") != Some("egd"),
        "tpm" => backend("type") == Some("emulator"),
        "interface" => {
            ["network", "bridge", "direct", "ethernet", "user", "null"].contains(&kind)
                || backend("type") == Some("passt")
        }
        // libvirt chooses a path for such a socket.
        "channel" if kind == "unix" => {
            let has = |element, name, value| child(device, element).is_some_and(|it| it.attribute(name) == Some(value));
            has("target", "type", "virtio") && !has("source", "mode", "connect")
        }
        "serial" | "console" | "parallel" | "channel" | "redirdev" | "smartcard" => {
            OWN_ENDS.contains(&kind) && device.attribute("mode").is_none_or(|mode| mode == "passthrough")
        }
        _ => false,
    }
}

/// The path of a copy's `<log>`. Devices that had the same file still share one: a console repeats its serial port.
fn own_log(log: Node<'_, '_>) -> String {
    let root = log.document().root_element();
    let files = devices(root).filter_map(|device| child(device, "log")?.attribute("file"));
    let number = files.take_while(|file| Some(*file) != log.attribute("file")).count();
    let name = child(root, "name").and_then(|name| name.text()).unwrap_or_default();
    format!("/var/log/libvirt/qemu/{name}-serial{number}.log")
}

/// Removes the addresses, ports and paths that only one guest can have.
fn separate(device: Node<'_, '_>, edits: &mut Edits<'_>) -> Result<(), Error> {
    let named = |names: &'static [&str]| device.children().filter(move |node| names.contains(&node.tag_name().name()));
    match device.tag_name().name() {
        "interface" => {
            edits.remove(named(&["mac", "target", "portForward"]));
            edits.remove(named(&["source"]).flat_map(|source| source.children()).filter(|it| it.has_tag_name("ip")));
            named(&["backend"]).for_each(|backend| edits.unset(backend, &["logFile"]));
            if let Some(port) = nested(device, &["virtualport", "parameters"]) {
                edits.unset(port, &["interfaceid", "instanceid"]);
            }
        }
        "vsock" => named(&["cid"]).for_each(|cid| edits.replace(cid.range(), "<cid auto='yes'/>")),
        "graphics" => {
            if ["port", "tlsPort"].iter().any(|name| device.has_attribute(*name)) {
                edits.set(device, "autoport", "yes")?;
            }
            if device.has_attribute("websocket") {
                edits.set(device, "websocket", "-1")?;
            }
            edits.unset(device, &["port", "tlsPort", "socket"]);
            named(&["listen"]).for_each(|listen| edits.unset(listen, &["socket"]));
        }
        "serial" | "console" | "parallel" | "channel" | "redirdev" | "smartcard" => {
            edits.remove(named(&["protocol"]));
            named(&["log"]).try_for_each(|log| edits.set(log, "file", &own_log(log)))?;
            if device.attribute("type").is_none_or(|kind| kind == "pty" || !OWN_ENDS.contains(&kind)) {
                edits.remove(named(&["source"]));
            }
        }
        _ => {}
    }
    Ok(())
}
