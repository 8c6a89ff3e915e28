//! Removes keys and secrets from what goes into a debug bundle.
//!
//! Redaction recognises the forms in which servers print keys, and the names of fields that hold keys or secrets.
//! Invariant: a key may contain any character, so a text is cut where a key begins; its end is never searched for.

use serde_json::Value;

/// Replaces what was removed.
pub const REDACTED: &str = "<redacted>";

/// Fields and settings whose name ends in one of these words are removed as a whole.
const PRIVATE_NAMES: [&str; 15] = [
    "credentials",
    "detail",
    "end",
    "into",
    "key",
    "password",
    "prefix",
    "primary",
    "purpose",
    "response",
    "secret",
    "span",
    "start",
    "token",
    "value",
];
/// Quotations that begin like this are commands or flags, not keys.
const COMMANDS: [&str; 3] = ["admin ", "rangedb-", "--"];

/// The text up to the first key, without credentials in URLs.
pub fn redact_text(text: &str) -> String {
    let starts = [quoted_key(text), debug_bytes(text), split_key(text), text.find("rdb_")];
    let kept = match starts.into_iter().flatten().min() {
        Some(start) => format!("{}{REDACTED}", &text[..start]),
        None => text.to_owned(),
    };
    kept.split(' ').map(without_url_credentials).collect::<Vec<_>>().join(" ")
}

/// Redacts all texts in a value with this name. Numbers stay.
pub fn redact_json(name: &str, value: &mut Value) {
    let is_private = name == "key_command"
        || name.rsplit('_').next().is_some_and(|last| PRIVATE_NAMES.contains(&last));
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
        _ if is_private => *value = REDACTED.into(),
        Value::String(text) => *text = redact_text(text),
        Value::Array(items) => items.iter_mut().for_each(|item| redact_json(name, item)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, it)| redact_json(name, it)),
    }
}

/// Error messages put keys between backticks.
fn quoted_key(text: &str) -> Option<usize> {
    let mut openings = text.match_indices('`').step_by(2).map(|(at, _)| at);
    openings.find(|at| !COMMANDS.iter().any(|command| text[at + 1..].starts_with(command)))
}

/// The `Debug` forms of `Bytes` and `Vec<u8>`, as in the message of a panic.
fn debug_bytes(text: &str) -> Option<usize> {
    let is_list = |at: &usize| text[at + 1..].starts_with(|it: char| it.is_ascii_digit());
    let list = text.match_indices('[').map(|(at, _)| at).find(is_list);
    list.into_iter().chain(text.find("b\"")).min()
}

/// Descriptions of splits end in the bare key.
fn split_key(text: &str) -> Option<usize> {
    let split = text.find("split")?;
    Some(split + text[split..].find(" at ")? + " at ".len())
}

fn without_url_credentials(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let place = rest.rsplit('@').next().unwrap_or(rest);
    format!("{scheme}://{}", place.split('?').next().unwrap_or(place))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn texts_are_cut_where_a_key_begins() {
        for (text, kept) in [
            ("the key `a`nn` is locked", "the key "),
            ("run `admin reclaim` for `ann`", "run `admin reclaim` for "),
            ("split range 4 at ann smith", "split range 4 at "),
            ("Span { start: [97, 110] }", "Span { start: "),
            ("Put { key: b\"ann\" }", "Put { key: "),
            ("refused rdb_abc", "refused "),
        ] {
            assert_eq!(redact_text(text), format!("{kept}{REDACTED}"));
        }
        let harmless = "node 3 at [::1]:8181 is down; see `admin nodes list`";
        assert_eq!(redact_text(harmless), harmless);
    }

    #[test]
    fn private_fields_and_credentials_are_removed() {
        let mut value = json!({
            "split_key": "ann", "keys": 3, "prefix": [97],
            "log": { "otlp_endpoint": "http://ann:p@ss@host:1/path?token=x" },
        });
        redact_json("", &mut value);
        let expected = json!({
            "split_key": REDACTED, "keys": 3, "prefix": REDACTED,
            "log": { "otlp_endpoint": "http://host:1/path" },
        });
        assert_eq!(value, expected);
    }
}
