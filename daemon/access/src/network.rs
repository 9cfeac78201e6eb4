//! IP networks.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The addresses with a common prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    address: IpAddr,
    prefix: u8,
}

impl Network {
    /// Whether `address` belongs to it.
    pub fn contains(self, address: IpAddr) -> bool {
        first_address(address, self.prefix) == Some(self.address)
    }

    /// Whether all addresses of `other` belong to it.
    pub(crate) fn covers(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.contains(other.address)
    }
}

/// `None` if the prefix is longer than the address.
fn first_address(address: IpAddr, prefix: u8) -> Option<IpAddr> {
    let host_bits = |bits: u32| bits.checked_sub(prefix.into());
    Some(match address {
        IpAddr::V4(v4) => Ipv4Addr::from(v4.to_bits() & u32::MAX.checked_shl(host_bits(32)?).unwrap_or(0)).into(),
        IpAddr::V6(v6) => Ipv6Addr::from(v6.to_bits() & u128::MAX.checked_shl(host_bits(128)?).unwrap_or(0)).into(),
    })
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected a network such as 10.0.0.0/24 or fd00::/64, or one address".to_owned();
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let address: IpAddr = address.parse().map_err(|_| invalid())?;
        if address != address.to_canonical() {
            return Err(format!("write the IPv4 address as {}", address.to_canonical()));
        }
        let prefix = prefix.map_or(Ok(if address.is_ipv4() { 32 } else { 128 }), str::parse).map_err(|_| invalid())?;
        match first_address(address, prefix).ok_or_else(invalid)? {
            first if first == address => Ok(Self { address, prefix }),
            // Guessing could admit a network where one machine was meant.
            first => Err(format!(
                "{text} is ambiguous: write {first}/{prefix} for the network, or {address} for one machine"
            )),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}
