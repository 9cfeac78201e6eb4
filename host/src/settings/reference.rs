//! Describes every setting, for error messages and for docs/reference/settings.md.

use super::{DEVICES_MAX, NODE_PORT, WORKERS_MAX};

/// One key of `xsan.toml`.
#[cfg_attr(not(test), expect(dead_code, reason = "only the test that generates the page reads all fields"))]
pub(super) struct Setting {
    pub key: &'static str,
    /// The values that it accepts.
    pub range: String,
    default: String,
    meaning: &'static str,
    /// What happens when it is changed.
    change: &'static str,
}

pub(super) fn all() -> Vec<Setting> {
    const NAME: &str = "1 to 63 letters, digits, `.`, `_` and `-`, not starting with `.` or `-`";
    const SOCKET: &str = "an IP address and a port, such as `\"10.0.0.1:9000\"` or `\"[::]:9000\"`";
    const RESTART: &str = "Applied at the next start.";
    const FIXED: &str = "Refused: the daemon does not start. Drain and remove the node, then join it again.";
    let setting = |key, default: &str, range: &str, meaning, change| Setting {
        key,
        range: range.to_owned(),
        default: default.to_owned(),
        meaning,
        change,
    };
    vec![
        setting(
            "name",
            "required; `init` and `join` write the value of `host`",
            NAME,
            "Name of the node in commands and messages.",
            "Applied at the next start, which renames the node. Refused if another node has the name. \
             `xsan node rename` needs no restart, and leaves this file unchanged.",
        ),
        setting(
            "host",
            "required; `init` and `join` write the host name",
            NAME,
            "Name of the machine. Nodes with the same `host` are one failure domain.",
            FIXED,
        ),
        setting("rack", "none", NAME, "Rack of the machine, for pools with `--failure-domain rack`.", FIXED),
        setting("zone", "none", NAME, "Zone of the rack, for pools with `--failure-domain zone`.", FIXED),
        setting(
            "listen",
            &format!("required; `init` and `join` write `\"0.0.0.0:{NODE_PORT}\"`, or `\"[::]:{NODE_PORT}\"` for IPv6"),
            SOCKET,
            "Where the daemon accepts connections from other nodes.",
            "Applied at the next start. If you change the port, change `address` too.",
        ),
        setting(
            "address",
            "required; `init` and `join` write this host's address",
            "a host name or IP address and a port, such as `\"h1:7400\"` or `\"[fd00::1]:7400\"`, of up to 255 bytes",
            "Where other nodes connect to this one. An IPv6 address needs an IPv6 `listen`.",
            "Applied at the next start, which announces it to the other nodes.",
        ),
        setting("nbd", "none", SOCKET, "Where the daemon serves NBD over TCP, in addition to `nbd.sock`.", RESTART),
        setting(
            "nbd_multi_conn",
            "`false`",
            "`true` or `false`",
            "Lets several TCP connections from one machine write to a volume, also at service addresses. \
             See [NBD](../protocol/nbd.md).",
            RESTART,
        ),
        setting(
            "metrics_listen",
            "none",
            SOCKET,
            "Where the daemon serves `/metrics` over TCP for [Prometheus](../monitoring.md).",
            RESTART,
        ),
        setting(
            "service_interface",
            "the interface in the address's subnet",
            "an interface name of 1 to 15 bytes",
            "Interface for [service addresses](../use/failover.md) that do not specify one.",
            "Applied at the next start. The daemon logs a warning if the interface does not exist.",
        ),
        setting(
            "socket_mode",
            "`\"660\"`",
            "an octal mode from `\"0\"` to `\"777\"`",
            "File mode of `nbd.sock` and of the virtio sockets.",
            RESTART,
        ),
        setting(
            "socket_group",
            "the daemon's group",
            "a group name or number of 1 to 255 bytes",
            "Group of those sockets. If this and `socket_mode` have their defaults, the sockets belong to the user that \
             libvirt runs QEMU as.",
            "Applied at the next start. Refused if the group does not exist.",
        ),
        setting(
            "devices",
            "`device.img` in the node's directory",
            &format!("a list of up to {DEVICES_MAX} paths"),
            "Block devices or files for data. Small writes to files cost 1.5 times the CPU time, because the file system \
             allocates space as they arrive.",
            "Use `xsan device add` and `xsan device remove`, which update this list. After an edit and a restart, \
             `xsan health` reports each device that is no longer listed and each path that cannot be used. The daemon never \
             formats a disk because it is listed here.",
        ),
        setting(
            "workers",
            "`1`",
            &format!("a number from 0 to {WORKERS_MAX}, where 0 means 1"),
            "Number of threads that serve I/O.",
            RESTART,
        ),
        setting(
            "block_cache",
            "none",
            "a size such as `\"4GiB\"`, either 0 or from 1 MiB to half of the host's memory",
            "Memory for the [read cache](../use/read-cache.md).",
            RESTART,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::{FILE_BYTES_MAX, Settings};
    use super::*;

    fn page() -> String {
        let mut page = format!(
            "# Settings\n\n\
             <!-- Generated from host/src/settings/reference.rs. Run its test with XSAN_GOLDEN=write to update this page. -->\n\n\
             The daemon reads `/var/lib/xsan/xsan.toml` when it starts. The directory that contains the file is the node's \
             directory.\nAfter a change, [restart the daemon](../operate/daemon.md#changing-settings).\n\n\
             An unknown key, a value out of range or a file larger than {} KiB stops the daemon with a message that names the \
             problem.\n",
            FILE_BYTES_MAX >> 10
        );
        for Setting { key, range, default, meaning, change } in all() {
            page +=
                &format!("\n## `{key}`\n{meaning}\n\n- Default: {default}.\n- Values: {range}.\n- Change: {change}\n");
        }
        page
    }

    #[test]
    fn the_reference_page_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/settings.md");
        if std::env::var_os("XSAN_GOLDEN").is_some_and(|wish| wish == "write") {
            std::fs::write(path, page()).expect("written");
        }
        assert!(std::fs::read_to_string(path).expect("read") == page(), "{path} is stale: run with XSAN_GOLDEN=write");
    }

    #[test]
    fn every_setting_is_described_with_its_real_default() {
        let unknown = toml::from_str::<Settings>("unknown = 1").expect_err("refused");
        // Serde lists all fields, in their order.
        let fields: Vec<&str> = unknown.message().split('`').skip(3).step_by(2).collect();
        assert_eq!(fields, all().iter().map(|setting| setting.key).collect::<Vec<_>>());
        let least = Settings::parse("name = 'n'\nhost = 'h'\nlisten = '0.0.0.0:1'\naddress = 'h:1'").expect("valid");
        let values = toml::Table::try_from(least).expect("a table");
        for Setting { key, default, .. } in all().iter().filter(|setting| !setting.default.starts_with("required")) {
            let literal = default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
            assert_eq!(values.get(*key).map(ToString::to_string).as_deref(), literal, "{key}");
        }
    }
}
