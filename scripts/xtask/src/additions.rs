//! Finds the Rust items that have become public since a release without being meant for other programs (docs/reference/releases.md).

use crate::rustdoc;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The paths of the new items that are meant for other programs. A path includes all below it.
const LISTED: &str = include_str!("../../public-items");

/// Compares two files of `merge-rustdoc`.
pub fn check(release: &str, current: &str) -> Result<(), String> {
    let found = additions(&rustdoc::read(release)?, &rustdoc::read(current)?, LISTED);
    found.iter().for_each(|finding| println!("{finding}"));
    match found.len() {
        0 => Ok(()),
        count => Err(format!(
            "{count} new public items; make each `pub(crate)` or `#[doc(hidden)]`, or list it in scripts/public-items"
        )),
    }
}

/// One way in which a program can name an item.
struct Reachable<'a> {
    item: &'a Value,
    /// It, or something on its path, is hidden.
    is_hidden: bool,
}

/// All items by their paths. Fields, variants and implementations of traits belong to their type.
fn reachable(merged: &Value) -> BTreeMap<String, Reachable<'_>> {
    let mut found = BTreeMap::new();
    add_members(merged, &merged["index"][merged["root"].to_string()], "", false, &mut found);
    found
}

fn add_members<'a>(
    merged: &'a Value,
    parent: &'a Value,
    path: &str,
    is_hidden: bool,
    found: &mut BTreeMap<String, Reachable<'a>>,
) {
    let items = |ids: &'a Value| ids.as_array().into_iter().flatten().map(|id| &merged["index"][id.to_string()]);
    let inner = &parent["inner"];
    let blocks = ["struct", "enum"].into_iter().flat_map(|kind| items(&inner[kind]["impls"]));
    let inherent = blocks.filter(|block| block["inner"]["impl"]["trait"].is_null());
    let methods = inherent.flat_map(|block| items(&block["inner"]["impl"]["items"]).map(move |member| (block, member)));
    let own = |kind: &str| items(&inner[kind]["items"]).map(move |member| (parent, member));
    let public = own("module").chain(methods).filter(|(_, member)| member["visibility"] == "public");
    for (holder, member) in public.chain(own("trait")) {
        let import = &member["inner"]["use"];
        let (item, name) = match import.is_null() {
            true => (member, &member["name"]),
            false => (&merged["index"][import["id"].to_string()], &import["name"]),
        };
        let is_hidden = is_hidden || [holder, member, item].iter().any(|it| it["hidden"] == true);
        if import["is_glob"] == true {
            add_members(merged, item, path, is_hidden, found);
        } else if let Some(name) = name.as_str().filter(|_| item["crate_id"] == 0) {
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}::{name}") };
            add_members(merged, item, &path, is_hidden, found);
            found.insert(path, Reachable { item, is_hidden });
        }
    }
}

/// The place and the path of each new item, without those below it. A new path to a released item is none.
fn additions(release: &Value, current: &Value, listed: &str) -> BTreeSet<String> {
    let (before, now) = (reachable(release), reachable(current));
    let is_listed = |path: &str| listed.lines().any(|line| path == line || path.starts_with(&format!("{line}::")));
    let allowed = now.iter().filter(|(path, _)| before.contains_key(*path) || is_listed(path));
    let allowed: BTreeSet<_> = allowed.map(|(_, it)| it.item["id"].as_u64()).collect();
    let is_new =
        |path: &str| now.get(path).is_some_and(|it| !it.is_hidden && !allowed.contains(&it.item["id"].as_u64()));
    let is_topmost = |path: &str| path.rsplit_once("::").is_none_or(|(parent, _)| !is_new(parent));
    let describe = |(path, it): (&String, &Reachable<'_>)| {
        let span = &it.item["span"];
        format!("{}:{}: {path}", span["filename"].as_str().unwrap_or_default(), span["begin"][0])
    };
    now.iter().filter(|(path, _)| is_new(path) && is_topmost(path)).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The crate `a` with a type `T`, which has these methods.
    fn workspace(methods: &[(&str, &str, bool)]) -> Value {
        let item = |id: usize, name: &str, inner: Value| {
            let span = json!({ "filename": "a.rs", "begin": [id, 1] });
            json!({ "id": id, "crate_id": 0, "name": name, "visibility": "public", "span": span, "inner": inner })
        };
        let ids: Vec<usize> = (4..4 + methods.len()).collect();
        let mut index = json!({
            "0": item(0, "workspace", json!({ "module": { "items": [1] } })),
            "1": item(1, "a", json!({ "module": { "items": [2] } })),
            "2": item(2, "T", json!({ "struct": { "impls": [3] } })),
            "3": item(3, "", json!({ "impl": { "trait": null, "items": ids } })),
        });
        for (id, (name, visibility, is_hidden)) in ids.into_iter().zip(methods) {
            let mut method = item(id, name, json!({ "function": {} }));
            (method["visibility"], method["hidden"]) = ((*visibility).into(), (*is_hidden).into());
            index[id.to_string()] = method;
        }
        json!({ "root": 0, "index": index })
    }

    #[test]
    fn a_new_public_item_is_found_unless_it_is_hidden_or_listed() {
        let old = ("old", "public", false);
        let methods = [old, ("new", "public", false), ("own", "crate", false), ("internal", "public", true)];
        let (release, mut current) = (workspace(&[old]), workspace(&methods));
        assert_eq!(Vec::from_iter(additions(&release, &current, "a::T::ne")), ["a.rs:5: a::T::new"]);
        assert!(additions(&release, &current, "a::T").is_empty());
        current["index"]["3"]["hidden"] = true.into();
        assert!(additions(&release, &current, "").is_empty(), "a hidden block hides its methods");
    }
}
