//! The audit log as a bounded set. Hosts that have merged the same entries, in any order, hold the same set. Pure.

use std::collections::BTreeMap;
use xsan_api::{AuditEntry, AuditPage, AuditQuery, AuditResult, PAGE_MAX, Role};
use xsan_types::checksum::crc32c;

/// Hexadecimal digits of an id's logical clock. Eight random ones follow.
const CLOCK_DIGITS: usize = 16;
/// The text of an entry. Those of this release stay below it.
const ENTRY_BYTES_MAX: usize = 4096;

/// An operator's change stays in the log for at least this many hours. A longer time would refuse ordinary automation.
pub const PROTECTED_HOURS: u64 = 24;

/// Entries displace only those of their own class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// An operator's requests that took effect, or may have.
    OperatorChange,
    /// The same for handovers. They are never refused, because the migration and the restart of guests need them.
    OperatorHandover,
    /// Any other role and result. Entries without a role count as an admin's.
    Other(Role, AuditResult),
}

impl Class {
    fn of(entry: &AuditEntry) -> Self {
        match (entry.role.unwrap_or(Role::Admin), entry.result) {
            (Role::Operator, AuditResult::Ok | AuditResult::Unknown) => match is_handover(&entry.request) {
                true => Self::OperatorHandover,
                false => Self::OperatorChange,
            },
            (role, result) => Self::Other(role, result),
        }
    }

    /// The entries that are kept.
    fn limit(self) -> usize {
        match self {
            Self::OperatorChange => 30_000,
            Self::OperatorHandover | Self::Other(_, AuditResult::Ok) => 10_000,
            Self::Other(..) => 1000,
        }
    }
}

/// The route that records a login to the console.
pub const LOGIN_PATH: &str = xsan_api::op::log_in().rule.path;

/// Whether a request is a login, or changes only where, or to which clients, a volume is served. The number of a part may follow its path.
pub(crate) fn is_handover(request: &str) -> bool {
    let action = request.strip_prefix("POST /v1/volumes/").and_then(|rest| rest.split_once('/'));
    let word = action.and_then(|(_, action)| action.split(|c: char| !c.is_ascii_lowercase()).next());
    matches!(word, Some("attach" | "standby" | "reconnect" | "release"))
        || request.strip_prefix("POST ") == Some(LOGIN_PATH)
}

/// The size of a page for the `limit` of a query.
pub(crate) fn page_size(limit: Option<usize>) -> usize {
    limit.unwrap_or(100).clamp(1, PAGE_MAX)
}

/// The id of an entry, and whether its result is known.
pub type Version = (String, bool);

/// The entries of one host.
#[derive(Default)]
pub struct Entries {
    /// By class and id, with the revision that added each.
    by_class: BTreeMap<Class, BTreeMap<String, (u64, AuditEntry)>>,
    revision: u64,
    clock: u64,
}

fn is_final(entry: &AuditEntry) -> bool {
    entry.result != AuditResult::Unknown
}

/// The logical clock of an entry; `None` if the entry is invalid.
fn clock_of(entry: &AuditEntry) -> Option<u64> {
    let AuditEntry { id, node, via, actor, address, request, parameters, error, .. } = entry;
    let bytes = [node, via, actor, request, parameters].into_iter().chain(address).chain(error).map(String::len);
    let is_id = id.len() == CLOCK_DIGITS + 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_id && bytes.sum::<usize>() <= ENTRY_BYTES_MAX).then(|| u64::from_str_radix(&id[..CLOCK_DIGITS], 16).ok())?
}

fn matches(query: &AuditQuery, entry: &AuditEntry) -> bool {
    let is_actor = |actor: &String| entry.actor == *actor || entry.actor.split(' ').nth(1) == Some(actor.as_str());
    let contains = |search: &String| {
        let mut texts = [&entry.request, &entry.parameters].into_iter().chain(&entry.error).chain(&entry.address);
        texts.any(|text| text.contains(search.as_str()))
    };
    query.before.as_ref().is_none_or(|before| entry.id < *before)
        && query.since_millis.is_none_or(|since| entry.at_millis >= since)
        && query.result.is_none_or(|result| entry.result == result)
        && query.actor.as_ref().is_none_or(is_actor)
        && query.search.as_ref().is_none_or(contains)
}

impl Entries {
    /// Increases whenever an entry is added.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// An id above all known ones, even if the wall clock is behind.
    pub fn next_id(&mut self, wall_millis: u64, random: u64) -> String {
        self.clock = self.clock.saturating_add(1).max(wall_millis);
        format!("{:016x}{:08x}", self.clock, random & 0xffff_ffff)
    }

    /// The entry with this id.
    pub fn get(&self, id: &str) -> Option<&AuditEntry> {
        self.by_class.values().find_map(|entries| entries.get(id)).map(|(_, entry)| entry)
    }

    fn all(&self) -> impl Iterator<Item = &(u64, AuditEntry)> {
        self.by_class.values().flat_map(BTreeMap::values)
    }

