//! The valid values of each setting, for error messages. A test compares them with docs/reference/settings.md.

use super::{DEVICES_MAX, WORKERS_MAX};

/// Describes the values that a key of `xsan.toml` accepts.
pub(super) fn range(key: &str) -> Option<String> {
    Some(match key {
        "name" | "host" | "rack" | "zone" => {
            "1 to 63 letters, digits, `.`, `_` and `-`, not starting with `.` or `-`".into()
        }
        "listen" | "nbd" | "metrics_listen" | "admin_listen" => {
            "an IP address and a port, such as `\"10.0.0.1:9000\"` or `\"[::]:9000\"`".into()
        }
        "address" => {
            "a host name or IP address and a port, such as `\"h1:7400\"` or `\"[fd00::1]:7400\"`, of up to 255 bytes"
                .into()
        }
        "nbd_multi_conn" => "`true` or `false`".into(),
        "admin_names" => format!("a list of up to {} host names and IP addresses", super::https::NAMES_MAX),
        "admin_certificate" | "admin_key" => {
            "an absolute path; `admin_certificate` and `admin_key` must be set together".into()
        }
        "service_interface" => "an interface name of 1 to 15 bytes".into(),
        "socket_mode" => "an octal mode from `\"0\"` to `\"777\"`".into(),
        "socket_group" => "a group name or number of 1 to 255 bytes".into(),
        "devices" => format!("a list of up to {DEVICES_MAX} paths"),
        "key_file" => "an absolute path".into(),
        "key_command" => "a list of a program and its arguments, and only if `key_file` is not set".into(),
        "workers" => format!("a number from 0 to {WORKERS_MAX}, where 0 means one for each available CPU"),
        "block_cache" => "a size such as `\"4GiB\"`, either 0 or from 1 MiB to half of the host's memory".into(),
        "memory_budget" => {
            "a size such as `\"8GiB\"`, from 128 MiB to half of the host's memory or of the control group's limit"
                .into()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::{FILE_BYTES_MAX, NODE_PORT, Settings};
    use super::*;

    #[test]
    fn the_reference_page_has_every_setting_with_its_real_default_and_range() {
        let page = include_str!("../../../../docs/reference/settings.md");
        assert!(
            page.contains(&format!("{} KiB", FILE_BYTES_MAX >> 10)) && page.contains(&format!("0.0.0.0:{NODE_PORT}"))
        );
        let sections: Vec<_> = page.split("\n## `").skip(1).filter_map(|section| section.split_once('`')).collect();
        let unknown = toml::from_str::<Settings>("unknown = 1").expect_err("refused");
        // Serde lists all fields, in their order.
        let fields: Vec<&str> = unknown.message().split('`').skip(3).step_by(2).collect();
        assert_eq!(fields, sections.iter().map(|(key, _)| *key).collect::<Vec<_>>());
        let least = Settings::parse("name = 'n'\nhost = 'h'\nlisten = '0.0.0.0:1'\naddress = 'h:1'").expect("valid");
        let values = toml::Table::try_from(least).expect("a table");
        for (key, text) in sections {
            let item =
                |label: &str| text.lines().find_map(|line| line.strip_prefix(label)?.strip_suffix('.')).expect(key);
            assert_eq!(Some(item("- Values: ")), range(key).as_deref(), "{key}");
            let default = item("- Default: ");
            if !default.starts_with("required") {
                let literal = default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
                assert_eq!(values.get(key).map(ToString::to_string).as_deref(), literal, "{key}");
            }
        }
    }
}
