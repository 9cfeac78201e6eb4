//! Options (docs/design/metadata.md#options) and the feature version (docs/design/metadata.md#feature-versions).

use crate::golden::golden;
use crate::support::{GIB, VOLUME, ask, change, name, state_after, whole_cluster};
use raft_meta::format::{self, FEATURE_VERSION, SNAPSHOT_HEADER_BYTES};
use raft_meta::options::{self, Changes, Scope, TABLE, Target};
use raft_meta::{Command, FormatError, MetaError, MetaState, OnFull, PolicyCommand, Terms, UnprotectedWrites};
use std::collections::BTreeSet;
use std::fmt::Write;
use xsan_types::{PoolId, RegisterChange, crc32c};

const POOL: PoolId = PoolId(1);
const RAISE: Command = Command::RaiseVersion { version: 19 };

fn gold() -> Target {
    Target::Policy(name("gold"))
}

/// A pool, a volume and a policy, at version 13.
fn cluster() -> MetaState {
    let policy = PolicyCommand::Create { name: name("gold"), terms: Terms::new() };
    state_after(&[whole_cluster(), vec![policy.into(), PolicyCommand::SetReservable { iops: 500 }.into()]].concat())
}

/// Every option of version 19, as users write it.
fn settings(state: &MetaState) -> [(Target, Changes); 3] {
    let parse = |target: Target, texts: &[&str]| {
        let options = target.scope().options().zip(texts);
        (target, options.map(|(option, text)| (option.tag, option.parse(text, state).unwrap())).collect())
    };
    [
        parse(Target::Volume(VOLUME), &["true", "1GiB"]),
        parse(Target::Pool(POOL), &["wait", "90s", "wait"]),
        parse(gold(), &["2k", "8MiB/s", "1m", "p", "persisted", "100", "true"]),
    ]
}

/// Applies the settings, and returns the commands that did it.
fn set_all(state: &mut MetaState) -> Vec<Command> {
    let commands = settings(state).map(|(target, changes)| state.option_commands(target, changes)).concat();
    for command in &commands {
        ask(state, command.clone()).unwrap();
    }
    commands
}

#[test]
fn every_option_has_its_own_tag_and_name_and_reads_back_its_default() {
    assert_eq!(TABLE.iter().map(|option| option.tag).collect::<BTreeSet<_>>().len(), TABLE.len());
    let state = cluster();
    for option in TABLE {
        assert_eq!(option.scope.options().filter(|other| other.name == option.name).count(), 1);
        assert_eq!(option.parse(&option.format(option.default, &state), &state), Ok(None), "{}", option.name);
        assert!(option.parse("-1", &state).unwrap_err().starts_with(option.name));
    }
    assert!(options::QUOTA.definition().parse("100", &state).unwrap_err().contains("needs a unit"));
    assert_eq!(options::QUOTA.definition().check(5000), Ok(Some(8192)));
    assert!(options::MAX_IOPS.definition().check(9).is_err() && options::BURST.definition().check(3601).is_err());
}

#[test]
fn the_commands_of_older_releases_set_the_same_options() {
    let (mut old, mut new) = (cluster(), cluster());
    let terms = options::changed_terms(Terms::new(), &settings(&old)[2].1);
    for command in [
        Command::ShareVolume { volume: VOLUME, shared: true },
        Command::SetQuota { volume: VOLUME, bytes: Some(GIB) },
        Command::SetOnFull { pool: POOL, on_full: OnFull::Wait },
        Command::SetRebuildAfter { pool: POOL, seconds: 90 },
        Command::Safeguard(raft_meta::SafeguardCommand::SetUnprotectedWrites {
            pool: POOL,
            to: UnprotectedWrites::Wait,
        }),
        PolicyCommand::Change { name: name("gold"), terms }.into(),
    ] {
        ask(&mut old, command).unwrap();
    }
    let (read, _) = format::decode_snapshot(&format::encode_snapshot(&old, 1)).unwrap();
    assert_eq!((read.version(), &read), (18, &old));

    ask(&mut new, RAISE).unwrap();
    assert!(set_all(&mut new).iter().all(|command| matches!(command, Command::SetOptions { .. })));
    ask(&mut old, RAISE).unwrap();
    assert_eq!(old, new);
    assert!(new.is_shared(VOLUME) && new.shared.contains(&VOLUME) && new.quotas[&VOLUME] == GIB);
    assert_eq!((new.on_full(POOL), new.unprotected_writes(POOL)), (OnFull::Wait, UnprotectedWrites::Wait));
}

#[test]
fn a_reset_option_has_its_default() {
    let mut state = cluster();
    set_all(&mut state);
    for (target, changes) in settings(&state) {
        for command in state.option_commands(target.clone(), changes.keys().map(|tag| (*tag, None)).collect()) {
            ask(&mut state, command).unwrap();
        }
        assert!(target.scope().options().all(|option| state.option(target.clone(), option.tag) == option.default));
    }
}

#[test]
fn a_new_pool_is_rebuilt_by_default_only_when_no_older_host_is_a_member() {
    assert_eq!(cluster().rebuild_after(POOL), None);
    let state = state_after(&[vec![RAISE], whole_cluster()].concat());
    assert_eq!(state.rebuild_after(POOL).map(|time| time.as_secs()), Some(600));
}

