//! Pages of lists. A list is an array in the order of a key, and the key of a page's last item selects the next page.

use raft_meta::{Name, SharedMap};
use std::ops::Bound::{Included, Unbounded};
use xsan_api::{Caller, ID_PREFIX, PAGE_MAX};
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

/// The part of a list that a request selects.
#[derive(Clone)]
pub(crate) struct Page {
    pub limit: usize,
    pub after: String,
    pub prefix: String,
}

impl Page {
    /// That of the query of a list. It also checks the filters.
    pub fn selected_by(query: &impl serde::Serialize) -> Result<Self, ClusterError> {
        let mut fields = serde_json::to_value(query).unwrap_or_default();
        let limit = fields["limit"].as_u64().map(|limit| limit as usize);
        let [after, prefix] = ["after", "prefix"].map(|name| fields[name].take().as_str().map(str::to_owned));
        fields.as_object().into_iter().flatten().try_for_each(|(name, value)| check_filter(name, value))?;
        check_limit(limit)?;
        let (after, prefix) = (after.unwrap_or_default(), prefix.unwrap_or_default());
        Ok(Self { limit: limit.unwrap_or(usize::MAX), after, prefix })
    }

    /// Whether the request asks for pages. Older lists keep their own order otherwise.
    pub fn is_paged(&self) -> bool {
        self.limit < usize::MAX || !self.after.is_empty()
    }

    pub fn contains(&self, key: &str) -> bool {
        key > self.after.as_str() && key.starts_with(&self.prefix)
    }

    /// The page of a list whose length does not depend on the number of volumes.
    pub fn of<T>(&self, items: impl IntoIterator<Item = T>, key: impl Fn(&T) -> &String) -> Vec<T> {
        let mut items: Vec<T> = items.into_iter().filter(|item| self.contains(key(item))).collect();
        items.sort_by(|one, other| key(one).cmp(key(other)));
        items.truncate(self.limit);
        items
    }

    /// The volumes with the prefix that the caller may see, from `after` on and including it. It visits no others.
    pub fn volumes<'a>(
        &'a self,
        names: &'a SharedMap<Name, VolumeId>,
        caller: &'a Caller,
    ) -> impl Iterator<Item = (&'a str, VolumeId)> {
        let own = caller.tenant.as_ref().map(|tenant| format!("{tenant}_")).unwrap_or_default();
        let first = own.max(self.after.clone()).max(self.prefix.clone());
        let range = names.range((first.parse::<Name>().map_or(Unbounded, Included), Unbounded));
        range
            .map(|(name, id)| (name.as_str(), *id))
            .skip_while(move |(name, _)| *name < first.as_str())
            .take_while(|(name, _)| name.starts_with(&self.prefix) && caller.sees(name))
    }
}

pub(crate) fn check_limit(limit: Option<usize>) -> Result<(), ClusterError> {
    let is_valid = limit.is_none_or(|limit| (1..=PAGE_MAX).contains(&limit));
    is_valid.ok_or_else(|| ClusterError::Invalid(format!("the limit must be from 1 to {PAGE_MAX}")))
}

/// Refuses a filter that could never match, because an empty list would suggest that the objects are gone.
fn check_filter(name: &str, value: &serde_json::Value) -> Result<(), ClusterError> {
    let Some(text) = value.as_str() else { return Ok(()) };
    let mut keys = text.split(',').map(|term| term.split_once('=').map_or(term, |(key, _)| key));
    if name == "label" && !keys.all(|key| key.bytes().all(xsan_cluster::labels::is_label_byte)) {
        return Err(ClusterError::Invalid("`label` must be a list of KEY or KEY=VALUE, separated by commas".into()));
    }
    refuse_id(name, text)
}

pub(crate) fn refuse_id(field: &str, text: &str) -> Result<(), ClusterError> {
    match text.starts_with(ID_PREFIX) {
        true => Err(ClusterError::Invalid(format!("`{field}` takes a name, not `{ID_PREFIX}` and an ID"))),
        false => Ok(()),
    }
}

/// Whether a value passes an optional filter.
pub(crate) fn passes(filter: Option<&String>, value: Option<&str>) -> bool {
    filter.is_none_or(|wanted| Some(wanted.as_str()) == value)
}
