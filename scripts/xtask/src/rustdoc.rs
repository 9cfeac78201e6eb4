//! Merges the rustdoc JSON of several crates into that of one crate, which has a module for each of them.
//!
//! cargo-semver-checks does not follow a re-export into another crate. It would report an item that has moved as missing, and
//! would not compare its methods. It also ignores hidden items. That is right for the internal items of a release, but aliases for
//! earlier releases are hidden too, and must stay.

use serde_json::{Map, Value, json};
use std::collections::HashMap;
use std::fs;

/// The ID of the merged crate's root module.
const ROOT: u64 = 0;

pub fn read(file: &str) -> Result<Value, String> {
    let bytes = fs::read(file).map_err(|error| format!("read {file}: {error}"))?;
    serde_json::from_slice(&bytes).map_err(|error| format!("parse {file}: {error}"))
}

/// Prints the merged form of these files. With `reveals`, a hidden item has the field `hidden` in place of its attribute.
pub fn print_merged(files: &[&str], reveals: bool) -> Result<(), String> {
    let crates = files.iter().map(|file| read(file)).collect::<Result<Vec<Value>, String>>()?;
    println!("{}", merge(&crates, reveals).ok_or("these are not the JSON files of rustdoc")?);
    Ok(())
}

/// Gives each distinct key a number, from 1.
#[derive(Default)]
struct Numbers(HashMap<String, u64>);

impl Numbers {
    fn of(&mut self, key: String) -> u64 {
        let next = self.0.len() as u64 + 1;
        *self.0.entry(key).or_insert(next)
    }
}

/// Replaces every number in `value`.
fn renumber(value: &mut Value, new: &mut impl FnMut(&str) -> u64) {
    match value {
        Value::Number(id) => *id = new(&id.to_string()).into(),
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, new)),
        Value::Object(values) => values.values_mut().for_each(|value| renumber(value, new)),
        _ => {}
    }
}

fn name_of(krate: &Value) -> Option<&Value> {
    krate["index"][krate["root"].to_string()].get("name")
}

fn merge(crates: &[Value], reveals: bool) -> Option<Value> {
    let own_names = crates.iter().map(name_of).collect::<Option<Vec<_>>>()?;
    let (mut ids, mut crate_ids) = (Numbers::default(), Numbers::default());
    let (mut index, mut paths, mut external_crates) = (Map::new(), Map::new(), Map::new());
    let mut modules = Vec::new();
    for (krate, name) in crates.iter().zip(&own_names) {
        // IDs are local to a file. Across files, an item is identified by the path of its definition.
        let mut new_id = |id: &str| match krate["paths"].get(id) {
            Some(summary) => ids.of(format!("{} {}", summary["kind"], summary["path"])),
            None => ids.of(format!("{name} {id}")),
        };
        let mut new_crate_id = |id: &Value| match krate["external_crates"].get(id.to_string()) {
            Some(external) if !own_names.contains(&&external["name"]) => {
                let id = crate_ids.of(external["name"].to_string());
                external_crates.insert(id.to_string(), external.clone());
                id
            }
            _ => 0,
        };
        for (id, summary) in krate["paths"].as_object()? {
            let mut summary = summary.clone();
            summary["crate_id"] = new_crate_id(&summary["crate_id"]).into();
            paths.insert(new_id(id).to_string(), summary);
        }
        for item in krate["index"].as_object()?.values() {
            let (mut item, is_own) = (item.clone(), item["crate_id"] == 0);
            item["crate_id"] = new_crate_id(&item["crate_id"]).into();
            // A file has partial copies of other crates' items. Those of a merged crate come from its own file.
            if !is_own && item["crate_id"] == 0 {
                continue;
            }
            // All numbers in these fields are IDs.
            for field in ["id", "inner", "links", "visibility"] {
                renumber(item.get_mut(field)?, &mut new_id);
            }
            let is_hiding = |attribute: &Value| attribute["other"] == "#[doc(hidden)]";
            item["hidden"] = item["attrs"].as_array()?.iter().any(is_hiding).into();
            item["attrs"].as_array_mut()?.retain(|attribute| !(reveals && is_hiding(attribute)));
            if let Some(is_crate) = item.pointer_mut("/inner/module/is_crate") {
                *is_crate = false.into();
            }
            index.insert(item["id"].to_string(), item);
        }
        modules.push(new_id(&krate["root"].to_string()));
    }

    let first = crates.first()?;
    let mut root = index.get(&modules.first()?.to_string())?.clone();
    (root["id"], root["name"]) = (ROOT.into(), "workspace".into());
    root["inner"]["module"] = json!({ "is_crate": true, "is_stripped": false, "items": modules });
    index.insert(ROOT.to_string(), root);
    paths.insert(ROOT.to_string(), json!({ "crate_id": 0, "kind": "module", "path": ["workspace"] }));
    let mut merged = first.clone();
    (merged["root"], merged["index"], merged["paths"]) = (ROOT.into(), index.into(), paths.into());
    merged["external_crates"] = external_crates.into();
    Some(merged)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A crate with one item, whose ID is 2.
    fn krate(name: &str, inner: &Value, paths: &Value) -> Value {
        let item = |id: u64, name: &str, inner: &Value| {
            let attrs = [json!({ "other": "#[doc(hidden)]" })];
            json!({ "id": id, "crate_id": 0, "name": name, "inner": inner, "attrs": attrs, "links": {}, "visibility": "public" })
        };
        let root = item(1, name, &json!({ "module": { "is_crate": true, "items": [2] } }));
        let index = json!({ "1": root, "2": item(2, "f", inner) });
        json!({ "root": 1, "index": index, "paths": paths, "external_crates": { "7": { "name": "low" } } })
    }

    #[test]
    fn a_hidden_reexport_leads_to_the_item_of_the_other_crate() {
        let f = |crate_id: u64| json!({ "crate_id": crate_id, "kind": "function", "path": ["low", "f"] });
        let high = krate("high", &json!({ "use": { "id": 3 } }), &json!({ "3": f(7) }));
        let low = krate("low", &json!({ "function": {} }), &json!({ "2": f(0) }));
        let merged = merge(&[high, low], true).expect("merged");
        let item = |id: &Value| &merged["index"][id.to_string()];
        let first_in = |module: &Value| item(&module["inner"]["module"]["items"][0]);
        let alias = first_in(first_in(item(&merged["root"])));
        assert_eq!(alias["attrs"], json!([]));
        let target = item(&alias["inner"]["use"]["id"]);
        assert!(target["inner"]["function"].is_object() && target["crate_id"] == 0, "{merged}");
    }
}
