//! The limits of labels, whether they come from a request or from another site.

use crate::ClusterError;
use xsan_api::Labels;

const LABELS_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 256;
const DESCRIPTION_CHARS_MAX: usize = 1024;
/// Of all keys and values together. Every host keeps them in memory.
const TOTAL_BYTES_MAX: usize = 4096;

/// Whether a key may contain it.
pub fn is_label_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"._-/".contains(&byte)
}

/// Checks a selector such as `team=db,backup`.
///
/// # Errors
/// No volume could have one of its labels.
pub fn check_selector(selector: &str) -> Result<(), ClusterError> {
    let terms = selector.split(',').map(|term| term.split_once('=').unwrap_or((term, "")));
    check(&Labels { labels: terms.map(|(key, value)| (key.into(), value.into())).collect(), ..Labels::default() })
}

/// Checks the limits.
///
/// # Errors
/// One is exceeded.
pub fn check(Labels { description, labels }: &Labels) -> Result<(), ClusterError> {
    let invalid = |message: String| Err(ClusterError::Invalid(message));
    if let Some(key) =
        labels.keys().find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len()) || !key.bytes().all(is_label_byte))
    {
        let key: String = key.chars().take(KEY_BYTES_MAX).collect();
        return invalid(format!(
            "the label {key:?} must have 1 to {KEY_BYTES_MAX} letters, digits, '.', '_', '-' and '/'"
        ));
    }
    if let Some((key, _)) = labels.iter().find(|(_, value)| value.len() > VALUE_BYTES_MAX || value.contains(',')) {
        return invalid(format!("the value of label {key} must have at most {VALUE_BYTES_MAX} bytes, and no comma"));
    }
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > LABELS_MAX || bytes > TOTAL_BYTES_MAX {
        return invalid(format!(
            "an object can have at most {LABELS_MAX} labels, with {TOTAL_BYTES_MAX} bytes in total"
        ));
    }
    if description.chars().count() > DESCRIPTION_CHARS_MAX {
        return invalid(format!("a description can have at most {DESCRIPTION_CHARS_MAX} characters"));
    }
    // They are printed in terminals.
    if labels.values().chain([description]).any(|text| text.contains(char::is_control)) {
        return invalid("labels and descriptions must not contain line breaks or other control characters".into());
    }
    Ok(())
}