#[test]
fn options_keep_their_meaning() {
    let row = |o: &options::Definition| format!("{:?}\n", (o.tag, o.scope, o.kind, o.default, o.since));
    for versions in [0..=19, 20..=24, 25..=25] {
        let rows: String = TABLE.iter().filter(|option| versions.contains(&option.since)).map(row).collect();
        assert_eq!(rows.as_bytes(), golden(&format!("options-v{}.txt", versions.end()), || rows.clone().into_bytes()));
    }
}

#[test]
fn the_reference_page_is_current() {
    let mut page = String::from(
        "# Options\n\n<!-- Generated from raft-meta/src/options/table.rs. To update: XSAN_GOLDEN=write cargo test -p raft-meta reference -->\n\n\
         List, set and reset these options with [`xsan option`](../use/volumes.md#options). An option can be set once all hosts support its\n\
         [feature version](../operate/upgrade.md).\n\n\
         | Scope | Option | Values | Default | Version | Description |\n|---|---|---|---|---|---|\n",
    );
    let state = cluster();
    for option in [Scope::Volume, Scope::Pool, Scope::Policy].into_iter().flat_map(Scope::options) {
        let options::Definition { name, since, description, .. } = option;
        let (scope, default) = (format!("{:?}", option.scope).to_lowercase(), option.format(option.default, &state));
        writeln!(page, "| {scope} | `{name}` | {} | {default} | {since} | {description} |", option.syntax()).unwrap();
    }
    let stored = golden("../../../docs/reference/options.md", || page.clone().into_bytes());
    assert!(
        stored == page.as_bytes(),
        "docs/reference/options.md is out of date: run this test with XSAN_GOLDEN=write"
    );
}

#[test]
fn a_refused_change_sets_nothing_and_options_are_deleted_with_their_object() {
    let mut state = cluster();
    let set = |target, changes: &[(options::Tag, u64)]| {
        let changes = changes.iter().map(|(tag, value)| (*tag, Some(*value))).collect();
        Command::SetOptions { target, changes }
    };
    ask(&mut state, set(Target::Volume(VOLUME), &[(options::SHARED, 1), (options::ON_FULL, 1)])).unwrap_err();
    assert_eq!(ask(&mut state, set(gold(), &[(options::POOL, 9)])), Err(MetaError::NoPool(PoolId(9))));
    ask(&mut state, PolicyCommand::OfVolume { volume: VOLUME, policy: Some(name("gold")) }).unwrap();
    ask(&mut state, set(gold(), &[(options::COMPRESS, 0)])).unwrap();
    assert!(!state.compresses(VOLUME));
    assert!(matches!(ask(&mut state, set(gold(), &[(options::MIN_IOPS, 501)])), Err(MetaError::Overbooked { .. })));

    ask(&mut state, set(Target::Volume(VOLUME), &[(options::QUOTA, GIB)])).unwrap();
    ask(&mut state, change(0, 0, 1, RegisterChange::Retire)).unwrap();
    ask(&mut state, Command::DeletePool { pool: POOL }).unwrap();
    assert_eq!(state.quota(VOLUME), None);
}

#[test]
fn the_version_is_raised_by_one_command() {
    let state = cluster();
    for version in 19..=FEATURE_VERSION {
        let mut raised = state.clone();
        ask(&mut raised, state.raise_command(version).unwrap()).unwrap();
        assert_eq!((raised.version(), &raised.pools, raised.raise_command(version)), (version, &state.pools, None));
    }
}

#[test]
fn an_unknown_tag_or_feature_version_is_refused_and_never_ignored() {
    let reset = Command::SetOptions { target: gold(), changes: [(options::BURST, None)].into() };
    let mut envelope = format::encode_command(&reset);
    *envelope.iter_mut().nth_back(1).unwrap() = 127;
    assert!(format::decode_command(&envelope, 0).is_err());

    let newer = Command::RaiseVersion { version: FEATURE_VERSION + 1 };
    let refusal = format::decode_command(&format::encode_command(&newer), 0);
    assert!(matches!(refusal, Err(FormatError::Version { .. })));

    let mut bytes = format::encode_snapshot(&state_after(&[RAISE]), 1);
    bytes[SNAPSHOT_HEADER_BYTES] = u8::try_from(FEATURE_VERSION + 1).unwrap();
    bytes[12..16].fill(0);
    let crc = crc32c(&bytes);
    bytes[12..16].copy_from_slice(&crc.0.to_le_bytes());
    assert!(matches!(format::decode_snapshot(&bytes), Err(FormatError::Version { .. })));
}

#[test]
fn a_snapshot_of_version_19_and_its_commands_are_read_and_still_written_alike() {
    let mut state = cluster();
    ask(&mut state, RAISE).unwrap();
    let commands = [vec![RAISE], set_all(&mut state)].concat();
    let written = format::encode_snapshot(&state, 30);
    let bytes = golden("snapshot-v19.bin", || written.clone());
    assert!(bytes == written, "the layout of version 19 has changed");
    assert_eq!(format::decode_snapshot(&bytes).unwrap(), (state, 30));

    crate::golden::assert_commands("option-commands-v1.bin", &commands);
}
