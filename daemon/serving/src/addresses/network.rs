//! Chooses the network interface for a service address.

use raft_meta::ServiceAddress;
use std::time::Duration;
use xsan_env::addresses::{self as kernel, Assigned, Interface};

/// How long the kernel keeps an address that is not renewed.
pub(super) const LEASE: Duration = Duration::from_secs(3);

/// This host's interfaces and addresses at one moment.
pub(super) struct Network {
    interfaces: Vec<Interface>,
    assigned: Vec<Assigned>,
    /// The interface that the settings name.
    setting: Option<String>,
}

/// Whether an XSAN daemon has configured an address: nothing else uses so short a lifetime.
pub(super) fn is_leased(found: &Assigned) -> bool {
    found.valid_for.is_some_and(|left| left <= LEASE)
}

impl Network {
    pub(super) fn now(setting: Option<&str>) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("cannot list the network interfaces of this host: {error}");
        let (interfaces, assigned) = (kernel::interfaces().map_err(failed)?, kernel::assigned().map_err(failed)?);
        Ok(Self { interfaces, assigned, setting: setting.map(str::to_owned) })
    }

    /// The interface for an address, and whether its subnet needs a route through that interface.
    pub(super) fn place(&self, place: &ServiceAddress) -> Result<(Interface, bool), String> {
        let Self { interfaces, assigned, setting } = self;
        let address = place.address;
        if assigned.iter().any(|found| found.address == address && !is_leased(found)) {
            return Err(format!("{address} is already configured on this host; a service address must be unused"));
        }
        let is_near = |found: &&Assigned| !is_leased(found) && place.is_near(found.address);
        let interface = match place.interface.as_deref().or(setting.as_deref()) {
            Some(name) => {
                let found = interfaces.iter().find(|interface| interface.name == name);
                found.ok_or_else(|| format!("this host has no interface {name}"))?
            }
            None => {
                let near = assigned.iter().find(is_near).map(|near| near.interface);
                let found = near.and_then(|near| interfaces.iter().find(|interface| interface.index == near));
                found.ok_or_else(|| format!("no interface of this host is in the subnet of {place}"))?
            }
        };
        if !interface.is_up {
            return Err(format!("interface {} is down", interface.name));
        }
        let is_routed = !assigned.iter().filter(is_near).any(|found| found.interface == interface.index);
        Ok((interface.clone(), is_routed))
    }
}

pub(super) fn refused(error: std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "the daemon is not permitted to change addresses; it needs CAP_NET_ADMIN and CAP_NET_RAW".to_owned()
        }
        _ => format!("the kernel refused the address: {error}"),
    }
}

/// Whether this process has CAP_NET_ADMIN.
pub(super) fn may_change_addresses() -> bool {
    const NET_ADMIN: u64 = 1 << 12;
    let status = xsan_env::input::read_to_string("/proc/self/status", 1 << 20).unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    // If that is unknown, the kernel refuses later.
    effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).is_none_or(|bits| bits & NET_ADMIN != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(index: u32, name: &str) -> Interface {
        Interface { index, name: name.into(), hardware: Some([2, 0, 0, 0, 0, 1]), is_up: true }
    }

    fn assigned(interface: u32, address: &str, is_leased: bool) -> Assigned {
        let valid_for = is_leased.then_some(LEASE);
        Assigned { interface, address: address.parse().expect("an address"), prefix: 24, valid_for }
    }

    #[test]
    fn an_address_goes_where_its_subnet_is_or_where_it_is_told() {
        let interfaces =
            [interface(1, "eth0"), interface(2, "eth1"), Interface { is_up: false, ..interface(3, "eth2") }];
        let found = [assigned(1, "10.0.0.1", false), assigned(2, "10.0.1.1", false), assigned(1, "10.0.3.9", true)];
        let place: ServiceAddress = "10.0.1.50/24".parse().expect("good");
        let choose = |place: &ServiceAddress, setting: Option<&str>| {
            let (interfaces, assigned, setting) = (interfaces.to_vec(), found.to_vec(), setting.map(str::to_owned));
            Network { interfaces, assigned, setting }.place(place).map(|(interface, routed)| (interface.name, routed))
        };
        assert_eq!(choose(&place, None), Ok(("eth1".into(), false)));
        // What is told comes first; nothing there leads to the subnet then.
        assert_eq!(choose(&place, Some("eth0")), Ok(("eth0".into(), true)));
        let reported = ServiceAddress { interface: Some("eth1".into()), ..place.clone() };
        assert_eq!(choose(&reported, Some("eth0")), Ok(("eth1".into(), false)));
        for (text, setting, why) in [
            ("10.0.2.50/24", None, "subnet"),
            // Another volume's address makes no subnet.
            ("10.0.3.50/24", None, "subnet"),
            ("10.0.1.50/24", Some("eth9"), "no interface eth9"),
            ("10.0.1.50/24", Some("eth2"), "is down"),
            ("10.0.1.1/24", None, "configured on this host"),
        ] {
            let error = choose(&text.parse().expect("good"), setting).expect_err(text);
            assert!(error.contains(why), "{error}");
        }
    }
}
