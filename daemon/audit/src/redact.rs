//! Keeps secrets and control characters out of the audit log. Pure.

use serde_json::{Map, Value};

/// What replaces a value that is not recorded.
pub const WITHHELD: &str = "(withheld)";

/// How join tokens, invitations and API tokens begin. Users may paste them where a name belongs.
const TOKEN_PREFIXES: [&str; 3] = ["xsan1-", "xsan-site1-", xsan_api::API_TOKEN_PREFIX];
/// Every token is longer than a name can be, so a caller cannot name an object such that it is withheld.
const TOKEN_BYTES_MIN: usize = 64;
/// The parameters of one entry.
pub(crate) const PIECE_BYTES_MAX: usize = 2048;
/// The entries of one request.
const PIECES_MAX: usize = 16;

fn is_option(field: &str) -> bool {
    raft_meta::options::TABLE.iter().any(|option| option.name == field)
}

/// Whether `text` contains a token, or a URL that may have credentials.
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

/// A JSON body with the parameters of the query in a field `query`, and whether anything was withheld. It keeps the text of options
/// and of the `audited` fields, unless that is a secret.
pub fn parameters(body: &[u8], query: Vec<(String, String)>, audited: &str) -> (String, bool) {
    let mut fields = match serde_json::from_slice(body) {
        Ok(Value::Object(fields)) => fields,
        _ if body.is_empty() => Map::new(),
        _ => return (WITHHELD.to_owned(), true),
    };
    if !query.is_empty() {
        let typed = |(name, text): (String, String)| match text.parse() {
            Ok(flag) => (name, Value::Bool(flag)),
            Err(_) => (name, Value::String(text)),
        };
        fields.insert("query".to_owned(), query.into_iter().map(typed).collect());
    }
    let mut value = Value::Object(fields);
    let is_reduced = reduce(&mut value, false, audited);
    (if value.as_object().is_some_and(Map::is_empty) { String::new() } else { value.to_string() }, is_reduced)
}

/// Splits parameters among entries, after a comma if possible. There is at least one piece. Also returns whether all of the text fits.
pub fn pieces(parameters: &str) -> (Vec<String>, bool) {
    let text = clean(parameters, PIECES_MAX * PIECE_BYTES_MAX);
    let (mut pieces, mut rest) = (Vec::new(), text.as_str());
    loop {
        let limit = rest.floor_char_boundary(PIECE_BYTES_MAX);
        let comma = rest[..limit].rfind(',').filter(|_| limit < rest.len());
        let (piece, more) = rest.split_at(comma.map_or(limit, |at| at + 1));
        pieces.push(piece.to_owned());
        rest = more;
        if rest.is_empty() || pieces.len() == PIECES_MAX {
            return (pieces, rest.is_empty());
        }
    }
}

/// Returns whether it withheld anything. Arrays count as text, because they can hold bytes.
fn reduce(value: &mut Value, is_listed: bool, audited: &str) -> bool {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
        Value::String(text) if is_listed && !has_secret(text) => false,
        Value::Array(items) if is_listed => {
            items.iter_mut().map(|item| reduce(item, true, audited)).filter(|is| *is).count() > 0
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
            let is_listed = |name: &str| audited.split(' ').any(|field| field == name) || is_option(name);
            fields.iter_mut().map(|(name, value)| reduce(value, is_listed(name), audited)).filter(|is| *is).count() > 0
        }
        Value::String(_) | Value::Array(_) => {
            *value = WITHHELD.into();
            true
        }
    }
}

/// One line of at most `bytes_max` bytes and an ellipsis, without tokens and control characters.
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
        let recorded = |body: Value| parameters(body.to_string().as_bytes(), Vec::new(), "name place volumes");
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
    fn no_valid_name_is_withheld() {
        for prefix in TOKEN_PREFIXES {
            let name = format!("{prefix:0<63}");
            assert!(name.parse::<raft_meta::Name>().is_ok() && format!("{name}0").parse::<raft_meta::Name>().is_err());
            let (path, body) = (format!("DELETE /v1/volumes/{name}"), json!({ "name": name }).to_string());
            assert_eq!((clean(&path, 256), parameters(body.as_bytes(), Vec::new(), "name")), (path, (body, false)));
        }
    }

    #[test]
    fn the_query_is_recorded_beside_the_body() {
        let query = [("accept_data_loss", "true"), ("key", "777")].map(|(name, text)| (name.into(), text.into()));
        let expected = json!({"lost": true, "query": {"accept_data_loss": true, "key": WITHHELD}});
        assert_eq!(parameters(br#"{"lost":true}"#, query.into(), ""), (expected.to_string(), true));
    }

    #[test]
    fn padding_does_not_displace_the_parameters() {
        let volumes: Vec<String> = (0..400).map(|number| format!("{number:063}")).collect();
        for text in [json!({"volumes": volumes}).to_string(), "é".repeat(3000), String::new()] {
            let (pieces, is_complete) = pieces(&text);
            assert!(is_complete && pieces.concat() == text && !pieces.is_empty());
            assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES_MAX));
        }
        assert!(!pieces(&"0".repeat(PIECES_MAX * PIECE_BYTES_MAX + 1)).1);
    }

    #[test]
    fn text_is_one_bounded_line_without_tokens() {
        let path = format!("DELETE /v1/tokens/xsanapi1-ci.prod-{}/x", "7".repeat(64));
        assert_eq!(clean(&path, 256), "DELETE /v1/tokens/(withheld)/x");
        assert_eq!(clean("a\n\u{1b}[2Jb", 256), "a  [2Jb");
        assert_eq!(clean("ééé", 5), "éé…");
    }
}
