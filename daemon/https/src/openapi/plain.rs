//! Rewrites the schemas of Rust types in the forms and the words that generators and readers of other languages expect.

use schemars::Schema;
use serde_json::{Value, json};

pub(super) fn rewrite(schema: &mut Schema) {
    let Some(fields) = schema.as_object_mut() else { return };
    let mut description = fields.get("description").and_then(Value::as_str).unwrap_or_default().to_owned();
    let constants = fields.get("oneOf").and_then(Value::as_array);
    if let Some(constants) = constants.filter(|all| all.iter().all(|one| one["const"].is_string())).cloned() {
        for one in &constants {
            let [name, meaning] = ["const", "description"].map(|field| one[field].as_str().unwrap_or_default());
            description += &format!("\n- `{name}`: {meaning}");
        }
        fields.remove("oneOf");
        fields.insert("type".into(), "string".into());
        fields.insert("enum".into(), constants.iter().map(|one| one["const"].clone()).collect());
    }
    // OpenAPI has no unsigned formats.
    if let Some(bits) = fields.get("format").and_then(Value::as_str).and_then(|format| format.strip_prefix("uint")) {
        let maximum = (bits == "32").then_some(u32::MAX).filter(|_| !fields.contains_key("maximum"));
        fields.extend(maximum.map(|maximum| ("maximum".to_owned(), json!(maximum))));
        fields.insert("format".into(), "int64".into());
    }
    // Generators support only scalar defaults.
    if fields.get("default").is_some_and(|value| value.is_object() || value.is_array() || value.is_null()) {
        fields.remove("default");
    }
    if !description.is_empty() {
        fields.insert("description".into(), words(&description).into());
    }
}

fn words(text: &str) -> String {
    [("`None`", "null"), ("[`", "`"), ("`]", "`"), ("crate::", ""), ("Self::", ""), ("::", ".")]
        .into_iter()
        .fold(text.to_owned(), |text, (rust, plain)| text.replace(rust, plain))
}
