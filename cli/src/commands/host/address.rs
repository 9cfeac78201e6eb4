//! Parses the addresses of peers, and determines the address of this host.

use crate::commands::Failure;
use std::net::{IpAddr, UdpSocket};
use xsan_cluster::error::ClusterError;
use xsan_env::addresses::assigned;
use xsan_host::settings::NODE_PORT;

/// Addresses that nobody has: the way there is the way to the world.
const WORLD: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// `HOST` alone means the nodes' port.
pub(super) fn with_port(peer: &str) -> String {
    let has_port = peer
        .rsplit_once(':')
        .is_some_and(|(host, port)| port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')));
    match (has_port, peer.contains(':') && !peer.starts_with('[')) {
        (true, _) => peer.to_owned(),
        (false, true) => format!("[{peer}]:{NODE_PORT}"),
        (false, false) => format!("{peer}:{NODE_PORT}"),
    }
}

/// The address of a host that listens at `listen`: where `peer` sees it, or the world, or the only one that it has.
pub(super) fn own_address(listen: IpAddr, peer: Option<&str>) -> Result<IpAddr, Failure> {
    if !listen.is_unspecified() {
        return Ok(listen);
    }
    let outward = || WORLD.into_iter().find_map(source_towards).filter(|address| !address.is_loopback());
    if let Some(address) = peer.and_then(source_towards).or_else(outward) {
        return Ok(address);
    }
    let assigned = assigned().map_err(ClusterError::io("cannot list this host's addresses"))?;
    only_one(assigned.into_iter().map(|found| found.address).collect()).map_err(|which| {
        let message = format!("cannot determine the address at which other hosts reach this host: it has {which}");
        Failure::usage(message, "specify it with --address HOST")
    })
}

/// The address that this host would use towards another one. No packet is sent.
fn source_towards(peer: &str) -> Option<IpAddr> {
    let source = |any: &str| {
        let socket = UdpSocket::bind(any)?;
        socket.connect(peer)?;
        socket.local_addr()
    };
    ["0.0.0.0:0", "[::]:0"].into_iter().find_map(|any| source(any).ok()).map(|address| address.ip())
}

/// The one address that others may reach; else what there is instead.
fn only_one(mut found: Vec<IpAddr>) -> Result<IpAddr, String> {
    found.retain(|address| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    });
    if found.iter().any(IpAddr::is_ipv4) {
        found.retain(IpAddr::is_ipv4);
    }
    match found[..] {
        [] => Err("only loopback and link-local addresses".into()),
        [address] => Ok(address),
        _ => Err(found.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_without_a_port_means_the_nodes_port() {
        let cases = [
            ("h1", "h1:7400"),
            ("h1:99", "h1:99"),
            ("10.0.0.1", "10.0.0.1:7400"),
            ("fd00::1", "[fd00::1]:7400"),
            ("[fd00::1]", "[fd00::1]:7400"),
            ("[fd00::1]:99", "[fd00::1]:99"),
        ];
        for (given, meant) in cases {
            assert_eq!(with_port(given), meant, "{given}");
        }
    }

    #[test]
    fn an_address_is_guessed_only_if_there_is_one_that_others_may_reach() {
        let choose = |found: &[&str]| only_one(found.iter().map(|text| text.parse().expect("good")).collect());
        let chosen = |text: &str| Ok(text.parse().expect("good"));
        assert_eq!(choose(&["127.0.0.1", "::1", "fe80::1", "10.0.0.1"]), chosen("10.0.0.1"));
        assert_eq!(choose(&["10.0.0.1", "fd00::1"]), chosen("10.0.0.1"));
        assert_eq!(choose(&["127.0.0.1", "fd00::1"]), chosen("fd00::1"));
        assert_eq!(choose(&["127.0.0.1", "169.254.0.7"]), Err("only loopback and link-local addresses".into()));
        assert_eq!(choose(&["10.0.0.1", "10.1.0.1"]), Err("10.0.0.1, 10.1.0.1".into()));
    }
}
