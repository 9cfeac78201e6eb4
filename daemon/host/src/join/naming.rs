//! Tells machines apart that have the same host name, as clones of one image do. No I/O.

use super::messages::Member;
use raft_meta::name::NAME_BYTES_MAX;
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind;

/// A member, and whether its address is one of this machine's.
pub(super) struct Located<'a> {
    pub member: &'a Member,
    pub is_local: bool,
}

/// The `host` setting of a machine that calls itself `hostname` and advertises `address`.
///
/// A suffix is made from the address, not from a counter, so that clones that join at the same time get different names.
pub(super) fn default_host(hostname: &str, address: &str, members: &[Located<'_>]) -> Result<String, ClusterError> {
    let is_derived =
        |host: &str| host.strip_prefix(hostname).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
    let namesakes = || members.iter().filter(|other| other.member.host == hostname);
    if namesakes().next().is_none() || namesakes().any(|other| other.is_local || other.member.is_candidate) {
        return Ok(hostname.to_owned());
    }
    // Another node on this machine, or an earlier attempt, has a name with a suffix already.
    let mut known = members.iter().filter(|other| other.is_local || other.member.is_candidate);
    if let Some(other) = known.find(|other| is_derived(&other.member.host)) {
        return Ok(other.member.host.clone());
    }
    // This may be the offline host itself, reinstalled with a new address.
    if let Some(Located { member, .. }) = namesakes().next().filter(|_| !namesakes().any(|other| other.member.is_up)) {
        let (name, address) = (&member.name, &member.address);
        return Err(refused(
            ErrorKind::Invalid,
            format!("cannot join: node {name} at {address} is offline and has this machine's host name, {hostname}"),
            format!(
                "if this machine replaces it, add `--replace --name {name}`; if it is an additional machine, give it a name of \
                 its own with `--host NAME`"
            ),
        ));
    }
    let ip = address.rsplit_once(':').map_or(address, |(ip, _)| ip);
    let parts: Vec<&str> = ip.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty()).collect();
    let suffix: String = parts.join("-").chars().take(NAME_BYTES_MAX - 16).collect();
    let prefix: String = hostname.chars().take(NAME_BYTES_MAX - 1 - suffix.len()).collect();
    Ok(format!("{prefix}-{suffix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each member has a host name, is local or not, and is up or not.
    fn chosen(address: &str, members: &[(&str, bool, bool)]) -> Option<String> {
        let member = |&(host, _, is_up): &(&str, bool, bool)| Member { host: host.into(), is_up, ..Member::default() };
        let listed: Vec<Member> = members.iter().map(member).collect();
        let located = listed.iter().zip(members).map(|(member, &(_, is_local, _))| Located { member, is_local });
        default_host("debian", address, &located.collect::<Vec<_>>()).ok()
    }

    #[test]
    fn only_another_running_machine_with_the_same_name_causes_a_suffix() {
        let (remote, name) = (("debian", false, true), |name: &str| Some(name.to_owned()));
        assert_eq!(chosen("10.0.0.2:7400", &[("h1", false, true)]), name("debian"));
        assert_eq!(chosen("10.0.0.2:7401", &[("debian", true, true)]), name("debian"));
        assert_eq!(chosen("10.0.0.2:7400", &[remote]), name("debian-10-0-0-2"));
        assert_eq!(chosen("[fd00::2]:7400", &[remote]), name("debian-fd00-2"));
        assert_eq!(chosen("10.1.0.2:7401", &[remote, ("debian-10-0-0-2", true, true)]), name("debian-10-0-0-2"));
        assert_eq!(chosen("10.0.0.2:7400", &[("debian", false, false)]), None);
    }
}
