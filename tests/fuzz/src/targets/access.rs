//! Clients' public keys, networks, and the records of access control. docs/format/access.md.

use crate::{Dice, Outcome, Target};
use raft_meta::Record;
use std::fmt::Debug;
use xsan_access::network::Network;
use xsan_access::records::{Certificate, Client, Grant, Grantee, Grants, Settings};

/// See the module.
pub const TARGET: Target = Target { name: "access", sample, run, ..Target::PLAIN };

const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEjHbLHc2MQPRlhb+hpzPp1qHrCGIX
kslRZuNTDV2jOaKEwof234V+ro3cBPgdM6dfzpwlVhADvK3ZWYYA3pTWHA==
-----END PUBLIC KEY-----
";

/// The first byte selects the decoder.
fn sample(dice: &mut Dice) -> Vec<u8> {
    let network = dice.pick(&["10.0.5.0/24", "fd00::/64", "::1"]);
    let grantees = [
        Grantee::Client(dice.number()),
        Grantee::Network(network.parse().expect("a network")),
        Grantee::Local,
        Grantee::Socket("qemu".parse().expect("a name")),
    ];
    let certificates = vec![Certificate { fingerprint: [1; 32], authority: [2; 32], issued_millis: dice.number() }];
    let kind = dice.pick(&[0, 1, 2, 3, 4]);
    let bytes = match kind {
        0 => PUBLIC_KEY.into(),
        1 => network.into(),
        2 => encode(&Settings { deny_by_default: true }),
        3 => encode(&Client { id: dice.number(), certificates }),
        _ => encode(&Grants(grantees.map(|grantee| Grant { grantee, read_only: false }).into())),
    };
    [vec![kind], bytes].concat()
}

fn encode(record: &impl Record) -> Vec<u8> {
    postcard::to_vec(record).expect("encoded")
}

fn decode<R: Record + PartialEq + Debug>(bytes: &[u8], check: impl FnOnce(&R)) -> Outcome {
    let decoded = postcard::from_bytes::<R>(bytes);
    if let Ok(record) = &decoded {
        assert_eq!(postcard::from_bytes(&encode(record)).as_ref(), Ok(record));
        check(record);
    }
    Outcome::of(&decoded.map(drop))
}

fn run(bytes: &[u8]) -> Outcome {
    let (kind, bytes) = bytes.split_first().unwrap_or((&0, &[]));
    match kind % 5 {
        0 => Outcome::of(&xsan_access::parse_public_key(&String::from_utf8_lossy(bytes)).map(drop)),
        1 => {
            let parsed = String::from_utf8_lossy(bytes).parse::<Network>();
            if let Ok(network) = parsed {
                assert_eq!(network.to_string().parse(), Ok(network));
            }
            Outcome::of(&parsed)
        }
        2 => decode(bytes, |_: &Settings| {}),
        3 => decode(bytes, |_: &Client| {}),
        _ => decode(bytes, |Grants(grants): &Grants| {
            for grant in grants {
                if let Grantee::Network(network) = grant.grantee {
                    // A stored prefix may be out of range.
                    assert!(!(network.contains([0; 4].into()) && network.contains([0_u8; 16].into())));
                }
            }
        }),
    }
}
