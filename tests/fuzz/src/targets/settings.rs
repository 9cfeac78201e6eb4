//! `xsan.toml`. docs/reference/settings.md.

use crate::{Dice, Outcome, Target};
use xsan_host::settings::Settings;

/// See the module.
pub const TARGET: Target = Target { name: "settings", sample, run, ..Target::PLAIN };

fn sample(dice: &mut Dice) -> Vec<u8> {
    let optional = |dice: &mut Dice, text: &str| (dice.roll(2) == 0).then(|| text.to_owned());
    let has_files = dice.roll(2) == 0;
    let settings = Settings {
        nbd_multi_conn: true,
        name: "n1".into(),
        host: "h1".into(),
        rack: optional(dice, "r1"),
        zone: optional(dice, "z"),
        listen: dice.pick(&["0.0.0.0:7400", "[::]:1"]).parse().expect("an address"),
        address: "h1:7400".into(),
        nbd: (dice.roll(2) == 0).then(|| "[fd00::1]:10809".parse().expect("an address")),
        metrics_listen: (dice.roll(2) == 0).then(|| "127.0.0.1:7401".parse().expect("an address")),
        admin_listen: (dice.roll(2) == 0).then(|| "[::]:7443".parse().expect("an address")),
        admin_names: vec!["h1.example.org".into(); dice.roll(3)],
        admin_certificate: has_files.then(|| "/etc/xsan/chain.pem".into()),
        admin_key: has_files.then(|| "/etc/xsan/key.pem".into()),
        service_interface: optional(dice, "eth1"),
        socket_mode: "660".into(),
        socket_group: optional(dice, "kvm"),
        devices: (dice.roll(2) == 0).then(|| vec!["/dev/sdb".into(); dice.roll(3)]),
        key_file: None,
        key_command: (dice.roll(2) == 0).then(|| vec!["cat".into(), "/etc/xsan/cluster.key".into()]),
        workers: dice.roll(9),
        block_cache: optional(dice, "1.5GiB"),
        memory_budget: optional(dice, "2GiB"),
    };
    settings.text().expect("text").into_bytes()
}

fn run(bytes: &[u8]) -> Outcome {
    let read = Settings::parse(&String::from_utf8_lossy(bytes));
    if let Ok(settings) = &read {
        let again = settings.text().and_then(|text| Settings::parse(&text));
        assert_eq!(again.as_ref().ok(), Some(settings), "settings are read back as they were written");
    }
    Outcome::of(&read)
}