    /// Whether this version of an entry would be news.
    pub fn lacks(&self, id: &str, has_result: bool) -> bool {
        self.get(id).is_none_or(|known| has_result && !is_final(known))
    }

    /// Adds an entry or its result. Invalid and known entries are ignored.
    pub fn merge(&mut self, entry: AuditEntry) {
        let Some(clock) = clock_of(&entry).filter(|_| self.lacks(&entry.id, is_final(&entry))) else { return };
        self.clock = self.clock.max(clock);
        for entries in self.by_class.values_mut() {
            entries.remove(&entry.id);
        }
        let (revision, class) = (self.revision + 1, Class::of(&entry));
        let entries = self.by_class.entry(class).or_default();
        entries.insert(entry.id.clone(), (revision, entry));
        let dropped = if entries.len() > class.limit() { entries.pop_first() } else { None };
        // An entry that is too old to be kept is no change.
        if dropped.is_none_or(|(_, (added, _))| added != revision) {
            self.revision = revision;
        }
    }

    /// Whether an operator may make another change. It needs more free space in the class than its protected entries use, so it
    /// displaces no protected entry, and always leaves space for the other operators.
    #[must_use]
    pub fn admits_operator(&self, actor: &str, now_millis: u64) -> bool {
        let changes = self.by_class.get(&Class::OperatorChange).into_iter().flat_map(BTreeMap::values);
        // An entry that a wrong clock dated far ahead must not count forever.
        let protected = changes.filter(|(_, entry)| entry.at_millis.abs_diff(now_millis) < PROTECTED_HOURS * 3_600_000);
        let (all, own) =
            protected.fold((0, 0), |(all, own), (_, entry)| (all + 1, own + usize::from(entry.actor == actor)));
        own < Class::OperatorChange.limit().saturating_sub(all)
    }

    /// The entries that were added after `revision`.
    pub fn since(&self, revision: u64) -> Vec<AuditEntry> {
        self.all().filter(|(added, _)| *added > revision).map(|(_, entry)| entry.clone()).collect()
    }

    /// The versions of all entries.
    pub fn versions(&self) -> Vec<Version> {
        self.all().map(|(_, entry)| (entry.id.clone(), is_final(entry))).collect()
    }

    /// A checksum of [`Entries::versions`].
    pub fn digest(&self) -> u64 {
        let of = |entry: &AuditEntry| u64::from(crc32c(entry.id.as_bytes()).0) << u32::from(is_final(entry));
        self.all().map(|(_, entry)| of(entry)).sum()
    }

    /// The ids of the entries that a peer with these versions lacks, and of those that only it has.
    pub fn difference(&self, theirs: Vec<Version>) -> (Vec<String>, Vec<String>) {
        let theirs: BTreeMap<String, bool> = theirs.into_iter().collect();
        let they_lack = |entry: &&AuditEntry| theirs.get(&entry.id).is_none_or(|done| !done && is_final(entry));
        let send = self.all().map(|(_, entry)| entry).filter(they_lack).map(|entry| entry.id.clone()).collect();
        (send, theirs.into_iter().filter(|(id, done)| self.lacks(id, *done)).map(|(id, _)| id).collect())
    }

