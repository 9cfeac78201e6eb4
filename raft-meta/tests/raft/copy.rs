//! The content of the metadata copy (docs/design/metadata.md#the-copy-on-the-data-disks).

use crate::shell::{CLUSTER, NODE, Nowhere, add_node, create, in_a_world};
use raft_meta::copy::{Position, decode, encode_base, lost_targets};
use raft_meta::{
    AckPolicy, Authority, Batch, Candidacy, Command, Consensus, DiskCommand, GroupOptions, MetaState, NodeState,
    RaftGroup, Record, SafeguardCommand, ShownToken, Table, TokenRecord, Transaction,
};
use std::sync::Arc;
use xsan_env::file::MemoryDirectory;
use xsan_types::{DeviceId, PoolId};

/// A copy in memory.
#[derive(Default)]
struct Stored {
    position: Position,
    base: Vec<u8>,
    updates: Vec<Vec<u8>>,
}

impl Stored {
    /// Catches up with `group`, and returns the bytes that this added.
    fn follow(&mut self, group: &RaftGroup) -> Vec<u8> {
        let update = group.update_after(self.position).expect("the group is ahead");
        self.position = update.position;
        assert!(group.update_after(self.position).is_none());
        match update.commands {
            Some(commands) => self.updates.push(commands),
            None => (self.base, self.updates) = (encode_base(&update.state, update.position), Vec::new()),
        }
        self.updates.last().unwrap_or(&self.base).clone()
    }

    fn state(&self) -> MetaState {
        decode(&self.base, &self.updates).expect("a valid copy")
    }
}

#[test]
fn a_copy_equals_the_state_except_for_the_secrets() {
    in_a_world(|env| async move {
        let group = create(&env, &MemoryDirectory::default()).await.unwrap();
        let (key, secret_hash) = ("the private key", [0x5a; 32]);
        let authority = Authority { certificate: "the certificate".into(), key: key.into() };
        let token = TokenRecord { secret_hash, expires_millis: 9, uses_left: 1 };
        let candidacy = Candidacy {
            token: Some(ShownToken { number: 1, secret_hash }),
            now_millis: 2,
            name: "h".parse().unwrap(),
            host: "h".parse().unwrap(),
            rack: None,
            zone: None,
            address: "h:7400".into(),
            public_key: vec![4],
            replica: 7,
            replaces: false,
        };
        let admit = DiskCommand::Admit { candidacy: Box::new(candidacy), blank: [].into(), moved: [].into() };
        let commands = [
            add_node(1),
            Command::SetAuthority(authority),
            add_node(2),
            Command::AddToken { number: 1, token, now_millis: 1 },
            // Refused.
            add_node(2),
            Command::Safeguard(SafeguardCommand::Disk(admit)),
            Command::RevokeToken { number: 1 },
            add_node(4),
        ];
        // One copy follows every command, the other every third.
        let (mut eager, mut lazy) = (Stored::default(), Stored::default());
        for (number, command) in commands.into_iter().enumerate() {
            group.propose(command).await.ok();
            let mut expected = MetaState::clone(&group.view());
            expected.hosts.tokens.clear();
            expected.hosts.authority.iter_mut().for_each(|authority| authority.key.clear());
            for copy in [Some(&mut eager), (number % 3 == 2).then_some(&mut lazy)].into_iter().flatten() {
                let written = copy.follow(&group);
                for secret in [key.as_bytes(), &secret_hash] {
                    assert!(!written.windows(secret.len()).any(|bytes| bytes == secret), "command {number}");
                }
                assert_eq!(copy.state(), expected, "command {number}");
            }
        }
        assert_eq!(eager.updates.len(), 1, "an ordinary command needs no new base");
    });
}

#[test]
fn a_copy_has_neither_the_settings_of_a_target_nor_the_definition_of_a_guest() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Text<const IS_TARGET: bool>(String);
    impl<const IS_TARGET: bool> Record for Text<IS_TARGET> {
        const TABLE: Table = if IS_TARGET { Table::Notifications } else { Table::Replication };
    }
    in_a_world(|env| async move {
        let group = create(&env, &MemoryDirectory::default()).await.unwrap();
        let mut copy = Stored::default();
        for step in 0..4 {
            let (view, mut records) = (group.view(), Transaction::default());
            match step {
                0 => records.put(&view, None, "target/ops", &Text::<true>("a password".into())),
                1 => records.put(&view, None, "guest/web", &Text::<false>("a password".into())),
                2 => records.require::<Text<true>>(&view, None, "target/ops"),
                _ => records.put(&view, None, "group/web", &Text::<false>("public".into())),
            }
            group.propose(Batch::from_iter([Command::from(records)]).into()).await.unwrap();
            assert!(!copy.follow(&group).windows(8).any(|bytes| bytes == b"password"), "step {step}");
        }
        let state = copy.state();
        assert_eq!(Vec::from_iter(lost_targets(&state)), ["ops"]);
        assert_eq!(Vec::from_iter(state.records::<Text<false>>(None).map(|(name, _)| name)), ["group/web"]);
    });
}

#[test]
fn a_change_among_ten_thousand_volumes_adds_only_its_command() {
    let volume = |number: u32| Command::CreateVolume {
        name: format!("volume-{number}").parse().unwrap(),
        pool: PoolId(1),
        size: 1 << 30,
        ack: None,
    };
    let setup = [
        add_node(1),
        Command::AddDevice { device: DeviceId(1), node: NODE, capacity: 1 << 40 },
        Command::SetNodeState { node: NODE, state: NodeState::Up },
        Command::CreatePool {
            name: "p".parse().unwrap(),
            scheme: xsan_types::Scheme::replica(1).unwrap(),
            failure_domain: None,
            pg_count: None,
            ack: AckPolicy::Replicated,
        },
    ];
    let mut state = MetaState::new(CLUSTER, false);
    for command in setup.into_iter().chain((1..10_000).map(volume)) {
        state.apply(&command).unwrap();
    }
    in_a_world(|env| async move {
        let (files, options) = (Arc::new(MemoryDirectory::default()), GroupOptions::default());
        let group = RaftGroup::create(&env, files, Arc::new(Nowhere), options, NODE, state).await.unwrap();
        let mut copy = Stored::default();
        copy.follow(&group);
        group.propose(volume(10_000)).await.unwrap();
        assert!(copy.follow(&group).len() < 40);
        assert!(copy.state() == *group.view());
    });
}
