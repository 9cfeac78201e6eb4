//! Keeps secrets and control characters out of the audit log. Pure.

use serde_json::Value;

/// What replaces a value that is not recorded.
pub const WITHHELD: &str = "(withheld)";

/// The fields whose text is recorded, besides options. A new field is withheld until it is listed.
const PUBLIC_FIELDS: &str = "ack address client clients default failure_domain id interface kind name network \
                             node nodes on_full operation path place policy pool replaces role scheme snapshot source to \
                             unprotected_writes user volume volumes";
/// How join tokens and API tokens begin. Users may paste them where a name belongs.
const TOKEN_PREFIXES: [&str; 2] = ["xsan1-", xsan_api::API_TOKEN_PREFIX];
/// A token has at least this many characters.
const TOKEN_BYTES_MIN: usize = 40;
/// The fields of a shorter request stay in alphabetical order.
const SORTED_BYTES_MAX: usize = 512;

fn is_public(field: &str) -> bool {
    PUBLIC_FIELDS.split(' ').any(|public| public == field) || is_option(field)
}

fn is_option(field: &str) -> bool {
    raft_meta::options::TABLE.iter().any(|option| option.name == field)
}

/// Whether `text` contains a token, or a URL that may have credentials.
#[must_use]
pub fn has_secret(text: &str) -> bool {
    let is_token = |word: &str| {
        TOKEN_PREFIXES.iter().any(|prefix| word.find(prefix).is_some_and(|at| word.len() - at >= TOKEN_BYTES_MIN))
    };
    text.split(|c| !is_word(c)).any(is_token) || text.split_once("://").is_some_and(|(_, url)| url.contains(['@', '?']))
}

/// The characters of tokens. An API token includes its name.
fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

/// A JSON body without its secrets, and whether anything was withheld.
#[must_use]
pub fn parameters(body: &[u8]) -> (String, bool) {
    match serde_json::from_slice(body) {
        Ok(Value::Object(fields)) => {
            let mut value = Value::Object(fields);
            let is_reduced = reduce(&mut value, false);
            (text_of(&value), is_reduced)
        }
        _ if body.is_empty() => (String::new(), false),
        _ => (WITHHELD.to_owned(), true),
    }
}

/// The log cuts long text and the API ignores unknown fields, so in a long request the listed fields come first.
fn text_of(value: &Value) -> String {
    let text = value.to_string();
    match value.as_object() {
        Some(fields) if fields.is_empty() => String::new(),
        Some(fields) if text.len() > SORTED_BYTES_MAX => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(name, _)| (!is_public(name), name.len()));
            let fields: Vec<_> =
                fields.iter().map(|(name, value)| format!("{}:{value}", Value::from(name.as_str()))).collect();
            format!("{{{}}}", fields.join(","))
        }
        _ => text,
    }
}

/// Returns whether it withheld anything. Arrays count as text, because they can hold bytes.
fn reduce(value: &mut Value, is_listed: bool) -> bool {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
        Value::String(text) if is_listed && !has_secret(text) => false,
        Value::Array(items) if is_listed => {
            items.iter_mut().map(|item| reduce(item, true)).filter(|is| *is).count() > 0
        }
        Value::Object(fields) => {
            // Null resets an option. In other requests it is the same as an omitted field.
            if !fields.keys().all(|name| is_option(name)) {
                fields.retain(|_, value| !value.is_null());
            }
            // The token of an import is a number.
            if let Some(token) = fields.get_mut("token") {
                *token = WITHHELD.into();
            }
            fields.iter_mut().map(|(name, value)| reduce(value, is_public(name))).filter(|is| *is).count() > 0
        }
        Value::String(_) | Value::Array(_) => {
            *value = WITHHELD.into();
            true
        }
    }
}

/// One line of at most `bytes_max` bytes and an ellipsis, without tokens and control characters.
#[must_use]
pub fn clean(text: &str, bytes_max: usize) -> String {
    let mut cleaned = String::new();
    for part in text.split_inclusive(|c| !is_word(c)) {
        let (word, separator) = part.split_at(part.trim_end_matches(|c| !is_word(c)).len());
        for c in (if has_secret(word) { WITHHELD } else { word }).chars().chain(separator.chars()) {
            if cleaned.len() + c.len_utf8() > bytes_max {
                return cleaned + "…";
            }
            cleaned.push(if c.is_control() { ' ' } else { c });
        }
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_listed_fields_without_secrets_are_recorded() {
        let token = format!("xsan1-{}", "7".repeat(64));
        let recorded = |body: Value| parameters(body.to_string().as_bytes());
        let plain = json!({"name": "vm1", "on-full": "wait", "size": 4096, "volumes": ["a", "b"]});
        assert_eq!(recorded(plain.clone()), (plain.to_string(), false));
        assert_eq!(recorded(json!({})), (String::new(), false));
        for secret in [
            json!({"passphrase": "777"}),
            json!({"key": [7, 7, 7]}),
            json!({"incomplete": {"token": 777}}),
            json!({"name": {"nested": "777"}}),
            json!({"volumes": ["a", token]}),
            json!({"place": "s3://id:777@bucket/prefix"}),
            json!("777"),
        ] {
            let (text, is_reduced) = recorded(secret);
            assert!(is_reduced && text.contains(WITHHELD) && !text.contains('7'), "{text}");
        }
    }

    #[test]
    fn padding_does_not_displace_the_parameters() {
        let body = json!({"a".repeat(2000): 0, "name": "vm1", "now": true});
        assert!(parameters(body.to_string().as_bytes()).0.starts_with(r#"{"name":"vm1","now":true,"#));
    }

    #[test]
    fn text_is_one_bounded_line_without_tokens() {
        let path = format!("DELETE /v1/tokens/xsanapi1-ci.prod-{}/x", "7".repeat(64));
        assert_eq!(clean(&path, 256), "DELETE /v1/tokens/(withheld)/x");
        assert_eq!(clean("a\n\u{1b}[2Jb", 256), "a  [2Jb");
        assert_eq!(clean("ééé", 5), "éé…");
    }
}
