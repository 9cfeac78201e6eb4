//! Explains in the terms of the schema why a request could not be decoded. Serde's own messages name Rust types. Pure.

use super::shape::{admits, forms, join, tag};
use serde_json::Value;

/// The first field that is missing or has a wrong value. `what` is the noun for a field, and `path` names `value`.
pub(super) fn mismatch(what: &str, schema: &Value, value: &Value, path: &str) -> Option<String> {
    let forms = forms(schema);
    let Some(form) = forms.iter().find(|form| fits(form, value)) else {
        let mut expected: Vec<String> = forms.into_iter().flat_map(expectations).collect();
        expected.dedup();
        return Some(format!("{what} `{path:.80}` must be {}", expected.join(" or ")));
    };
    if let Value::Array(items) = value {
        let mut items = items.iter().enumerate();
        return items.find_map(|(index, item)| mismatch(what, &form["items"], item, &format!("{path}[{index}]")));
    }
    let fields = value.as_object()?;
    let mut required = form["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some(name) = required.find(|name| !fields.contains_key(*name)) {
        return Some(format!("missing {what} `{:.80}`", join(path, name)));
    }
    fields.iter().find_map(|(name, field)| {
        mismatch(what, form["properties"].get(name).unwrap_or(&form["additionalProperties"]), field, &join(path, name))
    })
}

/// The parameters of a query as an object, each with the type that the schema wants if it can have it.
pub(super) fn of_query(schema: &Value, pairs: Vec<(String, String)>) -> Value {
    let typed = |(name, text): (String, String)| {
        let is_text = forms(&schema["properties"][&name]).iter().any(|form| admits(form, "string"));
        let parsed = text.parse().ok().filter(|it: &Value| !is_text && (it.is_number() || it.is_boolean()));
        (name, parsed.unwrap_or(Value::String(text)))
    };
    pairs.into_iter().map(typed).collect()
}

fn constants(form: &Value) -> Option<&[Value]> {
    form.get("const").map(std::slice::from_ref).or(form["enum"].as_array().map(Vec::as_slice))
}

fn range(form: &Value) -> (i128, i128) {
    let bound = |name: &str| form[name].as_number()?.as_i128();
    let most = match form["format"].as_str() {
        Some("uint32") => u32::MAX.into(),
        Some("int64") => i64::MAX.into(),
        _ => u64::MAX.into(),
    };
    (bound("minimum").unwrap_or(i64::MIN.into()), bound("maximum").unwrap_or(most))
}

/// It does not examine the fields or items of `value`.
fn fits(form: &Value, value: &Value) -> bool {
    if let Some(constants) = constants(form) {
        return constants.contains(value);
    }
    match value {
        Value::Null => admits(form, "null"),
        Value::Bool(_) => admits(form, "boolean"),
        Value::String(_) => admits(form, "string"),
        Value::Array(_) => admits(form, "array"),
        Value::Object(_) => admits(form, "object") && tag(form).is_none_or(|(name, wanted)| value[name] == *wanted),
        Value::Number(number) => {
            let (least, most) = range(form);
            admits(form, "number")
                || admits(form, "integer") && number.as_i128().is_some_and(|it| (least..=most).contains(&it))
        }
    }
}

fn expectations(form: &Value) -> Vec<String> {
    if let Some(constants) = constants(form) {
        return constants.iter().filter(|it| !it.is_null()).map(Value::to_string).collect();
    }
    let (least, most) = range(form);
    let integer = format!("an integer from {least} to {most}");
    let object =
        tag(form).map_or_else(|| "an object".to_owned(), |(name, _)| format!("an object with the field `{name}`"));
    let kinds = [
        ("boolean", "true or false"),
        ("string", "a string"),
        ("integer", &integer),
        ("number", "a number"),
        ("array", "an array"),
        ("object", &object),
    ];
    kinds.into_iter().filter(|(kind, _)| admits(form, kind)).map(|(_, text)| text.to_owned()).collect()
}
