//! Limits the rate of connections and requests, so that TLS handshakes and refusals cannot occupy the control thread.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;
use xsan_env::Moment;

/// Connections and requests per second from one source.
pub(super) const PER_SOURCE: u32 = 100;
/// Connections, and requests without a valid token, per second from all sources.
pub(super) const IN_TOTAL: u32 = 400;
/// How much of its rate a sender may use in advance.
const BURST: Duration = Duration::from_secs(3);
/// Sources without debt are forgotten above this number. The total rate keeps those with debt fewer.
const SOURCES_MAX: usize = 4096;

/// An IPv4 address, or an IPv6 /64 network, because one machine can use all of its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// For each budget, the moment until which it is spent (the generic cell rate algorithm).
#[derive(Default)]
pub(super) struct Rates {
    total: Moment,
    sources: BTreeMap<Option<Source>, Moment>,
}

fn spend(until: Moment, rate: u32, now: Moment) -> Option<Moment> {
    Some(until.max(now).after(Duration::from_secs(1) / rate)).filter(|until| until.since(now) <= BURST)
}

impl Rates {
    /// Counts a connection or a request. Returns false, and counts nothing, if it exceeds a limit.
    pub(super) fn admit(&mut self, source: Option<Source>, has_token: bool, now: Moment) -> bool {
        let own = spend(self.sources.get(&source).copied().unwrap_or(now), PER_SOURCE, now);
        let total = if has_token { Some(self.total) } else { spend(self.total, IN_TOTAL, now) };
        let (Some(own), Some(total)) = (own, total) else { return false };
        if self.sources.len() >= SOURCES_MAX {
            self.sources.retain(|_, until| *until > now);
        }
        self.sources.insert(source, own);
        self.total = total;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn source(number: u32) -> Option<Source> {
        Some(IpAddr::from(Ipv4Addr::from_bits(number)).into())
    }

    #[test]
    fn one_source_cannot_use_the_budget_of_the_others() {
        let (mut rates, second) = (Rates::default(), Moment(1_000_000_000));
        let mut admitted = |number, now| (0..10_000).filter(|_| rates.admit(source(number), false, now)).count();
        assert_eq!([admitted(1, Moment(0)), admitted(2, Moment(0)), admitted(1, second)], [300, 300, 100]);
        let of = |text: &str| Source::from(text.parse::<IpAddr>().expect("an address"));
        assert_eq!(of("fd00::1"), of("fd00::2:2"));
        assert_ne!(of("::ffff:10.0.0.1"), of("::ffff:10.0.0.2"));
    }

    #[test]
    fn all_addresses_of_an_ipv6_64_network_share_one_budget() {
        let mut rates = Rates::default();
        let mut admitted = |text: &str| {
            let source = Some(Source::from(text.parse::<IpAddr>().expect("an address")));
            (0..1000).filter(|_| rates.admit(source, false, Moment(0))).count()
        };
        // The addresses differ on either side of the 64th bit.
        let counts = [admitted("fd00::1"), admitted("fd00::ffff:ffff:ffff:ffff"), admitted("fd00:0:0:1::1")];
        assert_eq!(counts, [300, 0, 300]);
    }

    #[test]
    fn many_sources_get_the_total_rate_in_bounded_memory_and_tokens_still_work() {
        let mut rates = Rates::default();
        // 10,000 new sources per second, for 20 seconds.
        let now = |number: u32| Moment(u64::from(number) * 100_000);
        let admitted = (0..=200_000).filter(|number| rates.admit(source(*number), false, now(*number))).count();
        assert_eq!(admitted, 23 * 400);
        assert!(rates.sources.len() <= SOURCES_MAX);
        assert!(!rates.admit(source(0), false, now(200_000)) && rates.admit(source(0), true, now(200_000)));
    }
}