    /// The newest entries that match.
    pub fn page(&self, query: &AuditQuery) -> AuditPage {
        let mut found: Vec<_> = self.all().map(|(_, entry)| entry).filter(|entry| matches(query, entry)).collect();
        found.sort_by(|a, b| b.id.cmp(&a.id));
        let size = page_size(query.limit);
        let next = (found.len() > size).then(|| found[size - 1].id.clone());
        AuditPage {
            summaries: BTreeMap::new(),
            entries: found.into_iter().take(size).cloned().collect(),
            next,
            warnings: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(entries: &mut Entries, at_millis: u64, result: AuditResult) -> AuditEntry {
        add_as(entries, "token deploy", None, at_millis, result)
    }

    fn add_as(
        entries: &mut Entries,
        actor: &str,
        role: Option<Role>,
        at_millis: u64,
        result: AuditResult,
    ) -> AuditEntry {
        let entry = AuditEntry {
            id: entries.next_id(at_millis, at_millis),
            at_millis,
            node: "n1".into(),
            via: "https".into(),
            actor: actor.into(),
            role,
            address: None,
            request: format!("DELETE /v1/volumes/vm{at_millis}"),
            parameters: String::new(),
            volume_id: None,
            result,
            error: None,
        };
        entries.merge(entry.clone());
        entry
    }

    #[test]
    fn refused_and_failed_requests_displace_only_their_own_kind() {
        let mut entries = Entries::default();
        let kept = [add(&mut entries, 1, AuditResult::Ok), add(&mut entries, 2, AuditResult::Unknown)];
        let first = add(&mut entries, 3, AuditResult::Denied);
        for at in 4..12_000 {
            add(&mut entries, at, AuditResult::ALL[2 + at as usize % 3]);
        }
        assert_eq!(entries.versions().len(), 3002);
        assert!(kept.iter().all(|entry| entries.get(&entry.id) == Some(entry)));
        let revision = entries.revision();
        entries.merge(first);
        assert_eq!(entries.revision(), revision, "a dropped entry would be exchanged forever");
    }

    #[test]
    fn no_role_displaces_the_entries_of_another() {
        let roles = [Role::Viewer, Role::Operator, Role::Admin].map(Some);
        for (busy, result, count) in
            [(1, AuditResult::Ok, 30_001), (2, AuditResult::Ok, 10_001), (0, AuditResult::Denied, 1001)]
        {
            let mut entries = Entries::default();
            let first = roles.map(|role| add_as(&mut entries, "token a", role, 1, result));
            for _ in 0..count {
                add_as(&mut entries, "token b", roles[busy], 2, result);
            }
            assert_eq!(first.map(|entry| entries.get(&entry.id).is_some()), [0, 1, 2].map(|role| role != busy));
        }
    }

    #[test]
    fn a_busy_operator_is_refused_before_it_displaces_a_recent_change_or_blocks_another_operator() {
        let (mut entries, operator, day) = (Entries::default(), Some(Role::Operator), 86_400_000);
        let first = add_as(&mut entries, "token a", operator, day, AuditResult::Ok);
        // A client that disconnects leaves no result.
        let results = [AuditResult::Ok, AuditResult::Unknown].into_iter().cycle();
        for result in results.take(14_998) {
            add_as(&mut entries, "token a", operator, day, result);
        }
        for _ in 0..2000 {
            add_as(&mut entries, "token a", operator, day, AuditResult::Failed);
        }
        for request in ["POST /v1/volumes/a/attach", "POST /v1/volumes/a/release (part 1 of 2)"] {
            let id = entries.next_id(day, 0);
            entries.merge(AuditEntry { id, request: request.into(), ..first.clone() });
        }
        assert!(!["DELETE /v1/volumes/attach", "POST /v1/volumes/attach/quota"].into_iter().any(is_handover));
        assert!(entries.admits_operator("token a", day), "failed requests and handovers do not count");
        add_as(&mut entries, "token a", operator, day, AuditResult::Ok);
        assert!(!entries.admits_operator("token a", 2 * day - 1) && entries.admits_operator("token b", day));
        assert_eq!(entries.get(&first.id), Some(&first));
        assert!(entries.admits_operator("token a", 2 * day), "the entries are old");
        assert!(entries.admits_operator("token a", 0), "the entries have a wrong date");
    }

    #[test]
    fn a_result_replaces_an_entry_whose_role_an_older_host_has_dropped() {
        let mut entries = Entries::default();
        let begun = add(&mut entries, 1, AuditResult::Unknown);
        entries.merge(AuditEntry { role: Some(Role::Operator), result: AuditResult::Ok, ..begun.clone() });
        assert_eq!(entries.versions(), [(begun.id, true)]);
    }

    #[test]
    fn two_hosts_agree_after_one_exchange_and_keep_the_results() {
        let (mut a, mut b) = (Entries::default(), Entries::default());
        let started = add(&mut a, 5000, AuditResult::Unknown);
        b.merge(AuditEntry { result: AuditResult::Ok, ..started.clone() });
        assert_ne!(a.digest(), b.digest());
        add(&mut a, 5001, AuditResult::Failed);
        let slow_clock = add(&mut b, 7, AuditResult::Ok);
        assert!(slow_clock.id > started.id);
        let (send, fetch) = a.difference(b.versions());
        assert_eq!((send.len(), fetch.len()), (1, 2));
        send.iter().for_each(|id| b.merge(a.get(id).expect("offered").clone()));
        fetch.iter().for_each(|id| a.merge(b.get(id).expect("offered").clone()));
        a.merge(started.clone());
        assert_eq!((a.digest(), a.versions()), (b.digest(), b.versions()));
        assert_eq!(a.get(&started.id).map(|entry| entry.result), Some(AuditResult::Ok));
    }

    #[test]
    fn pages_return_each_matching_entry_once() {
        let mut entries = Entries::default();
        for at in 0..30 {
            add(&mut entries, at, AuditResult::ALL[at as usize % 5]);
        }
        let (actor, search) = (Some("deploy".to_owned()), Some("vm1".to_owned()));
        let mut query = AuditQuery { limit: Some(3), since_millis: Some(11), actor, search, ..AuditQuery::default() };
        let mut pages = Vec::new();
        while pages.is_empty() || query.before.is_some() {
            let page = entries.page(&query);
            pages.push(page.entries.iter().map(|entry| entry.at_millis).collect::<Vec<_>>());
            query.before = page.next;
        }
        assert_eq!(pages, [[19, 18, 17], [16, 15, 14], [13, 12, 11]]);
    }
}
