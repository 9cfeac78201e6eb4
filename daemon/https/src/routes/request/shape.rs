//! Compares the objects and arrays of a request with its schema, which has no references. Pure.
//!
//! Serde checks all other values. It would skip unknown fields, and accept an array for a struct and an object for a name.
//! `serde_ignored` does not see the fields of flattened structs and tagged enums.

use serde_json::Value;

/// `path` names `value` in messages; it is empty for the entire body.
pub(super) fn check(schema: &Value, value: &Value, path: &str) -> Result<(), String> {
    let kind = match value {
        Value::Object(_) => "object",
        Value::Array(_) => "array",
        _ => return Ok(()),
    };
    let forms: Vec<&Value> = forms(schema).into_iter().filter(|form| admits(form, kind)).collect();
    let is_selected = |form: &&&Value| tag(form).is_none_or(|(name, wanted)| value[name] == *wanted);
    let Some(&form) = forms.iter().find(is_selected) else {
        let tags: Vec<_> = forms.iter().copied().filter_map(tag).collect();
        let values: Vec<String> = tags.iter().map(|(_, value)| value.to_string()).collect();
        return Err(match tags.first() {
            Some((name, _)) => format!("field `{}` must be one of {}", join(path, name), values.join(", ")),
            None => format!("field `{path:.80}` must not be an {kind}"),
        });
    };
    for item in value.as_array().into_iter().flatten() {
        check(&form["items"], item, path)?;
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let path = join(path, name);
        match form["properties"].get(name).or(form.get("additionalProperties").filter(|others| **others != false)) {
            Some(schema) => check(schema, field, &path)?,
            None if form.get("type").is_none() => {}
            None => return Err(unknown("field", &path, form)),
        }
    }
    Ok(())
}

/// The message for a name that is not among the properties of `schema`.
pub(super) fn unknown(what: &str, name: &str, schema: &Value) -> String {
    let known = schema["properties"].as_object().into_iter().flatten();
    let known: Vec<String> = known.map(|(name, _)| format!("`{name}`")).collect();
    match known.is_empty() {
        true => format!("unknown {what} `{name:.80}`: this request takes none"),
        false => format!("unknown {what} `{name:.80}`: expected one of {}", known.join(", ")),
    }
}

/// The alternatives of an enum or an option; otherwise the schema itself.
fn forms(schema: &Value) -> Vec<&Value> {
    match schema["oneOf"].as_array().or(schema["anyOf"].as_array()) {
        Some(alternatives) => alternatives.iter().flat_map(forms).collect(),
        None => vec![schema],
    }
}

fn admits(form: &Value, kind: &str) -> bool {
    match &form["type"] {
        Value::Array(kinds) => kinds.iter().any(|other| other == kind),
        Value::String(other) => other == kind,
        _ => form.get("enum").is_none() && form.get("const").is_none(),
    }
}

/// The field and the value that select this variant of an enum.
fn tag(form: &Value) -> Option<(&str, &Value)> {
    form["properties"].as_object()?.iter().find_map(|(name, schema)| Some((name.as_str(), schema.get("const")?)))
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}
